//! The set of all connections: their run queue, memory totals and statistics.
//!
//! A connection is checked out of the table while it is served, so that a function can borrow both it and the rest of
//! the node mutably. Nothing looks it up meanwhile, and work that involves all connections is left to the top
//! level. See [`Replica::with`](super::Replica::with).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dq_raft::ReadRequest;

use super::request::access::{Access, RefusalLog};
use super::request::interrupt::DISCONNECT_GRACE_MS;
use super::request::pages::PageWait;
use super::request::{Executor, State};
use crate::config::Settings;
use connection::{Conn, ConnId, Origin};
use memory::MemoryUse;
use stats::Stats;

pub(crate) mod activity;
pub mod connection;
pub(crate) mod memory;
pub(crate) mod stats;
#[cfg(feature = "test-util")]
mod usage;

/// The connections of a node.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    conns: ConnTable,
    /// The number of connections that are checked out.
    taken: usize,
    /// Connections that are receiving a snapshot.
    pub(crate) receivers: BTreeSet<ConnId>,
    /// The memory of all connections together.
    pub(crate) held: MemoryUse,
    /// Scheduled checks for whether to interrupt a connection's statement, ordered by time.
    interrupt_checks: BTreeSet<(u64, ConnId)>,
    /// The run queue.
    runnable: VecDeque<ConnId>,
    /// The number of sessions opened so far.
    pub(crate) opened: u64,
    /// When a response to an SQL request was last sent, in milliseconds.
    pub(crate) last_response_at: u64,
    /// Every write acknowledged before this time (in milliseconds) is applied here.
    pub(crate) confirmed_at: Option<u64>,
    /// When a peer with a client certificate was last logged, in milliseconds.
    as_node_logged: Option<u64>,
    pub(crate) refusals: RefusalLog,
    pub(crate) stats: Stats,
}

/// The minimum interval between log messages about peers with a client certificate.
const LOG_INTERVAL_MS: u64 = 10_000;

impl Sessions {
    /// Adds a connection that was accepted.
    pub(crate) fn accept(&mut self, id: ConnId, origin: Origin) {
        self.accept_with(id, origin, Access::default());
    }

    /// Adds a connection that has presented a certificate.
    pub(crate) fn accept_with(&mut self, id: ConnId, origin: Origin, access: Access) {
        let conn = Conn {
            id,
            origin,
            access,
            ..Conn::default()
        };
        self.conns.insert(conn);
    }

    /// Checks a connection out in order to serve it.
    pub(crate) fn take(&mut self, id: ConnId) -> Option<Box<Conn>> {
        let conn = self.conns.take(id)?;
        self.taken += 1;
        Some(conn)
    }

    /// Checks a connection back in and updates the memory totals, or removes it if it has been closed.
    pub(crate) fn put_back(&mut self, mut conn: Box<Conn>) {
        self.taken -= 1;
        if conn.forgotten {
            return self.conns.remove(conn.id);
        }
        self.recount(&mut conn);
        self.conns.put_back(conn);
    }

    /// Returns whether no connection is checked out.
    pub(crate) fn none_checked_out(&self) -> bool {
        self.taken == 0
    }

    pub(crate) fn get(&self, id: ConnId) -> Option<&Conn> {
        self.conns.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.conns.get_mut(id)
    }

    pub(crate) fn len(&self) -> usize {
        self.conns.len()
    }

    /// Returns the connections in the order in which they were accepted.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Conn> {
        self.conns.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Conn> {
        self.conns.iter_mut()
    }

    /// Removes all bookkeeping for a closed connection.
    pub(crate) fn forget(&mut self, conn: &mut Conn) {
        conn.forgotten = true;
        self.receivers.remove(&conn.id);
        self.held -= std::mem::take(&mut conn.counted);
        if let Some(at) = conn.leaves_at {
            self.interrupt_checks.remove(&(at, conn.id));
        }
    }

    /// Updates the memory totals with a connection's current use.
    fn recount(&mut self, conn: &mut Conn) {
        let now = conn.held();
        self.held -= std::mem::replace(&mut conn.counted, now);
        self.held += now;
    }

    /// Returns the remote end of a connection, for log messages.
    pub(crate) fn origin(&self, id: ConnId) -> Origin {
        self.get(id)
            .map_or_else(Origin::default, |conn| conn.origin)
    }

    /// Marks a session as runnable after an event that may have unblocked it.
    pub(crate) fn wake(&mut self, conn: &mut Conn) {
        if !std::mem::replace(&mut conn.runnable, true) {
            self.runnable.push_back(conn.id);
        }
    }

    /// Wakes a session after a response, but only if it has something else to process.
    pub(crate) fn wake_for_next(&mut self, conn: &mut Conn) {
        if !conn.buffer.is_empty() || conn.paused || conn.eof || conn.gone {
            self.wake(conn);
        }
    }

    /// Like [`Sessions::wake`], for a session that is not checked out.
    pub(crate) fn wake_by_id(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.get_mut(id)
            && !std::mem::replace(&mut conn.runnable, true)
        {
            self.runnable.push_back(id);
        }
    }

    /// Schedules a request's next job.
    pub(crate) fn make_ready(&mut self, conn: &mut Conn, executor: Executor) {
        if let Some(request) = &mut conn.request {
            request.state.advance(|work| State::Ready(work, executor));
        }
        self.wake(conn);
    }

    /// Returns whether any session is runnable.
    pub(crate) fn has_runnable(&self) -> bool {
        !self.runnable.is_empty()
    }

    /// Pops the next session from the run queue.
    pub(crate) fn next_runnable(&mut self) -> Option<ConnId> {
        self.runnable.pop_front()
    }

    /// Schedules an interrupt check for a connection, unless an earlier one is already scheduled.
    pub(crate) fn schedule_check(&mut self, conn: &mut Conn, at: u64) {
        if conn.leaves_at.is_none_or(|before| before > at) {
            if let Some(before) = conn.leaves_at.replace(at) {
                self.interrupt_checks.remove(&(before, conn.id));
            }
            self.interrupt_checks.insert((at, conn.id));
        }
    }

    /// Returns the time of the next interrupt check.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.interrupt_checks.first().map(|(at, _)| *at)
    }

    /// Pops a connection whose interrupt check is due.
    pub(crate) fn pop_due_check(&mut self, now: u64) -> Option<ConnId> {
        self.interrupt_checks.first().filter(|(at, _)| *at <= now)?;
        self.interrupt_checks.pop_first().map(|(_, id)| id)
    }

    /// Schedules a statement now that the local data is confirmed to be recent enough.
    pub(crate) fn read_is_confirmed(&mut self, id: ConnId) {
        let request = self.get_mut(id).and_then(|conn| conn.request.as_mut());
        match request.map(|request| &mut request.state) {
            Some(state @ State::AwaitingIndex { .. }) => {
                state.advance(|work| State::Ready(work, Executor::EventLoop));
            }
            Some(State::Pages(PageWait::Index { is_ready, .. })) => *is_ready = true,
            _ => return,
        }
        self.wake_by_id(id);
    }

    /// Releases a response that was waiting for the leader to be confirmed, unless the session has moved on to another
    /// request.
    pub(crate) fn leader_is_confirmed(&mut self, id: ConnId, read: &ReadRequest) {
        let conn = self.get_mut(id);
        let waits = |conn: &&mut Conn| {
            let request = conn.request.as_ref();
            request.is_some_and(|request| request.ticket.as_ref() == Some(read))
        };
        if let Some(conn) = conn.filter(waits) {
            conn.leader_is_confirmed();
            self.wake_by_id(id);
        }
    }

    pub(crate) fn half_closed(&mut self, now: u64, conn: &mut Conn) {
        conn.eof = true;
        if conn.request.is_some() {
            self.schedule_check(conn, now + DISCONNECT_GRACE_MS);
        }
        self.wake(conn);
    }

    /// Logs that a peer was rejected. Rate-limited, because the peer retries every second.
    pub(crate) fn log_client_as_node(&mut self, now: u64, node: u64, peer: u64, address: &str) {
        if self
            .as_node_logged
            .is_some_and(|at| now < at + LOG_INTERVAL_MS)
        {
            return;
        }
        self.as_node_logged = Some(now);
        log::warn!(
            "node {node}: node {peer} at {address:?} rejected: it presented a client certificate. Node certificates \
             need the serverAuth usage and, if --tls-node-name is set, that DNS name"
        );
    }

    /// Removes the request in flight and records its latency.
    pub(crate) fn record_completion(&mut self, settings: &Settings, conn: &mut Conn) {
        let source = conn.request.take().and_then(|request| request.source);
        if let Some(session) = &mut conn.session {
            session.transaction.end_request();
        }
        let slow_ms = settings.slow_statement_ms;
        self.stats.record_response(slow_ms, conn, source);
    }

    /// Completes a request, so that the session can move on to the next.
    pub(crate) fn finish_request(&mut self, settings: &Settings, conn: &mut Conn) {
        self.record_completion(settings, conn);
        self.wake_for_next(conn);
    }
}

/// A slab of connections, indexed by id. Some may be checked out.
///
/// Serving one request checks its connection out and back in four times. Each connection therefore keeps its slot, and
/// the last slot used is cached, so that the tree is searched only once.
#[derive(Debug, Default)]
struct ConnTable {
    slot_of: BTreeMap<ConnId, usize>,
    /// `None` if the slot is free or its connection is checked out.
    slots: Vec<Option<Box<Conn>>>,
    free: Vec<usize>,
    /// The connection that was checked out last, and its slot.
    last: Option<(ConnId, usize)>,
}

impl ConnTable {
    fn insert(&mut self, conn: Conn) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slot_of.insert(conn.id, slot);
        self.slots[slot] = Some(Box::new(conn));
    }

    fn slot(&self, id: ConnId) -> Option<usize> {
        match self.last {
            Some((last, slot)) if last == id => Some(slot),
            _ => self.slot_of.get(&id).copied(),
        }
    }

    /// Checks a connection out. The caller must put it back or remove it.
    fn take(&mut self, id: ConnId) -> Option<Box<Conn>> {
        let slot = self.slot(id)?;
        self.last = Some((id, slot));
        let conn = self.slots[slot].take();
        debug_assert!(conn.is_some(), "connection {id} is already checked out");
        conn
    }

    fn put_back(&mut self, conn: Box<Conn>) {
        if let Some(slot) = self.slot(conn.id) {
            self.slots[slot] = Some(conn);
        }
    }

    /// Frees the slot of a checked-out connection.
    fn remove(&mut self, id: ConnId) {
        self.free.extend(self.slot_of.remove(&id));
        self.last = None;
    }

    fn get(&self, id: ConnId) -> Option<&Conn> {
        self.slots[self.slot(id)?].as_deref()
    }

    fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        let slot = self.slot(id)?;
        self.slots[slot].as_deref_mut()
    }

    fn len(&self) -> usize {
        self.slot_of.len()
    }

    /// Iterates over the connections that are not checked out, in id order.
    fn iter(&self) -> impl Iterator<Item = &Conn> {
        let slots = self.slot_of.values();
        slots.filter_map(|slot| self.slots[*slot].as_deref())
    }

    /// Like [`ConnTable::iter`], but in no particular order.
    fn iter_mut(&mut self) -> impl Iterator<Item = &mut Conn> {
        self.slots.iter_mut().filter_map(Option::as_deref_mut)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::node::sessions::connection::Stage;

    fn sessions(ids: &[ConnId]) -> Sessions {
        let mut sessions = Sessions::default();
        for id in ids {
            sessions.accept(*id, Origin::default());
        }
        sessions
    }

    #[test]
    fn run_queue_holds_a_session_once() {
        let mut sessions = sessions(&[1, 2]);
        let mut taken = sessions.take(2).expect("it was accepted");
        sessions.wake(&mut taken);
        sessions.put_back(taken);
        for id in [1, 2, 3] {
            sessions.wake_by_id(id);
        }
        assert_eq!(sessions.runnable, [2, 1]);
    }

    #[test]
    fn interrupt_check_keeps_earliest_time() {
        let mut sessions = sessions(&[1, 2]);
        for (id, at) in [(1, 70), (1, 50), (1, 60), (2, 55)] {
            let mut conn = sessions.take(id).expect("it was accepted");
            sessions.schedule_check(&mut conn, at);
            sessions.put_back(conn);
        }
        assert_eq!(sessions.deadline(), Some(50));
        assert_eq!(sessions.pop_due_check(49), None);
        assert_eq!(sessions.pop_due_check(60), Some(1));
        assert_eq!(sessions.pop_due_check(60), Some(2));
        assert!(sessions.interrupt_checks.is_empty());
    }

    #[test]
    fn memory_totals_track_connections() {
        let mut sessions = sessions(&[1, 2]);
        for (id, size) in [(1, 300), (2, 50), (1, 200)] {
            let mut conn = sessions.take(id).expect("it was accepted");
            conn.stage = Stage::Client { legacy: false };
            conn.buffer = BytesMut::zeroed(size);
            sessions.put_back(conn);
        }
        assert_eq!(sessions.held.requests, 250);
        let largest = sessions.too_large(0, |held| held.requests);
        assert_eq!(largest, Some(1));
        assert_eq!(sessions.too_large(50, |held| held.requests), None);

        let mut conn = sessions.take(1).expect("it was accepted");
        sessions.forget(&mut conn);
        sessions.put_back(conn);
        assert_eq!((sessions.held.requests, sessions.len()), (50, 1));
    }

    #[test]
    fn stale_id_misses_reused_slot() {
        let conn = |id| Conn {
            id,
            ..Conn::default()
        };
        let mut conns = ConnTable::default();
        conns.insert(conn(1));
        conns.insert(conn(2));
        let (outer, inner) = (conns.take(2), conns.take(1));
        assert!(inner.is_some() && conns.get(2).is_none());
        conns.remove(1);
        conns.insert(conn(3));
        conns.put_back(outer.expect("it was there"));
        assert!(conns.get(1).is_none() && conns.take(1).is_none());
        let ids: Vec<ConnId> = conns.iter().map(|conn| conn.id).collect();
        assert_eq!((ids, conns.len(), conns.slots.len()), (vec![2, 3], 2, 2));
    }
}
