//! The spill file: pages beyond the memory limit spill to an unlinked, memory-mapped file.
//!
//! ```text
//!  address space, as large as the file system      states, in ordinary memory
//! +------------+------------+--- ~ ---+           +---+---+---+- ~ -+
//! | slab 0     | slab 1     |  holes  |           | 8 bytes a page  |
//! +------------+------------+--- ~ ---+           +---+---+---+- ~ -+
//!   256 pages    256 pages
//! ```
//!
//! The mapping is shared, so it is backed by the page cache and the kernel decides which pages stay resident. Reference
//! counts are kept outside the file, because creating a version changes the counts of many pages that it never reads.
//!
//! A fault reads only its own page, so that its neighbours do not evict the working set. Whatever reads many pages has to
//! [prefetch](super::Page::prefetch) them, or use a [`ReadAhead`](crate::ReadAhead).
//!
//! The mapping is read-only, and pages are written with `pwrite`. A store through the mapping would dirty the whole folio
//! around the page, and the kernel would write up to megabytes for it.
//!
//! Invariants:
//! - A slab has disk blocks before its first page is allocated, so that a full disk is noticed while memory can still be
//!   used instead.
//! - At most one empty slab has disk blocks, apart from those whose blocks are being freed.
//! - A process has one spill file, and its mapping never moves, so page addresses can be looked up without a lock.
//!
//! Each page has a checksum in memory, which is [verified](verify) whenever the page is read; [`dq_os::file`] says why. A
//! mismatch or a read error ends the process. The file holds nothing durable, so the next start rebuilds the page from the
//! snapshot and the log. A failed writeback would be found in the same way, but [`check_writeback`] reports it sooner, and
//! with its cause.
//!
//! Anonymous memory is used first, because the kernel writes a dirty mapped page to disk within seconds, even when memory
//! is plentiful.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use dq_os::disk::Space;
use dq_os::file::{Checksum, NamelessFile};

use super::os::{
    self, allocate_blocks, check_writeback, map, map_up_to, punch_hole, size_max, unmap,
};
use super::{PAGE_SIZE, sigbus, slab};

/// Disk blocks are allocated and freed in units of this many bytes.
const SLAB_SIZE: usize = os::SIZE_STEP;
const SLAB_PAGES: usize = SLAB_SIZE / PAGE_SIZE;

static MAPPING: OnceLock<Mapping> = OnceLock::new();

/// The address range of the file.
struct Mapping {
    file: &'static NamelessFile,
    base: usize,
    size: usize,
    /// The address of a [`State`] for each page.
    states: usize,
}

/// What is kept in memory for a page.
struct State {
    count: AtomicU32,
    checksum: AtomicU32,
}

/// Returns the reference count of a page, if the page is in the file.
pub(crate) fn count<'a>(page: NonNull<u8>) -> Option<&'a AtomicU32> {
    let mapping = MAPPING.get()?;
    Some(
        &mapping
            .state(mapping.offset_of(page.as_ptr() as usize)?)
            .count,
    )
}

/// Returns whether this process has a spill file.
pub(crate) fn exists() -> bool {
    MAPPING.get().is_some()
}

/// Returns whether this address is in a page of the file.
pub(crate) fn contains(address: usize) -> bool {
    let mapping = MAPPING.get();
    mapping.is_some_and(|mapping| mapping.offset_of(address).is_some())
}

/// Returns the file, and the offset of one of its pages.
pub(super) fn place_of(page: NonNull<u8>) -> (&'static File, u64) {
    let mapping = MAPPING.get().expect("the page is in the file");
    (
        mapping.file.file(),
        (page.addr().get() - mapping.base) as u64,
    )
}

/// Writes the content of `count` neighbouring pages of the file, beginning with `first`.
///
/// # Errors
/// The disk is full or has failed.
///
/// # Safety
/// Nothing refers to the content of these pages, and `source` is valid for reads of their size.
pub(crate) unsafe fn write(first: NonNull<u8>, source: *const u8, count: usize) -> io::Result<()> {
    let mapping = MAPPING.get().expect("the pages are in the file");
    // SAFETY: guaranteed by the caller. SQLite may not have set the unused part of a page, but has allocated it.
    let data = unsafe { std::slice::from_raw_parts(source, count * PAGE_SIZE) };
    let offset = first.addr().get() - mapping.base;
    let checksums = mapping.file.write_pieces(offset as u64, data, PAGE_SIZE)?;
    for (offset, checksum) in (offset..).step_by(PAGE_SIZE).zip(checksums) {
        (mapping.state(offset).checksum).store(checksum.0, Ordering::Relaxed);
    }
    Ok(())
}

/// If these bytes are part of a spilled page, verifies that page, and returns true. Whoever has kept a reference to a page's
/// content calls this just before using it, since the kernel may have read the page again.
///
/// This ends the process if the disk has damaged the page.
pub fn verify_spilled(bytes: &[u8]) -> bool {
    let is_spilled = !bytes.is_empty() && contains(bytes.as_ptr().addr());
    if is_spilled {
        let page = bytes.as_ptr().map_addr(|it| it - it % PAGE_SIZE);
        // SAFETY: pages are aligned, and whoever lends a part of one keeps all of it alive and unchanged.
        verify(unsafe { &*page.cast() });
    }
    is_spilled
}

/// Ends the process unless a page of the file has the content that it was written with.
pub(super) fn verify(page: &[u8; PAGE_SIZE]) {
    let mapping = MAPPING.get().expect("the page is in the file");
    let state = mapping.state(page.as_ptr().addr() - mapping.base);
    let expected = Checksum(state.checksum.load(Ordering::Relaxed));
    if let Err(error) = mapping.file.verify(page, expected) {
        let why = format!("the spill file cannot be read back: {error}. Exiting; check the disk\n");
        sigbus::exit_with_message(&[why.as_bytes()]);
    }
}

impl Mapping {
    /// Returns the state of the page at this offset.
    fn state(&self, offset: usize) -> &State {
        assert!(offset < self.size);
        // SAFETY: states are mapped for every page of the file, aligned, valid as zeros, and never unmapped.
        unsafe { &*(self.states as *const State).add(offset / PAGE_SIZE) }
    }

    fn offset_of(&self, address: usize) -> Option<usize> {
        let within = address.wrapping_sub(self.base);
        (within < self.size).then_some(within)
    }
}

/// The spill file and its free lists.
pub(crate) struct SpillFile {
    /// Stays open for the life of the process, like its mapping.
    file: &'static File,
    base: usize,
    /// Number of slabs in the mapping.
    slab_count: usize,
    /// The slabs that have disk blocks, each with a bitmap of its free pages.
    slabs: BTreeMap<usize, [u64; SLAB_PAGES / 64]>,
    /// The slabs that have free pages. The lowest is used first, so that the others can drain and be freed.
    with_free: BTreeSet<usize>,
    /// Number of free pages with disk blocks.
    free: usize,
    /// Number of slabs whose blocks are being freed. Their pages do not count as free.
    emptied: usize,
}

/// A slab with no live pages. Dropping it frees its disk blocks, which can be slow.
pub(crate) struct EmptySlab {
    file: &'static File,
    number: usize,
}

impl Drop for EmptySlab {
    fn drop(&mut self) {
        let freed = punch_hole(self.file, self.number * SLAB_SIZE, SLAB_SIZE);
        slab::blocks_freed(self.number, freed);
    }
}

impl SpillFile {
    /// Creates the process's spill file in `directory` and allocates disk blocks for the first slab.
    ///
    /// # Errors
    /// The directory is not writable, or its file system is full or lacks a required feature.
    pub(crate) fn create(directory: &Path) -> io::Result<SpillFile> {
        // If the process dies before the unlink, the next start removes files with this prefix.
        let nameless = NamelessFile::create(directory, "tmp-pages-")?;
        let file = nameless.file();
        let wanted = mapping_size(file)?;
        file.set_len(wanted as u64)?;
        allocate_blocks(file, 0, SLAB_SIZE)?;
        os::advise_random(file);
        sigbus::install_handler()?;
        let (base, size) = map_up_to(file, 2 * SLAB_SIZE, wanted)?;
        let states_size = size / PAGE_SIZE * size_of::<State>();
        let states = map(None, states_size).inspect_err(|_| unmap(base, size))?;
        let watched = file.try_clone().and_then(watch_writeback);
        watched.inspect_err(|_| {
            unmap(base, size);
            unmap(states, states_size);
        })?;
        let file: &NamelessFile = Box::leak(Box::new(nameless));
        let known = MAPPING.set(Mapping {
            file,
            base,
            size,
            states,
        });
        assert!(known.is_ok(), "a process has one spill file");
        let mut pages = SpillFile {
            file: file.file(),
            base,
            // The last slab stays a hole: SQLite may read a little past the end of a page.
            slab_count: size / SLAB_SIZE - 1,
            slabs: BTreeMap::new(),
            with_free: BTreeSet::new(),
            free: 0,
            emptied: 0,
        };
        pages.grow()?;
        Ok(pages)
    }

    /// Returns the number of live pages in the file.
    pub(crate) fn live(&self) -> usize {
        (self.slabs.len() - self.emptied) * SLAB_PAGES - self.free
    }

    /// Allocates a page.
    ///
    /// # Errors
    /// The disk has no space for another slab.
    pub(crate) fn allocate(&mut self) -> io::Result<NonNull<u8>> {
        let number = match self.with_free.first() {
            Some(number) => *number,
            None => self.grow()?,
        };
        let free = self.slabs.get_mut(&number).expect("it has free pages");
        let word = free.iter().position(|word| *word != 0);
        let word = word.expect("the slab is listed as having free pages");
        let slot = word * 64 + free[word].trailing_zeros() as usize;
        free[word] &= free[word] - 1;
        if *free == [0; SLAB_PAGES / 64] {
            self.with_free.remove(&number);
        }
        self.free -= 1;
        let address = self.base + number * SLAB_SIZE + slot * PAGE_SIZE;
        Ok(NonNull::new(address as *mut u8).expect("no mapping begins at 0"))
    }

    /// Frees an unreferenced page that came from [`allocate`](SpillFile::allocate). If its slab is no longer needed,
    /// returns it so that the caller can drop it after unlocking the pool.
    pub(crate) fn free(&mut self, address: usize) -> Option<EmptySlab> {
        let within = address - self.base;
        let (number, slot) = (within / SLAB_SIZE, within % SLAB_SIZE / PAGE_SIZE);
        let free = self
            .slabs
            .get_mut(&number)
            .expect("every page lies in a slab");
        free[slot / 64] |= 1 << (slot % 64);
        self.free += 1;
        let is_empty = *free == ALL_FREE;
        self.with_free.insert(number);
        if !is_empty || self.free < 2 * SLAB_PAGES {
            return None;
        }
        // Nothing may be allocated from the slab while its blocks are being freed.
        self.with_free.remove(&number);
        self.free -= SLAB_PAGES;
        self.emptied += 1;
        Some(EmptySlab {
            file: self.file,
            number,
        })
    }

    /// Forgets an empty slab if its disk blocks were freed. If that failed, makes its pages available again.
    pub(crate) fn blocks_freed(&mut self, number: usize, freed: bool) {
        self.emptied -= 1;
        if freed {
            self.slabs.remove(&number);
        } else {
            self.free += SLAB_PAGES;
            self.with_free.insert(number);
        }
    }

    /// Allocates disk blocks for the lowest slab that has none. Returns its number.
    fn grow(&mut self) -> io::Result<usize> {
        let taken = self.slabs.keys().enumerate();
        let gap = taken
            .take_while(|(position, number)| position == *number)
            .count();
        if gap >= self.slab_count {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        allocate_blocks(self.file, gap * SLAB_SIZE, SLAB_SIZE)?;
        self.slabs.insert(gap, ALL_FREE);
        self.with_free.insert(gap);
        self.free += SLAB_PAGES;
        Ok(gap)
    }
}

const ALL_FREE: [u64; SLAB_PAGES / 64] = [u64::MAX; SLAB_PAGES / 64];

/// Returns the size to map: that of the file system, up to [`size_max`].
fn mapping_size(file: &File) -> io::Result<usize> {
    let size = Space::of(file)?.size;
    match (size as usize).min(size_max()?) / SLAB_SIZE {
        0 | 1 => Err(io::ErrorKind::StorageFull.into()),
        slabs => Ok(slabs * SLAB_SIZE),
    }
}

/// The kernel rarely evicts a page this soon after writing it back, so we normally see an error before the data is
/// lost.
const WRITEBACK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a thread that exits the process with a message when writeback of this file fails, since pages would be lost.
fn watch_writeback(file: File) -> io::Result<()> {
    if cfg!(not(target_os = "linux")) {
        return Ok(());
    }
    let watcher = thread::Builder::new().name("dq-spill".to_owned());
    let watching = watcher.spawn(move || {
        loop {
            thread::sleep(WRITEBACK_POLL_INTERVAL);
            if let Err(error) = check_writeback(&file) {
                let why = format!(
                    "database pages cannot be written to the disk: {error}. Exiting; check the disk\n"
                );
                sigbus::exit_with_message(&[why.as_bytes()]);
            }
        }
    });
    watching.map(drop)
}
