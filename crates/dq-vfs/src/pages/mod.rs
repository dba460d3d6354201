//! Immutable, reference-counted database pages, and the memory behind them.
//!
//! Pages come from a [slab allocator](slab) and [spill] to a memory-mapped file beyond the memory limit. A checkpoint
//! copies them to its node's [page file](mod@file). Large structures are [freed in the background](reclaim).

pub(crate) mod damage;
pub(crate) mod file;
pub(crate) mod mmap;
pub(crate) mod os;
pub(crate) mod read_ahead;
pub(crate) mod reclaim;
mod residency;
pub(crate) mod sigbus;
pub(crate) mod slab;
pub(crate) mod spill;

use std::fmt;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering, fence};

/// Size of a page in bytes. dqlite supports no other size.
pub const PAGE_SIZE: usize = 4096;

/// The most pages that are written to a file with one call (64 KiB). The kernel caches a run as one folio, and
/// larger ones make each later write of a single page slower.
const RUN_PAGES: usize = 16;

/// The tag of the pages in the spill file. Those of page files are higher.
const SPILLED: usize = 1;

/// The lock-byte page, at byte 2^30 of a database file. SQLite reserves it for file locks and never stores data in it.
/// See <https://sqlite.org/fileformat2.html#the_lock_byte_page>.
pub const PENDING_BYTE_PAGE: PageNo = PageNo(0x4000_0000 / PAGE_SIZE as u32 + 1);

/// A page number. The first page of a database is 1.
///
/// 0 is representable, but no version has a page 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageNo(pub u32);

impl fmt::Display for PageNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A page of [`PAGE_SIZE`] bytes, immutable and reference-counted.
///
/// Cloning costs one atomic increment. A page is always followed by at least 256 bytes of mapped memory, because SQLite
/// may read slightly past the end of a page in a corrupt database.
pub struct Page(
    /// The address of the content. That is a multiple of the page size, so the low bits hold a *tag*: 0 in memory,
    /// [`SPILLED`], or that of a page file.
    NonNull<u8>,
);

// SAFETY: the bytes never change once the page is made, and the count is atomic.
unsafe impl Send for Page {}
// SAFETY: as above.
unsafe impl Sync for Page {}

impl Page {
    /// Takes over a page that has just been allocated.
    fn at(address: NonNull<u8>) -> Page {
        let tag = if spill::contains(address.addr().get()) {
            SPILLED
        } else {
            0
        };
        Page(address.map_addr(|it| it | tag))
    }

    /// Copies `bytes` into a new page, padding with zeros or truncating to [`PAGE_SIZE`].
    pub fn copy_from(bytes: &[u8]) -> Page {
        if let Some(whole) = bytes.first_chunk::<PAGE_SIZE>() {
            // SAFETY: it has the size of a page.
            return unsafe { Page::copy_from_raw(whole.as_ptr()) };
        }
        let mut padded = [0; PAGE_SIZE];
        padded[..bytes.len()].copy_from_slice(bytes);
        Page::copy_from(&padded)
    }

    /// Copies consecutive pages. Those that become neighbours in the spill file are written with one call.
    pub fn copy_all(contents: &[[u8; PAGE_SIZE]]) -> Vec<Page> {
        let mut pages = Vec::with_capacity(contents.len());
        // A batch is filled before the next is allocated, while its memory is still in the processor's cache.
        for mut contents in contents.chunks(RUN_PAGES) {
            let first = pages.len();
            pages.extend(contents.iter().map(|_| Page::at(slab::allocate())));
            let are_neighbours = |one: &Page, next: &Page| {
                next.0.addr().get() == one.0.addr().get() + PAGE_SIZE && one.is_spilled()
            };
            for run in pages[first..].chunk_by_mut(are_neighbours) {
                let (source, rest) = contents.split_at(run.len());
                // SAFETY: the pages are new, and `source` has as many.
                unsafe { fill(run, source.as_ptr().cast()) };
                contents = rest;
            }
        }
        pages
    }

    /// Copies [`PAGE_SIZE`] bytes from SQLite, which may not have set them all.
    ///
    /// # Safety
    /// `bytes` is valid for reads of [`PAGE_SIZE`] bytes.
    pub(crate) unsafe fn copy_from_raw(bytes: *const u8) -> Page {
        let mut page = Page::at(slab::allocate());
        // SAFETY: guaranteed by the caller; the page is new.
        unsafe { fill(std::slice::from_mut(&mut page), bytes) };
        page
    }

    /// Replaces a page in memory by a copy in the spill file, if that has room.
    pub(crate) fn spill(&mut self) {
        if !self.is_in_file()
            && let Some(copy) = slab::allocate_in_file().map(Page::at)
            // SAFETY: the copy is new.
            && unsafe { spill::write(copy.address(), self.0.as_ptr(), 1) }.is_ok()
        {
            *self = copy;
        }
    }

    /// Returns the content. If the page has spilled, this verifies it, and ends the process if the disk has damaged it.
    pub fn bytes(&self) -> &[u8; PAGE_SIZE] {
        // SAFETY: the page lives as long as `self`, and is never written to once it is shared.
        let bytes = unsafe { self.address().cast::<[u8; PAGE_SIZE]>().as_ref() };
        if self.is_spilled() {
            spill::verify(bytes);
        }
        bytes
    }

    /// Returns whether the page is in the spill file, so that a reference to its content is only good for the moment.
    pub fn is_spilled(&self) -> bool {
        self.0.as_ptr() as usize % PAGE_SIZE == SPILLED
    }

    /// Returns the address of the content, without reading it.
    #[cfg(feature = "test-util")]
    pub fn as_ptr(&self) -> *const u8 {
        self.address().as_ptr()
    }

    /// Starts to load those of the pages that are in a file, without waiting for them.
    ///
    /// Call it before reading a batch of pages. Otherwise the disk reads them one at a time.
    pub fn prefetch<'a>(pages: impl IntoIterator<Item = &'a Page>) {
        if any_in_file() {
            mmap::prefetch(pages.into_iter().filter(|page| page.is_in_file()));
        }
    }

    /// Returns the address of the content.
    pub(crate) fn address(&self) -> NonNull<u8> {
        // SAFETY: the tag is an offset into the page.
        unsafe { self.0.sub(self.tag()) }
    }

    fn tag(&self) -> usize {
        self.0.addr().get() % PAGE_SIZE
    }

    /// Returns the page file and the slot that hold this page, if it has been stored.
    pub(crate) fn home(&self) -> Option<(&file::Mapping, usize)> {
        self.is_stored().then(|| {
            // SAFETY: the page's slot is a user of the mapping.
            let mapping = unsafe { file::mapping(self.tag()) };
            (mapping, mapping.slot_of(self))
        })
    }

    /// Returns whether the page is in a page file.
    pub(crate) fn is_stored(&self) -> bool {
        self.tag() > SPILLED
    }

    /// Returns whether the page is in the spill file or in a page file.
    pub fn is_in_file(&self) -> bool {
        self.tag() != 0
    }

    /// Returns whether reading this page may block on the disk.
    pub(crate) fn is_on_disk(&self) -> bool {
        let place = || match self.home() {
            Some((file, slot)) => file.place_of(slot),
            None => spill::place_of(self.address()),
        };
        self.is_in_file() && !residency::is_resident(self.address(), place)
    }

    /// Returns whether the page has been read from a page file that fits in memory, so that the kernel should still have it.
    /// Asking the kernel costs more than reading a cached page.
    pub(crate) fn is_likely_cached(&self) -> bool {
        let was_cached = |(file, slot): (&file::Mapping, _)| file.was_cached(slot);
        self.home().is_some_and(was_cached) && slab::stored_pages_fit()
    }

    /// Returns the content, or `None` if the page is in a page file and the disk cannot read it. `is_used` says that a
    /// statement reads it, for [`Page::is_likely_cached`].
    pub(crate) fn try_bytes(&self, is_used: bool) -> Option<&[u8; PAGE_SIZE]> {
        match self.home() {
            Some((file, slot)) => file.read(slot, is_used),
            None => Some(self.bytes()),
        }
    }

    fn count(&self) -> &AtomicU32 {
        match self.home() {
            Some((file, slot)) => file.count(slot),
            // SAFETY: `self` keeps the page alive.
            None => unsafe { slab::count(self.address()) },
        }
    }

    /// Returns whether both refer to the same allocation, which is stronger than having equal content.
    pub fn is_same(&self, other: &Page) -> bool {
        self.0 == other.0
    }

    /// Returns the big-endian number at `offset`.
    pub(crate) fn be32(&self, offset: usize) -> u32 {
        let mut word = [0; 4];
        word.copy_from_slice(&self.bytes()[offset..offset + 4]);
        u32::from_be_bytes(word)
    }
}

/// Returns whether some pages of this process may be in a file.
pub(crate) fn any_in_file() -> bool {
    spill::exists() || file::used_slots() > 0
}

/// Gives their content to one page in memory, or to a run of neighbours in the spill file.
///
/// # Safety
/// Nothing else refers to the pages, and `source` is valid for reads of their size.
unsafe fn fill(run: &mut [Page], source: *const u8) {
    let is_in_file = run[0].is_spilled();
    // SAFETY: guaranteed by the caller.
    if is_in_file && unsafe { spill::write(run[0].address(), source, run.len()) }.is_ok() {
        return;
    }
    for (at, page) in run.iter_mut().enumerate() {
        if is_in_file {
            // On a full copy-on-write file system, even allocated blocks cannot be written.
            *page = Page(slab::allocate_in_memory());
        }
        // SAFETY: guaranteed by the caller; the page is in memory, and new, so the source cannot overlap it.
        unsafe {
            (page.0.as_ptr()).copy_from_nonoverlapping(source.add(at * PAGE_SIZE), PAGE_SIZE)
        };
    }
}

impl Clone for Page {
    fn clone(&self) -> Page {
        let before = self.count().fetch_add(1, Ordering::Relaxed);
        // As in `Arc`: this many references must be a leak, and an overflow would free a page that is in use.
        assert!(before < u32::MAX / 2);
        Page(self.0)
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        if self.count().fetch_sub(1, Ordering::Release) != 1 {
            return;
        }
        fence(Ordering::Acquire);
        // SAFETY: this was the last reference.
        unsafe {
            if self.is_stored() {
                file::free(self);
            } else {
                slab::free(self.address());
            }
        }
    }
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

impl PartialEq for Page {
    fn eq(&self, other: &Page) -> bool {
        self.is_same(other) || self.bytes() == other.bytes()
    }
}

impl Eq for Page {}

impl fmt::Debug for Page {
    /// Does not print the content, which is user data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Page(..)")
    }
}
