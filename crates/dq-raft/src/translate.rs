//! Translates between raft-rs's messages and dqlite's.
//!
//! A field-by-field mapping would lose committed data, because the two sides give the same fields different meanings.
//! This is how a C dqlite follower behaves, and what follows from it:
//!
//! - It acknowledges its *own last stored index*, including entries that the leader never checked, and commits up to
//!   `min(leader_commit, its last index)`. Both are safe only if every AppendEntries reaches the first entry of the
//!   leader's term (`B` below), because a follower that accepts such a message has no entries from another leader after
//!   it. So every append ends at or after B, and its commit index never exceeds its end.
//! - It has no separate heartbeat message and uses an empty AppendEntries instead. We choose a position that is safe in
//!   the same way. If that position was chosen only to show liveness, a rejection must not be mistaken for a log
//!   mismatch.
//! - It rejects a pre-vote by echoing the candidate's next term. raft-rs would adopt that as a real term, so every
//!   rejected pre-vote would bump the term.
//! - It responds to heartbeats as to appends, but raft-rs needs a heartbeat response to resume a paused peer. We
//!   synthesize one per heartbeat sent, not per response received: each makes raft-rs send an append to a lagging peer,
//!   whose response would trigger another, doubling the traffic every round trip.
//!
//! These functions keep no state of their own. Per-peer state is in [`PeerState`] and lasts for one leadership.

use std::collections::VecDeque;

use raft::eraftpb::{self, MessageType};
use raft::{Progress, ProgressState, StateRole};

use crate::log::cache::{EntryId, LogCache, handle};
use crate::message::{
    AppendEntries, AppendEntriesResult, Features, HeartbeatAck, HeartbeatSeq, Message, RequestVote,
    RequestVoteResult,
};
use crate::types::LogEntry;

/// The context with which raft-rs marks vote requests caused by a leadership transfer.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// How many heartbeat positions are remembered per peer.
const POSITIONS: usize = 16;

/// How long a snapshot transfer may go without progress. C dqlite allows this long for the whole transfer.
pub(crate) const INSTALL_TIMEOUT_MS: u64 = 30_000;

/// What the leader knows about a peer, beyond raft-rs's progress.
#[derive(Debug, Default)]
pub(crate) struct PeerState {
    /// Whether a heartbeat was sent and no response has arrived since.
    pub(crate) heartbeat_pending: bool,
    /// The positions of heartbeats that were sent only to show liveness.
    positions: VecDeque<u64>,
    /// The highest index sent to the peer in this leadership before its first response, or `None` if nothing was sent.
    /// A node without a log must reach it before being promoted; otherwise it would take itself for a voter that has
    /// lost its log.
    pub(crate) initial_end: Option<u64>,
    /// Whether the peer has responded to one of those appends.
    has_responded: bool,
    /// Whether its last response came from a dq node, or `None` before the first one.
    pub(crate) runs_dq: Option<bool>,
    /// The features advertised in its last response.
    pub(crate) features: Features,
    /// Whether it has yet to respond on the current connection. A different implementation may have replaced it.
    pub(crate) is_new: bool,
    /// The snapshot in flight to it.
    pub(crate) snapshot: Option<SnapshotSend>,
}

impl PeerState {
    /// Returns whether the peer reads multi-entry transactions, or `None` before its first response.
    pub(crate) fn reads_chunks(&self) -> Option<bool> {
        self.runs_dq.map(|_| self.features.pieces)
    }

    /// Returns whether the peer reads page deltas, or `None` before its first response.
    pub(crate) fn reads_deltas(&self) -> Option<bool> {
        self.runs_dq.map(|_| self.features.deltas)
    }
}

/// A snapshot in flight to a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SnapshotSend {
    /// Whether the peer has read all of it.
    pub(crate) sent: bool,
    /// Whether the peer has rejected it. The rejection can arrive before the stream ends.
    pub(crate) refused: bool,
    /// When to give up, in ms.
    pub(crate) deadline: u64,
}

/// The relevant part of raft-rs's `Progress` for a peer.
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
    /// `B`: the index of this term's first entry, if this node is the leader.
    pub(crate) first_of_term: Option<u64>,
    /// The last entry in memory.
    pub(crate) last: EntryId,
    pub(crate) cache: &'a LogCache,
}

/// What to do in raft-rs for an incoming response.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Step this message.
    Message(Box<eraftpb::Message>),
    /// Only mark the peer as alive.
    Alive,
    /// The snapshot has arrived, but nothing else is known about the peer's log.
    SnapshotArrived,
    /// The snapshot transfer has failed.
    SnapshotFailed,
    /// The peer's log ends here, before entries that it had acknowledged.
    Lost(u64),
}

/// Translates an outgoing append or empty probe. Returns `None` if it cannot be sent safely, which is equivalent to
/// losing it on the network.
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
        stamp: HeartbeatSeq::default(),
    };
    enforce_append_rules(view, peer, append)
}

/// Translates an outgoing heartbeat into an empty AppendEntries at a position whose term is known.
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
        // This includes the case that the log no longer reaches back to that position. Without a heartbeat the peer
        // could not respond, and raft-rs would never try it again.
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
        stamp: HeartbeatSeq::default(),
    };
    enforce_append_rules(view, peer, append)
}

/// Enforces the two rules for every AppendEntries: it reaches B unless it is for a dq node, and its commit index does
/// not exceed its end.
fn enforce_append_rules(
    view: &View<'_>,
    peer: &mut PeerState,
    mut append: AppendEntries,
) -> Option<AppendEntries> {
    let ends_short = append.end() < view.first_of_term?;
    let has_chunks = append.entries.iter().any(LogEntry::is_piece);
    let has_deltas = append.entries.iter().any(LogEntry::has_deltas);
    // Every node that reads deltas also reads chunks.
    let reads = if has_deltas {
        peer.reads_deltas().filter(|_| !peer.is_new)
    } else if has_chunks {
        peer.reads_chunks().filter(|_| !peer.is_new)
    } else {
        peer.runs_dq
    };
    if (ends_short || has_chunks || has_deltas) && reads != Some(true) {
        // A node that cannot read an entry would get stuck on it, so it is sent a snapshot instead, once there is one.
        if reads == Some(false) {
            view.cache.want_snapshot();
        }
        return None;
    }
    append.leader_commit = append.leader_commit.min(append.end());
    if !peer.has_responded {
        peer.initial_end = peer.initial_end.max(Some(append.end()));
    }
    Some(append)
}

/// Translates an outgoing response to the current leader.
pub(crate) fn result_out(message: &eraftpb::Message, echo: HeartbeatAck) -> AppendEntriesResult {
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

/// Translates the outgoing messages that need no per-peer state: votes and TimeoutNow.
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

/// Translates an incoming AppendEntries. It always becomes a MsgAppend, because raft-rs's heartbeat carries no log
/// position and panics on a commit index beyond the log. The caller stages the payloads.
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

/// Records a response, and which implementation the peer runs.
fn record_response(peer: &mut PeerState, result: &AppendEntriesResult) {
    let ran_dq = peer.runs_dq.replace(result.echo.is_some()) == Some(true);
    peer.features = result.echo.unwrap_or_default().features;
    peer.is_new = false;
    if ran_dq && result.echo.is_none() {
        // The peer was replaced by C dqlite, which may be responding to an append that ended before the term's first
        // entry.
        (peer.initial_end, peer.has_responded) = (None, false);
    }
    peer.has_responded |= peer.initial_end.is_some();
}

/// Translates an incoming response from the current term, while this node is the leader.
pub(crate) fn result_in(
    view: &View<'_>,
    peer: &mut PeerState,
    follower: Follower,
    from: u64,
    result: &AppendEntriesResult,
) -> Vec<Step> {
    let first_of_term = view.first_of_term.unwrap_or(u64::MAX);
    record_response(peer, result);
    if (result.rejected, result.last_index) == (0, 0) && result.echo.is_some() {
        // The peer may still be receiving a large probe, which a heartbeat response would make raft-rs send again.
        return vec![Step::Alive];
    }
    let mut steps = Vec::new();
    let mut response = base(MessageType::MsgAppendResponse, from, view.id, view.term);
    if result.rejected == 0 && result.echo.is_some() && result.last_index > view.last.index {
        // A dq node only does this if it has committed entries of another history. It has stored none of ours.
        steps.push(Step::Alive);
        // Resending would only get the same response.
        peer.heartbeat_pending = false;
    } else if result.rejected == 0 {
        // An index beyond our log would stay in `matched`, and wrongly commit entries once the log grows.
        response.index = result.last_index.min(view.last.index);
        let unverified = follower.matched < first_of_term && response.index >= first_of_term;
        if unverified && peer.initial_end.is_none() {
            // A snapshot can be the first message sent to this peer in this leadership.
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
        // A rejected heartbeat at the end of the log has the same index. dq nodes put a sequence number on that
        // rejection.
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
        // The rejection is stale, or is about a liveness-only position. If we passed it on, raft-rs 0.7.0 would let
        // `next_idx` drop to `matched` and below while probing (tikv/raft-rs#557).
        steps.push(Step::Alive);
    } else {
        response.reject = true;
        response.index = result.rejected;
        // A busy C dqlite follower reports 0. raft-rs goes on at the lower of `index` and `reject_hint + 1`, so with both
        // above `matched`, that bug is out of reach. Setting `log_term` would let raft-rs lower the hint again.
        response.reject_hint = result.last_index.min(view.last.index).max(follower.matched);
        steps.push(Step::Message(Box::new(response)));
    }
    if std::mem::take(&mut peer.heartbeat_pending) {
        let response = base(MessageType::MsgHeartbeatResponse, from, view.id, view.term);
        steps.push(Step::Message(Box::new(response)));
    }
    steps
}

/// Returns whether a peer that rejects an append really lacks the entry at `index`. A busy C dqlite node rejects every
/// append with a last index of 0.
fn lacks(result: &AppendEntriesResult, index: u64) -> bool {
    result.last_index < index && (result.last_index > 0 || result.echo.is_some())
}

/// Translates an incoming vote request.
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

/// Translates an incoming vote, if it belongs to the current campaign.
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

/// Returns a message with only the common fields set.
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
