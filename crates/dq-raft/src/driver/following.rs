//! What a follower knows of its leader beyond the entries that it has stored.
//!
//! Heartbeats wait behind a large entry, which can take many election timeouts to cross a slow link. So the bytes of an
//! incomplete append restart the election timer, and the follower sends *empty responses* for the leader's quorum check.
//! Those have no index and no sequence number, so they commit nothing, confirm no read and grant no lease.

use super::{DiskTrouble, Driver};
use crate::message::{AppendEntries, AppendEntriesResult, HeartbeatAck, Message};

/// The leader needs one response in each election timeout. The others allow for delays.
const RESPONSES_PER_TIMEOUT: u64 = 4;

/// The last leader whose append this node has accepted.
#[derive(Debug, Default)]
pub(super) struct Following {
    leader: u64,
    term: u64,
    /// The time of that append or of the last empty response, in ms.
    responded_at: u64,
    /// The highest commit index that a leader has stated. It may be beyond the log.
    commit_index: u64,
}

impl Driver {
    /// Notes an append that raft-rs has handled.
    pub(super) fn follow(&mut self, from: u64, append: &AppendEntries) {
        if self.leader_id() == from {
            self.following = Following {
                leader: from,
                term: append.term,
                responded_at: self.clock.now(),
                commit_index: self.following.commit_index.max(append.leader_commit),
            };
        }
    }

    /// Reports that more of an append of this term has arrived, but not all of it.
    pub fn append_arriving(&mut self, now_ms: u64, from: u64, term: u64) {
        // An incomplete message has not been validated, so it cannot introduce a leader.
        let is_known = (from, term) == (self.following.leader, self.following.term);
        if self.failed || !is_known || term != self.term() {
            return;
        }
        self.advance_to(now_ms);
        if self.leader_id() == 0 {
            // A gap in the stream has made this node suspect the leader.
            self.call(|raw| raw.raft.become_follower(term, from));
        }
        self.raw.raft.election_elapsed = 0;
        let now = self.clock.now();
        self.contacts.insert(from, now);
        let interval = self.options.election_timeout_ms / RESPONSES_PER_TIMEOUT;
        if now >= self.following.responded_at + interval {
            self.following.responded_at = now;
            self.send_empty_response();
        }
        self.drain();
    }

    /// Sends the leader a response that acknowledges nothing. A node that has lost its log must not keep a leader in
    /// office, since it may have voted for a later one.
    pub(super) fn send_empty_response(&mut self) {
        let leader = self.leader_id();
        if leader != 0 && leader != self.options.id && !self.has_lost_log() {
            let result = AppendEntriesResult {
                term: self.term(),
                rejected: 0,
                last_index: 0,
                echo: Some(HeartbeatAck::default()),
            };
            self.send_when_durable(leader, Message::AppendEntriesResult(result));
        }
    }

    /// Returns when the leader was last heard from, in ms, if this node follows one.
    pub fn leader_heard_at(&self) -> Option<u64> {
        self.contacts.get(&self.leader_id()).copied()
    }

    /// Returns whether a leader has committed entries that this node lacks because of its disk.
    pub fn is_held_back_by_disk(&self) -> bool {
        let committed = self.following.commit_index;
        // A full disk still stores what the log has accepted.
        let holds_back = |trouble| trouble == DiskTrouble::Hangs || committed > self.last_index();
        committed > self.applied_index() && self.disk_trouble().is_some_and(holds_back)
    }
}
