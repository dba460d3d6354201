//! Leader election: when this node campaigns, and how it votes.
//!
//! raft-rs runs the pre-vote and counts the votes. This module adds the conditions that raft-rs does not know about:
//! leases, disk writes in flight, a lost log, and C dqlite peers. `failure_detector.rs` starts an election early if the
//! leader has failed.

use raft::StateRole;
use raft::eraftpb::MessageType;

use super::Driver;
use super::receive::TimeoutNowRequest;
use crate::log::cache::EntryId;
use crate::membership::is_voter;
use crate::message::{Message, RequestVote, RequestVoteResult};
use crate::translate;

impl Driver {
    /// Runs one tick of raft-rs, but holds back an election that this node may not start yet.
    pub(super) fn one_tick(&mut self) {
        let raft = &self.raw.raft;
        let follows = raft.state != StateRole::Leader;
        if follows && raft.election_elapsed + 1 >= raft.randomized_election_timeout() {
            if !self.disk_is_idle() || self.has_lost_log() {
                self.raw.raft.election_elapsed = 0;
                return;
            }
            if self.is_bound_by_lease() {
                return; // the next tick after the lease is the one
            }
            self.campaigns += 1;
            if !self.raw.raft.promotable() && self.is_electable() {
                // raft-rs's own election timer only fires for voters.
                self.raw.raft.election_elapsed = 0;
                self.campaign();
                self.drain();
                return;
            }
        }
        if self.call(|raw| raw.tick()) {
            self.drain();
        }
        self.step_transfer();
    }

    /// Returns true if no disk write is in flight. A node's vote for itself must not count entries that a crash could
    /// still lose, and raft-rs panics if a sole voter becomes leader with unpersisted entries.
    pub(super) fn disk_is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns true if this node may campaign: it is a voter, or the change that demotes it is not known to be
    /// committed. It may be the only node with that change in its log. The remaining voters would then need its vote,
    /// which it would refuse because their logs are shorter. Its own vote does not count, and if elected it steps down
    /// as soon as the change commits.
    pub(super) fn is_electable(&self) -> bool {
        let before = self.membership.previous();
        self.raw.raft.promotable() || before.is_some_and(|before| is_voter(before, self.options.id))
    }

    pub(super) fn campaign(&mut self) {
        if let Err(error) = self.call(|raw| raw.campaign()) {
            ::log::error!("node {}: cannot campaign: {error}", self.options.id);
        }
    }

    /// Returns true if this node is a sole voter that may elect itself. It may not while it follows a leader, because
    /// its configuration is then a stale one from a log that it is still receiving.
    pub(super) fn may_elect_itself(&self) -> bool {
        self.leadership.is_none()
            && self.raw.raft.leader_id == 0
            && !self.has_lost_log()
            && self.is_sole_voter()
            && self.disk_is_idle()
            && !self.is_bound_by_lease()
    }

    /// Starts an election if this node is the only voter.
    pub(super) fn campaign_if_alone(&mut self) {
        if self.may_elect_itself() {
            self.campaigns += 1;
            self.campaign();
        }
    }

    /// Replaces any random election timeout that raft-rs has drawn with a deterministic one.
    pub(super) fn pin_timeout(&mut self) {
        let ticks = self.clock.ticks.election as u64;
        let term = self.raw.raft.term;
        let mut hash = self.options.seed;
        for word in [self.options.id, term, self.campaigns] {
            hash = mix(hash ^ word);
        }
        let timeout = (ticks + hash % ticks) as usize;
        self.raw.raft.set_randomized_election_timeout(timeout);
    }

    /// Campaigns if the leader sent TimeoutNow and no entries since. It waits until the log is durable, because C raft
    /// before 0.18 sends TimeoutNow right after the last entry.
    pub(super) fn campaign_if_requested(&mut self) {
        let Some(TimeoutNowRequest { from, term, last }) = self.timeout_now else {
            return;
        };
        let raft = &self.raw.raft;
        let is_valid = raft.leader_id == from
            && raft.state == StateRole::Follower
            && raft.term == term
            && self.view().last == last
            && !self.has_lost_log();
        if is_valid && !self.disk_is_idle() {
            return;
        }
        self.timeout_now = None;
        if is_valid {
            self.end_lease();
            self.campaigns += 1;
            let kind = MessageType::MsgTimeoutNow;
            self.step(translate::base(kind, from, self.options.id, term));
        }
    }

    pub(super) fn vote_requested(&mut self, from: u64, request: RequestVote) {
        if self.is_bound_by_lease() {
            return; // whatever its flags: raft-rs would obey one that disrupts
        }
        let last = EntryId {
            index: request.last_index,
            term: request.last_term,
        };
        if self.has_lost_log() {
            return;
        }
        if self.is_from_before_joining(last) {
            // This may be a candidate's test of this node's log, which waits for a response.
            let result = RequestVoteResult {
                term: self.raw.raft.term,
                granted: false,
                pre_vote: Some(request.pre_vote),
                own_term: true,
            };
            return self.send_when_durable(from, Message::RequestVoteResult(result));
        }
        let raft = &self.raw.raft;
        // A node with the best log but the oldest term could never be elected unless it learned the others' terms. It
        // cannot learn them from their rejections, which may just echo its own.
        if request.pre_vote && raft.leader_id == 0 && request.term > raft.term + 1 {
            let term = request.term - 1;
            self.call(|raw| raw.raft.become_follower(term, 0));
        }
        // A C dqlite node that is one term behind learns nothing from a rejection in the term that it asks for. If its
        // log is the longest among the survivors, no other node can win and it would ask forever. Granting the pre-vote
        // makes it campaign in the current term and so learn it. That is safe, because the real vote has been cast
        // already.
        let raft = &self.raw.raft;
        let spent = raft.vote != 0 && raft.vote != from;
        if request.pre_vote
            && (request.term, raft.leader_id, spent) == (raft.term, 0, true)
            && raft
                .raft_log
                .is_up_to_date(request.last_index, request.last_term)
        {
            let result = RequestVoteResult {
                term: request.term,
                granted: true,
                pre_vote: Some(true),
                own_term: false,
            };
            return self.send_when_durable(from, Message::RequestVoteResult(result));
        }
        self.give_way(&request);
        self.step(translate::vote_in(from, self.options.id, &request));
    }

    pub(super) fn vote_received(&mut self, from: u64, result: RequestVoteResult) {
        if let Some(message) = translate::vote_result_in(&self.view(), from, &result) {
            self.step(message);
        }
    }
}

/// The SplitMix64 finalizer: each input bit flips about half of the output bits.
pub(super) fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
