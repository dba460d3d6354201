//! The weekly reading of the snapshots and the log. Otherwise only a start would meet their damage, when the node no
//! longer has the data in memory.
//!
//! ```text
//!   the log writer closes its ─▶ each is read ─▶ damage ─▶ the node takes ─▶ the log writer deletes
//!   segment, and names its files  from the disk            a snapshot        the damaged file
//! ```
//!
//! The files that it names are complete and never change, so none can be caught while it is written. They may be deleted
//! at any time, which does not disturb a read that has begun.

use std::cell::RefCell;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::bounded;
use dq_os::lock;
use dq_raft::log::recover::read_snapshot_meta;
use dq_raft::{FsDisk, LogReader};

use super::log_writer::LogQueue;
use super::snapshot::verify_file;
use super::storage::DiskWork;
use super::uncached::Uncached;
use crate::io::mailbox::Mailbox;
use crate::io::sys::clock::now_ms;
use crate::io::sys::host::Host;
use crate::io::sys::threads;
use crate::node::Input;
use crate::repair::scrub::FileSchedule;

/// Reads the files on a thread that lasts for one pass, so that no repair of a page has to wait for that.
#[derive(Debug)]
pub(crate) struct FileScrubber {
    disk: FsDisk,
    log: LogQueue,
    host: Arc<Host>,
    mailbox: Mailbox,
    schedule: Mutex<FileSchedule>,
    thread: Mutex<Option<JoinHandle<()>>>,
    is_stopped: AtomicBool,
}

impl FileScrubber {
    pub(super) fn new(disk: FsDisk, log: LogQueue, host: Arc<Host>, mailbox: Mailbox) -> Self {
        FileScrubber {
            disk,
            log,
            host,
            mailbox,
            schedule: Mutex::new(FileSchedule::new(Duration::from_millis(now_ms()))),
            thread: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Starts a pass if one is due.
    pub(super) fn poll(self: &Arc<Self>) {
        let mut thread = lock(&self.thread);
        let is_idle = thread.as_ref().is_none_or(JoinHandle::is_finished);
        if !is_idle || !lock(&self.schedule).poll(Duration::from_millis(now_ms())) {
            return;
        }
        let scrubber = Arc::clone(self);
        match threads::spawn("dq-scrub", &self.mailbox, move || scrubber.run()) {
            Ok(started) => *thread = Some(started),
            Err(error) => {
                log::debug!("cannot start a thread to check the log: {error}");
                self.hurry();
            }
        }
    }

    /// Brings the next pass forward, because the disk has shown damage.
    pub(super) fn hurry(&self) {
        lock(&self.schedule).hurry();
    }

    /// Ends a pass without waiting for it, since a bad sector can hold a read for minutes.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    fn run(&self) {
        let (reply, replied) = bounded(1);
        self.log.push(DiskWork::ListFiles(reply));
        // There is no reply if the node has stopped.
        let Ok((snapshots, segments)) = replied.recv() else {
            return;
        };
        for &name in snapshots.iter().rev() {
            if self.finds_damage(|disk| {
                read_snapshot_meta(&disk, name)?;
                Ok(verify_file(&disk, name)?)
            }) {
                self.log.push(DiskWork::DiscardSnapshot(name));
                if snapshots.last() == Some(&name) {
                    self.mailbox.report(Input::SnapshotUnreadable(name.index));
                }
            }
        }
        // The newest first, so that the snapshot for one damaged segment also disposes of the others.
        for &segment in segments.iter().rev() {
            if self.finds_damage(|disk| Ok(LogReader::new(disk).verify(segment)?)) {
                self.mailbox.report(Input::LogDamaged(segment.last));
            }
        }
        if !self.is_stopped.load(Ordering::Relaxed) {
            log::info!("checked the snapshots and the log");
        }
    }

    /// Runs the check of a file. Logs and counts damage, and returns whether there was any.
    fn finds_damage(&self, check: impl FnOnce(Uncached<'_>) -> Result<(), Box<dyn Error>>) -> bool {
        let failure = RefCell::default();
        let Err(error) = check(Uncached {
            disk: &self.disk,
            is_stopped: &self.is_stopped,
            failure: &failure,
        }) else {
            return false;
        };
        match failure.into_inner() {
            _ if self.is_stopped.load(Ordering::Relaxed) => false,
            Some(failure) if failure.is_not_found() => false,
            Some(failure) if !failure.is_unreadable() => {
                log::warn!("cannot check a file for damage: {failure}");
                false
            }
            _ => {
                self.host.damaged_files.fetch_add(1, Ordering::Relaxed);
                log::error!(
                    "found a damaged file, which a snapshot will replace; check the disk: {error}"
                );
                true
            }
        }
    }
}
