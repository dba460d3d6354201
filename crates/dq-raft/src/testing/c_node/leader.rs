//! The leader role: replicating to followers and handling their responses.

use bytes::Bytes;
use dq_wire::BARRIER_PAYLOAD;

use super::*;
use crate::message::{AppendEntries, HeartbeatSeq};
use crate::types::Payload;

/// How the leader sends entries to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplicationState {
    /// One message at a time, waiting for each response.
    Probe,
    /// Send without waiting for responses.
    Pipeline,
    /// A snapshot ending at `index` has been in flight since `since`.
    Snapshot { index: u64, since: u64 },
}

/// The leader's view of a follower.
#[derive(Debug)]
pub(super) struct Progress {
    next: u64,
    matched: u64,
    state: ReplicationState,
    sent_at: Option<u64>,
    /// Whether it has responded since the last quorum check.
    recently_active: bool,
}

impl Progress {
    fn new(last: u64) -> Progress {
        Progress {
            next: last + 1,
            matched: 0,
            state: ReplicationState::Probe,
            sent_at: None,
            recently_active: false,
        }
    }

    fn probe(&mut self) {
        self.next = match self.state {
            ReplicationState::Snapshot { index, .. } => index.max(self.matched + 1),
            ReplicationState::Probe | ReplicationState::Pipeline => self.matched + 1,
        };
        self.state = ReplicationState::Probe;
    }
}

/// A leadership transfer in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    pub(super) to: u64,
    pub(super) start: u64,
    timeout_now_sent: bool,
}

impl CNode {
    pub(super) fn become_leader(&mut self) {
        self.role = RaftRole::Leader;
        self.since = self.now;
        self.term_start = self.log.last() + 1;
        self.progress.clear();
        self.sync_progress();
        self.effects.push(Effect::LeadershipBegan(Leadership {
            term: self.term,
            first_index: self.term_start,
        }));
        self.append(EntryKind::Barrier, Bytes::from_static(&BARRIER_PAYLOAD));
    }

    /// Updates the progress table to match the configuration.
    fn sync_progress(&mut self) {
        let (us, last) = (self.options.id, self.log.last());
        let others = self.configuration.servers.iter().filter(|s| s.id != us);
        let ids: BTreeSet<u64> = others.map(|server| server.id).collect();
        self.progress.retain(|id, _| ids.contains(id));
        for id in ids {
            let new = || Progress::new(last);
            self.progress.entry(id).or_insert_with(new);
        }
    }

    /// Appends a client's entry and returns its index, or `None` if this node is not the leader.
    pub fn propose(&mut self, now: u64, payload: Bytes) -> Option<u64> {
        self.now = now;
        if self.role != RaftRole::Leader || self.transfer.is_some() {
            return None;
        }
        self.append(EntryKind::Command, payload);
        Some(self.log.last())
    }

    /// Returns true if this node is the leader and has committed an entry in its own term.
    pub fn is_settled_leader(&self) -> bool {
        self.role == RaftRole::Leader && self.commit >= self.term_start
    }

    fn append(&mut self, kind: EntryKind, payload: Bytes) {
        let entry = LogEntry {
            index: self.log.last() + 1,
            term: self.term,
            kind,
            payload: Payload::from(payload),
        };
        let first = entry.index;
        self.log.append(entry.clone());
        let entries = vec![entry];
        self.write(first, vec![DiskOp::Append { entries }], None);
        self.send_to_all();
    }

    pub(super) fn tick_leader(&mut self) {
        if self.now >= self.since + self.options.election_ms {
            let mut contacts = usize::from(self.is_voter());
            for server in &self.configuration.servers {
                if let Some(progress) = self.progress.get_mut(&server.id) {
                    let recently_active = std::mem::take(&mut progress.recently_active);
                    contacts += usize::from(recently_active && server.role == Role::Voter);
                }
            }
            if 2 * contacts <= self.voters() {
                return self.become_follower();
            }
            self.since = self.now;
        }
        self.send_to_all();
    }

    fn send_to_all(&mut self) {
        let promotee = self.promotee.map(|(id, _)| id);
        let servers = self.configuration.servers.clone();
        for server in servers {
            if server.role != Role::Spare || Some(server.id) == promotee {
                self.replicate(server.id);
            }
        }
    }

    /// Sends a follower whatever is due: entries, a heartbeat, a snapshot, or nothing.
    fn replicate(&mut self, id: u64) {
        let (now, heartbeat) = (self.now, self.options.heartbeat_ms);
        let last = self.log.last();
        let Some(progress) = self.progress.get_mut(&id) else {
            return;
        };
        let silent = progress.sent_at.is_none_or(|at| now >= at + heartbeat);
        let due = match progress.state {
            ReplicationState::Snapshot { since, .. } if now >= since + INSTALL_MS => {
                progress.state = ReplicationState::Probe;
                true
            }
            ReplicationState::Snapshot { .. } | ReplicationState::Probe => silent,
            ReplicationState::Pipeline => silent || progress.next <= last,
        };
        if !due {
            return;
        }
        let (state, recently_active) = (progress.state, progress.recently_active);
        let prev = progress.next - 1;
        let known = match prev {
            0 => (self.log.snapshot.0 == 0).then_some(0),
            _ => self.log.term_of(prev),
        };
        match (state, known) {
            (ReplicationState::Probe | ReplicationState::Pipeline, Some(term)) => {
                self.send_append(id, prev, term)
            }
            (ReplicationState::Probe | ReplicationState::Pipeline, None) if recently_active => {
                self.send_snapshot(id);
            }
            _ => self.send_append(id, last, self.log.last_term()),
        }
    }

    /// Sends all entries after `prev`.
    fn send_append(&mut self, id: u64, prev: u64, prev_term: u64) {
        let entries = self.log.tail(prev + 1);
        let end = prev + entries.len() as u64;
        let message = Message::AppendEntries(AppendEntries {
            term: self.term,
            prev_index: prev,
            prev_term,
            leader_commit: self.commit,
            entries,
            stamp: HeartbeatSeq::default(),
        });
        if let Some(progress) = self.progress.get_mut(&id) {
            progress.sent_at = Some(self.now);
            if progress.state == ReplicationState::Pipeline {
                progress.next = end + 1;
            }
        }
        self.send_to_member(id, message);
    }

    fn send_snapshot(&mut self, id: u64) {
        let Some(meta) = self.snapshot.clone() else {
            return;
        };
        if let Some(progress) = self.progress.get_mut(&id) {
            let (index, since) = (meta.index, self.now);
            progress.state = ReplicationState::Snapshot { index, since };
        }
        let term = self.term;
        self.send_to_member(id, Message::InstallSnapshot { term, meta });
    }

    /// Reports that a message to a peer was definitely not sent.
    pub fn send_failed(&mut self, to: u64, message: &Message) {
        let Some(progress) = self.progress.get_mut(&to) else {
            return;
        };
        match message {
            Message::AppendEntries(_) => progress.probe(),
            Message::InstallSnapshot { .. } => progress.state = ReplicationState::Probe,
            _ => {}
        }
    }

    pub(super) fn result_received(&mut self, from: u64, result: AppendEntriesResult) {
        if self.role != RaftRole::Leader {
            return;
        }
        if result.term > self.term {
            return self.adopt_term(result.term);
        }
        let last = self.log.last();
        let Some(progress) = self.progress.get_mut(&from) else {
            return;
        };
        if result.term < self.term {
            return;
        }
        progress.recently_active = true;
        if result.rejected > 0 {
            if rejected(progress, &result) {
                self.replicate(from);
            }
            return;
        }
        let index = result.last_index.min(last);
        progress.next = progress.next.max(index + 1);
        if progress.matched >= index {
            return;
        }
        progress.matched = index;
        match progress.state {
            ReplicationState::Snapshot { index: end, .. } if index >= end => progress.probe(),
            ReplicationState::Snapshot { .. } | ReplicationState::Pipeline => {}
            ReplicationState::Probe => progress.state = ReplicationState::Pipeline,
        }
        if self
            .promotee
            .is_some_and(|(id, end)| id == from && index >= end)
        {
            self.promote_now(from);
        }
        self.maybe_commit(index);
        self.apply();
        self.send_timeout_now();
        let pipeline = |p: &Progress| p.state == ReplicationState::Pipeline;
        if self.progress.get(&from).is_some_and(pipeline) {
            self.replicate(from);
        }
    }

    /// Commits this entry if it is from the current term and a quorum has it.
    pub(super) fn maybe_commit(&mut self, index: u64) {
        if index <= self.commit || self.log.term_of(index) != Some(self.term) {
            return;
        }
        let has = |server: &&Server| {
            server.role == Role::Voter
                && match self.progress.get(&server.id) {
                    Some(progress) => progress.matched >= index,
                    None => self.stored >= index,
                }
        };
        if 2 * self.configuration.servers.iter().filter(has).count() > self.voters() {
            self.commit = index;
        }
    }

    /// Starts a leadership transfer, which is abandoned after an election timeout. Returns false if it cannot be
    /// started.
    pub fn transfer(&mut self, now: u64, to: u64) -> bool {
        self.now = now;
        if self.role != RaftRole::Leader
            || self.transfer.is_some()
            || to == self.options.id
            || !is_voter(&self.configuration, to)
        {
            return false;
        }
        self.transfer = Some(Transfer {
            to,
            start: now,
            timeout_now_sent: false,
        });
        self.send_timeout_now();
        true
    }

    /// Sends TimeoutNow to the transfer target once it has every entry.
    fn send_timeout_now(&mut self) {
        let (last_index, last_term) = (self.log.last(), self.log.last_term());
        let Some(transfer) = &mut self.transfer else {
            return;
        };
        let early = self.options.transfers_early;
        let reached = (self.progress.get(&transfer.to)).map(|p| {
            if early {
                p.next.saturating_sub(1).max(p.matched)
            } else {
                p.matched
            }
        });
        if transfer.timeout_now_sent || reached != Some(last_index) {
            return;
        }
        transfer.timeout_now_sent = true;
        let to = transfer.to;
        let message = Message::TimeoutNow {
            term: self.term,
            last_index,
            last_term,
        };
        self.send_to_member(to, message);
    }

    /// Adds an unknown server as a spare, or promotes a known one to voter once it has caught up with the current log.
    /// Returns false if the membership cannot be changed right now.
    pub fn give_vote(&mut self, now: u64, server: &PeerId) -> bool {
        self.now = now;
        let changing = self.configuration != self.committed.0 || self.promotee.is_some();
        if !self.is_settled_leader() || changing || self.transfer.is_some() {
            return false;
        }
        match self.configuration.server(server.id).map(|s| s.role) {
            Some(Role::Voter) => return false,
            Some(_) => {
                let last = self.log.last();
                let progress = self.progress.get(&server.id);
                if progress.is_some_and(|progress| progress.matched == last) {
                    self.promote_now(server.id);
                } else {
                    self.promotee = Some((server.id, last));
                    self.replicate(server.id);
                }
            }
            None => {
                self.configuration.servers.push(Server {
                    id: server.id,
                    address: server.address.clone(),
                    role: Role::Spare,
                });
                self.change();
            }
        }
        true
    }

    fn promote_now(&mut self, id: u64) {
        self.promotee = None;
        let servers = &mut self.configuration.servers;
        if let Some(server) = servers.iter_mut().find(|server| server.id == id) {
            server.role = Role::Voter;
            self.change();
        }
    }

    /// Appends the configuration, which takes effect immediately.
    fn change(&mut self) {
        let payload = Payload::of_change(&self.configuration);
        self.sync_progress();
        self.append(EntryKind::Change, payload.to_bytes());
    }
}

/// Handles a rejected append. Returns true if the leader should retry immediately.
fn rejected(progress: &mut Progress, result: &AppendEntriesResult) -> bool {
    match progress.state {
        ReplicationState::Snapshot { index, .. } => {
            if result.rejected == index {
                progress.state = ReplicationState::Probe;
            }
            result.rejected == index
        }
        ReplicationState::Pipeline => {
            if result.rejected <= progress.matched {
                return false;
            }
            progress.probe();
            true
        }
        ReplicationState::Probe => {
            if result.rejected + 1 != progress.next {
                return false;
            }
            progress.next = result.rejected.min(result.last_index + 1).max(1);
            true
        }
    }
}
