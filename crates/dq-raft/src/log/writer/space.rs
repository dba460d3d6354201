//! Space for the log: segments that are prepared ahead, zeros ahead of small batches, and what to do on a full disk.

use std::io::IoSlice;

use super::{LogWriter, OpenSegment};
use crate::disk::{Disk, DiskError, remove_if_present};
use crate::log::{format, reserve};

/// The result of [`LogWriter::prepare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prepared {
    /// All segments are ready.
    Ready,
    /// A part was done: call again when there is nothing to write.
    Unfinished,
    /// There is no space for them. Those that are ready can still be written to; try again later.
    NoSpace,
}

/// Bytes of zeros that one step of preparing writes and syncs.
const FILL_STEP: u64 = 1 << 20;

/// Zeros are written in pieces of this size: Linux keeps a larger one as a whole, and accounts all of it for each small
/// write into it.
const FILL_PIECE: u64 = 4096;

/// Zeros ahead of the next batch, in bytes, below which more are written.
const AHEAD_MIN: u64 = 128 << 10;

/// Average size of batches, in bytes, up to which zeros are written ahead.
const SMALL_BATCH: u64 = 8 << 10;

impl<D: Disk> LogWriter<D> {
    /// Prepares segments, so that appending needs none: one small step of it, so that work that comes meanwhile need
    /// not wait. Call it when there is nothing to write.
    ///
    /// # Errors
    /// As [`LogWriter::write`]; a full disk is no error here.
    pub fn prepare(&mut self) -> Result<Prepared, DiskError> {
        let mut prepared = Prepared::Unfinished;
        self.guarded(|writer| {
            if writer.prepared.len() >= writer.options.prepared_count {
                if !writer.fill()? {
                    prepared = Prepared::Ready;
                }
                return Ok(());
            }
            match writer.create_segment(writer.options.segment_size) {
                Ok(segment) => writer.prepared.push_back(segment),
                Err((name, error)) if error.is_no_space() => {
                    prepared = Prepared::NoSpace;
                    remove_if_present(&writer.disk, &name)?;
                }
                Err((_, error)) => return Err(error),
            }
            Ok(())
        })?;
        Ok(prepared)
    }

    /// Returns the bytes that can be appended without asking the file system for space: payloads, plus 16 per entry and
    /// 16 per batch. An entry never straddles two segments, so up to one entry's length may be lost at the end of each;
    /// keep a margin.
    pub fn reserved_bytes(&self) -> u64 {
        let of_open = self.open.iter().map(|open| open.capacity - open.used);
        let prepared = self.prepared.iter();
        let of_prepared = prepared.map(|segment| segment.capacity - format::SEGMENT_HEADER_SIZE);
        of_open.chain(of_prepared).sum()
    }

    pub(super) fn next_segment(&mut self) -> Result<OpenSegment<D::File>, DiskError> {
        match self.prepared.pop_front() {
            Some(segment) => Ok(segment),
            None => match self.create_segment(self.options.segment_size) {
                Err((name, error)) if error.is_no_space() => {
                    remove_if_present(&self.disk, &name)?;
                    self.small_segment(error)
                }
                created => created.map_err(|(_, error)| error),
            },
        }
    }

    /// Creates a segment on a full disk: from the reserve, or as large as the remaining space allows.
    fn small_segment(&mut self, full: DiskError) -> Result<OpenSegment<D::File>, DiskError> {
        let name = format::open_segment_name(self.next_counter);
        if let Some((file, capacity)) = reserve::take(&self.disk, &name)? {
            self.next_counter += 1;
            return Ok(OpenSegment::new(file, name, capacity));
        }
        for size in reserve::sizes(self.options.segment_size) {
            match self.create_segment(size) {
                Err((name, error)) if error.is_no_space() => remove_if_present(&self.disk, &name)?,
                created => return created.map_err(|(_, error)| error),
            }
        }
        Err(full)
    }

    /// Creates an open segment with its space set aside and its name durable. A failure returns the name too, since a
    /// part of the file may exist.
    fn create_segment(
        &mut self,
        capacity: u64,
    ) -> Result<OpenSegment<D::File>, (String, DiskError)> {
        let name = format::open_segment_name(self.next_counter);
        self.next_counter += 1;
        let create = || {
            let file = self.disk.create(&name)?;
            self.disk.allocate(&file, capacity)?;
            self.disk.sync_data(&file)?;
            self.disk.sync_directory()?;
            Ok(file)
        };
        match create() {
            Ok(file) => Ok(OpenSegment::new(file, name, capacity)),
            Err(error) => Err((name, error)),
        }
    }

    /// Writes more zeros ahead of the next batches. Returns false if there are enough, or none are worthwhile.
    fn fill(&mut self) -> Result<bool, DiskError> {
        let mut ahead = 0;
        let next = self.open.iter_mut().chain(self.prepared.front_mut());
        for segment in next.filter(|_| self.batch_size <= SMALL_BATCH) {
            ahead += segment.filled - segment.used;
            if ahead >= AHEAD_MIN {
                break;
            }
            if segment.filled == segment.capacity {
                continue;
            }
            let end = segment.capacity.min(segment.filled + FILL_STEP);
            while segment.filled < end {
                let size = (end - segment.filled).min(FILL_PIECE - segment.filled % FILL_PIECE);
                let zeros = [0; FILL_PIECE as usize];
                let piece = IoSlice::new(&zeros[..size as usize]);
                self.disk
                    .write_at(&segment.file, segment.filled, &[piece])?;
                segment.filled += size;
            }
            self.disk.sync_data(&segment.file)?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Creates a file, and `unfinished` before it. If there is no other space, that of prepared segments is used: a disk
    /// counts as full only when there is no space for those.
    pub(super) fn with_reserved_space(
        &mut self,
        unfinished: &str,
        create: impl Fn(&D) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        loop {
            match create(&self.disk) {
                Err(error) if error.is_no_space() => match self.prepared.pop_back() {
                    Some(unused) => {
                        remove_if_present(&self.disk, unfinished)?;
                        self.disk.remove(&unused.name)?;
                    }
                    None => return Err(error),
                },
                done => return done,
            }
        }
    }

    /// Enlarges an empty segment, for an entry that no segment has room for. If there is no other space, that of other
    /// prepared segments is used: it was admitted as reserved.
    pub(super) fn grow(
        &mut self,
        open: &mut OpenSegment<D::File>,
        capacity: u64,
    ) -> Result<(), DiskError> {
        loop {
            match self.disk.allocate(&open.file, capacity) {
                Err(error) if error.is_no_space() => match self.prepared.pop_back() {
                    Some(unused) => self.disk.remove(&unused.name)?,
                    None => return Err(error),
                },
                Err(error) => return Err(error),
                Ok(()) => {
                    open.capacity = capacity;
                    return Ok(());
                }
            }
        }
    }
}
