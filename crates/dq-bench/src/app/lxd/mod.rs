//! Debian's LXD, loaded through its API, on the C dqlite that Debian ships with it and on dq.
//!
//! Callers use the Unix socket of their member, and make a call as soon as their last one has returned. LXD itself retries
//! after a busy error, so those retries show as latency. The rate counts the calls that succeed within a turn, and the other
//! figures include those that finish after it.

mod api;
mod cluster;
mod loads;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::delays::SlowSync;
use super::results::{self, Tally, Turn};
use super::{COMPARISONS, Comparison, Options, WARM_UP};
use crate::network::delay_check::with_right_delay;
use crate::network::machines::Machines;
use crate::{failover, in_parallel};
use api::Api;
use cluster::{Library, Lxd};
use loads::{Caller, LOADS, Load};

/// Makes the names of objects, and the values of edits, unique.
static SERIAL: AtomicU64 = AtomicU64::new(1);

/// Returns the table, and the individual rounds as CSV. `dq` is the directory of dq's library.
pub(super) fn compare(
    options: &Options,
    dq: &Path,
    slow_sync: &SlowSync,
) -> io::Result<(String, String)> {
    let mut text = format!(
        "Calls to LXD {} per second, with p50 / p99 in milliseconds. Medians of {} of {} s, and the total of failed calls.\n\n",
        cluster::version()?,
        options.rounds,
        options.duration.as_secs_f64()
    );
    text += &results::head(&failover::installed_c_version()?, "calls", "Failed calls");
    let mut csv = "load,library,per_s,p50_ms,p99_ms,leader_percent,\
                   failed_per_call,syncs_per_call_and_member,round_trip_ms\n"
        .to_owned();
    eprint!("{csv}");
    for comparison in COMPARISONS {
        text += &rows(options, dq, slow_sync, comparison, &mut csv)?;
    }
    Ok((text, csv))
}

/// Returns the rows of one comparison, and adds its rounds to `csv`.
fn rows(
    options: &Options,
    dq: &Path,
    slow_sync: &SlowSync,
    comparison: Comparison,
    csv: &mut String,
) -> io::Result<String> {
    let library = |dir, settings| Library { dir, settings };
    let mut subjects = vec![("C dqlite".to_owned(), library(None, &[]))];
    for (label, settings) in comparison.clusters {
        subjects.push((format!("dq: {label}"), library(Some(dq), settings)));
    }
    // One by one, so that nothing disturbs their calibration.
    let machines = subjects.iter().map(|_| Machines::new(comparison.delay_us));
    let machines = machines.collect::<io::Result<Vec<_>>>()?;
    let clusters = in_parallel(subjects.iter().zip(machines), |(subject, machines)| {
        let lxd = Lxd::start(subject.1, slow_sync, machines)?;
        loads::prepare(&lxd.api(lxd.leader()?))?;
        take_turn(&lxd, LOADS[0], WARM_UP)?;
        Ok(lxd)
    })?;

    let measure = |load: Load, at: usize| {
        let turn = || take_turn(&clusters[at], load, options.duration);
        let (turn, round_trip_ms) = with_right_delay(&clusters[at].machines, turn)?;
        let figures = turn.csv(round_trip_ms);
        let line = format!("\"{}\",\"{}\",{figures}\n", load.label, subjects[at].0);
        eprint!("{line}");
        *csv += &line;
        io::Result::Ok(turn)
    };
    let results = (options.rounds).run_loads(&LOADS, |_| 0..subjects.len(), measure)?;

    let failed = |turns: &[Turn]| turns.iter().map(|it| it.errors).sum::<usize>().to_string();
    let mut rows = String::new();
    for ((settings, _), at) in comparison.clusters.iter().zip(1..) {
        for (load, turns) in LOADS.iter().zip(&results) {
            let label = format!("{}: {settings}", load.label);
            rows += &results::row(&label, &turns[0], &turns[at], failed);
        }
    }
    Ok(rows)
}

fn take_turn(lxd: &Lxd, load: Load, duration: Duration) -> io::Result<Turn> {
    let leader = lxd.leader()?;
    let syncs_before = lxd.syncs.total()?;
    let end = Instant::now() + duration;
    let tallies = in_parallel((leader..).zip(load.callers), |(at, callers)| {
        let (member, mut total) = (at % 3, Tally::default());
        let call = |number| keep_calling(&lxd.api(member), load, Caller { member, number }, end);
        for tally in in_parallel(0..callers, call)? {
            total.in_time += tally.in_time;
            total.errors += tally.errors;
            total.latencies_ms.extend(tally.latencies_ms);
        }
        Ok(total)
    })?;
    let syncs = if load.writes {
        lxd.syncs.of_writes_since(syncs_before)?
    } else {
        lxd.syncs.total()? - syncs_before
    };
    if lxd.leader()? != leader {
        return Err(io::Error::other("the leader changed during a turn"));
    }
    // LXD reads some tables whole, so each turn has to start with the same rows.
    let api = lxd.api(leader);
    for deletion in loads::leftovers(&api)? {
        api.call(&deletion)?;
    }
    Ok(Turn::new(&tallies, syncs, duration))
}

/// Makes one caller's calls until `end`. After a failed call, it starts over with a new object.
fn keep_calling(api: &Api, load: Load, caller: Caller, end: Instant) -> io::Result<Tally> {
    let mut tally = Tally::default();
    loop {
        for call in (load.calls)(caller, SERIAL.fetch_add(1, Ordering::Relaxed)) {
            let began = Instant::now();
            if began >= end {
                return Ok(tally);
            }
            match api.try_call(&call)? {
                Ok(_) => {
                    let now = Instant::now();
                    tally.in_time += usize::from(now < end);
                    tally.latencies_ms.push((now - began).as_secs_f64() * 1e3);
                }
                // A call names only objects whose creation LXD has acknowledged.
                Err(refusal) if refusal.is_not_found => {
                    let lost = format!("an object is lost: {}", refusal.message);
                    return Err(io::Error::other(lost));
                }
                Err(refusal) => {
                    eprintln!("{}", refusal.message);
                    tally.errors += 1;
                    break;
                }
            }
        }
    }
}
