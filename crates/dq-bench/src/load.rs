//! The loads, and one run of each.
//!
//! Each run has a fresh cluster. Tables show medians over the rounds, and a ratio is the median of the rounds' ratios.
//! Every load is measured on a disk and on a memory file system, which shows the costs apart from the disk.

use std::io;
use std::path::Path;
use std::time::Duration;

use dq_blackbox::load::{self, Plan, Report, Workload};
use dq_blackbox::servers::{Kind, Options as ServerOptions, Server};
use dq_blackbox::testutil::voters;

use crate::measurements::{Load, Measurements, Table};
use crate::{Compare, nodelay};

/// A server under measurement: a library with its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Variant {
    /// Its name in tables.
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// Additional arguments of `dq-server`.
    arguments: &'static [&'static str],
}

const fn variant(name: &'static str, kind: Kind, arguments: &'static [&'static str]) -> Variant {
    Variant {
        name,
        kind,
        arguments,
    }
}

pub(crate) const C: Variant = variant("C", Kind::C, &[]);
pub(crate) const DQ_DEFAULT: Variant = variant("dq", Kind::Dq, &[]);
pub(crate) const DQ_DELTAS: Variant = variant("dq with page deltas", Kind::Dq, &["--page-deltas"]);
pub(crate) const DQ_LEASE: Variant = variant("dq lease", Kind::Dq, &["--reads", "lease"]);

/// C dqlite with TCP_NODELAY on its sockets, from a preloaded library.
const C_NODELAY: Variant = variant("C nodelay", Kind::C, &[]);

/// Writers wait for others' open transactions, which C 1.11.1 has no setting for.
const DQ_QUEUE: Variant = variant("dq queue", Kind::Dq, &["--busy-timeout-ms", "5000"]);

/// Returns those of the two servers that are installed.
pub(crate) fn variants() -> io::Result<Vec<Variant>> {
    let found: Vec<Variant> = [C, DQ_DEFAULT]
        .into_iter()
        .filter(|variant| variant.kind.program().is_some())
        .collect();
    if found.is_empty() {
        Err(io::Error::other(
            "neither c-node nor dq-server has been built",
        ))
    } else {
        Ok(found)
    }
}

/// Measures all loads of clusters of one size, in rounds.
pub(crate) fn measure(options: &Compare, nodes: u64) -> io::Result<Table> {
    let both = variants()?;
    let library = if options.nodelay && nodes > 1 && both.contains(&C) {
        Some(nodelay::build(&options.disk)?)
    } else {
        None
    };
    let mut loads = Vec::new();
    for storage in options.storages() {
        for workload in workloads(options, nodes) {
            let counts = connections(options, nodes).into_iter();
            loads.extend(counts.map(|connections| (storage, workload, connections)));
        }
    }
    let subjects = |(_, workload, connections)| {
        let has_dq = both.contains(&DQ_DEFAULT);
        let has_nodelay = library.is_some() && connections == 1;
        both.iter().copied().chain(match workload {
            // One voter is always confirmed as the leader, in each mode of reads.
            Workload::Read if has_dq && nodes > 1 => Some(DQ_LEASE),
            Workload::BatchTx if has_dq && options.busy_timeout.is_none() => Some(DQ_QUEUE),
            Workload::Insert | Workload::Insert1k if has_nodelay => Some(C_NODELAY),
            _ => None,
        })
    };
    let mut table = Table::default();
    options
        .rounds
        .run_loads(&loads, subjects, |load, variant| {
            let ((storage, dir), workload, connections) = load;
            let library = library.as_ref().filter(|_| variant == C_NODELAY);
            let setup = ServerOptions {
                busy_timeout_ms: options.busy_timeout,
                environment: library.map_or(Vec::new(), |l| nodelay::environment(l)),
                ..ServerOptions::default()
            };
            let servers = start_cluster(variant, nodes as usize, dir, setup);
            let report = run(options, &servers, dir, workload, connections)?;
            eprintln!("{}: {storage}, {report}", variant.name);
            let load = Load {
                storage,
                workload: workload.name(),
                connections,
            };
            table.add(load, variant.name, Measurements::from(&report));
            io::Result::Ok(())
        })?;
    Ok(table)
}

/// Returns the description of the table's measurement.
pub(crate) fn caption(options: &Compare, nodes: u64) -> io::Result<String> {
    Ok(format!(
        "{nodes} node{}, medians of {} of {} s. Latencies are in milliseconds. C is C dqlite {}.",
        if nodes == 1 { "" } else { "s" },
        options.rounds,
        duration(options).as_secs_f64(),
        crate::failover::c_version()?,
    ))
}

fn workloads(options: &Compare, nodes: u64) -> Vec<Workload> {
    match (&options.workloads, nodes) {
        (Some(chosen), _) => chosen.clone(),
        (None, 1) => Workload::ALL.to_vec(),
        (None, _) => vec![Workload::Insert, Workload::Insert1k, Workload::Read],
    }
}

fn connections(options: &Compare, nodes: u64) -> Vec<usize> {
    match (&options.connections, nodes) {
        (Some(chosen), _) => chosen.clone(),
        (None, 1) => vec![1, 4, 16, 64],
        (None, _) => vec![1, 64],
    }
}

fn duration(options: &Compare) -> Duration {
    seconds(options.duration, options.quick, 1.0, 3.0)
}

fn seconds(chosen: Option<f64>, quick: bool, short: f64, long: f64) -> Duration {
    let seconds = chosen.unwrap_or(if quick { short } else { long });
    Duration::try_from_secs_f64(seconds).unwrap_or(load::DURATION_MAX)
}

/// Runs one load on a cluster.
fn run(
    options: &Compare,
    servers: &[Server],
    dir: &Path,
    workload: Workload,
    connections: usize,
) -> io::Result<Report> {
    let addresses = servers.iter().map(|server| server.address().to_owned());
    let addresses = addresses.collect();
    let plan = Plan {
        prepared: true,
        warm_up: seconds(options.warm_up, options.quick, 0.3, 0.5),
        dir: Some(dir.to_owned()),
        pids: servers.iter().filter_map(Server::pid).collect(),
        ..Plan::new(addresses, workload, connections, duration(options))
    };
    load::run(&plan).map_err(|error| {
        let logs: Vec<String> = servers.iter().map(Server::log).collect();
        io::Error::other(format!("{error}\n{}", logs.join("\n")))
    })
}

/// Starts a cluster of voters with its data in `dir`, and waits for its leader.
pub(crate) fn start_cluster(
    variant: Variant,
    nodes: usize,
    dir: &Path,
    options: ServerOptions,
) -> Vec<Server> {
    let mut options = options.with(variant.arguments);
    options.parent_dir = Some(dir.to_owned());
    voters(&vec![variant.kind; nodes], &options)
}
