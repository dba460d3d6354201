//! Translates between raft-rs's messages and dqlite's.
//!
//! A field-by-field mapping loses committed data, because the two sides mean different things by
//! the same fields. The behaviour of a C dqlite follower, and the consequences here:
//!
//! - It acknowledges with its *own last stored index*, entries included that the leader never
//!   verified, and takes `min(leader_commit, its last index)` as committed. Both are harmless only
//!   if every AppendEntries reaches the first entry of the leader's term (`B` below): a follower
//!   that accepts one then holds nothing of another leader behind it. So each one that leaves here
//!   ends at or after B, and its commit index never passes its end.
//! - It has no heartbeat of its own: an empty AppendEntries serves. Its position is chosen so that
//!   it is verified too, and its refusal must not be taken for a mismatch where the position was
//!   chosen only to show life.
//! - Its refusal of a pre-vote echoes the candidate's next term. raft-rs would take it for a real
//!   term and adopt it: every refused pre-vote would raise the term.
//! - It answers heartbeats like appends; raft-rs wants a heartbeat response to resume a paused
//!   peer. One is made up per heartbeat sent, not per result: each makes raft-rs send an append to a
//!   peer that lags, whose result would make another, doubling every round trip.
//!
//! Everything here is a function of its arguments; per-peer memory is in [`PeerState`] and lives
//! for one leadership.

use std::collections::VecDeque;

use raft::eraftpb::{self, MessageType};
use raft::{Progress, ProgressState, StateRole};

use crate::log::cache::{EntryId, LogCache, handle};
use crate::message::{
    AppendEntries, AppendEntriesResult, Echo, Features, Message, RequestVote, RequestVoteResult,
    Stamp,
};
use crate::types::LogEntry;

/// The context by which raft-rs marks votes of a leadership transfer.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// How many heartbeat positions are remembered per peer.
const POSITIONS: usize = 16;

/// Longest time without progress of a snapshot to a peer. C dqlite gives it no longer for the whole
/// snapshot.
pub(crate) const INSTALL_TIMEOUT_MS: u64 = 30_000;

/// The leader's state of a peer beyond raft-rs's progress.
#[derive(Debug, Default)]
pub(crate) struct PeerState {
    /// A heartbeat went out and no result has come since.
    pub(crate) heartbeat_owed: bool,
    /// Positions of heartbeats that only showed the leader to be alive.
    positions: VecDeque<u64>,
    /// The furthest end of the AppendEntries that were sent in this leadership before one was answered; `None` if there
    /// was none. A node without a log has to reach it before it gets a vote: otherwise it takes itself for a voter that
    /// has lost its log.
    pub(crate) shown: Option<u64>,
    /// One of them has been answered.
    answered: bool,
    /// Whether its last answer was that of a node of dq; `None` before the first one.
    pub(crate) runs_dq: Option<bool>,
    /// The features that its last answer has named.
    pub(crate) features: Features,
    /// Whether it reads transactions of several entries, as the caller has found out. The first releases that do so do
    /// not say it in their answers.
    pub(crate) found_pieces: Option<bool>,
    /// The present connection to it has not been answered: another program may have taken its place.
    pub(crate) is_new: bool,
    /// A snapshot is on its way.
    pub(crate) snapshot: Option<SnapshotSend>,
}

impl PeerState {
    /// Returns whether the peer reads transactions of several entries; `None` if that is not known.
    pub(crate) fn reads_pieces(&self) -> Option<bool> {
        match self.runs_dq {
            Some(true) if self.features.pieces => Some(true),
            Some(true) => self.found_pieces,
            other => other,
        }
    }
}

/// A snapshot on its way to a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SnapshotSend {
    /// The peer has read all of it.
    pub(crate) sent: bool,
    /// The peer has refused it, which may overtake the end of the stream.
    pub(crate) refused: bool,
    /// The time to give up, ms.
    pub(crate) deadline: u64,
}

/// The relevant part of raft-rs's progress of a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Follower {
    state: ProgressState,
    matched: u64,
    next_index: u64,
    pending_snapshot: u64,
}

impl From<&Progress> for Follower {
    fn from(progress: &Progress) -> Follower {
        Follower {
            state: progress.state,
            matched: progress.matched,
            next_index: progress.next_idx,
            pending_snapshot: progress.pending_snapshot,
        }
    }
}

/// The state that the translator reads.
pub(crate) struct View<'a> {
    pub(crate) id: u64,
    pub(crate) term: u64,
    pub(crate) role: StateRole,
    pub(crate) committed: u64,
    /// `B`: index of the first entry of this term, while this node leads.
    pub(crate) first_of_term: Option<u64>,
    /// The last entry in memory.
    pub(crate) last: EntryId,
    pub(crate) cache: &'a LogCache,
}

/// The meaning of a result for raft-rs.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Step this message.
    Message(Box<eraftpb::Message>),
    /// The peer is alive; nothing else.
    Alive,
    /// The snapshot on its way has arrived, and nothing else is known of the peer's log.
    SnapshotArrived,
    /// The snapshot on its way has failed.
    SnapshotFailed,
    /// Its log ends here, before entries that it had acknowledged.
    Lost(u64),
}

/// Translates an outgoing AppendEntries with entries, or a probe without. `None` if it cannot be
/// expressed: it counts as lost on the network.
pub(crate) fn append_out(
    view: &View<'_>,
    peer: &mut PeerState,
    message: &eraftpb::Message,
) -> Option<AppendEntries> {
    if message.term != view.term {
        return None; // of a leadership that ended before the message left
    }
    let mut entries = Vec::with_capacity(message.entries.len());
    for entry in &message.entries {
        let have = view
            .cache
            .get(entry.index)
            .filter(|have| have.term == entry.term)?;
        entries.push(have);
    }
    let append = AppendEntries {
        term: message.term,
        prev_index: message.index,
        prev_term: message.log_term,
        leader_commit: message.commit,
        entries,
        stamp: Stamp::default(),
    };
    guarded(view, peer, append)
}

/// Translates an outgoing heartbeat into an empty AppendEntries, at a position whose entry is
/// known.
pub(crate) fn heartbeat_out(
    view: &View<'_>,
    peer: &mut PeerState,
    follower: Follower,
) -> Option<AppendEntries> {
    let first_of_term = view.first_of_term?;
    let replicated = follower.next_index.saturating_sub(1);
    let there = if follower.state == ProgressState::Replicate && replicated >= first_of_term {
        view.cache.term_at(replicated)
    } else {
        None
    };
    let prev = match there {
        Some(term) => EntryId {
            index: replicated,
            term,
        },
        // Also if the log no longer reaches back to that position: without a heartbeat the peer
        // could not answer, and raft-rs would never look at it again.
        None => {
            if !peer.positions.contains(&view.last.index) {
                if peer.positions.len() == POSITIONS {
                    peer.positions.pop_front();
                }
                peer.positions.push_back(view.last.index);
            }
            view.last
        }
    };
    let append = AppendEntries {
        term: view.term,
        prev_index: prev.index,
        prev_term: prev.term,
        leader_commit: view.committed,
        entries: Vec::new(),
        stamp: Stamp::default(),
    };
    guarded(view, peer, append)
}

/// Applies the two rules of every AppendEntries: it reaches B, unless it is for a node of dq, and commits no further
/// than it reaches.
fn guarded(
    view: &View<'_>,
    peer: &mut PeerState,
    mut append: AppendEntries,
) -> Option<AppendEntries> {
    let ends_short = append.end() < view.first_of_term?;
    let has_pieces = append.entries.iter().any(LogEntry::is_piece);
    let reads = if has_pieces {
        peer.reads_pieces().filter(|_| !peer.is_new)
    } else {
        peer.runs_dq
    };
    if (ends_short || has_pieces) && reads != Some(true) {
        // A node that cannot read a piece of a transaction would stop there: it gets a snapshot instead, once there is
        // one.
        if reads == Some(false) {
            view.cache.want_snapshot();
        }
        return None;
    }
    append.leader_commit = append.leader_commit.min(append.end());
    if !peer.answered {
        peer.shown = peer.shown.max(Some(append.end()));
    }
    Some(append)
}

/// Translates an outgoing answer to a leader of this term.
pub(crate) fn result_out(message: &eraftpb::Message, echo: Echo) -> AppendEntriesResult {
    AppendEntriesResult {
        term: message.term,
        rejected: if message.reject { message.index } else { 0 },
        last_index: if message.reject {
            message.reject_hint
        } else {
            message.index
        },
        echo: Some(echo),
    }
}

/// Translates outgoing messages that need no state: votes, TimeoutNow.
pub(crate) fn plain_out(view: &View<'_>, message: &eraftpb::Message) -> Option<Message> {
    Some(match message.get_msg_type() {
        kind @ (MessageType::MsgRequestVote | MessageType::MsgRequestPreVote) => {
            Message::RequestVote(RequestVote {
                term: message.term,
                candidate: view.id,
                last_index: message.index,
                last_term: message.log_term,
                disrupt_leader: message.context == CAMPAIGN_TRANSFER,
                pre_vote: kind == MessageType::MsgRequestPreVote,
            })
        }
        kind @ (MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse) => {
            Message::RequestVoteResult(RequestVoteResult {
                term: message.term,
                granted: !message.reject,
                pre_vote: Some(kind == MessageType::MsgRequestPreVoteResponse),
                own_term: message.reject,
            })
        }
        MessageType::MsgTimeoutNow => Message::TimeoutNow {
            term: message.term,
            last_index: view.last.index,
            last_term: view.last.term,
        },
        // This protocol has no equivalent of forwarded proposals, reads and the like, and the
        // driver never requests them.
        other => {
            debug_assert!(false, "raft-rs made a {other:?}");
            log::error!("dropped a message that cannot be expressed: {other:?}");
            return None;
        }
    })
}

/// Translates an incoming AppendEntries, always into MsgAppend: raft-rs's heartbeat carries no log
/// position and panics on a commit index beyond the log. The entries' bytes are staged by the
/// caller.
pub(crate) fn append_in(from: u64, to: u64, append: &AppendEntries) -> eraftpb::Message {
    let mut message = base(MessageType::MsgAppend, from, to, append.term);
    message.index = append.prev_index;
    message.log_term = append.prev_term;
    message.commit = append.leader_commit;
    let entries = append.entries.iter();
    message.entries = entries
        .map(|entry| handle(entry.index, entry.term, entry.kind))
        .collect();
    message
}

/// Takes note of an answer, and of the program that a peer runs.
fn note_answer(peer: &mut PeerState, result: &AppendEntriesResult) {
    let ran_dq = peer.runs_dq.replace(result.echo.is_some()) == Some(true);
    peer.features = result.echo.unwrap_or_default().features;
    peer.is_new = false;
    if ran_dq && result.echo.is_none() {
        // C dqlite has taken its place, and may answer an append that ends before the first entry of the term.
        (peer.shown, peer.answered) = (None, false);
    }
    peer.answered |= peer.shown.is_some();
}

/// Translates an incoming result of this term while this node leads.
pub(crate) fn result_in(
    view: &View<'_>,
    peer: &mut PeerState,
    follower: Follower,
    from: u64,
    result: &AppendEntriesResult,
) -> Vec<Step> {
    let first_of_term = view.first_of_term.unwrap_or(u64::MAX);
    note_answer(peer, result);
    let mut steps = Vec::new();
    let mut response = base(MessageType::MsgAppendResponse, from, view.id, view.term);
    if result.rejected == 0 {
        // An index beyond this log would stay in `matched` and commit falsely once the log grows.
        response.index = result.last_index.min(view.last.index);
        let unverified = follower.matched < first_of_term && response.index >= first_of_term;
        if unverified && peer.shown.is_none() {
            // A snapshot can be this leadership's first message to it.
            let arrived = follower.state == ProgressState::Snapshot
                && peer.snapshot.is_some()
                && response.index >= follower.pending_snapshot;
            steps.push(if arrived {
                Step::SnapshotArrived
            } else {
                Step::Alive
            });
        } else {
            steps.push(Step::Message(Box::new(response)));
        }
    } else if follower.state == ProgressState::Snapshot {
        let pending = follower.pending_snapshot;
        // A refused heartbeat at the end of the log has the same index. Nodes of dq number their answer to that.
        let numbered = result.echo.is_none_or(|echo| echo.seq > 0);
        let of_heartbeat = pending == view.last.index && numbered;
        let refused = result.rejected == pending && !of_heartbeat;
        let failed = peer.snapshot.as_mut().is_some_and(|snapshot| {
            snapshot.refused |= refused;
            snapshot.sent && refused
        });
        steps.push(if failed {
            Step::SnapshotFailed
        } else {
            Step::Alive
        });
    } else if result.rejected == follower.matched && lacks(result, follower.matched) {
        steps.push(Step::Lost(result.last_index));
    } else if result.rejected <= follower.matched
        || (peer.positions.contains(&result.rejected)
            && result.rejected != follower.next_index.saturating_sub(1))
    {
        // Overtaken, or about a position that only showed the leader to be alive. raft-rs 0.7.0
        // would let `next_idx` fall to `matched` and below while it probes.
        steps.push(Step::Alive);
    } else {
        response.reject = true;
        response.index = result.rejected;
        // A C dqlite follower that is busy reports 0.
        response.reject_hint = result.last_index.min(view.last.index).max(follower.matched);
        steps.push(Step::Message(Box::new(response)));
    }
    if std::mem::take(&mut peer.heartbeat_owed) {
        let response = base(MessageType::MsgHeartbeatResponse, from, view.id, view.term);
        steps.push(Step::Message(Box::new(response)));
    }
    steps
}

/// Returns whether a peer that refuses an append lacks the entry at `index`. A busy node of C
/// dqlite refuses every append like that.
fn lacks(result: &AppendEntriesResult, index: u64) -> bool {
    result.last_index < index && (result.last_index > 0 || result.echo.is_some())
}

/// Translates an incoming request for a vote.
pub(crate) fn vote_in(from: u64, to: u64, request: &RequestVote) -> eraftpb::Message {
    let kind = if request.pre_vote {
        MessageType::MsgRequestPreVote
    } else {
        MessageType::MsgRequestVote
    };
    let mut message = base(kind, from, to, request.term);
    message.index = request.last_index;
    message.log_term = request.last_term;
    if request.disrupt_leader {
        message.context = CAMPAIGN_TRANSFER.into();
    }
    message
}

/// Translates an incoming vote, if it answers the present campaign.
pub(crate) fn vote_result_in(
    view: &View<'_>,
    from: u64,
    result: &RequestVoteResult,
) -> Option<eraftpb::Message> {
    let response = |kind| eraftpb::Message {
        reject: !result.granted,
        ..base(kind, from, view.id, result.term)
    };
    match view.role {
        StateRole::PreCandidate if result.pre_vote != Some(false) => {
            let mut message = response(MessageType::MsgRequestPreVoteResponse);
            let next = view.term + 1;
            match (result.granted, result.term) {
                (true, term) if term == next => Some(message),
                (true, _) => None,
                (false, term) if term == next && !result.own_term => {
                    message.term = view.term;
                    Some(message)
                }
                (false, term) if term >= view.term => Some(message),
                (false, _) => None,
            }
        }
        StateRole::Candidate if result.pre_vote != Some(true) => {
            Some(response(MessageType::MsgRequestVoteResponse))
        }
        _ => None,
    }
}

/// Returns a message with the fields that all have.
pub(crate) fn base(kind: MessageType, from: u64, to: u64, term: u64) -> eraftpb::Message {
    let mut message = eraftpb::Message {
        from,
        to,
        term,
        ..eraftpb::Message::default()
    };
    message.set_msg_type(kind);
    message
}
