//! Elections: campaigning, voting and counting votes.

use super::*;
use crate::message::{RequestVote, RequestVoteResult};

impl CNode {
    pub(super) fn tick_follower(&mut self) {
        if !self.is_expired() || !self.is_voter() {
            return;
        }
        let appending = self.writes.iter().any(|write| write.request.is_some());
        if self.is_busy_installing() || appending {
            self.reset_timer();
        } else {
            self.become_candidate(false);
        }
    }

    /// Becomes a candidate after a timeout or, with `disrupt`, at the leader's request.
    pub(super) fn become_candidate(&mut self, disrupt: bool) {
        self.leader = None;
        self.disrupt = disrupt;
        let alone = self.voters() == 1;
        self.role = if disrupt || alone {
            RaftRole::Candidate
        } else {
            RaftRole::PreCandidate
        };
        self.campaign();
        if alone {
            self.become_leader();
        }
    }

    /// Requests votes or pre-votes from all voters, depending on the current role.
    pub(super) fn campaign(&mut self) {
        let pre_vote = self.role == RaftRole::PreCandidate;
        if !pre_vote {
            self.term += 1;
            self.vote = self.options.id;
        }
        self.reset_timer();
        self.votes = BTreeSet::from([self.options.id]);
        let request = RequestVote {
            term: self.term + u64::from(pre_vote),
            candidate: self.options.id,
            last_index: self.stored,
            last_term: self.log.term_of(self.stored).unwrap_or(0),
            disrupt_leader: self.disrupt,
            pre_vote,
        };
        let us = self.options.id;
        for id in voters(&self.configuration.clone()).filter(|id| *id != us) {
            self.send_to_member(id, Message::RequestVote(request));
        }
    }

    pub(super) fn vote_requested(&mut self, from: &PeerId, request: RequestVote) {
        // In C dqlite, a non-voter never times its leader out. The model does, so that it can vote after a promotion
        // that it has not heard about.
        let gone = !self.is_voter() && self.is_expired();
        let led = self.role == RaftRole::Leader
            || (self.role == RaftRole::Follower && self.leader.is_some() && !gone);
        let mut granted = false;
        if !led || request.disrupt_leader {
            if !request.pre_vote && request.term > self.term {
                self.adopt_term(request.term);
            }
            if !self.is_busy_installing() && request.term >= self.term {
                granted = self.votes_for(&request);
            }
        }
        if granted && !request.pre_vote {
            self.vote = request.candidate;
            self.since = self.now;
        }
        let result = RequestVoteResult {
            term: if request.pre_vote {
                request.term
            } else {
                self.term
            },
            granted,
            pre_vote: Some(request.pre_vote),
            own_term: false,
        };
        self.send(from, Message::RequestVoteResult(result));
    }

    fn votes_for(&self, request: &RequestVote) -> bool {
        let free = request.pre_vote || self.vote == 0 || self.vote == request.candidate;
        let ours = (self.log.last_term(), self.log.last());
        let theirs = (request.last_term, request.last_index);
        // A candidate with a longer log may know a newer configuration.
        let may = self.is_voter() || theirs > ours;
        may && free && (self.log.last() == 0 || theirs >= ours)
    }

    pub(super) fn vote_received(&mut self, from: u64, result: RequestVoteResult) {
        if !is_voter(&self.configuration, from) {
            return;
        }
        let pre_vote = match self.role {
            RaftRole::PreCandidate => true,
            RaftRole::Candidate => false,
            RaftRole::Follower | RaftRole::Leader => return,
        };
        if !pre_vote && result.term > self.term {
            return self.adopt_term(result.term);
        }
        if result.term < self.term || result.pre_vote.is_some_and(|kind| kind != pre_vote) {
            return;
        }
        if pre_vote && result.term > self.term + 1 {
            if result.granted {
                self.shut_down(format!("was granted a pre-vote for term {}", result.term));
            }
            return self.adopt_term(result.term);
        }
        if !result.granted {
            return;
        }
        self.votes.insert(from);
        if 2 * self.votes.len() > self.voters() {
            if pre_vote {
                self.role = RaftRole::Candidate;
                self.campaign();
            } else {
                self.become_leader();
            }
        }
    }

    pub(super) fn timeout_now_received(&mut self, from: u64, term: u64, last: (u64, u64)) {
        let leads = self.leader.as_ref().is_some_and(|leader| leader.id == from);
        if !self.is_voter() || self.role != RaftRole::Follower || !leads {
            return;
        }
        if term > self.term {
            self.adopt_term(term);
        }
        let appending = self.writes.iter().any(|write| write.request.is_some());
        let ours = (self.log.last(), self.log.last_term());
        if term == self.term && last == ours && !appending {
            self.become_candidate(true);
        }
    }
}
