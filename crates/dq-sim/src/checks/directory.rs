//! Checks that a node's data directory contains exactly the files that it needs.
//!
//! This runs after each start, and whenever the disk is idle with all results reported. Closed segments must be
//! contiguous and start at the oldest entry that a follower can request. Apart from them, the directory may hold only
//! the writer's open segments, the last two snapshots, and temporary files of snapshots being received or written.

use std::collections::BTreeSet;

use dq_raft::disk::Operation;
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{Driver, RecoverOptions, SnapshotMeta};
use dq_wire::disk::names::{FileName, SnapshotName, is_temporary};

/// Snapshots that are kept.
const SNAPSHOTS: usize = 2;

/// The open segment in use plus the preallocated ones. A segment that was opened but not used returns to that pool.
const OPEN_SEGMENTS: usize = 3;

/// Checks a directory against the node's log and the expected `temporary` snapshots. One segment may be needed only for
/// the term of its last entry.
pub(crate) fn check(
    disk: &SimDisk,
    driver: &Driver,
    temporary: &BTreeSet<SnapshotName>,
) -> Result<(), String> {
    let mut expected = None;
    let mut open = 0;
    let mut snapshots = BTreeSet::new();
    let mut halves = 0;
    let oldest = driver.log_begins_after();
    for name in disk.names() {
        match FileName::parse(&name) {
            Some(FileName::ClosedSegment { first, last }) => {
                if expected.is_some_and(|expected| expected != first) {
                    return Err(format!("{name} does not follow the segment before it"));
                }
                if last < oldest {
                    return Err(format!(
                        "{name} should have been deleted: the log begins after {oldest}"
                    ));
                }
                expected = Some(last + 1);
            }
            Some(FileName::OpenSegment { .. }) => open += 1,
            Some(FileName::Snapshot(snapshot) | FileName::SnapshotMeta(snapshot)) => {
                halves += 1;
                snapshots.insert(snapshot);
            }
            Some(FileName::Metadata1 | FileName::Metadata2) => {}
            None if is_temporary(&name) => {
                let wanted = match FileName::parse(name.trim_start_matches("tmp-")) {
                    Some(FileName::Snapshot(snapshot) | FileName::SnapshotMeta(snapshot)) => {
                        temporary.contains(&snapshot)
                    }
                    _ => false,
                };
                // A file that could not be removed is removed at the next start.
                if !wanted && !disk.was_hit(Operation::Remove, &name) {
                    return Err(format!("{name} is a leftover temporary file"));
                }
            }
            None => {}
        }
    }
    if open > OPEN_SEGMENTS {
        return Err(format!("{open} open segments are kept"));
    }
    if snapshots.len() > SNAPSHOTS || halves != 2 * snapshots.len() {
        return Err(format!("{halves} snapshot files are kept: {snapshots:?}"));
    }
    Ok(())
}

/// Checks that no segment has page deltas.
pub(crate) fn has_no_deltas(disk: &SimDisk) -> Result<(), String> {
    // Reading the disk itself would use up its injected faults.
    let files = disk.files();
    let copy = SimDisk::with_files(files.iter().map(|(name, bytes)| (&name[..], bytes.clone())));
    let report = dq_raft::log::check::check(&copy, &RecoverOptions::default());
    match report.map_err(|error| error.to_string())?.delta_entries() {
        0 => Ok(()),
        count => Err(format!(
            "reports no page deltas, but {count} entries have some"
        )),
    }
}

/// Returns the file name of a snapshot.
pub(crate) fn name_of(meta: &SnapshotMeta) -> SnapshotName {
    SnapshotName {
        term: meta.term,
        index: meta.index,
        timestamp: meta.timestamp,
    }
}
