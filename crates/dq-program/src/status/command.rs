//! The `dq-server status` command, and the options with which commands select a cluster.

use std::error::Error;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use dq_client::{Cluster, Config, ErrorKind, MemStore};

use crate::Result;
use crate::tls::Tls;

use super::Report;

/// Timeout for connecting to a node and for its response.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// How long commands that need a leader look for one. Any election is over by then.
pub(crate) const SEARCH: Duration = Duration::from_secs(15);

/// Polling interval of `--wait`.
const AGAIN: Duration = Duration::from_millis(250);

/// Refresh interval of `--watch`.
const REPEAT: Duration = Duration::from_secs(2);

/// The cluster to connect to.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// Comma-separated members of the cluster. One that responds is enough. Default: DQ_SERVER from the environment, or
    /// else the node that /etc/dq/dq-server.toml configures.
    #[arg(long, value_delimiter = ',', required = true, value_name = "HOST:PORT", value_parser = crate::trimmed)]
    server: Vec<String>,
    #[command(flatten)]
    tls: Tls,
}

impl Target {
    /// Returns a client configuration that looks for the leader for up to [`SEARCH`].
    pub(crate) fn patient_config(&self) -> Result<Config> {
        let config = quick(self.tls.client()?);
        Ok(config.acquire_timeout(SEARCH).attempt_timeout(SEARCH))
    }

    /// Returns the members given on the command line.
    pub(crate) fn store(&self) -> MemStore {
        MemStore::new(self.server.iter().cloned())
    }

    pub(crate) fn cluster(&self) -> Result<Cluster<'static>> {
        Ok(Cluster::new(quick(self.tls.client()?), self.store()))
    }

    /// Queries the cluster.
    ///
    /// # Errors
    /// No node responds, or the certificates cannot be read.
    pub(crate) fn report(&self) -> Result<Report> {
        Report::of(&self.cluster()?, &self.server)
    }

    /// Adds advice to a "no leader" error.
    pub(crate) fn with_advice(&self, error: Box<dyn Error>) -> Box<dyn Error> {
        let kind = error.downcast_ref().map(dq_client::Error::kind);
        if kind == Some(ErrorKind::NoLeader)
            && let Ok(report) = self.report()
        {
            return format!("{error}. {}", report.verdict()).into();
        }
        error
    }
}

/// Sets all of a client's timeouts to [`PATIENCE`].
pub(crate) fn quick(config: Config) -> Config {
    config
        .dial_timeout(PATIENCE)
        .attempt_timeout(PATIENCE)
        .acquire_timeout(PATIENCE)
        .request_timeout(Some(PATIENCE))
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    target: Target,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
    /// Refresh the report every two seconds, until interrupted.
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Wait up to this many seconds for all members to be up before reporting.
    #[arg(long, value_name = "SECONDS", conflicts_with = "watch")]
    wait: Option<u64>,
}

impl Status {
    pub(crate) fn run(&self) -> ExitCode {
        let began = Instant::now();
        let patience = Duration::from_secs(self.wait.unwrap_or(0));
        let is_settled = || self.target.report().is_ok_and(|report| report.is_settled());
        while began.elapsed() < patience && !is_settled() {
            std::thread::sleep(AGAIN);
        }
        loop {
            let mut out = io::stdout().lock();
            let written = if self.watch {
                // Moves to the top and clears the screen.
                out.write_all(b"\x1b[H\x1b[J")
            } else {
                Ok(())
            };
            let (shown, code) = match self.target.report() {
                Ok(report) => {
                    let shown = if self.json {
                        writeln!(out, "{}", crate::json::to_string(&report.to_json()))
                    } else {
                        write!(out, "{report}")
                    };
                    let has_timed_out = self.wait.is_some() && !report.is_settled();
                    (shown, report.exit_code().max(has_timed_out.into()))
                }
                Err(error) => (writeln!(io::stderr(), "{error}"), 2),
            };
            if !self.watch || written.and(shown).and_then(|()| out.flush()).is_err() {
                return ExitCode::from(code);
            }
            drop(out);
            std::thread::sleep(REPEAT);
        }
    }
}
