//! What backups need to know about a node besides its status.

use std::time::{Duration, Instant};

use super::databases::apply::Databases;
use super::{Membership, Replica};

/// The beginning of the term in which a node leads.
#[derive(Debug, Clone, Copy)]
pub struct TermStart {
    /// The term.
    pub term: u64,
    /// The index of its first entry. All that earlier terms have committed lies before it.
    pub index: u64,
    /// How long ago the leader began to serve clients.
    pub age: Duration,
}

/// The state in which a node has stopped. It has acknowledged no later write.
#[derive(Debug)]
pub struct LastState {
    /// The applied log index.
    pub index: u64,
    /// The log has later entries, which the leader may have acknowledged.
    pub has_unapplied_entries: bool,
    /// The databases at that index.
    pub databases: Databases,
    /// The node's cluster.
    pub membership: Membership,
    /// The leader, unless that is this node.
    pub other_leader: Option<u64>,
    /// The leader has committed an entry of its own term, and therefore has all of this state.
    pub is_leader_current: bool,
    /// When the node stopped.
    pub taken: Instant,
}

impl Replica {
    /// Returns the beginning of this node's term, if it leads. `now` is in milliseconds.
    pub(crate) fn term_start(&self, now: u64) -> Option<TermStart> {
        self.leadership.serving().map(|leader| TermStart {
            term: self.raft.driver.term(),
            index: leader.first_index,
            age: Duration::from_millis(now.saturating_sub(leader.serving_since)),
        })
    }

    /// Returns the committed versions of the databases that are not empty.
    pub(crate) fn written_databases(&self) -> Databases {
        let written = self.databases().filter(|(_, it)| !it.holds_nothing());
        let cloned = written.map(|(name, version)| (name.clone(), version.clone()));
        cloned.collect()
    }

    pub(crate) fn last_state(&self, taken: Instant) -> LastState {
        let (driver, index) = (&self.raft.driver, self.databases.applied);
        let leader = self.leadership.transfer.last_leader;
        LastState {
            index,
            has_unapplied_entries: driver.last_index() > index,
            databases: self.written_databases(),
            membership: self.known_cluster(),
            other_leader: Some(leader).filter(|id| ![0, self.settings.id].contains(id)),
            is_leader_current: driver.term_at(index) == Some(driver.term()),
            taken,
        }
    }
}
