//! Space management for the log: segment preallocation, zero-filling ahead of small batches, and handling a full disk.

use std::io::IoSlice;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::{LogWriter, OpenSegment};
use crate::disk::{Disk, DiskError, remove_if_present};
use crate::log::{format, reserve};

/// The result of [`LogWriter::prepare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prepared {
    /// All segments are ready.
    Ready,
    /// Some work was done. Call again when idle.
    Unfinished,
    /// The disk is full. Segments that are already allocated can still be written to; try again later.
    NoSpace,
}

/// Lets the log take back the space of a snapshot that another thread is writing. A snapshot can be taken later, whereas
/// an accepted entry that does not fit stops the node.
#[derive(Debug, Default)]
pub struct SnapshotSpace {
    in_use: Mutex<()>,
    is_reclaimed: AtomicBool,
    is_abandoned: AtomicBool,
}

impl SnapshotSpace {
    /// Runs `write`, which has to delete its files and return soon after [`SnapshotSpace::is_reclaimed`].
    pub fn lend<T>(&self, write: impl FnOnce() -> T) -> T {
        let _in_use = self.in_use.lock();
        write()
    }

    /// Returns whether the log is waiting for the space.
    pub fn is_reclaimed(&self) -> bool {
        self.is_reclaimed.load(Ordering::Relaxed)
    }

    /// Returns whether the node is stopping, and no longer wants the snapshot.
    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Sets whether snapshots are to give up as they do when the space is reclaimed.
    pub fn set_abandoned(&self, is_abandoned: bool) {
        self.is_abandoned.store(is_abandoned, Ordering::Relaxed);
    }

    /// Cancels the snapshot in progress, if any, and waits until it is gone.
    fn reclaim(&self) {
        self.is_reclaimed.store(true, Ordering::Relaxed);
        let _in_use = self.in_use.lock();
        self.is_reclaimed.store(false, Ordering::Relaxed);
    }
}

/// The number of zero bytes that one preparation step writes and syncs.
const FILL_STEP: u64 = 1 << 20;

/// Zeros are written in chunks of this size. Linux would cache a larger write as one large folio, and account all of it
/// as dirty on every small write into it.
const FILL_CHUNK: u64 = 4096;

/// More zeros are written when fewer than this many bytes are filled ahead of the next batch.
const AHEAD_MIN: u64 = 128 << 10;

/// Zero-filling is used while the average batch is at most this many bytes.
const SMALL_BATCH: u64 = 8 << 10;

impl<D: Disk> LogWriter<D> {
    /// Returns the handle through which snapshots give way to this log on a full disk.
    pub fn snapshot_space(&self) -> Arc<SnapshotSpace> {
        Arc::clone(&self.snapshot_space)
    }

    /// Allocates space for a segment, at the expense of a snapshot in progress if necessary.
    fn allocate(&self, file: &D::File, capacity: u64) -> Result<(), DiskError> {
        match self.disk.allocate(file, capacity) {
            // Only a log that has shared the handle competes with another thread.
            Err(error) if error.is_no_space() && Arc::strong_count(&self.snapshot_space) > 1 => {
                self.snapshot_space.reclaim();
                self.disk.allocate(file, capacity)
            }
            done => done,
        }
    }

    /// Returns whether [`LogWriter::prepare`] has a segment to allocate.
    pub fn lacks_segments(&self) -> bool {
        self.prepared.len() < self.options.prepared_count
    }

    /// Does one small step of preallocation, so that appends do not have to create segments and new writes are not
    /// delayed for long. Call it when idle.
    ///
    /// # Errors
    /// See [`LogWriter::write`]. A full disk is not an error here.
    pub fn prepare(&mut self) -> Result<Prepared, DiskError> {
        let mut prepared = Prepared::Unfinished;
        self.unless_failed(|writer| {
            if !writer.lacks_segments() {
                if !writer.fill()? {
                    prepared = Prepared::Ready;
                }
                return Ok(());
            }
            if !writer.add_prepared()? {
                prepared = Prepared::NoSpace;
            }
            Ok(())
        })?;
        Ok(prepared)
    }

    /// Allocates a segment for later entries. Returns false if there is no space for it.
    pub(super) fn add_prepared(&mut self) -> Result<bool, DiskError> {
        match self.create_segment(self.options.segment_size) {
            Ok(segment) => self.prepared.push_back(segment),
            Err((name, error)) if error.is_no_space() => {
                remove_if_present(&self.disk, &name)?;
                return Ok(false);
            }
            Err((_, error)) => return Err(error),
        }
        Ok(true)
    }

    /// Returns how many bytes can be appended without allocating disk space, counting payloads plus 16 bytes per entry
    /// and 16 per batch. An entry never straddles two segments, so up to one entry's length may be wasted at the end of
    /// each; keep a margin.
    pub fn reserved_bytes(&self) -> u64 {
        let of_open = self.open.iter().map(|open| open.capacity - open.used);
        let prepared = self.prepared.iter();
        let of_prepared = prepared.map(|segment| segment.capacity - format::SEGMENT_HEADER_SIZE);
        of_open.chain(of_prepared).sum()
    }

    /// Returns how many bytes of entries, of any sizes, are certain to fit on a full disk. After a start on a full disk
    /// there is no segment yet, so this opens the reserve.
    ///
    /// # Errors
    /// See [`LogWriter::write`]. A full disk is not an error here.
    pub fn space_on_full_disk(&mut self) -> Result<u64, DiskError> {
        self.unless_failed(|writer| {
            if writer.open.is_none() && writer.prepared.is_empty() {
                match writer.next_segment() {
                    Err(error) if error.is_no_space() => {}
                    segment => writer.open = Some(segment?),
                }
            }
            Ok(())
        })?;
        // The next election may need the preallocated segment's space for the second metadata file.
        let is_spare = self.open.is_none() || self.files.metadata_exists == [true; 2];
        let next = self.prepared.front().filter(|_| is_spare);
        let segments = self.open.iter().chain(next);
        let left = segments.map(|it| it.capacity - it.used.max(format::SEGMENT_HEADER_SIZE));
        Ok(left.max().unwrap_or(0))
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

    /// Creates an open segment, allocates its space and syncs the directory. An error includes the file name, since a
    /// partial file may exist.
    fn create_segment(
        &mut self,
        capacity: u64,
    ) -> Result<OpenSegment<D::File>, (String, DiskError)> {
        let name = format::open_segment_name(self.next_counter);
        self.next_counter += 1;
        let create = || {
            let file = self.disk.create(&name)?;
            self.allocate(&file, capacity)?;
            self.disk.sync_data(&file)?;
            self.disk.sync_directory()?;
            Ok(file)
        };
        match create() {
            Ok(file) => Ok(OpenSegment::new(file, name, capacity)),
            Err(error) => Err((name, error)),
        }
    }

    /// Zero-fills ahead of the next batches. Returns false if enough is filled or the batches are too large to benefit.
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
                let size = (end - segment.filled).min(FILL_CHUNK - segment.filled % FILL_CHUNK);
                let zeros = [0; FILL_CHUNK as usize];
                let chunk = IoSlice::new(&zeros[..size as usize]);
                self.disk
                    .write_at(&segment.file, segment.filled, &[chunk])?;
                segment.filled += size;
            }
            self.disk.sync_data(&segment.file)?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Runs `create`, which writes the temporary file `unfinished`. If the disk is full, preallocated segments are
    /// deleted to make space, since the node does not consider the disk full while it has those.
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

    /// Grows an empty segment to hold an oversized entry. If the disk is full, other preallocated segments are deleted
    /// to make space, since the entry was admitted against their capacity.
    pub(super) fn grow(
        &mut self,
        open: &mut OpenSegment<D::File>,
        capacity: u64,
    ) -> Result<(), DiskError> {
        loop {
            match self.allocate(&open.file, capacity) {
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
