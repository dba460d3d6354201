//! Memory-mapped files, and the kernel behaviour that comes with them.
//!
//! - **I/O errors arrive as SIGBUS.** If the kernel cannot read a mapped page from disk, it signals the thread that
//!   touched it. The process cannot continue without the page, so our handler prints a message and exits.
//! - **Kernel pages may be larger than database pages:** 16 KiB on a Raspberry Pi 5, 64 KiB on some servers. `madvise`
//!   and `mincore` reject unaligned addresses and round lengths up, so a call for one database page also affects its
//!   neighbours.
//! - **Scans pollute the page cache.** [`scan`] prefetches non-resident pages in batches, so that the disk can read
//!   several at once, and afterwards marks them for early eviction, so that they do not displace the working set.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::{LazyLock, Mutex, OnceLock, PoisonError, TryLockError};

use super::{PAGE_SIZE, Page, PageNo, spill};
use crate::Version;

/// The size and the path of each live view and page file, keyed by its address.
static VIEWS: Mutex<BTreeMap<usize, (usize, PathBuf)>> = Mutex::new(BTreeMap::new());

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
        install_sigbus_handler()?;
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
        add_view(
            base,
            size,
            path.as_deref().unwrap_or("a log segment".as_ref()),
        );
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
        remove_view(self.base);
        // SAFETY: this view owns the mapping, and nothing refers to it any more.
        unsafe { libc::munmap(self.base as *mut libc::c_void, self.size) };
    }
}

/// Tells the SIGBUS handler about a mapping.
pub(super) fn add_view(base: usize, size: usize, path: &Path) {
    let mut views = VIEWS.lock().unwrap_or_else(PoisonError::into_inner);
    views.insert(base, (size, path.to_owned()));
}

pub(super) fn remove_view(base: usize) {
    let mut views = VIEWS.lock().unwrap_or_else(PoisonError::into_inner);
    views.remove(&base);
}

/// Ends the process if the address lies in a view. Safe in a signal handler: it neither sleeps nor allocates.
fn exit_if_in_view(address: usize) {
    let views = loop {
        match VIEWS.try_lock() {
            Ok(views) => break views,
            Err(TryLockError::Poisoned(views)) => break views.into_inner(),
            // Views are never read under the lock, so the holder is another thread and will release it within
            // microseconds.
            Err(TryLockError::WouldBlock) => std::hint::spin_loop(),
        }
    };
    let before = views.range(..=address).next_back();
    if let Some((_, (_, path))) = before.filter(|(base, (size, _))| address - *base < *size) {
        exit_with_message(&[path.as_os_str().as_encoded_bytes(), UNREADABLE]);
    }
}

const UNREADABLE: &[u8] =
    b": a mapped file cannot be read back: the disk failed or the file was truncated. Exiting; check the disk\n";

/// Installs a SIGBUS handler that prints a message and exits with status 1 if a page of the [spill] file, a page file or a
/// [`FileView`] cannot be read. Any other SIGBUS goes to the previous handler.
pub(crate) fn install_sigbus_handler() -> io::Result<()> {
    if PREVIOUS_ACTION.get().is_some() {
        return Ok(());
    }
    // SAFETY: all fields are integers or optional function pointers, for which zero is valid.
    let (mut before, mut ours) = unsafe {
        (
            std::mem::zeroed::<libc::sigaction>(),
            std::mem::zeroed::<libc::sigaction>(),
        )
    };
    // SAFETY: `before` is valid for a write.
    if unsafe { libc::sigaction(libc::SIGBUS, std::ptr::null(), &mut before) } != 0 {
        return Err(io::Error::last_os_error());
    }
    if PREVIOUS_ACTION.set(before).is_err() {
        // Another thread is installing the handler.
        return Ok(());
    }
    ours.sa_sigaction = on_sigbus as *const () as usize;
    ours.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
    // SAFETY: the handler only calls async-signal-safe functions.
    match unsafe { libc::sigaction(libc::SIGBUS, &ours, std::ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Writes the parts of a message to standard error and exits with status 1. Async-signal-safe.
pub(crate) fn exit_with_message(parts: &[&[u8]]) -> ! {
    for part in parts {
        // SAFETY: the part is valid for reads of its length.
        unsafe { libc::write(libc::STDERR_FILENO, part.as_ptr().cast(), part.len()) };
    }
    // SAFETY: it has no preconditions.
    unsafe { libc::_exit(1) }
}

/// The previous action for SIGBUS.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

extern "C" fn on_sigbus(signal: i32, info: *mut libc::siginfo_t, _context: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `info`. `write`, `_exit`, `sigaction` and `raise` are async-signal-safe, and
    // `PREVIOUS_ACTION` was set before this handler was installed.
    unsafe {
        let is_fault = (*info).si_code > 0;
        let address = (*info).si_addr() as usize;
        if is_fault && spill::contains(address) {
            exit_with_message(&[b"the spill file", UNREADABLE]);
        } else if is_fault {
            exit_if_in_view(address);
        }
        // On return, the faulting instruction runs again and triggers the previous handler.
        if let Some(before) = PREVIOUS_ACTION.get() {
            libc::sigaction(signal, before, std::ptr::null_mut());
        }
        if !is_fault {
            libc::raise(signal);
        }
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

/// Returns whether the kernel has a mapped page in its cache. If it does not say, the page counts as resident.
pub(super) fn is_resident(page: NonNull<u8>) -> bool {
    let (start, mut found) = (kernel_page_start(page.addr().get()), 0);
    // SAFETY: `found` holds the result for one kernel page.
    let status = unsafe { libc::mincore(start as _, 1, &mut found) };
    status != 0 || found & 1 != 0
}

/// Starts to read mapped pages, with one call for each run of neighbours.
pub(super) fn prefetch(pages: impl Iterator<Item = NonNull<u8>>) {
    /// Linux cuts a request down to the disk's read-ahead size, which is 128 KiB by default.
    const BYTES_MAX: usize = 128 << 10;

    let mut starts = Vec::from_iter(pages.map(|page| kernel_page_start(page.addr().get())));
    starts.sort_unstable();
    starts.dedup();
    let size = kernel_page_size();
    let runs = starts.chunk_by(|one, next| one + size == *next);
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
        let prefetched: Vec<&Page> = pages.filter(|page| page.is_on_disk()).collect();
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
