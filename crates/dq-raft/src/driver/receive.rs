//! Validation and handling of messages from peers.
//!
//! raft-rs trusts its peers: it treats term 0 as a local message, considers an index beyond the log with term 0 a
//! match, can overflow, and panics on unexpected messages. So every message is validated before it is stepped.

use std::fmt;

use dq_wire::EntryKind;
use raft::SnapshotStatus;
use raft::eraftpb::{self, MessageType};

use super::{Driver, Effect, decode_change};
use crate::log::cache::EntryId;
use crate::log::format::INDEX_END;
use crate::membership::{TrackerTarget, voters};
use crate::message::{AppendEntries, AppendEntriesResult, HeartbeatAck, Message, PeerId};
use crate::translate::{self, Follower, Step};
use crate::types::{LogEntry, SnapshotMeta};

/// How many addresses of non-members to remember, in order to respond to them.
pub(super) const NON_MEMBERS_MAX: usize = 64;

/// A message that no correct peer would send. Nothing was changed, and the caller should close the connection.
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

fn ensure(fine: bool, why: &'static str) -> Result<(), ReceiveError> {
    if fine {
        Ok(())
    } else {
        Err(ReceiveError { why })
    }
}

/// A pending TimeoutNow request from the leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimeoutNowRequest {
    pub(super) from: u64,
    pub(super) term: u64,
    /// The leader's last entry.
    pub(super) last: EntryId,
}

impl Driver {
    /// Handles a message from a peer. Pass an InstallSnapshot only after its data has been verified and stored under a
    /// temporary name. It is then either installed ([`DiskOp::InstallSnapshot`], followed by [`Effect::Restore`]) or
    /// discarded ([`Effect::Discard`]).
    ///
    /// [`DiskOp::InstallSnapshot`]: crate::DiskOp::InstallSnapshot
    ///
    /// # Errors
    /// No correct peer would send this message.
    pub fn receive(
        &mut self,
        now_ms: u64,
        from: &PeerId,
        message: Message,
    ) -> Result<(), ReceiveError> {
        self.receive_from(now_ms, from, message, true)
    }

    /// Like [`Driver::receive`], but reports [`Effect::Contradicted`] only if the sender `is_trusted`. One that may be left
    /// over from another cluster must not be able to stop this node.
    ///
    /// # Errors
    /// No correct peer would send this message.
    pub fn receive_from(
        &mut self,
        now_ms: u64,
        from: &PeerId,
        message: Message,
        is_trusted: bool,
    ) -> Result<(), ReceiveError> {
        if self.failed {
            return Ok(());
        }
        ensure(from.id != 0 && from.id != self.options.id, "invalid sender")?;
        check(&message, from.id)?;
        self.advance_to(now_ms);
        if let Message::ReadLease(message) = &message {
            self.read_lease_received(from.id, message);
            self.drain();
            return Ok(());
        }
        let Some(message) = self.admit(from.id, message) else {
            self.drain();
            return Ok(());
        };
        self.record_contact(from);
        let message = self.check_history(from.id, message, is_trusted);
        if let Some(message) = message.and_then(|message| self.hold(from, message)) {
            self.dispatch(from, message)?;
        }
        self.drain();
        Ok(())
    }

    /// Returns the message, unless it is from a current leader and contradicts the committed log. That happens when a
    /// majority was restored from older copies. raft-rs would acknowledge any append below its commit index unseen.
    fn check_history(
        &mut self,
        leader: u64,
        message: Message,
        is_trusted: bool,
    ) -> Option<Message> {
        let contradicts = |theirs: &EntryId| self.contradicts_committed(*theirs);
        let found = match &message {
            _ if message.term() < self.raw.raft.term => None,
            Message::AppendEntries(append) => {
                let (index, term) = (append.prev_index, append.prev_term);
                let entries = append.entries.iter().map(LogEntry::id);
                entries.chain([EntryId { index, term }]).find(contradicts)
            }
            Message::InstallSnapshot { meta, .. } => {
                let (index, term) = (meta.index, meta.term);
                Some(EntryId { index, term }).filter(contradicts)
            }
            _ => None,
        };
        let Some(EntryId { index, .. }) = found else {
            return Some(message);
        };
        let leadership = (leader, message.term());
        if let Message::InstallSnapshot { meta, .. } = message {
            self.effects.push(Effect::Discard(meta));
        }
        if is_trusted && self.configuration().server(leader).is_some() {
            self.effects.push(Effect::Contradicted { leader, index });
        } else if self.foreign_leader.replace(leadership) != Some(leadership) {
            ::log::warn!(
                "node {}: not following node {leader}, which leads a cluster with a different log. If one of the two is left \
                 over from an earlier cluster, stop it, and start it in an empty directory",
                self.options.id
            );
        }
        None
    }

    /// Returns whether a log with this entry cannot contain all entries that this node has committed.
    fn contradicts_committed(&self, theirs: EntryId) -> bool {
        let committed = self.commit_index().max(self.committed_before);
        // Terms never decrease along a log, except that C dqlite's own recovery appends an entry in term 1.
        let decreases = |earlier: u64, later: u64| later > 1 && later < earlier;
        let term_at = |index| self.term_at(index).unwrap_or(0);
        if theirs.index > committed {
            decreases(term_at(committed), theirs.term)
        } else if theirs.index < self.log_begins_after() {
            decreases(theirs.term, term_at(self.log_begins_after()))
        } else {
            theirs.term != term_at(theirs.index)
        }
    }

    pub(super) fn dispatch(&mut self, from: &PeerId, message: Message) -> Result<(), ReceiveError> {
        match message {
            Message::AppendEntries(append) => self.append_received(from.id, append)?,
            Message::AppendEntriesResult(result) => self.result_received(from.id, result),
            Message::RequestVote(request) => self.vote_requested(from.id, request),
            Message::RequestVoteResult(result) => self.vote_received(from.id, result),
            Message::InstallSnapshot { term, meta } => self.snapshot_received(from.id, term, meta),
            // It has been handled before admission.
            Message::ReadLease(_) => {}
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
                    self.timeout_now = Some(TimeoutNowRequest { from, term, last });
                    self.campaign_if_requested();
                }
            }
        }
        Ok(())
    }

    fn record_contact(&mut self, from: &PeerId) {
        let known = self.configuration().server(from.id).is_some();
        if !known && self.addresses.len() >= NON_MEMBERS_MAX + self.configuration().servers.len() {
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
            ensure(is_valid, "a CHANGE entry without a valid configuration")?;
        }
        self.watch_append(from, &append);
        if append.term < self.raw.raft.term {
            self.reject_stale_leader(from, append.prev_index);
            return Ok(());
        }
        if !self.has_space_for(&append) || self.exceeds_unstored_limit(&append) {
            return Ok(());
        }
        if !self.may_respond(&append) {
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
        self.acknowledge_append(from, &append, matches);
        self.follow(from, &append);
        self.report_received_entries();
        Ok(())
    }

    /// Tells a stale leader the current term. It ignores the rest of the response.
    fn reject_stale_leader(&mut self, from: u64, position: u64) {
        self.reject(from, position, 0);
    }

    fn reject(&mut self, from: u64, position: u64, last_index: u64) {
        let result = AppendEntriesResult {
            term: self.raw.raft.term,
            rejected: position.max(1),
            last_index,
            echo: Some(HeartbeatAck::default()),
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
        self.record_heartbeat_ack(from, &result);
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
                Step::Lost(last) => self.restart_replication(from, last),
            }
        }
        self.forget_installed_snapshot(from);
        self.record_faster_disks();
        self.resume_marking(from);
    }

    /// Makes appends reach the first entry of the term while any follower runs C dqlite. Until a follower has
    /// responded, its appends start near that entry anyway.
    fn set_send_floor(&mut self) {
        let runs_c = self.peers.values().any(|peer| peer.runs_dq == Some(false));
        let first = self.leadership.filter(|_| runs_c);
        let first = first.map_or(0, |leadership| leadership.first_index);
        self.raw.mut_store().set_send_floor(first);
    }

    /// Restarts replication to a follower that has lost an entry it had acknowledged, for example because its disk lied
    /// about a sync. raft-rs does not expect this, and would never resend the entry in this term. So the follower is
    /// probed again as at the start of a term, and does not count towards any quorum until then. A delayed message from
    /// before the acknowledgement can also trigger this, harmlessly.
    fn restart_replication(&mut self, from: u64, last: u64) {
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

    fn snapshot_received(&mut self, from: u64, term: u64, meta: SnapshotMeta) {
        if term < self.raw.raft.term {
            self.reject_stale_leader(from, meta.index);
            self.effects.push(Effect::Discard(meta));
            return;
        }
        let last = EntryId {
            index: meta.index,
            term: meta.term,
        };
        if self.contradicts_committed(last) {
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
            self.mark_lost_before_snapshot(&meta);
            self.check_snapshot_for_stale_configuration(term, &meta);
            self.incoming_snapshot = Some(meta);
        } else {
            self.effects.push(Effect::Discard(meta));
        }
    }

    /// Reports that a snapshot from this term's leader was incomplete or could not be stored. The leader is told
    /// immediately; otherwise it would keep waiting for the installation, and so would any membership change.
    pub fn refuse_snapshot(&mut self, from: u64, term: u64, index: u64) {
        if self.failed || term != self.raw.raft.term || self.leadership.is_some() {
            return;
        }
        self.reject(from, index, self.last_index());
        self.drain();
    }

    pub(super) fn step(&mut self, message: eraftpb::Message) {
        // raft-rs only rejects messages that do not matter, such as a response from a removed peer.
        let _ = self.call(|raw| raw.step(message));
    }
}

/// Checks the invariants that every message from a correct peer satisfies.
fn check(message: &Message, from: u64) -> Result<(), ReceiveError> {
    let counted = |index: u64| ensure(index < INDEX_END, "an index is too large");
    let position = |index: u64, term: u64, now: u64| {
        counted(index)?;
        ensure(
            (index == 0) == (term == 0),
            "a log position in which only one of index and term is 0",
        )?;
        ensure(
            term <= now,
            "a log position from a later term than the message",
        )
    };
    let now = message.term();
    ensure(now > 0, "the term is 0")?;
    match message {
        Message::AppendEntries(m) => {
            counted(m.leader_commit)?;
            position(m.prev_index, m.prev_term, now)?;
            counted(m.end())?;
            for (entry, index) in m.entries.iter().zip(m.prev_index + 1..) {
                ensure(entry.index == index, "entry indexes are not consecutive")?;
                ensure(
                    index > 1 || entry.kind == EntryKind::Change,
                    "a log that does not begin with a configuration",
                )?;
                ensure(
                    (1..=now).contains(&entry.term),
                    "an entry whose term is 0 or later than the message's",
                )?;
                let size = entry.payload.len();
                ensure(
                    size.is_multiple_of(8),
                    "an entry whose size is not a multiple of 8",
                )?;
            }
        }
        // The indexes in responses are clamped where they are used.
        Message::AppendEntriesResult(_) | Message::RequestVoteResult(_) | Message::ReadLease(_) => {
        }
        Message::RequestVote(m) => {
            position(m.last_index, m.last_term, now)?;
            ensure(m.candidate == from, "a vote request for another node")?;
        }
        Message::InstallSnapshot { meta, .. } => {
            ensure(meta.index > 0, "a snapshot without entries")?;
            position(meta.index, meta.term, now)?;
            let has_voters = voters(&meta.configuration).next().is_some();
            ensure(has_voters, "a snapshot without voters")?;
            ensure(
                meta.configuration_index <= meta.index,
                "a snapshot whose configuration is newer than its last entry",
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
