//! `dq-bench`: C dqlite and dq, measured in turn on one machine.
//!
//! Each subcommand is a module of the same name, and prints Markdown. Without one, `load.rs` runs.
//!
//! `rounds.rs` decides the order of the runs. `document.rs` formats the tables and, with `--update`, records them in the
//! manual.

mod amplification;
mod app;
mod cluster;
mod document;
mod everyday;
mod exec;
mod failover;
mod load;
mod measurements;
mod memory;
mod network;
mod node;
mod nodelay;
mod overhead;
mod peers;
mod preload;
mod proxy;
mod rounds;
mod stability;
mod tls;
mod volume;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use dq_blackbox::load::Workload;

use crate::rounds::Rounds;

/// Measures C dqlite and dq in turn; prints medians as Markdown tables.
#[derive(Parser)]
#[command(name = "dq-bench", args_conflicts_with_subcommands = true)]
struct Command {
    #[command(subcommand)]
    what: Option<What>,
    #[command(flatten)]
    compare: Compare,
}

#[derive(Subcommand)]
enum What {
    /// Runs LXD, and a go-dqlite application with transactions like Juju's, on both C libraries. Needs root.
    App(app::Options),
    /// Changes the leader of three nodes in several ways, and measures the interruption of writes.
    Failover(failover::Options),
    /// Counts the leader changes of dq and of etcd under stress, and fails if dq has more. Needs root.
    Stability(stability::Options),
    /// Compares dq with plain SQLite under the same memory limit: reads, starts, updates and disk space. Needs root.
    Memory(memory::Options),
    /// The process in which `memory` runs plain SQLite.
    #[command(hide = true)]
    PlainSqlite { file: PathBuf },
    /// Compares an embedded node with plain SQLite: many tables, statements and tasks, batches, and long queries.
    Overhead(overhead::Options),
    /// Runs ordinary jobs through every interface, beside plain SQLite. Needs root, sqlite3 and curl.
    Everyday(everyday::Options),
    /// Runs only the long queries of `overhead`: LIKE, JSON, FTS5 and a join.
    Sql(overhead::Options),
    /// Exports 1 GB from an embedded node, as a stream and through `for_each`.
    Streams(overhead::Options),
    /// Measures dq against rqlite, etcd and hiqlite, each with three nodes: those that are installed.
    Peers(peers::Options),
    /// Measures batches, SQLite drivers and PostgreSQL with a delay between the nodes. Needs root.
    Network(network::Options),
    /// Counts the bytes that a small write sends to disk and to followers, on dq, C dqlite and etcd.
    Amplification(amplification::Options),
    /// Measures a volume beside a plain directory and the mount, with 1 ms between the machines. Needs root.
    Volume(volume::Options),
    /// Measures a cluster with a secret beside one without TLS.
    Tls(tls::Options),
}

/// The comparison's subjects, duration and output.
#[derive(Args)]
struct Compare {
    /// Rounds of each kind; an odd number has a median.
    #[arg(long, default_value = "3")]
    rounds: Rounds,
    /// Seconds that each load is measured; 3, or 1 with --quick.
    #[arg(long, value_name = "SECONDS")]
    duration: Option<f64>,
    /// Seconds before that; 0.5, or 0.3 with --quick.
    #[arg(long, value_name = "SECONDS")]
    warm_up: Option<f64>,
    /// Measure everything, but briefly: under 8 minutes for one node.
    #[arg(long)]
    quick: bool,
    /// Workloads to measure; default: all for one node, for more nodes those that differ from one.
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',')]
    workloads: Option<Vec<Workload>>,
    /// Numbers of connections; 1,4,16,64 for one node, 1,64 for more.
    #[arg(long, value_name = "N,N", value_delimiter = ',')]
    connections: Option<Vec<usize>>,
    /// Nodes of each cluster, all of them voters: one table for each number.
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1")]
    nodes: Vec<u64>,
    /// Directory on a disk.
    #[arg(long, value_name = "DIR", default_value = "target")]
    disk: PathBuf,
    /// Directory in memory.
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    memory: PathBuf,
    /// Use only one of the two: disk or memory.
    #[arg(long, value_name = "STORAGE")]
    only: Option<String>,
    /// Write queue timeout of the servers in milliseconds; C knows it from 1.18.2 on.
    #[arg(long, value_name = "MS")]
    busy_timeout: Option<u32>,
    /// For clusters, measure small loads of one connection on C with TCP_NODELAY on all sockets as well:
    /// compiles a library with `cc` that is preloaded.
    #[arg(long)]
    nodelay: bool,
    #[command(flatten)]
    output: document::Output,
}

impl Compare {
    /// Returns each kind of storage: a name for the tables, and a directory.
    fn storages(&self) -> Vec<(&'static str, &Path)> {
        [("disk", &self.disk), ("memory", &self.memory)]
            .into_iter()
            .filter(|(name, _)| self.only.as_deref().is_none_or(|only| only == *name))
            .map(|(name, dir)| (name, dir.as_path()))
            .collect()
    }
}

fn main() -> ExitCode {
    let command = Command::parse();
    let done = match &command.what {
        None => compare(&command.compare),
        Some(What::App(options)) => app::run(options),
        Some(What::Failover(options)) => failover::run(options),
        Some(What::Stability(options)) => stability::run(options),
        Some(What::Memory(options)) => memory::run(options),
        Some(What::PlainSqlite { file }) => memory::plain::serve(file),
        Some(What::Everyday(options)) => everyday::run(options),
        Some(What::Sql(options)) => overhead::run_long_queries(options),
        Some(What::Streams(options)) => overhead::run_streams(options),
        Some(What::Overhead(options)) => overhead::run(options),
        Some(What::Peers(options)) => peers::run(options),
        Some(What::Network(options)) => network::run(options),
        Some(What::Amplification(options)) => amplification::run(options),
        Some(What::Tls(options)) => tls::run(options),
        Some(What::Volume(options)) => volume::run(options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dq-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn compare(options: &Compare) -> io::Result<()> {
    if options.storages().is_empty() {
        return Err(io::Error::other("--only is disk or memory"));
    }
    for &nodes in &options.nodes {
        let values = load::measure(options, nodes.max(1))?;
        let text = values.markdown(&load::caption(options, nodes.max(1))?);
        options.output.publish(&plural(nodes.max(1)), &text)?;
        options
            .output
            .record_rounds(&plural(nodes.max(1)), &values.csv())?;
    }
    Ok(())
}

/// Parses an option's value.
fn seconds(text: &str) -> Result<Duration, Box<dyn std::error::Error + Send + Sync>> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

/// Runs `work` on a thread for each item, and returns the results in order.
fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    thread::scope(|scope| {
        let spawn = |item| scope.spawn(|| work(item));
        let threads: Vec<_> = items.into_iter().map(spawn).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|it| it.expect("a client does not panic"))
            .collect()
    })
}

/// Returns the name of a table and its files: `1-node`, `3-nodes`.
fn plural(nodes: u64) -> String {
    match nodes {
        1 => "1-node".to_owned(),
        _ => format!("{nodes}-nodes"),
    }
}
