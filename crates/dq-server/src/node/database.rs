//! A database as each node has it: the version that raft has committed and this node has applied.
//!
//! What a leader has executed beyond that is its `Head`.

use std::sync::Arc;

use dq_vfs::{Version, Vfs};

use super::head::Head;
use super::replay::Databases;

/// Marks a FRAMES `tx_id` as a fingerprint of the base version. C dqlite writes 0 and never reads it.
pub const FINGERPRINT_TAG: u64 = 1 << 56;

/// A replicated database.
#[derive(Debug)]
pub struct Database {
    /// The version that raft has committed and this node has applied.
    pub committed: Version,
    /// Damage of this database has been logged.
    pub damage_logged: bool,
    /// Client connections that have the database open.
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

    /// Returns the version that a read pins outside a transaction: a client that has seen a version goes on seeing
    /// it, also while it is being replicated.
    pub(super) fn read_pin<'a>(&'a self, head: Option<&'a Head>, seen: u64) -> &'a Version {
        match head {
            Some(head) if seen > self.committed.number() => &head.version,
            _ => &self.committed,
        }
    }

    /// Returns whether the database is empty, without writes under way, and open in no session: it was deleted, or
    /// opened and never written. Then its name is dropped. Other nodes know nothing of databases that were only
    /// opened.
    pub(super) fn is_unused(&self, head: Option<&Head>) -> bool {
        self.opens == 0 && self.committed.holds_nothing() && !head.is_some_and(Head::is_ahead)
    }
}

/// Returns the `tx_id` of entries that apply to this version.
pub(crate) fn base_id(base: &Version) -> u64 {
    match base.page_count() {
        // Such a version is made by opening the database, on each node by itself: it is not checked.
        0 | 1 => 0,
        _ => FINGERPRINT_TAG | base.fingerprint(),
    }
}

/// Logs the names of databases whose schema SQLite cannot read. They stay as they are: if a damaged database made a
/// snapshot invalid, a client could keep nodes out of the cluster by damaging one.
pub fn log_damages(databases: &Databases, vfs: &Arc<Vfs>) {
    for (name, version) in databases {
        log_damage(name, version, vfs);
    }
}

/// Logs the name of a database if SQLite cannot read its schema.
pub(crate) fn log_damage(name: &[u8], version: &Version, vfs: &Arc<Vfs>) {
    if version.holds_nothing() {
        return;
    }
    if let Err(error) = version.check_schema(vfs) {
        log::error!("{}", damage(name, &error.to_string()));
    }
}

/// Returns the log line for a damaged database.
pub(crate) fn damage(name: &[u8], error: &str) -> String {
    let name = String::from_utf8_lossy(name);
    format!("database {name:?} is damaged: {error}; export it, then delete it")
}
