//! Opens data directories, for nodes, tools and the C library alike.
//!
//! A log may be larger than memory, so every function here returns a disk that memory-maps it.

use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use dq_raft::{DataDir, FsDisk, OpenError};
use dq_vfs::FileView;

/// Locks a directory for the user who runs its node.
///
/// # Errors
/// The directory is unusable, or a node holds the lock.
pub fn open(path: &Path) -> Result<DataDir, OpenError> {
    Ok(DataDir::open(path)?.with_view(view))
}

/// Locks a directory for a tool that root may run. New files belong to the owner of the log.
///
/// # Errors
/// See [`open`].
pub fn open_to_repair(path: &Path) -> Result<DataDir, OpenError> {
    Ok(DataDir::with_disk(DataDir::look(path)?.keeping_owner())?.with_view(view))
}

/// Locks a directory that may be read-only.
pub(crate) fn open_to_read(path: &Path) -> Result<DataDir, OpenError> {
    Ok(DataDir::open_to_read(path)?.with_view(view))
}

/// Opens a directory that a node could use, without locking it.
///
/// # Errors
/// The directory is unusable.
pub fn look(path: &Path) -> Result<FsDisk, OpenError> {
    Ok(DataDir::look(path)?.with_unlocked_view(view))
}

/// Like [`look`], but the directory may be read-only.
///
/// # Errors
/// The path cannot be resolved.
pub fn look_to_read(path: &Path) -> io::Result<FsDisk> {
    Ok(FsDisk::new(path)?.with_unlocked_view(view))
}

fn view(file: &File, size: usize) -> io::Result<Bytes> {
    Ok(Bytes::from_owner(FileView::new(file, size)?))
}
