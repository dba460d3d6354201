//! Read index: decides when a leader may serve a linearizable read from its applied state.
//!
//! A leader that was deposed without noticing would serve stale data. A read that arrived at time `t` is confirmed by
//! any of these:
//!
//! - *entry*: an entry created at or after `t` has been applied. This works whichever implementation the quorum runs.
//! - *heartbeat*: a quorum has acknowledged a heartbeat first sent after `t`. Terms only increase, so a quorum that was
//!   still in this leader's term after `t` had not elected another leader before it. This costs one round trip, which
//!   all waiting reads share, and needs no clock. Only dq nodes support heartbeat sequence numbers.
//! - *lease*: a quorum has granted leases that extend beyond `t`. See [`lease`](super::lease).
//!
//! ```text
//!  leader    t: a read arrives, the last sequence number used is 7
//!            |-- heartbeat 8 ----> follower: in the leader's term, so it acknowledges 8
//!            |<-- acknowledges 8 --|
//!            a majority has acknowledged more than 7: confirmed
//! ```
//!
//! A follower that asks on behalf of its own reads states its term, which shows as much as an acknowledgement would, but
//! only for those reads. With three voters, that completes the quorum without a heartbeat.
//!
//! Invariants:
//! - A sequence number is never reused within a term, and an acknowledgement only counts in the term in which its
//!   number was sent.
//! - The quorum is that of the configuration in effect when the read is confirmed, and the leader counts itself only if
//!   it is a voter there.
//! - Sequence numbers are only sent to peers that have shown, on the current connection, that they run dq. C raft up to
//!   0.15 can crash on a number in that field. Also, a numbered message is not queued while there is no connection, so
//!   it would never reach a disconnected peer.
//! - Responses arrive on a separate connection, so one may be a straggler from the peer's previous process. It is known
//!   to come from the current one if it acknowledges an entry that did not exist when the previous connection was lost
//!   or the peer became a member.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dq_wire::Configuration;
use dq_wire::request::FollowerState;

use super::Driver;
use super::bounds::HEARTBEAT_SEQS_MAX;
use super::failure_detector::Connection;
use crate::membership::voters;
use crate::message::{AppendEntriesResult, HeartbeatSeq, Message};

/// The largest sequence number, which has 31 bits. A leader that reaches it sends unnumbered heartbeats for the rest of
/// its term.
const SEQUENCE_MAX: u32 = (1 << 31) - 1;

/// How a node serves reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum ReadMode {
    /// A quorum confirms the leader after the read arrives. Linearizable, with no assumptions about clocks.
    #[default]
    Quorum,
    /// The leader, and each member that serves reads, holds a lease and needs no round trip. Linearizable as long as clocks keep
    /// running while a machine is paused, and their rates differ by less than 10%. A dead holder pauses writes for half a second.
    Lease,
    /// As in C dqlite, a node serves reads as long as it believes that it is the leader. Reads may be stale.
    Leader,
}

/// The leader's state when a read arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    leadership_changes: u64,
    /// The arrival time in ms.
    arrival: u64,
    /// The last sequence number used.
    sequence: u32,
    /// The last index of the log.
    last_index: u64,
    /// The follower that serves the read, if it has sent its [state](Driver::follower_state).
    pub follower: Option<FollowerState>,
}

/// Whether a read may be served from the applied state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadState {
    /// Yes. This is final, since the applied state only moves forward.
    Confirmed,
    /// Not yet, and no heartbeat in flight could confirm it. [`Driver::confirm`] sends one.
    Unasked,
    /// Not yet, but a heartbeat or an entry is in flight. Check again after any input.
    Waiting,
    /// Not yet, and too few peers acknowledge heartbeats. Propose an entry (a barrier if there is nothing else) and
    /// check again once it is applied.
    NeedsEntry,
    /// Never, because the leadership in which the read arrived has ended.
    Lost,
}

/// The heartbeat sequence numbers of one leadership.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    /// The last sequence number used.
    sequence: u32,
    /// Each number with the time it was first used, in ms. Both ascend.
    sent: VecDeque<(u32, u64)>,
    /// The highest number that each peer has acknowledged.
    acknowledged: BTreeMap<u64, u32>,
    /// Reads are waiting for an acknowledgement above this number.
    wanted: Option<u32>,
    /// The number of the last heartbeat sent on behalf of reads.
    asked: u32,
    /// Peers that support sequence numbers but could not be sent that heartbeat, because they have not caught up.
    missed: BTreeSet<u64>,
}

/// The state of read confirmation.
#[derive(Debug, Default)]
pub(super) struct ReadIndex {
    pub(super) heartbeats: Heartbeats,
    /// Peers known to run dq on their current connections.
    numbering: BTreeSet<u64>,
    /// The last log index when the connection to a peer was lost. It is kept until the peer shows again that it runs
    /// dq.
    lost_at: BTreeMap<u64, u64>,
}

impl Heartbeats {
    /// Allocates a new sequence number.
    fn next(&mut self, now: u64) {
        self.sequence += 1;
        if self.sent.len() >= HEARTBEAT_SEQS_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((self.sequence, now));
    }

    /// Returns the number for a heartbeat sent now, allocating at most one per millisecond. Returns `None` when they
    /// are exhausted.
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

    /// Records an acknowledgement. Returns when the number was first used, in ms, or `None` if it is unknown in this
    /// term.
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

    /// Returns how many numbers are remembered.
    pub(super) fn remembered(&self) -> usize {
        self.sent.len()
    }
}

impl Driver {
    /// Registers a read that arrived at `now_ms`. Returns `None` if this node is not the leader.
    pub fn read_request(&self, now_ms: u64) -> Option<ReadRequest> {
        self.leadership?;
        Some(ReadRequest {
            leadership_changes: self.leadership_changes,
            follower: None,
            arrival: now_ms,
            sequence: self.read_index.heartbeats.sequence,
            last_index: self.last_index(),
        })
    }

    /// Returns the state to send with a read index request for reads that have already begun. A node that has lost its log
    /// has none, because it may have forgotten a vote in a later term.
    pub fn follower_state(&self) -> Option<FollowerState> {
        (!self.has_lost_log()).then(|| FollowerState {
            id: self.options.id,
            term: self.term(),
            commit_index: self.commit_index(),
        })
    }

    /// Returns whether the follower that serves a read completes its quorum.
    fn is_confirmed_with_follower(&self, read: &ReadRequest) -> bool {
        let Some(follower) = read.follower else {
            return false;
        };
        // A node that lacks the current configuration may have been replaced by another with the same id.
        let is_member = follower.commit_index >= self.membership.effective().1;
        let is_in_term = follower.term == self.term();
        let heartbeats = &self.read_index.heartbeats;
        let confirms = |id| id == follower.id || heartbeats.has_acknowledged(id, read.sequence);
        is_member && is_in_term && self.majority(confirms)
    }

    /// Returns whether a read may now be served from the applied state.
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
            || self.is_confirmed_with_follower(read)
            || self.has_lease_beyond(read.arrival);
        if confirmed {
            ReadState::Confirmed
        } else if self.majority(|id| self.numbers_heartbeats(id)) {
            // An entry may be in flight too, but a heartbeat is faster because it does not wait for disks.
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

    /// Sends a heartbeat for reads that are [`ReadState::Unasked`]. Call it once per event loop iteration, after all of
    /// that iteration's reads have arrived. If the heartbeat is lost, the regular ones take its place.
    pub fn confirm(&mut self, now_ms: u64) {
        if self.failed || self.leadership.is_none() {
            return;
        }
        self.advance_to(now_ms);
        self.send_numbered_heartbeats();
        self.drain();
    }

    /// Reports a new connection to this peer, which must show again which implementation it runs.
    pub fn connected(&mut self, id: u64) {
        self.note_connection(id, Connection::Open);
        self.forget_implementation(id);
    }

    fn forget_implementation(&mut self, id: u64) {
        self.read_index.numbering.remove(&id);
        self.forget_read_lease_peer(id);
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.is_new = true;
        }
    }

    /// Records a lost connection. The next one may reach a different implementation.
    pub(super) fn disconnected(&mut self, id: u64) {
        self.forget_implementation(id);
        self.read_index.lost_at.insert(id, self.last_index());
    }

    /// Returns whether the voters for which `holds` is true, plus this node if it is a voter, form a quorum of the
    /// effective configuration.
    pub(super) fn majority(&self, holds: impl Fn(u64) -> bool) -> bool {
        let voters = || voters(self.configuration());
        let count = voters()
            .filter(|id| *id == self.options.id || holds(*id))
            .count();
        2 * count > voters().count()
    }

    /// Returns whether a peer can be sent numbered heartbeats.
    pub(super) fn numbers_heartbeats(&self, id: u64) -> bool {
        let left = self.read_index.heartbeats.sequence < SEQUENCE_MAX;
        left && self.read_index.numbering.contains(&id)
    }

    /// Returns whether a peer has reconnected, and the log has no entry yet by which it could show what it runs.
    pub(super) fn needs_entry_to_number(&self, id: u64) -> bool {
        let lost_at = self.read_index.lost_at.get(&id);
        lost_at.is_some_and(|index| *index >= self.last_index())
    }

    /// Sends a heartbeat with a new number to each voter that supports them. Asking only as many as a quorum needs would save
    /// packets, but hardly any CPU time, since a lone read would then wait for one follower instead of the quicker of two.
    pub(super) fn send_numbered_heartbeats(&mut self) {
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

    /// Returns the sequence number for an append to this peer that is sent now.
    pub(super) fn stamp(&mut self, to: u64) -> HeartbeatSeq {
        let now = self.clock.now();
        let heartbeats = &mut self.read_index.heartbeats;
        let useful = self.lease.options.mode == ReadMode::Lease
            || heartbeats.wanted.is_some()
            || self.lease.held.released;
        if !useful || !self.read_index.numbering.contains(&to) {
            return HeartbeatSeq::default();
        }
        match heartbeats.number(now, 2 * self.options.election_timeout_ms) {
            None => HeartbeatSeq::default(),
            Some(seq) => HeartbeatSeq {
                seq,
                release: self.lease.held.released,
            },
        }
    }

    /// Processes the heartbeat acknowledgement in a response from the current term, while this node is the leader.
    pub(super) fn record_heartbeat_ack(&mut self, from: u64, result: &AppendEntriesResult) {
        let Some(echo) = result.echo else { return };
        let index = &mut self.read_index;
        let is_current_process = match index.lost_at.get(&from) {
            Some(lost_at) => result.rejected == 0 && result.last_index > *lost_at,
            None => true,
        };
        if is_current_process {
            index.lost_at.remove(&from);
        }
        let heartbeats = &mut index.heartbeats;
        if is_current_process && index.numbering.insert(from) || heartbeats.missed.remove(&from) {
            // The peer missed the last heartbeat, and its acknowledgement may be the one that completes the quorum.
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

    /// Returns whether a quorum has acknowledged a heartbeat with a number above `after`.
    pub(super) fn has_majority_acknowledged(&self, after: u32) -> bool {
        self.majority(|id| self.read_index.heartbeats.has_acknowledged(id, after))
    }

    /// Returns the last sequence number used.
    pub(super) fn last_sequence(&self) -> u32 {
        self.read_index.heartbeats.sequence
    }

    /// Called when a configuration takes effect at `index`. Forgets what is known about removed members, and about
    /// members that are new or have a different address than in `before`. There is no connection to those yet, but they
    /// may still respond to an append meant for the previous member at their address.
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
