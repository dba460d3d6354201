//! Reads that need no leadership of this node: those of this process ([`Reader`](crate::Reader)), those of sessions that
//! only read, and those of other nodes, for which the leader is asked for its read index.
//!
//! Each waits until every write that was acknowledged before it arrived is applied here:
//!
//! ```text
//!   this node leads:    arrival ─▶ leadership confirmed, as for clients ──────────────────▶ ready
//!   this node follows:  arrival ─▶ leader asked ─▶ its applied index ─▶ applied here too ─▶ ready
//! ```
//!
//! A follower may have applied an entry before the leader has, whose own disk may be the slowest. So that no read
//! goes back behind one on a follower, a leader includes everything that is committed when a read arrives.
//!
//! One request to the leader serves all reads that wait. A read that arrives while it is under way waits for the
//! next: the leader may have answered already.
//!
//! A session only reads if its client has opened the database as SQLite's `SQLITE_OPEN_READONLY`. Each statement waits as
//! above, and then runs on a committed version. In a transaction only the first one waits. So such a session depends on no
//! leadership, and stays open when one ends. On members that get no data a statement waits in vain, and is refused.
//!
//! Left out: the query itself, which needs only a committed version.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dq_raft::{ReadRequest, ReadState};
use dq_vfs::{TxnState, Version};
use dq_wire::response::Response;

use super::requests::{Question, Request, State};
use super::session::Conn;
use super::{Node, Output};
use crate::error::NOT_LEADER;

/// Time between a request to the leader that failed and the next one, ms.
const ASK_AGAIN_MS: u64 = 50;

/// Time after which a statement is refused if nothing has shown that the data here are new enough, ms.
const PATIENCE_MS: u64 = 3000;

/// Identifies a read. Other nodes' reads have the id of their connection; sessions' have that of theirs, and
/// [`SESSION_READS`] added; the program's are from [`PROGRAM_READS`] on.
pub type ReadId = u64;

/// Added to the id of a connection for the read of a session there.
pub const SESSION_READS: ReadId = 1 << 62;

/// The first id of a read of the program.
pub const PROGRAM_READS: ReadId = 1 << 63;

/// The reason why there is no read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoReadIndex {
    /// The leader cannot be reached, or no longer leads: another request may succeed.
    Later,
    /// The leader is a node of C dqlite, which does not support the request.
    Unsupported,
}

/// Reads that wait, by the event that they wait for.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The confirmation of this node as leader, and the commit index at the read's arrival, which has to be applied.
    confirming: BTreeMap<ReadId, (ReadRequest, u64)>,
    /// The next request to the leader, or a leader.
    unasked: BTreeSet<ReadId>,
    /// The answer to the request that is under way.
    asked: BTreeSet<ReadId>,
    /// An entry to be applied here, by its index.
    applying: BTreeSet<(u64, ReadId)>,
    is_asking: bool,
    ask_at: u64,
    /// Reads may be ready, and are looked at once all connections are in the map.
    pub(super) is_due: bool,
}

impl Reads {
    /// Removes a read that has ended.
    pub(super) fn forget(&mut self, id: ReadId) {
        self.confirming.remove(&id);
        self.unasked.remove(&id);
        self.asked.remove(&id);
        self.applying.retain(|(_, other)| *other != id);
    }

    /// Removes the reads of other nodes at the end of a leadership: they ask the next leader.
    pub(super) fn forget_nodes(&mut self) {
        let is_ours = |id: &ReadId| *id >= SESSION_READS;
        self.confirming.retain(|id, _| is_ours(id));
        self.unasked.retain(is_ours);
        self.asked.retain(is_ours);
        self.applying.retain(|(_, id)| is_ours(id));
    }

    /// Returns the reads for which this node has to be confirmed as leader.
    pub(super) fn confirming(&self) -> impl Iterator<Item = &ReadRequest> {
        self.confirming.values().map(|(request, _)| request)
    }

    /// Returns the time of the next request to the leader, if one is due.
    pub(super) fn deadline(&self) -> Option<u64> {
        (!self.unasked.is_empty() && !self.is_asking && self.ask_at > 0).then_some(self.ask_at)
    }
}

impl Node {
    /// Takes in a read of the program, or of another node.
    pub(super) fn read_arrived(&mut self, id: ReadId) {
        self.leadership.reads.unasked.insert(id);
        self.take_up_reads();
        self.settle_other_reads();
    }

    /// Handles another node's request for the read index, for reads of its program.
    pub(super) fn read_index_asked(&mut self, conn: &mut Conn) {
        if self.leadership.leader.is_none() || self.leadership.is_stopping() {
            return self.refuse_with(conn, &NOT_LEADER);
        }
        if let Some(leader) = &mut self.leadership.leader {
            leader.followers_read = true;
        }
        let state = State::AwaitingRaft(Question::ReadIndex);
        conn.request = Some(Request::new(state, 0));
        self.read_arrived(conn.id);
    }

    /// If this node leads, makes the reads wait until it is confirmed as leader.
    fn take_up_reads(&mut self) {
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

    /// Requests the read index from the leader at a turn's end, for all reads that have arrived since the last
    /// request.
    pub(super) fn ask_leader(&mut self) {
        self.take_up_reads();
        let due = !self.leadership.reads.is_asking && self.leadership.reads.ask_at <= self.now;
        if self.leadership.reads.unasked.is_empty() || !due {
            return;
        }
        // Without a leader, the next attempt follows when one is known.
        self.leadership.reads.ask_at = 0;
        let leader = self.raft.driver.leader();
        if let Some((_, address)) = leader.filter(|(id, _)| *id != self.settings.id) {
            self.leadership.reads.asked = std::mem::take(&mut self.leadership.reads.unasked);
            self.leadership.reads.is_asking = true;
            self.out.push_back(Output::AskReadIndex(address));
        }
    }

    /// Returns the id of the leader that would be asked; 0 if none is known.
    pub(crate) fn leader_id(&self) -> u64 {
        self.raft.driver.leader_id()
    }

    /// Handles the leader's answer, or its absence.
    pub(super) fn leader_answered(&mut self, answer: Result<u64, NoReadIndex>) {
        self.leadership.reads.is_asking = false;
        self.leadership.reads.ask_at = 0;
        let asked = std::mem::take(&mut self.leadership.reads.asked);
        match answer {
            Ok(index) => {
                let asked = asked.into_iter().map(|id| (index, id));
                self.leadership.reads.applying.extend(asked);
            }
            Err(NoReadIndex::Later) => {
                self.leadership.reads.unasked.extend(asked);
                self.leadership.reads.ask_at = self.now + ASK_AGAIN_MS;
            }
            Err(why @ NoReadIndex::Unsupported) => {
                for id in asked {
                    if id >= PROGRAM_READS {
                        self.out.push_back(Output::ReadReady(id, Err(why)));
                    } else if id >= SESSION_READS {
                        self.with(id - SESSION_READS, Node::read_is_refused);
                    }
                }
            }
        }
        self.settle_other_reads();
    }

    /// Lets reads go on that wait for nothing more; later if a connection is being continued.
    pub(super) fn settle_other_reads(&mut self) {
        self.leadership.reads.is_due = !self.sessions.are_all_here();
        if self.leadership.reads.is_due {
            return;
        }
        let mut from = 0;
        while let Some((id, state)) = self.next_settled_read(from) {
            self.leadership.reads.confirming.remove(&id);
            if state == ReadState::Lost {
                // The next leader is asked.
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
    }

    /// Returns the first read from this id on that waits no longer for the confirmation of this node.
    fn next_settled_read(&self, from: ReadId) -> Option<(ReadId, ReadState)> {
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
        if id >= SESSION_READS {
            return self.sessions.read_is_confirmed(id - SESSION_READS);
        }
        let index = Response::Metadata {
            failure_domain: self.databases.applied,
            weight: self.raft.driver.term(),
        };
        self.with(id, |node, conn| node.finish(conn, &index));
    }

    /// Returns the time, in ms, until which reads that arrive need no request at all: see
    /// [`Driver::confirmed_until`](dq_raft::Driver::confirmed_until).
    pub fn reads_confirmed_until(&self) -> u64 {
        let behind = self.databases.applied < self.raft.driver.commit_index();
        if self.is_serving() && !behind {
            self.raft.driver.confirmed_until()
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

    /// Counts a version that a read of the program keeps and that is no longer the newest, as those of clients, until
    /// [`Input::ReadEnded`](super::Input::ReadEnded).
    pub fn hold_version(&mut self, id: ReadId, database: &Bytes, version: Version) {
        if let Some(current) = self.databases.by_name.get(database) {
            self.databases
                .readers
                .hold_old(id, database, version, &current.committed);
        }
    }

    /// Begins a statement of such a session. Returns whether it can run at once.
    pub(super) fn read_here(&mut self, conn: &mut Conn) -> bool {
        let until = self.now + PATIENCE_MS;
        let handle = conn.session.as_ref().and_then(|s| s.handle.as_ref());
        let in_transaction = handle.is_some_and(|handle| handle.txn_state() != TxnState::None);
        if in_transaction {
            return true;
        }
        if let Some(request) = &mut conn.request {
            let wait = |work| State::AwaitingIndex { work, until };
            request.state.advance(wait);
        }
        self.sessions.look_again(conn, until);
        // What an earlier statement may have waited for says nothing about this one.
        self.leadership.reads.forget(SESSION_READS + conn.id);
        self.read_arrived(SESSION_READS + conn.id);
        false
    }

    /// Refuses a statement that has waited for that in vain: another node may do better.
    pub(super) fn read_is_refused(&mut self, conn: &mut Conn) {
        self.leadership.reads.forget(SESSION_READS + conn.id);
        if matches!(conn.state(), Some(State::AwaitingIndex { .. })) {
            self.finish_refused(conn, &NOT_LEADER);
        }
    }
}
