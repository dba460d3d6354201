//! A connection's private WAL, which recognizes the write that completes a commit frame.
//!
//! That write is the last call that is both certain to happen and able to fail the commit: `xSync`
//! depends on `PRAGMA synchronous`, and SQLite ignores the result of an unlock.
//!
//! Rollback mode would be simpler, but `locking_mode=EXCLUSIVE` can be set past the VFS, and then gives stale reads
//! without an error. In WAL mode the VFS can refuse that.

mod storage;

use crate::source::convert;
use crate::{Error, PAGE_SIZE};
use dq_client::internals::pages::Content;
use dq_wire::wal::{self, FRAME_HEADER_SIZE, FRAME_SIZE, Location, WAL_HEADER_SIZE};
use std::collections::BTreeMap;
use std::path::Path;
use storage::{Page, Storage, no_memory};

/// How many frames an idle connection keeps capacity for.
const RETAINED_FRAMES: usize = 1024;

/// A complete commit frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitFrame {
    /// Counted from 1, as in the WAL index.
    pub(crate) number: u32,
    pub(crate) page_count: u32,
}

/// SQLite writes a frame in two calls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Half {
    Header,
    Page,
}

#[derive(Default)]
struct StoredFrame {
    header: [u8; FRAME_HEADER_SIZE],
    /// `None` until it is written, and once a later transaction has committed the same page.
    page: Option<Page>,
}

#[derive(Default)]
pub(crate) struct Wal {
    header: [u8; WAL_HEADER_SIZE],
    frames: Vec<StoredFrame>,
    storage: Storage,
    len: usize,
    /// The latest frame of each page among the first `pruned` frames.
    latest: BTreeMap<u32, usize>,
    pruned: usize,
    /// The number of frames that belong to earlier transactions.
    earlier_frames: u32,
    /// Which half SQLite writes first: the page since 3.55, the header before. A transaction's first
    /// frame tells, because it cannot overwrite another. Later writes do not: a page is rewritten in
    /// place after a cache spill, and frames are reused after a rollback to a savepoint.
    first_half: Option<Half>,
    previous_write: Option<(usize, Half)>,
}

impl Wal {
    /// Creates an empty WAL, given the data directory of the node in this process.
    pub(crate) fn new(node: Option<&Path>) -> Wal {
        Wal {
            storage: Storage::new(node),
            ..Wal::default()
        }
    }

    /// Starts a transaction that appends to `earlier_frames` frames, unless it restarts the WAL.
    pub(crate) fn begin(&mut self, earlier_frames: u32) {
        self.earlier_frames = earlier_frames;
        self.first_half = None;
        self.previous_write = None;
        self.storage.begin();
        self.prune();
    }

    /// Frees the pages that committed transactions have superseded. The WAL cannot restart while a cursor is open, and
    /// a program may commit a million times meanwhile.
    fn prune(&mut self) {
        let committed = self.frames.len().min(self.earlier_frames as usize);
        if committed < self.pruned {
            (self.latest, self.pruned) = (BTreeMap::new(), 0);
        }
        for index in self.pruned..committed {
            let page_number = wal::frame_page_no(&self.frames[index].header);
            if let Some(earlier) = self.latest.insert(page_number, index) {
                self.frames[earlier].page = None;
            }
        }
        self.pruned = committed;
    }

    /// Records that the transaction has taken effect.
    pub(crate) fn committed(&mut self) {
        self.storage.is_committed = true;
    }

    pub(crate) fn earlier_frames(&self) -> u32 {
        self.earlier_frames
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Fills as much of `buffer` as the WAL covers, and returns whether that is all of it.
    pub(crate) fn read(&self, offset: usize, buffer: &mut [u8]) -> Result<bool, Error> {
        static ZEROS: [u8; PAGE_SIZE] = [0; PAGE_SIZE];
        let length = self.len.saturating_sub(offset).min(buffer.len());
        let mut done = 0;
        while done < length {
            let mut spilled;
            let part = match Location::of(offset + done) {
                Location::Header(at) => &self.header[at..],
                Location::FrameHeader(index, at) => match self.frames.get(index) {
                    Some(frame) => &frame.header[at..],
                    None => &ZEROS[at..FRAME_HEADER_SIZE],
                },
                Location::Page(index, at) => {
                    let page = self.frames.get(index).and_then(|it| it.page.as_ref());
                    match page.map_or(Content::Memory(&ZEROS), Page::content) {
                        Content::Memory(page) => &page[at..],
                        content @ Content::Spilled(_) => {
                            spilled = ZEROS;
                            content.read(&mut spilled).map_err(convert)?;
                            &spilled[at..]
                        }
                    }
                }
            };
            let count = part.len().min(length - done);
            buffer[done..done + count].copy_from_slice(&part[..count]);
            done += count;
        }
        Ok(length == buffer.len())
    }

    /// Copies `data` into the WAL.
    fn store(&mut self, mut offset: usize, mut data: &[u8]) -> Result<(), Error> {
        let count = (offset + data.len())
            .saturating_sub(WAL_HEADER_SIZE)
            .div_ceil(FRAME_SIZE);
        if let Some(growth) = count.checked_sub(self.frames.len()) {
            self.frames.try_reserve(growth).map_err(|_| no_memory())?;
            self.frames.resize_with(count, StoredFrame::default);
        }
        while !data.is_empty() {
            let fill = |part: &mut [u8]| {
                let count = part.len().min(data.len());
                part[..count].copy_from_slice(&data[..count]);
                count
            };
            let count = match Location::of(offset) {
                Location::Header(at) => fill(&mut self.header[at..]),
                Location::FrameHeader(index, at) => fill(&mut self.frames[index].header[at..]),
                Location::Page(index, at) => {
                    let part = &data[..data.len().min(PAGE_SIZE - at)];
                    let frame = index.saturating_sub(self.earlier_frames as usize);
                    (self.storage).write(&mut self.frames[index].page, frame, at, part)?;
                    part.len()
                }
            };
            (offset, data) = (offset + count, &data[count..]);
        }
        self.len = self.len.max(offset);
        Ok(())
    }

    /// Stores `data`, and returns the commit frame that it completes, if any.
    pub(crate) fn write(
        &mut self,
        offset: usize,
        data: &[u8],
    ) -> Result<Option<CommitFrame>, Error> {
        self.store(offset, data)?;

        let previous = self.previous_write.take();
        let (index, half) = match (Location::of(offset), data.len()) {
            (Location::Header(_), _) => {
                self.begin(0);
                return Ok(None);
            }
            (Location::FrameHeader(index, 0), FRAME_HEADER_SIZE) => (index, Half::Header),
            (Location::Page(index, 0), PAGE_SIZE) => (index, Half::Page),
            _ => return Ok(None),
        };
        self.previous_write = Some((index, half));
        let first_half = *self.first_half.get_or_insert(half);
        if half == first_half || previous != Some((index, first_half)) {
            return Ok(None);
        }
        Ok(self
            .frame(index)
            .filter(|frame| frame.page_count != 0)
            .map(|frame| CommitFrame {
                number: index as u32 + 1,
                page_count: frame.page_count,
            }))
    }

    /// The final content of each page that the transaction wrote, or `None` if a frame is missing.
    pub(crate) fn pages(&self, commit: CommitFrame) -> Option<BTreeMap<u32, Content<'_>>> {
        let mut pages = BTreeMap::new();
        for index in self.earlier_frames..commit.number {
            let frame = self
                .frame(index as usize)
                .filter(|frame| frame.page_number != 0)?;
            // A spilled page may have been cut off since.
            if frame.page_number <= commit.page_count {
                pages.insert(frame.page_number, frame.page);
            }
        }
        Some(pages)
    }

    pub(crate) fn truncate(&mut self, length: usize) {
        self.len = self.len.min(length);
        let count = self
            .len
            .saturating_sub(WAL_HEADER_SIZE)
            .div_ceil(FRAME_SIZE);
        self.frames.truncate(count);
        self.storage.release();
        self.prune();
    }

    pub(crate) fn clear(&mut self) {
        self.truncate(0);
        self.frames.shrink_to(RETAINED_FRAMES);
    }

    fn frame(&self, index: usize) -> Option<Frame<'_>> {
        let frame = self.frames.get(index)?;
        Some(Frame {
            page: frame.page.as_ref()?.content(),
            page_number: wal::frame_page_no(&frame.header),
            page_count: wal::commit_size(&frame.header),
        })
    }
}

struct Frame<'a> {
    page_number: u32,
    /// Zero except in a commit frame.
    page_count: u32,
    page: Content<'a>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CommitPages;

    fn header(wal: &mut Wal, index: usize, page: u32, page_count: u32) -> Option<CommitFrame> {
        let header = [&page.to_be_bytes()[..], &page_count.to_be_bytes(), &[0; 16]].concat();
        wal.write(WAL_HEADER_SIZE + index * FRAME_SIZE, &header)
            .unwrap()
    }

    fn page(wal: &mut Wal, index: usize, fill: u8) -> Option<CommitFrame> {
        wal.write(
            WAL_HEADER_SIZE + index * FRAME_SIZE + FRAME_HEADER_SIZE,
            &[fill; PAGE_SIZE],
        )
        .unwrap()
    }

    #[test]
    fn spilled_pages_read_like_those_on_the_heap() {
        let [mut heap, mut spilled] = [usize::MAX, 3].map(|heap_frames| {
            let mut wal = Wal::default();
            wal.storage.heap_frames = heap_frames;
            wal
        });
        // Frames are overwritten, and a write straddles two of them.
        let count = 100;
        for wal in [&mut heap, &mut spilled] {
            for index in (0..count).chain((0..count).step_by(7)) {
                header(wal, index, 1 + index as u32, 0);
                page(wal, index, (index + wal.len()) as u8);
            }
            let straddling = WAL_HEADER_SIZE + 10 * FRAME_SIZE - 100;
            wal.write(straddling, &[9; 300]).unwrap();
        }
        assert!(matches!(spilled.frames[3].page, Some(Page::Spilled(..))));
        let content = |wal: &Wal| {
            let mut content = vec![0; wal.len()];
            assert!(wal.read(0, &mut content).unwrap());
            content
        };
        assert!(content(&heap) == content(&spilled));
        let commit = CommitFrame {
            number: count as u32,
            page_count: count as u32,
        };
        let [heap, spilled] = [&heap, &spilled].map(|it| Vec::from_iter(it.pages(commit).unwrap()));
        let mut buffers = (Vec::new(), Vec::new());
        let heap = heap.load(0..heap.len(), &mut buffers.0).unwrap();
        assert!(heap == spilled.load(0..spilled.len(), &mut buffers.1).unwrap());
    }

    #[test]
    fn superseded_pages_are_freed_under_an_open_cursor() {
        let mut wal = Wal::default();
        for index in 0..100 {
            wal.begin(index as u32);
            header(&mut wal, index, 1 + index as u32 % 2, 2);
            page(&mut wal, index, index as u8);
        }
        let kept = wal.frames.iter().filter(|frame| frame.page.is_some());
        assert_eq!(kept.count(), 3);
        let mut frame = [0; FRAME_SIZE];
        assert!(
            wal.read(WAL_HEADER_SIZE + 98 * FRAME_SIZE, &mut frame)
                .unwrap()
        );
        assert_eq!((frame[3], frame[FRAME_SIZE - 1]), (1, 98));
        assert!(
            !wal.read(WAL_HEADER_SIZE + 99 * FRAME_SIZE + 1, &mut frame)
                .unwrap()
        );
    }

    #[test]
    fn commit_waits_for_both_halves_of_a_reused_frame() {
        for first_half in [Half::Header, Half::Page] {
            let frame = |wal: &mut Wal, index, number, page_count, fill| match first_half {
                Half::Header => (
                    header(wal, index, number, page_count),
                    page(wal, index, fill),
                ),
                Half::Page => (
                    page(wal, index, fill),
                    header(wal, index, number, page_count),
                ),
            };
            let mut wal = Wal::default();
            assert_eq!(frame(&mut wal, 0, 2, 0, 1), (None, None));
            assert_eq!(frame(&mut wal, 1, 9, 0, 2), (None, None));
            assert_eq!(frame(&mut wal, 2, 3, 0, 3), (None, None));
            // Two pages are rewritten in place, and a rollback to a savepoint drops the last frame.
            assert_eq!(page(&mut wal, 0, 4), None);
            assert_eq!(page(&mut wal, 2, 5), None);
            let commit = CommitFrame {
                number: 3,
                page_count: 4,
            };
            assert_eq!(frame(&mut wal, 2, 4, 4, 6), (None, Some(commit)));
            let pages = wal.pages(commit).unwrap();
            assert!(
                pages
                    .iter()
                    .map(|(number, page)| (*number, page.in_memory().unwrap()[0]))
                    .eq([(2, 4), (4, 6)])
            );
        }
    }
}
