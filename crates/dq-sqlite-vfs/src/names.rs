//! Which paths are replicated databases, and the stub files that stand in for them.

use crate::{Error, codes, first_page};
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Not empty, so that a SQLite without this VFS refuses the file instead of starting a database in it.
const STUB: &str = "This database is replicated by dq. Open it with libdq_sqlite.so.\n\
    This file holds no data: copying it is not a backup, and deleting it deletes nothing.\n";

#[derive(PartialEq, Eq)]
pub(crate) enum Names {
    /// Names without a slash.
    Bare,
    /// The files directly in a directory.
    Directory(Directory),
}

/// A directory whose path may contain symbolic links that change, as they do when a new release is deployed.
pub(crate) struct Directory {
    path: PathBuf,
    /// Every full path that it has had, each ending with a slash. Open connections still use the earlier ones.
    resolved: Mutex<Vec<Vec<u8>>>,
}

impl Directory {
    pub(crate) fn new(path: PathBuf, resolved: Vec<u8>) -> Directory {
        let resolved = Mutex::new(vec![resolved]);
        Directory { path, resolved }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Records what the path resolves to now.
    pub(crate) fn add(&self, resolved: Vec<u8>) {
        let mut all = self.resolved();
        if !all.contains(&resolved) {
            all.push(resolved);
        }
    }

    fn resolved(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.resolved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialEq for Directory {
    fn eq(&self, other: &Directory) -> bool {
        self.path == other.path
    }
}

impl Eq for Directory {}

impl Names {
    /// The name of the file, if the full path `path` is among the replicated ones.
    pub(crate) fn file_name<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        let slash = path.iter().rposition(|byte| *byte == b'/');
        let (parent, name) = path.split_at(slash.map_or(0, |at| at + 1));
        let is_replicated = match self {
            Names::Bare => parent.is_empty(),
            Names::Directory(directory) => directory.resolved().iter().any(|it| it == parent),
        };
        (is_replicated && !name.is_empty()).then_some(name)
    }

    /// Whether SQLite should find `path`, if that is the WAL or the journal of a replicated database.
    /// An existing WAL puts a connection into WAL mode before it reads anything.
    pub(crate) fn companion_exists(&self, path: &[u8]) -> Option<bool> {
        let name = self.file_name(path)?;
        let is_wal = name.ends_with(b"-wal");
        (is_wal || name.ends_with(b"-journal")).then_some(is_wal)
    }

    /// Creates the stub of a database in the directory, for programs that check that its file exists.
    /// Fails only if an ordinary database is in the way, whose data would seem to have vanished.
    pub(crate) fn prepare_stub(&self, path: &[u8]) -> Result<(), Error> {
        if *self == Names::Bare {
            return Ok(());
        }
        let path = Path::new(OsStr::from_bytes(path));
        let mut start = Vec::new();
        let _ = File::open(path).and_then(|file| file.take(16).read_to_end(&mut start));
        if start == first_page::MAGIC {
            let message = format!(
                "{} is an ordinary SQLite file in the directory of replicated databases: \
                 import it into the cluster, and move it away",
                path.display()
            );
            return Err(Error::new(codes::CANTOPEN, message));
        }
        if start.is_empty()
            && let Ok(mut file) = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)
            && file.metadata().is_ok_and(|metadata| metadata.len() == 0)
        {
            // The database works without a stub, so the directory may be read-only or full.
            let _ = file.write_all(STUB.as_bytes());
        }
        Ok(())
    }
}
