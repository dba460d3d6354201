//! Read confirmation: makes reads linearizable, using Raft's read index.
//!
//! A statement in an ordinary session runs on the leader right away, and its response is held until the leader is
//! confirmed: see `UnconfirmedReads`.
//!
//! All other reads wait first, until every write acknowledged before they arrived is applied here. These are reads in
//! this process ([`Reader`](crate::Reader)), reads in read-only sessions, and read index requests from other nodes:
//!
//! ```text
//!   on the leader:  arrival ─▶ leadership confirmed ──────────────────────────────────────▶ ready
//!   on a follower:  arrival ─▶ ask the leader ─▶ its applied index ─▶ applied here too ───▶ ready
//! ```
//!
//! A follower applies the entries that a read waits for without waiting for its own disk, since a majority has them on theirs.
//! It may also apply an entry before the leader does, since the leader's disk may be the slowest. To keep reads
//! monotonic across nodes, the leader includes everything that was committed when a read arrived.
//!
//! One request to the leader serves all waiting reads. A read that arrives while it is in flight needs another
//! request, because the leader may have responded already. So requests overlap, each in its own *slot*. They are spread
//! over the round trip, or a burst of reads would take every slot and leave the next read waiting for a whole one.
//!
//! A session is read-only if its client opened the database with `SQLITE_OPEN_READONLY`. Each of its statements waits
//! as above and then runs on a committed version. In a transaction only the first statement waits. Such a session does
//! not depend on any leader and survives leader changes. On a member that receives no data, its statements time out and
//! are rejected.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dq_raft::{EntryKind, Payload, ReadRequest, ReadState};
use dq_vfs::{TxnState, Version};
use dq_wire::BARRIER_PAYLOAD;
use dq_wire::request::FollowerState;
use dq_wire::response::Response;

use super::pages::{LEADER_UNSUPPORTED, PageWait};
use super::standing::Restart;
use super::{RaftRequest, Request, State};
use crate::error::NOT_LEADER;
use crate::freshness::{Need, Verdict, Wait};
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Output, Replica};

/// How long to wait before retrying a failed read index request.
const READ_INDEX_RETRY_MS: u64 = 50;

/// The most read index requests in flight.
pub(crate) const READ_INDEX_SLOTS: usize = 8;

/// A statement is rejected if the local data cannot be confirmed as current within this time.
pub(super) const READ_TIMEOUT_MS: u64 = 3000;
const _: () = assert!(READ_INDEX_RETRY_MS < READ_TIMEOUT_MS);

/// Identifies a read. A read from another node uses its connection id, a session's read adds [`SESSION_READS`] to its
/// connection id, and the host application's reads start at [`PROGRAM_READS`].
pub type ReadId = u64;

/// Added to a connection id to form the id of its session's read.
pub const SESSION_READS: ReadId = 1 << 62;

/// The first id for reads by the host application.
pub const PROGRAM_READS: ReadId = 1 << 63;

/// The id of the read with which a node [confirms its restart](super::standing).
const RESTART_READ: ReadId = PROGRAM_READS - 1;

/// Why the read index is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoReadIndex {
    /// The leader is unreachable or has stepped down. A retry may succeed.
    Later,
    /// The leader runs C dqlite, which does not support the request.
    Unsupported,
}

/// Pending reads, grouped by what they are waiting for.
#[derive(Debug, Default)]
pub(crate) struct PendingReads {
    /// Waiting for this node to be confirmed as leader, and for the commit index at their arrival to be applied.
    confirming: BTreeMap<ReadId, (ReadRequest, u64)>,
    /// Waiting for the next request to the leader, or for a leader to be known.
    unasked: BTreeSet<ReadId>,
    /// Waiting for the response to a request in flight, by its slot.
    asked: BTreeMap<usize, Asked>,
    /// Waiting for this index to be applied here.
    applying: BTreeSet<(u64, ReadId)>,
    /// Waiting for the log to be replayed.
    replaying: BTreeSet<ReadId>,
    /// How long the last request took.
    round_trip_ms: u64,
    /// The earliest time for the next request, or 0.
    ask_at: u64,
}

/// A read index request in flight.
#[derive(Debug)]
struct Asked {
    at: u64,
    reads: BTreeSet<ReadId>,
}

impl PendingReads {
    /// Returns the slot for another request, if one is needed and free.
    fn next_slot(&self) -> Option<usize> {
        if self.unasked.is_empty() {
            return None;
        }
        (0..READ_INDEX_SLOTS).find(|slot| !self.asked.contains_key(slot))
    }

    /// Removes a read that has ended.
    pub(crate) fn forget(&mut self, id: ReadId) {
        self.confirming.remove(&id);
        self.unasked.remove(&id);
        for asked in self.asked.values_mut() {
            asked.reads.remove(&id);
        }
        self.applying.retain(|(_, other)| *other != id);
        self.replaying.remove(&id);
    }

    /// Drops other nodes' reads when leadership ends. They will ask the next leader.
    pub(crate) fn forget_nodes(&mut self) {
        let is_ours = |id: &ReadId| *id >= SESSION_READS;
        self.confirming.retain(|id, _| is_ours(id));
        self.unasked.retain(is_ours);
        for asked in self.asked.values_mut() {
            asked.reads.retain(is_ours);
        }
        self.applying.retain(|(_, id)| is_ours(id));
    }

    /// Returns the reads for which this node has to be confirmed as leader.
    pub(crate) fn confirming(&self) -> impl Iterator<Item = &ReadRequest> {
        self.confirming.values().map(|(request, _)| request)
    }

    /// Returns the time of the next request to the leader, if one is due.
    pub(crate) fn deadline(&self) -> Option<u64> {
        (self.next_slot().is_some() && self.ask_at > 0).then_some(self.ask_at)
    }
}

/// Responses that are waiting for this node's leadership to be confirmed.
#[derive(Debug, Default)]
pub(crate) struct UnconfirmedReads {
    /// The read request behind each response.
    pub(super) reads: BTreeMap<ConnId, ReadRequest>,
    /// The index of the last barrier proposed for them.
    barrier: u64,
}

impl UnconfirmedReads {
    /// Returns the number of waiting responses.
    #[cfg(feature = "test-util")]
    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    /// Removes a session's response.
    pub(crate) fn forget(&mut self, id: ConnId) {
        self.reads.remove(&id);
    }
}

impl Replica {
    /// Wakes the sessions whose responses were waiting for a leadership confirmation that has now arrived.
    pub(crate) fn release_confirmed_responses(&mut self) {
        self.release_ready_reads();
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        leader.unconfirmed.reads.retain(|id, read| {
            let is_confirmed = self.raft.driver.read_state(read) == ReadState::Confirmed;
            if is_confirmed {
                self.sessions.leader_is_confirmed(*id, read);
            }
            !is_confirmed
        });
    }

    /// Asks the followers to confirm this leader. Called at the end of a loop iteration, so one round covers all new
    /// reads.
    ///
    /// If too many voters lack support for this, a barrier entry is committed instead. Only one barrier is in flight at
    /// a time, or reads that arrive faster than slow disks can commit would fill the log.
    pub(crate) fn confirm_reads(&mut self) {
        let leader = self.leadership.leader.as_ref();
        let Some(leader) = leader.filter(|_| !self.raft.driver.transferring()) else {
            return;
        };
        let barrier_applied = leader.unconfirmed.barrier <= self.databases.applied;
        let (mut unasked, mut fresh) = (false, false);
        let of_sessions = leader.unconfirmed.reads.values();
        for read in of_sessions.chain(self.leadership.reads.confirming()) {
            let state = self.raft.driver.read_state(read);
            unasked |= state == ReadState::Unasked;
            fresh |= state == ReadState::NeedsEntry;
        }
        if fresh && barrier_applied {
            let barrier = Payload::from(Bytes::from_static(&BARRIER_PAYLOAD));
            let barrier = vec![(EntryKind::Barrier, barrier)];
            let proposed = self.raft.driver.propose(self.now, barrier);
            match (proposed, &mut self.leadership.leader) {
                (Ok(index), Some(leader)) => leader.unconfirmed.barrier = index,
                (Ok(_), None) => {}
                (Err(error), _) => log::debug!(
                    "node {}: cannot propose a barrier: {error}",
                    self.settings.id
                ),
            }
        }
        if unasked {
            self.raft.driver.confirm(self.now);
        }
    }

    /// Holds a read back until its wait has ended, or it is confirmed.
    pub(crate) fn hold_read(&mut self, id: ReadId, wait: Wait) {
        self.read_arrived(id);
        match wait {
            Wait::Confirmation => return,
            // The reader's standing may be out of date.
            Wait::Index(_) if self.standing().applied.is_none() => return,
            Wait::Index(index) => self.leadership.reads.applying.insert((index, id)),
            Wait::Replay => self.leadership.reads.replaying.insert(id),
        };
        self.raft.mark_reads_due();
    }

    /// Like [`Replica::hold_read`], for a session's read that is given up at `until`.
    pub(super) fn hold_session_read(&mut self, conn: &mut Conn, wait: Wait, until: u64) {
        self.sessions.schedule_check(conn, until);
        // A confirmation requested for an earlier read does not cover this one.
        self.leadership.reads.forget(SESSION_READS + conn.id);
        self.hold_read(SESSION_READS + conn.id, wait);
    }

    /// Registers a read that needs a confirmation.
    fn read_arrived(&mut self, id: ReadId) {
        self.leadership.reads.unasked.insert(id);
        self.start_confirming_reads();
        // Checking all waiting reads at each arrival would take quadratic time.
        if let Some((request, _)) = self.leadership.reads.confirming.get(&id)
            && self.raft.driver.read_state(request) == ReadState::Confirmed
        {
            self.raft.mark_reads_due();
        }
    }

    /// Handles another node's request for the read index.
    pub(crate) fn handle_read_index_request(
        &mut self,
        conn: &mut Conn,
        follower: Option<FollowerState>,
    ) {
        if self.leadership.leader.is_none() || self.leadership.is_stopping() {
            return self.refuse_with(conn, &NOT_LEADER);
        }
        if let Some(leader) = &mut self.leadership.leader {
            leader.followers_read = true;
        }
        let state = State::AwaitingRaft(RaftRequest::ReadIndex);
        conn.request = Some(Request::new(state, 0));
        self.read_arrived(conn.id);
        if let Some((request, _)) = self.leadership.reads.confirming.get_mut(&conn.id) {
            request.follower = follower;
        }
        self.raft.mark_reads_due();
    }

    /// If this node is the leader, makes new reads wait for its leadership to be confirmed.
    fn start_confirming_reads(&mut self) {
        if self.leadership.reads.unasked.is_empty() {
            return;
        }
        if let Some(request) = self.raft.driver.read_request(self.now) {
            let committed = self.raft.driver.commit_index();
            let reads = std::mem::take(&mut self.leadership.reads.unasked);
            let reads = reads.into_iter().map(|id| (id, (request, committed)));
            self.leadership.reads.confirming.extend(reads);
        }
    }

    /// Requests the read index from the leader for all reads that arrived since the last request. Called at the end of
    /// a loop iteration.
    pub(crate) fn request_read_index(&mut self) {
        if self.raft.restart == Restart::Unconfirmed
            && self.applies_ahead()
            && ![0, self.settings.id].contains(&self.leader_id())
        {
            self.raft.restart = Restart::Asking;
            self.leadership.reads.unasked.insert(RESTART_READ);
        }
        self.start_confirming_reads();
        let pending = &mut self.leadership.reads;
        let Some(slot) = pending.next_slot().filter(|_| pending.ask_at <= self.now) else {
            return;
        };
        // If there is no leader, the next attempt happens once one is known.
        pending.ask_at = 0;
        let leader = self.raft.driver.leader();
        if let Some((_, address)) = leader.filter(|(id, _)| *id != self.settings.id) {
            let (at, reads) = (self.now, std::mem::take(&mut pending.unasked));
            pending.asked.insert(slot, Asked { at, reads });
            // Within a millisecond, sharing a request saves more than overlapping would.
            pending.ask_at = at + 1 + pending.round_trip_ms / READ_INDEX_SLOTS as u64;
            let state = self.raft.driver.follower_state();
            self.out
                .push_back(Output::AskReadIndex(slot, address, state));
        }
    }

    /// Withdraws the request that follows a restart. A leader has everything once it serves.
    pub(crate) fn stop_confirming_restart(&mut self) {
        if self.raft.restart == Restart::Asking {
            self.raft.restart = Restart::Unconfirmed;
            self.leadership.reads.forget(RESTART_READ);
        }
    }

    /// Returns the id of the leader that read index requests go to, or 0 if none is known.
    pub(crate) fn leader_id(&self) -> u64 {
        self.raft.driver.leader_id()
    }

    /// Handles the result of a read index request.
    pub(crate) fn read_index_received(&mut self, slot: usize, response: Result<u64, NoReadIndex>) {
        let pending = &mut self.leadership.reads;
        let Some(Asked { at, reads: asked }) = pending.asked.remove(&slot) else {
            return;
        };
        pending.round_trip_ms = self.now.saturating_sub(at);
        if pending.asked.is_empty() {
            pending.ask_at = 0;
        }
        match response {
            Ok(index) => {
                let asked = asked.into_iter().map(|id| (index, id));
                self.leadership.reads.applying.extend(asked);
            }
            Err(NoReadIndex::Later) => {
                self.leadership.reads.unasked.extend(asked);
                self.leadership.reads.ask_at = self.now + READ_INDEX_RETRY_MS;
            }
            Err(why @ NoReadIndex::Unsupported) => {
                for id in asked {
                    if id >= PROGRAM_READS {
                        self.out.push_back(Output::ReadReady(id, Err(why)));
                    } else if id == RESTART_READ {
                        // Under such a leader, the replay is all that can be known.
                        self.raft.restart = Restart::Confirmed;
                    } else if id >= SESSION_READS {
                        self.with(id - SESSION_READS, Replica::read_is_unsupported);
                    }
                }
            }
        }
        self.raft.mark_reads_due();
    }

    /// Releases the reads that are ready. Only the top level calls this, as with Raft's effects.
    pub(crate) fn release_ready_reads(&mut self) {
        let mut from = 0;
        while let Some((id, state)) = self.next_resolved_read(from) {
            self.leadership.reads.confirming.remove(&id);
            if state == ReadState::Lost {
                // Ask the next leader.
                self.leadership.reads.unasked.insert(id);
            } else {
                self.read_is_ready(id);
            }
            from = id;
        }
        while let Some(&(index, id)) = self.leadership.reads.applying.first()
            && index <= self.databases.applied
        {
            self.leadership.reads.applying.pop_first();
            self.read_is_ready(id);
        }
        let mut awaited = self.leadership.reads.applying.iter();
        if let Some(&(index, _)) = awaited.rfind(|(_, id)| *id != RESTART_READ)
            && self.applies_ahead()
            && self.raft.driver.apply_ahead(index)
        {
            self.raft.mark_due();
        }
        if !self.leadership.reads.replaying.is_empty() && !self.awaits_replay() {
            // A client is sent away at the end of its wait, if it cannot be served.
            let serves_clients = self.admit(Need::Any) == Verdict::Now;
            for id in std::mem::take(&mut self.leadership.reads.replaying) {
                if id >= PROGRAM_READS || serves_clients {
                    self.read_is_ready(id);
                }
            }
        }
    }

    /// Returns the first read, starting at id `from`, whose leadership confirmation has succeeded or failed.
    fn next_resolved_read(&self, from: ReadId) -> Option<(ReadId, ReadState)> {
        let mut reads = self.leadership.reads.confirming.range(from..);
        reads.find_map(|(id, (request, committed))| {
            let state = self.raft.driver.read_state(request);
            let is_ready = state == ReadState::Confirmed && self.databases.applied >= *committed;
            (is_ready || state == ReadState::Lost).then_some((*id, state))
        })
    }

    fn read_is_ready(&mut self, id: ReadId) {
        if id >= PROGRAM_READS {
            return self.out.push_back(Output::ReadReady(id, Ok(())));
        }
        if id == RESTART_READ {
            self.raft.restart = Restart::Confirmed;
            return;
        }
        if id >= SESSION_READS {
            return self.sessions.read_is_confirmed(id - SESSION_READS);
        }
        let index = Response::Metadata {
            failure_domain: self.databases.applied,
            weight: self.raft.driver.term(),
        };
        self.with(id, |node, conn| node.finish(conn, &index));
    }

    /// Returns the time in microseconds until which the lease confirms new reads without any request. See
    /// [`Driver::confirmed_until`](dq_raft::Driver::confirmed_until).
    pub(crate) fn reads_confirmed_until(&self) -> u64 {
        let behind = self.databases.applied < self.raft.driver.commit_index();
        if self.is_serving() && !behind {
            self.raft.driver.confirmed_until().saturating_mul(1000)
        } else {
            0
        }
    }

    /// Returns the committed version of a database, or an empty one if there is no database of this name.
    pub fn committed(&mut self, name: &[u8]) -> Version {
        match self.databases.by_name.get(name) {
            Some(database) => database.committed.clone(),
            None => Version::empty(self.databases.next_version()),
        }
    }

    /// Counts an old version pinned by the host application towards the old-page limit, until
    /// [`Input::ReadEnded`](crate::node::Input::ReadEnded).
    pub fn hold_version(&mut self, id: ReadId, database: &Bytes, version: Version) {
        if let Some(current) = self.databases.by_name.get(database) {
            self.databases
                .pins
                .pin_old(id, database, version, &current.committed);
        }
    }

    /// Starts a statement in a read-only session. Returns whether it can run immediately.
    pub(crate) fn begin_read_only_statement(&mut self, conn: &mut Conn) -> bool {
        let handle = conn.session.as_ref().and_then(|s| s.handle.as_ref());
        if handle.is_some_and(|handle| handle.txn_state() != TxnState::None) {
            return true;
        }
        let verdict = match conn.batch() {
            Some(batch) => batch.verdict,
            None => self.admit_session(conn, Need::Latest),
        };
        let Verdict::After(wait) = verdict else {
            return true;
        };
        let until = self.now + READ_TIMEOUT_MS;
        if let Some(request) = &mut conn.request {
            let wait = |work| State::AwaitingIndex { work, until };
            request.state.advance(wait);
        }
        self.hold_session_read(conn, wait, until);
        false
    }

    /// Rejects a statement whose read could not be confirmed, so that the client can try another node.
    pub(crate) fn read_is_refused(&mut self, conn: &mut Conn) {
        self.leadership.reads.forget(SESSION_READS + conn.id);
        if let Some(State::AwaitingIndex { .. } | State::Pages(PageWait::Index { .. })) =
            conn.state()
        {
            self.finish_refused(conn, &NOT_LEADER);
        }
    }

    /// Rejects a read because the leader has no read index. A client can send SQL to that leader, but not page requests.
    fn read_is_unsupported(&mut self, conn: &mut Conn) {
        if let Some(State::Pages(PageWait::Index { .. })) = conn.state() {
            self.finish_refused(conn, &LEADER_UNSUPPORTED);
        }
        self.read_is_refused(conn);
    }
}
