//! A model of a C dqlite node's messages and disk writes, for simulating mixed clusters.
//!
//! Like the [`Driver`](crate::Driver), it is a deterministic state machine, and it produces the same effects. It
//! follows C dqlite where that differs from the Raft paper:
//!
//! - An append with no new entries is acknowledged immediately with the last *stored* index, regardless of where the
//!   append ends. One with new entries is acknowledged once they are on disk, but not at all if they were truncated in
//!   the meantime, if the term has changed, or if a snapshot is being installed.
//! - The commit index becomes `min(leader_commit, last stored)` instead of `min(leader_commit, end)`. A conflict with a
//!   committed entry shuts the node down ([`CNode::unavailable`]), which no peer may ever cause.
//! - A rejected pre-vote echoes the request's term. Append responses carry no heartbeat acknowledgement and grant no
//!   lease.
//! - A node that has a leader refuses to vote until its own timer fires, however long that takes.
//! - A candidate that is not elected campaigns again in the next term, without a pre-vote.
//! - A membership change takes effect when it is stored, and is rolled back when it is truncated.
//! - A leader always sends the whole tail of its log along with its commit index. A peer that it has not heard from, or
//!   that is receiving a snapshot, gets an empty append at the end of the log.
//! - After a failed write, the node rejects the index after the append's `prev_index` and forgets the entries.
//!
//! The model omits C dqlite bugs that would make any mixed cluster unsafe or stuck, whatever the other nodes do:
//!
//! - A sole voter re-elects itself in its old term, without appending an entry.
//! - A server that has not yet stored the entry that promotes it does not vote, so if that vote is needed, no leader is
//!   ever elected. The model votes for a candidate with a longer log once it has not heard from its leader for an
//!   election timeout.
//! - A node that transfers its leadership votes twice in one term.
//! - A leader announces a demotion before that entry is on its own disk. The model never demotes.
//! - A node that truncates a change, and does not know that the previous one is committed, rolls back both.
//! - A snapshot is acknowledged if entries in memory cover it, and entries that were truncated and then received again
//!   are counted twice.
//! - An append from the start of the log that is overtaken by a snapshot is mistaken for new entries.
//! - A failed snapshot installation leaves the in-memory log ahead of the disk. The model stops instead.
//!
//! The model also applies only entries that are on its own disk.
//!
//! As leader it executes no SQL. For the simulation it accepts three client requests: transfer leadership, add a
//! server, and promote a server to voter.

mod election;
mod follower;
mod leader;
mod log;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dq_wire::{Configuration, EntryKind, Role, Server};

use crate::driver::{Effect, Leadership, RaftRole};
use crate::membership::{is_voter, voters};
use crate::message::{AppendEntriesResult, Message, PeerId};
use crate::testing::rng::Rng;
use crate::types::{DiskOp, LogEntry, Persist, Recovered, SnapshotMeta};
use leader::{Progress, Transfer};
use log::Log;

/// The configuration of a modeled node.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The node id.
    pub id: u64,
    /// The minimum election timeout.
    pub election_ms: u64,
    /// The heartbeat interval, which is also the tick interval.
    pub heartbeat_ms: u64,
    /// The seed for randomized election timeouts.
    pub seed: u64,
    /// Entries between two snapshots.
    pub snapshot_threshold: u64,
    /// Entries kept before a snapshot.
    pub snapshot_trailing: u64,
    /// Send TimeoutNow as soon as the last entry has been sent, as C raft did before 0.18.
    pub transfers_early: bool,
}

/// How long a leader waits for a follower to install a snapshot.
const INSTALL_MS: u64 = 30_000;

/// An in-flight write of entries.
#[derive(Debug)]
struct Write {
    persist: u64,
    first: u64,
    /// Its last entry that has not been truncated since.
    kept: u64,
    term: u64,
    /// The `prev_index` and commit index of the append that carried the entries, or `None` for this node's own.
    request: Option<(u64, u64)>,
}

/// An in-flight snapshot installation.
#[derive(Debug)]
struct Installing {
    persist: u64,
    meta: SnapshotMeta,
    term: u64,
}

/// A C dqlite node. Feed it inputs, collect the effects after each one, and execute them in order.
///
/// The term and vote must be durable before a call's effects are executed, because C dqlite writes them synchronously.
#[derive(Debug)]
pub struct CNode {
    options: Options,
    /// The current term.
    pub term: u64,
    /// The vote in this term, or 0 for none.
    pub vote: u64,
    /// The current role.
    pub role: RaftRole,
    log: Log,
    /// The last entry that is on disk; 0 while a snapshot is being installed.
    stored: u64,
    commit: u64,
    applied: u64,
    configuration: Configuration,
    /// The last configuration that is known to be committed, and its entry's index.
    committed: (Configuration, u64),
    /// The newest snapshot.
    snapshot: Option<SnapshotMeta>,
    /// Whether it is writing its own snapshot.
    snapshotting: bool,
    installing: Option<Installing>,
    writes: VecDeque<Write>,
    next_persist: u64,

    /// The leader that this node follows.
    leader: Option<PeerId>,
    votes: BTreeSet<u64>,
    disrupt: bool,
    progress: BTreeMap<u64, Progress>,
    /// The index of the first entry of its term as leader.
    term_start: u64,
    transfer: Option<Transfer>,
    /// The server being promoted to voter, and the index that it must reach first.
    promotee: Option<(u64, u64)>,

    now: u64,
    tick_at: u64,
    /// When the election timer was started, or when the leader last checked its quorum.
    since: u64,
    timeout_ms: u64,
    random: Rng,
    unavailable: Option<String>,
    effects: Vec<Effect>,
}

impl CNode {
    /// Starts a node from its durable state.
    pub fn new(options: Options, durable: &Recovered, now: u64) -> CNode {
        let snapshot = durable.snapshot.clone();
        let (index, term) = snapshot.as_ref().map_or((0, 0), |m| (m.index, m.term));
        let committed = match &snapshot {
            Some(meta) => (meta.configuration.clone(), meta.configuration_index),
            None => (Configuration::default(), 0),
        };
        let log = Log::new((index, term), &durable.entries);
        let stored = log.last();
        let mut node = CNode {
            options,
            term: durable.term,
            vote: durable.vote,
            role: RaftRole::Follower,
            log,
            stored,
            // The first entry is the same on all nodes, so it is committed.
            commit: index.max(stored.min(1)),
            applied: index,
            configuration: committed.0.clone(),
            committed,
            snapshot,
            snapshotting: false,
            installing: None,
            writes: VecDeque::new(),
            next_persist: 1,
            leader: None,
            votes: BTreeSet::new(),
            disrupt: false,
            progress: BTreeMap::new(),
            term_start: 0,
            transfer: None,
            promotee: None,
            now,
            tick_at: now + options.heartbeat_ms,
            since: now,
            timeout_ms: 0,
            random: Rng::new(options.seed ^ options.id),
            unavailable: None,
            effects: Vec::new(),
        };
        node.configuration = node.last_change(stored);
        node.reset_timer();
        node.apply();
        if node.is_voter() && node.voters() == 1 {
            node.become_candidate(false);
        }
        node
    }

    /// Moves the pending effects to `effects`.
    pub fn ready(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.effects);
    }

    /// Returns the reason if the node has shut down.
    pub fn unavailable(&self) -> Option<&str> {
        self.unavailable.as_deref()
    }

    /// Returns the time of the next [`CNode::tick`].
    pub fn deadline(&self) -> u64 {
        self.tick_at
    }

    /// Returns the last index in memory.
    pub fn last(&self) -> u64 {
        self.log.last()
    }

    /// Returns the last index known to be on disk.
    pub fn stored(&self) -> u64 {
        self.stored
    }

    /// Returns the last index known to be committed.
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// Returns the last applied index.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns an entry that is still in memory.
    pub fn entry(&self, index: u64) -> Option<&LogEntry> {
        self.log.entry(index)
    }

    /// Returns the configuration in effect.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Returns the leader that this node follows, if it knows one.
    pub fn leader(&self) -> Option<&PeerId> {
        self.leader.as_ref()
    }

    /// Advances the node's timers to `now`.
    pub fn tick(&mut self, now: u64) {
        self.now = now;
        if self.unavailable.is_some() || now < self.tick_at {
            return;
        }
        self.tick_at = now + self.options.heartbeat_ms;
        match self.role {
            RaftRole::Leader => self.tick_leader(),
            RaftRole::Follower => self.tick_follower(),
            RaftRole::Candidate | RaftRole::PreCandidate => {
                if self.is_expired() {
                    self.campaign();
                }
            }
        }
        let election = self.options.election_ms;
        self.transfer = self.transfer.filter(|t| now < t.start + election);
    }

    /// Handles a message from a peer.
    pub fn receive(&mut self, now: u64, from: &PeerId, message: Message) {
        self.now = now;
        if self.unavailable.is_some() {
            return;
        }
        match message {
            Message::AppendEntries(append) => self.append_received(from, append),
            Message::AppendEntriesResult(result) => self.result_received(from.id, result),
            Message::RequestVote(request) => self.vote_requested(from, request),
            Message::RequestVoteResult(result) => self.vote_received(from.id, result),
            Message::InstallSnapshot { term, meta } => self.snapshot_received(from, term, meta),
            Message::TimeoutNow {
                term,
                last_index,
                last_term,
            } => self.timeout_now_received(from.id, term, (last_index, last_term)),
            Message::ReadLease(_) => panic!("C dqlite can crash on a type that it does not know"),
        }
    }

    /// Starts a snapshot if one is due. It counts as in progress until [`CNode::snapshot_ended`].
    pub fn begin_snapshot(&mut self) -> Option<SnapshotMeta> {
        let due = self.applied >= self.log.snapshot.0 + self.options.snapshot_threshold;
        if !due || self.snapshotting || self.installing.is_some() || self.unavailable.is_some() {
            return None;
        }
        let term = self.log.term_of(self.applied)?;
        self.snapshotting = true;
        Some(SnapshotMeta {
            index: self.applied,
            term,
            timestamp: self.now,
            configuration: self.committed.0.clone(),
            configuration_index: self.committed.1,
        })
    }

    /// Reports that a snapshot has finished, successfully or not.
    pub fn snapshot_ended(&mut self, meta: SnapshotMeta, written: bool) {
        self.snapshotting = false;
        if !written {
            return;
        }
        let trailing = self.options.snapshot_trailing;
        self.log.snapshot_taken(meta.index, meta.term, trailing);
        let snapshot_index = meta.index;
        self.snapshot = Some(meta);
        self.persist(vec![DiskOp::Prune {
            snapshot_index,
            trailing,
        }]);
    }

    fn shut_down(&mut self, why: String) {
        self.unavailable = Some(why);
    }

    /// Applies the entries that are both committed and stored.
    fn apply(&mut self) {
        while self.applied < self.commit.min(self.stored) {
            let Some(entry) = self.log.entry(self.applied + 1).cloned() else {
                return;
            };
            self.applied = entry.index;
            if entry.kind == EntryKind::Change {
                self.committed = (decoded(&entry), entry.index);
                if self.role == RaftRole::Leader && !self.is_voter() {
                    self.become_follower();
                }
            }
            self.effects.push(Effect::Apply(entry));
        }
    }

    /// Returns the configuration as of this entry.
    fn last_change(&self, index: u64) -> Configuration {
        let behind = self.committed.1 + 1..=index;
        let change = behind
            .rev()
            .filter_map(|index| self.log.entry(index))
            .find(|entry| entry.kind == EntryKind::Change);
        change.map_or_else(|| self.committed.0.clone(), decoded)
    }

    /// Adopts a newer term.
    fn adopt_term(&mut self, term: u64) {
        self.term = term;
        self.vote = 0;
        if self.role != RaftRole::Follower {
            self.become_follower();
        }
    }

    /// Becomes a follower without a leader.
    fn become_follower(&mut self) {
        if self.role == RaftRole::Leader {
            self.effects.push(Effect::LeadershipEnded(Leadership {
                term: self.term,
                first_index: self.term_start,
            }));
        }
        self.role = RaftRole::Follower;
        self.leader = None;
        self.progress.clear();
        self.transfer = None;
        self.promotee = None;
        self.reset_timer();
    }

    fn persist(&mut self, ops: Vec<DiskOp>) -> u64 {
        let id = self.next_persist;
        self.next_persist += 1;
        self.effects.push(Effect::Persist(Persist { id, ops }));
        id
    }

    fn respond(&mut self, to: &PeerId, rejected: u64, last_index: u64) {
        let result = AppendEntriesResult {
            term: self.term,
            rejected,
            last_index,
            echo: None,
        };
        self.send(to, Message::AppendEntriesResult(result));
    }

    fn send(&mut self, to: &PeerId, message: Message) {
        self.effects.push(Effect::Send {
            to: to.id,
            address: to.address.clone(),
            message,
        });
    }

    fn send_to_member(&mut self, id: u64, message: Message) {
        if let Some(server) = self.configuration.server(id) {
            let address = server.address.clone();
            self.send(&PeerId { id, address }, message);
        }
    }

    fn is_voter(&self) -> bool {
        is_voter(&self.configuration, self.options.id)
    }

    fn voters(&self) -> usize {
        voters(&self.configuration).count()
    }

    fn is_busy_installing(&self) -> bool {
        self.installing.is_some() && self.stored == 0
    }

    fn reset_timer(&mut self) {
        self.since = self.now;
        let election = self.options.election_ms;
        self.timeout_ms = election + self.random.word() % election.max(1);
    }

    fn is_expired(&self) -> bool {
        self.now >= self.since + self.timeout_ms
    }
}

fn decoded(entry: &LogEntry) -> Configuration {
    Configuration::decode(&entry.payload.to_bytes()).unwrap_or_default()
}
