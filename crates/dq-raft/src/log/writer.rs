//! The log writer. There is one per data directory; it runs on the disk thread and is the only code that modifies the
//! log.
//!
//! It takes [`Persist`]s and reports the last one that is durable. It uses group commit: the entries of all requests
//! that queued up during the previous write become one batch in the open segment, with one vectored write and one
//! `fdatasync`.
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
//! Syncing a block for the first time also updates the file system's metadata, which costs another 4 KiB and about two
//! thirds more time. So while batches are small, the writer zero-fills the segment ahead of them. For larger batches
//! that would nearly double the bytes written.
//!
//! The order within one call:
//!
//! 1. Term and vote come first, because an entry must never survive a crash with a term newer than the stored one. If
//!    there are several, only the last is written, since nothing was promised under the others.
//! 2. Entries are written in order. A truncation or a snapshot closes the open segment and runs to completion before
//!    any later entries.
//! 3. A full segment is synced and closed before the next one is written to, because a segment's indexes are counted on
//!    from its predecessor.
//! 4. The [mark](crate::log::synced) comes last, when everything is synced.
//!
//! **Any error is fatal.** The state of the disk is then unknown, even after a failed sync, so the writer fails every
//! later call with the same error. The exception is running out of space for the cluster's identity or a new segment.
//! [`LogWriter::prepare`] detects the latter before anything depends on it, and a start on a full disk uses the [`reserve`].
//!
//! Deciding when to write, reading the log and compression are done elsewhere.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;

use bytes::Bytes;
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{self, SnapshotName};
use dq_wire::disk::segment::SEGMENT_HEAD;

use crate::disk::{Disk, DiskError};
use crate::log::execute::{execute, put_file};
use crate::log::format;
use crate::log::identity::{CLUSTER_FILE, ClusterId};
use crate::log::lost;
use crate::log::plan::{self, FileOp, Placement, Segment};
use crate::log::reserve;
use crate::types::{DiskOp, EntryKind, LogEntry, Persist, SnapshotMeta};
pub use space::{Prepared, SnapshotSpace};

mod mark;
mod space;

/// The layout of the log's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriterOptions {
    /// The size of a preallocated open segment in bytes; 8 MiB as in C dqlite. It must be at least 64 and a multiple of
    /// 8.
    pub segment_size: u64,
    /// The number of preallocated segments to keep besides the active one; 2 as in C dqlite.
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
    /// The snapshot is now the newest.
    Newest,
    /// A newer snapshot was installed in the meantime, so this one was deleted.
    Superseded,
}

/// The state of the log's files.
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
    /// The term of the last entry, unless there is none or the log has just been truncated.
    pub(crate) last_term: Option<u64>,
    /// The index of the last entry that holds a configuration, or 0.
    pub(crate) last_change: u64,
    /// An index up to which the entries are known to be committed.
    pub(crate) committed: u64,
}

/// Performs the driver's disk operations in order.
#[derive(Debug)]
pub struct LogWriter<D: Disk> {
    disk: D,
    options: WriterOptions,
    files: LogFiles,
    open: Option<OpenSegment<D::File>>,
    prepared: VecDeque<OpenSegment<D::File>>,
    /// The moving average of recent batch sizes, in bytes.
    batch_size: u64,
    next_counter: u64,
    durable_id: u64,
    failed: Option<DiskError>,
    snapshot_space: Arc<SnapshotSpace>,
    mark: Option<mark::MarkFile<D::File>>,
}

/// An active or preallocated segment.
#[derive(Debug)]
struct OpenSegment<F> {
    file: F,
    name: String,
    /// Bytes written; 0 until the format word and the first batch are there.
    used: u64,
    /// The bytes written so far, including zero fill.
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
            snapshot_space: Arc::default(),
            mark: None,
        }
    }

    /// Performs all `batches` and makes them durable. Returns the id of the last one.
    ///
    /// # Errors
    /// The first disk error, on this and every later call.
    ///
    /// # Panics
    /// On caller bugs that would corrupt the log: entries that are not contiguous, a payload that is not a whole number
    /// of words, or a truncation that reaches into a snapshot.
    pub fn write(&mut self, batches: &[Persist]) -> Result<u64, DiskError> {
        self.unless_failed(|writer| writer.write_all(batches))?;
        if let Some(last) = batches.last() {
            self.durable_id = last.id;
        }
        Ok(self.durable_id)
    }

    /// Publishes a locally taken snapshot by renaming its finished temporary files. The log is unchanged until
    /// [`DiskOp::Prune`].
    ///
    /// # Errors
    /// See [`LogWriter::write`].
    ///
    /// # Panics
    /// If the log ends before the snapshot, which means that the snapshot was not taken from this log.
    pub fn publish_snapshot(&mut self, meta: &SnapshotMeta) -> Result<Published, DiskError> {
        let name = format::snapshot_name(meta);
        if self.snapshot_index() > name.index {
            let files = format::snapshot_files(name);
            self.unless_failed(|writer| {
                writer.disk.remove(&names::temporary(&files.data))?;
                writer.disk.remove(&names::temporary(&files.meta))
            })?;
            return Ok(Published::Superseded);
        }
        assert!(
            name.index < self.files.next_index,
            "the log covers the snapshot"
        );
        self.unless_failed(|writer| {
            // If there is no closed segment, indexes in open segments are counted on from the snapshot. So no open
            // segment may hold an entry that the snapshot covers.
            writer.close_segment()?;
            let plan = plan::publish_snapshot(&writer.files.snapshots, name);
            execute(&writer.disk, &plan)?;
            writer.add_snapshot(name);
            Ok(())
        })?;
        Ok(Published::Newest)
    }

    /// Removes all snapshots but the newest, for a caller that cannot fall back on them.
    ///
    /// # Errors
    /// See [`LogWriter::write`].
    pub fn remove_older_snapshots(&mut self) -> Result<(), DiskError> {
        self.unless_failed(|writer| {
            let snapshots = &mut writer.files.snapshots;
            let older = Vec::from_iter(snapshots.drain(..snapshots.len().saturating_sub(1)));
            execute(&writer.disk, &plan::remove_snapshots(&older))
        })
    }

    /// Makes the cluster's identity durable. Returns false if there is no space for it, even without the preallocated
    /// segments.
    ///
    /// # Errors
    /// See [`LogWriter::write`]. A full disk is not an error here.
    pub fn store_cluster(&mut self, id: ClusterId) -> Result<bool, DiskError> {
        let mut is_stored = true;
        self.unless_failed(|writer| {
            let unfinished = names::temporary(&CLUSTER_FILE);
            match writer.with_reserved_space(&unfinished, |disk| id.write(disk)) {
                Err(error) if error.is_no_space() => is_stored = false,
                done => done?,
            }
            Ok(())
        })?;
        Ok(is_stored)
    }

    /// Closes the open segment, so that every entry is in a file that no longer changes. The zeros that lie ready for the
    /// next entries are written again, because a start reads them too.
    ///
    /// It does nothing if there is no space for another segment, since the rest of the open one is then needed for writes.
    ///
    /// # Errors
    /// See [`LogWriter::write`].
    pub fn rotate(&mut self) -> Result<(), DiskError> {
        self.unless_failed(|writer| {
            if writer.open.is_some() && !writer.add_prepared()? {
                return Ok(());
            }
            writer.close_segment()?;
            writer.prepared.iter_mut().for_each(|it| it.filled = 0);
            Ok(())
        })
    }

    /// Returns the closed segments, ascending.
    pub fn segments(&self) -> &[Segment] {
        &self.files.segments
    }

    /// Returns the snapshots, from the oldest to the newest.
    pub fn snapshots(&self) -> &[SnapshotName] {
        &self.files.snapshots
    }

    /// Returns the index of the last entry that was written.
    pub fn last_index(&self) -> u64 {
        self.files.next_index - 1
    }

    /// Shuts down cleanly: leaves no open segment, and reserves a little space for starting on a full disk.
    ///
    /// # Errors
    /// See [`LogWriter::write`]. The directory can still be recovered.
    pub fn close(mut self) -> Result<(), DiskError> {
        self.unless_failed(|writer| {
            writer.close_segment()?;
            while let Some(unused) = writer.prepared.pop_back() {
                writer.disk.remove(&unused.name)?;
            }
            writer.disk.sync_directory()?;
            reserve::keep(&writer.disk, writer.options.segment_size)
        })?;
        self.sync_mark()
    }

    /// Runs `act`, which must leave all entries synced, and updates the mark.
    fn unless_failed(
        &mut self,
        act: impl FnOnce(&mut LogWriter<D>) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let done = act(self).and_then(|()| self.write_mark());
        done.inspect_err(|error| {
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
                DiskOp::RemoveOlderSnapshots => self.remove_older_snapshots()?,
                DiskOp::LostLog { goal } => {
                    let unfinished = names::temporary(&lost::LOST_LOG_FILE);
                    self.with_reserved_space(&unfinished, |disk| lost::store(disk, *goal))?;
                }
                DiskOp::HardState { .. } | DiskOp::Append { .. } => {}
            }
        }
        self.append(&entries)?;
        self.sync()
    }

    pub(super) fn write_metadata(&mut self, term: u64, vote: u64) -> Result<(), DiskError> {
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
            // Overwrite in place, as C dqlite does. The 32 bytes lie in one sector, and the other file holds the
            // previous state.
            let file = self.disk.open(format::METADATA_NAMES[slot])?;
            self.disk.write_at(&file, 0, &[IoSlice::new(&content)])?;
            self.disk.sync_data(&file)?;
        } else {
            let name = new.file_name();
            let chunks = [Bytes::copy_from_slice(&content)];
            self.with_reserved_space(&names::temporary(&name), |disk| {
                put_file(disk, name, &chunks)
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
            assert!(size.is_multiple_of(8), "payloads are whole words");
            assert!(u32::try_from(size).is_ok(), "payloads are below 4 GiB");
            self.files.last_term = Some(entry.term);
            if entry.kind == EntryKind::Change {
                self.files.last_change = index;
            }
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
                        // Keep at most one batch unsynced, so that recovery can tell corruption from a torn write.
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
        let mut chunks = Vec::with_capacity(2 + batch.len());
        if open.used == 0 {
            open.first_index = batch[0].index;
            chunks.push(IoSlice::new(&SEGMENT_HEAD));
        }
        chunks.push(IoSlice::new(&head));
        for entry in batch {
            let payload = entry.payload.chunks().iter();
            chunks.extend(payload.map(|chunk| IoSlice::new(chunk)));
        }
        self.disk.write_at(&open.file, open.used, &chunks)?;
        let size = chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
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

    /// Closes the open segment, or returns it to the preallocated ones if it is empty.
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
        self.remove_mark()?;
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
        (self.files.next_index, self.files.last_term) = (from, None);
        self.files.last_change = self.files.last_change.min(from - 1);
        Ok(())
    }

    fn install_snapshot(&mut self, meta: &SnapshotMeta) -> Result<(), DiskError> {
        let name = format::snapshot_name(meta);
        self.remove_mark()?;
        self.close_segment()?;
        let plan = plan::install_snapshot(&self.files.segments, &self.files.snapshots, name);
        execute(&self.disk, &plan.ops)?;
        self.files.segments = plan.segments;
        (self.files.next_index, self.files.last_term) = (name.index + 1, Some(name.term));
        self.files.last_change = 0;
        self.add_snapshot(name);
        self.prune(name.index, 0)
    }

    /// Returns the index of the newest snapshot; 0 without one.
    fn snapshot_index(&self) -> u64 {
        self.files.snapshots.last().map_or(0, |s| s.index)
    }

    /// Records a snapshot as the newest. Any that would have shadowed it have been removed.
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
