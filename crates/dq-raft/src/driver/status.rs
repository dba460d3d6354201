//! Accessors for the driver's state.

use dq_wire::{Configuration, Role};
use raft::StateRole;

use super::{Driver, Leadership};
use crate::membership::voters;

/// A node's current Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// The leader.
    Leader,
    /// A follower, with or without a known leader.
    Follower,
    /// A candidate in an election.
    Candidate,
    /// A candidate in the pre-vote phase, which asks whether it would be elected.
    PreCandidate,
}

/// The leader's view of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The peer's id.
    pub id: u64,
    /// The highest index at which its log is known to match the leader's.
    pub match_index: u64,
    /// The next index to send to it.
    pub next_index: u64,
    /// When its last message arrived, if any has.
    pub last_contact_ms: Option<u64>,
}

impl Driver {
    /// Returns this node's id.
    pub fn id(&self) -> u64 {
        self.options.id
    }

    /// Returns this node's role.
    pub fn role(&self) -> RaftRole {
        match self.raw.raft.state {
            _ if self.failed => RaftRole::Follower,
            StateRole::Leader => RaftRole::Leader,
            StateRole::Follower => RaftRole::Follower,
            StateRole::Candidate => RaftRole::Candidate,
            StateRole::PreCandidate => RaftRole::PreCandidate,
        }
    }

    /// Returns how long a node waits without a leader before it may campaign.
    pub fn election_timeout_ms(&self) -> u64 {
        self.options.election_timeout_ms
    }

    /// Returns the interval between a leader's heartbeats.
    pub fn heartbeat_ms(&self) -> u64 {
        self.options.heartbeat_ms
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the leader's id and address, if a leader is known.
    pub fn leader(&self) -> Option<(u64, String)> {
        let id = self.raw.raft.leader_id;
        if id == 0 || self.failed {
            return None;
        }
        let connected = self.addresses.get(&id).filter(|_| id != self.options.id);
        let configured = || Some(&self.configuration().server(id)?.address);
        Some((id, connected.or_else(configured)?.clone()))
    }

    /// Returns the leader's id; 0 if none is known.
    pub fn leader_id(&self) -> u64 {
        if self.failed {
            0
        } else {
            self.raw.raft.leader_id
        }
    }

    /// Returns the id of the member that has this node's vote in the current term; 0 if none has.
    pub fn voted_for(&self) -> u64 {
        self.raw.raft.vote
    }

    /// Returns the last index that is durable here.
    pub fn durable_index(&self) -> u64 {
        self.last_index().min(self.stored_index())
    }

    /// Returns the last index in memory.
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Returns whether every disk write that was requested has been reported durable.
    pub fn is_synced(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the index just before the log's first entry. Entries up to it exist only in a snapshot.
    pub fn log_begins_after(&self) -> u64 {
        self.raw.store().base()
    }

    /// Returns the highest index known to be committed.
    pub fn commit_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns the highest index that was emitted by [`Effect::Apply`](super::Effect::Apply) or
    /// [`Effect::Restore`](super::Effect::Restore), and is durable here. [`Driver::apply_ahead`] may have gone further.
    pub fn applied_index(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    /// Returns the term of the entry at `index`, if it is known. The term of [`Driver::applied_index`] is always known,
    /// except while a leader's snapshot is being installed; no snapshot should be taken then either.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.raw.store().term_at(index)
    }

    /// Returns this node's current leadership, if any.
    pub fn leadership(&self) -> Option<Leadership> {
        self.leadership
    }

    /// Returns how many times a leadership has begun or ended. If two calls return the same value, nothing changed in
    /// between.
    pub fn leadership_changes(&self) -> u64 {
        self.leadership_changes
    }

    /// Returns the first index of the current term, if this node is the leader.
    pub fn term_start(&self) -> Option<u64> {
        self.leadership.map(|leadership| leadership.first_index)
    }

    /// Returns the effective configuration, which is the last one in the log.
    pub fn configuration(&self) -> &Configuration {
        self.membership.effective().0
    }

    /// Returns the last committed and applied configuration, and the index of its entry. This is the configuration for
    /// a snapshot at [`Driver::applied_index`].
    pub fn committed_configuration(&self) -> (&Configuration, u64) {
        self.membership.committed()
    }

    /// Returns true if this node is the only voter in the effective configuration.
    pub fn is_sole_voter(&self) -> bool {
        voters(self.configuration()).eq([self.options.id])
    }

    /// Returns true while leadership is being transferred. Nothing can be proposed then.
    pub fn transferring(&self) -> bool {
        self.transfer.is_some()
    }

    /// Returns a voter or standby that is not known, in this leadership, to read multi-entry transactions: it runs C
    /// dqlite, or has not responded.
    /// A spare that cannot read them also counts while it is being promoted, because it would need another snapshot for
    /// each such transaction.
    pub fn not_known_to_read_pieces(&self) -> Option<u64> {
        self.not_known_to_read(|id| self.peers.get(&id)?.reads_chunks())
    }

    /// Like [`Driver::not_known_to_read_pieces`], but `is_presumed` decides about members that have not responded to this leader.
    /// Transaction chunks must not be proposed while there is one. A silent member that turns out not to read them is sent a snapshot.
    pub fn objects_to_pieces(&self, is_presumed: impl Fn(u64) -> bool) -> Option<u64> {
        self.not_known_to_read(|id| match self.peers.get(&id) {
            Some(peer) if peer.runs_dq.is_some() => peer.reads_chunks(),
            _ => is_presumed(id).then_some(true),
        })
    }

    /// Returns a member that stands in the way of the entries that `reads` asks about.
    pub(super) fn not_known_to_read(&self, reads: impl Fn(u64) -> Option<bool>) -> Option<u64> {
        let mut servers = self.configuration().servers.iter();
        let found = servers.find(|server| match server.role {
            _ if server.id == self.options.id => false,
            Role::Spare => self.promoting() == Some(server.id) && reads(server.id) == Some(false),
            Role::Voter | Role::Standby => reads(server.id) != Some(true),
        });
        found.map(|server| server.id)
    }

    /// Returns whether a peer's responses to this leader show that it runs C dqlite or cowsql.
    pub fn runs_c_dqlite(&self, id: u64) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| peer.runs_dq == Some(false))
    }

    /// Returns any peer that [runs C dqlite](Driver::runs_c_dqlite).
    pub fn peer_on_c_dqlite(&self) -> Option<u64> {
        let mut ids = self.peers.keys().copied();
        ids.find(|id| self.runs_c_dqlite(*id))
    }

    /// Returns the leader's view of its peers, sorted by id. It is empty if this node is not the leader.
    pub fn progress(&self) -> Vec<PeerProgress> {
        let mut peers: Vec<PeerProgress> = Vec::new();
        if self.leadership.is_some() {
            for (&id, progress) in self.raw.raft.prs().iter() {
                if id != self.options.id {
                    peers.push(PeerProgress {
                        id,
                        match_index: progress.matched,
                        next_index: progress.next_idx,
                        last_contact_ms: self.contacts.get(&id).copied(),
                    });
                }
            }
            peers.sort_by_key(|peer| peer.id);
        }
        peers
    }

    /// Returns the size of the in-memory log in bytes.
    pub fn log_bytes(&self) -> u64 {
        self.raw.store().bytes()
    }

    /// Returns the entry at `index`, if it is in memory.
    pub fn entry(&self, index: u64) -> Option<crate::types::LogEntry> {
        self.raw.store().get(index)
    }

    /// Returns the wire size of those entries in `first..=last` that the log has.
    pub fn entries_bytes(&self, first: u64, last: u64) -> u64 {
        self.raw.store().bytes_between(first, last)
    }
}
