//! Finds out whether reading a mapped page would wait for the disk.
//!
//! `mincore` says so exactly. But a system call filter may kill the process for it, as systemd's `@system-service` does,
//! and a filter cannot be asked what it allows. So a thread that has any filter tries a read that must not wait. File
//! systems such as ZFS, FUSE and overlayfs refuse that too. There, a page counts as resident if the process has it in its
//! page table, so a cached one is taken to be on the disk until it has been used.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;
use std::sync::OnceLock;

use dq_os::task::Status;

use super::mmap::{kernel_page_size, kernel_page_start};

thread_local! {
    /// A filter belongs to a thread, and an application may install one after it has started the node.
    static IS_FILTERED: bool = cfg!(target_os = "linux") && {
        let is_filtered = |status: Status| status.field("Seccomp").is_some_and(|mode| mode != "0");
        Status::of("thread-self").map_or(true, is_filtered)
    };
}

/// Returns whether asking about a page that is not resident may start to read it.
pub(super) fn inquiry_reads() -> bool {
    IS_FILTERED.with(|it| *it)
}

/// Returns whether the kernel has a mapped page in its cache. If it does not say, the page counts as resident. `place`
/// returns the page's file and its offset there.
pub(super) fn is_resident<'a>(page: NonNull<u8>, place: impl FnOnce() -> (&'a File, u64)) -> bool {
    if inquiry_reads() {
        let (file, offset) = place();
        return (is_readable_at_once(file, offset).or_else(|| is_in_page_table(page)))
            .unwrap_or(true);
    }
    let (start, mut found) = (kernel_page_start(page.addr().get()), 0);
    // SAFETY: `found` holds the result for one kernel page.
    let status = unsafe { libc::mincore(start as _, 1, &mut found) };
    status != 0 || found & 1 != 0
}

/// Returns whether the kernel says that it has all of `count` mapped kernel pages, the first of which is at `start`.
pub(super) fn are_resident(start: usize, count: usize) -> bool {
    if inquiry_reads() {
        return false;
    }
    let mut found = vec![0; count];
    // SAFETY: `found` holds the result for each kernel page.
    let status =
        unsafe { libc::mincore(start as _, count * kernel_page_size(), found.as_mut_ptr()) };
    status == 0 && found.iter().all(|it| it & 1 != 0)
}

#[cfg(target_os = "linux")]
fn is_readable_at_once(file: &File, offset: u64) -> Option<bool> {
    use std::os::fd::AsRawFd;

    let mut byte = 0_u8;
    let buffer = libc::iovec {
        iov_base: (&raw mut byte).cast(),
        iov_len: 1,
    };
    // SAFETY: the descriptor is open, and the buffer is valid for a write.
    if unsafe { libc::preadv2(file.as_raw_fd(), &buffer, 1, offset as _, libc::RWF_NOWAIT) } >= 0 {
        return Some(true);
    }
    let code = std::io::Error::last_os_error().raw_os_error();
    matches!(code, Some(libc::EAGAIN | libc::EIO)).then_some(false)
}

#[cfg(not(target_os = "linux"))]
fn is_readable_at_once(_: &File, _: u64) -> Option<bool> {
    None
}

/// See <https://docs.kernel.org/admin-guide/mm/pagemap.html>.
#[expect(clippy::host_endian_bytes, reason = "the kernel's own format")]
fn is_in_page_table(page: NonNull<u8>) -> Option<bool> {
    const PRESENT: u64 = 1 << 63;
    static TABLE: OnceLock<Option<File>> = OnceLock::new();

    let table = TABLE.get_or_init(|| File::open("/proc/self/pagemap").ok());
    let mut entry = [0; 8];
    let at = page.addr().get() / kernel_page_size() * entry.len();
    table.as_ref()?.read_exact_at(&mut entry, at as u64).ok()?;
    Some(u64::from_ne_bytes(entry) & PRESENT != 0)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::FileView;

    #[test]
    fn page_is_in_the_page_table_once_it_has_been_used() {
        let file = File::open(std::env::current_exe().unwrap()).unwrap();
        let view = FileView::new(&file, 1).unwrap();
        let page = NonNull::from(&view.as_ref()[0]);
        assert_eq!(is_in_page_table(page), Some(false));
        std::hint::black_box(view.as_ref()[0]);
        assert_eq!(is_in_page_table(page), Some(true));
    }
}
