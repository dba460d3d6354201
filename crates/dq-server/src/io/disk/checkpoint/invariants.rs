//! Checks in debug builds that no slot is written while the newest checkpoint names it.
//!
//! The slots are read from the disk, so the check does not depend on the reference counts that should protect them.

use std::collections::HashSet;

use dq_raft::disk::Disk;
use dq_wire::disk::names::{FileName, SnapshotName};

use super::list;

/// The checkpoint from which a node would start, and its slots.
#[derive(Debug)]
pub(super) struct NamedSlots(Option<(SnapshotName, HashSet<u32>)>);

impl NamedSlots {
    pub(super) fn read<D: Disk>(disk: &D) -> NamedSlots {
        let read = || {
            let name = newest(disk)?;
            Some((name, list::slots(disk, name)?.into_iter().collect()))
        };
        NamedSlots(cfg!(debug_assertions).then(read).flatten())
    }

    pub(super) fn assert_spared<D: Disk>(&self, disk: &D, slots: &[u32]) {
        if let Some((name, named)) = &self.0
            && let Some(slot) = slots.iter().find(|slot| named.contains(slot))
        {
            assert_ne!(
                newest(disk),
                Some(*name),
                "slot {slot} is named, and is not written"
            );
        }
    }
}

fn newest<D: Disk>(disk: &D) -> Option<SnapshotName> {
    let files = disk.list().ok()?;
    let snapshots = files
        .iter()
        .filter_map(|file| match FileName::parse(&file.name)? {
            FileName::Snapshot(name) => Some(name),
            _ => None,
        });
    snapshots.max()
}
