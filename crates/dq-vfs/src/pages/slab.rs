//! A slab allocator for pages that returns unused memory to the operating system.
//!
//! General-purpose allocators hold on to freed memory: after a long reader releases an old 200 MB version, malloc may
//! keep all 200 MB. Pages have a single size and are freed in bulk, so they get their own allocator.
//!
//! ```text
//!  slab, 1 MiB, aligned to its size
//! +--------+--------+-- ~ --+----------+--------+
//! | page 0 | page 1 |       | page 254 | counts |
//! +--------+--------+-- ~ --+----------+--------+
//!                                        reference count of page i at 4 * i
//! ```
//!
//! A freed page starts out *hot*: still resident, and the next to be reused. When there are too many hot pages, most of
//! them become *cold*: their memory is released with one `madvise(MADV_DONTNEED)` per run of adjacent pages, and only
//! the address range is kept. Where [kernel pages](kernel_page_size) are larger than database pages, a kernel page is
//! released once all database pages in it are cold. A slab whose pages are all cold goes back to the [`AddressSpace`].
//!
//! The number of slabs can be [limited](limit_page_memory). Further pages [spill] to a file, unless the disk is full.
//!
//! Invariants:
//! - Each page of a slab is live (its count is above zero), hot, cold, or in transition from hot to cold.
//! - Each page is followed by at least 4096 mapped bytes: the next page or the counts. SQLite may read slightly past
//!   the end of a page in a corrupt database.
//! - The pool's lock is never held while memory or disk blocks are released, or while unrelated code runs, because the
//!   event loop allocates pages.

use std::alloc::{Layout, handle_alloc_error};
#[cfg(feature = "test-util")]
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use super::mmap::{kernel_page_size, kernel_page_start};
use super::spill::{self, SpillFile};
use super::{PAGE_SIZE, file, reclaim};

/// Number of pages in a slab that hold data; the last one holds the reference counts.
const SLAB_PAGES: usize = SLAB_SIZE / PAGE_SIZE - 1;
/// Number of hot pages that are always kept (1 MiB).
const HOT_MIN: usize = 256;
/// Number of slabs that get their memory page by page, which keeps a small process small.
const LAZY_SLABS: usize = 8;
/// Maximum number of hot pages that are taken from the pool for release at a time (64 MiB).
const COOL_BATCH_PAGES: usize = 16_384;

/// See [`bulk_pages`].
const BULK_FACTOR: usize = 4;

static POOL: Mutex<Pool> = Mutex::new(Pool::new());
/// The number of live pages in slabs and in the spill file.
static LIVE: AtomicUsize = AtomicUsize::new(0);
/// The memory limit in pages, for those who must not wait for the pool.
static LIMIT: AtomicUsize = AtomicUsize::new(usize::MAX);

#[cfg(feature = "test-util")]
thread_local! {
    static FREED: Cell<u64> = const { Cell::new(0) };
}

/// Returns the number of pages in use in this process, each counted once even if versions share it.
pub fn live_pages() -> usize {
    LIVE.load(Ordering::Relaxed) + file::used_slots()
}

/// Returns the number of pages that this thread has freed, for tests of [`free_in_background`](crate::free_in_background).
#[cfg(feature = "test-util")]
pub fn pages_freed_here() -> u64 {
    FREED.get()
}

/// Returns the bytes of page memory that this process holds, for live and hot pages. Pages in
/// [files](page_file_bytes) do not count.
pub fn resident_bytes() -> usize {
    let pool = pool();
    (LIVE.load(Ordering::Relaxed) + pool.hot.len()).saturating_sub(pool.in_file()) * PAGE_SIZE
}

/// Returns the bytes of live pages that are in the spill file, or in a [`PageFile`](crate::PageFile).
pub fn page_file_bytes() -> usize {
    (pool().in_file() + file::used_slots()) * PAGE_SIZE
}

/// Returns whether the pages of this process do not all fit into the [memory limit](limit_page_memory), so that reading
/// one may take the disk.
pub fn pages_exceed_memory() -> bool {
    pool().in_file() > 0 || !stored_pages_fit()
}

/// Limits the memory for the pages of all databases of this process to `bytes`, rounded up to whole MiB.
/// Further pages are stored in an unlinked file in `directory`, which the kernel caches while there is free
/// memory. The file is created when it is first needed, and there is only one per process: later calls
/// change only the limit.
///
/// If the disk is full or the directory cannot be used, pages exceed the limit, and an error is logged.
pub fn limit_page_memory(bytes: usize, directory: &Path) {
    let mut pool = pool();
    pool.slabs_max = bytes.div_ceil(SLAB_SIZE);
    pool.directory = Some(directory.to_owned());
    LIMIT.store(bytes / PAGE_SIZE, Ordering::Relaxed);
}

/// Returns the size in pages from which a transaction [spills](super::Page::spill) all of them. Its first pages are no more
/// useful than the others, and their memory is needed to keep track of them all, which takes up to 2 % of their size.
pub(crate) fn bulk_pages() -> usize {
    LIMIT.load(Ordering::Relaxed).saturating_mul(BULK_FACTOR)
}

/// Returns whether the memory limit would hold all pages of the page files, so that the kernel can be expected to keep them.
pub(crate) fn stored_pages_fit() -> bool {
    file::used_slots() <= LIMIT.load(Ordering::Relaxed)
}

/// Returns the C allocator's free memory to the operating system.
///
/// A small live allocation at the top of the heap can keep the allocator from releasing large freed buffers below it.
/// This function walks the whole heap, which takes milliseconds, so call it only after freeing a lot of memory.
pub fn trim_heap() {
    // SAFETY: it has no preconditions, and takes the allocator's locks.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes the C allocator `mmap` each large buffer, so that freeing the buffer returns its memory. Affects the whole
/// process.
///
/// By default glibc raises its mmap threshold once a large buffer has been freed. The memory used to load the log at
/// startup would then stay in the process, on top of the databases. This is meant for executables; a library should
/// leave the choice to its host application.
pub fn map_large_buffers() {
    // SAFETY: it has no preconditions, and takes the allocator's locks.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE);
        // Setting one threshold freezes the other at 128 KiB, and the buffers of every large request would be returned
        // and faulted in again. This is the ratio that glibc keeps by itself.
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * LARGE);
    }
}

/// Minimum size of a buffer that is mapped separately.
#[cfg(target_env = "gnu")]
const LARGE: libc::c_int = 2 << 20;

/// Allocates a page with unspecified content and a reference count of 1.
///
/// Aborts the process if the operating system has no memory left, as other allocations do.
pub(crate) fn allocate() -> NonNull<u8> {
    allocate_page(true)
}

/// Like [`allocate`], but exceeds the memory limit instead of using the spill file.
pub(crate) fn allocate_in_memory() -> NonNull<u8> {
    allocate_page(false)
}

/// Like [`allocate`], but only in the spill file. Returns `None` if there is none, or the disk is full.
pub(crate) fn allocate_in_file() -> Option<NonNull<u8>> {
    let page = pool().file.as_mut()?.allocate().ok()?;
    Some(begin_life(page))
}

fn allocate_page(may_spill: bool) -> NonNull<u8> {
    let mut pool = pool();
    let slabs = pool.slabs.len();
    let page = pool.allocate(may_spill);
    let is_growing = pool.slabs.len() > slabs.max(LAZY_SLABS);
    let pending_error = pool.pending_error.take();
    drop(pool);
    if let Some(pending_error) = pending_error {
        log::error!("{pending_error}");
    }
    let Some(page) = page else {
        handle_alloc_error(Layout::new::<[u8; PAGE_SIZE]>());
    };
    if is_growing {
        populate(slab_of(page.as_ptr() as usize));
    }
    begin_life(page)
}

fn begin_life(page: NonNull<u8>) -> NonNull<u8> {
    LIVE.fetch_add(1, Ordering::Relaxed);
    // SAFETY: the page was just handed out, so it lies in a mapped slab.
    unsafe { count(page) }.store(1, Ordering::Relaxed);
    page
}

/// Frees a page whose reference count has reached zero.
///
/// # Safety
/// `page` came from [`allocate`], and nothing refers to it any more.
pub(crate) unsafe fn free(page: NonNull<u8>) {
    LIVE.fetch_sub(1, Ordering::Relaxed);
    #[cfg(feature = "test-util")]
    FREED.set(FREED.get() + 1);
    let address = page.as_ptr() as usize;
    let mut pool = pool();
    if let Some(file) = &mut pool.file
        && spill::contains(address)
    {
        let empty = file.free(address);
        drop(pool);
        if let Some(empty) = empty {
            reclaim::free(empty);
        }
        return;
    }
    pool.hot.push_back(address);
    let due = pool.hot.len() >= HOT_MIN + LIVE.load(Ordering::Relaxed) / 16;
    if due && !std::mem::replace(&mut pool.is_cooling, true) {
        drop(pool);
        reclaim::free(DeferredCooling);
    }
}

/// Tells the spill file whether the disk blocks of an empty slab could be freed.
pub(crate) fn blocks_freed(slab: usize, freed: bool) {
    if let Some(file) = &mut pool().file {
        file.blocks_freed(slab, freed);
    }
}

/// Calls [`cool`] when dropped, so that the work can be handed to [`reclaim::free`].
struct DeferredCooling;

impl Drop for DeferredCooling {
    fn drop(&mut self) {
        cool();
    }
}

/// Returns the reference count of a page.
///
/// # Safety
/// `page` came from [`allocate`] and has not been passed to [`free`] since, for as long as the
/// result is used.
pub(crate) unsafe fn count<'a>(page: NonNull<u8>) -> &'a AtomicU32 {
    if let Some(count) = spill::count(page) {
        return count;
    }
    let address = page.as_ptr() as usize;
    let slot = (address & (SLAB_SIZE - 1)) / PAGE_SIZE;
    let offset = SLAB_PAGES * PAGE_SIZE + slot * size_of::<AtomicU32>();
    // SAFETY: slabs are aligned to their size, so this is the page's slab; `offset` lies in its
    // last page, which holds nothing but counts and is aligned.
    unsafe {
        let base = page.as_ptr().sub(address & (SLAB_SIZE - 1));
        &*base.add(offset).cast::<AtomicU32>()
    }
}

fn pool() -> MutexGuard<'static, Pool> {
    // No function of the pool panics after a partial change, so a poisoned lock guards a valid pool.
    dq_os::lock(&POOL)
}

/// A bitmap of the cold pages in one slab.
struct Slab {
    cold: [u64; 4],
}

struct Pool {
    /// Addresses of free pages that are resident, the most recently freed last.
    hot: VecDeque<usize>,
    /// Whether a thread is releasing the memory of hot pages.
    is_cooling: bool,
    space: AddressSpace,
    /// All slabs with pages, by address.
    slabs: BTreeMap<usize, Slab>,
    /// Addresses of the slabs that have cold pages. The lowest is used first, so that the others become empty.
    with_cold: BTreeSet<usize>,
    /// Maximum number of slabs. Further pages are stored in the file.
    slabs_max: usize,
    /// Directory for the file, which is created when it is first needed.
    directory: Option<PathBuf>,
    file: Option<SpillFile>,
    /// Whether the last attempt to allocate a page in the file failed.
    is_file_full: bool,
    /// An error to be logged after the lock is released.
    pending_error: Option<String>,
}

impl Pool {
    const fn new() -> Pool {
        Pool {
            hot: VecDeque::new(),
            is_cooling: false,
            space: AddressSpace::new(),
            slabs: BTreeMap::new(),
            with_cold: BTreeSet::new(),
            slabs_max: usize::MAX,
            directory: None,
            file: None,
            is_file_full: false,
            pending_error: None,
        }
    }

    /// Returns the number of live pages in the file.
    fn in_file(&self) -> usize {
        self.file.as_ref().map_or(0, SpillFile::live)
    }

    fn allocate(&mut self, may_spill: bool) -> Option<NonNull<u8>> {
        if let Some(address) = self.hot.pop_back() {
            return NonNull::new(address as *mut u8);
        }
        let base = match self.with_cold.first() {
            Some(base) => *base,
            None => match may_spill.then(|| self.allocate_in_file()).flatten() {
                Some(page) => return Some(page),
                None => self.add_slab()?,
            },
        };
        let slab = self
            .slabs
            .get_mut(&base)
            .expect("every slab with cold pages is known");
        let slot = slab
            .first_cold()
            .expect("the slab is listed as having cold pages");
        slab.set_cold(slot, false);
        if slab.first_cold().is_none() {
            self.with_cold.remove(&base);
        }
        NonNull::new((base + slot * PAGE_SIZE) as *mut u8)
    }

    /// Allocates a page in the file, if the memory limit has been reached and the disk has space.
    fn allocate_in_file(&mut self) -> Option<NonNull<u8>> {
        if self.slabs.len() < self.slabs_max {
            return None;
        }
        let directory = self.directory.as_ref()?;
        let allocated = match &mut self.file {
            Some(file) => file.allocate(),
            None => SpillFile::create(directory).and_then(|file| self.file.insert(file).allocate()),
        };
        if let Err(error) = &allocated
            && !self.is_file_full
        {
            self.pending_error = Some(spill_error_message(directory, self.slabs_max, error));
        }
        self.is_file_full = allocated.is_err();
        allocated.ok()
    }

    fn add_slab(&mut self) -> Option<usize> {
        let base = self.space.take()?;
        let cold = Slab::ALL_COLD;
        self.slabs.insert(base, Slab { cold });
        self.with_cold.insert(base);
        Some(base)
    }

    /// Takes the next hot pages to release, least recently freed first.
    fn take_hot(&mut self) -> Vec<usize> {
        let excess = self.hot.len().saturating_sub(HOT_MIN / 2);
        self.hot.drain(..excess.min(COOL_BATCH_PAGES)).collect()
    }

    /// Prepares to release the memory of `pages`, which are sorted, belong to one slab and were just taken from the hot
    /// list. Returns, in order, the database pages of every kernel page that is now completely unused. The cold ones
    /// among them cannot be allocated until they are passed to [`Pool::cooled`].
    fn reserve_kernel_pages(&mut self, base: usize, pages: &[usize]) -> Vec<usize> {
        let slab = self.slabs.get_mut(&base);
        let slab = slab.expect("every page lies in a slab");
        let mut unused = Vec::new();
        let same_kernel_page = |one: &usize, next: &usize| (one ^ next) < kernel_page_size();
        for cooling in pages.chunk_by(same_kernel_page) {
            let start = kernel_page_start(cooling[0]);
            let neighbours = (start..start + kernel_page_size()).step_by(PAGE_SIZE);
            let slot = |address: usize| (address - base) / PAGE_SIZE;
            // The slot with the reference counts is never cold.
            let is_free = |address| cooling.contains(&address) || slab.is_cold(slot(address));
            if neighbours.clone().all(is_free) {
                for address in neighbours {
                    slab.set_cold(slot(address), false);
                    unused.push(address);
                }
            }
        }
        if slab.first_cold().is_none() {
            self.with_cold.remove(&base);
        }
        unused
    }

    /// Marks these pages of one slab as cold. Returns true if the slab is now empty, in which case it has been removed
    /// from the pool.
    fn cooled<'a>(&mut self, base: usize, pages: impl Iterator<Item = &'a usize>) -> bool {
        let slab = self.slabs.get_mut(&base);
        let slab = slab.expect("every page lies in a slab");
        for address in pages {
            slab.set_cold((address - base) / PAGE_SIZE, true);
        }
        let is_empty = slab.cold == Slab::ALL_COLD;
        if is_empty {
            self.slabs.remove(&base);
            self.with_cold.remove(&base);
        } else {
            self.with_cold.insert(base);
        }
        is_empty
    }
}

/// Returns most of the hot pages to the operating system.
fn cool() {
    loop {
        let mut pages = pool().take_hot();
        if pages.is_empty() {
            let mut pool = pool();
            pool.is_cooling = false;
            if pool.hot.capacity() > 4 * HOT_MIN {
                pool.hot.shrink_to(2 * HOT_MIN);
            }
            return;
        }
        pages.sort_unstable();
        for pages in pages.chunk_by(|one, next| slab_of(*one) == slab_of(*next)) {
            let slab = slab_of(pages[0]);
            let reserved = pool().reserve_kernel_pages(slab, pages);
            for run in reserved.chunk_by(|one, next| one + PAGE_SIZE == *next) {
                // SAFETY: these are whole kernel pages of a slab, and their database pages are neither live nor
                // available for allocation.
                unsafe { return_memory(run[0], run.len() * PAGE_SIZE) };
            }
            let is_empty = pool().cooled(slab, pages.iter().chain(&reserved));
            if is_empty {
                // SAFETY: the pool has forgotten the slab, so neither its pages nor their counts are in use.
                unsafe { return_memory(slab, SLAB_SIZE) };
                let unused = pool().space.release(slab);
                // Unmap outside the lock.
                drop(unused);
            }
        }
    }
}

/// Backs a new slab with memory in one call, which is cheaper than a fault for each page. Linux has it since 5.14.
#[cfg(target_os = "linux")]
fn populate(slab: usize) {
    // SAFETY: this advice changes no content.
    unsafe {
        libc::madvise(
            slab as *mut libc::c_void,
            SLAB_SIZE,
            libc::MADV_POPULATE_WRITE,
        )
    };
}

#[cfg(not(target_os = "linux"))]
fn populate(_: usize) {}

/// Returns memory to the operating system. It reads as zeros when it is used again.
///
/// # Safety
/// The range consists of whole kernel pages, it is mapped, and nothing refers to its content.
unsafe fn return_memory(start: usize, size: usize) {
    // SAFETY: guaranteed by the caller.
    unsafe { libc::madvise(start as *mut libc::c_void, size, libc::MADV_DONTNEED) };
}

/// Returns the address of the slab that contains this page.
fn slab_of(page: usize) -> usize {
    page & !(SLAB_SIZE - 1)
}

/// Returns the log message for pages that exceed the memory limit.
fn spill_error_message(directory: &Path, slabs_max: usize, error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "; free disk space",
        _ => "",
    };
    format!(
        "cannot spill database pages to {}, so they exceed the memory limit of {} MiB: {error}{advice}",
        directory.display(),
        slabs_max * (SLAB_SIZE >> 20)
    )
}

impl Slab {
    const ALL_COLD: [u64; 4] = [u64::MAX, u64::MAX, u64::MAX, u64::MAX >> 1];

    fn is_cold(&self, slot: usize) -> bool {
        self.cold[slot / 64] & (1 << (slot % 64)) != 0
    }

    fn set_cold(&mut self, slot: usize, is_cold: bool) {
        let word = &mut self.cold[slot / 64];
        *word = *word & !(1 << (slot % 64)) | u64::from(is_cold) << (slot % 64);
    }

    fn first_cold(&self) -> Option<usize> {
        let word = self.cold.iter().position(|word| *word != 0)?;
        Some(word * 64 + self.cold[word].trailing_zeros() as usize)
    }
}

const _: () = assert!(SLAB_PAGES * size_of::<AtomicU32>() <= PAGE_SIZE && SLAB_PAGES == 255);

/// Size and alignment of a slab in bytes.
const SLAB_SIZE: usize = 1 << 20;

/// Numbers of slabs in the smallest and in the largest mapping.
const SLABS_MIN: usize = 4;
const SLABS_MAX: usize = 1024;

/// A new mapping grows the reserved address space by 1/`GROWTH`.
const GROWTH: usize = 8;

/// The virtual address space from which slabs are carved.
///
/// Linux limits a process to 65,530 mappings by default (`vm.max_map_count`), so one mapping per slab would abort the
/// process at 64 GiB of pages. Slabs therefore share larger mappings, which grow geometrically: a small database
/// reserves little, and 1 TiB takes about a thousand.
///
/// ```text
///   mapping                          later, larger mapping
///  +--------+--------+--------+     +--------+--------+-- ~ --+--------+
///  | slab   | vacant | slab   |     | slab   | slab   |       | vacant |
///  +--------+--------+--------+     +--------+--------+-- ~ --+--------+
/// ```
///
/// A vacant slab is an address range with no memory behind it. A mapping is unmapped once all its slabs are vacant.
struct AddressSpace {
    /// Keyed by base address.
    mappings: BTreeMap<usize, Mapping>,
    /// Addresses of the vacant slabs. The lowest is used first, so that other mappings become empty.
    vacant: BTreeSet<usize>,
    /// Number of slabs in all mappings.
    slabs: usize,
}

struct Mapping {
    /// Number of slabs.
    slabs: usize,
    /// Number of slabs that are not vacant.
    used: usize,
}

/// A mapping that is no longer used. Dropping it unmaps it.
struct UnusedMapping {
    base: usize,
    size: usize,
}

impl AddressSpace {
    const fn new() -> AddressSpace {
        AddressSpace {
            mappings: BTreeMap::new(),
            vacant: BTreeSet::new(),
            slabs: 0,
        }
    }

    /// Returns the address of a slab that reads as zeros; `None` if the operating system has no memory.
    fn take(&mut self) -> Option<usize> {
        if self.vacant.is_empty() {
            let wanted = (self.slabs / GROWTH).clamp(SLABS_MIN, SLABS_MAX);
            // A resource limit may still allow a smaller mapping.
            self.map(wanted).or_else(|| self.map(1))?;
        }
        let slab = self.vacant.pop_first()?;
        self.mapping_of(slab).1.used += 1;
        Some(slab)
    }

    /// Takes back a slab whose memory was returned to the operating system.
    fn release(&mut self, slab: usize) -> Option<UnusedMapping> {
        let (base, mapping) = self.mapping_of(slab);
        mapping.used -= 1;
        let slabs = mapping.slabs;
        if mapping.used > 0 {
            self.vacant.insert(slab);
            return None;
        }
        for number in 0..slabs {
            self.vacant.remove(&(base + number * SLAB_SIZE));
        }
        self.mappings.remove(&base);
        self.slabs -= slabs;
        Some(UnusedMapping {
            base,
            size: slabs * SLAB_SIZE,
        })
    }

    /// Returns the base address of the mapping that contains this slab, and the mapping.
    fn mapping_of(&mut self, slab: usize) -> (usize, &mut Mapping) {
        let before = self.mappings.range_mut(..=slab);
        let (base, mapping) = before.last().expect("every slab lies in a mapping");
        (*base, mapping)
    }

    fn map(&mut self, slabs: usize) -> Option<()> {
        let size = slabs * SLAB_SIZE;
        // Over-allocate by one slab to get an aligned range, then unmap the excess.
        let start = super::os::map(None, size + SLAB_SIZE).ok()?;
        let base = start.next_multiple_of(SLAB_SIZE);
        let (before, after) = (base - start, start + SLAB_SIZE - base);
        // SAFETY: both ranges lie within the new mapping and outside the slabs. The advice stops the kernel from
        // backing a sparsely used slab with huge pages.
        unsafe {
            if before > 0 {
                libc::munmap(start as *mut libc::c_void, before);
            }
            if after > 0 {
                libc::munmap((base + size) as *mut libc::c_void, after);
            }
            #[cfg(target_os = "linux")]
            libc::madvise(base as *mut libc::c_void, size, libc::MADV_NOHUGEPAGE);
        }
        let addresses = (0..slabs).map(|number| base + number * SLAB_SIZE);
        self.vacant.extend(addresses);
        self.mappings.insert(base, Mapping { slabs, used: 0 });
        self.slabs += slabs;
        Some(())
    }
}

impl Drop for UnusedMapping {
    fn drop(&mut self) {
        // SAFETY: the range is a whole mapping that has been removed from its `AddressSpace`, and none of its slabs is
        // in use.
        unsafe { libc::munmap(self.base as *mut libc::c_void, self.size) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_space_uses_few_mappings_and_releases_them() {
        let mut space = AddressSpace::new();
        let mut slabs: Vec<usize> = (0..100_000).map(|_| space.take().unwrap()).collect();
        assert!(space.mappings.len() < 200, "{}", space.mappings.len());
        assert!(space.slabs < 100_000 + SLABS_MAX);
        assert!(slabs.iter().all(|slab| slab % SLAB_SIZE == 0));
        slabs.sort_unstable();
        slabs.dedup();
        assert_eq!(slabs.len(), 100_000);

        // Free every second slab. They are reused, and no mapping is split.
        let mappings = space.mappings.len();
        let (kept, freed): (Vec<_>, Vec<_>) = (0..).zip(slabs).partition(|(n, _)| n % 2 == 0);
        for (_, slab) in &freed {
            assert!(space.release(*slab).is_none());
        }
        let again: Vec<usize> = freed.iter().map(|_| space.take().unwrap()).collect();
        assert_eq!(space.mappings.len(), mappings);

        let all = again
            .into_iter()
            .chain(kept.into_iter().map(|(_, slab)| slab));
        let unused = all.filter_map(|slab| space.release(slab)).count();
        assert_eq!(unused, mappings);
        assert_eq!((space.slabs, space.vacant.len()), (0, 0));
    }
}
