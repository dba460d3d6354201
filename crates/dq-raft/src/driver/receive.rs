//! Messages from peers.
//!
//! raft-rs trusts its peers: a term of 0 is a local message to it, an index beyond the log with term 0 "matches",
//! arithmetic may overflow, and unexpected messages make it panic. So everything is checked before it is stepped.

use std::fmt;

use dq_wire::EntryKind;
use raft::eraftpb::{self, MessageType};
use raft::{SnapshotStatus, StateRole};

use super::{Driver, Effect, decode_change};
use crate::log::cache::EntryId;
use crate::log::format::COUNTED_END;
use crate::membership::{TrackerTarget, voters};
use crate::message::{
    AppendEntries, AppendEntriesResult, Echo, Message, PeerId, RequestVote, RequestVoteResult,
};
use crate::translate::{self, Follower, Step};
use crate::types::SnapshotMeta;

/// Addresses of peers outside the configuration that are remembered, for answers to them.
pub(super) const STRANGERS: usize = 64;

/// A message that no correct peer sends. Nothing was changed; its connection is to be closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiveError {
    why: &'static str,
}

impl fmt::Display for ReceiveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed raft message: {}", self.why)
    }
}

impl std::error::Error for ReceiveError {}

fn refuse_unless(fine: bool, why: &'static str) -> Result<(), ReceiveError> {
    if fine {
        Ok(())
    } else {
        Err(ReceiveError { why })
    }
}

/// A leader's request to stand for election.
#[derive(Debug, Clone, Copy)]
pub(super) struct ToldToStand {
    from: u64,
    term: u64,
    /// The end of its log.
    last: EntryId,
}

impl Driver {
    /// Handles a message from a peer. An InstallSnapshot is passed on when its data is on disk under a temporary name
    /// and has been checked; it is either installed ([`DiskOp::InstallSnapshot`], later [`Effect::Restore`]) or not
    /// wanted ([`Effect::Discard`]).
    ///
    /// [`DiskOp::InstallSnapshot`]: crate::DiskOp::InstallSnapshot
    ///
    /// # Errors
    /// The message is one that no correct peer sends.
    pub fn receive(
        &mut self,
        now_ms: u64,
        from: &PeerId,
        message: Message,
    ) -> Result<(), ReceiveError> {
        if self.failed {
            return Ok(());
        }
        refuse_unless(from.id != 0 && from.id != self.options.id, "invalid sender")?;
        check(&message, from.id)?;
        self.advance_to(now_ms);
        let Some(message) = self.admit(from.id, message) else {
            self.drain();
            return Ok(());
        };
        self.note_contact(from);
        if let Some(message) = self.hold(from, message) {
            self.dispatch(from, message)?;
        }
        self.drain();
        Ok(())
    }

    pub(super) fn dispatch(&mut self, from: &PeerId, message: Message) -> Result<(), ReceiveError> {
        match message {
            Message::AppendEntries(append) => self.append_received(from.id, append)?,
            Message::AppendEntriesResult(result) => self.result_received(from.id, result),
            Message::RequestVote(request) => self.vote_requested(from.id, request),
            Message::RequestVoteResult(result) => self.vote_received(from.id, result),
            Message::InstallSnapshot { term, meta } => self.snapshot_received(from.id, term, meta),
            Message::TimeoutNow {
                term,
                last_index,
                last_term,
            } => {
                let last = EntryId {
                    index: last_index,
                    term: last_term,
                };
                if self.raw.raft.leader_id == from.id {
                    let from = from.id;
                    self.told_to_stand = Some(ToldToStand { from, term, last });
                    self.stand_if_told();
                }
            }
        }
        Ok(())
    }

    fn note_contact(&mut self, from: &PeerId) {
        let known = self.configuration().server(from.id).is_some();
        if !known && self.addresses.len() >= STRANGERS + self.configuration().servers.len() {
            let configuration = self.membership.effective().0;
            self.addresses
                .retain(|id, _| configuration.server(*id).is_some());
            self.contacts
                .retain(|id, _| configuration.server(*id).is_some());
        }
        self.contacts.insert(from.id, self.clock.now());
        if self.addresses.get(&from.id) != Some(&from.address) {
            self.addresses.insert(from.id, from.address.clone());
        }
    }

    fn append_received(&mut self, from: u64, append: AppendEntries) -> Result<(), ReceiveError> {
        for entry in &append.entries {
            let is_valid =
                entry.kind != EntryKind::Change || decode_change(&entry.payload).is_some();
            refuse_unless(is_valid, "a CHANGE that is none")?;
        }
        self.watch_append(from, &append);
        if append.term < self.raw.raft.term {
            self.refuse_old_leader(from, append.prev_index);
            return Ok(());
        }
        if self.is_disk_full() && !append.entries.is_empty() || self.is_crowded_by(&append) {
            return Ok(());
        }
        if !self.may_answer(&append) {
            return Ok(());
        }
        let message = translate::append_in(from, self.options.id, &append);
        for entry in &append.entries {
            let store = self.raw.mut_store();
            store.stage(entry.id(), entry.kind, entry.payload.clone());
        }
        let log = &self.raw.raft.raft_log;
        let matches = log.match_term(append.prev_index, append.prev_term);
        self.check_append_for_stale_configuration(&append, matches);
        self.step(message);
        self.echo_append(from, &append, matches);
        Ok(())
    }

    /// Tells the leader of an older term the present one: it reads nothing else of the answer.
    fn refuse_old_leader(&mut self, from: u64, position: u64) {
        self.refuse(from, position, 0);
    }

    fn refuse(&mut self, from: u64, position: u64, last_index: u64) {
        let result = AppendEntriesResult {
            term: self.raw.raft.term,
            rejected: position.max(1),
            last_index,
            echo: Some(Echo::default()),
        };
        self.send_when_durable(from, Message::AppendEntriesResult(result));
    }

    fn result_received(&mut self, from: u64, result: AppendEntriesResult) {
        let term = self.raw.raft.term;
        if result.term > term {
            let known = self.raw.raft.prs().get(from).is_some();
            if known {
                let kind = MessageType::MsgAppendResponse;
                self.step(translate::base(kind, from, self.options.id, result.term));
            }
            return;
        }
        if result.term < term || self.leadership.is_none() {
            return;
        }
        let Some(follower) = self.raw.raft.prs().get(from).map(Follower::from) else {
            return;
        };
        self.note_echo(from, &result);
        let mut peer = self.peers.remove(&from).unwrap_or_default();
        let steps = translate::result_in(&self.view(), &mut peer, follower, from, &result);
        self.peers.insert(from, peer);
        self.set_send_floor();
        for step in steps {
            match step {
                Step::Message(message) => self.step(*message),
                Step::Alive => {
                    if let Some(progress) = self.raw.raft.mut_prs().get_mut(from) {
                        progress.recent_active = true;
                    }
                }
                Step::SnapshotArrived => {
                    self.call(|raw| raw.report_snapshot(from, SnapshotStatus::Finish));
                }
                Step::SnapshotFailed => {
                    self.call(|raw| raw.report_snapshot(from, SnapshotStatus::Failure));
                }
                Step::Lost(last) => self.send_again_from(from, last),
            }
        }
        self.forget_installed_snapshot(from);
        self.note_faster_disks();
    }

    /// Has appends reach the first entry of the term while a follower runs C dqlite. Before a follower has answered,
    /// they begin near that entry.
    fn set_send_floor(&mut self) {
        let runs_c = self.peers.values().any(|peer| peer.runs_dq == Some(false));
        let first = self.leadership.filter(|_| runs_c);
        let first = first.map_or(0, |leadership| leadership.first_index);
        self.raw.mut_store().set_send_floor(first);
    }

    /// Starts over with a follower that no longer holds an entry that it had acknowledged, as after a disk that
    /// reported a sync too early. raft-rs does not expect that, and this leadership would never send the follower the
    /// entry again. So its match index is found anew, as at the beginning of a term, and its log counts for no majority
    /// until then. A message from before the acknowledgement, on a connection that has been overtaken, does no harm
    /// here.
    fn send_again_from(&mut self, from: u64, last: u64) {
        let node = self.options.id;
        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else {
            return;
        };
        ::log::warn!(
            "node {node}: node {from} has lost the entries {} to {}, which it had acknowledged; sending them again; check \
             its disk",
            last + 1,
            progress.matched
        );
        progress.recent_active = true;
        progress.matched = 0;
        progress.become_probe();
        progress.next_idx = last + 1;
    }

    fn forget_installed_snapshot(&mut self, from: u64) {
        let progress = self.raw.raft.prs().get(from);
        let installing =
            progress.is_some_and(|progress| progress.state == raft::ProgressState::Snapshot);
        if let Some(peer) = self.peers.get_mut(&from).filter(|_| !installing) {
            peer.snapshot = None;
        }
    }

    fn vote_requested(&mut self, from: u64, request: RequestVote) {
        if self.is_bound() {
            return; // whatever its flags: raft-rs would obey one that disrupts
        }
        let last = EntryId {
            index: request.last_index,
            term: request.last_term,
        };
        if self.has_lost_log() || self.is_from_before_joining(last) {
            return;
        }
        let raft = &self.raw.raft;
        // A node with the best log and the oldest term would never be elected if it did not learn the others' terms:
        // their refusals may be echoes.
        if request.pre_vote && raft.leader_id == 0 && request.term > raft.term + 1 {
            let term = request.term - 1;
            self.call(|raw| raw.raft.become_follower(term, 0));
        }
        // A node of C dqlite that is one term behind learns nothing from a refusal of the term that it asks for. It
        // would ask for ever if no other node can be elected, since its log may be the longest of those that are left.
        // It learns the present term by standing in it, where a vote that is spent stays spent.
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

    fn vote_received(&mut self, from: u64, result: RequestVoteResult) {
        if let Some(message) = translate::vote_result_in(&self.view(), from, &result) {
            self.step(message);
        }
    }

    fn snapshot_received(&mut self, from: u64, term: u64, meta: SnapshotMeta) {
        if term < self.raw.raft.term {
            self.refuse_old_leader(from, meta.index);
            self.effects.push(Effect::Discard(meta));
            return;
        }
        // Committed entries are part of every later log, and terms never fall along a log. Otherwise the snapshot is of
        // another history.
        let committed = self.commit_index();
        let is_foreign = if meta.index > committed {
            meta.term < self.term_at(committed).unwrap_or(0)
        } else {
            self.term_at(meta.index)
                .is_some_and(|term| term != meta.term)
        };
        if is_foreign {
            self.effects.push(Effect::Discard(meta));
            return;
        }
        let mut message = translate::base(MessageType::MsgSnapshot, from, self.options.id, term);
        let target = TrackerTarget::new(&meta.configuration, self.options.id, None);
        let snapshot = message.mut_snapshot().mut_metadata();
        snapshot.index = meta.index;
        snapshot.term = meta.term;
        snapshot.set_conf_state(target.conf_state());
        self.step(message);
        if self.raw.raft.snap().is_some() {
            self.note_loss_before(&meta);
            self.check_snapshot_for_stale_configuration(term, &meta);
            self.incoming_snapshot = Some(meta);
        } else {
            self.effects.push(Effect::Discard(meta));
        }
    }

    /// Reports that a snapshot from a leader of this term could not be stored, or was incomplete. The leader hears of
    /// it at once: otherwise it would wait for the installation, and changes of the membership with it.
    pub fn refuse_snapshot(&mut self, from: u64, term: u64, index: u64) {
        if self.failed || term != self.raw.raft.term || self.leadership.is_some() {
            return;
        }
        self.refuse(from, index, self.last_index());
        self.drain();
    }

    /// Stands for election if the leader has asked for it and has sent nothing since; once the log is durable, as C
    /// dqlite's leaders before raft 0.18 ask as soon as they have sent the last entry.
    pub(super) fn stand_if_told(&mut self) {
        let Some(ToldToStand { from, term, last }) = self.told_to_stand else {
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
        self.told_to_stand = None;
        if is_valid {
            self.end_lease();
            self.campaigns += 1;
            let kind = MessageType::MsgTimeoutNow;
            self.step(translate::base(kind, from, self.options.id, term));
        }
    }

    fn step(&mut self, message: eraftpb::Message) {
        // A message that raft-rs refuses is of no use: a response of a peer that has been removed.
        let _ = self.call(|raw| raw.step(message));
    }
}

/// Checks the bounds and relations that hold for every message of a correct peer.
fn check(message: &Message, from: u64) -> Result<(), ReceiveError> {
    let counted = |index: u64| refuse_unless(index < COUNTED_END, "an index is too large");
    let position = |index: u64, term: u64, now: u64| {
        counted(index)?;
        refuse_unless(
            (index == 0) == (term == 0),
            "a position without term, or the reverse",
        )?;
        refuse_unless(term <= now, "a position in the future")
    };
    let now = message.term();
    refuse_unless(now > 0, "a message without term")?;
    match message {
        Message::AppendEntries(m) => {
            counted(m.leader_commit)?;
            position(m.prev_index, m.prev_term, now)?;
            counted(m.end())?;
            for (entry, index) in m.entries.iter().zip(m.prev_index + 1..) {
                refuse_unless(entry.index == index, "entries with gaps")?;
                refuse_unless(
                    index > 1 || entry.kind == EntryKind::Change,
                    "a log that does not begin with a configuration",
                )?;
                refuse_unless((1..=now).contains(&entry.term), "an entry of another term")?;
                let size = entry.payload.len();
                refuse_unless(size.is_multiple_of(8), "an entry that is not whole words")?;
            }
        }
        // Its indexes are clamped where they are used.
        Message::AppendEntriesResult(_) | Message::RequestVoteResult(_) => {}
        Message::RequestVote(m) => {
            position(m.last_index, m.last_term, now)?;
            refuse_unless(m.candidate == from, "a vote request for another node")?;
        }
        Message::InstallSnapshot { meta, .. } => {
            refuse_unless(meta.index > 0, "a snapshot without entries")?;
            position(meta.index, meta.term, now)?;
            let has_voters = voters(&meta.configuration).next().is_some();
            refuse_unless(has_voters, "a snapshot without voters")?;
            refuse_unless(
                meta.configuration_index <= meta.index,
                "a configuration to come",
            )?;
        }
        Message::TimeoutNow {
            last_index,
            last_term,
            ..
        } => position(*last_index, *last_term, now)?,
    }
    Ok(())
}
