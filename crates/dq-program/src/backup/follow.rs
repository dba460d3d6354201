//! `dq-server backup --follow`: continuous backup by a client, for nodes that have no `--backup-to`.
//!
//! ```text
//!   leader ─ PIN, READ ─▶ a mirror of each database ─ samples ─▶ the writer of `run --backup-to` ─▶ store
//! ```

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{process, thread};

use clap::{Args, value_parser};
use crossbeam_channel::{Receiver, bounded};
use dq_backup::internals::{
    INCOMPLETE, POLL_INTERVAL, Recipient, RemoteSource, Retention, Settings, store,
};
use dq_server::internals::{MetricsEndpoint, backup_metrics_text, page_memory};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};

use super::Source;
use super::options::{Unshown, interval, tick_interval};
use crate::connect::{LEADER_TIMEOUT, within};
use crate::{Result, temporary};

/// How long the last changes may take after a signal. Kubernetes kills a process after 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Debug, Args)]
#[command(next_help_heading = "Continuous backup")]
pub(super) struct Follow {
    /// Keep running, and back up all changes as `run --backup-to` does. PATH is then an existing directory or s3://BUCKET/PREFIX,
    /// and a backup there is continued. SIGTERM and SIGINT store the last changes, and stop it.
    #[arg(long, conflicts_with_all = ["dir", "database"])]
    pub(super) follow: bool,
    /// Time between two full backups. Default: 1d.
    #[arg(long, value_name = "DURATION", requires = "follow", value_parser = interval)]
    every: Option<Duration>,
    /// Number of good full backups to keep, with the changes since the oldest. Default: 7, or more if an earlier writer
    /// of the location has kept more.
    #[arg(long, value_name = "NUMBER", requires = "follow", value_parser = value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// How often to back up what has changed.
    #[arg(long, value_name = "DURATION", default_value = "1s", requires = "follow", value_parser = tick_interval)]
    changes_every: Duration,
    /// Compress full backups with zstd.
    #[arg(long, requires = "follow")]
    compress: bool,
    /// Encrypt everything to these comma-separated age public keys.
    #[arg(long, value_name = "RECIPIENT", value_delimiter = ',', requires = "follow", value_parser = Unshown(Recipient::parse))]
    encrypt_to: Vec<Recipient>,
    /// Memory for the copy of the databases. The rest of it is kept in TMPDIR.
    #[arg(long, value_name = "SIZE", default_value = "64M", requires = "follow", value_parser = page_memory::parse)]
    memory: u64,
    /// Serve the backup's Prometheus metrics at http://IP:PORT/metrics.
    #[arg(long, value_name = "IP:PORT", requires = "follow")]
    metrics: Option<SocketAddr>,
}

impl Follow {
    pub(super) fn run(&self, cluster: &Source, path: &Path) -> Result<()> {
        let signal = stop_signal()?;
        let Some(path) = path.to_str().filter(|path| *path != super::STDOUT) else {
            bail!("--follow needs s3://BUCKET/PREFIX, or a directory whose name is UTF-8");
        };
        if !cluster.reads_all()? {
            bail!("--follow needs a certificate that may read all databases");
        }
        // Each database takes a connection. If the limit cannot be raised, it may still be enough.
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
        let scratch = temporary::directory("follow")?;
        page_memory::limit(Some(self.memory), scratch.path())?;
        let store = store::parse(path)?.for_writing(None)?;

        let source = Arc::new(RemoteSource::connect(
            within(cluster.tls.client()?, LEADER_TIMEOUT),
            &cluster.server,
        )?);
        let serve = |address| {
            let source = source.clone();
            let render = move || Some(backup_metrics_text(Some(source.metrics()), true));
            MetricsEndpoint::start(address, render)
                .map_err(|error| format!("--metrics {address}: {error}"))
        };
        let _endpoint = self.metrics.map(serve).transpose()?;
        let (every, keep) = (self.every, self.keep);
        let given = Retention { every, keep };
        let settings = Settings {
            every: given.every(),
            keep: given.keep(),
            given,
            changes_every: Some(self.changes_every),
            compress: self.compress,
            recipients: self.encrypt_to.clone(),
        };
        let writer = source.start_writer(store, settings, scratch.path())?;

        log::info!("{}: stopping", signal.recv()?);
        let is_taken = writer.flush();
        if !writer.drain() || !is_taken {
            bail!("{INCOMPLETE}");
        }
        // Changes are of no use until the first full backup is complete.
        while source.metrics().restorable_until.is_none() {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Returns the signal to stop, after which the process has [`STOP_TIMEOUT`] to exit. Call it before any other thread
/// starts, so that all inherit the signal mask.
fn stop_signal() -> Result<Receiver<Signal>> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block()?;
    let (sender, receiver) = bounded(1);
    let handle = move || {
        let Ok(signal) = signals.wait() else { return };
        let _ = sender.send(signal);
        thread::sleep(STOP_TIMEOUT);
        log::error!("{INCOMPLETE}");
        let _no_more = temporary::delete_all();
        process::exit(1);
    };
    let thread = thread::Builder::new().name("dq-signals".to_owned());
    thread.spawn(handle)?;
    Ok(receiver)
}
