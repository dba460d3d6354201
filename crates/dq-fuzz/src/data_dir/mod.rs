//! Fuzzes startup on corrupt data directories. Files from C dqlite and dq are modified, truncated, swapped or renamed,
//! or given invalid content with valid checksums.
//!
//! The node usually starts on an in-memory disk, and sometimes on a real directory with real threads.

use arbitrary::{Result, Unstructured};
use dq_raft::log::check::{self, StartReport};
use dq_raft::log::recover::Analysis;
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{DataDir, RecoverOptions, Recovered, SnapshotReader};
use dq_server::internals::BOOTSTRAP_ID;
use dq_wire::header::response_type;
use dq_wire::request::Request;

use crate::coverage::Coverage;
use crate::harness::{Harness, Setup, exec, query, request};
use initial::Files;

mod initial;
mod mutate;
mod real;

/// The maximum number of mutations per input.
const MUTATIONS_MAX: usize = 8;

/// The events that the corpus must cover.
pub const REQUIRED_EVENTS: &[&str] = &[
    "a real start",
    "a real start is refused",
    "response: database",
    "response: rows",
    "check: refuses",
    "check: starts",
    "disk: append",
    "fatal error",
    "leads",
    "recovered automatically",
    "refused: directory",
    "refused: snapshot or configuration",
    "repaired: cut",
    "repaired: removed",
    "repaired: renamed",
    "started",
];

/// Starts a node on a mutated directory.
///
/// # Panics
/// If startup panics, fails without naming the corruption, modifies a directory that it rejects, or disagrees with
/// `check`; or if the started node does not respond or cannot be restarted.
pub fn run(bytes: &[u8]) -> Coverage {
    let mut u = Unstructured::new(bytes);
    let mut coverage = Coverage::default();
    let choice: u8 = u.arbitrary().unwrap_or_default();
    let Ok(files) = directory(&mut u) else {
        return coverage;
    };
    let recovery = choice & 1 != 0;
    if choice.is_multiple_of(16) {
        real::start(&files, u.ratio(1, 4).unwrap_or(false), &mut coverage);
    } else {
        check_prediction(&files, recovery, &mut coverage);
        in_memory(&files, choice >> 4, &mut coverage);
    }
    coverage
}

fn disk(files: &Files) -> SimDisk {
    let files = files.iter();
    SimDisk::with_files(files.map(|(name, content)| (name.as_str(), content.clone())))
}

/// Checks that recovery does what `check` predicts, and leaves a rejected directory unchanged.
fn check_prediction(files: &Files, auto_recovery: bool, coverage: &mut Coverage) {
    let disk = disk(files);
    let options = RecoverOptions {
        auto_recovery,
        ..RecoverOptions::default()
    };
    let report = check::check(&disk, &options).expect("the disk works");
    assert!(!report.to_string().is_empty());
    assert!(disk.files() == *files, "check modified the directory");
    let dir = DataDir::with_disk(disk.clone()).expect("it is not locked");
    let verify = |found: &Analysis| match found.refusal(&options) {
        Some(refusal) => Err(refusal.into()),
        None => verify_snapshot(&disk, &found.recovered),
    };
    let opened = match dir.recover_after(&options, verify) {
        Err(damage) if !damage.is::<dq_raft::RecoverError>() => {
            dir.recover_after(&options.without_newest_snapshot(&damage), verify)
        }
        opened => opened,
    };
    let recovered = opened
        .map(|(recovered, ..)| recovered)
        .map_err(|error| error.to_string());
    match (report.start, recovered) {
        (
            StartReport::Starts {
                term,
                vote,
                entries,
                repairs,
                ..
            },
            Ok(recovered),
        ) => {
            coverage.note("check: starts");
            for repair in &repairs {
                coverage.note(initial::name_of(repair));
            }
            assert_eq!((recovered.term, recovered.vote), (term, vote));
            let first = recovered.entries.first().map(|entry| entry.index);
            let last = recovered.entries.last().map(|entry| entry.index);
            assert_eq!(first.zip(last), entries);
        }
        (
            StartReport::Refuses {
                can_recover_automatically: true,
                ..
            },
            Ok(_),
        ) if auto_recovery => coverage.note("recovered automatically"),
        (StartReport::Refuses { detail, .. }, Err(error)) => {
            coverage.note("check: refuses");
            assert!(!detail.is_empty() && !error.is_empty());
            let mut now = disk.files();
            now.retain(|name, _| files.contains_key(name));
            assert!(
                now == *files,
                "recovery modified the directory and then failed: {error}"
            );
        }
        (start, recovered) => {
            panic!("check predicted {start:?}, but recovery returned {recovered:?}");
        }
    }
}

/// Reads the snapshot of a recovered state to the end.
fn verify_snapshot(
    disk: &SimDisk,
    recovered: &Recovered,
) -> std::result::Result<(), Box<dyn std::error::Error>> {
    if let Some(meta) = &recovered.snapshot {
        std::io::copy(&mut SnapshotReader::open(disk, meta)?, &mut std::io::sink())?;
    }
    Ok(())
}

/// If the node starts, checks that it serves a client and restarts in the same state.
fn in_memory(files: &Files, setup: u8, coverage: &mut Coverage) {
    let setup = Setup {
        id: BOOTSTRAP_ID,
        ..Setup::of(setup, true)
    };
    let mut harness = match Harness::open(disk(files), setup, 1000) {
        Ok(harness) => harness,
        Err(why) => {
            assert!(!why.is_empty());
            coverage.note(
                if why.contains("snapshot") || why.contains("configuration") {
                    "refused: snapshot or configuration"
                } else {
                    "refused: directory"
                },
            );
            return;
        }
    };
    harness.coverage.note("started");
    harness.pass(5_000);
    harness.settle();
    if harness.machine.status().leading {
        harness.coverage.note("leads");
        exercise(&mut harness);
        harness.settle();
    }
    if harness.fatal.is_none() && harness.machine.status().leading {
        harness.check_restart();
    } else {
        harness.reopened();
    }
    coverage.add(&harness.coverage);
}

/// Reads from and writes to every database.
fn exercise(harness: &mut Harness) {
    let mut names: Vec<_> = harness.contents().into_keys().collect();
    names.push("new".into());
    for name in names {
        let requests = [
            query("SELECT * FROM sqlite_schema"),
            query("PRAGMA integrity_check(1)"),
            exec("CREATE TABLE another (x)"),
            request(&Request::Dump { name: &name }),
        ];
        let id = harness.connect_to(&name, &requests);
        harness.settle();
        if harness.fatal.is_none() && harness.connections().contains(&id) {
            let responses = harness.responses(id);
            let rows = |kind: &&u8| **kind == response_type::ROWS;
            let messages = responses.len() - responses.iter().filter(rows).count();
            assert!(
                responses.len() >= 5 && messages >= 3 || messages >= 5,
                "{responses:?}"
            );
        }
        harness.close(id);
    }
}

fn directory(u: &mut Unstructured<'_>) -> Result<Files> {
    let mut files = u.choose(initial::all())?.clone();
    for _ in 0..u.int_in_range(0..=MUTATIONS_MAX)? {
        if files.is_empty() {
            break;
        }
        mutate::mutate(u, &mut files)?;
    }
    Ok(files)
}
