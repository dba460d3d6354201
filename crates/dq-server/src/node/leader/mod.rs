//! The state that exists only while this node is the leader.
//!
//! It is a single value, created by [`Leader::new`] and dropped when leadership ends, so state from an earlier term can
//! never leak into the current one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dq_vfs::Version;

use super::raft::diagnosis::Liveness;
use super::raft::handover::Handovers;
use super::request::read_confirmation::UnconfirmedReads;
use super::sessions::activity::Stalls;
use super::sessions::connection::ConnId;
use crate::config::Settings;
use bulk_budget::BulkBudget;
use head::Head;
use large_transaction::LargeTransaction;
use lost_machines::LostMachines;
use pipeline::Pipeline;

mod bulk_budget;
mod congestion;
pub(crate) mod head;
pub(crate) mod indexes;
mod large_transaction;
pub(crate) mod leadership_change;
mod lost_machines;
pub(crate) mod pipeline;
pub(crate) mod transfer;
pub(crate) mod write_lock;

/// The state of one term as leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// The index of the term's first entry. Clients are served only once it is applied, because entries that this node
    /// proposed in an earlier term may still commit before it.
    pub(crate) first_index: u64,
    /// The first entry is applied, and clients are served.
    pub(crate) serving: bool,
    /// Since when, in milliseconds.
    pub(crate) serving_since: u64,
    /// The hashes of the former leader's writes that go-dqlite may send again.
    pub(crate) unanswered: Vec<u64>,
    /// The hashes of go-dqlite's requests that have gone on after their last commit, by connection.
    pub(crate) scripts: BTreeMap<u64, u64>,
    /// The responses for the entries up to this index were sent in earlier turns.
    pub(crate) answered: u64,
    /// The databases that sessions may write, by name.
    pub(crate) heads: BTreeMap<Bytes, Head>,
    /// The databases whose write lock has waiters or is reserved for the holder that this leader has taken it from, or
    /// for which that was so during this loop iteration. Only these have deadlines.
    pub(crate) contended: BTreeSet<Bytes>,
    /// The writes that are not applied yet.
    pub(crate) pipeline: Pipeline,
    /// Sessions waiting for this leader to start serving, or for a check of their database's indexes.
    pub(crate) awaiting_start: BTreeSet<ConnId>,
    /// Sessions whose membership change is waiting for another change to commit, or for a voter.
    pub(crate) awaiting_change: BTreeSet<ConnId>,
    /// When those changes are rejected, in milliseconds.
    pub(crate) change_due: u64,
    /// The voters that are stopping.
    pub(crate) handovers: Handovers,
    /// Responses waiting for the leadership to be confirmed.
    pub(crate) unconfirmed: UnconfirmedReads,
    /// Transactions that need several entries, or room in the budget. They are served one at a time.
    pub(crate) large: VecDeque<LargeTransaction>,
    /// The budget for large entries.
    bulk: BulkBudget,
    /// Databases whose first writer is held back by backpressure.
    pub(crate) backpressured: BTreeSet<Bytes>,
    /// A follower has served a read. Followers may apply committed entries before the leader does, so from now on reads
    /// on the leader must include those entries too.
    pub(crate) followers_read: bool,
    /// The applied index at which entries have been stuck for lack of space, and since when, in milliseconds.
    pub(crate) stuck_at: Option<(u64, u64)>,
    /// Which members are silent or lagging.
    pub(crate) liveness: Liveness,
    /// The members whose machines seem to have died, along with their clients.
    pub(crate) lost_machines: LostMachines,
    /// The databases whose writes are stalled.
    pub(crate) stalls: Stalls,
    /// The databases whose indexes this leader has checked.
    pub(crate) index_checks: indexes::IndexChecks,
    pub(crate) sweep: indexes::Sweep,
}

impl Leader {
    /// Returns the state of a newly elected leader.
    pub(crate) fn new(first_index: u64) -> Leader {
        Leader {
            first_index,
            change_due: u64::MAX,
            ..Leader::default()
        }
    }

    /// Returns the newest version of a database that followers may already expose but that is not yet applied here.
    pub(crate) fn visible_on_followers(
        &self,
        name: &Bytes,
        applied: u64,
        committed: u64,
    ) -> Option<&Version> {
        if !self.followers_read || committed <= applied {
            return None;
        }
        // This leader proposed all of these, since it only serves after applying an entry of its own term.
        self.pipeline.newest_in(applied + 1..=committed, name)
    }

    /// Returns when the next reservation, busy timeout or idle transaction timeout expires.
    pub(crate) fn deadline(&self, settings: &Settings) -> Option<u64> {
        let deadlines = self.contended.iter().filter_map(|name| {
            let head = self.heads.get(name)?;
            let busy = head.lock.busy_deadline(settings.busy_timeout_ms);
            let idle = (head.lock).eviction_deadline(settings.idle_transaction_timeout_ms);
            super::earliest([head.lock.reserved_until, busy, busy.and(idle)])
        });
        deadlines.min()
    }

    /// Returns whether a database's write lock is reserved, and the end of that is a deadline.
    pub(crate) fn awaits_claim(&self, name: &Bytes) -> bool {
        let is_reserved = |head: &Head| head.lock.reserved_until.is_some();
        self.contended.contains(name) && self.heads.get(name).is_some_and(is_reserved)
    }

    /// Stops tracking databases whose write lock has neither waiters nor a reservation.
    pub(crate) fn forget_empty_queues(&mut self) {
        let is_wanted = |head: &Head| head.lock.waiting() > 0 || head.lock.reserved_until.is_some();
        self.contended
            .retain(|name| self.heads.get(name).is_some_and(is_wanted));
    }

    /// Returns whether any executed write is not applied yet.
    pub(crate) fn has_uncommitted(&self) -> bool {
        !self.pipeline.is_empty() || !self.large.is_empty()
    }

    /// Removes a session.
    pub(crate) fn forget(&mut self, id: ConnId) {
        self.awaiting_start.remove(&id);
        self.unconfirmed.forget(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::leader::head::BatchEffect;
    use crate::node::leader::pipeline::Proposed;

    #[test]
    fn leader_reads_include_versions_followers_expose() {
        let (one, other) = (Bytes::from_static(b"one"), Bytes::from_static(b"other"));
        let mut leader = Leader::new(3);
        let versions = [(&one, 40), (&one, 50), (&other, 60), (&one, 70)];
        let proposed = versions.map(|(database, number)| Proposed {
            database: database.clone(),
            effect: BatchEffect {
                version: Version::empty(number),
                bytes: 0,
                transactions: 1,
                trailer: Bytes::new(),
            },
        });
        leader.pipeline.proposed(4, proposed);
        let shown = |leader: &Leader, applied, committed| {
            let version = leader.visible_on_followers(&one, applied, committed);
            version.map(Version::number)
        };
        assert_eq!(shown(&leader, 3, 6), None, "followers have served no read");
        leader.followers_read = true;
        assert_eq!(shown(&leader, 3, 6), Some(50));
        assert_eq!(shown(&leader, 5, 6), None, "only the other one is ahead");
        assert_eq!(shown(&leader, 7, 7), None);
    }
}
