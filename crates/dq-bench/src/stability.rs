//! Needless elections: the leader changes of dq and of etcd while no node fails, but conditions are bad.
//!
//! In each situation a cluster of each store runs at the same time, with default settings, in network namespaces of its
//! own, under the same write load. The run fails if dq changes its leader more often than etcd in any situation.
//!
//! Disks are slowed by strace, since a preloaded library does not reach the system calls of a Go program. Packets are
//! delayed by [`Network`], which needs no netem in the kernel.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};
use std::{hint, io, panic};

use clap::{Args, ValueEnum};
use dq_blackbox::faults::namespace::Namespace;
use dq_blackbox::faults::network::{Network, Rule};
use dq_blackbox::servers::find_in_path;
use dq_blackbox::testutil::StopOnDrop;
use nix::sys::signal::Signal;

use crate::measurements::{median, short};
use crate::peers::product::{Cluster, DQ, ETCD, Product, Setup};
use crate::{document, in_parallel};

/// Situations, duration and load.
#[derive(Args)]
pub(crate) struct Options {
    /// Seconds for each situation.
    #[arg(long, default_value_t = 180)]
    seconds: u64,
    /// The situations to run.
    #[arg(
        long,
        value_name = "NAME,NAME",
        value_delimiter = ',',
        default_value = "cpu,disk,pauses,delay"
    )]
    only: Vec<Situation>,
    /// Run all situations at the same time. Then the CPU is saturated in all of them.
    #[arg(long)]
    together: bool,
    /// Writes per second to each cluster, at most.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Milliseconds that each sync of a slow disk takes.
    #[arg(long, value_name = "MS", default_value_t = 400)]
    sync_ms: u64,
    /// Run dq with `--reads lease`.
    #[arg(long)]
    leases: bool,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Situation {
    /// Two busy threads for each core.
    Cpu,
    /// Slow syncs on all nodes.
    Disk,
    /// The leader is paused for 200 ms every few seconds.
    Pauses,
    /// 100 ms of delay between the nodes, in each direction.
    Delay,
}

/// Clients of each cluster, spread over its nodes.
const WRITERS: u32 = 6;

const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

const PAUSE: Duration = Duration::from_millis(200);

/// The times between pauses, in turn. They differ, so that a pause meets each phase of the heartbeats.
const PAUSE_INTERVALS_MS: [u64; 4] = [1_010, 3_370, 2_130, 7_190];

const DELAY_US: u64 = 100_000;

/// A cluster in its situation.
struct Testbed {
    situation: Situation,
    cluster: Cluster,
    network: Network,
}

/// What a cluster did.
struct Outcome {
    leader_changes: u64,
    /// The milliseconds that each acknowledged write took.
    latencies: Vec<f64>,
    failed_writes: usize,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let needs_strace = options.only.contains(&Situation::Disk);
    if !DQ.is_there() || !ETCD.is_there() || needs_strace && find_in_path("strace").is_none() {
        return Err(io::Error::other("this needs dq-server, etcd and strace"));
    }
    dq_blackbox::faults::possible()?;
    let columns = [
        "leader changes",
        "writes",
        "failed writes",
        "median write, ms",
    ];
    let head = document::head_with_labels(&["situation", "store"], columns);
    print!("{} s in each situation.\n\n{head}", options.seconds);
    let at_once = if options.together { usize::MAX } else { 1 };
    let mut failures = Vec::new();
    for situations in options.only.chunks(at_once) {
        let outcomes = run_at_once(options, situations)?;
        for (situation, outcomes) in situations.iter().zip(outcomes.chunks(2)) {
            for (product, outcome) in [DQ, ETCD].into_iter().zip(outcomes) {
                let cells = [
                    product.version(),
                    outcome.leader_changes.to_string(),
                    outcome.latencies.len().to_string(),
                    outcome.failed_writes.to_string(),
                    short(median(outcome.latencies.clone())),
                ];
                print!("{}", document::row(&describe(*situation, options), cells));
            }
            let failure = failure(&outcomes[0], &outcomes[1]);
            failures.extend(failure.map(|why| format!("{}: {why}", describe(*situation, options))));
        }
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(io::Error::other(failures.join("; ")))
    }
}

fn describe(situation: Situation, options: &Options) -> String {
    match situation {
        Situation::Cpu => "all cores saturated".to_owned(),
        Situation::Disk => format!("{} ms for each sync", options.sync_ms),
        Situation::Pauses => format!("leader paused for {} ms", PAUSE.as_millis()),
        Situation::Delay => format!("{} ms of network delay", DELAY_US / 1000),
    }
}

fn failure(dq: &Outcome, etcd: &Outcome) -> Option<&'static str> {
    if dq.leader_changes > etcd.leader_changes {
        Some("dq has more leader changes than etcd")
    } else if dq.latencies.is_empty() || etcd.latencies.is_empty() {
        Some("a store has acknowledged no write")
    } else {
        None
    }
}

/// Returns the outcomes of dq and of etcd for each situation.
fn run_at_once(options: &Options, situations: &[Situation]) -> io::Result<Vec<Outcome>> {
    let pairs = situations.iter().flat_map(|&it| [(it, DQ), (it, ETCD)]);
    let testbeds = in_parallel(pairs, |(situation, product)| {
        Testbed::start(options, situation, product)
    })?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        if situations.contains(&Situation::Cpu) {
            for _ in 0..2 * thread::available_parallelism()?.get() {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        hint::black_box(());
                    }
                });
            }
        }
        let end = Instant::now() + Duration::from_secs(options.seconds);
        in_parallel(&testbeds, |testbed| testbed.run(options, end))
    })
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|it| panic::resume_unwind(it))
}

impl Testbed {
    fn start(
        options: &Options,
        situation: Situation,
        product: &'static Product,
    ) -> io::Result<Testbed> {
        let created = (0..3).map(Namespace::new).collect::<io::Result<Vec<_>>>()?;
        let (namespaces, devices) = created.into_iter().unzip();
        let network = Network::new(devices, 0);
        let mut setup = Setup {
            namespaces,
            ..Setup::default()
        };
        if options.leases && product.name == DQ.name {
            setup.arguments.push("--reads=lease".to_owned());
        }
        if situation == Situation::Disk {
            // With -D the node remains this program's child.
            let strace = format!(
                "strace -D -f -qq --seccomp-bpf -o /dev/null -e trace=fsync,fdatasync \
                 -e inject=fsync,fdatasync:delay_enter={}ms",
                options.sync_ms
            );
            setup.wrapper = strace.split(' ').map(str::to_owned).collect();
        }
        let cluster = Cluster::start(product, &options.dir, setup)?;
        cluster.wait_for_voters()?;
        Ok(Testbed {
            situation,
            cluster,
            network,
        })
    }

    fn run(&self, options: &Options, end: Instant) -> io::Result<Outcome> {
        let before = self.cluster.leaderships()?;
        if self.situation == Situation::Delay {
            // It begins suddenly, so timeouts that adapt get no warning.
            self.network.set_all(Rule {
                delay_us: DELAY_US,
                ..Rule::default()
            });
        }
        let interval = Duration::from_secs(1) * WRITERS / options.rate;
        let writes = thread::scope(|scope| {
            let pauses = (self.situation == Situation::Pauses)
                .then(|| scope.spawn(|| self.pause_leader(end)));
            let writes = in_parallel(0..WRITERS, |writer| Ok(self.write(writer, interval, end)));
            pauses.map_or(Ok(()), join).and(writes)
        })?;
        let writes = writes.concat();
        Ok(Outcome {
            leader_changes: self.cluster.leaderships()? - before,
            latencies: writes.iter().flatten().copied().collect(),
            failed_writes: writes.iter().filter(|write| write.is_none()).count(),
        })
    }

    /// Writes once per interval. Returns the milliseconds of each write, `None` for those that failed.
    fn write(&self, writer: u32, interval: Duration, end: Instant) -> Vec<Option<f64>> {
        let (mut writes, mut open) = (Vec::new(), None);
        thread::sleep(interval * writer / WRITERS);
        while Instant::now() < end {
            let began = Instant::now();
            let number = u64::from(writer) << 32 | writes.len() as u64;
            let (path, body) = self.cluster.product.write(number);
            let connect = || {
                self.cluster
                    .connect(writer as usize % 3, WRITE_TIMEOUT)
                    .ok()
            };
            open = open.or_else(connect);
            open.take_if(|connection| connection.post(path, &body).is_err());
            writes.push(
                open.is_some()
                    .then(|| began.elapsed().as_secs_f64() * 1000.0),
            );
            thread::sleep(interval.saturating_sub(began.elapsed()));
        }
        writes
    }

    fn pause_leader(&self, end: Instant) -> io::Result<()> {
        for interval in PAUSE_INTERVALS_MS.map(Duration::from_millis).iter().cycle() {
            if Instant::now() + *interval > end {
                break;
            }
            thread::sleep(*interval);
            if let Some(leader) = self.cluster.leader()? {
                self.cluster.signal(leader, Signal::SIGSTOP)?;
                thread::sleep(PAUSE);
                self.cluster.signal(leader, Signal::SIGCONT)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_leader_changes_than_etcd_or_no_writes_are_a_failure() {
        let outcome = |leader_changes, writes| Outcome {
            leader_changes,
            latencies: vec![1.0; writes],
            failed_writes: 0,
        };
        assert!(failure(&outcome(1, 5), &outcome(1, 5)).is_none());
        assert!(failure(&outcome(2, 5), &outcome(1, 5)).is_some());
        assert!(failure(&outcome(0, 0), &outcome(0, 5)).is_some());
    }
}
