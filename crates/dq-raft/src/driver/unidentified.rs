//! Checks on peers that have not named this node's cluster identity: C dqlite, the C library and earlier releases.
//!
//! Those programs adopt the term of any message, and accept one that is meant for another id. Their terms therefore prove
//! nothing, and a leftover node may be among them. Its log gives it away, because it lacks the entry with which this
//! cluster's [generation](crate::log::generation) began. That entry, or the snapshot that has replaced it, is the *anchor*.
//! It is committed, so every leader has it, and so does every voter that has caught up. The first generation has none.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

use raft::StateRole;

use super::receive::NON_MEMBERS_MAX;
use super::{Driver, Effect};
use crate::log::cache::EntryId;
use crate::log::format::INDEX_END;
use crate::log::generation::Generation;
use crate::message::{
    AppendEntries, AppendEntriesResult, HeartbeatAck, Message, PeerId, RequestVote,
    RequestVoteResult,
};
use crate::types::LogEntry;

/// The state of the checks.
#[derive(Debug, Default)]
pub(super) struct Unidentified {
    /// Granted pre-votes that wait for the result of a test, by voter.
    held_votes: BTreeMap<u64, HeldVote>,
    /// The peers that a warning has been logged about.
    warned: BTreeSet<u64>,
}

#[derive(Debug)]
struct HeldVote {
    vote: RequestVoteResult,
    /// The voter has granted another pre-vote since, which may have been the test.
    is_doubtful: bool,
}

impl Driver {
    /// Returns whether this is a response from a node at another member's address. It got a message that was meant for
    /// that member, and is not the node whose id it has.
    pub(super) fn is_misdirected_response(&mut self, from: &PeerId, message: &Message) -> bool {
        let is_response = matches!(
            message,
            Message::AppendEntriesResult(_) | Message::RequestVoteResult(_)
        );
        let members = self.configuration();
        let is_taken = || members.servers.iter().any(|s| s.address == from.address);
        let has_moved = (members.server(from.id)).is_some_and(|s| s.address != from.address);
        let is_misdirected = is_response && has_moved && is_taken();
        if is_misdirected {
            self.warn_about(from.id, "it runs at the address of another member");
        }
        is_misdirected
    }

    /// Returns the message for Raft to handle, if there is one yet.
    pub(super) fn check_unidentified(&mut self, from: u64, message: Message) -> Option<Message> {
        let raft = &self.raw.raft;
        let is_followed = (raft.leader_id, raft.term) == (from, message.term());
        match message {
            Message::RequestVoteResult(result) => {
                (self.check_vote(from, result)).map(Message::RequestVoteResult)
            }
            _ if is_followed || message.term() < raft.term => Some(message),
            Message::AppendEntries(ref append) => {
                self.check_new_leader(from, append).then_some(message)
            }
            Message::InstallSnapshot { meta, .. } if self.is_before_anchor(meta.term) => {
                self.warn_about(from, "it leads a cluster with a different log");
                self.effects.push(Effect::Discard(meta));
                None
            }
            _ => Some(message),
        }
    }

    /// Returns the anchor of the configuration's generation. A later one may stem from a stray term, and its first entry
    /// need not be committed.
    fn anchor(&self) -> Option<EntryId> {
        let snapshot = self.snapshot_index();
        let end = self.membership.effective().1.max(snapshot);
        let generation = Generation::of(self.term_at(end)?);
        if generation == Generation::FIRST {
            return None;
        }
        let entries = (snapshot..=end).rev().map_while(|index| {
            let term = self.term_at(index)?;
            (Generation::of(term) == generation).then_some(EntryId { index, term })
        });
        entries.last()
    }

    fn snapshot_index(&self) -> u64 {
        let snapshot = self.raw.store().newest_snapshot();
        snapshot.map_or(0, |meta| meta.index)
    }

    /// Returns whether a term is in an earlier generation than the anchor.
    fn is_before_anchor(&self, term: u64) -> bool {
        (self.anchor()).is_some_and(|anchor| Generation::of(term) < Generation::of(anchor.term))
    }

    /// Returns whether an append shows that its sender has the anchor. If it leaves that open, the sender gets a response
    /// that leads it to a position that decides. This node does not follow it before then.
    fn check_new_leader(&mut self, from: u64, append: &AppendEntries) -> bool {
        let Some(anchor) = self.anchor() else {
            return true;
        };
        let previous = EntryId {
            index: append.prev_index,
            term: append.prev_term,
        };
        let differs = |theirs: EntryId| match self.term_at(theirs.index) {
            Some(ours) => ours != theirs.term,
            None => theirs.term > anchor.term,
        };
        let is_foreign = once(previous)
            .chain(append.entries.iter().map(LogEntry::id))
            .take_while(|entry| entry.index <= anchor.index)
            .any(differs);
        let (rejected, last_index) = if is_foreign {
            self.warn_about(from, "it leads a cluster with a different log");
            return false;
        } else if append.end() < anchor.index {
            let matching = append.end().max(self.snapshot_index());
            (0, matching.min(self.stored_index()))
        } else if previous.index > anchor.index
            && self.term_at(previous.index) != Some(previous.term)
        {
            (previous.index, self.last_index())
        } else {
            return true;
        };
        self.redirect(from, append, rejected, last_index);
        false
    }

    /// Responds to an append without following its sender.
    fn redirect(&mut self, to: u64, append: &AppendEntries, rejected: u64, last_index: u64) {
        if !self.may_respond(append) {
            return;
        }
        if append.term > self.raw.raft.term {
            self.call(|raw| raw.raft.become_follower(append.term, 0));
            self.drain();
        }
        let result = AppendEntriesResult {
            term: append.term,
            rejected,
            last_index,
            echo: Some(HeartbeatAck::default()),
        };
        self.send_when_durable(to, Message::AppendEntriesResult(result));
    }

    /// Holds a granted pre-vote back until the voter has passed a test, and then returns it. A leftover node with a later
    /// generation would otherwise win every election in a cluster that it does not belong to.
    ///
    /// The test is another pre-vote, for the best log that earlier generations can have. A voter whose own log has reached
    /// the anchor's generation rejects that one.
    fn check_vote(&mut self, from: u64, result: RequestVoteResult) -> Option<RequestVoteResult> {
        let raft = &self.raw.raft;
        let term = raft.term + 1;
        if raft.state != StateRole::PreCandidate || result.pre_vote == Some(false) {
            return Some(result);
        }
        let held_votes = &mut self.unidentified.held_votes;
        if !result.granted {
            return Some(held_votes.remove(&from).map_or(result, |held| held.vote));
        }
        if let Some(held) = held_votes.get_mut(&from) {
            held.is_doubtful = true;
            return None;
        }
        let Some(anchor) = self.anchor().filter(|_| result.term == term) else {
            return Some(result);
        };
        let test = RequestVote {
            term,
            candidate: self.options.id,
            last_index: INDEX_END - 1,
            last_term: Generation::of(anchor.term).last_term_before(),
            disrupt_leader: false,
            pre_vote: true,
        };
        self.send(from, Message::RequestVote(test));
        let held = HeldVote {
            vote: result,
            is_doubtful: false,
        };
        self.unidentified.held_votes.insert(from, held);
        None
    }

    /// Drops a voter's held pre-vote before it is asked again. Its next rejection would be mistaken for the test's result.
    pub(super) fn drop_held_vote(&mut self, voter: u64) {
        let held = self.unidentified.held_votes.remove(&voter);
        if held.is_some_and(|held| held.is_doubtful) {
            self.warn_about(voter, "it votes, but its log is from another cluster");
        }
    }

    fn warn_about(&mut self, peer: u64, why: &str) {
        let warned = &mut self.unidentified.warned;
        if warned.len() < NON_MEMBERS_MAX && warned.insert(peer) {
            ::log::warn!(
                "node {}: ignoring node {peer}, because {why}. One of the two is left over from an earlier cluster: stop \
                 that one, and start it in an empty directory",
                self.options.id
            );
        }
    }
}
