//! Liveness: events that have to happen within a limited time.
//!
//! **A leader serves** within four seconds and eight election timeouts, once a majority of the voters
//! runs and is connected. A broken stream is dialled again after a second, and a dial that began while
//! the other side was down may take three. An election takes two timeouts at most: a follower's timeout
//! is between one and two, and a lease of the former leader expires within one. An election fails if two
//! nodes stand within a round trip of each other, or if a node with a shorter log stands first. Hundreds
//! of seeds never needed more than four rounds.
//!
//! **A client gets an answer** after the election and its own timeout, which is ten election timeouts, or
//! ten seconds for a client that changes members. Then it has to find the leader, and it acts in only one
//! burst per election timeout. The limit allows four bursts, and two seconds for conflicts between
//! writers. So clients end within the same time, without the elections.
//!
//! **All nodes are equal** after the elections, one answer, and a snapshot for nodes that were away: a
//! lost snapshot is sent again after 30 s without progress.
//!
//! Clusters with nodes of C dqlite, and clusters in which damaged disks or nodes are replaced, only have
//! one long limit.
//!
//! While faults hit only a minority, there are answers and commits **all the time**: the longest pause is
//! the time of the elections, and of the clients' timeouts for a dead node. The same holds while the
//! leader manages the roles and machines come and go, as long as a majority runs.

use super::*;
use crate::plan::{FAULTS, PEOPLE};

/// Time until a stream is open again.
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

    /// Returns the limit until all clients have given up unanswered requests.
    fn patience(&self) -> u64 {
        self.elections(10).max(10 * SECOND)
    }

    /// Returns the limit until the cluster is formed, in which the first changes may have had no answer.
    pub(super) fn until_formed(&self) -> u64 {
        self.until_led() + 2 * self.patience() + 2 * SECOND
    }

    /// Returns the limit until every client has had an answer, and all members have their roles.
    pub(super) fn until_answered(&self) -> u64 {
        self.until_led() + self.patience() + self.elections(4) + 2 * SECOND
    }

    /// Returns the limit until all clients have finished.
    pub(super) fn until_ended(&self) -> u64 {
        self.elections(14) + 4 * SECOND
    }

    /// Returns the limit until all nodes have the same databases.
    pub(super) fn until_settled(&self) -> u64 {
        self.until_led() + self.patience() + INSTALL
    }

    /// Records the time of an awaited event. Returns false if it is over the limit.
    pub(super) fn takes(&mut self, what: &'static str, time: u64, most: u64) -> bool {
        let is_stated = |fault: &Fault| {
            FAULTS.contains(fault)
                || PEOPLE.contains(fault)
                || [Fault::HungDisk, Fault::NonMember].contains(fault)
        };
        let damage = !self.plan.faults.iter().all(is_stated);
        if damage || !self.plan.c_nodes.is_empty() {
            // Nodes are replaced, or have timeouts of their own: their limits are not stated yet.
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

    /// Looks for a leader that serves, after the faults.
    pub(super) fn look_for_leader(&mut self) {
        if self.led {
            return;
        }
        self.led = self.serving().is_some();
        let age = self.now - self.phase_since;
        if !self.takes("a leader", age, self.until_led()) {
            self.fail("no leader serves although all faults have ended".to_owned());
        }
    }

    /// Checks that clients get answers and entries are committed, while faults spare a majority.
    pub(super) fn look_for_progress(&mut self) {
        if !self.plan.spares_majority && !self.plan.roles {
            return;
        }
        let running = self.members().iter().filter(|slot| slot.runs()).count();
        if running <= self.plan.nodes / 2 {
            self.majority_since = self.now;
        }
        let answers = self.shared.borrow().answered.iter().sum();
        let processes = self.processes();
        let committed = processes.map(|process| process.machine.driver().commit_index());
        let committed = committed.max().unwrap_or(0).max(self.progress[1].0);
        for (at, value) in [answers, committed].into_iter().enumerate() {
            if self.progress[at].0 != value {
                self.progress[at] = (value, self.now);
            }
        }
        let since = self.progress.iter().map(|(_, at)| *at).min().unwrap_or(0);
        let age = self.now - since.max(self.phase_since).max(self.majority_since);
        let most = self.until_led() + self.elections(12);
        if !self.takes("progress of a majority", age, most) {
            self.fail(format!(
                "a majority runs, but no progress: answers, commits {:?}",
                self.progress
            ));
        }
    }
}
