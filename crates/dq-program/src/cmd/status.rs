//! The options of `dq-server status`, and its polling loop.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;

use crate::Result;
use crate::connect::Target;
use crate::status::Report;

/// Polling interval of `--wait`.
const WAIT_INTERVAL: Duration = Duration::from_millis(250);

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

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
    /// Wait up to this long for all members to be up before reporting, such as 2m. A bare number is in seconds.
    #[arg(long, value_name = "DURATION", conflicts_with = "watch", value_parser = crate::cmd::units::seconds)]
    wait: Option<Duration>,
}

impl Status {
    /// Returns the report that ends the wait: the first settled one, or the last.
    fn report(&self) -> Result<Report> {
        let began = Instant::now();
        loop {
            let report = self.target.report();
            let is_late = began.elapsed() >= self.wait.unwrap_or_default();
            if is_late || report.as_ref().is_ok_and(Report::is_settled) {
                return report;
            }
            std::thread::sleep(WAIT_INTERVAL);
        }
    }

    pub(crate) fn run(&self) -> ExitCode {
        loop {
            let report = self.report();
            let mut out = io::stdout().lock();
            let written = if self.watch {
                // Moves to the top and clears the screen.
                out.write_all(b"\x1b[H\x1b[J")
            } else {
                Ok(())
            };
            let (shown, code) = match report {
                Ok(report) => {
                    let shown = if self.json {
                        writeln!(out, "{}", crate::json::to_string(&report.to_json()))
                    } else {
                        write!(out, "{report}")
                    };
                    let has_timed_out = self.wait.is_some() && !report.is_settled();
                    (shown, report.exit_code().max(has_timed_out.into()))
                }
                Err(error) => (writeln!(io::stderr(), "error: {error}"), 2),
            };
            if !self.watch || written.and(shown).and_then(|()| out.flush()).is_err() {
                return ExitCode::from(code);
            }
            drop(out);
            std::thread::sleep(WATCH_INTERVAL);
        }
    }
}
