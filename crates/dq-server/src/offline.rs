//! Reads data directories without running a node on them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use dq_raft::disk::Disk;
use dq_raft::log::recover::analyze;
use dq_raft::log::{identity, succession};
use dq_raft::{
    DiskError, EntryKind, LogEntry, OpenError, RecoverError, RecoverOptions, SnapshotError,
    SnapshotMeta,
};
use dq_vfs::Vfs;
use dq_wire::Role;

use crate::boot::stale;
use crate::io::disk::checkpoint::list::Opener;
use crate::io::disk::{directory, snapshot, written_by_c};
use crate::node::databases;
use crate::node::databases::apply::{self, Databases, EntryError};
use crate::node::leader::indexes;

/// An error from reading a directory's databases.
#[derive(Debug)]
#[non_exhaustive]
pub enum ReadError {
    /// The directory does not exist, cannot be read, or a node uses it.
    Directory(OpenError),
    /// The log or its metadata is corrupt.
    Recover(RecoverError),
    /// The newest snapshot is corrupt, and the other files cannot replace it.
    Snapshot(SnapshotError),
    /// A log entry cannot be applied to the state before it.
    Corrupt(String),
}

/// The databases in a data directory.
#[derive(Debug)]
#[non_exhaustive]
pub struct Contents {
    /// The databases, with every log entry applied.
    pub databases: Databases,
    /// A warning if the log is known to be incomplete, meaning that acknowledged writes may be missing.
    pub missing: Option<String>,
    /// The databases whose indexes C dqlite has computed, and no leader has checked since.
    pub of_c: Vec<Vec<u8>>,
}

/// Returns the databases in a stopped node's directory, with every log entry applied. The last entries may never have
/// been acknowledged to a client. The directory is locked meanwhile, and is not modified.
///
/// # Errors
/// See [`ReadError`].
pub fn databases(dir: &Path, vfs: &Arc<Vfs>) -> Result<Databases, ReadError> {
    Ok(read(dir, vfs)?.databases)
}

/// Reads the databases of a stopped node, with a warning if the log is known to be incomplete. They may have damaged
/// pages.
///
/// # Errors
/// See [`ReadError`].
pub fn read(dir: &Path, vfs: &Arc<Vfs>) -> Result<Contents, ReadError> {
    let dir = directory::open_to_read(dir).map_err(ReadError::Directory)?;
    read_at(dir.disk(), u64::MAX, vfs, Opener::Salvage)
}

/// Returns the databases on a disk: its newest snapshot plus the following entries up to `last`. Takes no lock and
/// modifies nothing.
///
/// # Errors
/// See [`ReadError`].
pub fn databases_at<D: Disk>(disk: &D, last: u64, vfs: &Arc<Vfs>) -> Result<Databases, ReadError> {
    Ok(read_at(disk, last, vfs, Opener::Tool)?.databases)
}

/// Moves the log aside if node `id` is its only member and it contains no database. Returns whether it did.
///
/// This is how a node abandons a cluster that it bootstrapped by mistake. The decision is made while the node is
/// stopped, because a running node could acknowledge a write at any moment.
///
/// # Errors
/// The disk failed. A log that cannot be read is left in place.
pub fn set_aside_if_unused<D: Disk>(disk: &D, id: u64, now_nanos: u64) -> Result<bool, DiskError> {
    let is_unused = || {
        let recovered = analyze(disk, &RecoverOptions::default()).ok()?.recovered;
        let members = identity::configuration(&recovered)?;
        members
            .servers
            .iter()
            .map(|server| server.id)
            .eq([id])
            .then_some(())?;
        let (mut databases, snapshot_index) = match &recovered.snapshot {
            None => (Databases::new(), 0),
            Some(meta) => (snapshot::load_snapshot(disk, meta).ok()?, meta.index),
        };
        let entries = recovered.entries.iter();
        apply::replay(
            entries.filter(|entry| entry.index > snapshot_index),
            &mut databases,
        )
        .ok()?;
        Some(databases.iter().all(|(_, version)| version.holds_nothing()))
    };
    if is_unused() != Some(true) {
        return Ok(false);
    }
    succession::set_log_aside(disk, now_nanos)?;
    Ok(true)
}

fn read_at<D: Disk>(
    disk: &D,
    last: u64,
    vfs: &Arc<Vfs>,
    opener: Opener,
) -> Result<Contents, ReadError> {
    let options = RecoverOptions {
        trailing_bytes_max: 0,
        ..RecoverOptions::default()
    };
    match read_with(disk, last, vfs, opener, &options) {
        Err(ReadError::Snapshot(damage)) if damage.may_be_set_aside() => read_with(
            disk,
            last,
            vfs,
            opener,
            &options.without_newest_snapshot(&damage),
        )
        .inspect(|_| log::warn!("replayed the log instead of a corrupt snapshot: {damage}"))
        .map_err(|_| ReadError::Snapshot(damage)),
        contents => contents,
    }
}

fn read_with<D: Disk>(
    disk: &D,
    last: u64,
    vfs: &Arc<Vfs>,
    opener: Opener,
    options: &RecoverOptions,
) -> Result<Contents, ReadError> {
    let analysis = analyze(disk, options).map_err(ReadError::Recover)?;
    let is_spare = || {
        let id = identity::read(disk).ok()??;
        let role = identity::configuration(&analysis.recovered)?
            .server(id)?
            .role;
        (role == Role::Spare).then(|| {
            "this is the directory of a spare, which receives no writes, so its data may be old"
                .to_owned()
        })
    };
    let mut missing = analysis.missing_entries().or_else(is_spare);
    let recovered = analysis.recovered;
    let mut databases = match &recovered.snapshot {
        None => Databases::new(),
        Some(meta) => {
            let databases =
                snapshot::load_snapshot_as(disk, meta, opener).map_err(ReadError::Snapshot)?;
            databases::log_damages(&databases, vfs);
            databases
        }
    };
    // Startup drops empty databases too.
    databases.retain(|(_, version)| !version.holds_nothing());
    let snapshot_index = recovered.snapshot.as_ref().map_or(0, |meta| meta.index);
    let entries = recovered.entries.iter();
    let entries = entries.filter(|entry| (snapshot_index + 1..=last).contains(&entry.index));
    let mut entries = Vec::from_iter(entries);
    let initial = databases.clone();
    while let Err(error) = apply::replay(entries.iter().copied(), &mut databases) {
        // A database whose delta cannot be applied stays as it was before, and the others go on.
        let stuck = entries
            .iter()
            .find(|it| it.index == error.index)
            .and_then(|it| database_of(it));
        let (Some(stuck), EntryError::DamagedBase(_), Opener::Salvage) =
            (stuck, error.cause, opener)
        else {
            return Err(ReadError::Corrupt(error.to_string()));
        };
        entries.retain(|it| it.index < error.index || database_of(it).as_ref() != Some(&stuck));
        let name = String::from_utf8_lossy(&stuck);
        let warning = format!(
            "database {name:?} lacks its changes from entry {} on, whose delta needs a damaged page",
            error.index
        );
        missing =
            Some(missing.map_or_else(|| warning.clone(), |other| format!("{other}; {warning}")));
        databases.clone_from(&initial);
    }
    databases.retain(|(_, version)| !version.is_empty_database());
    let of_c = of_c_dqlite(disk, recovered.snapshot.as_ref(), &entries, &databases);
    Ok(Contents {
        databases,
        missing,
        of_c,
    })
}

/// Returns the databases that C dqlite has written last, as a node would know them after applying these entries.
fn of_c_dqlite<D: Disk>(
    disk: &D,
    snapshot: Option<&SnapshotMeta>,
    entries: &[&LogEntry],
    databases: &Databases,
) -> Vec<Vec<u8>> {
    let targets = entries.iter().filter_map(|entry| target_of(entry));
    let last_bases = BTreeMap::from_iter(targets);
    let known = written_by_c::read(disk);
    let is_of_c = |name: &[u8], version: u32| match last_bases.get(name) {
        Some(base) => indexes::is_entry_of_c(*base),
        None => {
            snapshot.is_some_and(indexes::is_snapshot_of_c) || known.get(name) == Some(&version)
        }
    };
    let of_c = (databases.iter()).filter(|(name, it)| is_of_c(name, it.sqlite_version()));
    of_c.map(|(name, _)| name.to_vec()).collect()
}

/// Returns the name of the database that an entry changes.
fn database_of(entry: &LogEntry) -> Option<Vec<u8>> {
    Some(target_of(entry)?.0)
}

/// Like [`stale::target`], for an entry.
fn target_of(entry: &LogEntry) -> Option<(Vec<u8>, u64)> {
    let command = (entry.kind == EntryKind::Command).then(|| entry.payload.to_bytes())?;
    stale::target(&command).map(|(name, base)| (name.to_vec(), base))
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Directory(error) => error.fmt(f),
            ReadError::Recover(error) => error.fmt(f),
            ReadError::Snapshot(error) => error.fmt(f),
            ReadError::Corrupt(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for ReadError {}
