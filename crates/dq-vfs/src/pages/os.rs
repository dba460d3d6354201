//! The system calls that map, size and check the files that hold pages: the spill file, page files and temporary files.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// The size of a mapping is a multiple of this, and therefore of any kernel's page size.
pub(super) const SIZE_STEP: usize = 1 << 20;

/// Maximum size of a file of pages. Every Linux file system supports it.
const SIZE_MAX: u64 = 1 << 40;

/// Returns the largest size of a file of pages: [`SIZE_MAX`], or `RLIMIT_FSIZE` if that is less.
pub(super) fn size_max() -> io::Result<usize> {
    // SAFETY: both fields are integers, for which zero is valid.
    let mut limit: libc::rlimit = unsafe { std::mem::zeroed() };
    // SAFETY: `limit` is valid for a write.
    if unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &mut limit) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // Writing beyond the limit would kill the process with SIGXFSZ.
    Ok(limit.rlim_cur.min(SIZE_MAX) as usize / SIZE_STEP * SIZE_STEP)
}

/// Maps `wanted` bytes of a file of pages for random access. It maps fewer, down to `least`, if the process would be left
/// with less address space than the mapping takes. A Raspberry Pi has only 512 GiB. Returns the address and the size.
pub(super) fn map_up_to(file: &File, least: usize, wanted: usize) -> io::Result<(usize, usize)> {
    let mut size = wanted;
    let (base, size) = loop {
        if size <= least {
            break (map(Some(file), least)?, least);
        }
        match map(Some(file), 2 * size) {
            Ok(base) => {
                unmap(base + size, size);
                break (base, size);
            }
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                size = size / SIZE_STEP / 2 * SIZE_STEP;
            }
            Err(error) => return Err(error),
        }
    };
    // SAFETY: the mapping was just created, and this advice changes no content.
    unsafe {
        libc::madvise(base as _, size, libc::MADV_RANDOM);
        // A core dump would include a nameless file, with its holes, and this one is as long as its file system.
        #[cfg(target_os = "linux")]
        libc::madvise(base as _, size, libc::MADV_DONTDUMP);
    }
    Ok((base, size))
}

/// Maps a file for reading or, without a file, anonymous memory that is committed on first write.
pub(super) fn map(file: Option<&File>, size: usize) -> io::Result<usize> {
    let (access, flags, descriptor) = match file {
        Some(file) => (libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd()),
        None => {
            let memory = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
            (
                libc::PROT_READ | libc::PROT_WRITE,
                memory | libc::MAP_NORESERVE,
                -1,
            )
        }
    };
    // SAFETY: a new mapping at an address of the kernel's choice.
    let address = unsafe { libc::mmap(std::ptr::null_mut(), size, access, flags, descriptor, 0) };
    if address == libc::MAP_FAILED {
        Err(io::Error::last_os_error())
    } else {
        Ok(address as usize)
    }
}

/// Undoes [`map`] for a range that nothing refers to.
pub(super) fn unmap(address: usize, size: usize) {
    // SAFETY: the range is mapped, and nothing refers to it.
    unsafe { libc::munmap(address as *mut libc::c_void, size) };
}

/// Turns off read-ahead for the reads of a descriptor, as [`map_up_to`] does for faults.
#[cfg(target_os = "linux")]
pub(super) fn advise_random(file: &File) {
    // SAFETY: the descriptor is open, and this advice changes no content.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_RANDOM) };
}

#[cfg(not(target_os = "linux"))]
pub(super) fn advise_random(_: &File) {}

/// Drops the folio at this offset from the kernel's cache, and its neighbours, unless they are mapped or dirty.
#[cfg(target_os = "linux")]
pub(super) fn drop_folio(file: &File, offset: u64) {
    /// The kernel keeps a folio that lies partly outside the range, and makes none larger than this with 4 KiB pages.
    const SIZE: u64 = 2 << 20;

    let (start, advice) = (offset / SIZE * SIZE, libc::POSIX_FADV_DONTNEED);
    // SAFETY: the descriptor is open, and this advice changes no content.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), start as _, SIZE as _, advice) };
}

#[cfg(not(target_os = "linux"))]
pub(super) fn drop_folio(_: &File, _: u64) {}

/// Preallocates disk blocks for an unwritten range of a file, even on file systems without `fallocate`.
#[cfg(not(target_os = "macos"))]
pub(super) fn allocate_blocks(file: &File, offset: usize, size: usize) -> io::Result<()> {
    loop {
        // SAFETY: the descriptor is open.
        match unsafe { libc::posix_fallocate(file.as_raw_fd(), offset as _, size as _) } {
            0 => return Ok(()),
            libc::EINTR => {}
            // glibc falls back to writing zeros itself, but musl does not.
            libc::EOPNOTSUPP => return write_zeros(file, offset, size),
            error => return Err(io::Error::from_raw_os_error(error)),
        }
    }
}

/// Preallocates disk blocks for an unwritten range of a file. On macOS that requires writing to it.
#[cfg(target_os = "macos")]
pub(super) fn allocate_blocks(file: &File, offset: usize, size: usize) -> io::Result<()> {
    write_zeros(file, offset, size)
}

fn write_zeros(file: &File, offset: usize, size: usize) -> io::Result<()> {
    file.write_all_at(&vec![0; size], offset as u64)
}

/// Frees the disk blocks of a range, which then reads as zeros. Returns whether it succeeded.
#[cfg(not(target_os = "macos"))]
pub(super) fn punch_hole(file: &File, offset: usize, size: usize) -> bool {
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    let (offset, size) = (offset as libc::off_t, size as libc::off_t);
    // SAFETY: the descriptor is open.
    unsafe { libc::fallocate(file.as_raw_fd(), punch, offset, size) == 0 }
}

/// Frees the disk blocks of a range, which then reads as zeros. Returns whether it succeeded.
#[cfg(target_os = "macos")]
pub(super) fn punch_hole(file: &File, offset: usize, size: usize) -> bool {
    let hole = libc::fpunchhole_t {
        fp_flags: 0,
        reserved: 0,
        fp_offset: offset as libc::off_t,
        fp_length: size as libc::off_t,
    };
    // SAFETY: the descriptor is open, and `hole` is valid for a read.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PUNCHHOLE, &hole) == 0 }
}

/// Returns an error if writeback of the file has failed since the last call. Neither starts nor waits for any I/O.
#[cfg(target_os = "linux")]
pub(crate) fn check_writeback(file: &File) -> io::Result<()> {
    /// An offset past the end of any file. There is no write to wait for there, but errors are tracked per file, so
    /// they are still reported.
    const PAST_END: libc::off64_t = 1 << 60;

    let wait = libc::SYNC_FILE_RANGE_WAIT_BEFORE;
    // SAFETY: the descriptor is open.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), PAST_END, 1, wait) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EIO | libc::ENOSPC | libc::EDQUOT) => Err(error),
        // The file system does not support this call.
        _ => Ok(()),
    }
}

/// Does nothing: other systems report writeback errors only on sync.
#[cfg(not(target_os = "linux"))]
pub(crate) fn check_writeback(_file: &File) -> io::Result<()> {
    Ok(())
}
