//! The log writer thread, which makes disk work durable in order so that the event loop never waits for the disk.
//!
//! It uses group commit: writes that queue up during one `fdatasync` share the next one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, unbounded};
use dq_raft::disk::Disk;
use dq_raft::{DiskError, DiskOp, FsDisk, LogWriter, Persist};

use super::storage::{DiskWork, Log, SPACE_RETRY_MS};
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::sys::clock::now_micros;
use crate::io::sys::threads;
use crate::node::Input;

/// The maximum number of batches per sync, which bounds memory use and the delay before the first report.
const BATCHES: usize = 1024;

/// The time between two syncs of the mark of what the log has synced. After a power failure, it lags by at most this much.
const MARK_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Work for the thread. `None` tells it to exit.
type Work = Option<DiskWork>;

/// A handle that lets other threads queue work for the log writer.
#[derive(Debug, Clone)]
pub(crate) struct LogQueue(Sender<Work>);

impl LogQueue {
    /// Queues work behind what the node has already queued.
    pub(crate) fn push(&self, work: DiskWork) {
        // If the thread has exited, it has already reported why.
        let _ = self.0.send(Some(work));
    }
}

/// The thread, with the ids of the last requested and last completed work.
#[derive(Debug)]
pub(crate) struct LogWriterThread {
    work: Sender<Work>,
    thread: Option<JoinHandle<LogWriter<FsDisk>>>,
    asked: u64,
    done: u64,
    committed: Arc<AtomicU64>,
}

impl LogWriterThread {
    /// Preallocates log space and starts the thread. A full disk is reported first, because a node must not accept
    /// writes that it cannot store.
    pub(crate) fn start(
        mut log: Log<FsDisk>,
        mailbox: Mailbox,
    ) -> std::io::Result<LogWriterThread> {
        let prepared = log.prepare(|input| mailbox.report(input));
        prepared.map_err(std::io::Error::other)?;
        let (work, queue) = unbounded();
        let committed = log.committed();
        let thread = threads::spawn("dq-log", &mailbox.clone(), move || {
            if let Err(error) = write_until_closed(&mut log, &queue, &mailbox) {
                mailbox.send(Mail::DiskFailed(error));
            }
            log.writer
        })?;
        Ok(LogWriterThread {
            work,
            thread: Some(thread),
            asked: 0,
            done: 0,
            committed,
        })
    }

    /// Returns a queue to the thread.
    pub(crate) fn queue(&self) -> LogQueue {
        LogQueue(self.work.clone())
    }

    /// Queues work. The node's limit on uncommitted bytes bounds the queue.
    pub(crate) fn persist(&mut self, persist: Persist) {
        self.asked = persist.id;
        // If the thread has exited, it has already reported why.
        let _ = self.work.send(Some(DiskWork::Persist(persist)));
    }

    /// Queues the removal of the files that a snapshot has replaced. While the node runs, Raft requests this.
    pub(crate) fn prune(&mut self, snapshot_index: u64, trailing: u64) {
        let ops = vec![DiskOp::Prune {
            snapshot_index,
            trailing,
        }];
        let id = self.asked + 1;
        self.persist(Persist { id, ops });
    }

    /// Records that everything up to `id` has been reported durable.
    pub(crate) fn completed(&mut self, id: u64) {
        self.done = id;
    }

    /// See [`Log::committed`].
    pub(crate) fn note_committed(&self, index: u64) {
        self.committed.store(index, Ordering::Relaxed);
    }

    /// Returns whether any work is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.done < self.asked
    }

    /// Returns the number of batches not yet reported durable.
    pub(crate) fn queued(&self) -> u64 {
        self.asked.saturating_sub(self.done)
    }

    /// Writes the queued work and joins the thread. The log is closed only if `healthy` is set.
    ///
    /// The outer error is the thread's panic, and the inner one is a failure to close the log.
    pub(crate) fn stop(&mut self, healthy: bool) -> thread::Result<Result<(), DiskError>> {
        let _ = self.work.send(None);
        let writer = self.thread.take().map(JoinHandle::join).transpose()?;
        Ok(writer.filter(|_| healthy).map_or(Ok(()), LogWriter::close))
    }
}

fn write_until_closed(
    log: &mut Log<FsDisk>,
    queue: &Receiver<Work>,
    mailbox: &Mailbox,
) -> Result<(), DiskError> {
    let (mut stopping, mut mark_due) = (false, None);
    while !stopping && let Some(first) = next_work(log, queue, mailbox, &mut mark_due)? {
        let more = queue.try_iter().take(BATCHES - 1).map_while(|work| {
            stopping = work.is_none();
            work
        });
        let mut began = now_micros();
        log.write(std::iter::once(first).chain(more), |input| {
            let took = now_micros().saturating_sub(began);
            began += took;
            mailbox.send(match input {
                Input::Durable(id) => Mail::Durable(id, took),
                input => Mail::Input(input),
            });
        })?;
    }
    log.note_committed();
    Ok(())
}

/// Syncs the mark if that is `due`, and returns how long it is until it has to be synced again.
fn sync_mark(log: &mut Log<impl Disk>, due: &mut Option<Instant>) -> Result<Duration, DiskError> {
    let now = Instant::now();
    if due.take_if(|due| *due <= now).is_some() {
        log.note_committed();
        log.writer.sync_mark()?;
    }
    if log.writer.has_unsynced_mark() {
        due.get_or_insert(now + MARK_SYNC_INTERVAL);
    }
    Ok(due.map_or(Duration::MAX, |due| due - now))
}

/// Waits for work, preallocating log space first.
fn next_work(
    log: &mut Log<impl Disk>,
    queue: &Receiver<Work>,
    mailbox: &Mailbox,
    mark_due: &mut Option<Instant>,
) -> Result<Work, DiskError> {
    while log.must_prepare() {
        log.prepare(|input| mailbox.report(input))?;
    }
    loop {
        let mut wait = sync_mark(log, mark_due)?;
        match queue.try_recv() {
            Ok(work) => return Ok(work),
            Err(TryRecvError::Disconnected) => return Ok(None),
            Err(TryRecvError::Empty) => {}
        }
        if !log.prepare(|input| mailbox.report(input))? {
            continue;
        }
        if log.is_full() {
            wait = wait.min(Duration::from_millis(SPACE_RETRY_MS));
        }
        match queue.recv_timeout(wait) {
            Ok(work) => return Ok(work),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use dq_raft::testing::sim_disk::SimDisk;
    use dq_raft::{DataDir, RecoverOptions};

    use super::*;

    #[test]
    fn busy_writer_notices_a_full_disk() {
        let disk = SimDisk::new();
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        let (_, writer) = dir.recover(&RecoverOptions::default()).unwrap();
        let ((mailbox, mail), (work, queue)) = (Mailbox::detached(), unbounded());
        let ops = vec![DiskOp::HardState { term: 1, vote: 0 }];
        work.send(Some(DiskWork::Persist(Persist { id: 1, ops })))
            .unwrap();
        disk.fill();
        let next = next_work(&mut Log::new(writer), &queue, &mailbox, &mut None);
        assert!(next.unwrap().is_some());
        let last = mail.try_iter().last();
        assert!(matches!(last, Some(Mail::Input(Input::DiskFull(true)))));
    }
}
