//! Reads the pages of a checkpoint, also while a running node replaces it and reuses its slots.

use dq_raft::disk::Disk;
use dq_raft::{FsDisk, SnapshotError};
use dq_server::internals::checkpoint::{Verdict, Verifier};
use dq_server::internals::snapshot;
use dq_wire::disk::names::{FileName, SnapshotName};

/// Each further checkpoint costs only its list and the pages that have changed.
const CHECKPOINTS_MAX: usize = 200;

/// Checks the checkpoint with this name, or if that is replaced meanwhile and does not match, the snapshot that has taken
/// its place. Returns `None` if the node is always faster.
pub(super) fn verify(
    disk: &impl Disk,
    live: &FsDisk,
    mut name: SnapshotName,
) -> Option<Result<Verdict, SnapshotError>> {
    let mut verifier = Verifier::default();
    let mut found = verifier.verify(disk, name);
    for _ in 0..CHECKPOINTS_MAX {
        // The slots of the newest checkpoint are never reused.
        if found.as_ref().is_ok_and(|it| it.damage.is_none()) || newest(live) <= Some(name) {
            return Some(found);
        }
        name = newest(live)?;
        found = if snapshot::is_checkpoint(live, name) {
            verifier.verify(live, name)
        } else {
            snapshot::page_counts(live, name).map(|sizes| Verdict {
                sizes,
                damage: None,
            })
        };
    }
    None
}

fn newest(disk: &FsDisk) -> Option<SnapshotName> {
    let files = disk.list().ok()?;
    let snapshot = |name: &str| match FileName::parse(name)? {
        FileName::Snapshot(name) => Some(name),
        _ => None,
    };
    files.iter().filter_map(|file| snapshot(&file.name)).max()
}
