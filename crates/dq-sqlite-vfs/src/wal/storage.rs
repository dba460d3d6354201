//! The pages of a private WAL: on the heap, or in a temporary file once a transaction has outgrown its share of the memory.
//!
//! The file is mapped, so that a commit can borrow all its pages at once, and the kernel decides which of them stay in memory. It is
//! written with system calls, because a store to a mapping on a full disk would end the process.

use std::fs::{self, File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::{env, io, process};

use nix::libc;

use crate::{Error, PAGE_SIZE, codes};

/// The size of one mapping, in pages.
const REGION_PAGES: usize = 16 * 1024;
const REGION_BYTES: usize = REGION_PAGES * PAGE_SIZE;

/// How many frames of a transaction stay on the heap. A node in the same process needs memory for its backup too.
static HEAP_FRAMES: LazyLock<usize> =
    LazyLock::new(|| dq_client::memory::for_bulk_work() / 2 / PAGE_SIZE);

/// Without a temporary file, as in a container with a read-only root, this many times as much may stay on the heap.
const WITHOUT_FILE: usize = 4;

/// The content of a frame.
pub(super) enum Page {
    Heap(Box<[u8; PAGE_SIZE]>),
    /// The page at this position in a region. Nothing else refers to that position.
    Spilled(Arc<Region>, usize),
}

/// A mapped part of the temporary file.
pub(super) struct Region {
    file: Arc<File>,
    offset: u64,
    start: NonNull<u8>,
}

// SAFETY: the mapping is read-only and belongs to no thread. A page only changes through a mutable borrow of its `Page`.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

/// Allocates the pages of one WAL.
pub(super) struct Storage {
    pub(super) heap_frames: usize,
    /// The last region, and how many of its pages are taken.
    last: Option<(Arc<Region>, usize)>,
}

impl Default for Storage {
    fn default() -> Storage {
        Storage {
            heap_frames: *HEAP_FRAMES,
            last: None,
        }
    }
}

impl Storage {
    /// Returns a page for the frame at this position in its transaction. It holds `data` at `at`, and otherwise zeros.
    pub(super) fn allocate(&mut self, frame: usize, at: usize, data: &[u8]) -> Result<Page, Error> {
        let on_heap = || heap_page().map(Page::Heap).ok_or_else(no_memory);
        let mut page = match (frame >= self.heap_frames).then(|| self.spilled_page()) {
            None => on_heap()?,
            Some(Ok(page)) => page,
            Some(Err(_)) if frame / WITHOUT_FILE < self.heap_frames => on_heap()?,
            Some(Err(error)) => return Err(no_space(error)),
        };
        page.write(at, data)?;
        Ok(page)
    }

    /// Lets go of the file, which is deleted once its pages are dropped.
    pub(super) fn release(&mut self) {
        self.last = None;
    }

    fn spilled_page(&mut self) -> io::Result<Page> {
        let (region, taken) = match self.last.take() {
            Some((region, taken)) if taken < REGION_PAGES => (region, taken),
            Some((full, _)) => (
                Region::map(&full.file, full.offset + REGION_BYTES as u64)?,
                0,
            ),
            None => (Region::map(&Arc::new(temporary_file()?), 0)?, 0),
        };
        self.last = Some((region.clone(), taken + 1));
        Ok(Page::Spilled(region, taken))
    }
}

impl Page {
    pub(super) fn bytes(&self) -> &[u8; PAGE_SIZE] {
        match self {
            Page::Heap(page) => page,
            // SAFETY: the page lies within the mapping and the file, and only changes through `write`.
            Page::Spilled(region, at) => unsafe {
                region.start.add(at * PAGE_SIZE).cast().as_ref()
            },
        }
    }

    /// Replaces the bytes from `at` on with `data`, which must end within the page.
    pub(super) fn write(&mut self, at: usize, data: &[u8]) -> Result<(), Error> {
        assert!(at + data.len() <= PAGE_SIZE);
        match self {
            Page::Heap(page) => page[at..][..data.len()].copy_from_slice(data),
            Page::Spilled(region, index) => {
                let offset = region.offset + (*index * PAGE_SIZE + at) as u64;
                region.file.write_all_at(data, offset).map_err(no_space)?;
            }
        }
        Ok(())
    }
}

impl Region {
    /// Extends the file by a region at `offset`, and maps that.
    fn map(file: &Arc<File>, offset: u64) -> io::Result<Arc<Region>> {
        file.set_len(offset + REGION_BYTES as u64)?;
        let (null, fd) = (std::ptr::null_mut(), file.as_raw_fd());
        let at = libc::off_t::try_from(offset).map_err(io::Error::other)?;
        // SAFETY: a new mapping at an address that the kernel chooses affects no other memory.
        let start = unsafe {
            libc::mmap(
                null,
                REGION_BYTES,
                libc::PROT_READ,
                libc::MAP_SHARED,
                fd,
                at,
            )
        };
        let start = NonNull::new(start).filter(|start| start.as_ptr() != libc::MAP_FAILED);
        let start = start.ok_or_else(io::Error::last_os_error)?;
        // A core dump would include the file, which may be far larger than the memory.
        #[cfg(target_os = "linux")]
        // SAFETY: the mapping was just created, and this advice changes no content.
        unsafe {
            libc::madvise(start.as_ptr(), REGION_BYTES, libc::MADV_DONTDUMP)
        };
        Ok(Arc::new(Region {
            file: file.clone(),
            offset,
            start: start.cast(),
        }))
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: every page of the mapping has been dropped, since each holds a reference.
        unsafe { libc::munmap(self.start.as_ptr().cast(), REGION_BYTES) };
    }
}

/// Allocates a page, without aborting the process if that fails.
fn heap_page() -> Option<Box<[u8; PAGE_SIZE]>> {
    let mut page = Vec::new();
    page.try_reserve_exact(PAGE_SIZE).ok()?;
    page.extend_from_slice(&[0; PAGE_SIZE]);
    page.into_boxed_slice().try_into().ok()
}

/// Returns whether the files of a directory take memory, so that spilling to it would save none.
#[cfg(target_os = "linux")]
fn is_in_memory(directory: &Path) -> bool {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};
    statfs(directory).is_ok_and(|it| it.filesystem_type() == TMPFS_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn is_in_memory(_: &Path) -> bool {
    false
}

/// Creates a nameless file in the first of SQLite's temporary directories that is on a disk.
fn temporary_file() -> io::Result<File> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let create = |directory: PathBuf| loop {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = directory.join(format!("dq-wal.{}.{number}", process::id()));
        let mut options = OpenOptions::new();
        match options
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
        {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            opened => return opened.and_then(|file| fs::remove_file(&path).map(|()| file)),
        }
    };
    let chosen = ["SQLITE_TMPDIR", "TMPDIR"]
        .into_iter()
        .filter_map(env::var_os);
    let directories = chosen.chain(["/var/tmp".into(), "/tmp".into()]);
    (directories.map(PathBuf::from))
        .filter(|directory| !is_in_memory(directory))
        .find_map(|directory| create(directory).ok())
        .ok_or_else(|| io::Error::other("no temporary directory is writable and on a disk"))
}

pub(super) fn no_memory() -> Error {
    Error::new(
        codes::IOERR_NOMEM,
        "the transaction does not fit into memory",
    )
}

fn no_space(error: io::Error) -> Error {
    let message = format!(
        "the transaction exceeds {} MiB, and the rest does not fit into a temporary file: {error}. Set SQLITE_TMPDIR to a \
         directory with room for it",
        (*HEAP_FRAMES * PAGE_SIZE) >> 20
    );
    Error::new(codes::FULL, message)
}
