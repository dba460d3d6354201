//! Sums the node's state up as its [`Standing`], from which the [rules for reads](crate::freshness) decide.
//!
//! A restarted node is back at its snapshot until a leader tells it what is committed. Page clients always wait for that
//! replay. Other local reads are promised to work without a leader, so they wait only if one appears in time.
//! A node that is sent a snapshot replays nothing, possibly for minutes. It refers clients to the leader. Readers in its
//! own process have nowhere else to go, so for them it is like a node without a leader.

use dq_wire::Role;

use crate::error::{NOT_LEADER, Refusal};
use crate::freshness::{Asker, Need, Standing, Supply, Verdict};
use crate::node::Replica;

/// How long a restarted node waits for its replay to begin before it serves local reads from its snapshot.
const REPLAY_WAIT_MS: u64 = 5_000;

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
            confirmed_at: self.sessions.confirmed_at.map(|at| at * 1000),
            applied: (supply == Supply::Replicating)
                .then(|| self.complete_index())
                .flatten(),
            supply,
            awaits_replay: self.awaits_replay(),
            awaits_snapshot: self.awaits_snapshot(),
        }
    }

    /// Decides about a client's read that has arrived by now.
    pub(super) fn admit(&self, need: Need) -> Verdict {
        self.standing()
            .admit(need, Asker::Client, || self.now * 1000)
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
            driver.term_at(applied).is_some() && self.has_replayed() && !driver.has_lost_log();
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

    /// Returns whether local reads of SQL have to wait, because they could see older data than before the restart.
    pub fn awaits_replay(&self) -> bool {
        let is_patient = || self.replay_deadline().is_none_or(|at| self.now < at);
        if self.is_rebuilding() {
            // If the leader served them meanwhile, they would go back in time when this node takes over. A spare never does,
            // but until its leader has been heard, any node looks like one.
            return !self.is_idle_spare() || is_patient();
        }
        !self.has_replayed() && self.is_replicating() && is_patient()
    }

    /// Returns whether the node could serve older data than before its restart until a snapshot has arrived, while a leader
    /// has the current data.
    fn awaits_snapshot(&self) -> bool {
        self.raft.was_sent_snapshot
            && !self.has_replayed()
            && self.raft.members.waiting.hears_leader()
    }

    /// Returns when local reads stop waiting, unless a leader is replaying the log to this node.
    pub(super) fn replay_deadline(&self) -> Option<u64> {
        let since = if self.raft.was_sent_snapshot {
            self.raft.started_at
        } else {
            self.raft.members.waiting.since()?
        };
        Some(since + REPLAY_WAIT_MS)
    }
}
