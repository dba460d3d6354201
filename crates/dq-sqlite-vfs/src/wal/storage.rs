//! The pages of a private WAL: on the heap, or in a spill file once a transaction has outgrown its share of the memory.

use std::io;
use std::sync::LazyLock;

use dq_client::pages::Content;
use dq_client::spill::{Block, Spill};

use crate::source::convert;
use crate::{Error, PAGE_SIZE, codes};

/// How many frames of a transaction stay on the heap. A node in the same process needs memory for its backup too.
static HEAP_FRAMES: LazyLock<usize> =
    LazyLock::new(|| dq_client::memory::for_bulk_work() / 2 / PAGE_SIZE);

/// Without a temporary file, as in a container with a read-only root, this many times as much may stay on the heap.
const WITHOUT_FILE: usize = 4;

/// The content of a frame.
pub(super) enum Page {
    Heap(Box<[u8; PAGE_SIZE]>),
    Spilled(Block),
}

/// Allocates the pages of one WAL.
pub(super) struct Storage {
    pub(super) heap_frames: usize,
    /// The transaction has taken effect. SQLite may still pad the WAL, and it is too late to refuse that.
    pub(super) is_committed: bool,
    spill: Spill,
}

impl Default for Storage {
    fn default() -> Storage {
        Storage {
            heap_frames: *HEAP_FRAMES,
            is_committed: false,
            spill: Spill::new("dq-wal"),
        }
    }
}

impl Storage {
    /// Writes `data` at `at` into the page of the frame at this position in its transaction. A new page has zeros elsewhere.
    pub(super) fn write(
        &mut self,
        slot: &mut Option<Page>,
        frame: usize,
        at: usize,
        data: &[u8],
    ) -> Result<(), Error> {
        if let Some(Page::Heap(page)) = slot {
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
        match self.spill.append(content) {
            Ok(block) => Ok(Page::Spilled(block)),
            Err(_) if frame / WITHOUT_FILE < self.heap_frames => on_heap(content).map(Page::Heap),
            Err(error) => Err(no_space(&error)),
        }
    }

    /// Lets go of the file, which is deleted once its pages are dropped.
    pub(super) fn release(&mut self) {
        self.spill.release();
    }
}

impl Page {
    pub(super) fn content(&self) -> Content<'_> {
        match self {
            Page::Heap(page) => Content::Memory(page),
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

fn no_space(error: &io::Error) -> Error {
    let message = format!(
        "the transaction exceeds {} MiB, and the rest does not fit into a temporary file: {error}. Set SQLITE_TMPDIR to a \
         directory with room for it",
        (*HEAP_FRAMES * PAGE_SIZE) >> 20
    );
    Error::new(codes::FULL, message)
}
