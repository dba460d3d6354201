//! Checks on peers that have not named this node's cluster identity: C dqlite, the C library and earlier releases.
//!
//! Those programs adopt the term of any stray message, so a leftover node among them may have this cluster's term. Its log
//! gives it away, because it lacks the entry with which this cluster's [generation](crate::log::generation) began. That
//! entry, or the snapshot that has replaced it, is the *anchor*. It is committed, so every leader has it. The first
//! generation has none.

use std::collections::{BTreeMap, BTreeSet};

use raft::StateRole;

use super::{Driver, Effect};
use crate::log::cache::EntryId;
use crate::log::format::INDEX_END;
use crate::log::generation::{FIRST_ELECTION_INDEX, Generation, TERMS};
use crate::log::identity::ClusterId;
use crate::message::{
    AppendEntries, AppendEntriesResult, HeartbeatAck, Message, RequestVote, RequestVoteResult,
};
use crate::types::{LogEntry, SnapshotMeta};

/// The state of the checks.
#[derive(Debug, Default)]
pub(super) struct Unidentified {
    /// Granted pre-votes that wait for the result of a test, by voter.
    held_votes: BTreeMap<u64, HeldVote>,
    /// The voters that a warning has been logged about.
    failed_voters: BTreeSet<u64>,
    /// The id and term of the last leader that has shown a different log. This outlives its streams, because it may
    /// reconnect. It is not stored, so a restart forgets it. That is the remedy if the real member with that id leads in
    /// the same term and has to send a snapshot.
    foreign_leader: Option<(u64, u64)>,
}

#[derive(Debug)]
struct HeldVote {
    vote: RequestVoteResult,
    /// When the test expires, in ms. A later rejection may be the response to the next campaign.
    until: u64,
    /// The voter has granted another pre-vote since, which may have been the test.
    is_doubtful: bool,
}

impl Driver {
    /// Returns the message for Raft to handle, if there is one yet. `ours` is this node's cluster identity.
    pub(super) fn check_unidentified(
        &mut self,
        from: u64,
        message: Message,
        ours: Option<ClusterId>,
    ) -> Option<Message> {
        let raft = &self.raw.raft;
        let is_followed = (raft.leader_id, raft.term) == (from, message.term());
        match message {
            Message::RequestVoteResult(result) => {
                (self.check_vote(from, result, ours)).map(Message::RequestVoteResult)
            }
            _ if is_followed || message.term() < raft.term => Some(message),
            Message::AppendEntries(ref append) => {
                self.check_new_leader(from, append).then_some(message)
            }
            Message::InstallSnapshot { term, meta } if self.is_foreign(from, term, &meta) => {
                self.note_foreign_leader(from, term);
                self.effects.push(Effect::Discard(meta));
                None
            }
            _ => Some(message),
        }
    }

    /// Returns the anchor of the configuration's generation. A later generation stems from a stray term, and its first
    /// entry need not be committed.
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

    /// Returns whether a snapshot from the leader of `term` is known to be from another cluster. A snapshot cannot show
    /// that its sender has the anchor, so an earlier append may have to speak against it.
    fn is_foreign(&self, from: u64, term: u64, meta: &SnapshotMeta) -> bool {
        let is_earlier = |anchor: EntryId| Generation::of(meta.term) < Generation::of(anchor.term);
        self.unidentified.foreign_leader == Some((from, term))
            || self.anchor().is_some_and(is_earlier)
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
            // C dqlite's own recovery appends an entry in term 1.
            _ if theirs.index > anchor.index => {
                theirs.term > 1 && Generation::of(theirs.term) < Generation::of(anchor.term)
            }
            Some(ours) => ours != theirs.term,
            None => theirs.term > anchor.term,
        };
        let is_foreign = differs(previous) || append.entries.iter().map(LogEntry::id).any(differs);
        let (rejected, last_index) = if is_foreign {
            self.note_foreign_leader(from, append.term);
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

    /// Returns the first term of the generation that the log was in at `index`, or where it begins if that is later.
    fn generation_start_at(&self, index: u64) -> Option<u64> {
        let indexes = index.max(self.log_begins_after())..=self.last_index();
        // C dqlite's own recovery appends an entry in term 1, whatever the generation.
        let term = indexes.filter_map(|i| self.term_at(i)).find(|t| *t > 1)?;
        Some(term - term % TERMS)
    }

    /// Returns the first term of the generation that a voter's log must have reached, or `None` if votes are not tested.
    fn term_of_every_voter(&self, ours: ClusterId) -> Option<u64> {
        let (last_term, _) = self.log_end();
        // That includes all logs after a recovery by C dqlite, until the first election.
        if last_term < TERMS {
            None
        } else if ours.is_after_recovery() {
            // Any configuration may stem from a recovery by the C library or an earlier release, which leaves no mark in the
            // log. So the latest one counts, although that shuts out a real voter that has missed a stray term before it.
            let configuration = self.membership.effective().1;
            Some(self.generation_start_at(configuration)?.max(TERMS))
        } else {
            // No recovery is known. The C library's would not show here, but assuming one would cost clusters that were never
            // recovered the vote of a member that has missed a stray term.
            (self.generation_start_at(FIRST_ELECTION_INDEX)? > 0).then_some(TERMS)
        }
    }

    /// Holds a granted pre-vote back until the voter has passed a test, and then returns it. A node of an abandoned cluster
    /// would otherwise win any election in a first-generation cluster at the same addresses, and a stale member of a
    /// recovered cluster would win with the vote of a lost node.
    ///
    /// The test is another pre-vote, for the best log that is older than that of every real voter. These reject it. One
    /// whose log ends with the entry of a recovery by C dqlite does not, and cannot be exempted: that entry is in term 1,
    /// and a lost node's log may end with the same index and term.
    fn check_vote(
        &mut self,
        from: u64,
        result: RequestVoteResult,
        ours: Option<ClusterId>,
    ) -> Option<RequestVoteResult> {
        let (now, term) = (self.clock.now(), self.raw.raft.term + 1);
        let is_asking = self.raw.raft.state == StateRole::PreCandidate;
        if !result.granted {
            let held = self.unidentified.held_votes.remove(&from);
            let held = held.filter(|held| is_asking && now < held.until);
            return Some(held.map_or(result, |held| held.vote));
        }
        let ours = ours.filter(|_| is_asking && result.term == term);
        let Some(first_term) = ours.and_then(|ours| self.term_of_every_voter(ours)) else {
            return Some(result);
        };
        let held_votes = &mut self.unidentified.held_votes;
        if let Some(held) = held_votes.get_mut(&from).filter(|held| now < held.until) {
            held.is_doubtful = true;
            return None;
        }
        let held = HeldVote {
            vote: result,
            until: now + self.options.election_timeout_ms,
            is_doubtful: false,
        };
        if (held_votes.insert(from, held)).is_some_and(|expired| expired.is_doubtful) {
            self.note_failed_voter(from);
        }
        let test = RequestVote {
            term,
            candidate: self.options.id,
            last_index: INDEX_END - 1,
            last_term: first_term - 1,
            disrupt_leader: false,
            pre_vote: true,
        };
        self.send(from, Message::RequestVote(test));
        None
    }

    fn note_failed_voter(&mut self, voter: u64) {
        if self.unidentified.failed_voters.insert(voter) {
            ::log::warn!(
                "node {}: not counting the vote of node {voter}, whose log seems to be from another cluster. If one of the \
                 two is left over from an earlier cluster, stop it. If both are members, start another voter, or run that \
                 node with this release and a copy of this node's dq-cluster file",
                self.options.id
            );
        }
    }

    fn note_foreign_leader(&mut self, leader: u64, term: u64) {
        if self.unidentified.foreign_leader.replace((leader, term)) != Some((leader, term)) {
            ::log::warn!(
                "node {}: not following node {leader}, which leads a cluster with a different log. One of the two is left \
                 over from an earlier cluster: stop that one, and start it in an empty directory. If this node still \
                 does not follow afterwards, restart it",
                self.options.id
            );
        }
    }
}
