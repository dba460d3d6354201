//! A connection's private WAL, which recognizes the write that completes a commit frame.
//!
//! That write is the last call that is both certain to happen and able to fail the commit: `xSync`
//! depends on `PRAGMA synchronous`, and SQLite ignores the result of an unlock.

use crate::{Error, PAGE_SIZE, codes};
use std::collections::BTreeMap;

const HEADER_SIZE: usize = 32;
const FRAME_HEADER_SIZE: usize = 24;
const FRAME_SIZE: usize = FRAME_HEADER_SIZE + PAGE_SIZE;
/// How much memory an idle connection keeps for its next transaction.
const RETAINED_BYTES: usize = 256 << 10;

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
pub(crate) struct Wal {
    bytes: Vec<u8>,
    /// The number of frames that belong to earlier transactions.
    earlier_frames: u32,
    /// Which half SQLite writes first: the page since 3.55, the header before. A transaction's first
    /// frame tells, because it cannot overwrite another. Later writes do not: a page is rewritten in
    /// place after a cache spill, and frames are reused after a rollback to a savepoint.
    first_half: Option<Half>,
    previous_write: Option<(usize, Half)>,
}

impl Wal {
    /// Starts a transaction that appends to `earlier_frames` frames, unless it restarts the WAL.
    pub(crate) fn begin(&mut self, earlier_frames: u32) {
        self.earlier_frames = earlier_frames;
        self.first_half = None;
        self.previous_write = None;
    }

    pub(crate) fn earlier_frames(&self) -> u32 {
        self.earlier_frames
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Fills as much of `buffer` as the WAL covers, and returns whether that is all of it.
    pub(crate) fn read(&self, offset: usize, buffer: &mut [u8]) -> bool {
        let available = self.bytes.get(offset..).unwrap_or_default();
        let length = available.len().min(buffer.len());
        buffer[..length].copy_from_slice(&available[..length]);
        length == buffer.len()
    }

    /// Stores `data`, and returns the commit frame that it completes, if any.
    pub(crate) fn write(
        &mut self,
        offset: usize,
        data: &[u8],
    ) -> Result<Option<CommitFrame>, Error> {
        let end = offset + data.len();
        if let Some(growth) = end.checked_sub(self.bytes.len()) {
            self.bytes.try_reserve(growth).map_err(|_| {
                Error::new(
                    codes::IOERR_NOMEM,
                    "the transaction does not fit into memory",
                )
            })?;
            self.bytes.resize(end, 0);
        }
        self.bytes[offset..end].copy_from_slice(data);

        let previous = self.previous_write.take();
        let Some(position) = offset.checked_sub(HEADER_SIZE) else {
            self.begin(0);
            return Ok(None);
        };
        let index = position / FRAME_SIZE;
        let half = match (position % FRAME_SIZE, data.len()) {
            (0, FRAME_HEADER_SIZE) => Half::Header,
            (FRAME_HEADER_SIZE, PAGE_SIZE) => Half::Page,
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
    pub(crate) fn pages(&self, commit: CommitFrame) -> Option<BTreeMap<u32, &[u8; PAGE_SIZE]>> {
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
        self.bytes.truncate(length);
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(RETAINED_BYTES);
    }

    fn frame(&self, index: usize) -> Option<Frame<'_>> {
        let bytes = self.bytes.get(HEADER_SIZE + index * FRAME_SIZE..)?;
        Some(Frame {
            page: bytes.get(FRAME_HEADER_SIZE..)?.first_chunk()?,
            page_number: u32::from_be_bytes(*bytes.first_chunk()?),
            page_count: u32::from_be_bytes(*bytes[4..].first_chunk()?),
        })
    }
}

struct Frame<'a> {
    page_number: u32,
    /// Zero except in a commit frame.
    page_count: u32,
    page: &'a [u8; PAGE_SIZE],
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(wal: &mut Wal, index: usize, page: u32, page_count: u32) -> Option<CommitFrame> {
        let header = [&page.to_be_bytes()[..], &page_count.to_be_bytes(), &[0; 16]].concat();
        wal.write(HEADER_SIZE + index * FRAME_SIZE, &header)
            .unwrap()
    }

    fn page(wal: &mut Wal, index: usize, fill: u8) -> Option<CommitFrame> {
        wal.write(
            HEADER_SIZE + index * FRAME_SIZE + FRAME_HEADER_SIZE,
            &[fill; PAGE_SIZE],
        )
        .unwrap()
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
                    .map(|(number, page)| (*number, page[0]))
                    .eq([(2, 4), (4, 6)])
            );
        }
    }
}
