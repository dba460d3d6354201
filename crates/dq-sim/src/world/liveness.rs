//! Liveness checks: things that must happen within a time limit.
//!
//! **A leader serves** within four seconds plus eight election timeouts of a majority of voters being up and connected.
//! A broken stream is redialled after a second, and a dial that began while the peer was down may take three. An
//! election takes at most two timeouts, since a follower's randomized timeout is between one and two and the old
//! leader's lease expires within one. It fails on a split vote, or if a node with a shorter log campaigns first.
//! Hundreds of seeds have never needed more than four rounds.
//!
//! **A client gets a response** after the election plus its own timeout, which is ten election timeouts, or ten seconds
//! for the admin client. It then has to find the leader, and is active in only one burst per election timeout. The
//! limit allows four bursts, plus two seconds for write conflicts. Clients finish within the same time, minus the
//! elections.
//!
//! **All nodes converge** after the elections, one response, and a snapshot transfer to nodes that were down. A lost
//! snapshot is resent after 30 s without progress.
//!
//! Clusters with C dqlite nodes, corrupt disks or replaced nodes get a single generous limit instead.
//!
//! While faults affect only a minority, the cluster must make progress **continuously**. The longest allowed stall is
//! the elections plus the clients' timeout for a dead node. The same applies under automatic role management while
//! machines come and go, as long as a majority is up.

use super::*;
use crate::plan::{FAULTS, OPERATOR_ERRORS};

/// Time to re-establish a stream.
const RECONNECT: u64 = 4 * SECOND;
/// Time until a lost snapshot is sent again.
const INSTALL: u64 = 30 * SECOND;

impl World {
    fn elections(&self, count: u64) -> u64 {
        count * self.plan.election_ms * MS
    }

    /// Returns the limit until a leader serves.
    pub(super) fn until_led(&self) -> u64 {
        RECONNECT + self.elections(8)
    }

    /// Returns the longest client timeout.
    fn client_timeout(&self) -> u64 {
        self.elections(10).max(10 * SECOND)
    }

    /// Returns the limit for forming the cluster, allowing for the first membership changes to time out.
    pub(super) fn until_formed(&self) -> u64 {
        self.until_led() + 2 * self.client_timeout() + 2 * SECOND
    }

    /// Returns the limit until every client has had a response and all members have their roles.
    pub(super) fn until_responses(&self) -> u64 {
        self.until_led() + self.client_timeout() + self.elections(4) + 2 * SECOND
    }

    /// Returns the limit until all clients have finished.
    pub(super) fn until_ended(&self) -> u64 {
        self.elections(14) + 4 * SECOND
    }

    /// Returns the limit until all nodes have the same databases.
    pub(super) fn until_settled(&self) -> u64 {
        self.until_led() + self.client_timeout() + INSTALL
    }

    /// Records the time that a liveness check has taken so far. Returns false if it exceeds the limit.
    pub(super) fn within_limit(&mut self, what: &'static str, time: u64, most: u64) -> bool {
        let is_stated = |fault: &Fault| {
            FAULTS.contains(fault)
                || OPERATOR_ERRORS.contains(fault)
                || [Fault::HungDisk, Fault::NonMember].contains(fault)
        };
        let disk_problem = !self.plan.faults.iter().all(is_stated);
        if disk_problem || !self.plan.c_nodes.is_empty() {
            // No tight limits are defined for replaced nodes or for nodes with different timeouts.
            return time <= 60 * SECOND + self.elections(100);
        }
        let share = self.shares.entry(what).or_default();
        *share = (*share).max(time * 1000 / most);
        time <= most
    }

    /// Returns a process that leads and serves.
    pub(super) fn serving(&self) -> Option<&Process> {
        let mut processes = self.processes();
        processes.find(|process| process.machine.is_serving())
    }

    /// Checks that a leader starts serving in time after the faults end.
    pub(super) fn check_leader_liveness(&mut self) {
        if self.led {
            return;
        }
        self.led = self.serving().is_some();
        let age = self.now - self.phase_since;
        if !self.within_limit("a leader", age, self.until_led()) {
            self.fail("no leader serves although all faults have ended".to_owned());
        }
    }

    /// Checks that clients get responses and entries are committed while a majority is healthy.
    pub(super) fn check_progress(&mut self) {
        if !self.plan.spares_majority && !self.plan.roles {
            return;
        }
        let running = self.members().iter().filter(|slot| slot.runs()).count();
        if running <= self.plan.nodes / 2 {
            self.majority_since = self.now;
        }
        let responses = self.shared.borrow().response_counts.iter().sum();
        let processes = self.processes();
        let committed = processes.map(|process| process.machine.driver().commit_index());
        let committed = committed.max().unwrap_or(0).max(self.progress[1].0);
        for (at, value) in [responses, committed].into_iter().enumerate() {
            if self.progress[at].0 != value {
                self.progress[at] = (value, self.now);
            }
        }
        let since = self.progress.iter().map(|(_, at)| *at).min().unwrap_or(0);
        let age = self.now - since.max(self.phase_since).max(self.majority_since);
        let most = self.until_led() + self.elections(12);
        if !self.within_limit("progress of a majority", age, most) {
            self.fail(format!(
                "a majority runs, but no progress: answers, commits {:?}",
                self.progress
            ));
        }
    }
}
