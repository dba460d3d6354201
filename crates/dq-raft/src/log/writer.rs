//! The log's writer: one per data directory, on the disk thread, the only one that changes the log.
//!
//! It is given [`Persist`]s and reports the last one up to which everything is durable. Work that has queued up while
//! the last ones were written is done together: the entries of all of them become one batch in the open segment, one
//! vectored write and one `fdatasync`.
//!
//! ```text
//!   closed                     open                        prepared
//!  ┌────────┐┌────────┐┌──────────────────────────┐┌───────────────┐┌───────────────┐
//!  │ 1 - 41 ││ 42 - 80││ batch │ batch │ 0 0 0     ││               ││               │
//!  └────────┘└────────┘└──────────────────────────┘└───────────────┘└───────────────┘
//!                               used ──▲     ▲    ▲     made by `prepare`, when idle
//!                                   filled ──┘    └── capacity
//! ```
//!
//! A sync of blocks that are written for the first time also records that they are in use: 4 KiB more, and two thirds
//! more time. So while batches are small, zeros are written ahead of them. For larger ones that would nearly double
//! what the disk has to write.
//!
//! Order inside one call, and why:
//!
//! 1. Term and vote first: an entry of a term newer than the stored one must not survive alone. Only
//!    the last of several is written, since nothing was promised under the others.
//! 2. Entries in order; a truncation, a snapshot or an installation closes the open segment, is done
//!    whole, and only then the next entries follow.
//! 3. A full segment is made durable and closed before the next one is written to: a segment's entries are counted from
//!    the one before it, which must not vanish.
//!
//! **Any error is final.** The state of the disk is unknown then, also after a failed sync, so the writer refuses
//! everything from there on with that error. The one exception is a segment for which there is no space:
//! [`LogWriter::prepare`] finds that out before anything depends on it, and a start on a full disk takes the
//! [`reserve`].
//!
//! Left out: the decision when to write (its caller's), reading the log, compression.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::Bytes;
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{self, SnapshotName};
use dq_wire::disk::segment::SEGMENT_HEAD;

use crate::disk::{Disk, DiskError};
use crate::log::execute::{execute, put_file};
use crate::log::format;
use crate::log::lost;
use crate::log::plan::{self, FileOp, Placement, Segment};
use crate::log::reserve;
use crate::types::{DiskOp, LogEntry, Persist, SnapshotMeta};
pub use space::Prepared;

mod space;

/// The layout of the log's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriterOptions {
    /// Size of a prepared open segment in bytes; 8 MiB as in C dqlite. At least 64, and a multiple of 8.
    pub segment_size: u64,
    /// Open segments to have ready besides the one in use; 2 as in C dqlite.
    pub prepared_count: usize,
}

impl Default for WriterOptions {
    fn default() -> WriterOptions {
        WriterOptions {
            segment_size: 8 << 20,
            prepared_count: 2,
        }
    }
}

/// The result of publishing a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Published {
    /// It is the newest now.
    Newest,
    /// A newer one has been installed meanwhile, and this one deleted.
    Superseded,
}

/// The files of a log after its recovery.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct LogFiles {
    /// Closed segments, ascending and contiguous. No open ones.
    pub(crate) segments: Vec<Segment>,
    /// Complete snapshots, ascending.
    pub(crate) snapshots: Vec<SnapshotName>,
    /// The content of the newest metadata file.
    pub(crate) metadata: Option<Metadata>,
    /// Whether `metadata1` and `metadata2` exist.
    pub(crate) metadata_exists: [bool; 2],
    /// Index that the next entry gets.
    pub(crate) next_index: u64,
}

/// Executes disk work, in order.
#[derive(Debug)]
pub struct LogWriter<D: Disk> {
    disk: D,
    options: WriterOptions,
    files: LogFiles,
    open: Option<OpenSegment<D::File>>,
    prepared: VecDeque<OpenSegment<D::File>>,
    /// Average size of the last batches, bytes.
    batch_size: u64,
    next_counter: u64,
    durable_id: u64,
    failed: Option<DiskError>,
}

/// A segment that is written to, or waits for it.
#[derive(Debug)]
struct OpenSegment<F> {
    file: F,
    name: String,
    /// Bytes written; 0 until the format word and the first batch are there.
    used: u64,
    /// Bytes whose blocks have been written to.
    filled: u64,
    capacity: u64,
    first_index: u64,
    /// Written to since the last sync.
    is_dirty: bool,
}

impl<F> OpenSegment<F> {
    fn new(file: F, name: String, capacity: u64) -> OpenSegment<F> {
        OpenSegment {
            file,
            name,
            used: 0,
            filled: 0,
            capacity,
            first_index: 0,
            is_dirty: false,
        }
    }
}

impl<D: Disk> LogWriter<D> {
    pub(crate) fn new(disk: D, options: WriterOptions, files: LogFiles) -> LogWriter<D> {
        LogWriter {
            disk,
            options,
            files,
            open: None,
            prepared: VecDeque::new(),
            batch_size: 0,
            next_counter: 1,
            durable_id: 0,
            failed: None,
        }
    }

    /// Does all this work, and returns the id up to which everything is durable: that of the last
    /// of `batches`.
    ///
    /// # Errors
    /// The first error of the disk, now and at every later call.
    ///
    /// # Panics
    /// If entries do not follow the ones before them, a payload is not a whole number of words, or
    /// a truncation reaches into a snapshot: mistakes of the caller that would damage the log.
    pub fn write(&mut self, batches: &[Persist]) -> Result<u64, DiskError> {
        self.guarded(|writer| writer.write_all(batches))?;
        if let Some(last) = batches.last() {
            self.durable_id = last.id;
        }
        Ok(self.durable_id)
    }

    /// Publishes a snapshot that this node has written: renames its finished temporary files. The
    /// log stays as it is until [`DiskOp::Prune`].
    ///
    /// # Errors
    /// As [`LogWriter::write`].
    ///
    /// # Panics
    /// If the log ends before the snapshot: it was not taken from what this log says.
    pub fn publish_snapshot(&mut self, meta: &SnapshotMeta) -> Result<Published, DiskError> {
        let name = format::snapshot_name(meta);
        if self.snapshot_index() > name.index {
            let files = format::snapshot_files(name);
            self.guarded(|writer| {
                writer.disk.remove(&names::temporary(&files.data))?;
                writer.disk.remove(&names::temporary(&files.meta))
            })?;
            return Ok(Published::Superseded);
        }
        assert!(name.index < self.files.next_index, "its entries are here");
        self.guarded(|writer| {
            // Without a closed segment, the entries of open ones are counted from the snapshot. So no open segment may
            // hold an entry that the snapshot contains.
            writer.close_segment()?;
            let plan = plan::publish_snapshot(&writer.files.snapshots, name);
            execute(&writer.disk, &plan)?;
            writer.add_snapshot(name);
            Ok(())
        })?;
        Ok(Published::Newest)
    }

    /// Returns the index of the last entry that was written.
    pub fn last_index(&self) -> u64 {
        self.files.next_index - 1
    }

    /// Closes the log as a clean stop does: no open segment remains, and a little space is set aside for
    /// a start on a full disk.
    ///
    /// # Errors
    /// As [`LogWriter::write`]. The directory opens all the same.
    pub fn close(mut self) -> Result<(), DiskError> {
        self.guarded(|writer| {
            writer.close_segment()?;
            while let Some(unused) = writer.prepared.pop_back() {
                writer.disk.remove(&unused.name)?;
            }
            writer.disk.sync_directory()?;
            reserve::keep(&writer.disk, writer.options.segment_size)
        })
    }

    fn guarded(
        &mut self,
        act: impl FnOnce(&mut LogWriter<D>) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        act(self).inspect_err(|error| {
            self.failed = Some(error.clone());
        })
    }

    fn write_all(&mut self, batches: &[Persist]) -> Result<(), DiskError> {
        let ops = || batches.iter().flat_map(|batch| &batch.ops);
        let hard_state = ops().fold(None, |last, op| match op {
            DiskOp::HardState { term, vote } => Some((*term, *vote)),
            _ => last,
        });
        if let Some((term, vote)) = hard_state {
            self.write_metadata(term, vote)?;
        }
        let mut entries: Vec<&LogEntry> = Vec::new();
        for op in ops() {
            match op {
                DiskOp::HardState { .. } => continue,
                DiskOp::Append { entries: more } => {
                    entries.extend(more);
                    continue;
                }
                _ => self.append(&std::mem::take(&mut entries))?,
            }
            match op {
                DiskOp::Truncate { from } => self.truncate(*from)?,
                DiskOp::InstallSnapshot { meta } => self.install_snapshot(meta)?,
                DiskOp::Prune {
                    snapshot_index,
                    trailing,
                } => self.prune(*snapshot_index, *trailing)?,
                DiskOp::LostLog { goal } => lost::store(&self.disk, *goal)?,
                DiskOp::HardState { .. } | DiskOp::Append { .. } => {}
            }
        }
        self.append(&entries)?;
        self.sync()
    }

    fn write_metadata(&mut self, term: u64, vote: u64) -> Result<(), DiskError> {
        let old = self.files.metadata;
        if old.is_some_and(|old| (old.term, old.voted_for) == (term, vote)) {
            return Ok(());
        }
        let new = Metadata {
            version: old.map_or(0, |old| old.version) + 1,
            term,
            voted_for: vote,
        };
        let content = new.encode();
        let slot = format::metadata_slot(&new);
        if self.files.metadata_exists[slot] {
            // In place, as in C dqlite: 32 bytes of one sector, and the other file has the state
            // before this one.
            let file = self.disk.open(format::METADATA_NAMES[slot])?;
            self.disk.write_at(&file, 0, &[IoSlice::new(&content)])?;
            self.disk.sync_data(&file)?;
        } else {
            let name = new.file_name();
            let pieces = [Bytes::copy_from_slice(&content)];
            self.with_reserved_space(&names::temporary(&name), |disk| {
                put_file(disk, name, &pieces)
            })?;
            self.files.metadata_exists[slot] = true;
        }
        self.files.metadata = Some(new);
        Ok(())
    }

    fn append(&mut self, entries: &[&LogEntry]) -> Result<(), DiskError> {
        for (entry, index) in entries.iter().zip(self.files.next_index..) {
            assert_eq!(entry.index, index, "entries follow the log's last one");
            let size = entry.payload.len();
            assert!(size.is_multiple_of(8), "payloads are words");
            assert!(u32::try_from(size).is_ok(), "payloads are below 4 GiB");
        }
        let mut rest = entries;
        while !rest.is_empty() {
            let mut open = match self.open.take() {
                Some(open) => open,
                None => self.next_segment()?,
            };
            let lengths = rest.iter().map(|entry| entry.payload.len() as u64);
            match plan::place(open.used, open.capacity, lengths) {
                Placement::Here { count } => {
                    let (batch, later) = rest.split_at(count);
                    if open.is_dirty {
                        // One batch at a time is in doubt, so that a reader can tell damage from
                        // a torn end.
                        self.disk.sync_data(&open.file)?;
                    }
                    self.write_batch(&mut open, batch)?;
                    self.files.next_index += count as u64;
                    self.open = Some(open);
                    rest = later;
                }
                Placement::Next => {
                    self.open = Some(open);
                    self.close_segment()?;
                }
                Placement::Grow { capacity } => {
                    self.grow(&mut open, capacity)?;
                    self.open = Some(open);
                }
            }
        }
        Ok(())
    }

    fn write_batch(
        &mut self,
        open: &mut OpenSegment<D::File>,
        batch: &[&LogEntry],
    ) -> Result<(), DiskError> {
        let head = format::encode_batch_head(batch);
        let mut pieces = Vec::with_capacity(2 + batch.len());
        if open.used == 0 {
            open.first_index = batch[0].index;
            pieces.push(IoSlice::new(&SEGMENT_HEAD));
        }
        pieces.push(IoSlice::new(&head));
        for entry in batch {
            let chunks = entry.payload.chunks().iter();
            pieces.extend(chunks.map(|chunk| IoSlice::new(chunk)));
        }
        self.disk.write_at(&open.file, open.used, &pieces)?;
        let size = pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        open.used += size;
        open.filled = open.filled.max(open.used);
        open.is_dirty = true;
        self.batch_size = (7 * self.batch_size + size) / 8;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        if let Some(open) = self.open.as_mut().filter(|open| open.is_dirty) {
            self.disk.sync_data(&open.file)?;
            open.is_dirty = false;
        }
        Ok(())
    }

    /// Makes the open segment a closed one; an empty one goes back to the prepared ones.
    fn close_segment(&mut self) -> Result<(), DiskError> {
        let Some(open) = self.open.take() else {
            return Ok(());
        };
        if open.used == 0 {
            self.prepared.push_front(open);
            return Ok(());
        }
        let segment = Segment {
            first: open.first_index,
            last: self.files.next_index - 1,
        };
        execute(&self.disk, &plan::close(&open.name, open.used, segment))?;
        self.files.segments.push(segment);
        Ok(())
    }

    fn truncate(&mut self, from: u64) -> Result<(), DiskError> {
        if from >= self.files.next_index {
            return Ok(());
        }
        let snapshot_index = self.snapshot_index();
        assert!(from > snapshot_index, "snapshots are never truncated");
        self.close_segment()?;
        let plan = plan::truncate(&self.files.segments, from);
        for op in &plan.ops {
            let act = |disk: &D| execute(disk, std::slice::from_ref(op));
            match op {
                FileOp::CopyPrefix { to, .. } => self.with_reserved_space(to, act)?,
                _ => act(&self.disk)?,
            }
        }
        self.files.segments = plan.segments;
        self.files.next_index = from;
        Ok(())
    }

    fn install_snapshot(&mut self, meta: &SnapshotMeta) -> Result<(), DiskError> {
        let name = format::snapshot_name(meta);
        self.close_segment()?;
        let plan = plan::install_snapshot(&self.files.segments, &self.files.snapshots, name);
        execute(&self.disk, &plan.ops)?;
        self.files.segments = plan.segments;
        self.files.next_index = name.index + 1;
        self.add_snapshot(name);
        self.prune(name.index, 0)
    }

    /// Returns the index of the newest snapshot; 0 without one.
    fn snapshot_index(&self) -> u64 {
        self.files.snapshots.last().map_or(0, |s| s.index)
    }

    /// Adds a snapshot, which is the newest now: those that would stand before it have been removed.
    fn add_snapshot(&mut self, name: SnapshotName) {
        self.files.snapshots.retain(|other| *other < name);
        self.files.snapshots.push(name);
    }

    fn prune(&mut self, snapshot_index: u64, trailing: u64) -> Result<(), DiskError> {
        let newest = self.snapshot_index();
        assert!(snapshot_index <= newest, "only a snapshot replaces entries");
        let files = &mut self.files;
        let plan = plan::prune(&files.segments, &files.snapshots, snapshot_index, trailing);
        execute(&self.disk, &plan.ops)?;
        files.segments = plan.segments;
        let old = files.snapshots.len().saturating_sub(plan::SNAPSHOTS_KEPT);
        files.snapshots.drain(..old);
        Ok(())
    }
}
