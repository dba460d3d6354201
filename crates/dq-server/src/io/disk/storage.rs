//! The disk operations that a node requests, each returning the input that reports its result.
//!
//! The event loop runs them on a real disk, and the simulator and fuzzers on an in-memory one. Callers only choose the
//! thread and the timing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use crossbeam_channel::Sender;
use dq_raft::disk::Disk;
use dq_raft::log::identity::ClusterId;
use dq_raft::log::plan::Segment;
use dq_raft::log::writer::SnapshotSpace;
use dq_raft::{
    Compression, DiskError, DiskOp, LogRange, LogReader, LogWriter, Persist, Prepared, SnapshotMeta,
};
use dq_vfs::Version;
use dq_wire::disk::names::SnapshotName;

use super::checkpoint::Checkpoints;
use super::{lease_file, snapshot};
use crate::node::Input;
use crate::node::databases::apply::data_bytes;
use crate::node::databases::relocation::Relocation;

/// How often a full disk is checked for free space.
pub const SPACE_RETRY_MS: u64 = 1000;

/// Work for the log writer, executed in order.
#[derive(Debug)]
pub enum DiskWork {
    /// Make this durable.
    Persist(Persist),
    /// Publish a snapshot that was written under temporary names.
    Publish(Box<SnapshotMeta>),
    /// Store the cluster's identity, before the entries that were queued after it.
    StoreCluster(ClusterId),
    /// Close the open segment unless the disk is full, and reply with the snapshots and the closed segments.
    ListFiles(Sender<(Vec<SnapshotName>, Vec<Segment>)>),
    /// Delete this damaged snapshot as soon as there is a newer one.
    DiscardSnapshot(SnapshotName),
}

impl DiskWork {
    /// Returns its operations on the log.
    pub fn ops(&self) -> &[DiskOp] {
        match self {
            DiskWork::Persist(persist) => &persist.ops,
            _ => &[],
        }
    }
}

/// The log of a running node. Every error is fatal, because data in the page cache may have been lost and only
/// rereading the disk after a restart can tell.
#[derive(Debug)]
pub struct Log<D: Disk> {
    /// Writes the files.
    pub writer: LogWriter<D>,
    is_full: bool,
    /// An identity for which there was no space. That must not stop a node that has been started on a full disk to serve
    /// reads. The disk counts as full until the identity is stored.
    unstored_cluster: Option<ClusterId>,
    /// See [`Checkpoints::presence`].
    has_checkpoint: Arc<AtomicBool>,
    /// The snapshots that are to be deleted once there is a newer one.
    damaged: Vec<SnapshotName>,
    committed: Arc<AtomicU64>,
}

impl<D: Disk> Log<D> {
    /// Returns a log with no preallocated space.
    pub fn new(writer: LogWriter<D>) -> Log<D> {
        Log {
            writer,
            is_full: false,
            unstored_cluster: None,
            has_checkpoint: Arc::default(),
            damaged: Vec::new(),
            committed: Arc::default(),
        }
    }

    /// Returns a log that keeps only the newest snapshot while one is a checkpoint. Holding the slots of an older one would
    /// cost as much space as was written since, and an ordinary snapshot next to it as much as all data.
    pub fn beside(self, checkpoints: &Checkpoints<D>) -> Log<D> {
        Log {
            has_checkpoint: checkpoints.presence(),
            ..self
        }
    }

    /// Returns where to store [`Driver::committed_on_disk`](dq_raft::Driver::committed_on_disk), which goes into the next mark
    /// of what the log has synced. A commit thus costs the writer no work of its own.
    pub fn committed(&self) -> Arc<AtomicU64> {
        self.committed.clone()
    }

    /// Passes that index on to the writer.
    pub fn note_committed(&mut self) {
        self.writer
            .note_committed(self.committed.load(Ordering::Relaxed));
    }

    /// Returns whether the last report said that the disk is full.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns whether [`Log::prepare`] must run even though work is queued. A follower of a busy leader may never be
    /// idle, and would otherwise find its disk full only when an append fails.
    pub fn must_prepare(&self) -> bool {
        !self.is_full && self.writer.lacks_segments()
    }

    /// Performs all of this work with a single sync of the log, and one more before a snapshot is published.
    pub fn write(
        &mut self,
        work: impl IntoIterator<Item = DiskWork>,
        mut report: impl FnMut(Input<'static>),
    ) -> Result<(), DiskError> {
        self.retry_cluster()?;
        self.note_committed();
        let mut batch = Vec::new();
        for work in work {
            match work {
                DiskWork::Persist(persist) => {
                    verify_pages(&persist);
                    batch.push(persist);
                }
                DiskWork::Publish(meta) => {
                    // A follower's snapshot may cover entries that are still in the batch, and the log must not end before it.
                    self.write_batch(&mut batch, &mut report)?;
                    self.writer.publish_snapshot(&meta)?;
                    report(Input::SnapshotWritten(meta, true));
                }
                DiskWork::StoreCluster(id) => {
                    if !self.writer.store_cluster(id)? {
                        log::warn!("no space for the cluster's identity, will retry");
                        self.unstored_cluster = Some(id);
                    }
                }
                DiskWork::ListFiles(reply) => {
                    // On a full disk, the rest of the open segment is the space that the node has been promised.
                    if !self.is_full {
                        self.writer.rotate()?;
                    }
                    let (snapshots, segments) = (self.writer.snapshots(), self.writer.segments());
                    // Whoever has asked may have ended.
                    let _ = reply.send((snapshots.to_vec(), segments.to_vec()));
                }
                DiskWork::DiscardSnapshot(name) => self.damaged.push(name),
            }
        }
        self.write_batch(&mut batch, &mut report)?;
        let snapshots = self.writer.snapshots();
        self.damaged.retain(|name| snapshots.contains(name));
        let is_older_damaged = self.damaged.iter().any(|it| snapshots.last() != Some(it));
        if is_older_damaged || self.has_checkpoint.load(Ordering::Acquire) {
            self.writer.remove_older_snapshots()?;
        }
        Ok(())
    }

    fn write_batch(
        &mut self,
        batch: &mut Vec<Persist>,
        report: &mut impl FnMut(Input<'static>),
    ) -> Result<(), DiskError> {
        if !batch.is_empty() {
            report(Input::Durable(self.writer.write(&std::mem::take(batch))?));
        }
        Ok(())
    }

    fn retry_cluster(&mut self) -> Result<(), DiskError> {
        if let Some(id) = self.unstored_cluster
            && self.writer.store_cluster(id)?
        {
            self.unstored_cluster = None;
        }
        Ok(())
    }

    /// Preallocates space for later writes while idle. Returns false if it has to be called again. When space runs out,
    /// the node rejects new writes while it can still store those it has accepted.
    pub fn prepare(&mut self, mut report: impl FnMut(Input<'static>)) -> Result<bool, DiskError> {
        self.retry_cluster()?;
        let is_full = self.unstored_cluster.is_some()
            || match self.writer.prepare()? {
                Prepared::Unfinished => return Ok(false),
                prepared => prepared == Prepared::NoSpace,
            };
        if is_full {
            report(Input::DiskReserve(self.writer.space_on_full_disk()?));
        }
        if std::mem::replace(&mut self.is_full, is_full) != is_full {
            if is_full {
                log::warn!(
                    "the disk is full: reads continue, but writes are refused until it has free space and inodes"
                )
            } else {
                log::warn!("the disk has space again")
            }
            report(Input::DiskFull(is_full));
        }
        Ok(true)
    }
}

/// Verifies the spilled pages of a leader's entries, which may have waited for a slow disk.
fn verify_pages(persist: &Persist) {
    for op in &persist.ops {
        if let DiskOp::Append { entries } = op {
            for chunk in entries.iter().flat_map(|entry| entry.payload.chunks()) {
                dq_vfs::verify_spilled(chunk);
            }
        }
    }
}

/// Reads log entries from disk.
pub fn read_log<D: Disk>(reader: &mut LogReader<D>, range: LogRange) -> Input<'static> {
    let entries = reader.read(range).inspect_err(|error| {
        let LogRange { first, last, .. } = range;
        log::warn!("cannot read entries {first} to {last}: {error}; check the disk");
    });
    Input::LogRead(range, entries.ok())
}

/// Writes a snapshot under temporary names. Returns the work that publishes it, or the report of its failure.
pub fn write_snapshot<D: Disk>(
    disk: &D,
    meta: Box<SnapshotMeta>,
    databases: Vec<(Bytes, Version)>,
    compression: Compression,
    space: &SnapshotSpace,
) -> Result<DiskWork, Input<'static>> {
    let write = || snapshot::write_snapshot(disk, (*meta).clone(), &databases, compression, space);
    let why = match space.lend(write) {
        Ok(Some(written)) => return Ok(DiskWork::Publish(Box::new(written))),
        Ok(None) => "the disk has no space for both; free some".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(not_written(meta, space, &why))
}

/// Like [`write_snapshot`], but writes a checkpoint if the databases are large, and reports where their pages now are.
pub fn write_snapshot_or_checkpoint<D: Disk>(
    (disk, checkpoints): (&D, &Checkpoints<D>),
    meta: Box<SnapshotMeta>,
    databases: Vec<(Bytes, Version)>,
    compression: Compression,
    space: &SnapshotSpace,
    report: impl FnOnce(Input<'static>),
) -> Result<DiskWork, Input<'static>> {
    let Some(begun) = checkpoints.begin(data_bytes(&databases)).transpose() else {
        return write_snapshot(disk, meta, databases, compression, space);
    };
    match space.lend(|| begun?.write((*meta).clone(), &databases, space)) {
        Ok((written, stored)) => {
            report(Input::PagesStored(Relocation::between(databases, stored)));
            Ok(DiskWork::Publish(Box::new(written)))
        }
        Err(error) => Err(not_written(meta, space, &error.to_string())),
    }
}

fn not_written(meta: Box<SnapshotMeta>, space: &SnapshotSpace, why: &str) -> Input<'static> {
    let index = meta.index;
    if space.is_abandoned() {
        log::info!("abandoned snapshot {index} in order to stop");
    } else {
        log::error!("cannot write snapshot {index}, the log keeps growing: {why}");
    }
    Input::SnapshotWritten(meta, false)
}

/// Makes a new lease bound durable. Without one, no leases are granted and reads are confirmed by a quorum.
pub fn store_lease<D: Disk>(disk: &D, bound_ms: u64) -> Input<'static> {
    let stored = lease_file::store(disk, bound_ms).inspect_err(|error| {
        log::warn!("cannot save the lease duration, keeping the old one: {error}");
    });
    Input::LeaseStored(stored.ok().map(|()| bound_ms))
}

#[cfg(test)]
mod tests {
    use dq_raft::testing::sim_disk::{Fault, SimDisk};
    use dq_raft::{DataDir, LogEntry, RecoverOptions};
    use dq_wire::EntryKind;
    use nix::errno::Errno;

    use super::*;

    const ID: ClusterId = ClusterId([1 << 20, 2]);

    fn empty_log() -> (SimDisk, Log<SimDisk>) {
        let disk = SimDisk::new();
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        let (_, writer) = dir.recover(&RecoverOptions::default()).unwrap();
        (disk, Log::new(writer))
    }

    #[test]
    fn identity_takes_preallocated_space_on_a_full_disk() {
        let (disk, mut log) = empty_log();
        while !log.prepare(drop).unwrap() {}
        disk.fill();
        log.write([DiskWork::StoreCluster(ID)], drop).unwrap();
        assert_eq!(ClusterId::read(&disk), Ok(Some(ID)));
    }

    #[test]
    fn disk_counts_as_full_until_the_identity_is_stored() {
        let (disk, mut log) = empty_log();
        disk.fill();
        log.write([DiskWork::StoreCluster(ID)], drop).unwrap();
        assert_eq!(ClusterId::read(&disk), Ok(None));
        // Space is freed right after the retry has failed.
        disk.set_space(None);
        disk.fail(disk.operations(), Fault::Error(Errno::ENOSPC as i32));
        while !log.prepare(drop).unwrap() {}
        assert!(log.is_full());
        while !log.prepare(drop).unwrap() {}
        assert_eq!(ClusterId::read(&disk), Ok(Some(ID)));
        assert!(!log.is_full());
    }

    #[test]
    fn identity_is_retried_before_the_next_write() {
        let (disk, mut log) = empty_log();
        disk.fill();
        log.write([DiskWork::StoreCluster(ID)], drop).unwrap();
        assert_eq!(ClusterId::read(&disk), Ok(None));
        disk.set_space(None);
        let ops = vec![DiskOp::HardState { term: 1, vote: 0 }];
        let work = DiskWork::Persist(Persist { id: 1, ops });
        log.write([work], drop).unwrap();
        assert_eq!(ClusterId::read(&disk), Ok(Some(ID)));
    }

    #[test]
    fn check_of_the_files_keeps_the_open_segment_if_no_other_fits() {
        let (disk, mut log) = empty_log();
        while !log.prepare(drop).unwrap() {}
        let entries = vec![LogEntry {
            index: 1,
            term: 1,
            kind: EntryKind::Barrier,
            payload: Bytes::from_static(&[0; 8]).into(),
        }];
        let ops = vec![
            DiskOp::HardState { term: 1, vote: 0 },
            DiskOp::Append { entries },
        ];
        log.write([DiskWork::Persist(Persist { id: 1, ops })], drop)
            .unwrap();
        while !log.prepare(drop).unwrap() {}
        let mut closed_by_check = || {
            let (reply, files) = crossbeam_channel::unbounded();
            log.write([DiskWork::ListFiles(reply)], drop).unwrap();
            while !log.prepare(drop).unwrap() {}
            assert!(!log.is_full());
            files.recv().unwrap().1.len()
        };
        disk.fill();
        assert_eq!(closed_by_check(), 0);
        disk.set_space(None);
        assert_eq!(closed_by_check(), 1);
    }

    #[test]
    fn other_error_in_storing_the_identity_is_fatal() {
        let (disk, mut log) = empty_log();
        disk.fail(disk.operations(), Fault::Error(Errno::EIO as i32));
        let ops = vec![DiskOp::HardState { term: 1, vote: 0 }];
        let later = DiskWork::Persist(Persist { id: 1, ops });
        let written = log.write([DiskWork::StoreCluster(ID), later], |report| {
            panic!("{report:?}")
        });
        assert!(written.is_err());
    }
}
