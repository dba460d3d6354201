//! Leadership transfer, and the responses to LEADER while it is in progress.

use std::collections::BTreeSet;

use dq_raft::ChangeError;
use dq_wire::Role;
use dq_wire::response::Response;

use super::quiesce::Quiesce;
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
    /// This node reports the leader until this time, which is `u64::MAX` while it is a voter.
    votes_until: u64,
}

impl Leadership {
    pub(crate) fn defer_leader_request(&mut self, now: u64, conn: &mut Conn, legacy: bool) {
        let state = State::AwaitingRaft(RaftRequest::Leader { legacy });
        conn.request = Some(Request::new(state, 0));
        let transfer = &mut self.transfer;
        transfer.deferred.insert(conn.id);
        let until = now + LEADER_REQUEST_WAIT_MS;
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

    /// Responds to deferred LEADER requests once the new leader is known or their deadline has passed.
    pub(crate) fn respond_to_deferred_leader_requests(&mut self) {
        let Some(until) = self.leadership.transfer.deferred_until else {
            return;
        };
        if self.is_transferring() && self.known_leader(false).is_none() && self.now < until {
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

    /// Returns the leader to report for LEADER. Only voters report one, and not while transferring leadership.
    ///
    /// A voter that is demoted to spare keeps reporting the leader briefly. In C dqlite it never learns of the demotion
    /// and carries on until the leader times out. Clients that know no other server rely on this, such as a go-dqlite
    /// application that has just transferred leadership.
    pub(crate) fn known_leader(&self, legacy: bool) -> Option<(u64, String)> {
        let voter = self.now < self.leadership.transfer.votes_until;
        if !(voter || legacy) || self.raft.driver.transferring() {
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
