//! Sums the node's state up as its [`Standing`], from which the [rules for reads](crate::freshness) decide.
//!
//! A restarted node is back at its snapshot until a leader tells it what is committed, so local reads wait for it to replay its
//! log. That alone would not keep them from going back in time: a follower lets reads see committed entries that its own disk
//! does not have yet, and a crash takes those from its log. So it also asks for one confirmation.

use dq_wire::Role;

use crate::error::{NOT_LEADER, Refusal};
use crate::freshness::{Asker, Lease, Need, Standing, Supply, Verdict, Wait};
use crate::in_flight;
use crate::node::Replica;
use crate::node::sessions::connection::Conn;

/// Until its leader has been heard, any node looks like a spare. After this long without one, it is taken for one.
const SPARE_AFTER_MS: u64 = 5_000;

/// How far a node has got with the confirmation that follows its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restart {
    /// It knows no leader to ask.
    Unconfirmed,
    Asking,
    /// It has everything that was committed before it started, or it started without a log.
    Confirmed,
}

/// Sends the client of a local read to another node.
const NOT_REPLICATING: Refusal = Refusal {
    code: NOT_LEADER.code,
    message: "this node does not replicate data",
};

impl Replica {
    /// Returns what this node can promise about the versions that it has applied.
    pub fn standing(&self) -> Standing {
        let supply = if self.is_replicating() {
            Supply::Replicating
        } else if self.raft.driver.last_index() > 0 || self.is_rebuilding() {
            Supply::LeftBehind
        } else {
            Supply::Empty
        };
        Standing {
            confirmed_until: self.reads_confirmed_until(),
            lease: self.read_lease(),
            confirmed_at: self.sessions.confirmed_at.map(|at| at * 1000),
            applied: (supply == Supply::Replicating)
                .then(|| self.complete_index())
                .flatten(),
            supply,
            awaits_replay: self.awaits_replay(),
            awaits_snapshot: self.awaits_snapshot(),
            has_leader: self.is_serving() || self.raft.members.waiting.hears_leader(),
            forwarded: 0,
        }
    }

    /// Returns this follower's lease.
    pub(crate) fn read_lease(&self) -> Option<Lease> {
        let driver = &self.raft.driver;
        let until = Some(driver.read_lease_until()).filter(|until| *until > self.now)?;
        Some(Lease {
            until: until * 1000,
            received: driver.last_index(),
        })
    }

    /// Decides about a client's read of any database that has arrived by now.
    pub(super) fn admit(&self, need: Need) -> Verdict {
        self.standing()
            .admit(need, Asker::Client, || self.now * 1000)
    }

    /// Decides about a session's read that has arrived by now.
    pub(super) fn admit_session(&mut self, conn: &Conn, need: Need) -> Verdict {
        let mut verdict = self.admit(need);
        if need != Need::Latest || !self.raft.driver.uses_read_leases() {
            return verdict;
        }
        self.want_read_lease();
        if let (Verdict::After(wait @ Wait::Index(_)), Some(session)) = (verdict, &conn.session) {
            verdict = in_flight::narrow_for_client(self, &session.database, wait);
        }
        let counters = &mut self.sessions.stats.counters;
        counters.lease_reads += u64::from(verdict != Verdict::After(Wait::Confirmation));
        counters.lease_waits += u64::from(matches!(verdict, Verdict::After(Wait::Index(_))));
        verdict
    }

    /// Makes a follower ask for a lease, or keep it.
    pub(crate) fn want_read_lease(&mut self) {
        if self.raft.driver.want_read_lease(self.now) {
            self.raft.mark_due();
        }
    }

    /// Returns how to send a client to another node.
    pub(super) fn referral(&self) -> &'static Refusal {
        if self.is_replicating() {
            &NOT_LEADER
        } else {
            &NOT_REPLICATING
        }
    }

    /// Returns false if the cluster is known to go on without this node, because it is a spare or cannot store the log.
    /// A node that is merely cut off cannot know, and its clients may have nowhere else to go.
    fn is_replicating(&self) -> bool {
        let (driver, waiting) = (&self.raft.driver, &self.raft.members.waiting);
        let own = driver.configuration().server(self.settings.id);
        let is_spare = own.is_none_or(|own| own.role == Role::Spare) || waiting.is_dropped();
        let is_stuck = waiting.hears_leader() && driver.is_held_back_by_disk();
        !is_spare && !is_stuck && !self.is_rebuilding()
    }

    /// Reports that the node's data was set aside when the leader's log ended at `goal`, a term and an index. Until the node
    /// has got that far again, it serves no local reads, which would otherwise go back in time.
    pub(crate) fn resume_rebuild(&mut self, goal: (u64, u64)) {
        let raft = &mut self.raft;
        raft.was_rebuilding = raft.log_end_at_start < goal || raft.driver.has_lost_log();
        raft.log_end_at_start = raft.log_end_at_start.max(goal);
    }

    /// Returns whether the node has yet to catch up from a rebuild.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.raft.was_rebuilding && (self.raft.driver.has_lost_log() || !self.has_replayed())
    }

    /// Returns the applied index, if this node is a member with a complete log that it has replayed.
    ///
    /// A spare receives no data. A restarted node is back at its snapshot until a leader tells it what is committed, and
    /// would hide writes that its clients have seen.
    fn complete_index(&self) -> Option<u64> {
        let (driver, applied) = (&self.raft.driver, self.databases.applied);
        let mut members = driver.committed_configuration().0.servers.iter();
        let gets_data = members.any(|it| it.id == self.settings.id && it.role != Role::Spare);
        let is_complete =
            driver.term_at(applied).is_some() && self.is_restored() && !driver.has_lost_log();
        (gets_data && is_complete).then_some(applied)
    }

    fn has_replayed(&self) -> bool {
        let applied = self.databases.applied;
        let term = self
            .raft
            .driver
            .term_at(applied)
            .unwrap_or(self.raft.log_end_at_start.0);
        (term, applied) >= self.raft.log_end_at_start
    }

    /// Returns whether the node has all that its readers can have seen before its restart.
    fn is_restored(&self) -> bool {
        self.has_replayed() && (self.raft.restart == Restart::Confirmed || !self.applies_ahead())
    }

    /// Returns whether a follower applies the entries that a read waits for before its own disk has them. Programs on the C library
    /// read from the leader.
    pub(super) fn applies_ahead(&self) -> bool {
        !self.settings.follows_c_dqlite
    }

    /// Returns whether local reads have to wait, because they could see older data than before the restart.
    pub(super) fn awaits_replay(&self) -> bool {
        if self.is_rebuilding() {
            // If the leader served them meanwhile, they would go back in time when this node takes over. A spare never does.
            let since = self.raft.members.waiting.since();
            return !self.is_idle_spare() || since.is_none_or(|at| self.now < at + SPARE_AFTER_MS);
        }
        !self.is_restored() && self.is_replicating()
    }

    /// Returns whether the replay has to wait for a snapshot, while a leader has the current data.
    fn awaits_snapshot(&self) -> bool {
        self.raft.was_sent_snapshot
            && !self.is_restored()
            && self.raft.members.waiting.hears_leader()
    }
}
