//! raft-rs wrapped as a deterministic state machine that speaks dqlite's protocol.
//!
//! raft-rs decides terms, votes and commits. The driver owns everything around it: ticks, the in-memory log, the
//! ordering of disk writes and messages, the configuration, and message translation. It has no clock, socket, file or
//! source of randomness. Every input carries the time, and the caller executes the resulting [`Effect`]s in order.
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
//! - raft-rs is drained after every input: it has no `Ready` left when a method returns.
//! - A message that depends on a disk write is held until that write is durable. A leader's appends may be sent before
//!   its own write completes, unless the term itself is not yet durable: a sole voter becomes leader within a single
//!   call, and after a crash it would reuse the term for different entries.
//! - The driver's queue of in-flight writes decides whether an entry is persisted. raft-rs cannot be trusted with that:
//!   if an entry is written, overwritten and then received again, it counts as persisted after the first write.
//! - No campaign starts while disk writes are in flight, even at the leader's request.
//! - A *leadership* is this node's tenure as leader of one term, identified by the term and its first index. It ends
//!   when the role or term changes. That is checked after every call into raft-rs, which would not report a leadership
//!   that was lost and regained between two `Ready`s.
//! - raft-rs draws its election timeout from a thread-local generator. After every call it is overwritten with a
//!   function of the seed, node id, term and campaign count, so that runs are reproducible.
//!
//! Connections, files, the databases and the decision when to take a snapshot are the caller's job.

pub(crate) mod admission;
pub(crate) mod availability;
mod bounds;
mod cap;
mod change;
mod deltas;
mod disk;
mod election;
mod failure_detector;
mod following;
mod invariants;
mod lease;
mod log;
mod log_catchup;
mod lost_log;
mod read_index;
mod read_lease;
mod ready;
mod receive;
mod snapshots;
mod stale_configuration;
mod start;
mod status;
mod time;
mod transfer;
mod voter_check;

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

/// The maximum size of an entry's payload in bytes: the peers' message limit, less a margin for headers.
pub const PAYLOAD_BYTES_MAX: usize = (500 << 20) - (4 << 20);

/// The configuration of a driver. All nodes in a cluster must use the same election timeout and heartbeat interval; the
/// protocol cannot detect a mismatch.
#[derive(Debug, Clone)]
pub struct Options {
    /// This node's id. It must not be 0.
    pub id: u64,
    /// How long a node waits without a leader before it campaigns. The actual timeout is randomized between one and two
    /// times this value.
    pub election_timeout_ms: u64,
    /// The heartbeat interval. It must be less than the election timeout.
    pub heartbeat_ms: u64,
    /// The seed for randomized election timeouts.
    pub seed: u64,
    /// The size of the in-memory log above which the oldest durable, applied entries are evicted. Followers that need
    /// them are served from disk.
    pub log_bytes_max: u64,
}

/// Why a proposal was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposeError {
    /// This node is not the leader.
    NotLeader,
    /// Leadership is being transferred.
    Transferring,
    /// A membership change that demotes or removes this node is in progress.
    Leaving,
    /// A payload is empty, not a whole number of words, or larger than [`PAYLOAD_BYTES_MAX`]; or an entry is a CHANGE,
    /// which only the membership methods may create.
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

/// This node's tenure as leader of one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// The term.
    pub term: u64,
    /// The index of the term's first entry. The leader may serve requests once that entry is applied.
    pub first_index: u64,
}

/// An action for the caller. Effects must be executed in order.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Send a message to a peer. Delivery is not required.
    Send {
        /// The peer.
        to: u64,
        /// The peer's address.
        address: String,
        /// The message.
        message: Message,
    },
    /// Perform disk writes and report completion with [`Driver::durable`]. A failure is fatal: call [`Driver::stop`].
    Persist(Persist),
    /// Read these entries from disk for a lagging follower, and pass them to [`Driver::log_read`]. There are never more
    /// such reads in flight than there are members.
    ReadLog(LogRange),
    /// Apply this entry, which is committed and locally durable. Entries of all kinds are delivered, in index order.
    Apply(LogEntry),
    /// Replace the databases with the content of this snapshot, which is installed and durable.
    Restore(SnapshotMeta),
    /// Delete the temporary files of a received snapshot that is not needed.
    Discard(SnapshotMeta),
    /// Take a snapshot, because a follower needs a newer one than exists. This is repeated until there is one.
    SnapshotWanted,
    /// The leader's log lacks an entry that this node has committed, so their histories have diverged and Raft cannot
    /// reconcile them. The message was ignored, and the node should stop.
    Contradicted {
        /// The leader.
        leader: u64,
        /// The index at which the logs differ.
        index: u64,
    },
    /// This node has become the leader.
    LeadershipBegan(Leadership),
    /// This node is no longer the leader. Entries that were proposed but not applied may or may not commit.
    LeadershipEnded(Leadership),
    /// A membership change has finished.
    ChangeDone {
        /// The token of the change.
        token: ChangeToken,
        /// Its result.
        result: Result<(), ChangeError>,
    },
    /// A leadership transfer has finished. On success, this node is no longer the leader.
    TransferDone {
        /// Its result.
        result: Result<(), ChangeError>,
    },
}

/// An in-flight disk write: requested, but not yet reported durable.
#[derive(Default)]
struct Pending {
    persist: u64,
    /// When it was requested, in ms.
    since: u64,
    /// The size of its entries in bytes.
    bytes: u64,
    /// The number of the raft-rs `Ready` that it persists.
    ready: u64,
    /// The lowest log index that it changes.
    touches: Option<u64>,
    /// The first index that it removes.
    truncates: Option<u64>,
    /// The last index that it appends.
    last: u64,
    /// The size of the entries in it that came from a leader.
    received_bytes: u64,
    hard_state: bool,
    /// Whether it appends a membership change.
    change: bool,
    restore: Option<SnapshotMeta>,
    held: Vec<(u64, Message)>,
}

/// A Raft node's state machine. Feed it inputs, collect the [`Effect`]s after each one, and execute them in order.
pub struct Driver {
    options: Options,
    bounds: Bounds,
    raw: RawNode<LogCache>,
    membership: Membership,
    /// What raft-rs's tracker was last built from: the membership version and the server being promoted.
    tracked: Option<(u64, Option<u64>)>,
    effects: Vec<Effect>,
    failed: bool,
    disk: disk::DiskState,

    clock: time::Clock,
    campaigns: u64,
    detector: failure_detector::FailureDetector,
    following: following::Following,

    leadership: Option<Leadership>,
    leadership_changes: u64,
    peers: BTreeMap<u64, PeerState>,
    change: Option<change::Change>,
    transfer: Option<transfer::Transfer>,
    read_index: read_index::ReadIndex,
    lease: lease::Lease,
    read_leases: read_lease::ReadLeases,
    is_capped: bool,
    next_token: u64,

    pending: VecDeque<Pending>,
    next_persist: u64,
    /// The term and vote that were last submitted to the disk.
    hard_state: (u64, u64),
    incoming_snapshot: Option<SnapshotMeta>,
    timeout_now: Option<receive::TimeoutNowRequest>,

    contacts: BTreeMap<u64, u64>,
    addresses: BTreeMap<u64, String>,
    /// In-flight disk reads for lagging followers, from first index to last.
    reads: BTreeMap<u64, u64>,
    /// The limit on such reads when the last one started: the number of members, some of which may since have left.
    reads_max: usize,
    /// Set while this node may have lost its log and is catching up.
    lost_log: Option<lost_log::LostLog>,
    voter_check: voter_check::VoterCheck,
    /// The id and term of the last leader that was ignored for its log, so that the warning is not repeated.
    foreign_leader: Option<(u64, u64)>,
    /// The commit index that an earlier process knew. It only serves to refuse a leader that contradicts it.
    committed_before: u64,
    /// The last entry that [`Driver::apply_ahead`] has emitted.
    applied_ahead: u64,
    /// Where the leader's log ended when it told this node, then without a log, that it is not a voter.
    joined_at: Option<EntryId>,
}

impl Driver {
    /// Proposes a batch of entries and returns the index of the last one. If they are ever applied, it is in the
    /// current term, at consecutive indexes ending there.
    ///
    /// # Errors
    /// See [`ProposeError`]. If raft-rs unexpectedly drops the entries, the node steps down, because everything that
    /// the caller has executed speculatively is then invalid.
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

    /// Proposes entries of any kind to raft-rs, without draining it.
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
                "node {}: Raft rejected a proposal, stepping down",
                self.options.id
            );
            self.raw.mut_store().unstage();
            self.call(|raw| raw.raft.become_follower(leadership.term, 0));
            return Err(ProposeError::NotLeader);
        }
        Ok(last)
    }

    /// Steps down if this node is the leader. Use it when something was executed speculatively but cannot be proposed,
    /// since only the end of the leadership discards it.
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

    /// Stops the driver, on shutdown or after a failed write or fsync. Any leadership ends, held messages and
    /// uncollected effects are dropped, and all further inputs are ignored.
    pub fn stop(&mut self) {
        self.failed = true;
        self.effects.clear();
        self.pending.clear();
        self.end_leadership();
    }

    /// Reports that messages to this peer were lost. Call it once per broken connection.
    pub fn unreachable(&mut self, id: u64) {
        if self.failed {
            return;
        }
        self.disconnected(id);
        self.note_connection(id, failure_detector::Connection::Lost);
        // Any in-flight snapshot, or its response, is lost too. If it was installed after all, the next probe will show
        // that.
        let peer = self.peers.get(&id);
        if peer.is_some_and(|peer| peer.snapshot.is_some()) {
            self.snapshot_failed(id);
        }
        self.call(|raw| raw.report_unreachable(id));
        self.transfer_target_lost(id);
        self.drain();
    }

    /// Requests a disk write and returns its id.
    fn persist(&mut self, ops: Vec<DiskOp>) -> u64 {
        let id = self.next_persist;
        self.next_persist += 1;
        self.effects.push(Effect::Persist(Persist { id, ops }));
        id
    }

    /// Makes one call into raft-rs, then pins the election timeout, detects leadership changes, and holds back a commit for which a
    /// holder of a [read lease](read_lease) has sent no receipt.
    fn call<R>(&mut self, f: impl FnOnce(&mut RawNode<LogCache>) -> R) -> R {
        let (committed, is_silent) = (self.commit_index(), self.may_hold_commit());
        self.raw.raft.skip_bcast_commit(is_silent);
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
        if self.leadership.is_some() {
            self.hold_commit(committed, is_silent);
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
            self.reset_leader_state();
            self.disk.leading_since = self.clock.now();
            self.effects.push(Effect::LeadershipBegan(leadership));
        }
        result
    }

    /// Ends the current leadership and clears the state that belongs to it.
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
        let end = self.end_granting();
        self.promise_until(end);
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

/// Decodes the configuration in a CHANGE. Returns `None` if it is malformed or has no voters, in which case no leader
/// could ever be elected again.
fn decode_change(payload: &Payload) -> Option<Configuration> {
    let configuration = Configuration::decode(&payload.to_bytes()).ok()?;
    let has_voters = voters(&configuration).next().is_some();
    has_voters.then_some(configuration)
}
