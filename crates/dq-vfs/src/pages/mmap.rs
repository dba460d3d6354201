//! Memory-mapped files, and the kernel behaviour that comes with them.
//!
//! - **I/O errors arrive as [SIGBUS](sigbus).**
//! - **Kernel pages may be larger than database pages:** 16 KiB on a Raspberry Pi 5, 64 KiB on some servers. `madvise`
//!   and `mincore` reject unaligned addresses and round lengths up, so a call for one database page also affects its
//!   neighbours.
//! - **Scans pollute the page cache.** [`scan`] prefetches non-resident pages in batches, so that the disk can read
//!   several at once, and afterwards marks them for early eviction, so that they do not displace the working set.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::sync::LazyLock;

use super::{PAGE_SIZE, Page, PageNo, any_in_file, residency, sigbus};
use crate::Version;

/// A read-only memory mapping of the start of a file.
///
/// The mapped bytes must not be modified or truncated while the view exists; see [`FileView::new`].
#[derive(Debug)]
pub struct FileView {
    base: usize,
    size: usize,
}

impl FileView {
    /// Maps the first `size` bytes of `file`. `size` must be at least 1 and at most the length of the file.
    ///
    /// Use this only for files that no other process writes to, such as those in a locked directory, and that this
    /// process has finished writing. The file may be truncated as long as the removed part is not read again. If a page
    /// cannot be read from disk, the process prints a message and exits with status 1.
    ///
    /// # Errors
    /// The file system does not support mapping, or the address space is exhausted.
    pub fn new(file: &File, size: usize) -> io::Result<FileView> {
        sigbus::install_handler()?;
        // SAFETY: a new read-only mapping at an address of the kernel's choice.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                size,
                libc::PROT_READ,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the mapping was just created. Without this advice the kernel does little readahead.
        unsafe { libc::madvise(address, size, libc::MADV_SEQUENTIAL) };
        let base = address as usize;
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let path = path.as_deref().unwrap_or("a log segment".as_ref());
        sigbus::watch(base, size, path, None);
        Ok(FileView { base, size })
    }
}

impl AsRef<[u8]> for FileView {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: mapped until the view is dropped, and not written to, as `new` requires.
        unsafe { std::slice::from_raw_parts(self.base as *const u8, self.size) }
    }
}

impl Drop for FileView {
    fn drop(&mut self) {
        sigbus::forget(self.base);
        // SAFETY: this view owns the mapping, and nothing refers to it any more.
        unsafe { libc::munmap(self.base as *mut libc::c_void, self.size) };
    }
}

/// Returns the size of a kernel page in bytes: a power of two, and at least [`PAGE_SIZE`].
pub(crate) fn kernel_page_size() -> usize {
    static SIZE: LazyLock<usize> = LazyLock::new(|| {
        // SAFETY: it has no preconditions.
        let size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        let size = usize::try_from(size).expect("POSIX requires _SC_PAGESIZE");
        size.max(PAGE_SIZE)
    });
    *SIZE
}

/// Returns the start of the kernel page that contains this address.
pub(crate) fn kernel_page_start(address: usize) -> usize {
    address & !(kernel_page_size() - 1)
}

/// Starts to read mapped pages, with one call for each run of neighbours.
pub(super) fn prefetch<'a>(pages: impl Iterator<Item = &'a Page>) {
    /// Linux cuts a request down to the disk's read-ahead size, which is 128 KiB by default.
    const BYTES_MAX: usize = 128 << 10;
    /// For a shorter run, asking whether it is resident costs as much as the advice.
    const INQUIRY_MIN: usize = 8;

    let mut are_likely_cached = true;
    let mut starts = Vec::from_iter(pages.map(|page| {
        are_likely_cached = are_likely_cached && page.is_likely_cached();
        kernel_page_start(page.address().addr().get())
    }));
    starts.sort_unstable();
    starts.dedup();
    let size = kernel_page_size();
    // The advice makes the kernel search its cache for each page, which takes a third of the time of a simple scan.
    let is_resident = |run: &[usize]| {
        are_likely_cached && run.len() >= INQUIRY_MIN && residency::are_resident(run[0], run.len())
    };
    let runs = (starts.chunk_by(|one, next| one + size == *next)).filter(|run| !is_resident(run));
    for run in runs.flat_map(|run| run.chunks(BYTES_MAX.div_ceil(size))) {
        // SAFETY: this advice changes no content.
        unsafe { libc::madvise(run[0] as _, run.len() * size, libc::MADV_WILLNEED) };
    }
}

/// Number of pages that are prefetched together (256 KiB).
pub(crate) const PREFETCH_PAGES: u32 = 64;

/// Returns the numbers of all pages of a version in order, for a caller that reads each as it gets the number.
pub(crate) fn scan(version: &Version) -> impl Iterator<Item = PageNo> {
    let first_pages = (1..=version.page_count()).step_by(PREFETCH_PAGES as usize);
    first_pages.flat_map(|first| {
        let last = version
            .page_count()
            .min(first.saturating_add(PREFETCH_PAGES - 1));
        PrefetchBatch::new(version, first..=last)
    })
}

struct PrefetchBatch<'a> {
    numbers: RangeInclusive<u32>,
    /// The pages that were not resident and had to be prefetched.
    prefetched: Vec<&'a Page>,
}

impl<'a> PrefetchBatch<'a> {
    fn new(version: &'a Version, numbers: RangeInclusive<u32>) -> PrefetchBatch<'a> {
        let pages = (numbers.clone()).filter_map(|page_no| version.unread_page(PageNo(page_no)));
        let pages = pages.filter(|page| page.is_in_file());
        let prefetched: Vec<&Page> = if any_in_file() && residency::inquiry_reads() {
            // Asking about each would have the disk read them one by one.
            pages.skip_while(|page| !page.is_on_disk()).collect()
        } else {
            pages.filter(|page| page.is_on_disk()).collect()
        };
        Page::prefetch(prefetched.iter().copied());
        PrefetchBatch {
            numbers,
            prefetched,
        }
    }
}

/// Advises the kernel to evict a page early. Only Linux has such advice that preserves the content.
#[cfg(target_os = "linux")]
const COLD: libc::c_int = libc::MADV_COLD;
#[cfg(not(target_os = "linux"))]
const COLD: libc::c_int = libc::MADV_NORMAL;

impl Iterator for PrefetchBatch<'_> {
    type Item = PageNo;

    fn next(&mut self) -> Option<PageNo> {
        self.numbers.next().map(PageNo)
    }
}

impl Drop for PrefetchBatch<'_> {
    fn drop(&mut self) {
        for page in &self.prefetched {
            let start = kernel_page_start(page.address().addr().get());
            // SAFETY: this advice changes no content.
            unsafe { libc::madvise(start as _, kernel_page_size(), COLD) };
        }
    }
}
