//! Background disk work: writing snapshots, starting snapshot transfers, storing the lease file, and reading log
//! entries and pages that are no longer cached.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, iter};

use crossbeam_channel::{Sender, unbounded};
use dq_raft::log::writer::SnapshotSpace;
use dq_raft::{Compression, FsDisk, LogRange, LogReader, SnapshotMeta};

use super::checkpoint::Checkpoints;
use super::checkpoint::repair::Repairer;
use super::erasure_marker::ErasureMarker;
use super::file_scrubber::FileScrubber;
use super::housekeeping;
use super::log_writer::{LogQueue, LogWriterThread};
use super::page_loader::PageLoader;
use super::snapshot_transfer::OutgoingSnapshot;
use super::storage::{self, write_snapshot_or_checkpoint};
use super::written_by_c;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::peer::stream::Peers;
use crate::io::sys::host::Host;
use crate::io::sys::threads;
use crate::node::Input;
use crate::node::databases::apply::Databases;
use crate::node::databases::going_back::FinalSnapshot;
use crate::node::leader::indexes::WrittenByC;

/// An unused log reader closes its segments after this long, so that their space is freed when they are deleted.
const READER_IDLE: Duration = Duration::from_secs(5);

/// Writes snapshots one at a time, and starts a thread for each snapshot transfer.
#[derive(Debug)]
pub(crate) struct Background {
    disk: FsDisk,
    checkpoints: Arc<Checkpoints<FsDisk>>,
    compression: Compression,
    space: Arc<SnapshotSpace>,
    mailbox: Mailbox,
    work: Option<Sender<(Box<SnapshotMeta>, Databases, WrittenByC)>>,
    thread: Option<JoinHandle<()>>,
    /// The log reader thread, started the first time a follower lags.
    reads: Option<(Sender<LogRange>, JoinHandle<()>)>,
    pub(crate) host: Arc<Host>,
    pub(crate) repairer: Repairer,
    scrubber: Arc<FileScrubber>,
    erasure: Arc<ErasureMarker>,
    pub(crate) loader: PageLoader,
    /// Threads that store the lease bound and the cluster identity. Some may have finished.
    storing: Vec<JoinHandle<()>>,
    /// The cancellation flag of the latest snapshot transfer to each peer.
    sending: BTreeMap<u64, Arc<AtomicBool>>,
}

impl Background {
    /// Starts the snapshot thread. It writes snapshots to `disk` under temporary names, and the log writer then
    /// publishes them in order with its other work.
    pub(crate) fn start(
        disk: FsDisk,
        checkpoints: Arc<Checkpoints<FsDisk>>,
        compression: Compression,
        log: LogQueue,
        space: Arc<SnapshotSpace>,
        host: Arc<Host>,
        mailbox: Mailbox,
    ) -> io::Result<Background> {
        dq_vfs::free_in_background();
        let (work, queue) = unbounded::<(Box<SnapshotMeta>, Databases, WrittenByC)>();
        let (target, lent, reports) = (disk.clone(), space.clone(), mailbox.clone());
        let keeper = checkpoints.clone();
        let scrubber = FileScrubber::new(disk.clone(), log.clone(), host.clone(), mailbox.clone());
        let scrubber = Arc::new(scrubber);
        let thread = threads::spawn("dq-snapshot", &mailbox, move || {
            for (meta, databases, of_c) in queue {
                written_by_c::store(&target, &of_c);
                // The versions are dropped before reporting, so their memory is already free when the report arrives.
                let (to, report) = ((&target, &*keeper), |input| reports.report(input));
                match write_snapshot_or_checkpoint(to, meta, databases, compression, &lent, report)
                {
                    Ok(publish) => log.push(publish),
                    Err(failed) => reports.report(failed),
                }
                if let Some(error) = keeper.failed_sync() {
                    reports.send(Mail::DiskFailed(error.clone()));
                }
            }
        })?;
        Ok(Background {
            repairer: Repairer::new(
                checkpoints.clone(),
                scrubber.clone(),
                host.clone(),
                mailbox.clone(),
            ),
            scrubber,
            erasure: Arc::new(ErasureMarker::new(disk.clone())),
            loader: PageLoader::new(mailbox.clone()),
            disk,
            checkpoints,
            compression,
            space,
            mailbox,
            work: Some(work),
            thread: Some(thread),
            reads: None,
            host,
            storing: Vec::new(),
            sending: BTreeMap::new(),
        })
    }

    /// Reads log entries and reports them. The node has at most one such request in flight per follower.
    pub(crate) fn read_log(&mut self, range: LogRange) {
        if self.reads.is_none() {
            self.reads = self.start_reading();
        }
        match &self.reads {
            Some((reads, _)) => {
                // The thread lives as long as the sender.
                let _ = reads.send(range);
            }
            None => self.mailbox.report(Input::LogRead(range, None)),
        }
    }

    fn start_reading(&self) -> Option<(Sender<LogRange>, JoinHandle<()>)> {
        let (reads, queue) = unbounded();
        let (disk, mailbox) = (self.disk.clone(), self.mailbox.clone());
        let scrubber = Arc::clone(&self.scrubber);
        let read = move || {
            for first in &queue {
                let mut reader = LogReader::new(disk.clone());
                let further = iter::from_fn(|| queue.recv_timeout(READER_IDLE).ok());
                for range in iter::once(first).chain(further) {
                    let read = storage::read_log(&mut reader, range);
                    if matches!(read, Input::LogRead(_, None)) {
                        scrubber.hurry();
                    }
                    mailbox.report(read);
                }
            }
        };
        match threads::spawn("dq-read", &self.mailbox, read) {
            Ok(thread) => Some((reads, thread)),
            Err(error) => {
                log::warn!(
                    "cannot read the log for a lagging member: cannot start a thread: {error}"
                );
                None
            }
        }
    }

    /// Queues a snapshot; the node requests one at a time.
    pub(crate) fn snapshot(&self, meta: Box<SnapshotMeta>, databases: Databases, of_c: WrittenByC) {
        if let Some(work) = &self.work {
            // The thread lives as long as the sender.
            let _ = work.send((meta, databases, of_c));
        }
    }

    /// Writes a snapshot on this thread, after [`Background::stop`]. A failure is only logged, since the log is complete.
    pub(crate) fn write_final_snapshot(&self, snapshot: FinalSnapshot, log: &mut LogWriterThread) {
        if self.is_emptied() {
            return;
        }
        let FinalSnapshot {
            meta,
            databases,
            of_c,
            trailing,
        } = snapshot;
        let index = meta.index;
        log::info!("writing snapshot {index} before stopping");
        written_by_c::store(&self.disk, &of_c);
        let to = (&self.disk, &*self.checkpoints);
        let written =
            write_snapshot_or_checkpoint(to, meta, databases, self.compression, &self.space, drop);
        if let Ok(publish) = written {
            log.queue().push(publish);
            // A node that is restarted often may never take a regular snapshot.
            log.prune(index, trailing);
        }
    }

    /// See [`Checkpoints::erase_free_slots`].
    pub(crate) fn erase_free_slots(&self) {
        self.checkpoints.erase_free_slots();
    }

    /// Makes a new lease bound durable. The node waits for the report before requesting another.
    pub(crate) fn store_lease(&mut self, bound_ms: u64) {
        let (disk, mailbox) = (self.disk.clone(), self.mailbox.clone());
        let store = move || mailbox.report(storage::store_lease(&disk, bound_ms));
        self.storing.retain(|thread| !thread.is_finished());
        match threads::spawn("dq-store", &self.mailbox, store) {
            // The thread is joined before the directory is unlocked.
            Ok(thread) => self.storing.push(thread),
            Err(error) => {
                log::warn!("cannot save the lease duration: cannot start a thread: {error}");
                self.mailbox.report(Input::LeaseStored(None));
            }
        }
    }

    /// Returns whether the data directory has been emptied. This waits for the disk.
    pub(crate) fn is_emptied(&self) -> bool {
        self.host.is_emptied()
    }

    /// Returns whether the page file that a start would need has been deleted. This waits for the disk.
    pub(crate) fn is_checkpoint_lost(&self) -> bool {
        self.checkpoints.lost().is_some()
    }

    /// Starts a round of housekeeping on another thread. The caller waits for its host report before starting another.
    pub(crate) fn start_housekeeping(&self, is_erasing: bool) {
        let (host, mailbox) = (Arc::clone(&self.host), self.mailbox.clone());
        let checkpoints = Arc::clone(&self.checkpoints);
        let scrubber = Arc::clone(&self.scrubber);
        let erasure = Arc::clone(&self.erasure);
        let round = move || {
            housekeeping::run(
                &checkpoints,
                (&erasure, is_erasing),
                &scrubber,
                &host,
                &mailbox,
            );
        };
        if let Err(error) = threads::spawn("dq-housekeeping", &self.mailbox, round) {
            log::debug!("cannot start a thread for housekeeping: {error}");
            // A large commit may be waiting for the report.
            self.mailbox.send(Mail::Host(self.host.report().into()));
        }
    }

    /// Sends a snapshot to a peer on a dedicated thread and stream, cancelling any earlier transfer to that peer.
    pub(crate) fn send_snapshot(
        &mut self,
        peers: &Peers,
        to: u64,
        address: &str,
        term: u64,
        meta: SnapshotMeta,
    ) {
        let (connector, mailbox) = (peers.connector(), self.mailbox.clone());
        let (disk, address) = (self.disk.clone(), address.to_owned());
        let checkpoints = Arc::clone(&self.checkpoints);
        let scrubber = Arc::clone(&self.scrubber);
        self.cancel_snapshot(to);
        let cancelled = Arc::new(AtomicBool::new(false));
        self.sending.insert(to, cancelled.clone());
        let spawned = threads::spawn(&format!("dq-send-{to}"), &self.mailbox, move || {
            let index = meta.index;
            let mut sending = OutgoingSnapshot {
                to,
                mailbox: &mailbox,
                cancelled: &cancelled,
                reported: Instant::now(),
                unreadable: false,
            };
            let sent = sending.send((&disk, &checkpoints), &connector, &address, term, meta);
            if cancelled.load(Ordering::Relaxed) {
                return;
            }
            match &sent {
                Ok(()) => log::info!("snapshot {index} sent to node {to} at {address}"),
                Err(error) => {
                    log::warn!("snapshot {index} not sent to node {to} at {address}: {error}")
                }
            }
            if sending.unreadable {
                scrubber.hurry();
                mailbox.report(Input::SnapshotUnreadable(index));
            }
            mailbox.report(Input::SnapshotSent(to, sent.is_ok()));
        });
        if let Err(error) = spawned {
            log::warn!("no snapshot sent to node {to}: cannot start a thread: {error}");
            self.mailbox.report(Input::SnapshotSent(to, false));
        }
    }

    /// Cancels the snapshot that is being sent to this peer.
    pub(crate) fn cancel_snapshot(&mut self, to: u64) {
        if let Some(cancelled) = self.sending.remove(&to) {
            cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Ends all changes to the directory, once the log writer has stopped. A failed disk is left untouched.
    pub(crate) fn close(&self, is_healthy: bool, is_erasing: bool) {
        if is_healthy {
            self.checkpoints.tidy();
        }
        if is_healthy && !self.is_emptied() {
            self.erasure.set(is_erasing);
        }
        self.erasure.close();
        self.checkpoints.close();
    }

    /// Cancels snapshot transfers, and the snapshot that is being written unless told to finish it. Waits for the
    /// remaining work.
    pub(crate) fn stop(&mut self, finishes_snapshot: bool) {
        self.space.set_abandoned(!finishes_snapshot);
        for cancelled in self.sending.values() {
            cancelled.store(true, Ordering::Relaxed);
        }
        if let Some((reads, thread)) = self.reads.take() {
            drop(reads);
            let _ = thread.join();
        }
        self.scrubber.stop();
        self.loader.stop();
        for thread in self.storing.drain(..) {
            let _ = thread.join();
        }
        self.work = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        self.space.set_abandoned(false);
    }
}
