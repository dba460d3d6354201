//! Which voters a leader can count on, before it gives up a vote or its leadership.
//!
//! A configuration takes effect as soon as it is in the log. If it needs a voter that has lost its log, the leader steps
//! down during that voter's silence. Nobody can then be elected, so the voter never gets its log back.

use std::fmt;

use super::Driver;
use crate::membership::{is_voter, voters};

/// Why a leader cannot count on a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unavailable {
    /// It has not responded on its current connection, or not for an election timeout. A voter that has just found its
    /// log missing is silent too.
    Silent,
    /// It has lost its log, and has not caught up yet.
    NoVote,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Unavailable::Silent => "does not respond, or has just begun to rebuild its data",
            Unavailable::NoVote => "cannot vote until it has rebuilt its data",
        })
    }
}

impl Driver {
    /// Returns why this leader cannot count on a voter. Returns `None` if it can, or if `id` is no voter.
    pub fn unavailable(&self, id: u64) -> Option<Unavailable> {
        if id == self.options.id || !is_voter(self.configuration(), id) {
            return None;
        }
        let peer = self.peers.get(&id);
        match peer.filter(|peer| peer.runs_dq.is_some() && !peer.is_new && self.is_heard(id)) {
            Some(peer) => peer.features.no_vote.then_some(Unavailable::NoVote),
            None => Some(Unavailable::Silent),
        }
    }

    /// Returns a voter because of which the others would be no majority if `leaving` lost its vote.
    pub fn unavailable_without(&self, leaving: u64) -> Option<(u64, Unavailable)> {
        let others = || voters(self.configuration()).filter(move |id| *id != leaving);
        let unavailable = || others().filter_map(|id| Some((id, self.unavailable(id)?)));
        let is_needed = 2 * unavailable().count() >= others().count();
        let is_voter = is_voter(self.configuration(), leaving);
        unavailable().next().filter(|_| is_voter && is_needed)
    }
}
