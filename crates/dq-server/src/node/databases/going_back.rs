//! Extra snapshots that let C dqlite take the data directory over.
//!
//! C dqlite before 1.18.2 and cowsql never truncate a database. After an entry that shrinks one, they find its size at
//! odds with its header, and can take no more snapshots. No release can apply a chunked transaction. Neither entry is
//! replayed once a snapshot covers it. Nor can they load a checkpoint, which an ordinary snapshot has to replace.

use dq_raft::SnapshotMeta;

use super::apply::Databases;
use super::snapshots::Kind;
use crate::config::wants_checkpoint;
use crate::node::Replica;

/// The least time between two snapshots for shrunken databases. With `auto_vacuum`, every commit may shrink one.
const SHRINK_INTERVAL_MS: u64 = 60_000;

/// The most data that a stopping node writes. Service managers kill a process that takes too long to stop.
const FINAL_BYTES_MAX: u64 = 1 << 30;

/// A stopping node finishes a snapshot of this much data, which takes no longer than the rest of the stop.
const SMALL_BYTES_MAX: u64 = 16 << 20;

/// A snapshot to write after the node has stopped.
pub(crate) struct FinalSnapshot {
    pub(crate) meta: Box<SnapshotMeta>,
    pub(crate) databases: Databases,
    /// How many of the entries that it covers stay in the log.
    pub(crate) trailing: u64,
}

impl Replica {
    /// Records that the node's snapshot is a checkpoint, which it replaces at once if its settings call for none.
    pub(crate) fn loaded_checkpoint(&mut self) {
        self.databases.snapshots.kind = Kind::Checkpoint;
        if !wants_checkpoint(self.settings.checkpoint_above, true, self.databases.bytes()) {
            self.databases.snapshots.has_unwanted_checkpoint = true;
            self.databases.snapshots.replace_newest();
        }
    }

    /// Returns whether to take a snapshot now because a database has shrunk. Like a regular one, it must not be larger
    /// than the log that it replaces, and it respects a configured threshold. No timer is needed, because heartbeats wake
    /// the loop.
    pub(super) fn poll_shrink(&mut self) -> bool {
        let snapshots = &mut self.databases.snapshots;
        if snapshots.last_shrink.is_none()
            || self.now < snapshots.next_shrink_check
            || self.settings.snapshot_threshold.is_some()
        {
            return false;
        }
        snapshots.next_shrink_check = self.now + SHRINK_INTERVAL_MS;
        self.databases.snapshots.log_bytes >= self.databases.bytes()
    }

    /// Returns whether a stop waits for the snapshot that is being written. The log is complete without it.
    pub(crate) fn stop_awaits_snapshot(&self) -> bool {
        let snapshots = &self.databases.snapshots;
        snapshots.bytes <= SMALL_BYTES_MAX
            || snapshots.is_for_going_back && snapshots.bytes <= FINAL_BYTES_MAX
    }

    /// Returns the snapshot that C dqlite would need, if any, or that any start needs because the page file has been
    /// deleted. Call this after a clean stop.
    pub(crate) fn final_snapshot(&mut self, is_checkpoint_lost: bool) -> Option<FinalSnapshot> {
        let (applied, snapshots) = (self.databases.applied, &self.databases.snapshots);
        let since = applied.saturating_sub(snapshots.index);
        let is_for_going_back = snapshots.is_needed_for_going_back()
            && since > 0
            && self.databases.bytes() <= FINAL_BYTES_MAX;
        if !(is_for_going_back || is_checkpoint_lost) || !self.databases.unfinished.is_none() {
            return None;
        }
        let trailing = if snapshots.log_has_chunks {
            0
        } else if is_for_going_back {
            since.min(self.settings.snapshot_trailing)
        } else {
            self.settings.snapshot_trailing
        };
        let (meta, databases) = self.begin_snapshot(applied)?;
        Some(FinalSnapshot {
            meta,
            databases,
            trailing,
        })
    }

    /// Warns, once per leadership, if the entry just applied has shrunk a database while a member runs C dqlite. Peers do
    /// not report their release, so the member may be unaffected.
    pub(crate) fn warn_if_shrunk(&mut self, name: &[u8]) {
        if self.databases.snapshots.last_shrink == Some(self.databases.applied)
            && let Some(leader) = &mut self.leadership.leader
            && let Some(member) = self.raft.driver.peer_on_c_dqlite()
            && !std::mem::replace(&mut leader.has_warned_of_shrink, true)
        {
            log::warn!(
                "node {}: database {:?} has shrunk, and node {member} does not run dq. Members on cowsql, or on C dqlite \
                 before 1.18.2, can take no more snapshots, and may crash or fail to restart: move them to dq",
                self.settings.id,
                String::from_utf8_lossy(name)
            );
        }
    }
}
