//! This node's term, with which the writers of its process confirm the leader without a heartbeat.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use dq_wire::request::FollowerState;

/// The event loop's latest [`FollowerState`]. The fields may be read from different updates, because the term is read last,
/// and an earlier commit index only claims less.
#[derive(Debug, Default)]
pub(crate) struct PublishedState {
    id: AtomicU64,
    commit_index: AtomicU64,
    /// 0 if the node has no state to give.
    term: AtomicU64,
}

impl PublishedState {
    /// Must be called before the node sends anything in a new term, such as its vote for another leader.
    pub(crate) fn set(&self, state: Option<FollowerState>) {
        // Most steps of the node change nothing, and a load is much cheaper than a store.
        if state == self.get() {
            return;
        }
        self.term.store(state.map_or(0, |it| it.term), SeqCst);
        if let Some(state) = state {
            self.id.store(state.id, SeqCst);
            self.commit_index.store(state.commit_index, SeqCst);
        }
    }

    pub(super) fn get(&self) -> Option<FollowerState> {
        let (commit_index, id) = (self.commit_index.load(SeqCst), self.id.load(SeqCst));
        let term = self.term.load(SeqCst);
        (term != 0).then_some(FollowerState {
            id,
            term,
            commit_index,
        })
    }
}
