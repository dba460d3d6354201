//! Snapshots that this node has taken, and those that it sends.

use super::Driver;
use crate::log::cache::Trailing;
use crate::translate::{INSTALL_TIMEOUT_MS, PeerState};
use crate::types::{DiskOp, SnapshotMeta};

impl Driver {
    /// Reports a snapshot that this node has taken of everything up to `meta.index`. Entries up to it are dropped, here
    /// and on disk, except `trailing`.
    pub fn snapshot_taken(&mut self, meta: SnapshotMeta, trailing: Trailing) {
        if self.failed {
            return;
        }
        let snapshot_index = meta.index;
        let mut trailing = trailing;
        let mut needed = self.needed_by_followers();
        // Pieces of transactions go as soon as nodes that read them need them no more, and at once if another node needs
        // what comes after them.
        if let Some(last) = self.raw.store().last_piece() {
            trailing.entries = trailing.entries.min(snapshot_index.saturating_sub(last));
            let reads = |peer: &PeerState| peer.reads_pieces() != Some(false);
            needed = needed.filter(|_| self.peers.values().all(reads));
        }
        let kept = self.raw.mut_store().compact(meta, trailing, needed);
        // Entries that followers can still ask for stay on disk, and no others.
        self.persist(vec![DiskOp::Prune {
            snapshot_index,
            trailing: kept.map_or(trailing.entries, |after| snapshot_index - after),
        }]);
    }

    /// Reports progress of a snapshot: more of it has been written to the peer's connection, or all of it has, and the
    /// peer keeps the connection open while it checks and installs it. The peer is given time as long as there is
    /// progress and it answers heartbeats. Returns false if no snapshot to it is under way any more.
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
            self.note_snapshot_progress(to);
        }
        true
    }

    /// Reports that the peer has read all of a snapshot and closed the connection, or that it could not be sent.
    pub fn snapshot_sent(&mut self, to: u64, ok: bool) {
        let deadline = self.clock.now() + INSTALL_TIMEOUT_MS;
        let peer = self.peers.get_mut(&to);
        let Some(send) = peer.and_then(|peer| peer.snapshot.as_mut()) else {
            return;
        };
        if ok && !send.refused {
            // The peer's own answer reports the installation.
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

    /// Returns the lowest match index among the followers heard of within an election timeout.
    pub(super) fn needed_by_followers(&self) -> Option<u64> {
        self.leadership?;
        let since = self
            .clock
            .now()
            .saturating_sub(self.options.election_timeout_ms);
        let live = |id: u64| self.contacts.get(&id).is_some_and(|at| *at >= since);
        let prs = self.raw.raft.prs();
        prs.iter()
            .filter(|(id, _)| live(**id))
            .map(|(_, progress)| progress.matched)
            .min()
    }
}
