//! The log writer: makes disk work durable, in order, and everything that has queued up at once.
//!
//! While one `fdatasync` runs, the writes of other clients queue up and share the next one. That is the group commit,
//! and the reason why the event loop never waits for a disk.

use crate::node::Input;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, unbounded};
use dq_raft::{DiskError, FsDisk, LogWriter, Persist, Prepared, SnapshotMeta};

use super::clock::now_micros;
use super::mailbox::{Mail, Mailbox};
use super::threads;

/// Time between two checks for space on a full disk.
const SPACE_RETRY: Duration = Duration::from_secs(1);

/// Batches taken at once, so that memory and the time to the first report stay bounded.
const BATCHES: usize = 1024;

#[derive(Debug)]
enum Work {
    Persist(Persist),
    Publish(Box<SnapshotMeta>),
    Stop,
}

/// A queue to the log writer, for other threads.
#[derive(Debug, Clone)]
pub(crate) struct LogQueue(Sender<Work>);

impl LogQueue {
    /// Publishes a snapshot whose files were written under temporary names.
    pub(crate) fn publish(&self, meta: Box<SnapshotMeta>) {
        // A thread that has ended has reported why.
        let _ = self.0.send(Work::Publish(meta));
    }
}

/// The thread, and the ids of the last work requested and done.
#[derive(Debug)]
pub(crate) struct LogWriterThread {
    work: Sender<Work>,
    thread: Option<JoinHandle<LogWriter<FsDisk>>>,
    asked: u64,
    done: u64,
}

impl LogWriterThread {
    /// Sets space aside, and starts the thread. If the disk is full, that is the first report: a node must not accept
    /// writes that it cannot store.
    pub(crate) fn start(
        mut writer: LogWriter<FsDisk>,
        mailbox: Mailbox,
    ) -> std::io::Result<LogWriterThread> {
        let prepared = writer.prepare().map_err(std::io::Error::other)?;
        let full = prepared == Prepared::NoSpace;
        if full {
            report_space(&mailbox, full);
        }
        let (work, queue) = unbounded();
        let thread = threads::spawn("dq-log", &mailbox.clone(), move || {
            write_until_closed(writer, full, &queue, &mailbox)
        })?;
        Ok(LogWriterThread {
            work,
            thread: Some(thread),
            asked: 0,
            done: 0,
        })
    }

    /// Returns a queue to the thread.
    pub(crate) fn queue(&self) -> LogQueue {
        LogQueue(self.work.clone())
    }

    /// Queues work. The queue is bounded by the uncommitted bytes that the node allows.
    pub(crate) fn persist(&mut self, persist: Persist) {
        self.asked = persist.id;
        // A thread that has ended has reported why.
        let _ = self.work.send(Work::Persist(persist));
    }

    /// Notes that everything up to `id` was reported durable.
    pub(crate) fn completed(&mut self, id: u64) {
        self.done = id;
    }

    /// Returns whether work is under way.
    pub(crate) fn is_busy(&self) -> bool {
        self.done < self.asked
    }

    /// Returns the number of batches that are not reported durable.
    pub(crate) fn queued(&self) -> u64 {
        self.asked.saturating_sub(self.done)
    }

    /// Writes the queued work, then closes the log if it is sound.
    pub(crate) fn stop(&mut self, sound: bool) -> Result<(), String> {
        let _ = self.work.send(Work::Stop);
        let Some(thread) = self.thread.take() else {
            return Ok(());
        };
        match thread.join() {
            Ok(writer) if sound => writer.close().map_err(|error| error.to_string()),
            Ok(_) => Ok(()),
            Err(_) => Err("the log writer panicked".to_owned()),
        }
    }
}

fn write_until_closed(
    mut writer: LogWriter<FsDisk>,
    full: bool,
    queue: &Receiver<Work>,
    mailbox: &Mailbox,
) -> LogWriter<FsDisk> {
    // A failed write or sync is final: data in the page cache may be lost, and only a restart that reads the disk can
    // tell.
    if let Err(error) = write_all(&mut writer, full, queue, mailbox) {
        mailbox.send(Mail::DiskFailed(error.to_string()));
    }
    writer
}

/// Reports that the disk is full, or that it has space again.
fn report_space(mailbox: &Mailbox, full: bool) {
    if full {
        log::warn!("the disk is full: reads go on, writes are refused until there is space")
    } else {
        log::warn!("the disk has space again")
    }
    mailbox.send(Mail::Input(Input::DiskFull(full)));
}

fn write_all(
    writer: &mut LogWriter<FsDisk>,
    mut full: bool,
    queue: &Receiver<Work>,
    mailbox: &Mailbox,
) -> Result<(), DiskError> {
    let mut batch = Vec::new();
    let mut stopping = false;
    while !stopping {
        let mut next = match queue.try_recv() {
            Ok(work) => work,
            Err(TryRecvError::Disconnected) => return Ok(()),
            Err(TryRecvError::Empty) => {
                // There is no work: a good time to set space aside for later writes. If that fails, the node refuses
                // writes while there is still space for those that it has accepted, and tries again until there is
                // more.
                let prepared = writer.prepare()?;
                if prepared == Prepared::Unfinished {
                    continue;
                }
                let no_space = prepared == Prepared::NoSpace;
                if no_space != full {
                    full = no_space;
                    report_space(mailbox, full);
                }
                let wait = if full { SPACE_RETRY } else { Duration::MAX };
                match queue.recv_timeout(wait) {
                    Ok(work) => work,
                    Err(RecvTimeoutError::Timeout) => continue,
                    Err(RecvTimeoutError::Disconnected) => return Ok(()),
                }
            }
        };
        loop {
            match next {
                Work::Persist(persist) => batch.push(persist),
                Work::Stop => stopping = true,
                Work::Publish(meta) => {
                    writer.publish_snapshot(&meta)?;
                    mailbox.send(Mail::Input(Input::SnapshotWritten(meta, true)));
                }
            }
            if batch.len() >= BATCHES {
                break;
            }
            next = match queue.try_recv() {
                Ok(work) => work,
                Err(_) => break,
            };
        }
        if !batch.is_empty() {
            let began = now_micros();
            let id = writer.write(&batch)?;
            mailbox.send(Mail::Durable(id, now_micros().saturating_sub(began)));
            batch.clear();
        }
    }
    Ok(())
}
