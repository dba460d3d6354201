//! Cluster membership: this node's view of the members, and client requests to change them.
//!
//! Raft allows one membership change at a time. A client may request the next change as soon as it sees the previous
//! one, which is before that commits, or while the leader is changing a role itself. A change therefore waits briefly
//! for the one in progress. It waits in the same way for a voter that it needs and that the leader cannot count on, since
//! that voter may only have yet to respond to a new leader.

use std::collections::BTreeSet;

use bytes::Bytes;
use dq_raft::log::identity::ClusterId;
use dq_raft::{ChangeError, ChangeToken, Unavailable};
use dq_wire::request::Request as WireRequest;
use dq_wire::response::Response;
use dq_wire::{Header, Role};

use super::cluster_identity::{Identity, Meeting, meet};
use super::diagnosis::LeaderWait;
use super::handover::Departure;
use super::roles::{Polled, RoleManager};
use crate::config::Settings;
use crate::error::NOT_LEADER;
use crate::node::request::{RaftRequest, Request, State, Task};
use crate::node::sessions::connection::Conn;
use crate::node::{Output, Replica};

/// How long a change waits for the one in progress. C dqlite rejects such a change immediately.
const CHANGE_WAIT_MS: u64 = 1_000;

/// This node's state concerning the cluster's members.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// Manages their roles while this node is the leader.
    pub(crate) roles: RoleManager,
    /// Set while this node hands over its vote in order to stop.
    pub(crate) departure: Option<Departure>,
    /// The weight that this node reports.
    pub(crate) weight: u64,
    /// Why this node has no leader.
    pub(crate) waiting: LeaderWait,
    /// The identity of the cluster.
    pub(crate) cluster: Identity,
    /// The members whose last message came from dq. Unlike what a leader knows about them, this outlasts an election.
    pub(crate) on_dq: BTreeSet<u64>,
    /// The last Raft message, which on a follower is the leader's, came from C dqlite.
    pub(crate) has_heard_c_last: bool,
    /// The intended size of a cluster that this node bootstrapped, or 0 once it has been reached.
    pub(crate) expected: usize,
}

impl Members {
    /// Returns the state of a node that knows no members yet.
    pub(crate) fn new(settings: &Settings) -> Members {
        Members {
            weight: settings.weight,
            ..Members::default()
        }
    }
}

/// The voters that a request depends on.
#[derive(Debug, Clone, Copy)]
pub enum Needs {
    /// No particular ones.
    Any,
    /// A majority of all but this one, which loses its vote.
    MajorityWithout(u64),
    /// This one, which is to lead.
    Successor(u64),
}

impl Needs {
    fn of(request: &WireRequest<'_>) -> Needs {
        match *request {
            WireRequest::Remove { id } => Needs::MajorityWithout(id),
            WireRequest::Assign { id, role } if Role::from_wire(role) != Some(Role::Voter) => {
                Needs::MajorityWithout(id)
            }
            WireRequest::Transfer { id } => Needs::Successor(id),
            _ => Needs::Any,
        }
    }
}

impl Replica {
    /// On a node without a log, asks the leader that the driver names whether this node is a voter.
    pub(crate) fn ask_for_vote(&mut self) {
        if let Some(leader) = self.raft.driver.inquiry() {
            self.out
                .push_back(Output::Poll(vec![(leader.id, leader.address)]));
        }
    }

    /// Handles the members' responses to a poll.
    pub(crate) fn polled(&mut self, responses: &[Polled]) {
        let mut genuine = responses.to_vec();
        for Polled { id, response } in &mut genuine {
            // A host name may resolve to a different node, and an address may now belong to another cluster.
            let theirs = response.as_ref().and_then(|response| response.cluster);
            let meeting = meet(self.cluster_id(), theirs);
            if meeting != Meeting::Same {
                let member = self.raft.driver.configuration().server(*id);
                if let Some(member) = member {
                    self.raft.members.cluster.claimant = Some(member.address.clone());
                }
            }
            response.take_if(|response| {
                meeting == Meeting::Foreign || response.id.is_some_and(|own| own != *id)
            });
        }
        if let [Polled { id, response }] = &genuine[..] {
            let members = response.as_ref().map(|response| &response.members);
            // A node without a log sends no other kind of poll.
            if self.raft.driver.answered(self.now, *id, members) {
                return self.raft.mark_due();
            }
        }
        let members = self.raft.driver.configuration();
        self.raft.members.roles.polled(&genuine, members);
        self.adjust_roles();
        // A member that lost its directory responds with a new id, which is worth reporting.
        for (genuine, polled) in genuine.iter_mut().zip(responses) {
            if (polled.response.as_ref())
                .is_some_and(|response| response.members.servers.is_empty())
            {
                genuine.clone_from(polled);
            }
        }
        self.raft
            .explain_waiting(self.now, &self.settings, &genuine);
    }

    /// Returns why a change cannot start now, as a code and a message.
    fn obstacle(&self, needs: Needs) -> Option<(u64, String)> {
        let driver = &self.raft.driver;
        let name = |id| driver.configuration().name(id);
        let failed = ChangeError::TransferFailed;
        match needs {
            Needs::Successor(id) => Some(match driver.unavailable(id)? {
                // Programs may expect C dqlite's message for a voter that is down.
                Unavailable::Silent => (failed.code(), failed.to_string()),
                why => (failed.code(), format!("{failed}: {} {why}", name(id))),
            }),
            _ if driver.is_committing_change() => {
                Some((ChangeError::Busy.code(), ChangeError::Busy.to_string()))
            }
            Needs::MajorityWithout(leaving) => {
                let (id, why) = driver.unavailable_without(leaving)?;
                let (leaving, needed) = (name(leaving), name(id));
                let message = format!(
                    "without the vote of {leaving}, the cluster would have no majority, because {needed} {why}: wait until that node votes again, or remove it first"
                );
                Some((ChangeError::BadRole.code(), message))
            }
            Needs::Any => None,
        }
    }

    /// Parks a client's change until nothing is in its way.
    fn await_change(&mut self, conn: &mut Conn, header: Header, body: &Bytes, needs: Needs) {
        // After a new connection, a healthy voter responds to the next heartbeat.
        let wait_ms = CHANGE_WAIT_MS.max(2 * self.raft.driver.heartbeat_ms());
        if let Some(leader) = &mut self.leadership.leader {
            let state = State::AwaitingChange(header, body.clone(), needs);
            conn.request = Some(Request::new(state, body.len()));
            if leader.awaiting_change.is_empty() {
                leader.change_due = self.now + wait_ms;
            }
            leader.awaiting_change.insert(conn.id);
        }
    }

    /// Starts a client's parked change if nothing is in its way any more, and refuses it if it has waited too long.
    pub(crate) fn change_if_free(&mut self, conn: &mut Conn) {
        let Some(State::AwaitingChange(header, body, needs)) = conn.state() else {
            return;
        };
        let (header, body, obstacle) = (*header, body.clone(), self.obstacle(*needs));
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        if obstacle.is_some() && self.now < leader.change_due {
            leader.awaiting_change.insert(conn.id);
            return;
        }
        leader.awaiting_change.remove(&conn.id);
        match obstacle {
            None => self.change_again(conn, header, &body),
            Some((code, message)) => {
                self.refuse(conn, code, &message);
                self.sessions.finish_request(&self.settings, conn);
            }
        }
    }

    /// Handles a parked change as if it had just arrived.
    pub(crate) fn change_again(&mut self, conn: &mut Conn, header: Header, body: &Bytes) {
        conn.request = None;
        self.handle(conn, header, body);
        if conn.request.is_none() {
            self.sessions.wake_for_next(conn);
        }
    }

    /// Looks at the parked changes again, since any input may have ended their wait.
    pub(crate) fn resume_changes(&mut self) {
        let leader = self.leadership.leader.as_mut();
        let parked = leader.map(|leader| std::mem::take(&mut leader.awaiting_change));
        for id in parked.unwrap_or_default() {
            self.with(id, Replica::change_if_free);
        }
    }

    fn finish_change(&mut self, conn: &mut Conn, result: Result<(), ChangeError>) {
        match result {
            Ok(()) => self.respond(conn, &Response::Empty),
            Err(error) => self.refuse(conn, error.code(), error.message()),
        }
        self.sessions.finish_request(&self.settings, conn);
    }

    /// Handles the requests that change members or transfer leadership.
    pub(crate) fn change_members(
        &mut self,
        conn: &mut Conn,
        header: Header,
        body: &Bytes,
        request: &WireRequest<'_>,
    ) {
        if self.leadership.leader.is_none() || self.leadership.transfer.quiesce.is_some() {
            return self.refuse_with(conn, &NOT_LEADER);
        }
        if !self.is_serving() {
            // We do not know yet whether the previous leader's change has completed, so the request waits. This is
            // common: an application gives up its own vote right after transferring leadership.
            let state = State::AwaitingLeader(Task::Change(header, body.clone()));
            conn.request = Some(Request::new(state, body.len()));
            return;
        }
        let needs = Needs::of(request);
        if self.obstacle(needs).is_some() {
            return self.await_change(conn, header, body, needs);
        }
        let now = self.now;
        let text = |address: &[u8]| String::from_utf8_lossy(address).into_owned();
        let started = match *request {
            WireRequest::Add { address, .. } if self.must_stay_alone() => {
                let (own, new) = (&self.settings.address, text(address));
                let message = format!(
                    "the node at {own} was started without --peers or --join, so it would start a second cluster if it lost its disk: restart it with --peers {own},{new} (NodeBuilder::peers)"
                );
                return self.refuse(conn, ChangeError::BadId.code(), &message);
            }
            WireRequest::Add { id, address } => {
                self.assign_cluster_id(true);
                self.raft.driver.add(now, id, &text(address)).map(Some)
            }
            WireRequest::Move { id, address } => {
                let started = self.raft.driver.change_address(now, id, &text(address));
                started.map(Some)
            }
            WireRequest::Assign { id, role } => {
                // C dqlite treats an unknown role as standby, and clients may rely on that.
                let role = Role::from_wire(role).unwrap_or(Role::Standby);
                self.raft.members.roles.pause(now);
                self.raft.driver.assign(now, id, role).map(Some)
            }
            WireRequest::Promote { id } => {
                self.raft.members.roles.pause(now);
                self.raft.driver.assign(now, id, Role::Voter).map(Some)
            }
            WireRequest::Remove { id } => self.raft.driver.remove(now, id).map(Some),
            WireRequest::Transfer { id } => self.transfer(id).map(|()| None),
            _ => return,
        };
        self.membership(conn, started);
    }

    /// Returns whether this node refuses its first new member. After a recovery, the operator must not be held up.
    /// Nor must a pair that replaces its second member, so only the configuration of the bootstrap counts.
    fn must_stay_alone(&self) -> bool {
        self.settings.bootstraps_alone
            && self.settings.first_members == 0
            && self.raft.driver.configuration().servers.len() == 1
            && self.raft.driver.committed_configuration().1 <= 1
            && !self.cluster_id().is_some_and(ClusterId::is_after_recovery)
    }

    /// Parks the request until Raft completes it, or responds with Raft's error immediately.
    fn membership(&mut self, conn: &mut Conn, started: Result<Option<ChangeToken>, ChangeError>) {
        match started {
            Ok(token) => {
                let state = State::AwaitingRaft(RaftRequest::Membership(token));
                conn.request = Some(Request::new(state, 0));
            }
            Err(error) => self.refuse(conn, error.code(), error.message()),
        }
        self.raft.mark_due();
    }

    /// Responds to the clients that were waiting for a membership change or transfer.
    pub(crate) fn change_done(
        &mut self,
        token: Option<ChangeToken>,
        result: Result<(), ChangeError>,
    ) {
        let (roles, members) = (
            &mut self.raft.members.roles,
            self.raft.driver.configuration(),
        );
        roles.change_done(self.now, self.settings.id, members, token, result);
        let waits = |_: &Replica, conn: &Conn| match conn.state() {
            Some(State::AwaitingRaft(RaftRequest::Membership(awaited))) => *awaited == token,
            _ => false,
        };
        self.with_each(waits, |node, conn| node.finish_change(conn, result));
        if let Some(leader) = &mut self.leadership.leader {
            leader.change_due = leader.change_due.max(self.now + CHANGE_WAIT_MS);
        }
    }
}
