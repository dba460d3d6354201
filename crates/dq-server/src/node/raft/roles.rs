//! Role management: the leader promotes and demotes members to meet the role targets.
//!
//! Raft sends no messages to spares, so the leader polls every member once a second over the client protocol. A member
//! that misses three polls counts as offline. Changes are made one at a time and logged when they commit. Role
//! management pauses while a client is changing the membership, and a promotion that is waiting for its member to catch
//! up is preempted by any other change.

use std::collections::BTreeMap;

use dq_raft::log::identity::ClusterId;
use dq_raft::{ChangeError, ChangeToken};
use dq_wire::{Configuration, Server};

use super::role_planner::{MemberView, RoleChange, next_change};
use crate::node::{Output, Replica};

/// The interval between polls.
const POLL_MS: u64 = 1_000;

/// A member counts as offline after this many consecutive missed polls.
const MISSES: u32 = 3;

/// How long role management pauses after a client's membership change.
const PAUSE_MS: u64 = 5_000;

/// How long failed promotions count against a member, measured from the latest one.
const FAILURES_REMEMBERED_MS: u64 = 600_000;

/// The result of polling a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Polled {
    /// The member's id.
    pub id: u64,
    /// The member's response, or `None` if it timed out.
    pub answer: Option<Answer>,
}

/// A member's view of itself and its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Answer {
    /// The id of the node that responded. C dqlite and earlier releases do not report it.
    pub id: Option<u64>,
    /// The identity of its cluster, if it has one.
    pub cluster: Option<ClusterId>,
    /// The member's failure domain.
    pub failure_domain: u64,
    /// The member's weight.
    pub weight: u64,
    /// The id of the leader, or 0 if the member knows none or is not a voter.
    pub leader: u64,
    /// The members in its log. Empty if it has no log.
    pub members: Configuration,
    /// The member supports chunked transactions. This is inferred from its support for STATUS, which was added with
    /// them.
    pub reads_pieces: bool,
}

/// The leader's view of the members.
#[derive(Debug, Default)]
pub(crate) struct RoleManager {
    next_poll: u64,
    polling: bool,
    paused_until: u64,
    members: BTreeMap<u64, MemberState>,
    /// The change that this node has submitted to Raft.
    changing: Option<(ChangeToken, RoleChange)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct MemberState {
    domain: u64,
    weight: u64,
    misses: u32,
    /// How many promotions failed because the member did not catch up, and when that count expires.
    failures: (u32, u64),
}

impl MemberState {
    fn failures(&self, now: u64) -> u32 {
        let (count, until) = self.failures;
        if now < until { count } else { 0 }
    }
}

impl RoleManager {
    /// Logs the result of a change that role management has made, and remembers a failed promotion.
    pub(crate) fn change_done(
        &mut self,
        now: u64,
        id: u64,
        members: &Configuration,
        token: Option<ChangeToken>,
        result: Result<(), ChangeError>,
    ) {
        let ours = |(changing, _): &mut (ChangeToken, RoleChange)| Some(*changing) == token;
        let Some((_, change)) = self.changing.take_if(ours) else {
            return;
        };
        if let Some(known) = self.members.get_mut(&change.id)
            && result == Err(ChangeError::NoConnection)
        {
            known.failures = (known.failures(now) + 1, now + FAILURES_REMEMBERED_MS);
        }
        let (member, role, why) = (members.name(change.id), change.role, change.why);
        match result {
            Ok(()) => log::info!("node {id}: {member} is a {role} now: {why}"),
            Err(ChangeError::Busy) => {
                log::info!("node {id}: the promotion of {member} was preempted by another change")
            }
            Err(error) => log::warn!("node {id}: cannot make {member} a {role}: {error}"),
        }
    }

    /// Pauses role management because a client is changing the membership.
    pub(crate) fn pause(&mut self, now: u64) {
        self.paused_until = now + PAUSE_MS;
    }

    pub(crate) fn polled(&mut self, responses: &[Polled]) {
        self.polling = false;
        for Polled { id, answer } in responses {
            let known = self.members.entry(*id).or_default();
            match answer {
                Some(answer) => {
                    *known = MemberState {
                        domain: answer.failure_domain,
                        weight: answer.weight,
                        misses: 0,
                        ..*known
                    };
                }
                None => known.misses = known.misses.saturating_add(1),
            }
        }
        self.members
            .retain(|id, _| responses.iter().any(|answer| answer.id == *id));
    }
}

impl Replica {
    pub(crate) fn poll_if_due(&mut self) {
        if self.poll_deadline().is_none_or(|at| at > self.now) {
            return;
        }
        self.raft.members.roles.next_poll = self.now + POLL_MS;
        let others = self.raft.other_members(self.settings.id);
        if !others.is_empty() {
            self.raft.members.roles.polling = true;
            self.out.push_back(Output::Poll(others));
        }
    }

    /// Returns when the leader next polls the members, either for role management or to learn whether they support
    /// chunked transactions.
    pub(crate) fn poll_deadline(&self) -> Option<u64> {
        let roles = &self.raft.members.roles;
        let is_due = self.settings.roles.is_some() || self.raft.driver.is_unsure_of_pieces();
        (self.leadership.leader.is_some() && is_due && !roles.polling).then_some(roles.next_poll)
    }

    /// Makes the next change, if one is due.
    pub(crate) fn adjust_roles(&mut self) {
        let Some(targets) = self.settings.roles else {
            return;
        };
        let ends = self.leadership.transfer.quiesce.is_some() || self.raft.driver.transferring();
        if !self.is_serving() || self.now < self.raft.members.roles.paused_until || ends {
            return;
        }
        let members = self.raft.driver.configuration();
        let view = |server: &Server| {
            let known = match self.raft.members.roles.members.get(&server.id) {
                Some(known) => *known,
                None if server.id == self.settings.id => MemberState {
                    domain: self.settings.failure_domain,
                    weight: self.raft.members.weight,
                    ..MemberState::default()
                },
                None => return None,
            };
            let leader = self.leadership.leader.as_ref();
            let struggles = self.raft.driver.reports_disk_trouble(server.id)
                || leader.is_some_and(|leader| leader.liveness.is_behind(server.id));
            Some(MemberView {
                id: server.id,
                role: server.role,
                online: known.misses < MISSES,
                domain: known.domain,
                weight: known.weight,
                setbacks: known.failures(self.now) + u32::from(struggles),
            })
        };
        let Some(views) = members.servers.iter().map(view).collect::<Option<Vec<_>>>() else {
            return; // a member has not been polled yet
        };
        let Some(change) = next_change(&views, self.settings.id, &targets) else {
            return;
        };
        let is_same =
            |(_, other): (_, RoleChange)| (other.id, other.role) == (change.id, change.role);
        if self.raft.members.roles.changing.is_some_and(is_same) {
            return;
        }
        match self
            .raft
            .driver
            .assign_preemptibly(self.now, change.id, change.role)
        {
            Ok(token) => self.raft.members.roles.changing = Some((token, change)),
            // Another change is in progress. The next poll will take its result into account.
            Err(ChangeError::Busy) => {}
            Err(error) => {
                log::warn!(
                    "node {}: cannot make {} a {}: {error}",
                    self.settings.id,
                    self.raft.driver.configuration().name(change.id),
                    change.role
                );
            }
        }
        self.drive();
    }

    /// Transfers leadership, if this node leads and another voter can take over.
    pub(crate) fn transfer_away(&mut self) {
        if self.leadership.leader.is_none() {
            self.out.push_back(Output::Transferred(true));
            return;
        }
        // A transfer that a client has already requested serves just as well.
        let under_way = self.is_transferring();
        if !under_way && self.transfer(0).is_err() {
            self.out.push_back(Output::Transferred(false));
            return;
        }
        self.leadership.transfer.reply_due = true;
    }
}
