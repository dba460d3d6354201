//! raft-rs as a pure state machine that speaks dqlite's protocol.
//!
//! raft-rs decides on terms, votes and commits. The driver owns everything around it: time in ticks, the log in memory,
//! the order of disk and network, the configuration, and the translation of messages. It has no clock, no socket, no
//! file, no randomness; every input carries the time, and the driver's [`Effect`]s are to be carried out in order.
//!
//! ```text
//!   receive, propose, tick, durable ...          effects, in order
//!            |                                        ^
//!            v                                        |
//!   +-----------------+   one call at a time   +-------------+
//!   | validate,       | ---------------------> | raft-rs     |
//!   | translate,      |   after each: pin the  | RawNode     |
//!   | stage payloads  |   timeout, compare     |             |
//!   +-----------------+   (role, term)         +-------------+
//!            ^                                        | Ready
//!            |                                        v
//!       log cache  <--- append, truncate --- send / hold, persist, apply
//! ```
//!
//! Invariants:
//! - After each input raft-rs is drained: nothing is ready in it when a method returns.
//! - A message that depends on disk work is held until that work is durable. A leader's appends
//!   may run ahead of its disk, but for those of a term that is itself not durable yet: a single
//!   voter becomes leader within one call, and after a crash it would use the same term again
//!   with other entries.
//! - Whether an entry is persisted is decided by the driver's queue of outstanding disk work, never by raft-rs, which
//!   counts an entry that was written, replaced and sent again as persisted after the first write.
//! - No campaign starts while disk work is outstanding, not even one that the leader requests.
//! - A *leadership* is this node's time as leader of one term: its term and the index of that term's first entry. It
//!   ends when role or term changes, compared after every single call into raft-rs, since raft-rs itself reports
//!   nothing about a leadership that was lost and won again in between.
//! - The election timeout that raft-rs draws from a thread's generator is overwritten after every
//!   call by a function of seed, node, term and the number of campaigns: runs can be repeated.
//!
//! Left out: connections, files, the databases, and when to take a snapshot.

pub(crate) mod admission;
mod bounds;
mod change;
mod disk;
mod failure_detector;
mod inquiry;
mod lease;
mod log;
mod log_catchup;
mod lost_log;
mod read_index;
mod ready;
mod receive;
mod snapshots;
mod stale_configuration;
mod start;
mod status;
mod time;
mod transfer;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use dq_wire::{Configuration, EntryKind};
use raft::eraftpb::{Entry, MessageType};
use raft::{RawNode, StateRole};

use crate::log::cache::{EntryId, LogCache};
use crate::membership::{Membership, voters};
use crate::message::Message;
use crate::translate::{self, PeerState, View};
use crate::types::{DiskOp, LogEntry, LogRange, Payload, Persist, SnapshotMeta};

pub use bounds::{Bounds, Usage};
pub use change::{ChangeError, ChangeToken};
pub use disk::DiskTrouble;
pub use lease::ReadOptions;
pub use read_index::{ReadMode, ReadRequest, ReadState};
pub use receive::ReceiveError;
pub use start::DriverError;
pub use status::{PeerProgress, RaftRole};

/// Largest payload of an entry in bytes: the limit of peers, less room for headers.
pub const PAYLOAD_BYTES_MAX: usize = (500 << 20) - (4 << 20);

/// Settings of a driver. All nodes of a cluster need the same two times; no message would reveal a difference.
#[derive(Debug, Clone)]
pub struct Options {
    /// This node's id, not 0.
    pub id: u64,
    /// Time without a leader after which a node may stand for election, ms; drawn between once and
    /// twice this.
    pub election_timeout_ms: u64,
    /// Time between heartbeats, ms; less than the election timeout.
    pub heartbeat_ms: u64,
    /// Seed of the election timeouts.
    pub seed: u64,
    /// Bytes of the log in memory above which the oldest entries, once they are durable and
    /// applied, are kept on disk only. Followers that need those are served from there.
    pub log_bytes_max: u64,
}

/// The reason why no entry was proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposeError {
    /// This node does not lead.
    NotLeader,
    /// Leadership is being transferred.
    Transferring,
    /// A change that takes this node's vote away is under way.
    Leaving,
    /// A payload is empty, not a whole number of words, or larger than [`PAYLOAD_BYTES_MAX`]; or
    /// an entry is a CHANGE, which only the membership methods make.
    Malformed,
}

impl fmt::Display for ProposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProposeError::NotLeader => "not leader",
            ProposeError::Transferring => "leadership is being transferred",
            ProposeError::Leaving => "this node is leaving the voters",
            ProposeError::Malformed => "the entry is malformed",
        })
    }
}

impl std::error::Error for ProposeError {}

/// This node's time as leader of one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// Its term.
    pub term: u64,
    /// Index of the term's first entry; a leader serves once it has been applied.
    pub first_index: u64,
}

/// An action for the caller, to be carried out in order.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Send a message to a peer; it may be lost.
    Send {
        /// The peer.
        to: u64,
        /// The peer's address.
        address: String,
        /// The message.
        message: Message,
    },
    /// Do disk work and report it with [`Driver::durable`]. A failure ends the node's
    /// participation: [`Driver::stop`].
    Persist(Persist),
    /// Read these entries back from disk, for a follower that lags, and report them with
    /// [`Driver::log_read`]. There are never more of these under way than followers.
    ReadLog(LogRange),
    /// Apply this entry: it is committed, and durable here. Entries of all kinds, in index order.
    Apply(LogEntry),
    /// Replace the databases with the content of this snapshot, which is installed and durable.
    Restore(SnapshotMeta),
    /// Delete the temporary files of a snapshot that arrived and is not wanted.
    Discard(SnapshotMeta),
    /// Take a snapshot: a follower needs one that is newer than the newest. Repeated until there is one.
    SnapshotWanted,
    /// This node has become the leader.
    LeadershipBegan(Leadership),
    /// This node leads no more. Entries that were proposed and not applied may commit or not.
    LeadershipEnded(Leadership),
    /// A membership change has ended.
    ChangeDone {
        /// The token of the change.
        token: ChangeToken,
        /// Its result.
        result: Result<(), ChangeError>,
    },
    /// A transfer of leadership has ended; on success this node leads no more.
    TransferDone {
        /// Its result.
        result: Result<(), ChangeError>,
    },
}

/// Disk work that has been requested and not been reported durable.
#[derive(Default)]
struct Pending {
    persist: u64,
    /// When it was requested, ms.
    since: u64,
    /// Bytes of entries in it.
    bytes: u64,
    /// The number of the raft-rs `Ready` that becomes persisted with it.
    ready: u64,
    /// Lowest log index that it changes.
    touches: Option<u64>,
    /// First index that it removes.
    truncates: Option<u64>,
    /// Last index that it appends.
    last: u64,
    /// Bytes of entries in it that came from a leader.
    received_bytes: u64,
    hard_state: bool,
    /// It appends a change of the membership.
    change: bool,
    restore: Option<SnapshotMeta>,
    held: Vec<(u64, Message)>,
}

/// The driver. Feed it inputs, take the [`Effect`]s after each, carry them out in order.
pub struct Driver {
    options: Options,
    bounds: Bounds,
    raw: RawNode<LogCache>,
    membership: Membership,
    /// The source of raft-rs's tracker: the version of the membership, and the server that is being promoted.
    tracked: Option<(u64, Option<u64>)>,
    effects: Vec<Effect>,
    failed: bool,
    disk: disk::DiskState,

    clock: time::Clock,
    campaigns: u64,
    detector: failure_detector::FailureDetector,

    leadership: Option<Leadership>,
    leadership_changes: u64,
    peers: BTreeMap<u64, PeerState>,
    change: Option<change::Change>,
    transfer: Option<transfer::Transfer>,
    read_index: read_index::ReadIndex,
    lease: lease::Lease,
    next_token: u64,

    pending: VecDeque<Pending>,
    next_persist: u64,
    /// Term and vote as last given to the disk.
    hard_state: (u64, u64),
    incoming_snapshot: Option<SnapshotMeta>,
    told_to_stand: Option<receive::ToldToStand>,

    contacts: BTreeMap<u64, u64>,
    addresses: BTreeMap<u64, String>,
    /// Ranges that are being read from disk for followers that lag, first to last index.
    reads: BTreeMap<u64, u64>,
    /// Bound on them when the last one began: the number of members, some of which may have left since.
    reads_max: usize,
    /// Set while the log may be one that this node has lost, and is being sent again.
    lost_log: Option<lost_log::LostLog>,
    inquiry: inquiry::Inquiry,
    /// The end of the leader's log when it told this node, which had no log, that it has no vote.
    joined_at: Option<EntryId>,
}

impl Driver {
    /// Proposes entries as one message. Returns the index of the last one; if they are applied, then under this term at
    /// the indexes up to it.
    ///
    /// # Errors
    /// See [`ProposeError`]. If raft-rs refuses entries that it should accept, leadership is given up, because
    /// everything that the caller has executed ahead is void.
    pub fn propose(
        &mut self,
        now_ms: u64,
        entries: Vec<(EntryKind, Payload)>,
    ) -> Result<u64, ProposeError> {
        self.advance_to(now_ms);
        let malformed = |(kind, payload): &(EntryKind, Payload)| {
            *kind == EntryKind::Change
                || payload.is_empty()
                || !payload.len().is_multiple_of(8)
                || payload.len() > PAYLOAD_BYTES_MAX
        };
        if entries.is_empty() || entries.iter().any(malformed) {
            return Err(ProposeError::Malformed);
        }
        if self.is_leaving() {
            return Err(ProposeError::Leaving);
        }
        let result = self.append(entries);
        self.drain();
        result
    }

    /// Gives entries of any kind to raft-rs, without draining it.
    fn append(&mut self, entries: Vec<(EntryKind, Payload)>) -> Result<u64, ProposeError> {
        let Some(leadership) = self.leadership else {
            return Err(ProposeError::NotLeader);
        };
        if self.transferring() {
            return Err(ProposeError::Transferring);
        }
        let first = self.raw.raft.raft_log.last_index() + 1;
        let count = entries.len() as u64;
        let mut message =
            translate::base(MessageType::MsgPropose, self.options.id, self.options.id, 0);
        for ((kind, payload), index) in entries.into_iter().zip(first..) {
            message.entries.push(Entry {
                context: vec![kind as u8].into(),
                ..Entry::default()
            });
            let at = EntryId {
                index,
                term: leadership.term,
            };
            self.raw.mut_store().stage(at, kind, payload);
        }
        let result = self.call(|raw| raw.step(message));
        let last = self.raw.raft.raft_log.last_index();
        if result.is_err() || last != first + count - 1 || self.leadership != Some(leadership) {
            ::log::error!(
                "node {}: raft refused a proposal, stepping down",
                self.options.id
            );
            self.raw.mut_store().unstage();
            self.call(|raw| raw.raft.become_follower(leadership.term, 0));
            return Err(ProposeError::NotLeader);
        }
        Ok(last)
    }

    /// Gives up leadership, if there is any. For a leader that cannot propose what it has executed: only the end of the
    /// leadership voids it.
    pub fn step_down(&mut self, now_ms: u64) {
        if self.failed {
            return;
        }
        self.advance_to(now_ms);
        if let Some(leadership) = self.leadership {
            self.call(|raw| raw.raft.become_follower(leadership.term, 0));
            self.drain();
        }
    }

    /// Moves the pending effects to `effects`.
    pub fn ready(&mut self, effects: &mut impl Extend<Effect>) {
        effects.extend(self.effects.drain(..));
    }

    /// Ends this node's participation, at a stop or after a failed write or fsync. Its leadership ends, held messages
    /// and effects that have not been taken are dropped, and all further inputs are ignored.
    pub fn stop(&mut self) {
        self.failed = true;
        self.effects.clear();
        self.pending.clear();
        self.end_leadership();
    }

    /// Reports that messages to this peer have been lost. Call it once per connection that breaks.
    pub fn unreachable(&mut self, id: u64) {
        if self.failed {
            return;
        }
        self.disconnected(id);
        self.note_connection(id, failure_detector::Connection::Lost);
        // The snapshot on the way, or its answer, is lost too. If it was installed after all, the next probe finds that
        // out.
        let peer = self.peers.get(&id);
        if peer.is_some_and(|peer| peer.snapshot.is_some()) {
            self.snapshot_failed(id);
        }
        self.call(|raw| raw.report_unreachable(id));
        self.transfer_target_lost(id);
        self.drain();
    }

    /// Asks for a piece of disk work, and returns its id.
    fn persist(&mut self, ops: Vec<DiskOp>) -> u64 {
        let id = self.next_persist;
        self.next_persist += 1;
        self.effects.push(Effect::Persist(Persist { id, ops }));
        id
    }

    /// Makes one call into raft-rs, with the steps that have to follow each.
    fn call<R>(&mut self, f: impl FnOnce(&mut RawNode<LogCache>) -> R) -> R {
        let result = f(&mut self.raw);
        self.pin_timeout();
        let raft = &self.raw.raft;
        let (leads, term) = (raft.state == StateRole::Leader, raft.term);
        if self
            .leadership
            .is_some_and(|leadership| !leads || leadership.term != term)
        {
            self.end_leadership();
        }
        if leads && self.leadership.is_none() && !self.failed {
            let leadership = Leadership {
                term,
                first_index: self.raw.raft.raft_log.last_index(),
            };
            ::log::info!(
                "node {}: leader of term {term} from index {}",
                self.options.id,
                leadership.first_index
            );
            self.leadership = Some(leadership);
            self.leadership_changes += 1;
            self.reset_lead();
            self.effects.push(Effect::LeadershipBegan(leadership));
        }
        result
    }

    /// Ends a leadership and everything that belongs to it.
    fn end_leadership(&mut self) {
        let Some(leadership) = self.leadership.take() else {
            return;
        };
        ::log::info!(
            "node {}: no longer leader of term {}",
            self.options.id,
            leadership.term
        );
        self.leadership_changes += 1;
        self.note_deposed();
        self.peers.clear();
        self.reads.clear();
        self.raw.mut_store().set_send_floor(0);
        self.effects.push(Effect::LeadershipEnded(leadership));
        self.fail_change(ChangeError::LeadershipLost);
        if self.transfer.take().is_some() {
            self.effects.push(Effect::TransferDone { result: Ok(()) });
        }
    }

    fn view(&self) -> View<'_> {
        let raft = &self.raw.raft;
        View {
            id: self.options.id,
            term: raft.term,
            role: raft.state,
            committed: raft.raft_log.committed,
            first_of_term: self.leadership.map(|leadership| leadership.first_index),
            last: EntryId {
                index: raft.raft_log.last_index(),
                term: raft.raft_log.last_term(),
            },
            cache: raft.store(),
        }
    }
}

/// Returns the configuration in a CHANGE; `None` if it cannot be decoded, or has no voters, since then there could
/// never be a leader again.
fn decode_change(payload: &Payload) -> Option<Configuration> {
    let configuration = Configuration::decode(&payload.to_bytes()).ok()?;
    let has_voters = voters(&configuration).next().is_some();
    has_voters.then_some(configuration)
}
