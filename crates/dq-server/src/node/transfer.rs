//! The answers to LEADER, also during a transfer of leadership.

use std::collections::BTreeSet;

use dq_raft::ChangeError;
use dq_wire::Role;
use dq_wire::response::Response;

use super::quiesce::Quiesce;
use super::{Leadership, Node, Output};
use crate::node::requests::{Question, Request, State};
use crate::node::session::{Conn, ConnId};

/// Time for which a node that has lost its vote still names the leader, ms.
pub(super) const VOTER_MS: u64 = 3_000;

/// Time for which a transfer of leadership waits to hear from the new leader, ms.
pub(super) const SUCCESSOR_MS: u64 = 3_000;

/// Time for which LEADER waits during a transfer of leadership, ms. A transfer takes a few round trips, and a client
/// that gets no leader retries much later.
const ASKING_MS: u64 = 250;

/// A transfer of leadership, and the clients that ask for the leader meanwhile.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// No write begins: the transfer, or the stop of the node, waits for those at work.
    pub(super) quiesce: Option<Quiesce>,
    /// The program waits for the end of the transfer.
    pub(super) reply_due: bool,
    /// Leadership was transferred, and the reply leaves at this time at the latest.
    pub(super) successor_by: Option<u64>,
    /// Sessions that have asked for the leader meanwhile.
    pub(super) asking: BTreeSet<ConnId>,
    /// Time at which they are answered at the latest.
    pub(super) asking_until: Option<u64>,
    /// Time until which this node names the leader: without end while it is a voter.
    votes_until: u64,
}

impl Leadership {
    pub(super) fn ask_later(&mut self, now: u64, conn: &mut Conn, legacy: bool) {
        let state = State::AwaitingRaft(Question::Leader { legacy });
        conn.request = Some(Request::new(state, 0));
        let transfer = &mut self.transfer;
        transfer.asking.insert(conn.id);
        let until = now + ASKING_MS;
        transfer.asking_until.get_or_insert(until);
    }
}

impl Node {
    /// Returns whether this node has just transferred leadership, or is about to.
    pub(super) fn is_changing_hands(&self) -> bool {
        let transferring =
            self.raft.driver.transferring() || self.leadership.is_about_to_transfer();
        transferring || self.leadership.transfer.successor_by.is_some()
    }

    /// Answers the clients that asked for the leader during a transfer, once there is one, or it has taken too long.
    pub(super) fn settle_askers(&mut self) {
        let Some(until) = self.leadership.transfer.asking_until else {
            return;
        };
        if self.is_changing_hands() && self.known_leader(false).is_none() && self.now < until {
            return;
        }
        self.leadership.transfer.asking_until = None;
        for id in std::mem::take(&mut self.leadership.transfer.asking) {
            self.with(id, |node, conn| {
                if let Some(State::AwaitingRaft(Question::Leader { legacy })) = conn.state() {
                    node.tell_leader(conn, *legacy);
                    node.sessions.finish_request(&node.settings, conn);
                }
            });
        }
    }

    pub(super) fn tell_leader(&mut self, conn: &mut Conn, legacy: bool) {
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
        self.answer(conn, &response);
    }

    /// Returns the leader as LEADER reports it: by voters only, and by no node while leadership is transferred.
    ///
    /// A voter that becomes a spare names the leader for a little longer. In C dqlite it does not learn that it has
    /// become one, and so goes on until it misses the leader. Clients that know of no other server depend on that,
    /// such as a go-dqlite application that has just transferred leadership.
    pub(super) fn known_leader(&self, legacy: bool) -> Option<(u64, String)> {
        let voter = self.now < self.leadership.transfer.votes_until;
        if !(voter || legacy) || self.raft.driver.transferring() {
            return None;
        }
        let (id, address) = self.raft.driver.leader()?;
        match id == self.settings.id {
            true if self.leadership.transfer.quiesce.is_some() => None,
            // The configuration may still have a former address.
            true => Some((id, self.settings.address.clone())),
            false => Some((id, address)),
        }
    }

    /// Ends a transfer once the new leader is known, or has taken too long.
    pub(super) fn settle_transfer(&mut self) {
        let Some(by) = self.leadership.transfer.successor_by else {
            return;
        };
        if self.raft.driver.leader().is_some() || by <= self.now {
            self.leadership.transfer.successor_by = None;
            self.transfer_done(Ok(()));
        }
    }

    pub(super) fn transfer_done(&mut self, result: Result<(), ChangeError>) {
        if std::mem::take(&mut self.leadership.transfer.reply_due) {
            self.out.push_back(Output::Transferred(result.is_ok()));
        }
        self.change_done(None, result);
    }

    /// Notes until when this node counts as a voter in answers to LEADER.
    pub(super) fn note_vote(&mut self) {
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
