//! Winning and losing leadership: when a newly elected leader starts serving, and what happens to requests when it
//! steps down.
//!
//! The election itself is in `driver/election.rs` of `dq-raft`, which reports the result as an effect.

use bytes::Bytes;

use super::Leader;
use super::head::Head;
use super::transfer::{AfterQuiesce, SUCCESSOR_MS, Transfer};
use crate::config::Settings;
use crate::node::request::pages::PageWait;
use crate::node::request::read_confirmation::PendingReads;
use crate::node::request::standing::Restart;
use crate::node::request::{RaftRequest, State};
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Replica, earliest};

/// Leadership state, including the parts that outlive a term.
#[derive(Debug, Default)]
pub(crate) struct Leadership {
    /// Present only while this node is the leader.
    pub(crate) leader: Option<Leader>,
    pub(crate) transfer: Transfer,
    /// Reads that are waiting for confirmation before they run.
    pub(crate) reads: PendingReads,
    /// Connections whose dump is waiting for a commit in flight.
    pub(crate) dumps: Vec<ConnId>,
}

impl Leadership {
    /// Returns the size of the pages that were written but not yet applied, in bytes.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        let leader = self.leader.as_ref();
        leader.map_or(0, |leader| leader.pipeline.bytes())
    }

    /// Returns the leader state if this node is serving clients.
    pub(crate) fn serving(&self) -> Option<&Leader> {
        self.leader.as_ref().filter(|leader| leader.serving)
    }

    /// Returns the head of a database that a session may write.
    pub(crate) fn head(&mut self, name: &Bytes) -> Option<&mut Head> {
        self.leader.as_mut()?.heads.get_mut(name)
    }

    /// Returns the head of the database that a connection has open.
    pub(crate) fn head_of(&mut self, conn: &Conn) -> Option<&mut Head> {
        self.head(&conn.session.as_ref()?.database)
    }

    /// Returns all heads.
    pub(crate) fn heads(&self) -> impl Iterator<Item = &Head> {
        self.leader.iter().flat_map(|leader| leader.heads.values())
    }

    pub(crate) fn holds_write_lock(&self, id: ConnId, name: &Bytes) -> bool {
        self.lock_holder(name) == Some(id)
    }

    /// Returns the connection that holds the write lock of a database.
    pub(crate) fn lock_holder(&self, name: &[u8]) -> Option<ConnId> {
        self.leader.as_ref()?.heads.get(name)?.lock.holder()
    }

    /// Records that a database's first writer is held back by backpressure.
    pub(crate) fn record_backpressure(&mut self, name: Bytes) {
        if let Some(leader) = &mut self.leader {
            leader.backpressured.insert(name);
        }
    }

    /// Returns the next deadline of a writer, a read, a transfer or a deferred LEADER request.
    pub(crate) fn deadline(&self, settings: &Settings) -> Option<u64> {
        let (leader, transfer) = (self.leader.as_ref(), &self.transfer);
        earliest([
            leader.and_then(|leader| leader.deadline(settings)),
            self.reads.deadline(),
            transfer.successor_by,
            transfer.deferred_until,
            transfer.quiesce.map(|quiesce| quiesce.until),
        ])
    }

    /// Returns whether the node is stopping, and therefore rejects new requests.
    pub(crate) fn is_stopping(&self) -> bool {
        self.transfer
            .quiesce
            .is_some_and(|quiesce| quiesce.next == AfterQuiesce::Stop)
    }

    /// Returns whether a transfer is waiting for in-flight work to drain.
    pub(crate) fn is_about_to_transfer(&self) -> bool {
        self.transfer.quiesce.is_some() && !self.is_stopping()
    }
}

impl Replica {
    /// Returns whether this node leads and serves clients.
    pub fn is_serving(&self) -> bool {
        self.leadership.serving().is_some()
    }

    /// Starts serving clients once the first entry of this term is applied. Uncommitted versions were already discarded
    /// when the previous leadership ended.
    pub(crate) fn begin_serving(&mut self) {
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        if leader.serving || self.databases.applied < leader.first_index {
            return;
        }
        self.raft.restart = Restart::Confirmed;
        leader.serving = true;
        leader.serving_since = self.now;
        let unanswered = self.databases.unanswered.take_previous();
        // Before a transfer, the former leader has answered everything.
        if self.leadership.transfer.offered_term != self.raft.driver.term() {
            leader.unanswered = unanswered;
        }
        let waiting = std::mem::take(&mut leader.awaiting_start);
        self.raft.correct_address(self.now, &self.settings);
        self.record_databases_of_c();
        for id in waiting {
            self.sessions.wake_by_id(id);
        }
    }

    /// Steps down atomically: drops the leader state and uncommitted versions, and fails the requests in flight.
    pub(crate) fn end_leadership(&mut self) {
        if self.leadership.leader.is_none() {
            return;
        }
        // These responses are ready, and only waiting for their sessions to be scheduled.
        let is_held = |conn: &Conn| matches!(conn.state(), Some(State::AwaitingCommit { .. }));
        self.with_each(
            |_, conn| conn.runnable && is_held(conn),
            Replica::try_respond,
        );
        let Some(leader) = self.leadership.leader.take() else {
            return;
        };
        self.leadership.reads.forget_nodes();
        if self.leadership.is_about_to_transfer() {
            // Another node has taken over, which is what the transfer wanted.
            self.leadership.transfer.quiesce = None;
            self.leadership.transfer.successor_by = Some(self.now + SUCCESSOR_MS);
        }
        let mut responses = Vec::new();
        for conn in self.sessions.iter_mut() {
            let proposed = conn
                .session
                .as_ref()
                .and_then(|session| leader.heads.get(&session.database))
                .map_or(0, |head| head.proposed);
            let reads_on = conn.is_read_only();
            if !reads_on && let Some(session) = conn.end_session() {
                session.interrupt.end();
                self.databases.left(conn.id, &session.database);
            }
            if let Some(request) = &conn.request
                && !matches!(
                    request.state,
                    State::AwaitingRaft(RaftRequest::Membership(_) | RaftRequest::Leader { .. })
                )
                && !(reads_on && request.state.is_sql())
                && !(reads_on && matches!(request.state, State::Pages(PageWait::Read { .. })))
            {
                responses.push((conn.id, Replica::abort_error(request, proposed)));
            }
        }
        self.databases.end_leadership(leader);
        responses.sort_unstable_by_key(|(id, _)| *id);
        for (id, why) in responses {
            self.with(id, |node, conn| node.finish_refused(conn, why));
        }
    }
}
