//! Message admission: limits the influence of non-members, and how far one message can advance this node's term and
//! log.
//!
//! A connection states its node id without proof. So while the first rule keeps non-members out, the other two apply to
//! every sender:
//!
//! - *Non-members.* While this node is the leader or is hearing from one, it ignores all messages from non-members,
//!   including vote requests with any flags. Without a leader it accepts their requests, as Raft requires: its log may
//!   end before the entry that made the sender a voter, and its vote may be needed for a quorum. A sole voter listens
//!   to other leaders even while it leads. If its directory is fresh or stale and its real cluster has another leader,
//!   no quorum check would ever depose it.
//! - *Terms.* One message can advance the term to anything up to [`LEAP_END`], because C dqlite adopts any term
//!   immediately and a mixed cluster has to stay together. Beyond that, each message advances it by at most [`STEP`],
//!   so that no feasible number of messages can exhaust the remaining terms.
//! - *Indexes.* Only a snapshot can advance the log by more than the entries it carries, and by at most [`INDEX_LEAP`].
//!
//! ```text
//!  0              reachable with one message               LEAP_END  STEP by STEP  FOLLOWED_END  elections  TERM_END
//!  |-------------------------------------------------------------|------------------------|--------------|
//! ```
//!
//! A node that was down while its cluster passed `LEAP_END` catches up one step per message.
//!
//! A message that is not admitted is dropped, as if the network had lost it. Messages from older terms are always
//! admitted: they change nothing, and the response tells the sender the current term.

use super::{Driver, Effect};
use crate::log::format::{INDEX_END, TERM_END};
use crate::message::Message;

/// The highest term that a single message can jump to.
pub(crate) const LEAP_END: u64 = 3 << 62;

/// How far one message can advance the term beyond that. A correct cluster holds fewer elections than this while one of
/// its nodes is down.
pub(crate) const STEP: u64 = 1 << 20;

/// The highest term that is approached in steps. Higher ones, up to [`TERM_END`], are reserved for elections.
pub(crate) const FOLLOWED_END: u64 = TERM_END - (1 << 60);

/// How far a snapshot can be ahead of the log. No cluster commits this many entries while a node is down.
pub(super) const INDEX_LEAP: u64 = 1 << 40;

/// The highest snapshot index that a node without a log accepts.
pub(super) const FIRST_INDEX_MAX: u64 = INDEX_END / 2;

impl Driver {
    /// Returns the message if it is admitted.
    pub(super) fn admit(&mut self, from: u64, message: Message) -> Option<Message> {
        let term = message.term();
        let counts = term < self.raw.raft.term
            || (self.is_allowed_from(from, &message)
                && self.admits_term(term)
                && self.is_index_plausible(&message));
        if counts {
            return Some(message);
        }
        ::log::debug!(
            "node {}: ignoring a message from node {from} in term {term}",
            self.options.id
        );
        if let Message::InstallSnapshot { meta, .. } = message {
            self.effects.push(Effect::Discard(meta));
        }
        None
    }

    /// Returns whether the configuration allows node `from` to send this message.
    fn is_allowed_from(&self, from: u64, message: &Message) -> bool {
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
            Message::AppendEntriesResult(_)
            | Message::RequestVoteResult(_)
            | Message::ReadLease(_) => false,
            Message::RequestVote(_) | Message::TimeoutNow { .. } => !led,
            Message::AppendEntries(_) | Message::InstallSnapshot { .. } => {
                !led || self.is_sole_voter()
            }
        }
    }

    /// Returns whether this node is the leader or has heard from one within an election timeout.
    fn hears_leader(&self) -> bool {
        let raft = &self.raw.raft;
        raft.leader_id != 0 && raft.election_elapsed < raft.election_timeout()
    }

    /// Returns whether one message may advance to this term. If not, and there is no leader to disrupt, this node
    /// advances its term as far as is allowed.
    fn admits_term(&mut self, term: u64) -> bool {
        let end = self.raw.raft.term.max(LEAP_END).saturating_add(STEP);
        if term <= end {
            return true;
        }
        if term <= FOLLOWED_END && !self.hears_leader() {
            let elapsed = self.raw.raft.election_elapsed;
            self.call(|raw| {
                raw.raft.become_follower(end, 0);
                // Advancing the term should not postpone the next election.
                raw.raft.election_elapsed = elapsed;
            });
        }
        false
    }

    /// Returns false for a snapshot that is implausibly far ahead of the log.
    fn is_index_plausible(&self, message: &Message) -> bool {
        let Message::InstallSnapshot { meta, .. } = message else {
            return true;
        };
        match self.last_index() {
            0 => meta.index <= FIRST_INDEX_MAX,
            last => meta.index <= last.saturating_add(INDEX_LEAP),
        }
    }
}
