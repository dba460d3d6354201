//! A node's page file, whose *slots* hold the pages that its checkpoints name.
//!
//! The file has no structure of its own. A slot is in use while a [`Page`] refers to it, and is free otherwise, so whoever
//! needs a slot to stay as it is keeps a version that contains it. No page is ever allocated here by itself: pages are
//! copied in when a version is [stored](PageFile::store). Syncing is left to the caller.
//!
//! Like the [spill file](super::spill), it is mapped read-only and for random access, and the reference counts are in memory. A
//! process can have many, so the low bits of a page's address say which one it is in.
//!
//! Pages can outlive their node, for example in a backup that is still being written. Each mapping therefore holds a shared
//! lock on the file, and whoever opens the file next only appends to it until it is the only holder.
//!
//! Invariants:
//! - Only a slot whose count is 0 is written to or loses its disk blocks, and only under the lock on [`Space`]. The
//!   exception is a [repair], which writes what the slot was meant to hold.
//! - The file is one page longer than its last slot, because SQLite may read slightly past the end of a page.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU8, AtomicU32, AtomicUsize, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard};

use dq_wire::disk::names::DAMAGE_FILE;

use super::damage::Damages;
use super::{PAGE_SIZE, Page, RUN_PAGES, SPILLED, mmap, os, reclaim, sigbus};
pub use direct::SlotReader;

mod direct;
mod repair;

/// Disk blocks are freed in groups of this many slots (256 KiB), which limits the file's fragmentation.
const GROUP_SLOTS: usize = 64;

/// Memory for each slot: its reference count, and its [hint](Mapping::hint).
const STATE_BYTES: usize = size_of::<AtomicU32>() + size_of::<AtomicU8>();

/// Nothing is known about the slot.
const UNKNOWN: u8 = 0;
/// A statement has read it, so reading it again is unlikely to wait for the disk.
const CACHED: u8 = 1;
/// The disk has failed to read it. That can take seconds each time, so only the repair tries again.
const UNREADABLE: u8 = 2;

/// The mappings, indexed by the tag in their pages' addresses. The first two are not used.
static MAPPINGS: [AtomicPtr<Mapping>; PAGE_SIZE] =
    [const { AtomicPtr::new(ptr::null_mut()) }; PAGE_SIZE];

/// The number of slots in use, in all files.
static USED: AtomicUsize = AtomicUsize::new(0);

/// Returns the number of pages in the page files of this process.
pub(crate) fn used_slots() -> usize {
    USED.load(Ordering::Relaxed)
}

/// A file that holds pages durably. Clones refer to the same mapping.
#[derive(Clone, Debug)]
pub struct PageFile(Arc<Handle>);

/// Keeps a mapping alive, as each of its used slots does.
#[derive(Debug)]
struct Handle {
    tag: usize,
    space: Mutex<Space>,
}

/// What a writer knows about the file.
#[derive(Debug)]
struct Space {
    /// The number of slots in the file.
    slots: usize,
    /// Somebody else may still be reading the slots below this one.
    shared_below: usize,
    /// No slot between `shared_below` and this one was free when it was last looked at.
    cursor: usize,
    /// For each group of slots, whether it is known to have no disk blocks.
    is_hole: Vec<bool>,
    /// A free slot may still have its content.
    is_unerased: bool,
    is_writable: bool,
}

/// A mapped file, and the state of its slots.
pub(crate) struct Mapping {
    file: File,
    path: PathBuf,
    base: usize,
    /// The number of slots that are mapped, which may lie beyond the end of the file.
    capacity: usize,
    /// The address of the reference counts, which are followed by the hints.
    states: usize,
    /// The number of used slots, plus one for the handle.
    users: AtomicUsize,
    /// The lowest slot that has been freed since a writer last looked.
    lowest_freed: AtomicUsize,
    /// Whether there may be disk blocks to free.
    is_untrimmed: AtomicBool,
    pub(crate) damages: Damages,
}

impl PageFile {
    /// Opens an existing file for storing versions. All its slots count as free until they are
    /// [loaded](PageFile::load), so load them before storing or trimming.
    ///
    /// If a read error ends the process, that leaves the [`DAMAGE_FILE`] in the same directory.
    ///
    /// # Errors
    /// The file cannot be opened, locked or mapped.
    pub fn open(path: &Path) -> io::Result<PageFile> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        PageFile::map(file, path, true)
    }

    /// Opens a file that is never changed through this handle.
    ///
    /// # Errors
    /// The file cannot be opened, locked or mapped.
    pub fn open_to_read(path: &Path) -> io::Result<PageFile> {
        PageFile::map(File::open(path)?, path, false)
    }

    fn map(file: File, path: &Path, is_writable: bool) -> io::Result<PageFile> {
        file.lock_shared()?;
        let pages = file.metadata()?.len() as usize / PAGE_SIZE;
        sigbus::install_handler()?;
        os::advise_random(&file);
        let least = pages.max(1) * PAGE_SIZE;
        // The mapping cannot move, and the file system may be enlarged.
        let mut wanted = if is_writable { os::size_max()? } else { 0 };
        let (base, size, states) = loop {
            let (base, size) = os::map_up_to(&file, least, wanted)?;
            // The states count against `RLIMIT_DATA` and strict overcommit. They take at most an eighth of what is left.
            let bytes = (size / PAGE_SIZE * STATE_BYTES).next_multiple_of(mmap::kernel_page_size());
            let reserved = if size > least { 8 * bytes } else { bytes };
            match os::map(None, reserved) {
                Ok(states) => {
                    if reserved > bytes {
                        os::unmap(states + bytes, reserved - bytes);
                    }
                    break (base, size, states);
                }
                Err(error) => {
                    os::unmap(base, size);
                    if error.kind() != io::ErrorKind::OutOfMemory || size <= least {
                        return Err(error);
                    }
                    wanted = size / os::SIZE_STEP / 2 * os::SIZE_STEP;
                }
            }
        };
        let capacity = size / PAGE_SIZE;
        let marker = is_writable.then(|| path.with_file_name(DAMAGE_FILE));
        sigbus::watch(base, size, path, marker.as_deref());
        let mapping = Box::into_raw(Box::new(Mapping {
            file,
            path: path.to_owned(),
            base,
            capacity,
            states,
            users: AtomicUsize::new(1),
            lowest_freed: AtomicUsize::new(usize::MAX),
            is_untrimmed: AtomicBool::new(true),
            damages: Damages::default(),
        }));
        let takes = |entry: &AtomicPtr<Mapping>| {
            let (success, failure) = (Ordering::AcqRel, Ordering::Relaxed);
            (entry.compare_exchange(ptr::null_mut(), mapping, success, failure)).is_ok()
        };
        let Some(tag) = (SPILLED + 1..PAGE_SIZE).find(|tag| takes(&MAPPINGS[*tag])) else {
            // SAFETY: it was boxed above, and has not been shared.
            drop(unsafe { Box::from_raw(mapping) });
            return Err(io::Error::other("too many page files are open"));
        };
        let slots = pages.saturating_sub(1);
        let space = Mutex::new(Space {
            slots,
            shared_below: slots,
            cursor: slots,
            is_hole: Vec::new(),
            is_unerased: false,
            is_writable,
        });
        Ok(PageFile(Arc::new(Handle { tag, space })))
    }

    /// Returns whether the path by which the file was opened still leads to it.
    ///
    /// # Errors
    /// The path cannot be examined.
    pub fn is_linked(&self) -> io::Result<bool> {
        let opened = self.mapping().file.metadata()?;
        match self.mapping().path.metadata() {
            Ok(named) => Ok((named.dev(), named.ino()) == (opened.dev(), opened.ino())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns whether both are clones of one handle.
    pub fn is_same(&self, other: &PageFile) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns whether no version has a page here.
    pub fn is_unused(&self) -> bool {
        self.mapping().users.load(Ordering::Relaxed) == 1
    }

    /// Waits for a write in progress, and makes later ones fail. The pages stay readable.
    pub fn close(&self) {
        self.space().is_writable = false;
        self.set_repairer(None);
    }

    /// Drops something that holds stored versions, and has returned their disk space by the time it returns.
    pub fn discard<T>(&self, versions: T) {
        reclaim::free_here(versions);
        self.trim();
    }

    /// Returns the disk space of free slots to the file system. A failure is ignored, since the slots are reused anyway.
    pub fn trim(&self) {
        let (mapping, mut space) = (self.mapping(), self.space());
        if !space.is_writable
            || mapping.claim(&mut space).is_err()
            || !mapping.is_untrimmed.swap(false, Ordering::Acquire)
        {
            return;
        }
        space.is_unerased = true;
        let mut own = space.shared_below..space.slots;
        let last_used = own.rfind(|slot| !mapping.is_free(*slot));
        let end = last_used.map_or(space.shared_below, |slot| slot + 1);
        if end < space.slots && mapping.resize(end).is_ok() {
            (space.slots, space.cursor) = (end, space.cursor.min(end));
        }
        let groups = space.shared_below.div_ceil(GROUP_SLOTS)..space.slots / GROUP_SLOTS;
        space.is_hole.resize(groups.end, false);
        let slots_of = |group: usize| group * GROUP_SLOTS..(group + 1) * GROUP_SLOTS;
        let is_empty = |group: &usize| slots_of(*group).all(|slot| mapping.is_free(slot));
        let emptied = Vec::from_iter(groups.filter(|it| !space.is_hole[*it]).filter(is_empty));
        for run in emptied.chunk_by(|one, next| one + 1 == *next) {
            let bytes = GROUP_SLOTS * PAGE_SIZE;
            os::punch_hole(&mapping.file, run[0] * bytes, run.len() * bytes);
            space.is_hole[run[0]..][..run.len()].fill(true);
        }
    }

    /// Drops the content of the free slots that [`PageFile::trim`] has left, because their groups are partly in use.
    pub fn erase_free_slots(&self) {
        let (mapping, mut space) = (self.mapping(), self.space());
        if !space.is_writable || !std::mem::take(&mut space.is_unerased) {
            return;
        }
        let free = (space.shared_below..space.slots).filter(|slot| mapping.is_free(*slot));
        for run in Vec::from_iter(free).chunk_by(|one, next| one + 1 == *next) {
            os::punch_hole(&mapping.file, run[0] * PAGE_SIZE, run.len() * PAGE_SIZE);
        }
    }

    /// Returns the page in a slot, or `None` if the file is too short for it.
    pub(crate) fn page_at(&self, slot: u32) -> Option<Page> {
        // The lock keeps a writer from taking the slot for a free one.
        let space = self.space();
        ((slot as usize) < space.slots).then(|| self.refer_to(slot as usize))
    }

    /// Returns the slot of a page, if it is in this file.
    pub(crate) fn slot_of(&self, page: &Page) -> Option<u32> {
        (page.tag() == self.0.tag).then(|| self.mapping().slot_of(page) as u32)
    }

    /// Copies pages to the lowest free slots. `admit` gets those slots first, and may refuse.
    pub(crate) fn write(
        &self,
        contents: &[[u8; PAGE_SIZE]],
        admit: &mut dyn FnMut(&[u32]) -> io::Result<()>,
    ) -> io::Result<Vec<Page>> {
        let pages = self.allocate(contents.len())?;
        let mapping = self.mapping();
        let slots = Vec::from_iter(pages.iter().map(|page| mapping.slot_of(page) as u32));
        admit(&slots)?;
        let _space = self.writable_space()?;
        let (runs, mut rest) = (slots.chunk_by(|one, next| one + 1 == *next), contents);
        for run in runs.flat_map(|run| run.chunks(RUN_PAGES)) {
            let offset = offset_of(run[0]);
            (mapping.file).write_all_at(rest[..run.len()].as_flattened(), offset)?;
            rest = &rest[run.len()..];
        }
        Ok(pages)
    }

    /// Returns pages without content.
    fn allocate(&self, count: usize) -> io::Result<Vec<Page>> {
        let (mapping, mut space) = (self.mapping(), self.writable_space()?);
        mapping.claim(&mut space)?;
        let freed = mapping.lowest_freed.swap(usize::MAX, Ordering::Acquire);
        space.cursor = space.cursor.min(freed).max(space.shared_below);
        let usable = space.cursor..mapping.capacity - 1;
        let slots = Vec::from_iter(usable.filter(|slot| mapping.is_free(*slot)).take(count));
        if slots.len() < count {
            let limit = (mapping.capacity * PAGE_SIZE) >> 20;
            let why = format!("the page file has reached its limit of {limit} MiB");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
        }
        let end = slots.last().map_or(space.cursor, |last| last + 1);
        if end > space.slots {
            mapping.resize(end)?;
            space.slots = end;
        }
        space.cursor = end;
        let mut damages = mapping.damages.lock();
        let take = |slot: usize| {
            if let Some(is_hole) = space.is_hole.get_mut(slot / GROUP_SLOTS) {
                *is_hole = false;
            }
            mapping.hint(slot).store(UNKNOWN, Ordering::Relaxed);
            damages.slots.remove(&(slot as u32));
            self.refer_to(slot)
        };
        Ok(slots.into_iter().map(take).collect())
    }

    fn refer_to(&self, slot: usize) -> Page {
        let mapping = self.mapping();
        if mapping.count(slot).fetch_add(1, Ordering::Relaxed) == 0 {
            mapping.users.fetch_add(1, Ordering::Relaxed);
            USED.fetch_add(1, Ordering::Relaxed);
        }
        let address = (mapping.base + slot * PAGE_SIZE + self.0.tag) as *mut u8;
        Page(NonNull::new(address).expect("no mapping begins at 0"))
    }

    fn mapping(&self) -> &Mapping {
        // SAFETY: the handle is one of its users.
        unsafe { mapping(self.0.tag) }
    }

    fn space(&self) -> MutexGuard<'_, Space> {
        // The counts say which slots are free, so a panic leaves nothing here that could cause a wrong write.
        dq_os::lock(&self.0.space)
    }

    fn writable_space(&self) -> io::Result<MutexGuard<'_, Space>> {
        let space = Some(self.space()).filter(|space| space.is_writable);
        space.ok_or_else(|| io::Error::other("the page file is closed"))
    }
}

fn offset_of(slot: u32) -> u64 {
    u64::from(slot) * PAGE_SIZE as u64
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SAFETY: the handle is a user, and this is its end.
        unsafe { leave(self.tag) };
    }
}

/// Returns the mapping with this tag.
///
/// # Safety
/// The caller is one of its users for as long as it uses the result.
pub(crate) unsafe fn mapping<'a>(tag: usize) -> &'a Mapping {
    // SAFETY: a mapping stays in the table while it has a user.
    unsafe { &*MAPPINGS[tag].load(Ordering::Acquire) }
}

/// Frees the slot of a page whose count has reached 0.
///
/// # Safety
/// The page is in a page file, and is not used afterwards.
pub(crate) unsafe fn free(page: &Page) {
    // SAFETY: the slot counts as a user until `leave`, even if a writer has taken it again by now.
    let mapping = unsafe { mapping(page.tag()) };
    (mapping.lowest_freed).fetch_min(mapping.slot_of(page), Ordering::Release);
    mapping.is_untrimmed.store(true, Ordering::Release);
    USED.fetch_sub(1, Ordering::Relaxed);
    // SAFETY: as above.
    unsafe { leave(page.tag()) };
}

/// Removes a user of a mapping, and with the last one the mapping.
///
/// # Safety
/// The caller was that user.
unsafe fn leave(tag: usize) {
    // SAFETY: guaranteed by the caller.
    let users = &unsafe { mapping(tag) }.users;
    if users.fetch_sub(1, Ordering::Release) == 1 {
        fence(Ordering::Acquire);
        let unused = MAPPINGS[tag].swap(ptr::null_mut(), Ordering::AcqRel);
        // SAFETY: it was boxed by `PageFile::map`, and has no user left. Closing a deleted file frees its blocks, which is
        // slow.
        reclaim::free(unsafe { Box::from_raw(unused) });
    }
}

impl Mapping {
    pub(crate) fn slot_of(&self, page: &Page) -> usize {
        (page.address().addr().get() - self.base) / PAGE_SIZE
    }

    pub(crate) fn count(&self, slot: usize) -> &AtomicU32 {
        debug_assert!(slot < self.capacity);
        // SAFETY: every slot has an aligned count, which is mapped as long as `self` exists.
        unsafe { &*(self.states as *const AtomicU32).add(slot) }
    }

    /// Returns what is known about reading a slot. It says nothing about the content.
    fn hint(&self, slot: usize) -> &AtomicU8 {
        debug_assert!(slot < self.capacity);
        let hints = self.states + self.capacity * size_of::<AtomicU32>();
        // SAFETY: as for the counts.
        unsafe { &*(hints as *const AtomicU8).add(slot) }
    }

    pub(super) fn was_cached(&self, slot: usize) -> bool {
        self.hint(slot).load(Ordering::Relaxed) == CACHED
    }

    pub(super) fn place_of(&self, slot: usize) -> (&File, u64) {
        (&self.file, offset_of(slot as u32))
    }

    /// Returns the content of a slot that the caller keeps in use, unless the disk cannot read it.
    pub(super) fn read(&self, slot: usize, is_used: bool) -> Option<&[u8; PAGE_SIZE]> {
        let (hint, address) = (self.hint(slot), (self.base + slot * PAGE_SIZE) as *const u8);
        let known = hint.load(Ordering::Relaxed);
        // SAFETY: the slot is mapped.
        if known == UNREADABLE || !unsafe { sigbus::touch(address) } && !self.retry(slot, address) {
            return None;
        }
        // Threads that only load the hint can share its cache line.
        if is_used && known != CACHED {
            hint.store(CACHED, Ordering::Relaxed);
        }
        // SAFETY: the slot is mapped, and is not reused while it is in use.
        Some(unsafe { &*address.cast() })
    }

    /// Returns whether a slot that has faulted can be read after all. It may only share a folio with a bad sector, since
    /// another program has read the file.
    #[cold]
    fn retry(&self, slot: usize, address: *const u8) -> bool {
        let mut reader = SlotReader::new(&self.file, &self.path);
        let is_readable = reader.read(slot as u32, 1).is_ok() && {
            os::drop_folio(&self.file, offset_of(slot as u32));
            // SAFETY: the slot is mapped.
            unsafe { sigbus::touch(address) }
        };
        if !is_readable {
            self.hint(slot).store(UNREADABLE, Ordering::Relaxed);
        }
        is_readable
    }

    fn is_free(&self, slot: usize) -> bool {
        self.count(slot).load(Ordering::Acquire) == 0
    }

    fn resize(&self, slots: usize) -> io::Result<()> {
        self.file.set_len(((slots + 1) * PAGE_SIZE) as u64)
    }

    /// Makes all free slots available, if no other mapping of the file is left.
    fn claim(&self, space: &mut Space) -> io::Result<()> {
        if space.shared_below == 0 {
            return Ok(());
        }
        if self.file.try_lock().is_ok() {
            (space.shared_below, space.cursor) = (0, 0);
            self.is_untrimmed.store(true, Ordering::Relaxed);
        }
        // Even an attempt that fails gives the shared lock up.
        self.file.lock_shared()
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        sigbus::forget(self.base);
        os::unmap(self.base, self.capacity * PAGE_SIZE);
        os::unmap(self.states, self.capacity * STATE_BYTES);
    }
}
