//! A voter that has lost its log.
//!
//! A node that starts with an empty directory under an id that has voted does not know which entries it has
//! acknowledged. Its vote for a candidate with a shorter log could lose an entry that a client was told of. A part of
//! its log is no help: that entry may be in the other part.
//!
//! ```text
//!   empty log ──▶ a leader contacts the node: its log reaches entry 40 ──▶ the log here reaches 40
//!                 no vote, no candidacy                                    a voter like others
//! ```
//!
//! Its former self acknowledged no entry beyond the end of that leader's messages: hence the goal. It is durable before
//! an entry is (`dq-lost-log`), as the node may restart halfway. If a snapshot comes first, the file says only that there
//! is a goal.
//!
//! One danger is left: a leader that was deposed with the former self's vote, and has not noticed. It must not commit
//! anything with this node's help. So a node that finds itself a voter, in a log that it is sent for the first time,
//! does not answer for two election timeouts. A leader without a majority has stepped down by then, and the former
//! self's lease has expired. Both hold if all nodes have the same election timeout. Before it finds itself a voter, it
//! asks for entries, and acknowledges no heartbeat: that could confirm the deposed leader.
//!
//! A node that joins has an empty log too, and has lost nothing. Only the leader can tell: the node has a vote in its
//! configuration, or none. So the first leader that contacts the node is [asked](super::inquiry) before it gets an
//! answer, and without a vote this state ends at once. Nothing in the log would do instead: a leader that runs C dqlite
//! gives the vote as soon as a snapshot has arrived, which may be before the goal.
//!
//! Where no answer can be had, a leader of dq helps: it gives no vote before the goal is reached (`PeerState::shown`).

use dq_wire::EntryKind;

use super::{Driver, decode_change};
use crate::log::cache::EntryId;
use crate::membership::{is_voter, voters};
use crate::message::AppendEntries;
use crate::types::{DiskOp, SnapshotMeta};

/// The knowledge of a log that may have been lost.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LostLog {
    /// The entry that the log has to reach; `None` before a leader has shown it.
    goal: Option<EntryId>,
    /// The term of the last leader that has shown the goal.
    shown_in: u64,
    /// Leaders get no answer until then, ms; 0 as long as this node is not known to have had a vote.
    silent_until: u64,
    /// The disk has a file about it.
    is_stored: bool,
}

impl LostLog {
    /// Returns the state at a start: from the file, or because there is no log.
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

/// Returns the rank of a log in elections: by term, then by index.
pub(super) fn rank(entry: EntryId) -> (u64, u64) {
    (entry.term, entry.index)
}

impl Driver {
    /// Returns whether this node may have acknowledged entries that it does not hold. If so, it neither votes nor
    /// stands.
    pub fn has_lost_log(&self) -> bool {
        self.lost_log.is_some()
    }

    /// Returns whether this node may acknowledge a heartbeat: not before it knows whether its former self had a vote.
    pub(super) fn may_acknowledge(&self) -> bool {
        (self.lost_log).is_none_or(|lost| lost.silent_until > 0)
    }

    /// Takes note of the end of a leader's log. Returns false if the leader gets no answer.
    pub(super) fn may_answer(&mut self, append: &AppendEntries) -> bool {
        let votes = self.votes_after(append);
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
        if lost.shown_in < append.term {
            lost.shown_in = append.term;
            self.catch_up_to(Some(append.last()));
        }
        true
    }

    /// Keeps this node from voting and standing until its log has reached `goal`, or any later goal that it has already.
    /// With `None`, the next leader sets the goal. The file is written before any entry that arrives with this input.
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

    /// Returns whether this node has a vote in the newest configuration, that of an append included.
    fn votes_after(&self, append: &AppendEntries) -> bool {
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

    /// Ends the state once the durable log has reached the goal: this node is a voter like others.
    pub(super) fn settle_lost_log(&mut self) {
        let Some(lost) = self.lost_log else {
            return;
        };
        let Some(goal) = lost.goal else {
            return;
        };
        let index = self.last_index().min(self.stored_index());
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

    /// Ends the state of a node that has no vote, or begins a cluster: it has not lost a log that matters.
    pub(super) fn has_lost_nothing(&mut self) {
        let lost = self.lost_log.take();
        if lost.is_some_and(|lost| lost.is_stored) {
            self.store_goal(None);
        }
    }

    /// Has the disk know of the loss before it gets a snapshot, which says nothing of the entries behind it. After a
    /// restart the snapshot would pass for the whole log. A single other voter has all of these entries, and needs this
    /// node's vote.
    pub(super) fn note_loss_before(&mut self, meta: &SnapshotMeta) {
        let others = voters(&meta.configuration).filter(|id| *id != self.options.id);
        if self.lost_log.is_some() && others.count() > 1 {
            self.catch_up_to(None);
        }
    }

    /// Asks the disk to store the goal.
    fn store_goal(&mut self, goal: Option<EntryId>) {
        let goal = goal.map(rank);
        self.persist(vec![DiskOp::LostLog { goal }]);
    }
}
