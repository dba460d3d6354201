//! Safe rejoining for a voter that has lost its log.
//!
//! A node that starts with an empty directory under a voter's id does not know which entries it has acknowledged. If it
//! voted for a candidate with a shorter log, a committed entry could be lost. Having part of the log back is not
//! enough, since that entry may be in the missing part.
//!
//! ```text
//!   empty log ──▶ a leader reports that its log ends at entry 40 ──▶ the local log reaches 40
//!                 neither votes nor campaigns                        a normal voter again
//! ```
//!
//! The node's previous incarnation cannot have acknowledged anything beyond the end of that leader's messages, so that
//! entry is the *goal*. It is persisted (`dq-lost-log`) before any entry is, because the node may restart halfway. If a
//! snapshot arrives first, the file only records that there is a goal.
//!
//! One danger remains: a leader that was deposed with the previous incarnation's vote and has not noticed. It must not
//! commit anything with this node's help. So when the node finds itself listed as a voter in the log it is being sent,
//! it stays silent for two election timeouts. By then a leader without a quorum has stepped down, and the previous
//! incarnation's lease has expired, provided that all nodes use the same election timeout. Until it finds itself
//! listed, it asks for entries but acknowledges no heartbeats, which could confirm the deposed leader.
//!
//! A joining node also has an empty log, but has lost nothing. Only the leader knows which case applies, from whether
//! the node is a voter in its configuration. So the first leader that makes contact is [asked](super::voter_check) before
//! it gets a response, and a non-voter leaves this state immediately. The log cannot answer the question: a C dqlite
//! leader promotes a node as soon as it has received a snapshot, which may be before the goal.
//!
//! If that check fails, a dq leader helps by not promoting the node before it has reached the goal
//! (`PeerState::initial_end`).

use dq_wire::EntryKind;

use super::{Driver, decode_change};
use crate::log::cache::EntryId;
use crate::membership::{is_voter, voters};
use crate::message::AppendEntries;
use crate::types::{DiskOp, SnapshotMeta};

/// The catch-up state of a log that may have been lost.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LostLog {
    /// The entry that the log has to reach, or `None` until a leader has reported it.
    goal: Option<EntryId>,
    /// The term of the last leader that reported a goal.
    goal_term: u64,
    /// Leaders get no response until this time, in ms. It is 0 until this node is known to have been a voter.
    silent_until: u64,
    /// Whether the marker file exists.
    is_stored: bool,
}

impl LostLog {
    /// Returns the initial state, which is set if the marker file exists or there is no log.
    pub(super) fn at_start(stored: Option<(u64, u64)>, has_log: bool) -> Option<LostLog> {
        let goal = match stored {
            Some((term, index)) if index > 0 => Some(EntryId { index, term }),
            Some(_) => None,
            None if has_log => return None,
            None => None,
        };
        Some(LostLog {
            goal,
            is_stored: stored.is_some(),
            ..LostLog::default()
        })
    }
}

/// Returns the key by which Raft compares logs in elections: term, then index.
pub(super) fn rank(entry: EntryId) -> (u64, u64) {
    (entry.term, entry.index)
}

impl Driver {
    /// Returns whether this node may have acknowledged entries that it no longer has. If so, it neither votes nor
    /// campaigns.
    pub fn has_lost_log(&self) -> bool {
        self.lost_log.is_some()
    }

    /// Returns whether this node may acknowledge heartbeats, which it may not until it knows whether it used to be a
    /// voter.
    pub(super) fn may_acknowledge(&self) -> bool {
        (self.lost_log).is_none_or(|lost| lost.silent_until > 0)
    }

    /// Records where a leader's log ends. Returns false if the node must stay silent.
    pub(super) fn may_respond(&mut self, append: &AppendEntries) -> bool {
        let votes = self.is_voter_after(append);
        let (node, now) = (self.options.id, self.clock.now());
        let Some(lost) = &mut self.lost_log else {
            return true;
        };
        if votes && lost.silent_until == 0 {
            lost.silent_until = now + 2 * self.options.election_timeout_ms;
            ::log::warn!(
                "node {node}: its log is missing, or may be an old copy; no vote until the leader has sent the full log"
            );
        }
        if now < lost.silent_until {
            return false;
        }
        if lost.goal_term < append.term {
            lost.goal_term = append.term;
            self.catch_up_to(Some(append.last()));
        }
        true
    }

    /// Prevents voting and campaigning until the log reaches `goal`, or an existing later goal. With `None`, the next
    /// leader sets the goal. The marker file is written before any entry that arrives with this input.
    pub(super) fn catch_up_to(&mut self, goal: Option<EntryId>) {
        let lost = self.lost_log.get_or_insert_default();
        let is_later = goal.map(rank) > lost.goal.map(rank);
        if is_later {
            lost.goal = goal;
        }
        if is_later || !lost.is_stored {
            lost.is_stored = true;
            let goal = lost.goal.unwrap_or_default();
            self.store_goal(Some(goal));
        }
    }

    /// Returns whether this node is a voter in the newest configuration, including any in this append.
    fn is_voter_after(&self, append: &AppendEntries) -> bool {
        if self.lost_log.is_none() {
            return false;
        }
        let mut changes = append.entries.iter().rev();
        let newest = changes
            .find(|entry| entry.kind == EntryKind::Change)
            .and_then(|entry| decode_change(&entry.payload));
        let configuration = newest.as_ref().unwrap_or(self.configuration());
        is_voter(configuration, self.options.id)
    }

    /// Makes this node a normal voter again once its durable log has reached the goal.
    pub(super) fn finish_lost_log_catch_up(&mut self) {
        let Some(lost) = self.lost_log else {
            return;
        };
        let Some(goal) = lost.goal else {
            return;
        };
        let index = self.durable_index();
        let term = self.term_at(index).unwrap_or(0);
        if rank(EntryId { index, term }) >= rank(goal) {
            self.lost_log = None;
            self.store_goal(None);
            if lost.silent_until > 0 {
                ::log::info!(
                    "node {}: log complete, the node votes again",
                    self.options.id
                );
            }
        }
    }

    /// Clears the state for a node that is not a voter or is bootstrapping a cluster, and so has lost nothing that
    /// matters.
    pub(super) fn clear_lost_log(&mut self) {
        let lost = self.lost_log.take();
        if lost.is_some_and(|lost| lost.is_stored) {
            self.store_goal(None);
        }
    }

    /// Persists the marker before a snapshot is installed. A snapshot says nothing about later entries, but after a
    /// restart it would pass for the whole log. This is skipped if there is only one other voter, which has all those
    /// entries and needs this node's vote.
    pub(super) fn mark_lost_before_snapshot(&mut self, meta: &SnapshotMeta) {
        let others = voters(&meta.configuration).filter(|id| *id != self.options.id);
        if self.lost_log.is_some() && others.count() > 1 {
            self.catch_up_to(None);
        }
    }

    /// Requests that the goal be persisted.
    fn store_goal(&mut self, goal: Option<EntryId>) {
        let goal = goal.map(rank);
        self.persist(vec![DiskOp::LostLog { goal }]);
    }
}
