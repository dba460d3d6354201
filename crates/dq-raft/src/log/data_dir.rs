//! A data directory as a whole: locking, bootstrap, recovery, and a forced configuration.
//!
//! Nothing is touched before the lock is held. It is the lock file of C dqlite (1.16.5 and later),
//! so a node of dq and one of C dqlite keep each other out. The lock belongs to the [`DataDir`]:
//! keep that until the last write is done.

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
use crate::log::identity::IDENTITY_FILE;
use crate::log::lost;
use crate::log::recover::{RecoverError, RecoverOptions, analyze, recover, recover_after};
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
    /// `None` where there is no lock file and none can be made: no node can run there.
    _lock: Option<D::File>,
}

/// The result of [`DataDir::bootstrap`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bootstrap {
    /// The directory was empty, and now begins a cluster of one.
    Done,
    /// The directory has been in use.
    AlreadyThere,
}

impl DataDir<FsDisk> {
    /// Locks the directory at `path`.
    ///
    /// # Errors
    /// No node can use it, or another node does.
    pub fn open(path: &Path) -> Result<DataDir<FsDisk>, OpenError> {
        DataDir::with_disk(DataDir::look(path)?)
    }

    /// Locks the directory at `path` for reading. It may be on a read-only file system.
    ///
    /// # Errors
    /// It cannot be read, or a node uses it.
    pub fn open_to_read(path: &Path) -> Result<DataDir<FsDisk>, OpenError> {
        let disk = match DataDir::look(path) {
            Err(OpenError::NotWritable { .. }) => look_to_read(path)?,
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

    /// Has `view` make memory of large files of the log, rather than reading them.
    pub fn with_view(mut self, view: View) -> DataDir<FsDisk> {
        self.disk = self.disk.with_view(view);
        self
    }

    /// Checks that a node can use the directory at `path`: it exists, and can be read and written.
    /// Takes no lock and changes nothing.
    ///
    /// # Errors
    /// No node can use it.
    pub fn look(path: &Path) -> Result<FsDisk, OpenError> {
        let disk = look_to_read(path)?;
        if access(path, AccessFlags::W_OK).is_err() {
            let dir = path.display().to_string();
            return Err(OpenError::NotWritable { dir });
        }
        Ok(disk)
    }
}

/// Returns the disk for the directory at `path`, if that can be read.
fn look_to_read(path: &Path) -> Result<FsDisk, OpenError> {
    /// Longest path that C dqlite accepts, bytes.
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
    /// Another node uses it, or it fails.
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

    /// Begins a cluster in an empty directory. Its only member, a voter, is this node.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn bootstrap(
        &self,
        id: u64,
        address: &str,
        options: &RecoverOptions,
    ) -> Result<Bootstrap, RecoverError> {
        let (recovered, mut writer) = self.recover(options)?;
        let is_empty = recovered.snapshot.is_none() && recovered.entries.is_empty();
        if recovered.term != 0 || !is_empty {
            return Ok(Bootstrap::AlreadyThere);
        }
        // The log first: with metadata and no log this node would wait for ever to be added. A log
        // without metadata is begun again.
        self.put_configuration(1, 1, &sole_voter(id, address))?;
        let ops = vec![DiskOp::HardState { term: 1, vote: 0 }];
        writer.write(&[Persist { id: 1, ops }])?;
        Ok(Bootstrap::Done)
    }

    /// Repairs and reads the directory. Returns the state to start with, and the log's writer.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn recover(
        &self,
        options: &RecoverOptions,
    ) -> Result<(Recovered, LogWriter<D>), RecoverError> {
        recover(self.disk.clone(), options)
    }

    /// As [`DataDir::recover`], but calls `look` before it changes anything (other than what
    /// automatic recovery sets aside). An error of `look` ends the recovery.
    ///
    /// # Errors
    /// See [`RecoverError`], and those of `look`.
    pub fn recover_after<T, E: From<RecoverError>>(
        &self,
        options: &RecoverOptions,
        look: impl FnOnce(&Recovered) -> Result<T, E>,
    ) -> Result<(Recovered, LogWriter<D>, T), E> {
        recover_after(self.disk.clone(), options, look)
    }

    /// Forces a configuration: appends it to the log, in the current term and a closed segment of
    /// its own, as if it had been replicated. For clusters that have lost their majority: stop all
    /// nodes, do this on one, copy its directory to the others.
    ///
    /// Returns index and term of the entry.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn force_configuration(
        &self,
        configuration: &Configuration,
        options: &RecoverOptions,
    ) -> Result<(u64, u64), RecoverError> {
        let (recovered, writer) = self.recover(options)?;
        if recovered.term == 0 {
            return Err(RecoverError::NeverStarted);
        }
        let index = writer.last_index() + 1;
        writer.close()?;
        // The directory will be copied for the other members.
        remove_if_present(&self.disk, IDENTITY_FILE)?;
        lost::store(&self.disk, None)?;
        self.put_configuration(index, recovered.term, configuration)?;
        Ok((index, recovered.term))
    }

    fn put_configuration(
        &self,
        index: u64,
        term: u64,
        configuration: &Configuration,
    ) -> Result<(), DiskError> {
        let entry = LogEntry::change(index, term, configuration);
        let name = FileName::ClosedSegment {
            first: index,
            last: index,
        };
        put_file(&self.disk, name, &encode_segment(&[entry]))
    }
}

/// Checks that a cluster can have these members: at least one votes, and no two share an id or an
/// address.
///
/// # Errors
/// The rule that they break.
pub fn check_members(configuration: &Configuration) -> Result<(), &'static str> {
    let servers = &configuration.servers;
    let ids: BTreeSet<u64> = servers.iter().map(|server| server.id).collect();
    let addresses: BTreeSet<&str> = servers.iter().map(|s| s.address.as_str()).collect();
    if ids.len() < servers.len() || addresses.len() < servers.len() {
        return Err("two members have the same id or address");
    }
    if ids.contains(&0) {
        return Err("0 is no id of a member");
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

/// Returns index and term of the last entry in a directory; those of its snapshot if there is no
/// entry, and zeros if it is empty. Changes nothing and takes no lock: on the directory of a
/// running node the answer may be late, or an error.
///
/// # Errors
/// See [`RecoverError`].
pub fn last_entry<D: Disk>(disk: &D, options: &RecoverOptions) -> Result<(u64, u64), RecoverError> {
    Ok(analyze(disk, options)?.last_entry())
}

/// The reason why a directory cannot be used. The texts are those of C dqlite, without its
/// prefixes.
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
        /// The system's reason.
        why: String,
    },
    /// Another node uses the directory.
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
