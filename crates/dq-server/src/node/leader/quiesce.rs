//! Draining in-flight work before a leadership transfer or a stop, so that clients learn the outcome of their writes.

use dq_raft::ChangeError;

use super::Leader;
use crate::node::request::State;
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Output, Replica};

/// How long running statements get to finish. Slower ones are rolled back.
const STATEMENT_MS: u64 = 500;

/// How long executed writes get to commit.
const COMMIT_MS: u64 = 3_000;

/// How long a stopping node keeps rejecting requests after its last response. A client may already have sent its next
/// request, which would otherwise get no response.
const REFUSE_MS: u64 = 50;

/// What happens once in-flight work has drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterQuiesce {
    /// Transfer leadership to this voter, or to the best one if the id is 0.
    Transfer(u64),
    /// Stop the node.
    Stop,
}

/// An ongoing wait for in-flight work to drain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Quiesce {
    pub(crate) next: AfterQuiesce,
    since: u64,
    /// The latest time for the next check, in milliseconds.
    pub(crate) until: u64,
}

impl Replica {
    /// Transfers leadership to a voter once the writes in flight are committed and acknowledged. Completion is reported
    /// as for [`dq_raft::Driver::transfer`].
    pub(crate) fn transfer(&mut self, target: u64) -> Result<(), ChangeError> {
        if self.leadership.transfer.quiesce.is_some() {
            return Err(ChangeError::NotLeader);
        }
        self.raft.driver.transfer_target(target)?;
        self.begin_quiesce(AfterQuiesce::Transfer(target));
        Ok(())
    }

    /// Stops the node once the requests in flight are complete, then emits [`Output::Stopped`].
    pub(crate) fn stop(&mut self) {
        if self.leadership.is_stopping() {
            return;
        }
        let transfer = self.leadership.transfer.quiesce.is_some();
        self.begin_quiesce(AfterQuiesce::Stop);
        if transfer {
            self.transfer_done(Err(ChangeError::TransferFailed));
        }
        let is_cut = |node: &Replica, conn: &Conn| conn.request.is_some() && !node.is_awaited(conn);
        self.with_each(is_cut, |node, conn| {
            node.close_session(conn);
            node.refuse_unless_done(conn);
        });
    }

    fn begin_quiesce(&mut self, next: AfterQuiesce) {
        self.leadership.transfer.quiesce = Some(Quiesce {
            next,
            since: self.now,
            until: self.now,
        });
        let leader = self.leadership.leader.iter_mut();
        let heads = leader.flat_map(|leader| leader.heads.values_mut());
        let waiters: Vec<ConnId> = heads.flat_map(|head| head.lock.drain_waiters()).collect();
        for id in waiters {
            self.with(id, Replica::refuse_unless_done);
        }
    }

    /// Returns whether a stopping node should wait for this connection's request, because it is writing or already has
    /// its response.
    fn is_awaited(&self, conn: &Conn) -> bool {
        match conn.state() {
            Some(State::AwaitingCommit { then, .. }) => then.is_none(),
            Some(State::AwaitingRaft(_)) => true,
            Some(State::Ready(..) | State::Running | State::AwaitingLock(_)) => {
                let name = conn.session.as_ref().map(|session| &session.database);
                name.is_some_and(|name| self.leadership.holds_write_lock(conn.id, name))
            }
            Some(
                State::AwaitingLeader(_)
                | State::AwaitingChange(..)
                | State::AwaitingIndex { .. }
                | State::Sending(_),
            )
            | None => false,
        }
    }

    /// Aborts a request. Any part of it that has already executed will still be proposed.
    pub(crate) fn refuse_unless_done(&mut self, conn: &mut Conn) {
        if let Some(request) = &conn.request {
            self.finish_refused(conn, Replica::abort_error(request, u64::MAX));
        }
    }

    /// Proceeds with the transfer or stop once the work has drained or timed out. Called at the end of a loop
    /// iteration.
    pub(crate) fn poll_quiesce(&mut self) {
        let Some(Quiesce { next, since, .. }) = self.leadership.transfer.quiesce else {
            return;
        };
        let leader = self.leadership.leader.as_ref();
        let until = if leader.is_some_and(Leader::has_uncommitted) {
            since + COMMIT_MS
        } else if self.has_work_in_flight(next) {
            since + STATEMENT_MS
        } else if next == AfterQuiesce::Stop {
            self.sessions.last_response_at + REFUSE_MS
        } else {
            self.now
        };
        if until > self.now {
            self.leadership.transfer.quiesce = Some(Quiesce { next, since, until });
            return;
        }
        match next {
            AfterQuiesce::Transfer(target) => {
                self.leadership.transfer.quiesce = None;
                if let Err(error) = self.raft.driver.transfer(self.now, target) {
                    self.transfer_done(Err(error));
                }
                self.drive();
            }
            AfterQuiesce::Stop => {
                self.raft.driver.stop();
                self.drive();
                self.failed = true;
                self.out.push_back(Output::Stopped);
            }
        }
    }

    /// Returns whether a request still has to finish. A stop waits for all requests, a transfer only for those that may
    /// write.
    fn has_work_in_flight(&self, next: AfterQuiesce) -> bool {
        let is_busy = |conn: &Conn| conn.request.is_some();
        match next {
            AfterQuiesce::Stop => self.sessions.iter().any(is_busy),
            AfterQuiesce::Transfer(_) => {
                let heads = self.leadership.heads();
                let mut holders = heads.filter_map(|head| head.lock.holder());
                holders.any(|id| self.sessions.get(id).is_some_and(is_busy))
            }
        }
    }
}
