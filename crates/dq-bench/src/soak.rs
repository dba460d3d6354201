//! A load like that of Kubernetes for hours, on three nodes of dq's library: every few minutes one of them is killed
//! and started again, or suspended for longer than an election takes.
//!
//! The first process is never killed, so its memory, threads and files tell whether something is left behind. Its
//! clients and those of the other surviving process check that no acknowledged write is lost.
//!
//! A suspension includes that node's own clients, which sets the maximum latency. RSS rises with leader changes, because
//! glibc keeps freed memory in each thread's arena.

use std::io;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::load::process::Usage;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{Cluster, build, library};
use crate::document;
use crate::measurements::{median, short};
use crate::service::{Measurements, STEADY};

/// How long, and how often.
#[derive(Args)]
pub(crate) struct Options {
    /// Minutes of the whole run.
    #[arg(long, default_value_t = 120.0)]
    minutes: f64,
    /// Seconds from one fault to the next.
    #[arg(long, value_name = "SECONDS", default_value_t = 200.0)]
    interval: f64,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

/// Clients of each process.
const CLIENTS: usize = 100;

/// Longer than an election.
const SUSPENDED: Duration = Duration::from_secs(6);

/// Rows of the table.
const ROWS: usize = 8;

/// The time from one fault to the next.
struct Interval {
    /// Of the clients of the processes that were not killed.
    values: Measurements,
    /// Of the first process, before the fault.
    usage: Usage,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let dq = library(&options.dir)?;
    let mut cluster = Cluster::start(&build(&options.dir)?, Some(&dq), 3, &options.dir)?;
    let began = Instant::now();
    let mut intervals = Vec::new();
    while intervals.len() as f64 * options.interval < options.minutes * 60.0 {
        let victim = intervals.len() % cluster.members.len();
        let interval = interval(&mut cluster, victim, options.interval)?;
        let Interval { values, usage } = &interval;
        eprintln!(
            "{:.0} s: {values:?}, {usage:?}",
            began.elapsed().as_secs_f64()
        );
        intervals.push(interval);
    }
    let text = markdown(options, &intervals);
    options.output.publish("soak", &text)
}

/// Runs the load with a fault in the middle.
fn interval(cluster: &mut Cluster, victim: usize, seconds: f64) -> io::Result<Interval> {
    for member in &mut cluster.members {
        member.prepare(STEADY, CLIENTS, seconds)?;
    }
    for member in &mut cluster.members {
        member.response()?;
    }
    for member in &mut cluster.members {
        member.go()?;
    }
    sleep(Duration::from_secs_f64(seconds / 2.0));
    let pid = cluster.members[0].pid();
    let usage = Usage::of(&[pid]);
    if victim == 0 {
        let process = Pid::from_raw(pid.cast_signed());
        kill(process, Signal::SIGSTOP)?;
        sleep(SUSPENDED);
        kill(process, Signal::SIGCONT)?;
    } else {
        cluster.restart(victim)?;
    }
    let others = cluster.members.iter_mut().enumerate();
    let others = others.filter(|(index, _)| victim == 0 || *index != victim);
    let responses: Vec<String> = others
        .map(|(_, member)| member.response())
        .collect::<io::Result<_>>()?;
    let values = Measurements::of(&responses, seconds, 0, 0);
    Ok(Interval { values, usage })
}

fn markdown(options: &Options, intervals: &[Interval]) -> String {
    let columns = [
        "Writes",
        "p50 (ms)",
        "p99 (ms)",
        "Max (ms)",
        "Failed writes",
        "Peak RSS (MiB)",
        "Threads",
        "Open files",
    ];
    let mut text = format!(
        "{} minutes of load with {} faults. Latencies are those of writes.\n\n{}",
        short(intervals.len() as f64 * options.interval / 60.0),
        intervals.len(),
        document::head("Elapsed (min)", columns)
    );
    let size = intervals.len().div_ceil(ROWS).max(1);
    for (row, part) in intervals.chunks(size).enumerate() {
        let all =
            |metric: fn(&Measurements) -> f64| part.iter().map(move |one| metric(&one.values));
        let most = |of: fn(&Usage) -> u64| part.iter().map(|one| of(&one.usage)).max().unwrap_or(0);
        let minutes = (row * size + part.len()) as f64 * options.interval / 60.0;
        let cells = [
            format!("{:.0}", all(|f| f.rate).sum::<f64>() * options.interval),
            short(median(all(|f| f.p50_ms).collect())),
            short(median(all(|f| f.p99_ms).collect())),
            short(all(|f| f.max_ms).fold(0.0, f64::max)),
            format!("{:.0}", all(|f| f.failed).sum::<f64>()),
            (most(|usage| usage.rss) >> 20).to_string(),
            most(|usage| usage.threads).to_string(),
            most(|usage| usage.files).to_string(),
        ];
        text += &document::row(&short(minutes), cells);
    }
    text
}
