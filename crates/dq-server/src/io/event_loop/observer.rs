//! Tells the host application about changes of the Raft state.

use std::fmt;

use dq_raft::{Driver, RaftRole};

/// A node's Raft state at the end of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftState {
    /// The node's role, or `None` once it has failed.
    pub role: Option<RaftRole>,
    /// The current term.
    pub term: u64,
    /// The last index that is durable here.
    pub stored: u64,
    /// The last index that is known to be committed.
    pub committed: u64,
    /// The last index that is durable and applied here.
    pub applied: u64,
    /// The leader's id, or 0.
    pub leader: u64,
    /// The id that this node has voted for in this term, or 0.
    pub vote: u64,
}

impl RaftState {
    fn of(driver: &Driver) -> RaftState {
        RaftState {
            role: Some(driver.role()),
            term: driver.term(),
            stored: driver.durable_index(),
            committed: driver.commit_index(),
            applied: driver.applied_index(),
            leader: driver.leader_id(),
            vote: driver.voted_for(),
        }
    }
}

/// A function that gets the current state, and then each one that differs from the last.
pub struct Observer {
    report: Box<dyn Fn(RaftState) + Send>,
    last: Option<RaftState>,
}

impl Observer {
    /// The function runs on the event loop, so it must not block.
    pub fn new(report: impl Fn(RaftState) + Send + 'static) -> Observer {
        Observer {
            report: Box::new(report),
            last: None,
        }
    }

    pub(super) fn follow(&mut self, driver: &Driver) {
        let state = RaftState::of(driver);
        if self.last.replace(state) != Some(state) {
            (self.report)(state);
        }
    }

    pub(super) fn fail(&self, driver: &Driver) {
        (self.report)(RaftState {
            role: None,
            leader: 0,
            ..RaftState::of(driver)
        });
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").finish_non_exhaustive()
    }
}
