//! Read index: when a leader may answer a read from its applied state.
//!
//! A leader that was deposed without noticing would answer with old data. A read that arrived at time `t` is
//! confirmed by one of these:
//!
//! - *entry*: an entry created at or after `t` is applied. Works with any kind of node in the majority.
//! - *heartbeat*: a majority has acknowledged a heartbeat that was first sent after `t`. Terms only grow, so a
//!   majority that was in this leader's term after `t` had elected no other leader before. It takes one round trip
//!   and no clock, and all reads that wait share it. Only nodes of dq number their heartbeats.
//! - *lease*: a majority has granted a lease that runs beyond `t`: see [`lease`](super::lease).
//!
//! ```text
//!  leader    t: a read arrives, the last sequence number used is 7
//!            |-- heartbeat 8 ----> follower: in the leader's term, so it acknowledges 8
//!            |<-- acknowledges 8 --|
//!            a majority has acknowledged more than 7: confirmed
//! ```
//!
//! Invariants:
//! - A sequence number is never used twice in a term, and an acknowledgement counts only in the term of its number.
//! - The majority is that of the configuration in effect when the read is confirmed, and the leader counts itself
//!   only if it is a voter there.
//! - Numbers go only to peers that have shown, on the present connection, to be nodes of dq: C dqlite's raft up to
//!   0.15 may end with a number in that place. And a message with a number does not wait for a connection: to a peer
//!   without one, it would be lost each time. A peer's answers come on a connection of their own, so an answer may be the
//!   last word of the process before. It is the present one's if it acknowledges an entry that did not exist when the
//!   former connection was lost, or when the peer became a member.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dq_wire::Configuration;

use super::Driver;
use super::bounds::STAMPS_MAX;
use super::failure_detector::Connection;
use crate::membership::voters;
use crate::message::{AppendEntriesResult, Message, Stamp};

/// Largest sequence number: 31 bits. A leader that reaches it numbers no more heartbeats in its term.
const SEQUENCE_MAX: u32 = (1 << 31) - 1;

/// How a node answers reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadMode {
    /// A majority confirms the leader after the read's arrival. Linearizable, without assumptions about clocks.
    #[default]
    Quorum,
    /// Followers grant leases. Linearizable if clocks count stops, and differ in rate by less than a tenth.
    Lease,
    /// As C dqlite: a node answers as long as it believes to lead. Reads may be stale.
    Leader,
}

/// The arrival of a read, as the leader saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    leadership_changes: u64,
    /// ms.
    arrival: u64,
    /// The last sequence number used.
    sequence: u32,
    /// The last index of the log.
    last_index: u64,
}

/// Whether a read may be answered from the applied state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadState {
    /// Yes. It stays so: the applied state only grows.
    Confirmed,
    /// Not yet, and no heartbeat is under way that could confirm it: [`Driver::confirm`] sends one.
    Unasked,
    /// Not yet: a heartbeat, or an entry, is under way. Ask again after any input.
    Waiting,
    /// Not yet, and too few peers acknowledge heartbeats: propose an entry, a barrier if there is nothing else, and
    /// ask again when it is applied.
    NeedsEntry,
    /// Never: the leadership in which the read arrived is over.
    Lost,
}

/// The heartbeats of one leadership.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    /// The last sequence number used.
    sequence: u32,
    /// When each number was first used, ms; ascending in both.
    sent: VecDeque<(u32, u64)>,
    /// The highest number that each peer has acknowledged.
    acknowledged: BTreeMap<u64, u32>,
    /// Reads wait for an acknowledgement above this number.
    wanted: Option<u32>,
    /// The number of the last heartbeat that was sent for reads.
    asked: u32,
    /// Peers that acknowledge heartbeats and could not be sent that one, as they have not caught up.
    missed: BTreeSet<u64>,
}

/// The state of reads.
#[derive(Debug, Default)]
pub(super) struct ReadIndex {
    pub(super) heartbeats: Heartbeats,
    /// Peers that are nodes of dq, on their present connections.
    numbering: BTreeSet<u64>,
    /// The last index of the log when the connection to a peer was lost, until the peer shows its kind again.
    lost_at: BTreeMap<u64, u64>,
}

impl Heartbeats {
    /// A new sequence number, used for the first time now.
    fn next(&mut self, now: u64) {
        self.sequence += 1;
        if self.sent.len() >= STAMPS_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((self.sequence, now));
    }

    /// The number for a heartbeat that is sent now: a new one at most once per millisecond. `None` when all are used.
    fn number(&mut self, now: u64, keep_ms: u64) -> Option<u32> {
        if self.sent.back().is_none_or(|(_, at)| *at < now) {
            if self.sequence >= SEQUENCE_MAX {
                return None;
            }
            self.next(now);
        }
        let old = |(_, at): &(u32, u64)| at.saturating_add(keep_ms) < now;
        while self.sent.front().is_some_and(old) {
            self.sent.pop_front();
        }
        Some(self.sequence)
    }

    /// Notes an acknowledgement. Returns when the number was first used, ms; `None` for numbers of other terms.
    fn acknowledge(&mut self, from: u64, sequence: u32) -> Option<u64> {
        let found = self
            .sent
            .binary_search_by_key(&sequence, |(known, _)| *known);
        let at = self.sent[found.ok()?].1;
        let highest = self.acknowledged.entry(from).or_default();
        *highest = (*highest).max(sequence);
        Some(at)
    }

    fn has_acknowledged(&self, id: u64, after: u32) -> bool {
        self.acknowledged
            .get(&id)
            .is_some_and(|highest| *highest > after)
    }

    /// Returns the count of remembered numbers.
    pub(super) fn remembered(&self) -> usize {
        self.sent.len()
    }
}

impl Driver {
    /// Notes the arrival of a read at `now_ms`. `None` if this node does not lead.
    pub fn read_request(&self, now_ms: u64) -> Option<ReadRequest> {
        self.leadership?;
        Some(ReadRequest {
            leadership_changes: self.leadership_changes,
            arrival: now_ms,
            sequence: self.read_index.heartbeats.sequence,
            last_index: self.last_index(),
        })
    }

    /// Returns whether a read may be answered now, from the applied state.
    pub fn read_state(&self, read: &ReadRequest) -> ReadState {
        let Some(leadership) = self
            .leadership
            .filter(|_| read.leadership_changes == self.leadership_changes)
        else {
            return ReadState::Lost;
        };
        let applied = self.applied_index();
        if applied < leadership.first_index {
            return ReadState::Waiting;
        }
        let heartbeats = &self.read_index.heartbeats;
        let confirmed = self.lease.options.mode == ReadMode::Leader
            || applied > read.last_index
            || self.majority(|id| heartbeats.has_acknowledged(id, read.sequence))
            || self.has_lease_beyond(read.arrival);
        if confirmed {
            ReadState::Confirmed
        } else if self.majority(|id| self.numbers_heartbeats(id)) {
            // An entry may be under way too, but acknowledgements of heartbeats need not wait for disks.
            if heartbeats.asked > read.sequence {
                ReadState::Waiting
            } else {
                ReadState::Unasked
            }
        } else if self.last_index() > read.last_index {
            ReadState::Waiting
        } else {
            ReadState::NeedsEntry
        }
    }

    /// Sends a heartbeat for reads that are [`ReadState::Unasked`]: once per turn, after all that has arrived in it. A
    /// heartbeat that is lost is repeated with the regular ones.
    pub fn confirm(&mut self, now_ms: u64) {
        if self.failed || self.leadership.is_none() {
            return;
        }
        self.advance_to(now_ms);
        self.ask_for_acknowledgements();
        self.drain();
    }

    /// Reports a new connection to this peer, which has to show its kind again.
    pub fn connected(&mut self, id: u64) {
        self.note_connection(id, Connection::Open);
        self.read_index.numbering.remove(&id);
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.found_pieces = None;
            peer.is_new = true;
        }
    }

    /// Takes note of a lost connection: the next one may be to a process of another kind.
    pub(super) fn disconnected(&mut self, id: u64) {
        self.connected(id);
        self.read_index.lost_at.insert(id, self.last_index());
    }

    /// Returns whether the voters for which `holds` is true, and this node if it votes, are a majority of the
    /// configuration in effect.
    pub(super) fn majority(&self, holds: impl Fn(u64) -> bool) -> bool {
        let voters = || voters(self.configuration());
        let count = voters()
            .filter(|id| *id == self.options.id || holds(*id))
            .count();
        2 * count > voters().count()
    }

    /// Returns whether a peer acknowledges heartbeats by their numbers.
    pub(super) fn numbers_heartbeats(&self, id: u64) -> bool {
        let left = self.read_index.heartbeats.sequence < SEQUENCE_MAX;
        left && self.read_index.numbering.contains(&id)
    }

    /// Sends a heartbeat with a new number to each voter that acknowledges numbers.
    pub(super) fn ask_for_acknowledgements(&mut self) {
        let peers: Vec<u64> = voters(self.configuration())
            .filter(|id| self.numbers_heartbeats(*id))
            .collect();
        if peers.is_empty() {
            return;
        }
        let heartbeats = &mut self.read_index.heartbeats;
        heartbeats.wanted = Some(heartbeats.sequence);
        heartbeats.next(self.clock.now());
        heartbeats.asked = heartbeats.sequence;
        heartbeats.missed.clear();
        for id in peers {
            if let Some(mut append) = self.heartbeat_for(id) {
                append.stamp = self.stamp(id);
                self.send_when_durable(id, Message::AppendEntries(append));
            } else {
                self.read_index.heartbeats.missed.insert(id);
            }
        }
    }

    /// Returns the number for an append to this peer that is made now.
    pub(super) fn stamp(&mut self, to: u64) -> Stamp {
        let now = self.clock.now();
        let heartbeats = &mut self.read_index.heartbeats;
        let useful = self.lease.options.mode == ReadMode::Lease
            || heartbeats.wanted.is_some()
            || self.lease.held.released;
        if !useful || !self.read_index.numbering.contains(&to) {
            return Stamp::default();
        }
        match heartbeats.number(now, 2 * self.options.election_timeout_ms) {
            None => Stamp::default(),
            Some(seq) => Stamp {
                seq,
                release: self.lease.held.released,
            },
        }
    }

    /// Takes note of a result of this term, while this node leads.
    pub(super) fn note_echo(&mut self, from: u64, result: &AppendEntriesResult) {
        let Some(echo) = result.echo else { return };
        let index = &mut self.read_index;
        let shown = match index.lost_at.get(&from) {
            Some(lost_at) => result.rejected == 0 && result.last_index > *lost_at,
            None => true,
        };
        if shown {
            index.lost_at.remove(&from);
        }
        let heartbeats = &mut index.heartbeats;
        if shown && index.numbering.insert(from) || heartbeats.missed.remove(&from) {
            // The peer was not asked, and its answer may be the one that is missing.
            heartbeats.asked = 0;
        }
        let Some(sent) = heartbeats.acknowledge(from, echo.seq) else {
            return;
        };
        self.renew_lease(from, sent, echo.lease_ms);
        if let Some(wanted) = self.read_index.heartbeats.wanted
            && self.has_majority_acknowledged(wanted)
        {
            self.read_index.heartbeats.wanted = None;
        }
    }

    /// Returns whether a majority has acknowledged a heartbeat with a higher number.
    pub(super) fn has_majority_acknowledged(&self, after: u32) -> bool {
        self.majority(|id| self.read_index.heartbeats.has_acknowledged(id, after))
    }

    /// Returns the last sequence number used.
    pub(super) fn last_sequence(&self) -> u32 {
        self.read_index.heartbeats.sequence
    }

    /// Forgets the processes of former members, and of those that `before` did not name, or at another address, when a
    /// configuration takes effect at `index`: there is no connection to these yet. An answer of theirs may still come, to
    /// an append for the former member at their address.
    pub(super) fn forget_former_peers(&mut self, before: &Configuration, index: u64) {
        let configuration = self.membership.effective().0;
        let stays = |id: &u64| {
            let now = configuration.server(*id).map(|server| &server.address);
            now.is_some() && now == before.server(*id).map(|server| &server.address)
        };
        self.lease.held.retain(stays);
        let ReadIndex {
            heartbeats,
            numbering,
            lost_at,
        } = &mut self.read_index;
        heartbeats.acknowledged.retain(|id, _| stays(id));
        numbering.retain(stays);
        lost_at.retain(|id, _| stays(id));
        let ids = configuration.servers.iter().map(|server| server.id);
        let others = ids.filter(|id| !stays(id));
        lost_at.extend(others.map(|id| (id, index.saturating_sub(1))));
    }
}
