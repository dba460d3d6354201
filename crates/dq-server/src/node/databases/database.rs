//! A database as every node has it: the version that Raft has committed and this node has applied.

use std::sync::Arc;

use dq_vfs::{Version, Vfs};

use super::replay::Databases;
use crate::node::leader::head::Head;

/// Marks a FRAMES `tx_id` as a fingerprint of the base version. C dqlite writes 0 and never reads it.
pub const FINGERPRINT_TAG: u64 = 1 << 56;

/// A replicated database.
#[derive(Debug)]
pub struct Database {
    /// The version that Raft has committed and this node has applied. A leader's `Head` may be ahead of it.
    pub committed: Version,
    /// Corruption in this database has already been logged.
    pub damage_logged: bool,
    /// The number of client connections that have the database open.
    pub opens: usize,
}

impl Database {
    /// Returns a database whose only version is `version`.
    pub fn new(version: Version) -> Database {
        Database {
            committed: version,
            damage_logged: false,
            opens: 0,
        }
    }

    /// Returns the version to pin for a read outside a transaction. Reads are monotonic: a client that has seen a
    /// version keeps seeing it, even while it is still being replicated.
    pub(crate) fn read_pin<'a>(&'a self, head: Option<&'a Head>, seen: u64) -> &'a Version {
        match head {
            Some(head) if seen > self.committed.number() => &head.version,
            _ => &self.committed,
        }
    }

    /// Returns whether the database can be dropped: it is empty (deleted, or opened but never written), has no writes
    /// in flight, and no session has it open. Other nodes never learn of databases that were only opened.
    pub(crate) fn is_unused(&self, head: Option<&Head>) -> bool {
        self.opens == 0 && self.committed.holds_nothing() && !head.is_some_and(Head::is_ahead)
    }
}

/// Returns the `tx_id` of entries that apply to this version.
pub(crate) fn base_id(base: &Version) -> u64 {
    match base.page_count() {
        // Each node creates such a version independently when the database is opened, so it is not checked.
        0 | 1 => 0,
        _ => FINGERPRINT_TAG | base.fingerprint(),
    }
}

/// Logs each database whose schema SQLite cannot read, but keeps it. If a corrupt database invalidated the whole
/// snapshot, a client could keep nodes out of the cluster by corrupting one.
pub fn log_damages(databases: &Databases, vfs: &Arc<Vfs>) {
    for (name, version) in databases {
        log_if_corrupt(name, version, vfs);
    }
}

/// Logs the name of a database if SQLite cannot read its schema.
pub(crate) fn log_if_corrupt(name: &[u8], version: &Version, vfs: &Arc<Vfs>) {
    if version.holds_nothing() {
        return;
    }
    if let Err(error) = version.check_schema(vfs) {
        log::error!("{}", corruption_message(name, &error.to_string()));
    }
}

/// Returns the log message for a corrupt database.
pub(crate) fn corruption_message(name: &[u8], error: &str) -> String {
    let name = String::from_utf8_lossy(name);
    format!("database {name:?} is damaged: {error}; export it, then delete it")
}
