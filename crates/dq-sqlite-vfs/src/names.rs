//! Which paths are replicated databases.

use crate::{Error, stubs};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

#[derive(PartialEq, Eq)]
pub(crate) enum Names {
    /// Names without a slash.
    Bare,
    /// URIs with `vfs=dq` that SQLite has taken for file names, because URIs are off.
    Uris,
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
        dq_os::lock(&self.resolved)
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
            Names::Uris => return name_in_uri(path),
            Names::Directory(directory) => directory.resolved().iter().any(|it| it == parent),
        };
        (is_replicated && !name.is_empty()).then_some(name)
    }

    /// Whether SQLite should find `path`, if that is the WAL or the journal of a replicated database.
    /// An existing WAL puts a connection into WAL mode before it reads anything.
    pub(crate) fn companion_exists(&self, path: &[u8]) -> Option<bool> {
        self.file_name(path)?;
        let is_wal = path.ends_with(b"-wal");
        (is_wal || path.ends_with(b"-journal")).then_some(is_wal)
    }

    /// Checks the file that stands for `database` in the directory, and creates its stub if there is none.
    pub(crate) fn prepare_stub(&self, path: &[u8], database: &str) -> Result<(), Error> {
        if self.is_directory() {
            let path = Path::new(OsStr::from_bytes(path));
            if !stubs::check(path, database)? {
                // The database works without a stub, so the directory may be read-only or full.
                let _ = stubs::create(path, database);
            }
        }
        Ok(())
    }

    pub(crate) fn is_directory(&self) -> bool {
        matches!(self, Names::Directory(_))
    }

    /// Whether `path` is a URI with more in it than a name, which only SQLite could interpret.
    pub(crate) fn needs_uri_support(&self, path: &[u8]) -> bool {
        let is_plain = |rest: &[u8]| {
            !matches!(rest, b"" | b"file:") && !rest.iter().any(|byte| b"/%?#".contains(byte))
        };
        *self == Names::Uris && !path.strip_suffix(b"?vfs=dq").is_some_and(is_plain)
    }
}

/// The name in `file:NAME?vfs=dq`, which may have other parameters and a suffix such as `-wal`.
fn name_in_uri(path: &[u8]) -> Option<&[u8]> {
    // drizzle-kit and Prisma remove the scheme.
    let path = path.strip_prefix(b"file:").unwrap_or(path);
    let mut parts = path.splitn(2, |byte| *byte == b'?');
    let name = parts.next()?;
    let mut parameters = parts.next()?.split(|byte| b"&-#".contains(byte));
    parameters.any(|it| it == b"vfs=dq").then_some(name)
}
