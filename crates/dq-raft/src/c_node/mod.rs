//! A model of a C dqlite node, for simulations of mixed clusters: its messages and its disk.
//!
//! It is a function of its inputs, as the [`Driver`](crate::Driver) is, and has the same effects. Its rules are those
//! of C dqlite, not those of the raft paper:
//!
//! - An append that brings nothing new is answered at once, with the last *stored* index, wherever
//!   the append stands; one that does, when its entries are on disk. It is not answered if they were
//!   cut off meanwhile, if the term has moved on, or while a snapshot is being installed.
//! - The commit index becomes `min(leader_commit, last stored)`, not `min(leader_commit, end)`. A conflict with what it
//!   has committed makes it shut down: [`CNode::unavailable`], which no peer may cause.
//! - A refused pre-vote echoes the request's term; nothing is echoed of an append, and nothing promised.
//! - A node with a leader refuses to vote until its own timer fires, without a limit in time.
//! - A candidate that is not elected stands again in the next term without asking first.
//! - A change of the membership is in effect when it is stored, and is taken back when it is cut off.
//! - A leader sends its whole tail always, its commit index with it, and an empty append at its end to a
//!   peer that it has not heard of or that gets a snapshot.
//! - A failed write is answered with the position behind the append's, and its entries are forgotten.
//!
//! Left out are the defects that make every cluster with a C dqlite node unsafe or stuck, whatever the other nodes do:
//!
//! - A sole voter elects itself anew in its old term, and begins it without an entry.
//! - A server that has not yet stored the entry that makes it a voter does not vote, and if the other voters need that
//!   vote, no leader is ever elected. Here it votes for a candidate with a longer log, once it has not heard its leader
//!   for an election timeout.
//! - A node that transfers its leadership votes twice in a term.
//! - A leader says that a vote is taken away before its own disk has it; this one takes none away.
//! - A node that cuts off a change, and does not know the change before it to be committed, goes two changes back.
//! - A snapshot is acknowledged if entries in memory cover it; entries that were cut off and came back
//!   are counted twice.
//! - An append from the log's beginning that is overtaken by a snapshot is taken for new entries.
//! - A failed installation leaves the log in memory ahead of the disk; here it ends the node.
//!
//! And this model applies only what is on its own disk.
//!
//! It is also a model of the early releases of dq, see [`Program`], as far as they differ from the present one towards
//! other nodes:
//!
//! - They mark their answers as nodes of dq, number them, and acknowledge what they have compared. They name no features.
//! - The first one cannot read transactions of several entries.
//! - As leaders they send entries in portions. The first one gives a server its vote as soon as the server has reached the
//!   end that the log had at the request, whatever it was shown before; so does C dqlite.
//! - The second one sends transactions of several entries to all nodes of dq, the first release too, and a snapshot instead
//!   to those of C dqlite.
//!
//! As a leader it executes no SQL; for the simulation it takes three requests of clients: transfer leadership, add a
//! server, make a server a voter.

mod follow;
mod lead;
mod log;
mod vote;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dq_wire::{Configuration, EntryKind, Role, Server};

use crate::driver::{Effect, Leadership, RaftRole};
use crate::membership::{is_voter, voters};
use crate::message::{AppendEntriesResult, Echo, Message, PeerId};
use crate::rng::Rng;
use crate::types::{DiskOp, LogEntry, Persist, Recovered, SnapshotMeta};
use lead::{Progress, Transfer};
use log::Log;

/// The program that a modelled node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Program {
    /// C dqlite.
    #[default]
    C,
    /// dq before it had transactions of several entries (7f27db9).
    DqWithoutPieces,
    /// dq with them, before nodes named their features (67be88e).
    DqWithPieces,
}

/// Identity and times of a node.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Its program.
    pub program: Program,
    /// Its id.
    pub id: u64,
    /// The shortest election timeout.
    pub election_ms: u64,
    /// The heartbeat interval, which its timer ticks at.
    pub heartbeat_ms: u64,
    /// Seed of the election timeouts.
    pub seed: u64,
    /// Entries between two snapshots.
    pub snapshot_threshold: u64,
    /// Entries kept before a snapshot.
    pub snapshot_trailing: u64,
    /// A transfer asks its target to stand as soon as the last entry has been sent, as before raft 0.18.
    pub transfers_early: bool,
}

/// How long a leader waits for a follower to install a snapshot.
const INSTALL_MS: u64 = 30_000;

/// Entries on their way to the disk.
#[derive(Debug)]
struct Write {
    persist: u64,
    first: u64,
    /// Its last entry, or the last one that was not cut off meanwhile.
    kept: u64,
    term: u64,
    /// Position and commit index of the append that brought them; `None` for this node's own entries.
    asked: Option<(u64, u64)>,
}

/// A snapshot on its way to the disk.
#[derive(Debug)]
struct Installing {
    persist: u64,
    meta: SnapshotMeta,
    term: u64,
}

/// A C dqlite node. Feed it inputs, take the effects after each, carry them out in order.
///
/// Term and vote have to be durable before the effects of a call leave: C dqlite waits for them.
#[derive(Debug)]
pub struct CNode {
    options: Options,
    /// The current term.
    pub term: u64,
    /// The vote in it; 0 for none.
    pub vote: u64,
    /// The present role.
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
    /// A snapshot of its own is being written.
    snapshotting: bool,
    /// A follower needs a newer snapshot than there is.
    snapshot_wanted: bool,
    installing: Option<Installing>,
    writes: VecDeque<Write>,
    next_persist: u64,

    /// The number of the append that is being answered.
    sequence: u32,

    /// The leader that this node follows.
    leader: Option<PeerId>,
    votes: BTreeSet<u64>,
    disrupt: bool,
    progress: BTreeMap<u64, Progress>,
    /// Index of the first entry of its leadership.
    term_start: u64,
    transfer: Option<Transfer>,
    /// The server that is to become voter, and the index that its log has to reach first.
    promotee: Option<(u64, u64)>,

    now: u64,
    tick_at: u64,
    /// Start of the election timer, or of the leader's check of its followers.
    since: u64,
    timeout_ms: u64,
    random: Rng,
    unavailable: Option<String>,
    effects: Vec<Effect>,
}

impl CNode {
    /// Returns a node that starts with the content of its disk.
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
            // The first entry is the same everywhere.
            commit: index.max(stored.min(1)),
            applied: index,
            configuration: committed.0.clone(),
            committed,
            snapshot,
            snapshotting: false,
            snapshot_wanted: false,
            installing: None,
            writes: VecDeque::new(),
            next_persist: 1,
            sequence: 0,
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
            node.stand(false);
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
        self.sequence = 0;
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
            } => self.told_to_stand(from.id, term, (last_index, last_term)),
        }
    }

    /// Returns the snapshot that is due, if one is. It counts as being written until [`CNode::snapshot_ended`].
    pub fn begin_snapshot(&mut self) -> Option<SnapshotMeta> {
        let threshold = if self.snapshot_wanted {
            1
        } else {
            self.options.snapshot_threshold
        };
        let due = self.applied >= self.log.snapshot.0 + threshold;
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

    /// Reports the end of a snapshot, written or not.
    pub fn snapshot_ended(&mut self, meta: SnapshotMeta, written: bool) {
        (self.snapshotting, self.snapshot_wanted) = (false, false);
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
                    self.follow();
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
    fn bump(&mut self, term: u64) {
        self.term = term;
        self.vote = 0;
        if self.role != RaftRole::Follower {
            self.follow();
        }
    }

    /// Becomes a follower without a leader.
    fn follow(&mut self) {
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

    fn answer(&mut self, to: &PeerId, rejected: u64, last_index: u64) {
        let result = AppendEntriesResult {
            term: self.term,
            rejected,
            last_index,
            echo: self.runs_dq().then_some(Echo {
                seq: std::mem::take(&mut self.sequence),
                ..Echo::default()
            }),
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

    fn runs_dq(&self) -> bool {
        self.options.program != Program::C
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
