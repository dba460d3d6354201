//! Which paths are replicated databases, and the stub files that stand in for them.

use crate::{Error, codes, first_page};
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Not empty, so that a SQLite without this VFS refuses the file instead of starting a database in it.
const STUB: &str = "This database is replicated by dq. Open it with libdq_sqlite.so.\n\
    This file holds no data: copying it is not a backup, and deleting it deletes nothing.\n";

#[derive(PartialEq, Eq)]
pub(crate) enum Names {
    /// Names without a slash.
    Bare,
    /// The files directly in a directory. Holds its full path, which ends with a slash.
    Directory(Vec<u8>),
}

impl Names {
    /// The name of the file, if the full path `path` is among the replicated ones.
    pub(crate) fn file_name<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        let name = match self {
            Names::Bare => path,
            Names::Directory(directory) => path.strip_prefix(directory.as_slice())?,
        };
        (!name.is_empty() && !name.contains(&b'/')).then_some(name)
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
