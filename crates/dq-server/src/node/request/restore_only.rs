//! Keeps applications from writing to an empty cluster whose backup location belongs to another one.
//!
//! Such a cluster has probably lost its disks, or is about to be restored. An application would take it for a new installation.
//! The rule lasts until the restore has loaded all databases, and never applies again once the cluster has had data.

use dq_vfs::{Error, Step};
use dq_wire::catalog::{UNFINISHED_RESTORE, is_internal};
use dq_wire::lease;

use super::fence::open_leases;
use crate::node::sessions::connection::Conn;
use crate::node::{Replica, ruled_out};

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

/// What the location means for one client and one database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Location {
    /// Nothing, as in any cluster that has data.
    #[default]
    Irrelevant,
    /// The cluster is empty, and its location is still being read.
    Unread,
    /// The cluster is empty, another one owns its location, and the client is no restore.
    Foreign,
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

    /// Records that a client waits for the location.
    pub(crate) fn limit_wait(&mut self, now: u64) {
        self.waits_until.get_or_insert(now + WAIT_MS);
    }

    /// Returns the message for a refused write.
    pub(crate) fn message(&self) -> String {
        match &self.location {
            BackupLocation::Foreign(message) => message.clone(),
            _ => ruled_out("a write is refused only for a foreign location"),
        }
    }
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

    /// Leases and locks stay usable, since a restore and an instance that stands by need them.
    pub(crate) fn location_for(&mut self, conn: &Conn, database: &[u8]) -> Location {
        match self.restore_only.location {
            BackupLocation::NotForeign => Location::Irrelevant,
            _ if is_internal(database) || !self.is_serving() => Location::Irrelevant,
            BackupLocation::Unknown if self.is_new() => Location::Unread,
            BackupLocation::Unknown => Location::Irrelevant,
            BackupLocation::Foreign(_) if conn.is_restore => Location::Irrelevant,
            BackupLocation::Foreign(_) if self.is_new() => Location::Foreign,
            BackupLocation::Foreign(_) => {
                self.restore_only = RestoreOnly::default();
                Location::Irrelevant
            }
        }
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

    /// Returns whether the cluster is empty, or has only a part of a restore.
    fn is_new(&self) -> bool {
        let mut written = self.databases().filter(|(_, it)| !it.holds_nothing());
        !written.any(|(name, _)| !is_internal(name))
            || self.has_unfinished_restore().unwrap_or(false)
    }

    /// Fails if there is no record.
    fn has_unfinished_restore(&self) -> Result<bool, Error> {
        let Some(leases) = self.databases.by_name.get(lease::DATABASE.as_bytes()) else {
            return Ok(false);
        };
        let mut db = open_leases(&self.databases.vfs, &leases.committed)?;
        let query = db.prepare(UNFINISHED_RESTORE.as_bytes())?.stmt;
        Ok(query.expect("the text holds a statement").step()? == Step::Row)
    }
}
