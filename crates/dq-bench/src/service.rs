//! A load like those of Kubernetes and LXD, on the C library and on dq's in turn: `go/service` has each node, its
//! clients and go-dqlite in one process, and writes through the TLS proxies of go-dqlite's `app` package.
//!
//! The processes run the same workloads concurrently. CPU time is that of the processes, so it includes
//! Go's.

use std::io;
use std::path::PathBuf;

use clap::Args;
use dq_blackbox::load::process::Usage;

use crate::cluster::{Cluster, Member, build, library};
use crate::document;
use crate::failover::c_version;
use crate::measurements::{median, median_ratio, short};
use crate::rounds::Rounds;

/// The loads, and their number.
#[derive(Args)]
pub(crate) struct Options {
    /// Rounds of each library; an odd number has a median.
    #[arg(long, default_value = "3")]
    rounds: Rounds,
    /// Seconds of each load.
    #[arg(long, value_name = "SECONDS", default_value_t = 2.0)]
    duration: f64,
    /// Numbers of nodes.
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,3")]
    nodes: Vec<usize>,
    /// Only loads whose name begins like this.
    #[arg(long, value_name = "NAME", default_value = "")]
    only: String,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

impl Options {
    /// Returns the duration of [`STEADY`]: a whole period for each second of the other loads.
    fn steady_seconds(&self) -> f64 {
        self.duration.ceil().max(1.0) * STEADY_PERIOD
    }
}

/// The loads of `go/service`, and their workers in all processes together.
const LOADS: [(&str, usize); 10] = [
    ("create", 16),
    ("update", 1),
    ("update", 16),
    ("update-10", 16),
    ("update-50", 16),
    ("get", 1),
    ("get", 16),
    ("list", 16),
    ("instances", 16),
    (STEADY, 300),
];

/// This load has a fixed rate, so its costs are what differs.
pub(crate) const STEADY: &str = "steady";

/// The time between two writes of one of its workers, in seconds.
const STEADY_PERIOD: f64 = 5.0;

/// The results of a load.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Measurements {
    pub(crate) rate: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
    cpu_us: f64,
    device_kib: f64,
    refused: f64,
    pub(crate) failed: f64,
}

/// The columns of the two tables.
const SPEED: [&str; 8] = [
    "Workers",
    "dq (ops/s)",
    "C (ops/s)",
    "Ratio",
    "dq p50 (ms)",
    "C p50 (ms)",
    "dq p99 (ms)",
    "C p99 (ms)",
];
const COST: [&str; 7] = [
    "Workers",
    "dq CPU (µs)",
    "C CPU (µs)",
    "dq written (KiB)",
    "C written (KiB)",
    "dq rejections",
    "C rejections",
];

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let program = build(&options.dir)?;
    let dq = library(&options.dir)?;
    let libraries = [("dq", Some(dq.as_path())), ("C", None)];
    let mut loads = LOADS.to_vec();
    loads.retain(|(load, _)| load.starts_with(&options.only));
    let mut speed = document::head_with_labels(&["Nodes", "Workload"], SPEED);
    let mut cost = document::head_with_labels(&["Nodes", "Workload"], COST);
    for &nodes in &options.nodes {
        let results = options.rounds.run(libraries, |(name, library)| {
            let mut cluster = Cluster::start(&program, library, nodes.max(1), &options.dir)?;
            let run = |&(load, workers)| {
                let seconds = match load {
                    STEADY => options.steady_seconds(),
                    _ => options.duration,
                };
                let values = measure(&mut cluster, load, workers, seconds)?;
                eprintln!("{nodes} nodes, {name}, {load} {workers}: {values:?}");
                Ok(values)
            };
            loads.iter().map(run).collect::<io::Result<Vec<_>>>()
        })?;
        for (at, (load, workers)) in loads.iter().enumerate() {
            let rounds = |metric: fn(&Measurements) -> f64| -> [Vec<f64>; 2] {
                [0, 1].map(|library| results[library].iter().map(|it| metric(&it[at])).collect())
            };
            let both = |metric| rounds(metric).map(median).map(short).join(" | ");
            let [ours, theirs] = rounds(|f| f.rate);
            let ratio = short(median_ratio(&ours, &theirs));
            let labels = format!("{nodes} | {load} | {workers}");
            let (p50, p99) = (both(|f| f.p50_ms), both(|f| f.p99_ms));
            speed += &document::row(&labels, [both(|f| f.rate), ratio, p50, p99]);
            let (cpu, written) = (both(|f| f.cpu_us), both(|f| f.device_kib));
            cost += &document::row(&labels, [cpu, written, both(|f| f.refused)]);
        }
    }
    let text = format!(
        "go-dqlite with TLS, on dq and on C dqlite {}, with data on disk. Medians of {} of {} s ({} s for `steady`).\n\n\
         {speed}\nCost per operation in the same runs:\n\n{cost}",
        c_version()?,
        options.rounds,
        options.duration,
        options.steady_seconds()
    );
    options.output.publish("service", &text)
}

/// Runs a load with this many workers, spread over the processes. A single worker does not run in the first
/// leader's process.
fn measure(
    cluster: &mut Cluster,
    load: &str,
    workers: usize,
    seconds: f64,
) -> io::Result<Measurements> {
    let pids: Vec<u32> = cluster.members.iter().map(Member::pid).collect();
    let count = pids.len();
    let of = |n: usize| (workers + n) / count;
    let busy = || (0..count).filter(|n| of(*n) > 0);
    for n in busy() {
        cluster.members[n].prepare(load, of(n), seconds)?;
    }
    for n in busy() {
        cluster.members[n].response()?;
    }
    let (usage, device) = (Usage::of(&pids), cluster.device_bytes());
    for n in busy() {
        cluster.members[n].go()?;
    }
    let responses: Vec<String> = busy()
        .map(|n| cluster.members[n].response())
        .collect::<io::Result<_>>()?;
    let usage = Usage::of(&pids).since(&usage);
    let device = cluster.device_bytes().saturating_sub(device);
    Ok(Measurements::of(&responses, seconds, usage.cpu_us, device))
}

impl Measurements {
    /// Returns the measurements of all processes together.
    pub(crate) fn of(
        responses: &[String],
        seconds: f64,
        cpu_us: u64,
        device_bytes: u64,
    ) -> Measurements {
        let (mut refused, mut failed, mut times) = (0, 0, Vec::new());
        for response in responses {
            let mut numbers = response
                .split_whitespace()
                .filter_map(|word| word.parse::<u64>().ok());
            refused += numbers.next().unwrap_or_default();
            failed += numbers.next().unwrap_or_default();
            times.extend(numbers);
        }
        times.sort_unstable();
        let operations = times.len().max(1) as f64;
        let at = |share: f64| {
            let index = (share * (operations - 1.0)) as usize;
            times.get(index).map_or(0.0, |&us| us as f64 / 1000.0)
        };
        Measurements {
            rate: times.len() as f64 / seconds,
            p50_ms: at(0.5),
            p99_ms: at(0.99),
            max_ms: at(1.0),
            cpu_us: cpu_us as f64 / operations,
            device_kib: device_bytes as f64 / 1024.0 / operations,
            refused: refused as f64 / operations,
            failed: failed as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_of_several_processes_are_taken_together() {
        let responses = ["2 1 1000 3000\n", "0 0 2000 9000\n"].map(str::to_owned);
        let values = Measurements::of(&responses, 2.0, 400, 8192);
        assert_eq!((values.rate, values.failed), (2.0, 1.0));
        assert_eq!((values.p50_ms, values.max_ms), (2.0, 9.0));
        assert_eq!(
            (values.cpu_us, values.device_kib, values.refused),
            (100.0, 2.0, 0.5)
        );
    }
}
