//! Turns each raft-rs `Ready` into effects.
//!
//! The order is: the messages that can be sent immediately, one disk write, and the entries to apply. A message that
//! depends on disk writes is held in the queue of in-flight writes, attached to the newest one that it depends on.

use dq_wire::EntryKind;
use raft::Ready;
use raft::eraftpb::{self, MessageType};

use super::bounds::cost;
use super::{Driver, Effect, Pending, decode_change};
use crate::membership::{Membership, TrackerTarget};
use crate::message::{AppendEntries, AppendEntriesResult, Features, Message};
use crate::translate::{self, INSTALL_TIMEOUT_MS, SnapshotSend};
use crate::types::{DiskOp, LogEntry};

impl Pending {
    /// Returns true if no other node may learn of this write before it is durable.
    fn blocks_messages(&self) -> bool {
        self.hard_state || self.change
    }
}

impl Driver {
    /// Reports that this disk write and all earlier ones are durable.
    pub fn durable(&mut self, persist_id: u64) {
        if self.failed {
            return;
        }
        let is_done = |pending: &Pending| pending.persist <= persist_id;
        while self.pending.front().is_some_and(is_done) {
            let done = self.pending.pop_front().expect("front() returned it");
            self.record_disk_progress();
            // raft-rs forgets that an entry is being overwritten once it has received that entry again. So if a later
            // write truncates this one's entries, do not report this one; the later write's `Ready` number covers it.
            let superseded = self
                .pending
                .iter()
                .any(|p| p.truncates.is_some_and(|from| from <= done.last));
            if !superseded {
                self.call(|raw| raw.on_persist_ready(done.ready));
            }
            if let Some(meta) = done.restore {
                // Skip a snapshot that a newer one has superseded.
                let newer = self.pending.iter().any(|p| p.restore.is_some());
                if !newer && !superseded && meta.index > self.applied_index() {
                    let index = meta.index;
                    self.call(|raw| raw.advance_apply_to(index));
                    self.effects.push(Effect::Restore(meta));
                }
            }
            for (to, message) in done.held {
                self.send(to, message);
            }
        }
        self.finish_lost_log_catch_up();
        self.campaign_if_requested();
        self.drain();
    }

    /// Runs raft-rs until it has nothing ready.
    pub(super) fn drain(&mut self) {
        if self.failed {
            return;
        }
        loop {
            self.step_transfer();
            self.sync_tracker();
            if self.raw.has_ready() {
                self.handle_ready();
            } else if !self.step_change() {
                break;
            }
        }
        self.raw.mut_store().unstage();
        if self.raw.store().take_snapshot_wanted() && !self.skip_deltas() {
            self.effects.push(Effect::SnapshotWanted);
        }
        self.read_for_followers();
        self.evict();
        self.limit_held();
        self.drop_heartbeat_ack();
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    fn handle_ready(&mut self) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        let mut pending = Pending {
            since: self.clock.now(),
            ready: number,
            ..Pending::default()
        };
        let ops = self.take_disk_ops(&mut ready, &mut pending);

        // Whatever raft-rs says, nothing may be sent in a term that is not yet durable. The same goes for a membership
        // change: if a crash rolled it back here, a voter that it demotes would have the longer log, and so would
        // neither vote for this node nor campaign itself.
        let at_once = self.translate(ready.take_messages());
        let after_disk = self.translate(ready.take_persisted_messages());
        let has_work = !ops.is_empty();
        if pending.blocks_messages() {
            pending.held.extend(at_once);
        } else if let Some(blocking) = self.pending.iter_mut().rev().find(|p| p.blocks_messages()) {
            blocking.held.extend(at_once);
        } else {
            for (to, message) in at_once {
                self.send(to, message);
            }
        }
        if has_work {
            pending.held.extend(after_disk);
            pending.persist = self.persist(ops);
            self.pending.push_back(pending);
        } else if let Some(last) = self.pending.back_mut() {
            last.ready = number;
            last.held.extend(after_disk);
        } else {
            for (to, message) in after_disk {
                self.send(to, message);
            }
        }

        let committed = ready.take_committed_entries();
        self.raw.advance_append_async(ready);
        self.apply(&committed);
        if self.pending.is_empty() {
            self.call(|raw| raw.on_persist_ready(number));
        }
    }

    /// Moves a `Ready`'s entries and snapshot into the cache and the membership, and returns the disk operations for
    /// them.
    fn take_disk_ops(&mut self, ready: &mut Ready, pending: &mut Pending) -> Vec<DiskOp> {
        let mut ops = Vec::new();
        if let Some(hs) = ready
            .hs()
            .filter(|hs| (hs.term, hs.vote) != self.hard_state)
        {
            self.hard_state = (hs.term, hs.vote);
            pending.hard_state = true;
            ops.push(DiskOp::HardState {
                term: hs.term,
                vote: hs.vote,
            });
        }
        if ready.snapshot().get_metadata().index > 0 {
            let meta = self
                .incoming_snapshot
                .take()
                .expect("raft-rs restores only the snapshot that was just received");
            let before = self.configuration().clone();
            self.membership = Membership::new(meta.configuration.clone(), meta.configuration_index);
            self.forget_former_peers(&before, meta.index);
            self.tracked = None;
            self.raw.mut_store().restore(meta.clone());
            pending.touches = Some(0);
            pending.truncates = Some(0);
            pending.last = meta.index;
            pending.restore = Some(meta.clone());
            ops.push(DiskOp::InstallSnapshot { meta });
        }
        let store = self.raw.mut_store();
        let entries: Vec<LogEntry> = ready
            .take_entries()
            .iter()
            .map(|entry| {
                store
                    .unstaged(entry)
                    .expect("every entry was staged on its way in")
            })
            .collect();
        let Some(first) = entries.first().map(|entry| entry.index) else {
            return ops;
        };
        if let Some(from) = store.append(&entries) {
            ops.push(DiskOp::Truncate { from });
            pending.truncates = Some(from.min(pending.truncates.unwrap_or(from)));
            self.membership.rollback(from);
        }
        for entry in entries
            .iter()
            .filter(|entry| entry.kind == EntryKind::Change)
        {
            let configuration =
                decode_change(&entry.payload).expect("checked when it was received or made");
            let before = self.configuration().clone();
            self.membership.append(entry.index, configuration);
            pending.change = true;
            self.forget_former_peers(&before, entry.index);
        }
        let costs = entries.iter().map(|entry| cost(entry.payload.len()));
        pending.bytes = costs.sum();
        self.disk.appended(pending.bytes);
        if self.leadership.is_none() {
            pending.received_bytes = pending.bytes;
        }
        pending.touches = Some(pending.touches.unwrap_or(first));
        pending.last = first + entries.len() as u64 - 1;
        ops.push(DiskOp::Append { entries });
        ops
    }

    /// Lets a follower apply the committed entries up to `index` without waiting for its own disk. Returns whether there were any.
    ///
    /// A crash can take such entries from this node's log, although not from the cluster's. A snapshot that covers them must not
    /// be published before the writes that were requested earlier. A configuration always waits for the disk.
    pub fn apply_ahead(&mut self, index: u64) -> bool {
        let is_restoring = self.pending.iter().any(|it| it.restore.is_some());
        if self.failed || self.leadership.is_some() || is_restoring {
            return false;
        }
        let applied = self.applied_index().max(self.applied_ahead);
        for next in applied + 1..=index.min(self.commit_index()) {
            let Some(entry) =
                (self.raw.store().get(next)).filter(|it| it.kind != EntryKind::Change)
            else {
                break;
            };
            self.effects.push(Effect::Apply(entry));
            self.applied_ahead = next;
        }
        self.applied_ahead > applied
    }

    /// Emits the effects that apply committed entries.
    fn apply(&mut self, committed: &[eraftpb::Entry]) {
        let Some(last) = committed.last().map(|entry| entry.index) else {
            return;
        };
        for entry in committed {
            let entry = self
                .raw
                .store()
                .get(entry.index)
                .expect("nothing above applied is evicted");
            let (index, kind) = (entry.index, entry.kind);
            if index > self.applied_ahead {
                self.effects.push(Effect::Apply(entry));
            }
            if kind == EntryKind::Change {
                self.membership.commit(index);
                self.change_committed(index);
            }
        }
        self.call(|raw| raw.advance_apply_to(last));
        self.step_down_if_not_voter();
    }

    /// Updates raft-rs's tracker to match the effective configuration.
    fn sync_tracker(&mut self) {
        let wanted = (self.membership.version(), self.promoting());
        if self.tracked == Some(wanted) {
            return;
        }
        let target = TrackerTarget::new(
            self.membership.effective().0,
            self.options.id,
            self.promoting(),
        );
        let state = self.raw.raft.prs().conf().to_conf_state();
        let mut now = TrackerTarget {
            voters: state.voters,
            learners: state.learners,
        };
        now.voters.sort_unstable();
        now.learners.sort_unstable();
        self.tracked = Some(wanted);
        for change in now.changes_to(&target) {
            let id = change.node_id;
            if let Err(error) = self.call(|raw| raw.apply_conf_change(&change)) {
                ::log::error!(
                    "node {}: Raft rejected {change:?}: {error}",
                    self.options.id
                );
            }
            if self.raw.raft.prs().get(id).is_none() {
                self.peers.remove(&id);
            }
        }
    }

    /// Translates raft-rs's messages into dqlite's, dropping those that have no equivalent.
    fn translate(&mut self, messages: Vec<eraftpb::Message>) -> Vec<(u64, Message)> {
        let mut translated = Vec::with_capacity(messages.len());
        for message in messages {
            let to = message.to;
            let mut peer = self.peers.remove(&to).unwrap_or_default();
            let out = match message.get_msg_type() {
                MessageType::MsgAppend => translate::append_out(&self.view(), &mut peer, &message)
                    .map(|append| self.stamped(to, append)),
                MessageType::MsgHeartbeat => {
                    // The next append response also counts as the response to this heartbeat.
                    peer.heartbeat_pending = true;
                    self.raw
                        .raft
                        .prs()
                        .get(to)
                        .and_then(|pr| translate::heartbeat_out(&self.view(), &mut peer, pr.into()))
                        .map(|append| self.stamped(to, append))
                }
                MessageType::MsgSnapshot => {
                    let index = message.get_snapshot().get_metadata().index;
                    let newest = self.raw.store().newest_snapshot();
                    newest.filter(|meta| meta.index == index).map(|meta| {
                        let deadline = self.clock.now() + INSTALL_TIMEOUT_MS;
                        peer.snapshot = Some(SnapshotSend {
                            refused: false,
                            sent: false,
                            deadline,
                        });
                        Message::InstallSnapshot {
                            term: message.term,
                            meta: meta.clone(),
                        }
                    })
                }
                MessageType::MsgAppendResponse => {
                    let echo = self.take_heartbeat_ack(to);
                    Some(Message::AppendEntriesResult(translate::result_out(
                        &message, echo,
                    )))
                }
                _ => translate::plain_out(&self.view(), &message),
            };
            if self.leadership.is_some() && self.raw.raft.prs().get(to).is_some() {
                self.peers.insert(to, peer);
            }
            translated.extend(out.map(|message| (to, message)));
        }
        translated
    }

    fn stamped(&mut self, to: u64, mut append: AppendEntries) -> Message {
        append.stamp = self.stamp(to);
        // raft-rs may have put in a commit index that has been held back since.
        append.leader_commit = append.leader_commit.min(self.commit_index());
        Message::AppendEntries(append)
    }

    /// Sends a message, or holds it until the term is durable.
    pub(super) fn send_when_durable(&mut self, to: u64, message: Message) {
        match self.pending.iter_mut().rfind(|pending| pending.hard_state) {
            Some(pending) => {
                pending.held.push((to, message));
                self.limit_held();
            }
            None => self.send(to, message),
        }
    }

    /// Sends a message. Requests prefer the address in the configuration, and responses the address announced by the
    /// requester's connection.
    pub(super) fn send(&mut self, to: u64, mut message: Message) {
        if let Message::AppendEntriesResult(AppendEntriesResult {
            echo: Some(echo), ..
        }) = &mut message
        {
            echo.features = Features {
                pieces: true,
                deltas: true,
                disk_unfit: self.disk_trouble().is_some(),
                disk_full: self.is_disk_full(),
                failure_detector: self.detector.is_enabled,
                no_vote: self.has_lost_log(),
                wants_lease: self.wants_offer(),
                capped: self.is_capped,
            };
        }
        let response = matches!(
            message,
            Message::AppendEntriesResult(_) | Message::RequestVoteResult(_)
        );
        let connected = self.addresses.get(&to);
        let configured = self
            .configuration()
            .server(to)
            .map(|server| &server.address);
        let address = if response {
            connected.or(configured)
        } else {
            configured.or(connected)
        }
        .cloned();
        if let Some(address) = address {
            self.effects.push(Effect::Send {
                to,
                address,
                message,
            });
        }
    }
}
