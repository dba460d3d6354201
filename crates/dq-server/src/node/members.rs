//! A node's view of the members, itself included, and the order of their changes.
//!
//! Raft makes one change at a time. A client may ask for the next one as soon as it sees the last one, which is before
//! its commit, or while the leader changes a role itself. So a change waits a moment for another one.

use bytes::Bytes;
use dq_raft::{ChangeError, ChangeToken};
use dq_wire::request::Request as WireRequest;
use dq_wire::response::Response;
use dq_wire::{Header, Role};

use super::cluster::Identity;
use super::requests::{Question, Request, State, Task};
use super::roles::{Polled, RoleManager};
use super::session::Conn;
use super::waiting::Waiting;
use super::{Leadership, Node, Output};
use crate::config::Settings;
use crate::error::NOT_LEADER;
use crate::join::plan::{Meeting, meet};

/// Time that a change may take while others wait for it, ms. C dqlite refuses these at once.
const CHANGE_WAIT_MS: u64 = 1_000;

/// The members of the cluster, as far as they matter to one node.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// Keeps their roles while this node leads.
    pub(super) roles: RoleManager,
    /// The weight that this node reports.
    pub(super) weight: u64,
    /// The reason why this node has no leader.
    pub(super) waiting: Waiting,
    /// The identity of the cluster.
    pub(super) cluster: Identity,
    /// The size that a cluster which this node has begun is going to have; 0 once it has had it.
    pub(super) expected: usize,
}

impl Members {
    /// Returns the state of a node that knows no members yet.
    pub(super) fn new(settings: &Settings) -> Members {
        Members {
            weight: settings.weight,
            ..Members::default()
        }
    }
}

impl Leadership {
    /// Lets a client's change of the members wait until another one is committed.
    pub(super) fn await_change(&mut self, now: u64, conn: &mut Conn, header: Header, body: &Bytes) {
        if let Some(leader) = &mut self.leader {
            let state = State::AwaitingChange(header, body.clone());
            conn.request = Some(Request::new(state, body.len()));
            if leader.awaiting_change.is_empty() {
                leader.change_due = now + CHANGE_WAIT_MS;
            }
            leader.awaiting_change.insert(conn.id);
        }
    }
}

impl Node {
    /// Asks the leader that raft wants to be asked whether this node, which has no log, has a vote.
    pub(super) fn ask_for_vote(&mut self) {
        if let Some(leader) = self.raft.driver.inquiry() {
            self.out
                .push_back(Output::Poll(vec![(leader.id, leader.address)]));
        }
    }

    /// Takes in the answers of members.
    pub(super) fn polled(&mut self, answers: &[Polled]) {
        let mut genuine = answers.to_vec();
        for Polled { id, answer } in &mut genuine {
            // A name may lead to another node, and an address may have passed to another cluster.
            let theirs = answer.as_ref().and_then(|answer| answer.cluster);
            let meeting = meet(self.cluster_id(), theirs);
            if meeting != Meeting::Same {
                let member = self.raft.driver.configuration().server(*id);
                if let Some(member) = member {
                    self.raft.members.cluster.claimant = Some(member.address.clone());
                }
            }
            answer.take_if(|answer| {
                meeting == Meeting::Foreign || answer.id.is_some_and(|own| own != *id)
            });
        }
        if let [Polled { id, answer }] = &genuine[..] {
            let members = answer.as_ref().map(|answer| &answer.members);
            // A node without a log asks no other question.
            if self.raft.driver.answered(self.now, *id, members) {
                return self.drive();
            }
        }
        for Polled { id, answer } in &genuine {
            if let Some(answer) = answer {
                self.raft.driver.found_pieces(*id, answer.reads_pieces);
            }
        }
        self.raft.members.roles.polled(&genuine);
        self.adjust_roles();
        // A member that has lost its directory answers with a new id, which is worth telling.
        for (genuine, polled) in genuine.iter_mut().zip(answers) {
            if (polled.answer.as_ref()).is_some_and(|answer| answer.members.servers.is_empty()) {
                genuine.clone_from(polled);
            }
        }
        self.raft
            .explain_waiting(self.now, &self.settings, &genuine);
    }

    /// Makes sessions runnable whose change waits for another one, which has ended.
    pub(super) fn wake_waiting_changes(&mut self) {
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        leader.change_due = self.now + CHANGE_WAIT_MS;
        for id in leader.awaiting_change.clone() {
            self.sessions.wake_by_id(id);
        }
    }

    /// Begins the change that a client waits for, unless another one was faster.
    pub(super) fn change_if_free(&mut self, conn: &mut Conn) {
        if let Some(leader) = &mut self.leadership.leader
            && !self.raft.driver.is_committing_change()
            && let Some(State::AwaitingChange(header, body)) = conn.state()
        {
            let (header, body) = (*header, body.clone());
            leader.awaiting_change.remove(&conn.id);
            self.change_again(conn, header, &body);
        }
    }

    /// Handles a change that has waited as if it had just arrived.
    pub(super) fn change_again(&mut self, conn: &mut Conn, header: Header, body: &Bytes) {
        conn.request = None;
        self.handle(conn, header, body);
        if conn.request.is_none() {
            self.sessions.wake_for_next(conn);
        }
    }

    /// Refuses changes that wait for one that takes too long: it lacks a majority.
    pub(super) fn refuse_late_changes(&mut self) {
        let late = (self.leadership.leader.as_mut()).filter(|leader| leader.change_due <= self.now);
        let late = late.map(|leader| std::mem::take(&mut leader.awaiting_change));
        for id in late.unwrap_or_default() {
            self.with(id, |node, conn| {
                node.finish_change(conn, Err(ChangeError::Busy))
            });
        }
    }

    fn finish_change(&mut self, conn: &mut Conn, result: Result<(), ChangeError>) {
        match result {
            Ok(()) => self.answer(conn, &Response::Empty),
            Err(error) => self.refuse(conn, error.code(), error.message()),
        }
        self.sessions.finish_request(&self.settings, conn);
    }

    /// Handles the requests that change members or transfer leadership.
    pub(super) fn change_members(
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
            // It is not known yet whether the previous leader's change is done, so the request waits. An application
            // that has just transferred leadership removes its own vote at once.
            let state = State::AwaitingLeader(Task::Change(header, body.clone()));
            conn.request = Some(Request::new(state, body.len()));
            return;
        }
        let is_transfer = matches!(request, WireRequest::Transfer { .. });
        if !is_transfer && self.raft.driver.is_committing_change() {
            return self.leadership.await_change(self.now, conn, header, body);
        }
        let now = self.now;
        let text = |address: &[u8]| String::from_utf8_lossy(address).into_owned();
        let started = match *request {
            WireRequest::Add { id, address } => {
                self.name_cluster(true);
                self.raft.driver.add(now, id, &text(address)).map(Some)
            }
            WireRequest::Move { id, address } => {
                let started = self.raft.driver.change_address(now, id, &text(address));
                started.map(Some)
            }
            WireRequest::Assign { id, role } => {
                // C dqlite takes a role that does not exist for standby, and clients may rely on it.
                let role = Role::from_wire(role).unwrap_or(Role::Standby);
                self.raft.members.roles.silence(now);
                self.raft.driver.assign(now, id, role).map(Some)
            }
            WireRequest::Promote { id } => {
                self.raft.members.roles.silence(now);
                self.raft.driver.assign(now, id, Role::Voter).map(Some)
            }
            WireRequest::Remove { id } => self.raft.driver.remove(now, id).map(Some),
            WireRequest::Transfer { id } => self.transfer(id).map(|()| None),
            _ => return,
        };
        self.membership(conn, started);
    }

    /// Leaves the request waiting for raft, or answers with raft's error at once.
    fn membership(&mut self, conn: &mut Conn, started: Result<Option<ChangeToken>, ChangeError>) {
        match started {
            Ok(token) => {
                let state = State::AwaitingRaft(Question::Membership(token));
                conn.request = Some(Request::new(state, 0));
            }
            Err(error) => self.refuse(conn, error.code(), error.message()),
        }
        self.drive();
    }

    /// Answers the clients that waited for a membership change or transfer.
    pub(super) fn change_done(
        &mut self,
        token: Option<ChangeToken>,
        result: Result<(), ChangeError>,
    ) {
        let (roles, members) = (
            &mut self.raft.members.roles,
            self.raft.driver.configuration(),
        );
        roles.change_done(self.now, self.settings.id, members, token, result);
        let waits = |_: &Node, conn: &Conn| match conn.state() {
            Some(State::AwaitingRaft(Question::Membership(awaited))) => *awaited == token,
            _ => false,
        };
        self.with_each(waits, |node, conn| node.finish_change(conn, result));
        self.wake_waiting_changes();
    }
}
