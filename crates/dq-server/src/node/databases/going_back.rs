//! Extra snapshots that let C dqlite take the data directory over.
//!
//! C dqlite before 1.18.2 and cowsql never truncate a database. After an entry that shrinks one, they find its size at
//! odds with its header, and can take no more snapshots. No release can apply a chunked transaction. Neither entry is
//! replayed once a snapshot covers it. Nor can they load a checkpoint, which an ordinary snapshot has to replace.

use dq_raft::SnapshotMeta;

use super::apply::Databases;
use crate::node::Replica;
use crate::node::leader::indexes::WrittenByC;

/// A snapshot to write after the node has stopped.
pub(crate) struct FinalSnapshot {
    pub(crate) meta: Box<SnapshotMeta>,
    pub(crate) databases: Databases,
    pub(crate) of_c: WrittenByC,
    /// How many of the entries that it covers stay in the log.
    pub(crate) trailing: u64,
}

impl Replica {
    /// Records that the node's snapshot is a checkpoint, which it replaces at once if its settings call for none.
    pub(crate) fn loaded_checkpoint(&mut self) {
        let bytes = self.databases.bytes();
        (self.databases.snapshots).loaded_checkpoint(&self.settings, bytes);
    }

    /// Returns whether a stop waits for the snapshot that is being written. The log is complete without it.
    pub(crate) fn stop_awaits_snapshot(&self) -> bool {
        self.databases.snapshots.is_awaited_by_stop()
    }

    /// Returns the snapshot that C dqlite would need, if any, or that any start needs because a file is damaged or the page
    /// file has been deleted. Call this after a clean stop.
    pub(crate) fn final_snapshot(&mut self, is_checkpoint_lost: bool) -> Option<FinalSnapshot> {
        if !self.databases.unfinished.is_none() {
            return None;
        }
        let (applied, bytes) = (self.databases.applied, self.databases.bytes());
        let snapshots = &self.databases.snapshots;
        let trailing =
            snapshots.final_trailing(&self.settings, applied, bytes, is_checkpoint_lost)?;
        let (meta, databases) = self.begin_snapshot(applied)?;
        Some(FinalSnapshot {
            meta,
            databases,
            of_c: self.written_by_c(),
            trailing,
        })
    }

    /// Returns why a commit must not shrink a database. Peers do not report their release, so the member may be unaffected.
    pub(crate) fn shrink_refusal(&self) -> Option<String> {
        let member = self.raft.driver.peer_on_c_dqlite()?;
        Some(format!(
            "this would shrink the database, which can break {}, since it does not run dq: move it to dq first",
            self.raft.driver.configuration().name(member)
        ))
    }
}
