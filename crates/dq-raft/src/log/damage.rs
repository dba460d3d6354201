//! Tells whether a start has failed because the disk damaged a file, and finds what such a directory still says.
//!
//! A start is also refused for files that are intact but do not belong together, and for those of a newer release. An
//! operator has to look at these. So the file that the refusal names is examined by itself, and counts as damaged only if
//! the disk cannot read it or its checksum fails.

use std::io;

use dq_wire::Configuration;
use dq_wire::disk::names::{FileName, PAGE_FILE, SnapshotName};

use crate::disk::{Disk, DiskError};
use crate::log::format::METADATA_NAMES;
use crate::log::identity::{self, IDENTITY_FILE};
use crate::log::listing::Listing;
use crate::log::load::read_closed_segment;
use crate::log::plan::Segment;
use crate::log::quarantine::last_configuration;
use crate::log::recover::{RecoverError, Suspect, read_snapshot_meta};
use crate::log::snapshot::{SnapshotError, SnapshotReader};

/// Returns the damaged file that has caused this error, if there is one.
pub fn in_log<'e, D: Disk>(disk: &D, error: &'e RecoverError) -> Option<&'e str> {
    match error {
        RecoverError::Corrupt { file, suspect, .. } => {
            is_damaged(disk, file, *suspect).then_some(file)
        }
        RecoverError::Disk(error) => unreadable(error),
        RecoverError::NeverStarted => None,
    }
}

/// Like [`in_log`], for the error from loading a snapshot.
pub fn in_snapshot<'e, D: Disk>(disk: &D, error: &'e SnapshotError) -> Option<&'e str> {
    match error {
        SnapshotError::Corrupt { file, .. } => {
            is_damaged(disk, file, Suspect::None).then_some(file)
        }
        SnapshotError::Disk(error) => unreadable(error),
        SnapshotError::Size { .. } => None,
    }
}

/// Returns the data file that could not be read. A marker such as `dq-ended` is none: it may forbid any start.
fn unreadable(error: &DiskError) -> Option<&str> {
    let is_data = FileName::parse(&error.file).is_some() || error.file == PAGE_FILE;
    (is_data && error.is_unreadable()).then_some(&error.file)
}

fn is_damaged<D: Disk>(disk: &D, name: &str, suspect: Suspect) -> bool {
    // Only the caller can read the page file.
    let Some(file) = FileName::parse(name) else {
        return false;
    };
    // Until a node has written its second metadata file, a wrong version in the first makes that one seem to be missing.
    let needed = if file == FileName::Metadata2 {
        METADATA_NAMES[0]
    } else {
        name
    };
    if disk.open(needed).is_err_and(|error| !error.is_unreadable()) || may_be_newer(disk, name) {
        return false;
    }
    let is_bad = |error: RecoverError| error.is_about_content();
    match file {
        // These have no checksum. Instead, a start checks them against each other and against the log.
        FileName::Metadata1 | FileName::Metadata2 => {
            !METADATA_NAMES.iter().any(|it| may_be_newer(disk, it))
        }
        FileName::OpenSegment { .. } => suspect != Suspect::None,
        FileName::ClosedSegment { first, last } => {
            read_closed_segment(disk, Segment { first, last }, suspect).is_err_and(is_bad)
        }
        FileName::SnapshotMeta(name) => read_snapshot_meta(disk, name).is_err_and(is_bad),
        FileName::Snapshot(name) => !has_valid_checksum(disk, name),
    }
}

/// Returns whether a file begins with a number that a later format might have. No checksum covers that word.
fn may_be_newer<D: Disk>(disk: &D, name: &str) -> bool {
    let mut word = [0; 8];
    let read = disk
        .open(name)
        .and_then(|file| disk.read_at(&file, 0, &mut word));
    read.is_ok() && (2..=255).contains(&u64::from_le_bytes(word))
}

/// An uncompressed snapshot has no checksum, so one that does not load is damaged.
fn has_valid_checksum<D: Disk>(disk: &D, name: SnapshotName) -> bool {
    SnapshotReader::open_named(disk, name).is_ok_and(|mut reader| {
        reader.is_compressed() && io::copy(&mut reader, &mut io::sink()).is_ok()
    })
}

/// Returns the last readable configuration of each segment and snapshot, roughly from the newest to the oldest. Damage may
/// hide a later one, so they only tell whom to ask.
pub fn configurations<D: Disk>(disk: &D) -> Vec<Configuration> {
    let listing = Listing::of(&disk.list().unwrap_or_default());
    let open = (listing.open.iter().rev()).map(|&counter| FileName::OpenSegment { counter });
    let closed = listing.closed.iter().rev().map(|it| it.file_name());
    let segments = open.map(|it| it.to_string()).chain(closed);
    let in_log = segments.filter_map(|name| last_configuration(disk, &name).0);
    let metas = listing.snapshots.iter().rev();
    let metas = metas.filter_map(|name| read_snapshot_meta(disk, *name).ok());
    in_log.chain(metas.map(|it| it.configuration)).collect()
}

/// Returns the id that these `configurations` give the node at `address`, if the id file exists and seems to be damaged. It
/// has no checksum, so that includes an id which none of them has. Such an id may also be that of a new node, which is
/// receiving the history of the member that it has replaced.
pub fn lost_id<D: Disk>(disk: &D, configurations: &[Configuration], address: &str) -> Option<u64> {
    let exists = disk.list().ok()?.iter().any(|it| it.name == IDENTITY_FILE);
    let recorded = identity::read(disk).ok()?;
    let mut servers = configurations.iter().flat_map(|it| &it.servers);
    let is_known = servers.clone().any(|it| Some(it.id) == recorded);
    let there = servers.find(|it| it.address == address)?;
    (exists && !is_known).then_some(there.id)
}
