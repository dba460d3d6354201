//! Operations on a whole data directory: locking, bootstrap, recovery and forced reconfiguration.
//!
//! Nothing is modified until the lock is held. The lock file is the one that C dqlite uses (1.16.5 and later), so dq
//! and C dqlite exclude each other. The [`DataDir`] owns the lock, so keep it alive until the last write has finished.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::path::Path;

use dq_wire::Configuration;
use dq_wire::disk::names::{FileName, LOCK_FILE};
use dq_wire::disk::snapshot_meta;
use nix::unistd::{AccessFlags, access};

use crate::disk::{Disk, DiskError, remove_if_present};
use crate::fs::{FsDisk, View};
use crate::log::execute::{encode_segment, put_file};
use crate::log::format::FORCED_TERM;
use crate::log::generation;
use crate::log::identity::IDENTITY_FILE;
use crate::log::lost;
use crate::log::recover::{
    Analysis, RecoverError, RecoverOptions, analyze, recover, recover_after,
};
use crate::log::writer::LogWriter;
use crate::membership::{sole_voter, voters};
use crate::types::{DiskOp, LogEntry, Persist, Recovered};

/// A locked data directory.
///
/// ```
/// use dq_raft::log::data_dir::{Bootstrap, DataDir};
/// use dq_raft::log::recover::RecoverOptions;
/// # let directory = tempfile::tempdir()?;
///
/// let dir = DataDir::open(directory.path())?;
/// let options = RecoverOptions::default();
/// assert_eq!(dir.bootstrap(1, "127.0.0.1:9001", &options)?, Bootstrap::Done);
/// let (recovered, mut writer) = dir.recover(&options)?;
/// assert_eq!((recovered.term, recovered.entries.len()), (1, 1));
/// writer.prepare()?;
/// writer.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct DataDir<D: Disk = FsDisk> {
    disk: D,
    /// `None` if there is no lock file and none can be created, in which case no node can run there either.
    _lock: Option<D::File>,
}

/// The result of [`DataDir::bootstrap`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bootstrap {
    /// The directory was empty and now holds a single-node cluster.
    Done,
    /// The directory was already in use.
    AlreadyThere,
}

impl DataDir<FsDisk> {
    /// Locks the directory at `path`.
    ///
    /// # Errors
    /// The directory is unusable, or another node holds the lock.
    pub fn open(path: &Path) -> Result<DataDir<FsDisk>, OpenError> {
        DataDir::with_disk(DataDir::look(path)?)
    }

    /// Locks the directory at `path` for reading. It may be on a read-only file system.
    ///
    /// # Errors
    /// The directory is unreadable, or a node holds the lock.
    pub fn open_to_read(path: &Path) -> Result<DataDir<FsDisk>, OpenError> {
        let disk = match DataDir::look(path) {
            Err(OpenError::NotWritable { .. }) => readable_disk(path)?,
            disk => return DataDir::with_disk(disk?.keeping_owner()),
        };
        let lock = match disk.lock_to_read(LOCK_FILE) {
            Ok(lock) => Some(lock),
            Err(error) if error.is_not_found() => None,
            Err(error) if error.is_locked() => return Err(OpenError::Locked),
            Err(error) => return Err(OpenError::Disk(error)),
        };
        Ok(DataDir { disk, _lock: lock })
    }

    /// Memory-maps large log files with `view` instead of reading them.
    pub fn with_view(mut self, view: View) -> DataDir<FsDisk> {
        self.disk = self.disk.with_view(view);
        self
    }

    /// Checks that the directory at `path` exists and is readable and writable. Takes no lock and changes nothing.
    ///
    /// # Errors
    /// The directory is unusable.
    pub fn look(path: &Path) -> Result<FsDisk, OpenError> {
        let disk = readable_disk(path)?;
        if access(path, AccessFlags::W_OK).is_err() {
            let dir = path.display().to_string();
            return Err(OpenError::NotWritable { dir });
        }
        Ok(disk)
    }
}

/// Returns a disk for the directory at `path`, provided that it is readable.
fn readable_disk(path: &Path) -> Result<FsDisk, OpenError> {
    /// The longest path that C dqlite accepts, in bytes.
    const PATH_SIZE_MAX: usize = 894;

    let dir = path.display().to_string();
    if path.as_os_str().len() > PATH_SIZE_MAX {
        return Err(OpenError::PathTooLong);
    }
    match std::fs::metadata(path) {
        Ok(metadata) if !metadata.is_dir() => return Err(OpenError::NotADirectory { dir }),
        Ok(_) => {}
        Err(e) => {
            return Err(match e.kind() {
                io::ErrorKind::NotFound => OpenError::DoesNotExist { dir },
                io::ErrorKind::PermissionDenied => OpenError::NoAccess { dir },
                _ => OpenError::Stat {
                    dir,
                    why: e.to_string(),
                },
            });
        }
    }
    if access(path, AccessFlags::R_OK | AccessFlags::X_OK).is_err() {
        return Err(OpenError::NoAccess { dir });
    }
    FsDisk::new(path).map_err(|e| OpenError::Stat {
        dir,
        why: e.to_string(),
    })
}

impl<D: Disk> DataDir<D> {
    /// Locks a disk.
    ///
    /// # Errors
    /// Another node holds the lock, or the disk fails.
    pub fn with_disk(disk: D) -> Result<DataDir<D>, OpenError> {
        match disk.lock(LOCK_FILE) {
            Ok(lock) => Ok(DataDir {
                disk,
                _lock: Some(lock),
            }),
            Err(error) if error.is_locked() => Err(OpenError::Locked),
            Err(error) => Err(OpenError::Disk(error)),
        }
    }

    /// Returns the disk, for snapshots and inspection.
    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Bootstraps a new cluster in an empty directory, with this node as its only voter.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn bootstrap(
        &self,
        id: u64,
        address: &str,
        options: &RecoverOptions,
    ) -> Result<Bootstrap, RecoverError> {
        self.bootstrap_in_term(id, address, 1, options)
    }

    /// Like [`DataDir::bootstrap`], but the node starts in `term`, which selects its [generation].
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn bootstrap_in_term(
        &self,
        id: u64,
        address: &str,
        term: u64,
        options: &RecoverOptions,
    ) -> Result<Bootstrap, RecoverError> {
        let (recovered, mut writer) = self.recover(options)?;
        let is_empty = recovered.snapshot.is_none() && recovered.entries.is_empty();
        if recovered.term != 0 || !is_empty {
            return Ok(Bootstrap::AlreadyThere);
        }
        // Write the log first. With metadata but no log, the node would wait forever to be added to a cluster, whereas
        // a log without metadata is simply bootstrapped again.
        self.put_entry(LogEntry::change(1, 1, &sole_voter(id, address)))?;
        let ops = vec![DiskOp::HardState {
            term: term.max(1),
            vote: 0,
        }];
        writer.write(&[Persist { id: 1, ops }])?;
        if let Some(entry) = generation::second_entry(term) {
            self.put_entry(entry)?;
        }
        Ok(Bootstrap::Done)
    }

    /// Reads and repairs the directory. Returns the state to start from and the log writer.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn recover(
        &self,
        options: &RecoverOptions,
    ) -> Result<(Recovered, LogWriter<D>), RecoverError> {
        recover(self.disk.clone(), options)
    }

    /// Like [`DataDir::recover`], but calls `inspect` before changing anything. An error from `inspect` aborts the
    /// recovery.
    ///
    /// # Errors
    /// A [`RecoverError`], or the error from `inspect`.
    pub fn recover_after<T, E: From<RecoverError>>(
        &self,
        options: &RecoverOptions,
        inspect: impl FnOnce(&Analysis) -> Result<T, E>,
    ) -> Result<(Recovered, LogWriter<D>, T), E> {
        recover_after(self.disk.clone(), options, inspect)
    }

    /// Forces a configuration by appending it to the log as if it had been replicated, in its own closed segment.
    /// This is for clusters that have lost quorum: stop all nodes, run this on one, and copy its directory to the others.
    ///
    /// The entry has term 1, as in C dqlite, because some applications run this on every member instead. In the current
    /// term, it would pass for the write that a longer log has at the same index.
    ///
    /// Returns the index and term of the new entry.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn force_configuration(
        &self,
        configuration: &Configuration,
        options: &RecoverOptions,
    ) -> Result<(u64, u64), RecoverError> {
        self.append_forced(configuration, |_| FORCED_TERM, options)
    }

    /// Like [`DataDir::force_configuration`], but in `term` or the directory's current term, whichever is later.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn force_configuration_in_term(
        &self,
        configuration: &Configuration,
        term: u64,
        options: &RecoverOptions,
    ) -> Result<(u64, u64), RecoverError> {
        self.append_forced(configuration, |current| term.max(current), options)
    }

    /// Appends a configuration in the term that `choose_term` derives from the current one.
    fn append_forced(
        &self,
        configuration: &Configuration,
        choose_term: impl FnOnce(u64) -> u64,
        options: &RecoverOptions,
    ) -> Result<(u64, u64), RecoverError> {
        let (recovered, mut writer) = self.recover(options)?;
        if recovered.term == 0 {
            return Err(RecoverError::NeverStarted);
        }
        let term = choose_term(recovered.term);
        if term > recovered.term {
            let ops = vec![DiskOp::HardState { term, vote: 0 }];
            writer.write(&[Persist { id: 1, ops }])?;
        }
        let index = writer.last_index() + 1;
        writer.remove_mark()?;
        writer.close()?;
        // The directory will be copied to the other members, so it must not name an owner.
        remove_if_present(&self.disk, IDENTITY_FILE)?;
        lost::store(&self.disk, None)?;
        self.put_entry(LogEntry::change(index, term, configuration))?;
        Ok((index, term))
    }

    /// Writes an entry as a closed segment of its own.
    fn put_entry(&self, entry: LogEntry) -> Result<(), DiskError> {
        let name = FileName::ClosedSegment {
            first: entry.index,
            last: entry.index,
        };
        put_file(&self.disk, name, &encode_segment(&[entry]))
    }
}

/// Validates a member list: there must be at least one voter, and ids and addresses must be unique.
///
/// # Errors
/// A description of the violated rule.
pub fn check_members(configuration: &Configuration) -> Result<(), &'static str> {
    let servers = &configuration.servers;
    let ids: BTreeSet<u64> = servers.iter().map(|server| server.id).collect();
    let addresses: BTreeSet<&str> = servers.iter().map(|s| s.address.as_str()).collect();
    if ids.len() < servers.len() || addresses.len() < servers.len() {
        return Err("two members have the same id or address");
    }
    if ids.contains(&0) {
        return Err("0 is not a valid member id");
    }
    if addresses.contains("") {
        return Err("a member has no address");
    }
    if voters(configuration).next().is_none() {
        return Err("no member is a voter");
    }
    if !snapshot_meta::fits(configuration) {
        return Err("the list of members exceeds 1 MiB");
    }
    Ok(())
}

/// Returns the index and term of the last entry in a directory, falling back to the snapshot's and then to zeros. It
/// changes nothing and takes no lock, so on a running node's directory it may fail or return a stale result.
///
/// The result serves to compare directories, so an entry that starts a [generation] counts with the term of the one
/// before it.
///
/// # Errors
/// See [`RecoverError`].
pub fn last_entry<D: Disk>(disk: &D, options: &RecoverOptions) -> Result<(u64, u64), RecoverError> {
    Ok(analyze(disk, options)?.comparable_last_entry())
}

/// Why a directory cannot be used. The messages are C dqlite's, without its prefixes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpenError {
    /// The path is longer than C dqlite accepts.
    PathTooLong,
    /// The path does not exist.
    DoesNotExist {
        /// The path.
        dir: String,
    },
    /// The path is not a directory.
    NotADirectory {
        /// The path.
        dir: String,
    },
    /// The directory cannot be read.
    NoAccess {
        /// The path.
        dir: String,
    },
    /// The directory cannot be written to.
    NotWritable {
        /// The path.
        dir: String,
    },
    /// The path cannot be examined.
    Stat {
        /// The path.
        dir: String,
        /// The operating system's error message.
        why: String,
    },
    /// Another node holds the lock.
    Locked,
    /// The disk failed.
    Disk(DiskError),
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OpenError::PathTooLong => f.write_str("directory path too long"),
            OpenError::DoesNotExist { dir } => write!(f, "directory '{dir}' does not exist"),
            OpenError::NotADirectory { dir } => write!(f, "path '{dir}' is not a directory"),
            OpenError::NoAccess { dir } => write!(f, "can't access directory '{dir}'"),
            OpenError::NotWritable { dir } => write!(f, "directory '{dir}' is not writable"),
            OpenError::Stat { dir, why } => write!(f, "can't stat '{dir}': {why}"),
            OpenError::Locked => f.write_str("couldn't lock the raft directory"),
            OpenError::Disk(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for OpenError {}

#[cfg(test)]
mod tests;
