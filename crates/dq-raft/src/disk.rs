//! The storage abstraction behind the on-disk log.
//!
//! The log does all its I/O through the [`Disk`] trait, so the same code runs on a real directory
//! ([`FsDisk`](crate::fs::FsDisk)) and on an in-memory disk that can lose unsynced data (`SimDisk`).
//!
//! The log assumes only the following:
//!
//! - A write survives a power cut once a [`sync_data`](Disk::sync_data) of its file has succeeded. An unsynced write
//!   may survive in full, in part (any subset of its 512-byte sectors) or not at all, and the file size may change
//!   without the content.
//! - Create, rename and remove are each atomic, and survive a power cut after [`sync_directory`](Disk::sync_directory).
//! - Writes of one 512-byte sector are atomic.
//! - After an error the state of the disk is unknown, so nothing is retried.
//! - Data whose sync failed may be lost at the next power cut, even though reads return it and later syncs succeed.
//!   [`Disk::is_stored`] detects this, and [`store_again`] copies the data to a new file.
//!
//! Names are file names within one data directory, never paths. Methods take `&self` so that the log writer and a
//! snapshot writer can share a disk; they never touch the same file.

use std::fmt;
use std::io::IoSlice;
use std::path::Path;

use bytes::Bytes;
use dq_wire::disk::names;

/// One data directory, as the log sees it.
pub trait Disk: Clone + fmt::Debug {
    /// An open file. Dropping it closes the file and releases any lock taken by [`Disk::lock`].
    type File: fmt::Debug;

    /// Lists the directory's regular files, in no particular order.
    fn list(&self) -> Result<Vec<Listed>, DiskError>;

    /// Opens an existing file for reading and writing, or only for reading on a read-only disk.
    fn open(&self, name: &str) -> Result<Self::File, DiskError>;

    /// Creates a file that must not exist, readable by its owner only.
    fn create(&self, name: &str) -> Result<Self::File, DiskError>;

    /// Opens or creates `name` and takes an exclusive lock on it, without waiting.
    /// [`DiskError::is_locked`] is true if another process holds it.
    fn lock(&self, name: &str) -> Result<Self::File, DiskError>;

    /// Preallocates the file to at least `size` bytes. New bytes are zero.
    fn allocate(&self, file: &Self::File, size: u64) -> Result<(), DiskError>;

    /// Returns the size of the file in bytes.
    fn size(&self, file: &Self::File) -> Result<u64, DiskError>;

    /// Reads into `buffer` from `offset`. The read is short only at the end of the file.
    fn read_at(
        &self,
        file: &Self::File,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, DiskError>;

    /// Writes all buffers consecutively, starting at `offset`.
    fn write_at(
        &self,
        file: &Self::File,
        offset: u64,
        chunks: &[IoSlice<'_>],
    ) -> Result<(), DiskError>;

    /// Makes content and size durable.
    fn sync_data(&self, file: &Self::File) -> Result<(), DiskError>;

    /// Returns whether the first `size` bytes of a file would survive a power cut. Call it after a successful
    /// [`Disk::sync_data`], which by itself does not prove this (see the module documentation). Returns `None` if it
    /// cannot be determined.
    fn is_stored(&self, name: &str, size: u64) -> Option<bool> {
        let _ = (name, size);
        None
    }

    /// Truncates the file, or extends it with zeros, to `size` bytes.
    fn truncate(&self, file: &Self::File, size: u64) -> Result<(), DiskError>;

    /// Renames a file, replacing one that has the new name.
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;

    /// Removes a file.
    fn remove(&self, name: &str) -> Result<(), DiskError>;

    /// Makes creations, renames and removals durable.
    fn sync_directory(&self) -> Result<(), DiskError>;

    /// Returns the path of the directory, if it is on a real file system. Without one, there can be no page file.
    fn directory(&self) -> Option<&Path> {
        None
    }

    /// Returns the content of a file that will never be modified again, except to truncate its unused tail. The content
    /// may be memory-mapped, in which case a later disk failure terminates the process.
    ///
    /// # Errors
    /// See [`Disk::read`].
    fn view(&self, name: &str, size_max: u64) -> Result<Bytes, DiskError> {
        self.read(name, size_max).map(Bytes::from)
    }

    /// Returns the whole content of a file, which must not be larger than `size_max` bytes.
    fn read(&self, name: &str, size_max: u64) -> Result<Vec<u8>, DiskError> {
        let file = self.open(name)?;
        let size = self.size(&file)?;
        let Some(size) = usize::try_from(size).ok().filter(|_| size <= size_max) else {
            let cause = Cause::TooLarge { size, size_max };
            return Err(DiskError::new(Operation::Read, name, cause));
        };
        let mut content = vec![0; size];
        let got = self.read_at(&file, 0, &mut content)?;
        content.truncate(got);
        Ok(content)
    }
}

/// An entry in a directory listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    /// The file name.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
}

/// A disk operation that failed, with its file and its cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskError {
    /// The operation.
    pub operation: Operation,
    /// The file's name inside the data directory; empty for the directory itself.
    pub file: String,
    /// The cause.
    pub cause: Cause,
}

/// A kind of disk operation, as it appears in messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Listing the directory.
    List,
    /// Opening a file.
    Open,
    /// Creating a file.
    Create,
    /// Locking a file.
    Lock,
    /// Preallocating space.
    Allocate,
    /// Reading.
    Read,
    /// Writing.
    Write,
    /// Syncing.
    Sync,
    /// Changing a file's size.
    Truncate,
    /// Renaming.
    Rename,
    /// Removing.
    Remove,
}

/// Why a disk operation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The operating system's error number.
    Os(i32),
    /// The operation ended early without an error.
    Incomplete,
    /// The file is larger than any valid one.
    TooLarge {
        /// Size found.
        size: u64,
        /// Largest size accepted.
        size_max: u64,
    },
}

impl DiskError {
    /// Returns the error of `operation` on `file`.
    pub fn new(operation: Operation, file: &str, cause: Cause) -> DiskError {
        DiskError {
            operation,
            file: file.to_owned(),
            cause,
        }
    }

    /// Returns true if the disk is full or the quota is exhausted.
    pub fn is_no_space(&self) -> bool {
        matches!(
            self.cause,
            Cause::Os(libc_errno::ENOSPC | libc_errno::EDQUOT)
        )
    }

    /// Returns true if [`Disk::lock`] found the lock taken.
    pub fn is_locked(&self) -> bool {
        self.operation == Operation::Lock && self.cause == Cause::Os(libc_errno::EWOULDBLOCK)
    }

    /// Returns true if the file does not exist.
    pub fn is_not_found(&self) -> bool {
        self.cause == Cause::Os(libc_errno::ENOENT)
    }

    /// Returns true if the file system is read-only.
    pub fn is_read_only(&self) -> bool {
        self.cause == Cause::Os(libc_errno::EROFS)
    }

    /// Returns true if the disk or the file system cannot return a file's content, as with a bad sector.
    pub fn is_unreadable(&self) -> bool {
        let is_reading = matches!(self.operation, Operation::Open | Operation::Read);
        is_reading && matches!(self.cause, Cause::Os(errno) if libc_errno::DAMAGE.contains(&errno))
    }

    /// Returns true if a small file is too large or unreadable, which its reader treats like wrong content.
    pub fn is_damage(&self) -> bool {
        self.is_too_large() || self.is_unreadable()
    }

    /// Returns true if the file was larger than the caller accepts.
    pub fn is_too_large(&self) -> bool {
        matches!(self.cause, Cause::TooLarge { .. })
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Operation::List => "list",
            Operation::Open => "open",
            Operation::Create => "create",
            Operation::Lock => "lock",
            Operation::Allocate => "allocate",
            Operation::Read => "read",
            Operation::Write => "write",
            Operation::Sync => "sync",
            Operation::Truncate => "truncate",
            Operation::Rename => "rename",
            Operation::Remove => "remove",
        })
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::Os(errno) => write!(f, "{}", std::io::Error::from_raw_os_error(*errno)),
            Cause::Incomplete => f.write_str("ended early"),
            Cause::TooLarge { size, size_max } => {
                write!(f, "{size} bytes, more than {size_max}")
            }
        }
    }
}

impl fmt::Display for DiskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = match self.file.as_str() {
            "" => "data directory",
            name => name,
        };
        write!(f, "{} {file}: {}", self.operation, self.cause)
    }
}

impl std::error::Error for DiskError {}

/// Removes a file, if it exists.
pub(crate) fn remove_if_present<D: Disk>(disk: &D, name: &str) -> Result<(), DiskError> {
    match disk.remove(name) {
        Err(error) if error.is_not_found() => Ok(()),
        removed => removed,
    }
}

/// Durably removes a file, if it exists.
pub(crate) fn remove_durably<D: Disk>(disk: &D, name: &str) -> Result<(), DiskError> {
    remove_if_present(disk, name)?;
    disk.sync_directory()
}

/// Atomically and durably replaces a small file: after a power cut it holds either the old or the new content.
///
/// # Errors
/// Any disk error. The file is then unchanged, and the temporary file is removed if possible.
pub fn replace<D: Disk>(disk: &D, name: &str, contents: &[u8]) -> Result<(), DiskError> {
    replace_with(disk, name, |file| {
        disk.write_at(file, 0, &[IoSlice::new(contents)])
    })
}

fn replace_with<D: Disk>(
    disk: &D,
    name: &str,
    write: impl FnOnce(&D::File) -> Result<(), DiskError>,
) -> Result<(), DiskError> {
    let temporary = names::temporary(&name);
    let put = || {
        let file = match disk.create(&temporary) {
            // Left over from a crash during an earlier attempt.
            Err(error) if error.cause == Cause::Os(libc_errno::EEXIST) => {
                disk.remove(&temporary)?;
                disk.create(&temporary)?
            }
            created => created?,
        };
        write(&file)?;
        disk.sync_data(&file)?;
        disk.rename(&temporary, name)
    };
    put().inspect_err(|_| {
        // If this fails too, the next start removes the file.
        let _ = disk.remove(&temporary);
    })?;
    disk.sync_directory()
}

/// Rewrites the first `size` bytes of a file by copying them to a new file that atomically and durably replaces it.
///
/// # Errors
/// Any disk error. The file is then unchanged, and the temporary file is removed if possible.
pub fn store_again<D: Disk>(disk: &D, name: &str, size: u64) -> Result<(), DiskError> {
    const CHUNK_SIZE: u64 = 1 << 20;

    let from = disk.open(name)?;
    replace_with(disk, name, |to| {
        let mut chunk = vec![0; size.min(CHUNK_SIZE) as usize];
        for offset in (0..size).step_by(CHUNK_SIZE as usize) {
            let wanted = (size - offset).min(CHUNK_SIZE) as usize;
            let got = disk.read_at(&from, offset, &mut chunk[..wanted])?;
            disk.write_at(to, offset, &[IoSlice::new(&chunk[..got])])?;
        }
        Ok(())
    })
}

/// The error numbers that the log distinguishes, under names that do not depend on the platform.
pub(crate) mod libc_errno {
    use nix::errno::Errno;

    pub(crate) const ENOSPC: i32 = Errno::ENOSPC as i32;
    pub(crate) const EDQUOT: i32 = Errno::EDQUOT as i32;
    pub(crate) const ENOENT: i32 = Errno::ENOENT as i32;
    pub(crate) const EEXIST: i32 = Errno::EEXIST as i32;
    pub(crate) const EROFS: i32 = Errno::EROFS as i32;
    pub(crate) const EIO: i32 = Errno::EIO as i32;
    /// ext4 and XFS report damage to their own structures with the last two.
    pub(crate) const DAMAGE: &[i32] = &[
        EIO,
        Errno::EBADMSG as i32,
        #[cfg(target_os = "linux")]
        (Errno::EUCLEAN as i32),
    ];
    pub(crate) const EWOULDBLOCK: i32 = Errno::EWOULDBLOCK as i32;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_operation_and_file() {
        let error = DiskError::new(Operation::Write, "open-1", Cause::Os(libc_errno::ENOSPC));
        assert!(error.to_string().starts_with("write open-1: No space left"));
        assert!(error.is_no_space());
        let error = DiskError::new(Operation::List, "", Cause::Os(libc_errno::EIO));
        assert!(error.to_string().starts_with("list data directory: "));
        assert!(!error.is_no_space());
    }
}
