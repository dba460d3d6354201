//! Gives other threads access to a node's metrics and databases. It adds disk, certificate and backup metrics to those
//! of the event loop.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dq_raft::log::identity::ClusterId;
use dq_raft::log::rebuild::Rebuild;
use dq_raft::log::reserve::RESERVE_FILE;
use dq_wire::BackupSettings;
use dq_wire::disk::names::{FileName, PAGE_FILE};
use dq_wire::rights::{Right, Rights};

use super::{BackupMetrics, DiskMetrics, Metrics, Rebuilds};
use crate::io::event_loop::observer::Observer;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::sys::host::Host;
use crate::node::databases::apply::Databases;
use crate::node::for_backups::{LastState, TermStart};
use crate::node::request::restore_only::BackupLocation;
use crate::node::{Input, Status};

/// How long to wait for the event loop to respond.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Reads a node's state from any thread; cheap to clone. It does not keep the node running.
#[derive(Debug, Clone)]
pub struct Meter {
    mailbox: Mailbox,
    host: Arc<Host>,
    rebuilds: Rebuilds,
}

impl Meter {
    /// Counts a connection without TLS for as long as the result lives.
    pub fn count_plain_connection(&self) -> impl Send + use<> {
        Arc::clone(&self.host.plain)
    }

    /// Returns a meter for the node behind this mailbox.
    pub(crate) fn new(mailbox: Mailbox, host: Arc<Host>, rebuild: Option<Rebuild>) -> Meter {
        let rebuilds = rebuild.map_or_else(Rebuilds::default, |it| Rebuilds {
            count: it.count,
            last: Some(it.time),
        });
        Meter {
            mailbox,
            host,
            rebuilds,
        }
    }

    /// Returns the metrics, or `None` if the node has stopped or does not respond.
    pub fn read(&self) -> Option<Metrics> {
        let mut metrics = *self.ask(Mail::Metrics)?;
        // The disk may be slow, so it is read here rather than on the event loop.
        metrics.disk = self.disk();
        metrics.rebuilds = self.rebuilds;
        metrics.certificates = self.host.expiries();
        metrics.backups = self.host.backups().metrics;
        metrics.backup_settings = self.host.backups().settings.clone();
        Some(metrics)
    }

    /// Returns the node's status, or `None` if it has stopped or does not respond.
    pub fn status(&self) -> Option<Status> {
        self.ask(Mail::Status)
    }

    /// Returns a consistent view of all non-empty databases as applied on this node, or `None` if the node has stopped
    /// or does not respond. Holding the versions keeps their pages alive.
    pub fn databases(&self) -> Option<Databases> {
        self.databases_with_status().map(|(_, databases)| databases)
    }

    /// Like [`Meter::databases`], and also returns the node's status at that moment.
    pub fn databases_with_status(&self) -> Option<(Status, Databases)> {
        self.ask(Mail::Databases)
    }

    /// Returns the cluster's identity, or `None` if the node has stopped or does not respond. Clusters bootstrapped by
    /// C dqlite have no identity.
    pub fn cluster_id(&self) -> Option<Option<ClusterId>> {
        self.ask(Mail::ClusterId)
    }

    /// Returns the beginning of the node's term, or `None` if it does not lead or respond.
    pub fn term_start(&self) -> Option<TermStart> {
        self.ask(Mail::TermStart)?
    }

    /// Returns a channel that gets the node's state when it stops.
    pub fn last_state(&self) -> Receiver<LastState> {
        self.mailbox.ask(Mail::LastState)
    }

    /// Replaces or removes the observer of the Raft state. The previous one may still get a few states.
    pub fn observe(&self, observer: Option<Observer>) {
        self.mailbox.send(Mail::Observe(observer.map(Box::new)));
    }

    /// Tells the node whose backup location it has.
    pub fn set_backup_location(&self, location: BackupLocation) {
        self.mailbox.report(Input::BackupLocation(location));
    }

    /// Returns the absolute path of the data directory.
    pub fn directory(&self) -> &Path {
        &self.host.dir
    }

    /// Returns whether backups are running on this node.
    pub fn has_backups(&self) -> bool {
        self.host.backups().settings.is_on()
    }

    /// Returns whether some stored pages are known to be damaged.
    pub fn has_damaged_pages(&self) -> bool {
        self.host.damaged_pages.load(Relaxed) > 0
    }

    /// Sets the state of backups that the metrics report.
    pub fn set_backups(&self, backups: BackupMetrics) {
        self.host.backups().metrics = Some(backups);
        self.mailbox.send(Mail::Host(self.host.report().into()));
    }

    /// Sets the options of the backups, for the metrics and the next status report.
    pub fn set_backup_settings(&self, settings: BackupSettings) {
        self.host.backups().settings = settings;
    }

    /// Sets the error of the last backup for the status report. Pass `None` after a successful backup.
    pub fn set_backup_failure(&self, why: Option<String>) {
        self.host.backups().failure = why;
        self.mailbox.send(Mail::Host(self.host.report().into()));
    }

    /// Sets whether the password file for HTTP is invalid, for the status report.
    pub fn set_invalid_passwords(&self, is_invalid: bool) {
        (self.host.has_invalid_passwords).store(is_invalid, Relaxed);
        self.mailbox.send(Mail::Host(self.host.report().into()));
    }

    /// Checks a right on behalf of a client that the application serves itself, for example from a
    /// [`Reader`](crate::Reader).
    ///
    /// # Errors
    /// The right is missing. The refusal is [recorded](Meter::record_refusal), and the error is the message for the
    /// client.
    pub fn require(&self, client: &str, rights: &Rights, right: Right<'_>) -> Result<(), String> {
        if rights.allows(right) {
            return Ok(());
        }
        let message = right.refusal();
        self.record_refusal(client, &message);
        Err(message)
    }

    /// Counts a refusal in the node's metrics, and logs it at a limited rate. Neither argument may contain a secret.
    pub fn record_refusal(&self, client: &str, why: &str) {
        let refusal = Input::Refusal(client.to_owned(), why.to_owned());
        self.mailbox.report(refusal);
    }

    fn ask<T>(&self, mail: impl FnOnce(Sender<T>) -> Mail) -> Option<T> {
        self.mailbox.ask(mail).recv_timeout(TIMEOUT).ok()
    }

    fn disk(&self) -> Option<DiskMetrics> {
        let mut disk = DiskMetrics::default();
        for entry in std::fs::read_dir(&self.host.dir).ok()? {
            let entry = entry.ok()?;
            // A file that has just been removed counts as empty.
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            let name = entry.file_name();
            let is_page_file = entry.file_name() == PAGE_FILE;
            let part = match name.to_str().and_then(FileName::parse) {
                _ if name == RESERVE_FILE => &mut disk.log,
                Some(FileName::OpenSegment { .. } | FileName::ClosedSegment { .. }) => {
                    &mut disk.log
                }
                Some(FileName::Snapshot(_) | FileName::SnapshotMeta(_)) => &mut disk.snapshots,
                _ if is_page_file => &mut disk.snapshots,
                _ => &mut disk.other,
            };
            // Only the page file has holes.
            *part += if is_page_file {
                metadata.blocks() * 512
            } else {
                metadata.len()
            };
        }
        (_, disk.free) = self.host.disk()?;
        Some(disk)
    }
}
