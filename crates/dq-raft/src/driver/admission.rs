//! Admission of messages: the influence of nodes outside the configuration, and how far one message can move this
//! node's term and log.
//!
//! A connection states the id of its node, and nothing proves it. So the first rule keeps out nodes that are
//! not members, and the second one holds for every id:
//!
//! - *Non-members.* While this node leads, or hears a leader, no message of a non-member counts: no request to vote,
//!   whatever its flags, no entries, no answers. Without a leader its requests count, because raft needs them: the log
//!   here may end before the entry that made the sender a voter, and a majority may need this vote. A sole voter hears
//!   other leaders even while it leads: no majority would end its leadership if its directory is new or old, and the
//!   cluster that it belongs to has another leader.
//! - *Terms.* One message leads to any term up to [`LEAP_END`], since C dqlite follows any term at once and a
//!   cluster with such nodes has to stay together. Beyond that a message leads [`STEP`] terms further, so
//!   that no number of messages that a network can carry uses up the terms that are left.
//! - *Indexes.* Only a snapshot moves a log by more than its entries: by [`INDEX_LEAP`] at most.
//!
//! ```text
//!  0              any message leads here at once           LEAP_END  STEP by STEP  FOLLOWED_END  elections  TERM_END
//!  |-------------------------------------------------------------|------------------------|--------------|
//! ```
//!
//! A node that was away while its cluster went beyond `LEAP_END` comes after it in steps, one per message.
//!
//! A message that does not count is dropped, as if the network had lost it. One of an older term passes: it
//! changes nothing, and the answer tells its sender the present term.

use super::{Driver, Effect};
use crate::log::format::{COUNTED_END, TERM_END};
use crate::message::Message;

/// Highest term that any message leads to at once.
pub(crate) const LEAP_END: u64 = 3 << 62;

/// How many terms a message leads further where it cannot leap. A correct cluster holds fewer elections than
/// this while one of its nodes is away.
pub(crate) const STEP: u64 = 1 << 20;

/// Highest term that is approached in steps. Those above, up to [`TERM_END`], are left to elections.
pub(crate) const FOLLOWED_END: u64 = TERM_END - (1 << 60);

/// How many entries a snapshot can be ahead of a log. No cluster commits as many while a node is away.
pub(super) const INDEX_LEAP: u64 = 1 << 40;

/// Highest index of a snapshot for a node without a log.
pub(super) const FIRST_INDEX_MAX: u64 = COUNTED_END / 2;

impl Driver {
    /// Returns the message if it counts.
    pub(super) fn admit(&mut self, from: u64, message: Message) -> Option<Message> {
        let term = message.term();
        let counts = term < self.raw.raft.term
            || (self.may_say(from, &message) && self.reaches(term) && self.is_near(&message));
        if counts {
            return Some(message);
        }
        ::log::debug!(
            "node {}: a message of node {from} in term {term} is ignored",
            self.options.id
        );
        if let Message::InstallSnapshot { meta, .. } = message {
            self.effects.push(Effect::Discard(meta));
        }
        None
    }

    /// Returns whether this message of node `from` counts, given the configuration.
    fn may_say(&self, from: u64, message: &Message) -> bool {
        let configuration = self.configuration();
        let before = self.membership.previous();
        let member = configuration.servers.is_empty()
            || configuration.server(from).is_some()
            || before.is_some_and(|before| before.server(from).is_some());
        if member {
            return true;
        }
        let led = self.raw.raft.leader_id != from && self.hears_leader();
        match message {
            Message::AppendEntriesResult(_) | Message::RequestVoteResult(_) => false,
            Message::RequestVote(_) | Message::TimeoutNow { .. } => !led,
            Message::AppendEntries(_) | Message::InstallSnapshot { .. } => {
                !led || self.is_sole_voter()
            }
        }
    }

    /// Returns whether this node leads, or has heard its leader within an election timeout.
    fn hears_leader(&self) -> bool {
        let raft = &self.raw.raft;
        raft.leader_id != 0 && raft.election_elapsed < raft.election_timeout()
    }

    /// Returns whether a message can lead to this term. If not, and no leadership is lost by it, this node advances its
    /// term as far as one message can.
    fn reaches(&mut self, term: u64) -> bool {
        let end = self.raw.raft.term.max(LEAP_END).saturating_add(STEP);
        if term <= end {
            return true;
        }
        if term <= FOLLOWED_END && !self.hears_leader() {
            let elapsed = self.raw.raft.election_elapsed;
            self.call(|raw| {
                raw.raft.become_follower(end, 0);
                // The step is no reason to wait longer with an election.
                raw.raft.election_elapsed = elapsed;
            });
        }
        false
    }

    /// Returns whether the log can become that of a snapshot.
    fn is_near(&self, message: &Message) -> bool {
        let Message::InstallSnapshot { meta, .. } = message else {
            return true;
        };
        match self.last_index() {
            0 => meta.index <= FIRST_INDEX_MAX,
            last => meta.index <= last.saturating_add(INDEX_LEAP),
        }
    }
}
