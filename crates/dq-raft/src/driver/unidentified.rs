//! Checks on peers that have not named this node's cluster identity: C dqlite, the C library and earlier releases.
//!
//! Those programs adopt the term of any message, and accept one that is meant for another id. Their terms therefore prove
//! nothing, and a leftover node may be among them. Its log gives it away, because it lacks the entry with which this
//! cluster's [generation](crate::log::generation) began. That entry, or the snapshot that has replaced it, is the *anchor*.
//! It is committed, so every leader has it. The first generation has none.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

use dq_wire::EntryKind;
use raft::StateRole;

use super::receive::NON_MEMBERS_MAX;
use super::{Driver, Effect};
use crate::log::cache::EntryId;
use crate::log::format::INDEX_END;
use crate::log::generation::{FIRST_ELECTION_INDEX, Generation};
use crate::message::{
    AppendEntries, AppendEntriesResult, HeartbeatAck, Message, RequestVote, RequestVoteResult,
};
use crate::types::LogEntry;

/// The state of the checks.
#[derive(Debug, Default)]
pub(super) struct Unidentified {
    /// Granted pre-votes that wait for the result of a test, by voter.
    held_votes: BTreeMap<u64, HeldVote>,
    /// The voters that a warning has been logged about.
    failed_voters: BTreeSet<u64>,
    /// The leaders whose latest decisive message showed a different log.
    foreign_leaders: BTreeSet<u64>,
    /// This node has known a leader since it started, so its cluster has not been abandoned.
    pub(super) has_had_leader: bool,
}

#[derive(Debug)]
struct HeldVote {
    vote: RequestVoteResult,
    /// The voter has granted another pre-vote since, which may have been the test.
    is_doubtful: bool,
}

impl Driver {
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
            Message::InstallSnapshot { meta, .. } if self.is_foreign_snapshot(from, meta.term) => {
                self.note_foreign_leader(from);
                self.effects.push(Effect::Discard(meta));
                None
            }
            _ => Some(message),
        }
    }

    /// Returns the log's oldest entry in the configuration's generation, unless that is the first generation. A later one
    /// than the configuration's stems from a stray term, and its first entry need not be committed.
    fn generation_start(&self) -> Option<EntryId> {
        let end = self.membership.effective().1.max(self.snapshot_index());
        let generation = Generation::of(self.term_at(end)?);
        if generation == Generation::FIRST {
            return None;
        }
        let entries = (1..=end).rev().map_while(|index| {
            let term = self.term_at(index)?;
            (Generation::of(term) == generation).then_some(EntryId { index, term })
        });
        entries.last()
    }

    fn anchor(&self) -> Option<EntryId> {
        let index = self.generation_start()?.index.max(self.snapshot_index());
        let term = self.term_at(index)?;
        Some(EntryId { index, term })
    }

    /// Returns the generation that the log of every voter has reached, because the cluster was bootstrapped or recovered in
    /// it. If an ordinary election began it, through a stray term or after a recovery by C dqlite, a voter may lag behind.
    /// A compacted log does not tell, and is assumed to be of the former kind.
    fn founding_generation(&self) -> Option<Generation> {
        let start = self.generation_start()?;
        let is_election = self.raw.store().kind_at(start.index) == Some(EntryKind::Barrier);
        (!is_election || start.index == FIRST_ELECTION_INDEX).then(|| Generation::of(start.term))
    }

    fn snapshot_index(&self) -> u64 {
        let snapshot = self.raw.store().newest_snapshot();
        snapshot.map_or(0, |meta| meta.index)
    }

    /// Returns whether a snapshot in this term is known to be from another cluster. A snapshot cannot show that its sender
    /// has the anchor, so an earlier append may have to speak against it.
    fn is_foreign_snapshot(&self, from: u64, term: u64) -> bool {
        let is_earlier = |anchor: EntryId| Generation::of(term) < Generation::of(anchor.term);
        self.unidentified.foreign_leaders.contains(&from) || self.anchor().is_some_and(is_earlier)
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
            self.note_foreign_leader(from);
            return false;
        } else if append.end() < anchor.index {
            let matching = append.end().max(self.snapshot_index());
            (0, matching.min(self.stored_index()))
        } else if previous.index > anchor.index
            && self.term_at(previous.index) != Some(previous.term)
        {
            (previous.index, self.last_index())
        } else {
            self.unidentified.foreign_leaders.remove(&from);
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

    /// Holds a granted pre-vote back until the voter has passed a test, and then returns it. A node that starts on an
    /// abandoned directory would otherwise win any election in a cluster of an earlier generation.
    ///
    /// The test is another pre-vote, for the best log that earlier generations can have. A voter whose own log has reached
    /// this cluster's generation rejects that one.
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
        let is_tested = result.term == term && !self.unidentified.has_had_leader;
        let Some(generation) = is_tested.then(|| self.founding_generation()).flatten() else {
            return Some(result);
        };
        let test = RequestVote {
            term,
            candidate: self.options.id,
            last_index: INDEX_END - 1,
            last_term: generation.last_term_before(),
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
        let has_failed = held.is_some_and(|held| held.is_doubtful);
        if has_failed && self.unidentified.failed_voters.insert(voter) {
            ::log::warn!(
                "node {}: not counting the vote of node {voter}, whose log is from before this cluster began. If one of the \
                 two is left over from an earlier cluster, stop it. If both are members, start another voter, or run that \
                 node with this release and a copy of this node's dq-cluster file",
                self.options.id
            );
        }
    }

    fn note_foreign_leader(&mut self, leader: u64) {
        let foreign = &mut self.unidentified.foreign_leaders;
        if foreign.len() < NON_MEMBERS_MAX && foreign.insert(leader) {
            ::log::warn!(
                "node {}: not following node {leader}, which leads a cluster with a different log. One of the two is left \
                 over from an earlier cluster: stop that one, and start it in an empty directory",
                self.options.id
            );
        }
    }
}
