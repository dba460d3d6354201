//! Taking a snapshot when the [policy] calls for one, how much log to retain, and installing one received from the leader.

use std::collections::BTreeSet;
use std::mem::take;

use bytes::Bytes;
use dq_raft::{DiskTrouble, SnapshotMeta, Trailing};
use dq_vfs::{PageNo, Version};
use dq_wire::PAGE_SIZE;

use super::apply::{Databases, Unfinished, data_bytes};
use super::outcomes::Outcomes;
use super::{Database, total_bytes};
use crate::node::{Output, Replica};
pub(crate) use policy::Snapshots;

pub(crate) mod erasure;
mod policy;

/// However small the snapshot is, up to this many bytes of log are retained behind it for followers.
const TRAILING_BYTES_MIN: u64 = 64 << 20;

/// Behind a checkpoint, the entries that no member is known to need take at most this many bytes.
const CHECKPOINT_TRAILING_BYTES: u64 = 256 << 20;

impl Replica {
    /// Takes a snapshot if enough has been applied since the last one. This only clones the copy-on-write versions.
    /// Writing happens in the background.
    pub(crate) fn snapshot_if_due(&mut self) {
        let applied = self.databases.applied;
        // A snapshot cannot represent a partly applied transaction.
        if self.failed || !self.databases.unfinished.is_none() {
            return;
        }
        let data_bytes = || total_bytes(&self.databases.by_name);
        if (self.databases.snapshots).poll(&self.settings, self.now, applied, data_bytes)
            && let Some((meta, databases)) = self.begin_snapshot(applied)
        {
            self.out.push_back(Output::Snapshot(meta, databases));
        }
    }

    /// Returns the content of a snapshot, which the caller has to get written.
    pub(super) fn begin_snapshot(
        &mut self,
        applied: u64,
    ) -> Option<(Box<SnapshotMeta>, Databases)> {
        // Publishing it would fail on the missing segments, and stop the node.
        if self.raft.driver.disk_trouble() == Some(DiskTrouble::Emptied) {
            return None;
        }
        let term = self.raft.driver.term_at(applied)?;
        let databases: Vec<_> = self
            .databases
            .by_name
            .iter()
            .map(|(name, database)| (name.clone(), database.committed.clone()))
            .filter(|(_, version)| !version.holds_nothing())
            .collect();
        let meta = (self.databases.snapshots).begin(applied, term, data_bytes(&databases));
        Some((Box::new(meta), databases))
    }

    /// Immediately replaces a corrupt or unreadable snapshot. Otherwise a follower that needs it would have to wait for
    /// the next regular snapshot, or for an operator.
    pub(crate) fn snapshot_unreadable(&mut self, index: u64) {
        if !self.databases.snapshots.unreadable(index) {
            return;
        }
        log::error!(
            "node {}: snapshot {index} is unreadable, taking a new one; check the disk",
            self.settings.id
        );
        self.raft.mark_due();
    }

    /// Takes a snapshot as soon as it can cover the damaged segment that ends with the entry `last`.
    pub(crate) fn log_damaged(&mut self, last: u64) {
        self.databases.snapshots.log_damaged(last);
        self.raft.mark_due();
    }

    /// Takes a checkpoint if the log has replaced one of the damaged pages that the one at `index` names. The other members
    /// cannot supply such a page any more, and the new checkpoint does not need it.
    pub(crate) fn pages_damaged(&mut self, index: u64, pages: &[(Bytes, PageNo, u64)]) {
        let is_replaced = |(name, page_no, hash): &(Bytes, PageNo, u64)| {
            let database = self.databases.by_name.get(name);
            database.is_none_or(|it| it.committed.page_hash(*page_no) != *hash)
        };
        if self.databases.snapshots.is_settled_at(index) && pages.iter().any(is_replaced) {
            self.databases.snapshots.want();
            self.raft.mark_due();
        }
    }

    pub(crate) fn snapshot_written(&mut self, meta: SnapshotMeta, written: bool) {
        if !written {
            self.sessions.stats.counters.snapshots_failed += 1;
            return self.databases.snapshots.failed(self.now);
        }
        self.sessions.stats.counters.snapshots_written += 1;
        let damaged = self.databases.snapshots.written(&self.settings, meta.index);
        let mut trailing = Trailing {
            entries: self.trailing_entries(meta.index),
            bytes: self.trailing_bytes(),
            entries_for_absent: self.entries_for_absent(),
        };
        if let Some(last) = damaged {
            // Only this bound also drops entries that a follower needs. It is sent the snapshot instead.
            let intact = self.raft.driver.entries_bytes(last + 1, meta.index);
            trailing.bytes = trailing.bytes.min(intact);
        }
        let index = meta.index;
        self.raft.driver.snapshot_taken(meta, trailing);
        (self.databases.erasure).written(self.now, index, self.raft.driver.last_index());
        self.raft.mark_due();
    }

    /// Returns how many entries to retain behind the snapshot at `index` in any case. Behind a checkpoint, large ones would
    /// double the directory, so fewer are kept unless their number was given explicitly.
    fn trailing_entries(&self, index: u64) -> u64 {
        let (settings, mut entries) = (&self.settings, self.settings.snapshot_trailing);
        if self.databases.snapshots.has_checkpoint() && settings.log_awaits_absent {
            let bytes = |entries| {
                (self.raft.driver).entries_bytes(index.saturating_sub(entries) + 1, index)
            };
            while bytes(entries) > CHECKPOINT_TRAILING_BYTES {
                entries -= entries.div_ceil(8);
            }
        }
        entries
    }

    /// Returns how many entries to retain for a member that is down. Each counts as a page, since even a small delta
    /// takes memory here, and as long as a page to apply there.
    fn entries_for_absent(&self) -> u64 {
        if self.settings.log_awaits_absent {
            self.databases.snapshots.bytes() / PAGE_SIZE as u64
        } else {
            0
        }
    }

    /// Returns how many bytes of log to retain behind a snapshot. A follower that is missing more log than the size of
    /// the databases is better off with the snapshot.
    fn trailing_bytes(&self) -> u64 {
        let mut at_least = TRAILING_BYTES_MIN;
        if self.settings.snapshot_trailing_dynamic {
            let last = self.raft.driver.last_index();
            let first = last.saturating_sub(self.settings.snapshot_entries()) + 1;
            at_least = at_least.min(self.raft.driver.entries_bytes(first, last));
        }
        let data_bytes = self.databases.snapshots.bytes();
        if (self.databases.snapshots).is_space_short(&self.settings, data_bytes) {
            at_least
        } else {
            at_least.max(data_bytes)
        }
    }

    /// Replaces all databases with those of a snapshot that Raft has accepted.
    pub(crate) fn restore(&mut self, meta: SnapshotMeta) {
        let at = |(arrived, _): &(SnapshotMeta, Databases)| *arrived == meta;
        let arrived = &mut self.databases.arrived;
        let Some(position) = arrived.iter().position(at) else {
            return self.fail(format!(
                "cannot install the snapshot at {}: it was not received",
                meta.index
            ));
        };
        let (_, databases) = arrived.swap_remove(position);
        // Older snapshots that Raft had started to install are now obsolete.
        arrived.retain(|(arrived, _)| arrived.index > meta.index);
        let is_checkpoint = databases.iter().any(|(_, version)| version.is_stored());
        let bytes = data_bytes(&databases);
        // Open sessions use versions that are unrelated to the new ones, so their clients have to reconnect.
        self.with_each(|_, conn| conn.session.is_some(), Replica::close_connection);
        let of_c = self.written_by_c();
        let old = take(&mut self.databases.by_name);
        let mut gone: BTreeSet<Bytes> = old.into_keys().collect();
        // A C dqlite leader may send databases that were opened but never written.
        let filled = |(_, version): &(Bytes, Version)| !version.holds_nothing();
        for (name, version) in databases.into_iter().filter(filled) {
            let version = version.with_number(self.databases.next_version());
            gone.remove(&name);
            self.out
                .push_back(Output::Applied(name.clone(), version.clone()));
            self.databases.by_name.insert(name, Database::new(version));
        }
        for name in gone {
            let empty = Version::empty(self.databases.next_version());
            self.out.push_back(Output::Applied(name, empty));
        }
        if self.raft.members.has_heard_c_last {
            self.loaded_snapshot_of_c();
        }
        self.recall_written_by_c(&of_c);
        self.databases.suspects_c = false;
        self.databases.unfinished = Unfinished::default();
        self.sessions.stats.counters.snapshots_installed += 1;
        self.databases.applied = meta.index;
        self.databases.outcomes = Outcomes::after_snapshot(meta.index);
        self.databases.erasure.installed(meta.index);
        (self.databases.snapshots).installed(&self.settings, meta, is_checkpoint, bytes);
    }

    /// Records progress of a snapshot transfer, and cancels it if the peer no longer needs it.
    pub(crate) fn snapshot_progressed(&mut self, peer: u64) {
        if !self.raft.driver.snapshot_progress(self.now, peer) {
            self.out.push_back(Output::CancelSnapshot(peer));
        } else if let Some(leader) = &mut self.leadership.leader {
            leader.liveness.gained(peer, self.now);
        }
        self.raft.mark_due();
    }

    /// Records the end of a snapshot transfer to a peer.
    pub(crate) fn snapshot_sent(&mut self, peer: u64, is_whole: bool) {
        self.sessions.stats.counters.snapshots_sent += u64::from(is_whole);
        self.raft.driver.snapshot_sent(peer, is_whole);
        self.raft.mark_due();
    }
}
