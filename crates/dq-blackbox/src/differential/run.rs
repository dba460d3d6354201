//! Runs programs until one differs or the budget is spent.

use std::fmt;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use super::differences::{Comparison, DIFFERENCES, Past, compare, is_locked, may_leave_lock};
use super::drive::{Exchange, Played, play};
use super::program::{CONNECTIONS, Op, generate};
use super::shrink::shrink;
use crate::conformance::response::show;
use crate::servers::Server;

/// Requests per program: enough to build up state, few enough to shrink quickly.
const PROGRAM_LENGTH: usize = 400;

/// Programs that run in parallel, each on a database of its own, so that neither server waits for
/// the other.
const AT_ONCE: u64 = 4;

/// The pipeline depth for dq.
const PIPELINE: usize = 16;

/// The pipeline depth for C dqlite. It leaves Nagle's algorithm on, so each pipelined response would wait for a delayed
/// ACK.
const C_PIPELINE: usize = 1;

/// The limits of a run.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    /// Seed of the first program; it determines the others.
    pub seed: u64,
    /// Requests to send to each server.
    pub requests: usize,
    /// Time after which no new program begins.
    pub time: Duration,
}

/// The counts of a run.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    pub programs: usize,
    pub requests: usize,
    /// Requests that both servers answered with a failure.
    pub failures: usize,
    /// Programs abandoned because C dqlite crashed or closed a connection while dq did not.
    pub c_deaths: usize,
    /// Programs on which C dqlite hung, but succeeded after a restart.
    pub c_stalls: usize,
    /// Occurrences of each known difference.
    pub known: Vec<(&'static str, usize)>,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} programs, {} requests to each server, {} of them refused by both",
            self.programs, self.requests, self.failures
        )?;
        if self.c_deaths > 0 {
            write!(f, "\n  {} programs given up as C died", self.c_deaths)?;
        }
        if self.c_stalls > 0 {
            write!(
                f,
                "\n  {} programs that C answered the second time only",
                self.c_stalls
            )?;
        }
        for (name, count) in &self.known {
            write!(f, "\n  {count} times: {name}")?;
        }
        Ok(())
    }
}

/// Compares dq (`ours`) with `c`, which cases know as `target`.
///
/// # Errors
/// The first program with a difference, shrunk and printed; or a server that does not restart after
/// it died.
pub fn run(
    c: &mut Server,
    target: &str,
    ours: &mut Server,
    budget: Budget,
) -> Result<Summary, String> {
    let start = Instant::now();
    let mut summary = Summary {
        known: DIFFERENCES.iter().map(|d| (d.name, 0)).collect(),
        ..Summary::default()
    };
    let mut databases = 0;
    while summary.requests < budget.requests && start.elapsed() < budget.time {
        let first = budget.seed.wrapping_add(summary.programs as u64);
        let programs: Vec<_> = (0..AT_ONCE)
            .map(|i| generate(first.wrapping_add(i), PROGRAM_LENGTH, target))
            .collect();
        let mut bench = Bench {
            c,
            target,
            ours,
            databases: &mut databases,
        };
        for (ops, played) in programs.iter().zip(bench.play_all(&programs)) {
            let seed = budget.seed.wrapping_add(summary.programs as u64);
            if let Err(how) = bench.compare(played, Some(&mut summary))? {
                if how.c_died {
                    // The programs that ran concurrently fail too.
                    summary.c_deaths += 1;
                    summary.programs += 1;
                    continue;
                }
                // Shrinking needs a server that answers, and a stall that does not occur again
                // proves nothing.
                let how = if !how.c_stalled {
                    how
                } else {
                    match bench.play_afresh(ops)? {
                        Err(again) => again,
                        Ok(()) => {
                            summary.c_stalls += 1;
                            summary.programs += 1;
                            continue;
                        }
                    }
                };
                let (ops, how) = shrink(ops.clone(), how, |fewer| {
                    let played = bench.play_all(&[fewer.to_vec()]).remove(0);
                    Ok::<_, String>(bench.compare(played, None)?.err())
                })?;
                return Err(report(seed, ops.len(), target, &how));
            }
            summary.programs += 1;
            summary.requests += ops.len();
        }
    }
    Ok(summary)
}

/// The difference between two runs of a program.
struct Finding {
    /// The exchanges with dq up to the difference.
    ours: Vec<Exchange>,
    /// C's response to the last request, or an error.
    c: Result<Exchange, String>,
    /// C dqlite crashed, during this program or earlier.
    c_died: bool,
    /// C dqlite timed out and dq did not.
    c_stalled: bool,
    /// The error in place of dq's last response.
    our_error: Option<io::Error>,
}

struct Bench<'a> {
    c: &'a mut Server,
    target: &'a str,
    ours: &'a mut Server,
    databases: &'a mut usize,
}

impl Bench<'_> {
    /// Runs programs on both servers, all at the same time.
    fn play_all(&mut self, programs: &[Vec<Op>]) -> Vec<(Played, Played)> {
        let first = *self.databases;
        *self.databases += programs.len();
        let (c_address, our_address) = (self.c.address(), self.ours.address());
        thread::scope(|scope| {
            let threads: Vec<_> = programs
                .iter()
                .enumerate()
                .map(|(i, ops)| {
                    let database = format!("d{}", first + i);
                    let our_database = database.clone();
                    let c = scope.spawn(move || play(c_address, &database, ops, C_PIPELINE));
                    let ours = scope.spawn(move || play(our_address, &our_database, ops, PIPELINE));
                    (c, ours)
                })
                .collect();
            let join = |thread: thread::ScopedJoinHandle<'_, _>| {
                thread.join().expect("playing does not panic")
            };
            threads
                .into_iter()
                .map(|(c, ours)| (join(c), join(ours)))
                .collect()
        })
    }

    /// Compares the responses. The outer error is about the servers, the inner one a difference.
    fn compare(
        &mut self,
        ((c, c_error), (ours, our_error)): (Played, Played),
        mut summary: Option<&mut Summary>,
    ) -> Result<Result<(), Finding>, String> {
        let mut pasts = [Past::default(); CONNECTIONS];
        let mut locks_may_differ = false;
        for (at, (theirs, mine)) in c.iter().zip(&ours).enumerate() {
            let past = &mut pasts[mine.connection];
            match compare(self.target, past, theirs, mine) {
                Comparison::Same => {}
                Comparison::Known(index) => {
                    if let Some(summary) = &mut summary {
                        summary.known[index].1 += 1;
                    }
                }
                // One side has run a write that the other has refused, so the rest cannot be compared.
                Comparison::Different
                    if locks_may_differ && is_locked(theirs) != is_locked(mine) =>
                {
                    break;
                }
                Comparison::Different => {
                    self.revive()?;
                    return Ok(Err(Finding {
                        ours: ours[..=at].to_vec(),
                        c: Ok(theirs.clone()),
                        c_died: false,
                        c_stalled: false,
                        our_error: None,
                    }));
                }
            }
            past.note(theirs);
            locks_may_differ |= may_leave_lock(theirs) || may_leave_lock(mine);
            if let (Some(summary), [frame]) = (&mut summary, mine.response.as_slice())
                && frame.header.kind == dq_wire::header::response_type::FAILURE
            {
                summary.failures += 1;
            }
        }
        if c_error.is_some() || our_error.is_some() {
            let gone = |error: &io::Error| error.kind() != io::ErrorKind::WouldBlock;
            let c_died = c_error.as_ref().is_some_and(gone) && our_error.is_none();
            let c_stalled = c_error.is_some() && our_error.is_none() && !c_died;
            let c_error = c_error.map_or("no error".to_owned(), |error| error.to_string());
            let deaths = self.revive()?;
            return Ok(Err(Finding {
                ours,
                c_died,
                c_stalled,
                c: Err(c_error + &deaths),
                our_error,
            }));
        }
        Ok(Ok(()))
    }

    /// Compares a program once more, on a C server that was killed and started again.
    fn play_afresh(&mut self, ops: &[Op]) -> Result<Result<(), Finding>, String> {
        restart(self.c)?;
        let played = self.play_all(&[ops.to_vec()]).remove(0);
        self.compare(played, None)
    }

    /// Restarts servers that have died, and returns a description.
    fn revive(&mut self) -> Result<String, String> {
        let mut deaths = String::new();
        for server in [&mut *self.c, &mut *self.ours] {
            if let Some(status) = server.exit_status().map_err(|error| error.to_string())? {
                let log = server.log();
                let tail: Vec<_> = log.lines().rev().take(8).collect();
                deaths.push_str(&format!("\n# {:?} ended with {status}:", server.kind()));
                for line in tail.into_iter().rev() {
                    deaths.push_str(&format!("\n#   {line}"));
                }
                restart(server)?;
            }
        }
        Ok(deaths)
    }
}

/// Kills a server, starts it again, and waits until it leads.
fn restart(server: &mut Server) -> Result<(), String> {
    let started = server.kill().and_then(|()| server.start_again());
    let leads = started.and_then(|()| server.wait_leader(server.address()));
    leads.map_err(|error| error.to_string())
}

/// Returns a finding as a conformance case with dq's responses, and C's response to the last request.
fn report(seed: u64, length: usize, target: &str, finding: &Finding) -> String {
    let mut out = format!("responses differ; {length} requests are left:\n\ncase 0 Seed {seed}");
    let prefix = |exchange: &Exchange| char::from(b'A' + exchange.connection as u8);
    let response = |exchange: &Exchange| {
        let line = |frame| format!("{}: {}\n", prefix(exchange), show(frame));
        exchange.response.iter().map(line).collect::<String>()
    };
    for exchange in &finding.ours {
        let (prefix, request) = (prefix(exchange), &exchange.request);
        if request.starts_with("OPEN") {
            out += &format!("\n{prefix}: connect");
        }
        out += &format!("\n{prefix}: {request}\n----\n{}", response(exchange));
    }
    if let Some(error) = &finding.our_error {
        out += &format!("then: {error}\n");
    }
    let theirs = finding.c.as_ref().map_or_else(String::clone, response);
    format!("{out}---- {target}\n{theirs}")
}
