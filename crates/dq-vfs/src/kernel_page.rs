//! The kernel's page size, which may be larger than a database page: 16 KiB on a Raspberry Pi 5, 64 KiB on some servers.
//!
//! `madvise` and `mincore` reject an address that is not aligned to a kernel page, and round the length up to whole kernel
//! pages. A call for one database page would therefore also affect its neighbours.

use std::sync::LazyLock;

use crate::PAGE_SIZE;

/// Returns the size of a kernel page in bytes: a power of two, and at least [`PAGE_SIZE`].
pub(crate) fn size() -> usize {
    static SIZE: LazyLock<usize> = LazyLock::new(|| {
        // SAFETY: it has no preconditions.
        let size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        let size = usize::try_from(size).expect("POSIX requires _SC_PAGESIZE");
        size.max(PAGE_SIZE)
    });
    *SIZE
}

/// Returns the start of the kernel page that contains this address.
pub(crate) fn start_of(address: usize) -> usize {
    address & !(size() - 1)
}
