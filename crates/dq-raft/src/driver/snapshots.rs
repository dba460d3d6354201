//! Log compaction after local snapshots, and tracking of snapshots sent to followers.

use super::Driver;
use crate::log::cache::Trailing;
use crate::translate::{INSTALL_TIMEOUT_MS, PeerState};
use crate::types::{DiskOp, SnapshotMeta};

impl Driver {
    /// Reports that this node has taken a snapshot up to `meta.index`. The entries that it covers are dropped from
    /// memory and disk, except for the `trailing` ones.
    pub fn snapshot_taken(&mut self, meta: SnapshotMeta, trailing: Trailing) {
        if self.failed {
            return;
        }
        let snapshot_index = meta.index;
        let mut trailing = trailing;
        let mut needed = self.needed_by_followers();
        // Transaction chunks are dropped as soon as no node that can read them needs them, and immediately if any peer
        // cannot read them.
        if let Some(last) = self.raw.store().last_chunk() {
            trailing.entries = trailing.entries.min(snapshot_index.saturating_sub(last));
            let reads = |peer: &PeerState| peer.reads_chunks() != Some(false);
            needed = needed.filter(|_| self.peers.values().all(reads));
        } else if trailing.entries_for_absent > 0 {
            let by_all = self.needed_by_all(snapshot_index, trailing);
            needed = needed.into_iter().chain(by_all).min();
        }
        self.compact(meta, trailing, needed);
    }

    /// Deletes the entries up to `index`, which the newest snapshot covers, and all older snapshots.
    pub fn erase_through(&mut self, index: u64) {
        if !self.failed && self.compact_through(index) {
            self.persist(vec![DiskOp::RemoveOlderSnapshots]);
        }
    }

    /// Drops the entries up to `index`. Returns false if no snapshot covers them.
    pub(super) fn compact_through(&mut self, index: u64) -> bool {
        let newest = self.raw.store().newest_snapshot();
        let Some(meta) = newest.filter(|meta| meta.index >= index).cloned() else {
            return false;
        };
        let trailing = Trailing::new(meta.index - index, u64::MAX);
        self.compact(meta, trailing, None);
        true
    }

    /// Drops the entries that a snapshot covers, except for the `trailing` ones and those after `needed`.
    fn compact(&mut self, meta: SnapshotMeta, trailing: Trailing, needed: Option<u64>) {
        let snapshot_index = meta.index;
        let kept = self.raw.mut_store().compact(meta, trailing, needed);
        // Keep exactly the entries on disk that followers can still ask for.
        self.persist(vec![DiskOp::Prune {
            snapshot_index,
            trailing: kept.map_or(trailing.entries, |after| snapshot_index - after),
        }]);
    }

    /// Reports progress on a snapshot transfer: more data was written to the peer's connection, or all of it was and
    /// the peer is keeping the connection open while it verifies and installs it. The timeout is extended as long as
    /// there is progress and the peer answers heartbeats. Returns false if no snapshot is in flight to that peer.
    pub fn snapshot_progress(&mut self, now_ms: u64, to: u64) -> bool {
        self.advance_to(now_ms);
        self.drain();
        let now = self.clock.now();
        let silent = 2 * self.options.election_timeout_ms;
        let heard = self.contacts.get(&to).is_some_and(|at| at + silent >= now);
        let peer = self.peers.get_mut(&to);
        let Some(send) = peer.and_then(|peer| peer.snapshot.as_mut()) else {
            return false;
        };
        if heard {
            send.deadline = now + INSTALL_TIMEOUT_MS;
            self.extend_catch_up_round(to);
        }
        true
    }

    /// Reports that the peer has read the whole snapshot and closed the connection, or that sending failed.
    pub fn snapshot_sent(&mut self, to: u64, ok: bool) {
        let deadline = self.clock.now() + INSTALL_TIMEOUT_MS;
        let peer = self.peers.get_mut(&to);
        let Some(send) = peer.and_then(|peer| peer.snapshot.as_mut()) else {
            return;
        };
        if ok && !send.refused {
            // The peer's own response will report the installation.
            send.sent = true;
            send.deadline = deadline;
        } else {
            self.snapshot_failed(to);
            self.drain();
        }
    }

    pub(super) fn snapshot_failed(&mut self, to: u64) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.snapshot = None;
        }
        self.call(|raw| raw.report_snapshot(to, raft::SnapshotStatus::Failure));
    }

    /// Returns the lowest index at which a follower's log ends, silent or not. Those that need the snapshot anyway do not
    /// count, so a dead member holds nothing back once it has missed more than either bound.
    fn needed_by_all(&self, snapshot_index: u64, trailing: Trailing) -> Option<u64> {
        self.leadership?;
        let store = self.raw.store();
        let needed = |progress: &raft::Progress| {
            // One that has not responded in this term, such as the previous leader, is still probed at the term's
            // beginning. It may have been a little behind by then.
            let (end, margin) = match progress.matched {
                0 => (progress.next_idx.saturating_sub(1), trailing.entries),
                matched => (matched, 0),
            };
            let is_in_reach = end >= store.base()
                && snapshot_index.saturating_sub(end) <= trailing.entries_for_absent
                && store.bytes_between(end + 1, snapshot_index) <= trailing.bytes;
            is_in_reach.then(|| end.saturating_sub(margin))
        };
        let prs = self.raw.raft.prs();
        prs.iter().filter_map(|(_, it)| needed(it)).min()
    }

    /// Returns the lowest match index among the followers heard from within an election timeout.
    pub(super) fn needed_by_followers(&self) -> Option<u64> {
        self.needed_within(self.options.election_timeout_ms)
    }

    /// Returns the lowest match index among the followers heard from within this time, if this node leads.
    pub fn needed_within(&self, ms: u64) -> Option<u64> {
        self.leadership?;
        let since = self.clock.now().saturating_sub(ms);
        let live = |id: u64| self.contacts.get(&id).is_some_and(|at| *at >= since);
        let prs = self.raw.raft.prs();
        prs.iter()
            .filter(|(id, _)| live(**id))
            .map(|(_, progress)| progress.matched)
            .min()
    }
}
