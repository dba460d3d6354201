//! A connection's private WAL: in-memory frames, each with a header and a shared page.
//!
//! SQLite appends frames as it writes a transaction. Up to release 3.54 it writes the header before the page, and later
//! releases write it after; either order works here. SQLite also overwrites a frame's data if it spills a page twice
//! (the header follows at commit), and reuses frame numbers after ROLLBACK TO. A transaction's changes are therefore
//! only known after it commits, from its last frame number and the database size.
//!
//! ```text
//! WAL file:  32 bytes | frame 1: 24 bytes, page | frame 2: 24 bytes, page | ..
//!                        frames 1..=retired: without pages; SQLite reads the main file instead
//!                        up to published: earlier commits of this connection
//!                        later frames: the transaction that is being written
//! ```
//!
//! Invariants:
//! - `retired <= published <= frames.len()`.
//! - A page in a write set is never modified: every write creates a new page.
//! - While the write lock is free, `frames.len() == published`.

pub(crate) use dq_wire::wal::{FRAME_HEADER_SIZE, WAL_HEADER_SIZE, commit_size, frame_page_no};
use dq_wire::wal::{FRAME_SIZE, Location};

use crate::pages::reclaim;
use crate::pages::slab::bulk_pages;
use crate::{PAGE_SIZE, Page, PageNo, ReadAhead};

/// From this many frames (256 MiB), a transaction needs more disk space for the Raft log than is normally reserved.
pub(crate) const LARGE_FRAMES: usize = 65_536;

/// Maximum number of frames that are freed inline (4 MiB). More are [deferred to a background thread](reclaim).
const INLINE_FREE_MAX: usize = 1024;

/// A large transaction rechecks the free disk space after this many frames (64 MiB).
pub(crate) const SPACE_CHECK_INTERVAL: usize = 16_384;

/// The part of the WAL file that a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The header of the file.
    WalHeader,
    /// The header of the frame with this index (from 0).
    FrameHeader(usize),
    /// The page of the frame with this index (from 0).
    FramePage(usize),
}

#[derive(Default)]
pub(crate) struct Wal {
    header: [u8; WAL_HEADER_SIZE],
    frames: Vec<Frame>,
    retired: usize,
    published: usize,
    /// Number of uncommitted frames at which the distinct pages are counted again.
    recount_at: usize,
    read_ahead: ReadAhead,
}

#[derive(Default)]
struct Frame {
    header: [u8; FRAME_HEADER_SIZE],
    page: Option<Page>,
}

impl Wal {
    /// Returns the part of the file that a write of `amount` bytes at `offset` covers; `None` if SQLite
    /// never makes such a write.
    pub(crate) fn part(offset: u64, amount: usize) -> Option<Part> {
        match (Location::of(usize::try_from(offset).ok()?), amount) {
            (Location::Header(0), WAL_HEADER_SIZE) => Some(Part::WalHeader),
            (Location::FrameHeader(index, 0), FRAME_HEADER_SIZE) => Some(Part::FrameHeader(index)),
            (Location::Page(index, 0), PAGE_SIZE) => Some(Part::FramePage(index)),
            _ => None,
        }
    }

    /// Returns the size of the file in bytes.
    pub(crate) fn size(&self) -> u64 {
        match self.frames.len() {
            0 => 0,
            n => (WAL_HEADER_SIZE + n * FRAME_SIZE) as u64,
        }
    }

    /// Returns the number of frames.
    pub(crate) fn frame_count(&self) -> usize {
        self.frames.len()
    }

    /// Returns whether the open transaction has written frames.
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.frames.len() > self.published
    }

    pub(crate) fn set_header(&mut self, header: [u8; WAL_HEADER_SIZE]) {
        self.header = header;
    }

    /// Writes the header of a frame. Returns false if the frame belongs to an earlier commit.
    pub(crate) fn set_frame_header(
        &mut self,
        index: usize,
        header: [u8; FRAME_HEADER_SIZE],
    ) -> bool {
        let frame = self.uncommitted_frame(index);
        frame.map(|frame| frame.header = header).is_some()
    }

    /// Writes the page of a frame. Returns false if the frame belongs to an earlier commit.
    pub(crate) fn set_frame_page(&mut self, index: usize, page: Page) -> bool {
        let Some(frame) = self.uncommitted_frame(index) else {
            return false;
        };
        let is_new = frame.page.replace(page).is_none();
        if let Some(excess) = (index - self.published).checked_sub(bulk_pages()) {
            let first = if excess == 0 && is_new {
                self.published
            } else {
                index
            };
            let frames = self.frames[first..=index].iter_mut();
            frames
                .filter_map(|it| it.page.as_mut())
                .for_each(Page::spill);
        }
        true
    }

    /// Returns a frame of the open transaction. As in a sparse file, unwritten frames read as zeros.
    fn uncommitted_frame(&mut self, index: usize) -> Option<&mut Frame> {
        if index >= self.frames.len() {
            self.frames.resize_with(index + 1, Frame::default);
        }
        (index >= self.published).then(|| &mut self.frames[index])
    }

    /// Returns whether the transaction has at most `limit` distinct pages after frame `index` with page
    /// `page_no` is added.
    pub(crate) fn stays_within(&mut self, index: usize, page_no: u32, limit: usize) -> bool {
        match self.frames.get(index) {
            // SQLite only rewrites the header, with new checksums.
            Some(frame) if frame.page_no() == page_no => return true,
            // SQLite reuses frame numbers, so some pages may no longer be part of the transaction.
            Some(frame) if frame.page_no() != 0 => self.recount_at = 0,
            // A new frame, whose page may have been written already.
            _ => {}
        }
        let frames = (index + 1).saturating_sub(self.published);
        if frames <= limit.max(self.recount_at) {
            return true;
        }
        let before = &self.frames[self.published..index.min(self.frames.len())];
        let mut pages: Vec<u32> = before.iter().map(Frame::page_no).collect();
        pages.push(page_no);
        pages.sort_unstable();
        pages.dedup();
        // Each new frame adds at most one page, so the limit cannot be exceeded before then.
        self.recount_at = frames + limit.saturating_sub(pages.len());
        pages.len() <= limit
    }

    /// If the frame at `index` is due for a disk space check, returns the size that the transaction will have in the
    /// Raft log.
    pub(crate) fn log_bytes_to_check(&self, index: usize) -> Option<u64> {
        let frames = (index + 1).saturating_sub(self.published);
        let due = frames >= LARGE_FRAMES && frames.is_multiple_of(SPACE_CHECK_INTERVAL);
        due.then_some((frames * PAGE_SIZE) as u64)
    }

    /// Records a read at `offset`. A transaction that is larger than the memory reads its own frames from the spill file.
    pub(crate) fn read_ahead(&mut self, offset: u64) {
        let (Location::FrameHeader(index, _) | Location::Page(index, _)) =
            Location::of(offset as usize)
        else {
            return;
        };
        // SQLite numbers frames with 32 bits.
        if let Some(indexes) = self.read_ahead.advance(index as u32) {
            let frames = indexes.map_while(|index| self.frames.get(index as usize));
            Page::prefetch(frames.filter_map(|frame| frame.page.as_ref()));
        }
    }

    /// Passes up to `amount` bytes from `offset` to `sink` in chunks, each with its position in the result. Returns the
    /// number of bytes read. The read stops short at the page of a retired frame, which makes SQLite fail.
    pub(crate) fn read(
        &self,
        offset: u64,
        amount: usize,
        mut sink: impl FnMut(usize, &[u8]),
    ) -> usize {
        let end = self.size().min(offset.saturating_add(amount as u64));
        let mut at = offset;
        while at < end
            && let Some(chunk) = self.chunk(at)
        {
            let n = chunk.len().min((end - at) as usize);
            sink((at - offset) as usize, &chunk[..n]);
            at += n as u64;
        }
        (at - offset) as usize
    }

    /// Returns the bytes from `offset`, which must be within the file, to the end of the header or page that contains
    /// it.
    fn chunk(&self, offset: u64) -> Option<&[u8]> {
        Some(match Location::of(offset as usize) {
            Location::Header(at) => &self.header[at..],
            Location::FrameHeader(index, at) => &self.frames[index].header[at..],
            Location::Page(index, _) if index < self.retired => return None,
            Location::Page(index, at) => match &self.frames[index].page {
                Some(page) => &page.bytes()[at..],
                None => &[0; PAGE_SIZE][at..],
            },
        })
    }

    /// Ends the open transaction.
    ///
    /// `mx_frame` and `page_count` come from the WAL-index. If the transaction has committed, returns the
    /// last frame of each page, sorted by page number, without pages beyond the new size. Drops the frames
    /// after `mx_frame` in any case.
    pub(crate) fn end_write(
        &mut self,
        mx_frame: usize,
        page_count: u32,
    ) -> Option<Vec<(PageNo, Page)>> {
        self.recount_at = 0;
        self.truncate(mx_frame.max(self.published));
        if self.frames.len() <= self.published {
            return None;
        }
        let mut pages: Vec<(PageNo, Page)> = Vec::with_capacity(self.frames.len() - self.published);
        for frame in self.frames[self.published..].iter().rev() {
            let page = frame
                .page
                .as_ref()
                .expect("SQLite writes every frame's page before it commits");
            if frame.page_no() <= page_count {
                pages.push((PageNo(frame.page_no()), page.clone()));
            }
        }
        // The sort is stable, and the latest frames come first: the latest of equal numbers is kept.
        pages.sort_by_key(|(page_no, _)| *page_no);
        pages.dedup_by_key(|(page_no, _)| *page_no);
        self.published = self.frames.len();
        Some(pages)
    }

    /// Returns the newest page 1 in the frames.
    pub(crate) fn page_one(&self) -> Option<&Page> {
        self.frames[self.retired..]
            .iter()
            .rfind(|frame| frame.page_no() == 1)?
            .page
            .as_ref()
    }

    /// Drops the pages of all frames, between transactions. Returns the number of frames.
    pub(crate) fn retire(&mut self) -> u32 {
        for frame in &mut self.frames[self.retired..] {
            frame.page = None;
        }
        self.retired = self.frames.len();
        self.retired as u32
    }

    /// Removes all frames.
    pub(crate) fn restart(&mut self) {
        self.retired = 0;
        self.published = 0;
        self.recount_at = 0;
        self.truncate(0);
        if self.frames.capacity() > 256 {
            self.frames.shrink_to(64);
        }
    }

    /// Returns whether there are too many frames to free inline.
    pub(crate) fn is_large(&self) -> bool {
        self.frames.len() > INLINE_FREE_MAX
    }

    /// Removes the frames from this index on.
    fn truncate(&mut self, count: usize) {
        if self.frames.len() <= count + INLINE_FREE_MAX {
            return self.frames.truncate(count);
        }
        let mut rest = std::mem::take(&mut self.frames);
        // Move only the frames that are kept, not the many that follow.
        self.frames = rest[..count].iter_mut().map(std::mem::take).collect();
        reclaim::free(rest);
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.truncate(0);
    }
}

impl Frame {
    fn page_no(&self) -> u32 {
        frame_page_no(&self.header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_can_be_written_in_any_order() {
        let header = |page_no: u8| std::array::from_fn(|at| if at == 3 { page_no } else { 0 });
        let mut wal = Wal::default();
        assert!(wal.set_frame_page(1, Page::copy_from(b"b")) && wal.set_frame_header(0, header(1)));
        assert!(wal.set_frame_header(1, header(2)) && wal.set_frame_page(0, Page::copy_from(b"a")));
        let pages = [(1, b"a"), (2, b"b")].map(|(no, bytes)| (PageNo(no), Page::copy_from(bytes)));
        assert_eq!(wal.end_write(2, 2), Some(pages.to_vec()));
        assert!(
            !wal.set_frame_page(1, Page::copy_from(b"c")),
            "it is committed"
        );
    }

    #[test]
    fn retired_frame_keeps_only_its_header() {
        let mut wal = Wal::default();
        let mut header = [0; FRAME_HEADER_SIZE];
        header[3] = 1;
        assert!(wal.set_frame_header(0, header) && wal.set_frame_page(0, Page::copy_from(b"a")));
        assert!(wal.end_write(1, 1).is_some() && wal.page_one().is_some());
        let readable = |wal: &Wal| wal.read(WAL_HEADER_SIZE as u64, FRAME_SIZE, |_, _| {});
        assert_eq!(readable(&wal), FRAME_SIZE);
        assert_eq!(wal.retire(), 1);
        assert_eq!(readable(&wal), FRAME_HEADER_SIZE);
        assert!(wal.page_one().is_none());
    }
}
