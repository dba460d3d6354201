//! The node's leadership, if it leads: its beginning and its end.

use bytes::Bytes;

use super::head::Head;
use super::leader::Leader;
use super::quiesce::Next;
use super::reads::Reads;
use super::requests::{Question, State};
use super::session::{Conn, ConnId};
use super::transfer::{SUCCESSOR_MS, Transfer};
use super::{Node, earliest};
use crate::config::Settings;

/// All about this node's leadership.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    /// All that exists only while this node leads.
    pub(super) leader: Option<Leader>,
    pub(super) transfer: Transfer,
    /// Reads that belong to no session.
    pub(super) reads: Reads,
}

impl Leadership {
    /// Returns the bytes of pages that have executed and are not applied.
    pub(super) fn uncommitted_bytes(&self) -> usize {
        let leader = self.leader.as_ref();
        leader.map_or(0, |leader| leader.pipeline.bytes())
    }

    /// Returns the state of a leader that serves clients.
    pub(super) fn serving(&self) -> Option<&Leader> {
        self.leader.as_ref().filter(|leader| leader.serving)
    }

    /// Returns the head of a database that a session may write.
    pub(super) fn head(&mut self, name: &Bytes) -> Option<&mut Head> {
        self.leader.as_mut()?.heads.get_mut(name)
    }

    /// Returns the head of the database that a connection has open.
    pub(super) fn head_of(&mut self, conn: &Conn) -> Option<&mut Head> {
        self.head(&conn.session.as_ref()?.database)
    }

    /// Returns all heads.
    pub(super) fn heads(&self) -> impl Iterator<Item = &Head> {
        self.leader.iter().flat_map(|leader| leader.heads.values())
    }

    pub(super) fn holds_write_lock(&self, id: ConnId, name: &Bytes) -> bool {
        self.lock_holder(name) == Some(id)
    }

    /// Returns the connection that holds the write lock of a database.
    pub(super) fn lock_holder(&self, name: &[u8]) -> Option<ConnId> {
        self.leader.as_ref()?.heads.get(name)?.lock.holder()
    }

    /// Notes that the first writer of a database waits for room.
    pub(super) fn note_backpressure(&mut self, name: Bytes) {
        if let Some(leader) = &mut self.leader {
            leader.backpressured.insert(name);
        }
    }

    /// Returns the next time at which a writer, a read, a transfer or a client that asks for the leader has waited long
    /// enough.
    pub(super) fn deadline(&self, settings: &Settings) -> Option<u64> {
        let (leader, transfer) = (self.leader.as_ref(), &self.transfer);
        earliest([
            leader.and_then(|leader| leader.deadline(settings)),
            self.reads.deadline(),
            transfer.successor_by,
            transfer.asking_until,
            transfer.quiesce.map(|quiesce| quiesce.until),
        ])
    }

    /// Returns whether the node refuses new requests because it stops.
    pub(super) fn is_stopping(&self) -> bool {
        self.transfer
            .quiesce
            .is_some_and(|quiesce| quiesce.next == Next::Stop)
    }

    /// Returns whether a transfer waits for the work to end.
    pub(super) fn is_about_to_transfer(&self) -> bool {
        self.transfer.quiesce.is_some() && !self.is_stopping()
    }
}

impl Node {
    /// Returns whether this node leads and serves clients.
    pub fn is_serving(&self) -> bool {
        self.leadership.serving().is_some()
    }

    /// Serves clients once everything up to the first entry of this term is applied. Head is the committed version
    /// already, since the last leadership ended.
    pub(super) fn begin_serving(&mut self) {
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        if leader.serving || self.databases.applied < leader.first_index {
            return;
        }
        leader.serving = true;
        let waiting = std::mem::take(&mut leader.awaiting_start);
        self.raft.correct_address(self.now, &self.settings);
        for id in waiting {
            self.sessions.wake_by_id(id);
        }
    }

    /// Ends the leadership in a single step: drops its state and uncommitted versions, and answers open requests.
    pub(super) fn end_leadership(&mut self) {
        if self.leadership.leader.is_none() {
            return;
        }
        // These answers wait for nothing but their sessions' turn.
        let is_held = |conn: &Conn| matches!(conn.state(), Some(State::AwaitingCommit { .. }));
        self.with_each(|_, conn| conn.runnable && is_held(conn), Node::serve);
        let Some(leader) = self.leadership.leader.take() else {
            return;
        };
        self.leadership.reads.forget_nodes();
        log::info!("node {}: leadership ended", self.settings.id);
        if self.leadership.is_about_to_transfer() {
            // Another node leads, as the transfer intended.
            self.leadership.transfer.quiesce = None;
            self.leadership.transfer.successor_by = Some(self.now + SUCCESSOR_MS);
        }
        let mut answers = Vec::new();
        for conn in self.sessions.iter_mut() {
            let proposed = conn
                .session
                .as_ref()
                .and_then(|session| leader.heads.get(&session.database))
                .map_or(0, |head| head.proposed);
            let reads_on = conn.is_read_only();
            if !reads_on && let Some(session) = conn.session.take() {
                session.interrupt.end();
                self.databases.left(conn.id, &session.database);
            }
            if let Some(request) = &conn.request
                && !matches!(
                    request.state,
                    State::AwaitingRaft(Question::Membership(_) | Question::Leader { .. })
                )
                && !(reads_on && request.state.is_sql())
            {
                answers.push((conn.id, Node::verdict(request, proposed)));
            }
        }
        self.databases.end_leadership(leader);
        answers.sort_unstable_by_key(|(id, _)| *id);
        for (id, why) in answers {
            self.with(id, |node, conn| node.finish_refused(conn, why));
        }
    }
}
