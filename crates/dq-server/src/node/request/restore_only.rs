//! Keeps applications from writing to an empty cluster whose backup location belongs to another one.
//!
//! Such a cluster has probably lost its disks, or is about to be restored. An application would take it for a new installation.
//! The rule lasts until the restore has loaded all databases, and never applies again once the cluster has had data.

use dq_vfs::{Error, Step};
use dq_wire::{lease, restore};

use super::fence::open_leases;
use crate::node::Replica;
use crate::node::sessions::connection::Conn;

/// How long clients wait for a location that does not respond, in milliseconds. A client's own timeout is often 10 s.
const WAIT_MS: u64 = 8_000;

/// What is known about the location of this node's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum BackupLocation {
    /// There is none, it cannot be read, or no other cluster owns it.
    #[default]
    NotForeign,
    /// It is being read.
    Unknown,
    /// Another cluster owns it. This is the message for a refused write.
    Foreign(String),
}

/// The state of the rule on one node.
#[derive(Debug, Default)]
pub(crate) struct RestoreOnly {
    location: BackupLocation,
    /// When the first client that has waited for the location goes on without it, in milliseconds.
    pub(crate) waits_until: Option<u64>,
}

impl RestoreOnly {
    pub(crate) fn new(location: BackupLocation) -> RestoreOnly {
        RestoreOnly {
            location,
            waits_until: None,
        }
    }
}

/// Leases and locks stay usable, since a restore and an instance that stands by need them.
fn is_application_data(database: &[u8]) -> bool {
    !database.starts_with(b".dq-")
}

impl Replica {
    /// Records what the backups have found, and lets the clients that wait for it go on.
    pub(crate) fn set_backup_location(&mut self, location: BackupLocation) {
        self.restore_only = RestoreOnly::new(location);
        if let Some(leader) = &mut self.leadership.leader {
            for id in std::mem::take(&mut leader.awaiting_start) {
                self.sessions.wake_by_id(id);
            }
        }
    }

    /// Returns whether a request for this database has to wait until the location has been read.
    pub(crate) fn awaits_backup_location(&mut self, database: &[u8]) -> bool {
        let waits = self.restore_only.location == BackupLocation::Unknown
            && self.is_serving()
            && is_application_data(database)
            && self.is_new();
        if waits {
            (self.restore_only.waits_until).get_or_insert(self.now + WAIT_MS);
        }
        waits
    }

    pub(crate) fn end_wait_for_backup_location(&mut self) {
        if self
            .restore_only
            .waits_until
            .is_some_and(|it| it <= self.now)
        {
            self.set_backup_location(BackupLocation::NotForeign);
        }
    }

    /// Returns why this client must not get the write lock, if the cluster takes only a restore.
    pub(crate) fn restore_only_refusal(&mut self, conn: &Conn) -> Option<String> {
        let BackupLocation::Foreign(message) = &self.restore_only.location else {
            return None;
        };
        if conn.is_restore || !is_application_data(&conn.session.as_ref()?.database) {
            return None;
        }
        if !self.is_new() {
            self.restore_only = RestoreOnly::default();
            return None;
        }
        Some(message.clone())
    }

    /// Returns whether the cluster is empty, or has only a part of a restore.
    fn is_new(&self) -> bool {
        let mut written = self.databases().filter(|(_, it)| !it.holds_nothing());
        !written.any(|(name, _)| is_application_data(name))
            || self.has_unfinished_restore().unwrap_or(false)
    }

    /// Fails if there is no record.
    fn has_unfinished_restore(&self) -> Result<bool, Error> {
        let Some(leases) = self.databases.by_name.get(lease::DATABASE.as_bytes()) else {
            return Ok(false);
        };
        let mut db = open_leases(&self.databases.vfs, &leases.committed)?;
        let query = db.prepare(restore::UNFINISHED.as_bytes())?.stmt;
        Ok(query.expect("the text holds a statement").step()? == Step::Row)
    }
}
