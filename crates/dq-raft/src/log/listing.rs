//! Classifies the files in a data directory by name, without reading them.

use dq_wire::disk::names::{self, FileName, SnapshotName};

use crate::disk::Listed;
use crate::log::format::INDEX_END;
use crate::log::identity;
use crate::log::plan::Segment;
use crate::log::rebuild;
use crate::log::reserve;

/// The files of a data directory, grouped by kind.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Listing {
    pub(crate) metadata_sizes: [Option<u64>; 2],
    /// Ascending by first, then last index.
    pub(crate) closed: Vec<Segment>,
    /// Ascending.
    pub(crate) open: Vec<u64>,
    /// Snapshots that have both files, ascending.
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Snapshot files whose other file is missing.
    pub(crate) orphans: Vec<String>,
    /// The orphans that are data files, ascending.
    pub(crate) orphaned_data: Vec<SnapshotName>,
    /// The orphans that are `.meta` files.
    pub(crate) orphaned_metas: Vec<SnapshotName>,
    pub(crate) temporaries: Vec<String>,
    pub(crate) set_aside: Vec<String>,
    pub(crate) others: Vec<String>,
}

impl Listing {
    pub(crate) fn of(files: &[Listed]) -> Listing {
        let mut listing = Listing::default();
        let mut data = Vec::new();
        let mut metas = Vec::new();
        for Listed { name, size } in files {
            match FileName::parse(name) {
                Some(FileName::Metadata1) => listing.metadata_sizes[0] = Some(*size),
                Some(FileName::Metadata2) => listing.metadata_sizes[1] = Some(*size),
                Some(FileName::ClosedSegment { first, last }) if last < INDEX_END => {
                    listing.closed.push(Segment { first, last });
                }
                Some(FileName::OpenSegment { counter }) => listing.open.push(counter),
                Some(FileName::Snapshot(name)) if name.index < INDEX_END => data.push(name),
                Some(FileName::SnapshotMeta(name)) if name.index < INDEX_END => metas.push(name),
                _ if names::is_temporary(name) => listing.temporaries.push(name.clone()),
                _ if name.starts_with("corrupt-") || name.starts_with(rebuild::PREFIX) => {
                    listing.set_aside.push(name.clone());
                }
                _ if name == names::LOCK_FILE || name == identity::IDENTITY_FILE => {}
                _ if name == reserve::RESERVE_FILE || name == super::synced::SYNCED_FILE => {}
                _ => listing.others.push(name.clone()),
            }
        }
        for snapshot in &data {
            if metas.contains(snapshot) {
                listing.snapshots.push(*snapshot);
            } else {
                listing.orphaned_data.push(*snapshot);
                listing
                    .orphans
                    .push(FileName::Snapshot(*snapshot).to_string());
            }
        }
        for snapshot in metas.iter().filter(|snapshot| !data.contains(snapshot)) {
            listing.orphaned_metas.push(*snapshot);
            listing
                .orphans
                .push(FileName::SnapshotMeta(*snapshot).to_string());
        }
        listing.closed.sort_unstable();
        listing.open.sort_unstable();
        listing.snapshots.sort_unstable();
        listing.orphans.sort_unstable();
        listing.orphaned_data.sort_unstable();
        listing.temporaries.sort_unstable();
        listing.set_aside.sort_unstable();
        listing.others.sort_unstable();
        listing
    }

    /// Returns a hint to append to the error for a log that starts too late.
    pub(crate) fn missing_snapshot_hint(&self) -> String {
        match self.orphans.last() {
            Some(orphan) => {
                format!("; one of a snapshot's two files is missing: only {orphan} exists")
            }
            None => "; is a snapshot missing?".to_owned(),
        }
    }
}
