//! The options of `dq-server status`, and its polling loop.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use dq_server::internals::options;

use crate::Result;
use crate::connect::Target;
use crate::status::Report;

/// Polling interval of `--wait`.
const WAIT_INTERVAL: Duration = Duration::from_millis(250);

/// How long `--wait` allows for a node in `--server` to begin listening. After that, it may be one that was removed.
const START_GRACE: Duration = Duration::from_secs(2);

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
    /// Wait up to this long for all nodes to have their roles and data before reporting, such as 2m. A bare number is in seconds.
    #[arg(long, value_name = "DURATION", conflicts_with = "watch", value_parser = options::seconds)]
    wait: Option<Duration>,
}

impl Status {
    /// Returns the report that ends the wait, which is the first settled one or the last, and whether the wait has timed out.
    fn report(&self) -> Result<(Report, bool)> {
        let Some(wait) = self.wait else {
            return Ok((self.target.report()?, false));
        };
        let began = Instant::now();
        // Under load a member always lags a little, so it only has to reach what the leader had at one moment.
        let mut goal = None;
        loop {
            let had_goal = goal.is_some();
            let awaits_silent = began.elapsed() < wait.min(START_GRACE);
            let report = self.report_with_joining(awaits_silent);
            let settled = report.as_ref().ok().filter(|report| report.is_settled());
            goal = settled.map(|report| goal.or(report.last_index()).unwrap_or(0));
            let is_done = settled
                .zip(goal)
                .is_some_and(|(it, goal)| it.has_replicated(goal));
            let is_goal_new = goal.is_some() && !had_goal;
            if is_done || began.elapsed() >= wait && !is_goal_new && !awaits_silent {
                return Ok((report?, !is_done));
            }
            std::thread::sleep(WAIT_INTERVAL);
        }
    }

    fn report_with_joining(&self, awaits_silent: bool) -> Result<Report> {
        let mut report = self.target.report()?;
        report.find_joining(&self.target.cluster()?, &self.target.server, awaits_silent);
        Ok(report)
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
                Ok((report, has_timed_out)) => {
                    let shown = if self.json {
                        writeln!(out, "{}", crate::json::to_string(&report.to_json()))
                    } else {
                        write!(out, "{report}")
                    };
                    let code = match self.wait {
                        Some(_) => report.exit_code_of_members().max(has_timed_out.into()),
                        None => report.exit_code(),
                    };
                    (shown, code)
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
