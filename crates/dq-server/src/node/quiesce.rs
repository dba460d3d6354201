//! Quiescing before the end of a leadership or of the node, so that clients know the outcome of their writes.
//!
//! ```text
//!                       new writes ──────▶ refused: not done
//!   transfer, stop ─▶ quiesce ────────────────────────────▶ transfer to another voter
//!                       executed writes ─▶ committed,    └▶ the node stops
//!                                          answered
//! ```
//!
//! Invariants:
//!
//! - A request is refused as not done only if nothing of it has executed, or will ever be proposed.
//! - Waiting is bounded. Requests that are at work after that are answered as at any end of a leadership.
//! - A node without work goes on in the same turn.

use dq_raft::ChangeError;

use super::leader::Leader;
use super::{Node, Output};
use crate::node::requests::State;
use crate::node::session::{Conn, ConnId};

/// Time for statements at work to end, ms. Longer ones are undone.
const STATEMENT_MS: u64 = 500;

/// Time for executed writes to be committed, ms.
const COMMIT_MS: u64 = 3_000;

/// Time for which a node that stops goes on refusing requests after its last answer, ms: a client may have sent its
/// next request already, which would otherwise get no answer.
const REFUSE_MS: u64 = 50;

/// The step after the work has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Transfer leadership to this voter; 0 stands for the best one.
    Transfer(u64),
    /// Stop the node.
    Stop,
}

/// The wait for the work to end.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quiesce {
    pub(super) next: Next,
    since: u64,
    /// Time of the next check at the latest, ms.
    pub(super) until: u64,
}

impl Node {
    /// Transfers leadership to a voter, after the writes at work are committed and answered. The end is reported as
    /// that of [`dq_raft::Driver::transfer`].
    pub(super) fn transfer(&mut self, target: u64) -> Result<(), ChangeError> {
        if self.leadership.transfer.quiesce.is_some() {
            return Err(ChangeError::NotLeader);
        }
        self.raft.driver.transfer_target(target)?;
        self.begin_quiesce(Next::Transfer(target));
        Ok(())
    }

    /// Stops the node as soon as its work is done and answered, and then reports [`Output::Stopped`].
    pub(super) fn stop(&mut self) {
        if self.leadership.is_stopping() {
            return;
        }
        let transfer = self.leadership.transfer.quiesce.is_some();
        self.begin_quiesce(Next::Stop);
        if transfer {
            self.transfer_done(Err(ChangeError::TransferFailed));
        }
        let is_cut = |node: &Node, conn: &Conn| conn.request.is_some() && !node.is_awaited(conn);
        self.with_each(is_cut, |node, conn| {
            node.close_session(conn);
            node.refuse_unless_done(conn);
        });
    }

    fn begin_quiesce(&mut self, next: Next) {
        self.leadership.transfer.quiesce = Some(Quiesce {
            next,
            since: self.now,
            until: self.now,
        });
        let leader = self.leadership.leader.iter_mut();
        let heads = leader.flat_map(|leader| leader.heads.values_mut());
        let waiters: Vec<ConnId> = heads.flat_map(|head| head.lock.dismiss()).collect();
        for id in waiters {
            self.with(id, Node::refuse_unless_done);
        }
    }

    /// Returns whether a node that stops waits for this connection's request: it writes, or its answer is made.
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

    /// Ends a request that goes no further. The part of it that has executed will be proposed.
    pub(super) fn refuse_unless_done(&mut self, conn: &mut Conn) {
        if let Some(request) = &conn.request {
            self.finish_refused(conn, Node::verdict(request, u64::MAX));
        }
    }

    /// Goes on at a turn's end if the work has ended, or has taken too long.
    pub(super) fn settle_quiesce(&mut self) {
        let Some(Quiesce { next, since, .. }) = self.leadership.transfer.quiesce else {
            return;
        };
        let leader = self.leadership.leader.as_ref();
        let until = if leader.is_some_and(Leader::has_uncommitted) {
            since + COMMIT_MS
        } else if self.is_at_work(next) {
            since + STATEMENT_MS
        } else if next == Next::Stop {
            self.sessions.answered_at + REFUSE_MS
        } else {
            self.now
        };
        if until > self.now {
            self.leadership.transfer.quiesce = Some(Quiesce { next, since, until });
            return;
        }
        match next {
            Next::Transfer(target) => {
                self.leadership.transfer.quiesce = None;
                if let Err(error) = self.raft.driver.transfer(self.now, target) {
                    self.transfer_done(Err(error));
                }
                self.drive();
            }
            Next::Stop => {
                self.raft.driver.stop();
                self.drive();
                self.failed = true;
                self.out.push_back(Output::Stopped);
            }
        }
    }

    /// Returns whether a request is at work that has to end first: any before a stop, one that may write before a
    /// transfer.
    fn is_at_work(&self, next: Next) -> bool {
        let is_busy = |conn: &Conn| conn.request.is_some();
        match next {
            Next::Stop => self.sessions.iter().any(is_busy),
            Next::Transfer(_) => {
                let heads = self.leadership.heads();
                let mut holders = heads.filter_map(|head| head.lock.holder());
                holders.any(|id| self.sessions.get(id).is_some_and(is_busy))
            }
        }
    }
}
