//! The spill file: pages beyond the memory limit spill to an unlinked, memory-mapped file.
//!
//! ```text
//!  address space, as large as the file system      counts, in ordinary memory
//! +------------+------------+--- ~ ---+           +---+---+---+- ~ -+
//! | slab 0     | slab 1     |  holes  |           | 4 bytes a page  |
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
//! The kernel writes dirty pages back asynchronously. If writeback fails, it still marks them clean, and after eviction
//! they read as zeros or as their old content. Normally only a sync reports this, but neither the spill file nor
//! SQLite's temporary files are ever synced. [`check_writeback`] polls for the error instead.
//!
//! Anonymous memory is used first, because the kernel writes a dirty mapped page to disk within seconds, even when memory
//! is plentiful.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU32;
use std::thread;
use std::time::Duration;

use super::{PAGE_SIZE, mmap, slab};

/// Disk blocks are allocated and freed in units of this many bytes.
pub(super) const SLAB_SIZE: usize = 1 << 20;
const SLAB_PAGES: usize = SLAB_SIZE / PAGE_SIZE;

/// Maximum size of the file. Every Linux file system supports it.
const SIZE_MAX: u64 = 1 << 40;

static MAPPING: OnceLock<Mapping> = OnceLock::new();

/// The address range of the file.
struct Mapping {
    file: &'static File,
    base: usize,
    size: usize,
    counts: usize,
}

/// Returns the reference count of a page, if the page is in the file.
pub(crate) fn count<'a>(page: NonNull<u8>) -> Option<&'a AtomicU32> {
    let mapping = MAPPING.get()?;
    let within = mapping.offset_of(page.as_ptr() as usize)?;
    let count = mapping.counts + within / PAGE_SIZE * size_of::<AtomicU32>();
    // SAFETY: counts are mapped for every page of the file, aligned, and never unmapped.
    Some(unsafe { &*(count as *const AtomicU32) })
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

/// Writes the content of `count` neighbouring pages of the file, beginning with `first`.
///
/// # Errors
/// The disk is full or has failed.
///
/// # Safety
/// Nothing refers to the content of these pages, and `source` is valid for reads of their size.
pub(crate) unsafe fn write(first: NonNull<u8>, source: *const u8, count: usize) -> io::Result<()> {
    let mapping = MAPPING.get().expect("the pages are in the file");
    let (offset, size) = (first.addr().get() - mapping.base, count * PAGE_SIZE);
    let mut done = 0;
    while done < size {
        let at = (offset + done) as libc::off_t;
        // SAFETY: guaranteed by the caller. The source may be uninitialised, so it cannot be passed as a slice.
        let written = unsafe {
            libc::pwrite(
                mapping.file.as_raw_fd(),
                source.add(done).cast(),
                size - done,
                at,
            )
        };
        match usize::try_from(written).map_err(|_| io::Error::last_os_error()) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => done += written,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl Mapping {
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
        let file = create_unlinked(directory)?;
        let wanted = mapping_size(&file)?;
        file.set_len(wanted as u64)?;
        allocate_blocks(&file, 0, SLAB_SIZE)?;
        mmap::install_sigbus_handler()?;
        let (base, size) = map_up_to(&file, 2 * SLAB_SIZE, wanted)?;
        let counts_size = size / PAGE_SIZE * size_of::<AtomicU32>();
        let counts = map(None, counts_size).inspect_err(|_| unmap(base, size))?;
        let watched = file.try_clone().and_then(watch_writeback);
        watched.inspect_err(|_| {
            unmap(base, size);
            unmap(counts, counts_size);
        })?;
        let file: &File = Box::leak(Box::new(file));
        let known = MAPPING.set(Mapping {
            file,
            base,
            size,
            counts,
        });
        assert!(known.is_ok(), "a process has one spill file");
        let mut pages = SpillFile {
            file,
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

/// Creates a file and unlinks it.
fn create_unlinked(directory: &Path) -> io::Result<File> {
    // If the process dies before the unlink, the next start removes files with this prefix.
    let path = directory.join(format!("tmp-pages-{}", std::process::id()));
    // Others may be able to write to the directory, so never follow a link of that name.
    let _ = std::fs::remove_file(&path);
    let file = OpenOptions::new()
        .mode(0o600)
        .read(true)
        .write(true)
        .create_new(true)
        .open(&path)?;
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(file),
    }
}

/// Returns the size to map: that of the file system, up to [`size_max`].
fn mapping_size(file: &File) -> io::Result<usize> {
    let (size, _) = file_system_space(file)?;
    match (size as usize).min(size_max()?) / SLAB_SIZE {
        0 | 1 => Err(io::ErrorKind::StorageFull.into()),
        slabs => Ok(slabs * SLAB_SIZE),
    }
}

/// Returns the largest size of a file of pages: [`SIZE_MAX`], or `RLIMIT_FSIZE` if that is less.
pub(super) fn size_max() -> io::Result<usize> {
    // SAFETY: both fields are integers, for which zero is valid.
    let mut limit: libc::rlimit = unsafe { std::mem::zeroed() };
    // SAFETY: `limit` is valid for a write.
    if unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &mut limit) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // Writing beyond the limit would kill the process with SIGXFSZ.
    Ok(limit.rlim_cur.min(SIZE_MAX) as usize / SLAB_SIZE * SLAB_SIZE)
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
                size = size / SLAB_SIZE / 2 * SLAB_SIZE;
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
pub(crate) fn map(file: Option<&File>, size: usize) -> io::Result<usize> {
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

/// Returns the total size of the file system that holds `file`, and the space available to unprivileged processes, in
/// bytes.
pub(crate) fn file_system_space(file: &File) -> io::Result<(u64, u64)> {
    // SAFETY: the descriptor is open, and `found` is valid for a write.
    space(|found| unsafe { libc::fstatvfs(file.as_raw_fd(), found) })
}

/// Like [`file_system_space`], but needs no file descriptor, of which the process may have run out.
pub(crate) fn file_system_space_at(path: &Path) -> io::Result<(u64, u64)> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    // SAFETY: the path is NUL-terminated, and `found` is valid for a write.
    space(|found| unsafe { libc::statvfs(path.as_ptr(), found) })
}

fn space(stat: impl FnOnce(&mut libc::statvfs) -> libc::c_int) -> io::Result<(u64, u64)> {
    /// The types of the block counts vary between platforms.
    fn bytes(blocks: impl Into<u64>, size: impl Into<u64>) -> u64 {
        blocks.into().saturating_mul(size.into())
    }
    // SAFETY: all fields are integers, for which zero is valid.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    match stat(&mut found) {
        0 => Ok((
            bytes(found.f_blocks, found.f_frsize),
            bytes(found.f_bavail, found.f_frsize),
        )),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Preallocates disk blocks for an unwritten range of a file, even on file systems without `fallocate`.
#[cfg(not(target_os = "macos"))]
fn allocate_blocks(file: &File, offset: usize, size: usize) -> io::Result<()> {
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
fn allocate_blocks(file: &File, offset: usize, size: usize) -> io::Result<()> {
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

/// The kernel rarely evicts a page this soon after writing it back, so we normally see an error before the data is
/// lost.
const WRITEBACK_POLL_INTERVAL: Duration = Duration::from_millis(200);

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

/// Starts a thread that exits the process with a message when writeback of this file fails, since pages would be lost.
fn watch_writeback(file: File) -> io::Result<()> {
    if cfg!(not(target_os = "linux")) {
        return Ok(());
    }
    let watcher = thread::Builder::new().name("dq-pages".to_owned());
    let watching = watcher.spawn(move || {
        loop {
            thread::sleep(WRITEBACK_POLL_INTERVAL);
            if let Err(error) = check_writeback(&file) {
                let why = format!(
                    "database pages cannot be written to the disk: {error}. Exiting; check the disk\n"
                );
                mmap::exit_with_message(&[why.as_bytes()]);
            }
        }
    });
    watching.map(drop)
}
