//! Reads evicted entries back from disk.
//!
//! The log writer keeps running on its own thread and does not coordinate with the reader. So the reader finds segments
//! by listing the directory, as recovery does, and lists it again if a file is renamed before it can be opened. Only
//! durable entries are requested, so they are in a closed segment or the open one unless they have been pruned.
//!
//! ```text
//!   listing ──▶ segment ──▶ batch, batch, batch
//!                             │      └─ contains the first wanted entry: verified and returned
//!                             └─ skipped after reading its header
//! ```
//!
//! A cursor remembers where each read stopped, so catching a follower up from a long log takes one pass over it. A
//! batch that is larger than the requested range may be read more than once.

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;
use dq_wire::disk::checksum::{Checksum, checksum};
use dq_wire::disk::segment::{BATCH_ENTRIES_MAX, SEGMENT_HEAD};
use dq_wire::entry::decode_batch_header;
use dq_wire::{EntryHeader, Reader};

use crate::disk::{Disk, DiskError};
use crate::log::format;
use crate::log::listing::Listing;
use crate::log::plan::Segment;
use crate::types::{LogEntry, LogRange};

/// Why entries cannot be read back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadError {
    /// The disk failed.
    Disk(DiskError),
    /// A segment is corrupt.
    Corrupt {
        /// The file name.
        file: String,
        /// What is wrong with it.
        detail: &'static str,
    },
    /// No segment has this entry: it has been pruned.
    Gone(u64),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Disk(error) => error.fmt(f),
            ReadError::Corrupt { file, detail } => write!(f, "segment {file}: {detail}"),
            ReadError::Gone(index) => write!(f, "no segment has entry {index}"),
        }
    }
}

impl std::error::Error for ReadError {}

impl From<DiskError> for ReadError {
    fn from(error: DiskError) -> ReadError {
        ReadError::Disk(error)
    }
}

/// The number of cursors to keep, one for each follower that is catching up concurrently.
const CURSORS_MAX: usize = 8;

/// How often to list the directory before giving up. The writer may rename a file between the listing and the open.
const LISTINGS_MAX: usize = 5;

/// Data that is only needed for the checksum is read in chunks of this size.
const CHUNK_SIZE: usize = 64 << 10;

/// Reads entries of one data directory. See the [module documentation](self).
#[derive(Debug)]
pub struct LogReader<D: Disk> {
    disk: D,
    term: u64,
    cursors: VecDeque<Cursor<D::File>>,
}

/// The position of a batch in a segment.
#[derive(Debug)]
struct Cursor<F> {
    file: F,
    name: String,
    /// Where the batch begins.
    offset: u64,
    /// Index of its first entry.
    index: u64,
}

/// The headers of a batch.
struct BatchHeader {
    entries: Vec<EntryHeader>,
    data_checksum: u32,
    data_offset: u64,
    end: u64,
}

impl<D: Disk> LogReader<D> {
    /// Returns a reader of the log on this disk.
    pub fn new(disk: D) -> LogReader<D> {
        LogReader {
            disk,
            term: 0,
            cursors: VecDeque::new(),
        }
    }

    /// Reads a range of entries, which must already be durable. Memory use is proportional to their size.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&mut self, range: LogRange) -> Result<Vec<LogEntry>, ReadError> {
        if self.term != range.term {
            // The log may have been truncated and rewritten since this node was last leader.
            self.cursors.clear();
            self.term = range.term;
        }
        let known = self.cursors.iter().position(|at| at.index == range.first);
        let mut cursor = known.and_then(|at| self.cursors.remove(at));
        let mut entries = Vec::new();
        let mut next = range.first;
        let mut looked_for = None;
        while next <= range.last {
            let mut at = match cursor.take() {
                Some(at) => at,
                None if looked_for == Some(next) => return Err(ReadError::Gone(next)),
                None => {
                    looked_for = Some(next);
                    self.find(next)?
                }
            };
            // At the end of a segment the log continues in another.
            let Some(head) = self.batch_header(&at)? else {
                continue;
            };
            let end = at.index + head.entries.len() as u64;
            if end > next {
                self.take(&at, &head, next..=range.last, &mut entries)?;
                next = end.min(range.last + 1);
            }
            if end <= next {
                at.offset = head.end;
                at.index = end;
            }
            cursor = Some(at);
        }
        if let Some(at) = cursor {
            self.cursors.push_front(at);
            self.cursors.truncate(CURSORS_MAX);
        }
        Ok(entries)
    }

    /// Checks a closed segment as a start would, but without holding its entries in memory.
    ///
    /// # Errors
    /// The disk failed, or the segment is corrupt.
    pub fn verify(&self, segment: Segment) -> Result<(), ReadError> {
        let name = segment.file_name();
        let Some(mut at) = self.open(&name, segment.first)? else {
            return Err(corrupt(&name, "the format version is missing"));
        };
        while let Some(head) = self.batch_header(&at)? {
            // No entry has index 0, so none is kept.
            self.take(&at, &head, 0..=0, &mut Vec::new())?;
            at.offset = head.end;
            at.index += head.entries.len() as u64;
        }
        if (at.offset, at.index) != (self.disk.size(&at.file)?, segment.last + 1) {
            return Err(corrupt(&name, "its batches do not match its name and size"));
        }
        Ok(())
    }

    /// Returns a cursor at the first batch of the segment that contains this entry.
    fn find(&self, index: u64) -> Result<Cursor<D::File>, ReadError> {
        for _ in 0..LISTINGS_MAX {
            let listing = Listing::of(&self.disk.list()?);
            let holds = |s: &&Segment| s.first <= index && index <= s.last;
            let cursor = match listing.closed.iter().find(holds) {
                Some(segment) => self.open(&segment.file_name(), segment.first),
                None => self.find_open(&listing),
            };
            match cursor {
                Err(ReadError::Disk(error)) if error.is_not_found() => {}
                Ok(None) => {}
                Ok(Some(cursor)) if cursor.index > index => return Err(ReadError::Gone(index)),
                Ok(Some(cursor)) => return Ok(cursor),
                Err(error) => return Err(error),
            }
        }
        Err(ReadError::Gone(index))
    }

    /// Returns a cursor at the start of the active segment, if there is one. All earlier segments are closed and all
    /// later ones are empty.
    ///
    /// Its indexes are counted on from the last closed segment. A listing can miss a segment that is being renamed, and
    /// the entries would then get the wrong indexes, undetectably if their terms and sizes match. A segment receives
    /// entries only after all earlier ones have been renamed, so a second listing is complete and must agree with the
    /// first.
    fn find_open(&self, listing: &Listing) -> Result<Option<Cursor<D::File>>, ReadError> {
        let closed = listing.closed.last().map(|segment| segment.last);
        let before = closed.or(listing.snapshots.last().map(|snapshot| snapshot.index));
        let first = before.unwrap_or(0) + 1;
        for counter in &listing.open {
            let cursor = self.open(&format::open_segment_name(*counter), first)?;
            if cursor.is_some() {
                let later = Listing::of(&self.disk.list()?);
                let agrees =
                    (&later.closed, &later.snapshots) == (&listing.closed, &listing.snapshots);
                return Ok(cursor.filter(|_| agrees));
            }
        }
        Ok(None)
    }

    /// Opens a segment; `None` if nothing was written to it yet.
    fn open(&self, name: &str, index: u64) -> Result<Option<Cursor<D::File>>, ReadError> {
        let file = self.disk.open(name)?;
        let mut word = [0; SEGMENT_HEAD.len()];
        self.disk.read_at(&file, 0, &mut word)?;
        match word {
            SEGMENT_HEAD => Ok(Some(Cursor {
                file,
                name: name.to_owned(),
                offset: format::SEGMENT_HEADER_SIZE,
                index,
            })),
            word if word == [0; SEGMENT_HEAD.len()] => Ok(None),
            _ => Err(corrupt(name, "unknown format version")),
        }
    }

    /// Returns the header of the batch at the cursor, or `None` at the end of the segment.
    fn batch_header(&self, at: &Cursor<D::File>) -> Result<Option<BatchHeader>, ReadError> {
        const FIXED: usize = format::BATCH_HEADER_SIZE as usize;
        const CHECKSUMS: usize = 8;

        let size = self.disk.size(&at.file)?;
        let mut fixed = [0; FIXED];
        let got = self.disk.read_at(&at.file, at.offset, &mut fixed)?;
        let [h0, h1, h2, h3, d0, d1, d2, d3, count @ ..] = fixed;
        let count = u64::from_le_bytes(count);
        if got < FIXED || count == 0 {
            return Ok(None);
        }
        let available = size.saturating_sub(at.offset + format::BATCH_HEADER_SIZE);
        let fits = |count: &usize| (*count * EntryHeader::SIZE) as u64 <= available;
        let count = usize::try_from(count).ok();
        let Some(count) = count
            .filter(|count| *count <= BATCH_ENTRIES_MAX)
            .filter(fits)
        else {
            return Err(corrupt(&at.name, "a batch has too many entries"));
        };
        let mut header = vec![0; FIXED - CHECKSUMS + count * EntryHeader::SIZE];
        let header_offset = at.offset + CHECKSUMS as u64;
        let got = self.disk.read_at(&at.file, header_offset, &mut header)?;
        let header_checksum = u32::from_le_bytes([h0, h1, h2, h3]);
        if got < header.len() || checksum(&header) != header_checksum {
            return Err(corrupt(&at.name, "batch header checksum mismatch"));
        }
        let entries = decode_batch_header(&mut Reader::new(&header), BATCH_ENTRIES_MAX)
            .map_err(|_| corrupt(&at.name, "invalid batch header"))?;
        let data_offset = header_offset + header.len() as u64;
        let data_size: u64 = entries.iter().map(|entry| u64::from(entry.size)).sum();
        if data_offset + data_size > size {
            return Err(corrupt(&at.name, "a batch is cut short"));
        }
        Ok(Some(BatchHeader {
            entries,
            data_checksum: u32::from_le_bytes([d0, d1, d2, d3]),
            data_offset,
            end: data_offset + data_size,
        }))
    }

    /// Verifies a batch's data checksum and appends the wanted entries to `entries`.
    fn take(
        &self,
        at: &Cursor<D::File>,
        head: &BatchHeader,
        wanted: RangeInclusive<u64>,
        entries: &mut Vec<LogEntry>,
    ) -> Result<(), ReadError> {
        let before = entries.len();
        let mut sum = Checksum::new();
        let mut offset = head.data_offset;
        let mut chunk = vec![0; CHUNK_SIZE];
        let mut read = |offset: u64, buffer: &mut [u8]| -> Result<(), ReadError> {
            let got = self.disk.read_at(&at.file, offset, buffer)?;
            if got < buffer.len() {
                return Err(corrupt(&at.name, "a batch is cut short"));
            }
            sum.update(buffer);
            Ok(())
        };
        for (header, index) in head.entries.iter().zip(at.index..) {
            let end = offset + u64::from(header.size);
            if wanted.contains(&index) {
                let mut payload = vec![0; header.size as usize];
                read(offset, &mut payload)?;
                entries.push(LogEntry {
                    index,
                    term: header.term,
                    kind: header.kind,
                    payload: Bytes::from(payload).into(),
                });
                offset = end;
            }
            while offset < end {
                let size = chunk.len().min((end - offset) as usize);
                read(offset, &mut chunk[..size])?;
                offset += size as u64;
            }
        }
        if sum.value() != head.data_checksum {
            entries.truncate(before);
            return Err(corrupt(&at.name, "batch data checksum mismatch"));
        }
        Ok(())
    }
}

fn corrupt(file: &str, detail: &'static str) -> ReadError {
    ReadError::Corrupt {
        file: file.to_owned(),
        detail,
    }
}
