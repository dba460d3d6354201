//! All connections together: the order in which they are served, their memory, and the counters.
//!
//! A connection is taken out of the map while it is continued, so that a function has it and the rest of the node at
//! hand. Nothing looks it up meanwhile, and what concerns all connections waits until it is back: see
//! [`Node::with`](super::Node::with).

use std::collections::{BTreeSet, VecDeque};

use dq_raft::ReadRequest;

use super::beside::LEAVE_MS;
use super::conns::Conns;
use super::measure::Measure;
use super::memory::Held;
use super::requests::{Place, State};
use super::session::{Conn, ConnId, Origin};
use crate::config::Settings;

/// The connections of a node.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    conns: Conns,
    /// Number of connections that are taken out.
    taken: usize,
    /// Connections on which a snapshot arrives.
    pub(super) receivers: BTreeSet<ConnId>,
    /// The memory of all connections together.
    pub(super) held: Held,
    /// Connections whose statement may have to be interrupted, by the time of the next check.
    leaving: BTreeSet<(u64, ConnId)>,
    /// Sessions that can go on, in the order in which they are served.
    runnable: VecDeque<ConnId>,
    /// Databases opened so far.
    pub(super) opened: u64,
    /// The time at which a client's request on a database was last answered, ms.
    pub(super) answered_at: u64,
    /// Everything that was acknowledged before this time is applied here, ms.
    pub(super) confirmed_at: Option<u64>,
    /// The time at which a client that connected as a node was last logged, ms.
    as_node_logged: Option<u64>,
    pub(super) measure: Measure,
}

/// Time in which a client that connects as a node is not logged again, ms.
const SAME_LOG_MS: u64 = 10_000;

impl Sessions {
    /// Adds a connection that was accepted.
    pub(super) fn accept(&mut self, id: ConnId, origin: Origin) {
        let conn = Conn {
            id,
            origin,
            ..Conn::default()
        };
        self.conns.insert(conn);
    }

    /// Takes a connection out, to continue it.
    pub(super) fn take(&mut self, id: ConnId) -> Option<Box<Conn>> {
        let conn = self.conns.take(id)?;
        self.taken += 1;
        Some(conn)
    }

    /// Puts a connection back, unless it is forgotten, and counts its bytes again.
    pub(super) fn put_back(&mut self, mut conn: Box<Conn>) {
        self.taken -= 1;
        if conn.forgotten {
            return self.conns.remove(conn.id);
        }
        self.recount(&mut conn);
        self.conns.put_back(conn);
    }

    /// Returns whether all connections are in the map.
    pub(super) fn are_all_here(&self) -> bool {
        self.taken == 0
    }

    pub(super) fn get(&self, id: ConnId) -> Option<&Conn> {
        self.conns.get(id)
    }

    pub(super) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.conns.get_mut(id)
    }

    pub(super) fn len(&self) -> usize {
        self.conns.len()
    }

    /// Returns the connections in the order in which they were accepted.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Conn> {
        self.conns.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Conn> {
        self.conns.iter_mut()
    }

    /// Removes what is noted about a connection that is forgotten.
    pub(super) fn forget(&mut self, conn: &mut Conn) {
        conn.forgotten = true;
        self.receivers.remove(&conn.id);
        self.held -= std::mem::take(&mut conn.counted);
        if let Some(at) = conn.leaves_at {
            self.leaving.remove(&(at, conn.id));
        }
    }

    /// Counts a connection's bytes again, after they may have changed.
    fn recount(&mut self, conn: &mut Conn) {
        let now = conn.held();
        self.held -= std::mem::replace(&mut conn.counted, now);
        self.held += now;
    }

    /// Returns the other side of a connection, for messages.
    pub(super) fn origin(&self, id: ConnId) -> Origin {
        self.get(id)
            .map_or_else(Origin::default, |conn| conn.origin)
    }

    /// Marks a session as runnable, after an event that may let it go on.
    pub(super) fn wake(&mut self, conn: &mut Conn) {
        if !std::mem::replace(&mut conn.runnable, true) {
            self.runnable.push_back(conn.id);
        }
    }

    /// As [`Sessions::wake`], after an answer, if anything is there to go on with.
    pub(super) fn wake_for_next(&mut self, conn: &mut Conn) {
        if !conn.buffer.is_empty() || conn.paused || conn.eof || conn.gone {
            self.wake(conn);
        }
    }

    /// As [`Sessions::wake`], for a session that is not being continued.
    pub(super) fn wake_by_id(&mut self, id: ConnId) {
        if let Some(conn) = self.conns.get_mut(id)
            && !std::mem::replace(&mut conn.runnable, true)
        {
            self.runnable.push_back(id);
        }
    }

    /// Lets the next job of a request run, at its session's turn.
    pub(super) fn make_ready(&mut self, conn: &mut Conn, place: Place) {
        if let Some(request) = &mut conn.request {
            request.state.advance(|work| State::Ready(work, place));
        }
        self.wake(conn);
    }

    /// Returns whether any session can go on.
    pub(super) fn has_runnable(&self) -> bool {
        !self.runnable.is_empty()
    }

    /// Returns the next session that can go on.
    pub(super) fn next_runnable(&mut self) -> Option<ConnId> {
        self.runnable.pop_front()
    }

    /// Schedules [`Node::interrupt_leavers`](super::Node::interrupt_leavers) for a connection at this time, once.
    pub(super) fn look_again(&mut self, conn: &mut Conn, at: u64) {
        if conn.leaves_at.is_none_or(|before| before > at) {
            if let Some(before) = conn.leaves_at.replace(at) {
                self.leaving.remove(&(before, conn.id));
            }
            self.leaving.insert((at, conn.id));
        }
    }

    /// Returns the next time at which a statement may have to be interrupted.
    pub(super) fn deadline(&self) -> Option<u64> {
        self.leaving.first().map(|(at, _)| *at)
    }

    /// Returns a connection that is to be looked at now.
    pub(super) fn next_leaver(&mut self, now: u64) -> Option<ConnId> {
        self.leaving.first().filter(|(at, _)| *at <= now)?;
        self.leaving.pop_first().map(|(_, id)| id)
    }

    /// Returns the number of connections whose statement may have to be interrupted.
    pub(super) fn leavers(&self) -> usize {
        self.leaving.len()
    }

    /// Lets a statement run, as the data here are new enough for it.
    pub(super) fn read_is_confirmed(&mut self, id: ConnId) {
        let request = self.get_mut(id).and_then(|conn| conn.request.as_mut());
        if let Some(request) = request
            && matches!(request.state, State::AwaitingIndex { .. })
        {
            let ready = |work| State::Ready(work, Place::EventLoop);
            request.state.advance(ready);
            self.wake_by_id(id);
        }
    }

    /// Lets an answer leave that has waited for the confirmation of the leader. The session may have another request by
    /// now.
    pub(super) fn leader_is_confirmed(&mut self, id: ConnId, read: &ReadRequest) {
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

    pub(super) fn half_closed(&mut self, now: u64, conn: &mut Conn) {
        conn.eof = true;
        if conn.request.is_some() {
            self.look_again(conn, now + LEAVE_MS);
        }
        self.wake(conn);
    }

    /// Logs that a node was refused, but not each time, as it tries again every second.
    pub(super) fn log_client_as_node(&mut self, now: u64, node: u64, peer: u64, address: &str) {
        if self.as_node_logged.is_some_and(|at| now < at + SAME_LOG_MS) {
            return;
        }
        self.as_node_logged = Some(now);
        log::warn!(
            "node {node}: node {peer} at {address:?} refused: its certificate is a client's; a node's allows serverAuth, \
             and has the name of --tls-node-name if that is set"
        );
    }

    /// Ends the request at work, and counts its answer.
    pub(super) fn count_answer(&mut self, settings: &Settings, conn: &mut Conn) {
        let source = conn.request.take().and_then(|request| request.source);
        let slow_ms = settings.slow_statement_ms;
        self.measure.answered(slow_ms, conn, source);
    }

    /// Ends an answered request, so that the session can go on to the next.
    pub(super) fn finish_request(&mut self, settings: &Settings, conn: &mut Conn) {
        self.count_answer(settings, conn);
        self.wake_for_next(conn);
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::node::session::Stage;

    fn sessions(ids: &[ConnId]) -> Sessions {
        let mut sessions = Sessions::default();
        for id in ids {
            sessions.accept(*id, Origin::default());
        }
        sessions
    }

    #[test]
    fn a_session_is_in_the_run_queue_once() {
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
    fn only_the_earliest_check_of_a_statement_is_kept() {
        let mut sessions = sessions(&[1, 2]);
        for (id, at) in [(1, 70), (1, 50), (1, 60), (2, 55)] {
            let mut conn = sessions.take(id).expect("it was accepted");
            sessions.look_again(&mut conn, at);
            sessions.put_back(conn);
        }
        assert_eq!(sessions.deadline(), Some(50));
        assert_eq!(sessions.next_leaver(49), None);
        assert_eq!(sessions.next_leaver(60), Some(1));
        assert_eq!(sessions.next_leaver(60), Some(2));
        assert_eq!(sessions.leavers(), 0);
    }

    #[test]
    fn the_sums_follow_what_connections_hold() {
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
}
