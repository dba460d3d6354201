//! The state that exists only while this node leads.
//!
//! It is one value: a leadership begins with [`Leader::new`] and ends when the value is dropped. So no state of an
//! earlier leadership can be mistaken for the present one's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dq_vfs::Version;

use super::answers::Unconfirmed;
use super::apply::Pipeline;
use super::contacts::Contacts;
use super::head::Head;
use super::large::Large;
use super::session::ConnId;
use super::stalls::Stalls;
use crate::config::Settings;

/// One leadership of this node.
#[derive(Debug, Default)]
pub(super) struct Leader {
    /// Index of the first entry of its term. Clients are served once it is applied: entries that this node had
    /// proposed in an earlier term may still commit before that.
    pub(super) first_index: u64,
    /// The first entry is applied, and clients are served.
    pub(super) serving: bool,
    /// The databases that sessions may write, by name.
    pub(super) heads: BTreeMap<Bytes, Head>,
    /// The databases whose write lock has a queue, or had one in this turn. Only these have deadlines.
    pub(super) contended: BTreeSet<Bytes>,
    /// The writes that are not applied.
    pub(super) pipeline: Pipeline,
    /// Sessions that wait until this leader serves.
    pub(super) awaiting_start: BTreeSet<ConnId>,
    /// Sessions whose change of the members waits until another one is committed.
    pub(super) awaiting_change: BTreeSet<ConnId>,
    /// The time at which these are refused, ms.
    pub(super) change_due: u64,
    /// Answers that wait until the leadership is confirmed.
    pub(super) unconfirmed: Unconfirmed,
    /// Transactions that take several entries, one after the other.
    pub(super) large: VecDeque<Large>,
    /// Databases whose first writer waits for room.
    pub(super) backpressured: BTreeSet<Bytes>,
    /// A program has read on a follower. Followers may have applied entries that are committed and not yet applied
    /// here, so from now on clients' reads here include them.
    pub(super) followers_read: bool,
    /// The members that do not answer.
    pub(super) contacts: Contacts,
    /// The databases whose writes wait for long.
    pub(super) stalls: Stalls,
}

impl Leader {
    /// Returns the state of a leadership that has just begun.
    pub(super) fn new(first_index: u64) -> Leader {
        Leader {
            first_index,
            change_due: u64::MAX,
            ..Leader::default()
        }
    }

    /// Returns the newest version of a database that followers may show already, if it is not applied here.
    pub(super) fn shown_elsewhere(
        &self,
        name: &Bytes,
        applied: u64,
        committed: u64,
    ) -> Option<&Version> {
        if !self.followers_read || committed <= applied {
            return None;
        }
        // All of these are this leader's own: it serves only after an entry of its term is applied.
        self.pipeline.newest_in(applied + 1..=committed, name)
    }

    /// Returns the next time at which a writer has waited for too long for another client's transaction, or that
    /// transaction has to give way.
    pub(super) fn deadline(&self, settings: &Settings) -> Option<u64> {
        let deadlines = self.contended.iter().filter_map(|name| {
            let head = self.heads.get(name)?;
            let busy = head.lock.busy_deadline(settings.busy_timeout_ms)?;
            let idle = head
                .lock
                .idle_deadline(settings.idle_transaction_timeout_ms);
            Some(idle.map_or(busy, |idle| idle.min(busy)))
        });
        deadlines.min()
    }

    /// Forgets the databases whose write lock has no queue any more.
    pub(super) fn forget_empty_queues(&mut self) {
        let has_queue = |head: &Head| head.lock.waiting() > 0;
        self.contended
            .retain(|name| self.heads.get(name).is_some_and(has_queue));
    }

    /// Returns whether any write has executed and is not applied.
    pub(super) fn has_uncommitted(&self) -> bool {
        !self.pipeline.is_empty() || !self.large.is_empty()
    }

    /// Removes a session.
    pub(super) fn forget(&mut self, id: ConnId) {
        self.awaiting_start.remove(&id);
        self.unconfirmed.forget(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::apply::Proposed;
    use crate::node::head::Effect;

    #[test]
    fn reads_include_what_followers_may_show() {
        let (one, other) = (Bytes::from_static(b"one"), Bytes::from_static(b"other"));
        let mut leader = Leader::new(3);
        let versions = [(&one, 40), (&one, 50), (&other, 60), (&one, 70)];
        let proposed = versions.map(|(database, number)| Proposed {
            database: database.clone(),
            effect: Effect {
                version: Version::empty(number),
                bytes: 0,
                transactions: 1,
            },
        });
        leader.pipeline.proposed(4, proposed);
        let shown = |leader: &Leader, applied, committed| {
            let version = leader.shown_elsewhere(&one, applied, committed);
            version.map(Version::number)
        };
        assert_eq!(shown(&leader, 3, 6), None, "followers have served no read");
        leader.followers_read = true;
        assert_eq!(shown(&leader, 3, 6), Some(50));
        assert_eq!(shown(&leader, 5, 6), None, "only the other one is ahead");
        assert_eq!(shown(&leader, 7, 7), None);
    }
}
