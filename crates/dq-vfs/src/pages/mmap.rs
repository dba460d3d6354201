//! Files mapped into memory: the kernel reads pages on access, and drops them when it needs memory.
//!
//! Handling of disk errors in mapped files.
//!
//! If the kernel cannot read a mapped page from the disk, it sends SIGBUS to the thread that accesses it. The process
//! then ends with a message, since it cannot continue without the page.
//!
//! The kernel's page size, which may be larger than a database page: 16 KiB on a Raspberry Pi 5, 64 KiB on some servers.
//!
//! `madvise` and `mincore` reject an address that is not aligned to a kernel page, and round the length up to whole kernel
//! pages. A call for one database page would therefore also affect its neighbours.
//!
//! Reading every page once without displacing frequently read pages from memory.
//!
//! Pages that are only on the disk are requested in groups, so that the disk can read several at a time. After they
//! have been read, the kernel drops them first.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::{LazyLock, Mutex, OnceLock, PoisonError, TryLockError};

use super::{PAGE_SIZE, Page, PageNo, spill};
use crate::Version;

/// Size of each view, by its address.
static VIEWS: Mutex<BTreeMap<usize, usize>> = Mutex::new(BTreeMap::new());

/// The first bytes of a file, mapped into memory.
///
/// While the view exists, nothing may write to these bytes or truncate them; see [`FileView::new`].
#[derive(Debug)]
pub struct FileView {
    base: usize,
    size: usize,
}

impl FileView {
    /// Maps the first `size` bytes of `file`, at least one. The file must not be shorter.
    ///
    /// Only for files that no other process writes to, such as those in a locked directory, and that this
    /// process does not change any more. The end of the file may be truncated if that part of the view is
    /// not read again. If the disk cannot read a page back, the process ends with a message and status 1.
    ///
    /// # Errors
    /// The file system does not support mapping, or there is no address space.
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
        // SAFETY: the mapping was just made. Without this advice the kernel reads only little ahead.
        unsafe { libc::madvise(address, size, libc::MADV_SEQUENTIAL) };
        let base = address as usize;
        let mut views = VIEWS.lock().unwrap_or_else(PoisonError::into_inner);
        views.insert(base, size);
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
        let mut views = VIEWS.lock().unwrap_or_else(PoisonError::into_inner);
        views.remove(&self.base);
        // SAFETY: this view owns the mapping, and nothing refers to it any more.
        unsafe { libc::munmap(self.base as *mut libc::c_void, self.size) };
    }
}

/// Returns whether this address is in a view. Safe in a signal handler: it neither blocks nor allocates.
fn is_in_view(address: usize) -> bool {
    let views = loop {
        match VIEWS.try_lock() {
            Ok(views) => break views,
            Err(TryLockError::Poisoned(views)) => break views.into_inner(),
            // No view is read under the lock, so another thread holds it, for microseconds.
            Err(TryLockError::WouldBlock) => std::hint::spin_loop(),
        }
    };
    let before = views.range(..=address).next_back();
    before.is_some_and(|(base, size)| address - base < *size)
}

/// Installs a signal handler that ends the process with a message and status 1 if a page of the
/// [page file](crate::pages::spill) or a [view](crate::FileView) cannot be read back. Other SIGBUS signals are passed to
/// the previous handler.
pub(crate) fn install_sigbus_handler() -> io::Result<()> {
    if PREVIOUS_ACTION.get().is_some() {
        return Ok(());
    }
    // SAFETY: all fields are numbers or optional functions, for which zeros are values.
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
    // SAFETY: the handler only calls functions that are allowed in signal handlers.
    match unsafe { libc::sigaction(libc::SIGBUS, &ours, std::ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Ends the process with a message and status 1. Allowed in signal handlers.
pub(crate) fn exit_with_message(message: &[u8]) -> ! {
    // SAFETY: the message is valid for reads of its length.
    unsafe {
        libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len());
        libc::_exit(1);
    }
}

/// The previous action for SIGBUS.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

extern "C" fn on_sigbus(signal: i32, info: *mut libc::siginfo_t, _context: *mut libc::c_void) {
    const MESSAGE: &[u8] =
        b"data cannot be read back from the disk, or a file was cut off: the node ends\n";

    // SAFETY: the kernel passes valid information. `write`, `_exit`, `sigaction` and `raise` may be called in a
    // handler, and `PREVIOUS_ACTION` was set before this one was.
    unsafe {
        let is_fault = (*info).si_code > 0;
        let address = (*info).si_addr() as usize;
        if is_fault && (spill::contains(address) || is_in_view(address)) {
            exit_with_message(MESSAGE);
        }
        // The instruction is executed again, and fails again, with the previous handler.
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

/// Number of pages in a group: 256 KiB.
const GROUP: u32 = 64;

/// Returns all pages of a version in order.
pub(crate) fn scan(version: &Version) -> impl Iterator<Item = &Page> {
    let first_pages = (1..=version.page_count()).step_by(GROUP as usize);
    first_pages.flat_map(|first| {
        let last = version.page_count().min(first.saturating_add(GROUP - 1));
        Group::new((first..=last).filter_map(|page_no| version.page(PageNo(page_no))))
    })
}

struct Group<'a> {
    pages: std::vec::IntoIter<&'a Page>,
    /// The pages that were not in memory.
    read: Vec<&'a Page>,
}

impl<'a> Group<'a> {
    fn new(pages: impl Iterator<Item = &'a Page>) -> Group<'a> {
        let pages: Vec<&Page> = pages.collect();
        let on_disk = |page: &&Page| spill::is_on_disk(page.address());
        let read: Vec<&Page> = pages.iter().copied().filter(on_disk).collect();
        for page in &read {
            spill::advise(page.address(), libc::MADV_WILLNEED);
        }
        Group {
            pages: pages.into_iter(),
            read,
        }
    }
}

/// The advice that a page will hardly be read again; only Linux has one that keeps its content.
#[cfg(target_os = "linux")]
const COLD: libc::c_int = libc::MADV_COLD;
#[cfg(not(target_os = "linux"))]
const COLD: libc::c_int = libc::MADV_NORMAL;

impl<'a> Iterator for Group<'a> {
    type Item = &'a Page;

    fn next(&mut self) -> Option<&'a Page> {
        self.pages.next()
    }
}

impl Drop for Group<'_> {
    fn drop(&mut self) {
        for page in &self.read {
            spill::advise(page.address(), COLD);
        }
    }
}
