//! Disk blocks of files, which each system allocates and frees in its own way.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// Returns the size of a file's file system, and what it has left for unprivileged processes, in bytes.
pub(crate) fn file_system(file: &File) -> io::Result<(u64, u64)> {
    /// Systems have different types for the number of blocks.
    fn bytes(blocks: impl Into<u64>, size: impl Into<u64>) -> u64 {
        blocks.into().saturating_mul(size.into())
    }
    // SAFETY: all fields are numbers, for which zeros are values.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the descriptor is open, and `found` is valid for a write.
    match unsafe { libc::fstatvfs(file.as_raw_fd(), &mut found) } {
        0 => Ok((
            bytes(found.f_blocks, found.f_frsize),
            bytes(found.f_bavail, found.f_frsize),
        )),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Allocates the blocks of a part of a file that has no content yet, also on file systems that do not support
/// `fallocate`.
#[cfg(not(target_os = "macos"))]
pub(crate) fn allocate(file: &File, offset: usize, size: usize) -> io::Result<()> {
    loop {
        // SAFETY: the descriptor is open.
        match unsafe { libc::posix_fallocate(file.as_raw_fd(), offset as _, size as _) } {
            0 => return Ok(()),
            libc::EINTR => {}
            // glibc falls back to writing by itself, but musl does not.
            libc::EOPNOTSUPP => return write_zeros(file, offset, size),
            error => return Err(io::Error::from_raw_os_error(error)),
        }
    }
}

/// Allocates the blocks of a part of a file that has no content yet. macOS has blocks only for what is written.
#[cfg(target_os = "macos")]
pub(crate) fn allocate(file: &File, offset: usize, size: usize) -> io::Result<()> {
    write_zeros(file, offset, size)
}

fn write_zeros(file: &File, offset: usize, size: usize) -> io::Result<()> {
    file.write_all_at(&vec![0; size], offset as u64)
}

/// Frees the blocks of a part of a file, which then reads as zeros. Returns whether that was possible.
#[cfg(not(target_os = "macos"))]
pub(crate) fn free(file: &File, offset: usize, size: usize) -> bool {
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    let (offset, size) = (offset as libc::off_t, size as libc::off_t);
    // SAFETY: the descriptor is open.
    unsafe { libc::fallocate(file.as_raw_fd(), punch, offset, size) == 0 }
}

/// Frees the blocks of a part of a file, which then reads as zeros. Returns whether that was possible.
#[cfg(target_os = "macos")]
pub(crate) fn free(file: &File, offset: usize, size: usize) -> bool {
    let hole = libc::fpunchhole_t {
        fp_flags: 0,
        reserved: 0,
        fp_offset: offset as libc::off_t,
        fp_length: size as libc::off_t,
    };
    // SAFETY: the descriptor is open, and `hole` is valid for a read.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PUNCHHOLE, &hole) == 0 }
}
