//! Leadership transfer and graceful stop, and the responses to LEADER during a transfer or an election.
//!
//! Both first drain the work in flight (*quiesce*), so that clients learn the outcome of their writes:
//!
//! ```text
//!                       new writes ──────▶ rejected: not executed
//!   transfer, stop ─▶ quiesce ────────────────────────────▶ transfer to another voter
//!                       executed writes ─▶ committed,    └▶ the node stops
//!                                          acknowledged
//! ```
//!
//! Invariants:
//!
//! - A request is only rejected as not executed if no part of it has executed or will ever be proposed.
//! - The wait is bounded. Requests still in flight after that fail as they do on any loss of leadership.
//! - The open transactions of page clients count as work in flight. Those that take too long resume on another node.
//! - A stop waits for go-dqlite's transactions too, whose next statements would otherwise commit on another connection.
//! - An idle node proceeds within the same loop iteration.
//!
//! A follower that has just lost its leader holds LEADER requests for up to 750 ms. If it named the dead leader, or none,
//! go-dqlite would back off for up to a second.

use std::collections::BTreeSet;

use dq_raft::ChangeError;
use dq_wire::Role;
use dq_wire::response::Response;

use super::Leader;
use crate::node::request::{RaftRequest, Request, State};
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Leadership, Output, Replica};

/// How long a node keeps reporting the leader after it stops being a voter.
pub(crate) const VOTER_MS: u64 = 3_000;

/// How long a leadership transfer waits to hear from the new leader.
pub(crate) const SUCCESSOR_MS: u64 = 3_000;

/// How long LEADER is deferred during a transfer. A transfer takes only a few round trips, whereas a client that is
/// told there is no leader retries much later.
const LEADER_REQUEST_WAIT_MS: u64 = 250;

/// How long LEADER is deferred after the leader has failed: enough for its lease to expire, and for an election.
const ELECTION_WAIT_MS: u64 = 750;

/// The state of a leadership transfer, and the clients that ask for the leader meanwhile.
#[derive(Debug, Default)]
pub(crate) struct Transfer {
    /// Set while a transfer or stop waits for in-flight writes to drain. No new write starts.
    pub(crate) quiesce: Option<Quiesce>,
    /// The host application is waiting for the transfer to finish.
    pub(crate) reply_due: bool,
    /// Leadership has been transferred, and the reply is due by this time.
    pub(crate) successor_by: Option<u64>,
    /// Sessions with a deferred LEADER request.
    pub(crate) deferred: BTreeSet<ConnId>,
    /// The deadline for responding to them.
    pub(crate) deferred_until: Option<u64>,
    /// The last term that a leader has asked this node to start.
    pub(crate) offered_term: u64,
    /// The leader that this node knew when it stopped, or 0.
    pub(crate) last_leader: u64,
    /// This node reports the leader until this time, which is `u64::MAX` while it is a voter.
    votes_until: u64,
}

impl Leadership {
    pub(crate) fn defer_leader_request(&mut self, until: u64, conn: &mut Conn, legacy: bool) {
        let state = State::AwaitingRaft(RaftRequest::Leader { legacy });
        conn.request = Some(Request::new(state, 0));
        let transfer = &mut self.transfer;
        transfer.deferred.insert(conn.id);
        transfer.deferred_until.get_or_insert(until);
    }
}

impl Replica {
    /// Returns whether this node has just transferred leadership, or is about to.
    pub(crate) fn is_transferring(&self) -> bool {
        let transferring =
            self.raft.driver.transferring() || self.leadership.is_about_to_transfer();
        transferring || self.leadership.transfer.successor_by.is_some()
    }

    /// Returns how long a LEADER request may wait, in ms, if a new leader is about to be known.
    pub(crate) fn leader_request_wait(&self, legacy: bool) -> Option<u64> {
        if self.is_transferring() && self.known_leader(legacy).is_none() {
            return Some(LEADER_REQUEST_WAIT_MS);
        }
        let is_electing = self.raft.driver.expects_new_leader(self.now);
        (is_electing && !self.leadership.is_stopping()).then_some(ELECTION_WAIT_MS)
    }

    /// Responds to deferred LEADER requests once the new leader is known or their deadline has passed.
    pub(crate) fn respond_to_deferred_leader_requests(&mut self) {
        let Some(until) = self.leadership.transfer.deferred_until else {
            return;
        };
        if self.leader_request_wait(false).is_some() && self.now < until {
            return;
        }
        self.leadership.transfer.deferred_until = None;
        for id in std::mem::take(&mut self.leadership.transfer.deferred) {
            self.with(id, |node, conn| {
                if let Some(State::AwaitingRaft(RaftRequest::Leader { legacy })) = conn.state() {
                    node.send_leader(conn, *legacy);
                    node.sessions.finish_request(&node.settings, conn);
                }
            });
        }
    }

    pub(crate) fn send_leader(&mut self, conn: &mut Conn, legacy: bool) {
        let (leader, address) = self.known_leader(legacy).unwrap_or_default();
        let address = address.as_bytes();
        let response = if legacy {
            Response::ServerLegacy { address }
        } else {
            Response::Server {
                id: leader,
                address,
            }
        };
        self.respond(conn, &response);
    }

    /// Returns the leader to report for LEADER. There is none while leadership is being transferred.
    ///
    /// In C dqlite only voters report one. With automatic roles, so does a standby that hears the leader: any restart can
    /// turn a voter into a standby, and clients may know no other address.
    ///
    /// A voter that is demoted to spare keeps reporting the leader briefly. In C dqlite it never learns of the demotion
    /// and carries on until the leader times out. Clients that know no other server rely on this, such as a go-dqlite
    /// application that has just transferred leadership.
    pub(crate) fn known_leader(&self, legacy: bool) -> Option<(u64, String)> {
        let voter = self.now < self.leadership.transfer.votes_until;
        let driver = &self.raft.driver;
        let is_recent = |at| self.now < at + driver.election_timeout_ms() / 2;
        let own = driver.configuration().server(self.settings.id);
        let is_led_standby = self.settings.roles.is_some()
            && own.is_some_and(|own| own.role == Role::Standby)
            && driver.leader_heard_at().is_some_and(is_recent);
        if !(voter || is_led_standby || legacy) || self.raft.driver.transferring() {
            return None;
        }
        let (id, address) = self.raft.driver.leader()?;
        match id == self.settings.id {
            true if self.leadership.transfer.quiesce.is_some() => None,
            // The configuration may still have this node's old address.
            true => Some((id, self.settings.address.clone())),
            false => Some((id, address)),
        }
    }

    /// Completes a transfer once the new leader is known or the wait has timed out.
    pub(crate) fn poll_transfer(&mut self) {
        let Some(by) = self.leadership.transfer.successor_by else {
            return;
        };
        if self.raft.driver.leader().is_some() || by <= self.now {
            self.leadership.transfer.successor_by = None;
            self.transfer_done(Ok(()));
        }
    }

    pub(crate) fn transfer_done(&mut self, result: Result<(), ChangeError>) {
        if std::mem::take(&mut self.leadership.transfer.reply_due) {
            self.out.push_back(Output::Transferred(result.is_ok()));
        }
        self.change_done(None, result);
    }

    /// Updates how long this node counts as a voter when responding to LEADER.
    pub(crate) fn update_voter_status(&mut self) {
        let own = self.raft.driver.configuration().server(self.settings.id);
        match own.map(|server| server.role) {
            Some(Role::Voter) => self.leadership.transfer.votes_until = u64::MAX,
            Some(Role::Standby) => self.leadership.transfer.votes_until = 0,
            Some(Role::Spare) | None if self.leadership.transfer.votes_until == u64::MAX => {
                self.leadership.transfer.votes_until = self.now + VOTER_MS;
            }
            Some(Role::Spare) | None => {}
        }
    }
}

/// How long running statements get to finish. Slower ones are rolled back.
const STATEMENT_MS: u64 = 500;

/// How long open transactions get to finish, or to learn that they are lost.
const TRANSACTION_MS: u64 = 2_000;

/// How long executed writes get to commit.
const COMMIT_MS: u64 = 3_000;

/// How long a stopping node keeps rejecting requests after its last response. A client may already have sent its next
/// request, which would otherwise get no response.
const REFUSE_MS: u64 = 50;

// These count from the same moment, and a statement or a transaction that finishes still has to commit.
const _: () = assert!(STATEMENT_MS <= TRANSACTION_MS && TRANSACTION_MS < COMMIT_MS);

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
        let best = self.raft.driver.transfer_target(target)?;
        let target = match target {
            0 => self.lighter_successor(best).unwrap_or(0),
            named => named,
        };
        self.begin_quiesce(AfterQuiesce::Transfer(target));
        Ok(())
    }

    /// Stops the node once the requests in flight are complete, then emits [`Output::Stopped`].
    pub(crate) fn stop(&mut self) {
        if self.leadership.is_stopping() {
            return;
        }
        let transfer = self.leadership.transfer.quiesce.is_some();
        self.raft.driver.give_up_read_leases();
        self.raft.mark_due();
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
                | State::Sending(_)
                | State::Pages(_),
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
    /// iteration. Returns whether the node stops, once Raft's last effects have run.
    pub(crate) fn poll_quiesce(&mut self) -> bool {
        let Some(Quiesce { next, since, .. }) = self.leadership.transfer.quiesce else {
            return false;
        };
        let leader = self.leadership.leader.as_ref();
        let until = if leader.is_some_and(Leader::has_uncommitted) {
            since + COMMIT_MS
        } else if self.has_open_transactions(next) {
            since + TRANSACTION_MS
        } else if self.has_work_in_flight(next) {
            since + STATEMENT_MS
        } else if next == AfterQuiesce::Stop {
            self.sessions.last_response_at + REFUSE_MS
        } else {
            self.now
        };
        if until > self.now {
            self.leadership.transfer.quiesce = Some(Quiesce { next, since, until });
            return false;
        }
        match next {
            AfterQuiesce::Transfer(target) => {
                self.leadership.transfer.quiesce = None;
                if let Err(error) = self.raft.driver.transfer(self.now, target) {
                    self.transfer_done(Err(error));
                }
            }
            AfterQuiesce::Stop => {
                self.leadership.transfer.last_leader = self.raft.driver.leader_id();
                self.raft.driver.stop();
            }
        }
        self.raft.mark_due();
        next == AfterQuiesce::Stop
    }

    /// Returns whether a page client would lose its lock or its pin, or go-dqlite the connection of its transaction. Read-only
    /// sessions survive a transfer, and so do connections.
    fn has_open_transactions(&self, next: AfterQuiesce) -> bool {
        let sessions = self.sessions.iter();
        let mut ending = sessions.filter(|conn| next == AfterQuiesce::Stop || !conn.is_read_only());
        ending.any(|conn| {
            self.is_in_page_transaction(conn) || next == AfterQuiesce::Stop && conn.must_stay_open()
        })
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
