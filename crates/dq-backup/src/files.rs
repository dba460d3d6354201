//! Files and directories that get their final name only once they are durable, and the wording of I/O errors and sizes.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fmt, io};

pub use dq_os::file::parent;
use dq_wire::sqlite_header::MAGIC;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access, getegid, geteuid};

use crate::Result;

/// Suffix of a file or directory that is still being written.
pub(crate) const UNFINISHED: &str = ".unfinished";

/// A directory that is being written. It is deleted on drop unless it was finished.
#[derive(Debug)]
pub struct StagingDir {
    path: PathBuf,
    is_finished: bool,
}

impl StagingDir {
    /// Creates the directory under the temporary name for this path.
    pub(crate) fn create(path: &Path) -> Result<StagingDir> {
        let path = unfinished(path);
        let made = DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|error| create_error(&path, &error))?;
        Ok(StagingDir {
            path,
            is_finished: false,
        })
    }

    /// Returns the temporary path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Renames the directory to its final path.
    pub(crate) fn finish(mut self, path: &Path) -> Result<()> {
        rename(&self.path, path)?;
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        if !self.is_finished {
            // The error that caused the drop is the one worth reporting.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

/// Returns whether a file starts with SQLite's magic string.
pub fn is_database(path: &Path) -> Result<bool> {
    let mut begin = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAGIC.len() as u64).read_to_end(&mut begin))
        .map_err(|error| at(path, &error))?;
    Ok(begin == MAGIC)
}

/// Returns whether a path has the suffix of something that was never completed.
pub fn is_unfinished(path: &Path) -> bool {
    let name = path.file_name().map(|name| name.as_encoded_bytes());
    name.is_some_and(|name| name.ends_with(UNFINISHED.as_bytes()))
}

/// Returns the temporary name of a path that is being written.
pub(crate) fn unfinished(path: &Path) -> PathBuf {
    let mut name = path.components().as_path().as_os_str().to_owned();
    name.push(UNFINISHED);
    PathBuf::from(name)
}

pub(crate) fn create_error(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AlreadyExists => format!(
            "{} already exists: another backup is writing it, or was interrupted; delete it if none is running",
            path.display()
        ),
        _ => at(path, error),
    }
}

/// Formats an I/O error with its path and, where possible, what to do about it.
pub fn at(path: &Path, error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::NotFound => ": create the directory, or mount its disk",
        io::ErrorKind::PermissionDenied => ": give this process's user permission to write there",
        io::ErrorKind::ReadOnlyFilesystem => ": mount the file system for writing",
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            ": free some space or inodes there, or choose another disk"
        }
        _ => "",
    };
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    let who = is_denied.then(|| denial(path)).flatten();
    let who = who.map(|it| format!(" ({it})")).unwrap_or_default();
    format!("{}: {error}{advice}{who}", path.display())
}

/// Names this process's user, and the owner of what keeps it from writing at `path`: the path itself, the nearest directory
/// above it that exists, or a file in it. The ids are numbers, since a container seldom has names for them.
pub fn denial(path: &Path) -> Option<String> {
    let path = std::path::absolute(path).ok()?;
    let nearest = path.ancestors().find(|it| it.exists())?;
    let entries = fs::read_dir(&path).into_iter().flatten().flatten();
    let files = entries.map(|it| it.path()).filter(|it| it.is_file());
    let is_denied = |it: &PathBuf| {
        let mut needed = AccessFlags::R_OK | AccessFlags::W_OK;
        needed.set(AccessFlags::X_OK, it.is_dir());
        access(it, needed) == Err(Errno::EACCES)
    };
    let denied = std::iter::once(nearest.to_owned())
        .chain(files)
        .find(is_denied)?;
    let found = fs::metadata(&denied).ok()?;
    Some(format!(
        "this process runs as user {} and group {}, and {} belongs to user {} and group {}, with mode {:o}",
        geteuid(),
        getegid(),
        denied.display(),
        found.uid(),
        found.gid(),
        found.mode() & 0o7777
    ))
}

/// Gives a path its final name, durably.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    let named = || {
        if to.symlink_metadata().is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if from.is_dir() {
            File::open(from)?.sync_all()?;
        }
        fs::rename(from, to)?;
        File::open(parent(to))?.sync_all()
    };
    named().map_err(|error: io::Error| at(to, &error).into())
}

/// Displays a size with a binary unit, as in "1.50 MiB".
pub(crate) struct HumanBytes(pub(crate) u64);

impl fmt::Display for HumanBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let power = self.0.max(1).ilog(1024);
        let unit = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize];
        let (amount, decimals) = (
            self.0 as f64 / 1024_u64.pow(power) as f64,
            if power == 0 { 0 } else { 2 },
        );
        write!(f, "{amount:.decimals$} {unit}")
    }
}

/// Bytes between two syncs. This bounds how long a node on the same disk can be stalled.
const SYNC_INTERVAL: usize = 16 << 20;

/// Writes to a file, and syncs it every [`SYNC_INTERVAL`].
pub(crate) struct Syncing<'f> {
    file: &'f File,
    unsynced: usize,
}

impl Syncing<'_> {
    pub(crate) fn new(file: &File) -> Syncing<'_> {
        Syncing { file, unsynced: 0 }
    }
}

impl Write for Syncing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= SYNC_INTERVAL {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        self.file
            .write(bytes)
            .inspect(|count| self.unsynced += count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        let texts = [0, 1023, 1024, 3 << 19, u64::MAX].map(|bytes| HumanBytes(bytes).to_string());
        assert_eq!(
            texts,
            ["0 B", "1023 B", "1.00 KiB", "1.50 MiB", "16.00 EiB"]
        );
    }
}
