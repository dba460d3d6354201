//! The pages of a private WAL: on the heap, or in a spill file once a transaction has outgrown its share of the memory.
//!
//! What no file takes, as in a container with a read-only root or on a full disk, *overflows* to the heap again.

use std::io;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use dq_client::internals::pages::Content;
use dq_os::memory;
use dq_os::spill::{Block, Home, Spill};

use crate::source::convert;
use crate::{Error, PAGE_SIZE, codes};

/// How many frames of a transaction stay on the heap. A node in the same process needs memory for its backup too.
static HEAP_FRAMES: LazyLock<usize> = LazyLock::new(|| memory::for_bulk_work() / 2 / PAGE_SIZE);

/// After this many frames, the space that stays free for the commit is raised.
const RESERVE_STEP: usize = 1024;

static MEMORY: LazyLock<Option<u64>> = LazyLock::new(|| memory::allowed(Path::new("/")));

/// The number of pages that have overflowed. The transactions of a process share one limit, as they share its memory.
static OVERFLOWED: AtomicUsize = AtomicUsize::new(0);

/// Returns how many bytes of pages may be on the heap if no file takes them.
fn heap_max(memory: u64, has_node: bool) -> u64 {
    // The program and the commit need some memory, and each frame has its bookkeeping. A node also gets a copy of every page.
    let left = if has_node {
        memory.saturating_sub(40 << 20) / 2
    } else {
        (memory - memory / 16).saturating_sub(32 << 20)
    };
    left.max(16 << 20)
}

/// The content of a frame.
pub(super) enum Page {
    Heap(Box<[u8; PAGE_SIZE]>),
    Spilled(Block),
    Overflowed(Overflowed),
}

/// A page that counts towards [`OVERFLOWED`].
pub(super) struct Overflowed(Box<[u8; PAGE_SIZE]>);

impl Overflowed {
    fn new(page: Box<[u8; PAGE_SIZE]>) -> Overflowed {
        OVERFLOWED.fetch_add(1, Relaxed);
        Overflowed(page)
    }
}

impl Drop for Overflowed {
    fn drop(&mut self) {
        OVERFLOWED.fetch_sub(1, Relaxed);
    }
}

/// Allocates the pages of one WAL.
pub(super) struct Storage {
    pub(super) heap_frames: usize,
    /// See [`heap_max`].
    heap_max: u64,
    /// The transaction has taken effect. SQLite may still pad the WAL, and it is too late to refuse that.
    pub(super) is_committed: bool,
    spill: Spill,
}

impl Default for Storage {
    fn default() -> Storage {
        Storage::new(None)
    }
}

impl Storage {
    /// Creates the storage of a connection, given the data directory of the node in its process.
    pub(super) fn new(node: Option<&Path>) -> Storage {
        let heap_max = MEMORY.map_or(u64::MAX, |memory| heap_max(memory, node.is_some()));
        let home = node.map(|directory| Home {
            directory: directory.to_owned(),
            free_min: 1,
            // A separate temporary disk leaves the node all its room, which the commit may need.
            is_first: false,
        });
        Storage {
            heap_frames: *HEAP_FRAMES,
            heap_max,
            is_committed: false,
            spill: Spill::new("dq-wal", home),
        }
    }

    /// Writes `data` at `at` into the page of the frame at this position in its transaction. A new page has zeros elsewhere.
    pub(super) fn write(
        &mut self,
        slot: &mut Option<Page>,
        frame: usize,
        at: usize,
        data: &[u8],
    ) -> Result<(), Error> {
        if let Some(Page::Heap(page) | Page::Overflowed(Overflowed(page))) = slot {
            page[at..][..data.len()].copy_from_slice(data);
            return Ok(());
        }
        let mut merged;
        let whole = match <&[u8; PAGE_SIZE]>::try_from(data) {
            Ok(whole) => whole,
            Err(_) => {
                merged = [0; PAGE_SIZE];
                if let Some(page) = slot {
                    page.content().read(&mut merged).map_err(convert)?;
                }
                merged[at..][..data.len()].copy_from_slice(data);
                &merged
            }
        };
        if let Some(Page::Spilled(block)) = slot
            && block.overwrite(whole).is_ok()
        {
            return Ok(());
        }
        *slot = Some(self.allocate(frame, whole)?);
        Ok(())
    }

    fn allocate(&mut self, frame: usize, content: &[u8; PAGE_SIZE]) -> Result<Page, Error> {
        if frame < self.heap_frames || self.is_committed {
            return on_heap(content).map(Page::Heap);
        }
        if self.spill.file_size().is_none() || frame.is_multiple_of(RESERVE_STEP) {
            // A transaction that would fit on the heap must not take the room that the node needs for its log and its pages.
            let size = ((frame + RESERVE_STEP) * PAGE_SIZE) as u64;
            self.spill
                .keep_free(2 * size.min(MEMORY.map_or(512 << 20, |_| self.heap_max)));
        }
        let error = match self.spill.append(content) {
            Ok(block) => return Ok(Page::Spilled(block)),
            Err(error) => error,
        };
        let on_heap_already = (self.heap_frames + OVERFLOWED.load(Relaxed)) * PAGE_SIZE;
        if on_heap_already as u64 >= self.heap_max {
            return Err(no_space(self.heap_max, &error));
        }
        Ok(Page::Overflowed(Overflowed::new(on_heap(content)?)))
    }

    /// Starts a transaction. Under an open cursor, it goes on in the file of the one before, if that has one.
    pub(super) fn begin(&mut self) {
        self.is_committed = false;
        if self.spill.file_size().is_none() {
            self.release();
        }
    }

    /// Lets go of the file, which is deleted once its pages are dropped. A directory that was full is tried again.
    pub(super) fn release(&mut self) {
        self.spill.release();
    }
}

impl Page {
    pub(super) fn content(&self) -> Content<'_> {
        match self {
            Page::Heap(page) | Page::Overflowed(Overflowed(page)) => Content::Memory(page),
            Page::Spilled(block) => Content::Spilled(block),
        }
    }
}

/// Copies a page, without aborting the process if there is no memory for it.
fn on_heap(content: &[u8; PAGE_SIZE]) -> Result<Box<[u8; PAGE_SIZE]>, Error> {
    let mut page = Vec::new();
    page.try_reserve_exact(PAGE_SIZE).map_err(|_| no_memory())?;
    page.extend_from_slice(content);
    page.into_boxed_slice().try_into().map_err(|_| no_memory())
}

pub(super) fn no_memory() -> Error {
    Error::new(
        codes::IOERR_NOMEM,
        "the transaction does not fit into memory",
    )
}

fn no_space(heap_max: u64, error: &io::Error) -> Error {
    let message = format!(
        "this process's open transactions exceed the {} MiB that they may keep in memory, and no temporary file takes the \
         rest ({error}). Set SQLITE_TMPDIR to a directory on a disk with room for it, or commit less at a time",
        heap_max >> 20
    );
    Error::new(codes::FULL, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heap_takes_most_of_the_memory_unless_a_node_needs_a_copy() {
        let limits = |mib: u64| [false, true].map(|has_node| heap_max(mib << 20, has_node) >> 20);
        assert_eq!(
            [32, 256, 1024].map(limits),
            [[16, 16], [208, 108], [928, 492]]
        );
    }
}
