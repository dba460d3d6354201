//! Entries with page deltas: when they may be proposed, and how the log gets rid of them.
//!
//! Unlike chunks, they are ordinary entries that stay in the trailing log. They are only dropped early for a follower that
//! cannot read them, or so that another implementation can take over the directory.

use super::{Driver, Effect};
use crate::translate::PeerState;

impl Driver {
    /// Like [`Driver::not_known_to_read_pieces`], for page deltas. Also returns whether that member has responded.
    pub fn not_known_to_read_deltas(&self) -> Option<(u64, bool)> {
        // Deltas after the last change of members show that a leader has found all of them able to read deltas. Without
        // that evidence, a silent member might come back as the one needed for a quorum, and be unable to catch up.
        let (_, changed_at) = self.membership.effective();
        let deltas = self.raw.store().deltas();
        let is_proven = deltas.is_some_and(|it| it.is_exact && it.last.index > changed_at);
        let reads = |id| self.peers.get(&id).and_then(PeerState::reads_deltas);
        let id = self.not_known_to_read(|id| reads(id).or(is_proven.then_some(true)))?;
        Some((id, reads(id).is_some()))
    }

    /// Returns the term of the last page deltas, if the log on disk may have any.
    pub fn deltas_term(&self) -> Option<u64> {
        Some(self.raw.store().deltas()?.last.term)
    }

    /// Takes the next step towards a log without page deltas: deletes their segments if a snapshot covers those, or else
    /// asks for a snapshot if one would help. A busy node needs two, since the first only closes the segment.
    pub fn purge_deltas(&mut self) {
        let Some(deltas) = self.raw.store().deltas().filter(|_| !self.failed) else {
            return;
        };
        let end = deltas.segment_end.unwrap_or(deltas.last.index);
        if !self.compact_through(end) && end <= self.applied_index() {
            self.effects.push(Effect::SnapshotWanted);
        }
    }

    /// Drops the page deltas if a peer cannot read them and a snapshot covers them, so that the peer is sent that
    /// snapshot. Returns whether it did.
    pub(super) fn skip_deltas(&mut self) -> bool {
        let cannot_read = |peer: &PeerState| peer.reads_deltas() == Some(false);
        let last = self.last_with_deltas();
        last > self.raw.store().base()
            && self.peers.values().any(cannot_read)
            && self.compact_through(last)
    }

    /// Returns an index after which no entry has page deltas.
    pub(super) fn last_with_deltas(&self) -> u64 {
        self.raw.store().deltas().map_or(0, |it| it.last.index)
    }
}
