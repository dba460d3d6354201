//! Role management: the leader promotes and demotes members to meet the role targets.
//!
//! Raft sends no messages to spares, so the leader polls every member once a second over the client protocol. A member
//! that misses three polls, or reports disk trouble in them, counts as offline. So does a voter that cannot vote
//! because it has lost its log. Changes are made one at a time and logged when they commit. Role management pauses
//! while a client is changing the membership, and a promotion that is waiting for its member to catch up is preempted
//! by any other change.
//!
//! The [plan](super::role_plan) picks each change.
//!
//! C dqlite leaves role management to go-dqlite's `app` package, so without Go, failed voters are not replaced.

use std::collections::BTreeMap;

use dq_raft::log::identity::ClusterId;
use dq_raft::{ChangeError, ChangeToken};
use dq_wire::{Configuration, Role, Server};

use super::role_plan::{MemberView, RoleChange, next_change, voters_wanted};
use crate::config::RoleTargets;
use crate::node::{Output, Replica};

/// The interval between polls.
const POLL_MS: u64 = 1_000;

/// A member counts as offline after this many consecutive missed polls.
const MISSES: u32 = 3;

/// How long role management pauses after a client's membership change.
const PAUSE_MS: u64 = 5_000;

/// How long failed promotions count against a member, measured from the latest one.
const FAILURES_REMEMBERED_MS: u64 = 600_000;

/// How long a leader keeps its vote after it has failed to hand over the lead. Each attempt interrupts the writers.
const HAND_OVER_AGAIN_MS: u64 = 60_000;

/// How many setbacks an operator's demotion counts for: more than lagging does, but a candidate that keeps failing to
/// catch up is no alternative.
const DEMOTION_SETBACKS: u32 = 3;

/// The result of polling a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Polled {
    /// The member's id.
    pub id: u64,
    /// The member's response, or `None` if it timed out.
    pub response: Option<ProbeResponse>,
}

/// A member's view of itself and its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeResponse {
    /// The id of the node that responded. C dqlite does not report it.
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
    /// The member cannot store entries.
    pub has_disk_trouble: bool,
    /// The member neither votes nor campaigns until it has caught up, as after a rebuild.
    pub has_no_vote: bool,
}

/// The leader's view of the members.
#[derive(Debug, Default)]
pub(crate) struct RoleManager {
    next_poll: u64,
    polling: bool,
    paused_until: u64,
    /// The commit index when the last poll began. A member that has it counts as caught up.
    polled_index: u64,
    /// Until when this node does not hand over the lead in order to give up its vote.
    keeps_lead_until: u64,
    /// This node has said that it has a vote despite its cap.
    has_reported_vote: bool,
    members: BTreeMap<u64, MemberState>,
    /// The members that an operator has demoted, each with the role that it lost.
    demoted: BTreeMap<u64, Role>,
    /// The change that this node has submitted to Raft.
    changing: Option<(ChangeToken, RoleChange)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct MemberState {
    domain: u64,
    weight: u64,
    misses: u32,
    runs_dq: bool,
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
            Ok(()) => log::info!("node {id}: {member} is now a {role}: {why}"),
            Err(ChangeError::Busy) => {
                log::info!("node {id}: the promotion of {member} was preempted by another change")
            }
            Err(error) => log::warn!("node {id}: cannot make {member} a {role}: {error}"),
        }
    }

    /// Remembers an operator's demotion in a committed change. Every node derives this from the log, because the demoted
    /// member may be the leader. Role management and handovers only demote members beyond the targets.
    pub(crate) fn record_change(
        &mut self,
        before: &Configuration,
        after: &Configuration,
        targets: &RoleTargets,
    ) {
        let count = |role| after.servers.iter().filter(|it| it.role == role).count();
        let possible = after
            .servers
            .iter()
            .filter(|it| it.role == Role::Voter || !after.capped.contains(&it.id));
        let wanted = voters_wanted(possible.count(), targets);
        for old in &before.servers {
            let by_operator = match (old.role, after.server(old.id).map(|new| new.role)) {
                (Role::Voter, Some(Role::Standby | Role::Spare)) => count(Role::Voter) < wanted,
                (Role::Standby, Some(Role::Spare)) => count(Role::Standby) < targets.standbys,
                _ => false,
            };
            if by_operator {
                self.demoted.entry(old.id).or_insert(old.role);
            }
        }
        self.demoted.retain(|id, lost| {
            (after.server(*id)).is_some_and(|it| it.role != *lost && it.role != Role::Voter)
        });
    }

    /// Pauses role management because a client is changing the membership.
    pub(crate) fn pause(&mut self, now: u64) {
        self.paused_until = now + PAUSE_MS;
    }

    pub(crate) fn polled(&mut self, responses: &[Polled], members: &Configuration) {
        self.polling = false;
        for Polled { id, response } in responses {
            let known = self.members.entry(*id).or_default();
            // A spare has to be promoted before it gets the log that it lacks.
            let is_voter = members.server(*id).is_some_and(|it| it.role == Role::Voter);
            let is_unfit = |it: &ProbeResponse| it.has_disk_trouble || is_voter && it.has_no_vote;
            match response {
                Some(response) if !is_unfit(response) => {
                    *known = MemberState {
                        domain: response.failure_domain,
                        weight: response.weight,
                        misses: 0,
                        runs_dq: response.id.is_some(),
                        ..*known
                    };
                }
                _ => known.misses = known.misses.saturating_add(1),
            }
        }
        self.members
            .retain(|id, _| responses.iter().any(|response| response.id == *id));
    }
}

impl Replica {
    pub(crate) fn poll_if_due(&mut self) {
        if self.poll_deadline().is_none_or(|at| at > self.now) {
            return;
        }
        self.raft.members.roles.next_poll = self.now + POLL_MS;
        self.raft.members.roles.polled_index = self.raft.driver.commit_index();
        let others = self.raft.other_members(self.settings.id);
        if !others.is_empty() {
            self.raft.members.roles.polling = true;
            self.out.push_back(Output::Poll(others));
        }
    }

    /// Returns when the leader next polls the members, if it manages their roles.
    pub(crate) fn poll_deadline(&self) -> Option<u64> {
        let roles = &self.raft.members.roles;
        let is_due = self.settings.roles.is_some();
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
        // Behind an entry that the voters cannot store, a promotion would never commit, and only enlarge the quorum.
        let driver = &self.raft.driver;
        if driver.majority_lacks_space() && driver.commit_index() < driver.last_index() {
            return;
        }
        // A former leader that is stopping leaves one voter too many, and is about to ask for its own demotion.
        let wanted = voters_wanted(self.possible_voters(), &targets);
        let has_surplus = self.ids_with(Role::Voter).count() > wanted;
        if self.leadership.serving().is_some_and(|leader| {
            leader.handovers.is_active() || has_surplus && self.now < leader.serving_since + POLL_MS
        }) {
            return;
        }
        let Some(views) = self.member_views().into_iter().collect::<Option<Vec<_>>>() else {
            return; // a member has not been polled yet
        };
        match next_change(&views, self.settings.id, &targets) {
            Some(change) if change.id == self.settings.id => self.hand_over_lead(change.why),
            Some(change) => self.change_role(change),
            None => {}
        }
    }

    /// Lets another voter lead, which then demotes this one.
    fn hand_over_lead(&mut self, why: &str) {
        // This is not urgent, and would end a migration or an import.
        let holders = self
            .leadership
            .heads()
            .filter_map(|head| self.sessions.get(head.lock.holder()?));
        let oldest = holders.map(|conn| conn.began).min();
        let has_long_write =
            oldest.is_some_and(|began| self.sessions.stats.micros >= began + POLL_MS * 1000);
        if has_long_write || self.raft.driver.is_committing_change() {
            return;
        }
        let id = self.settings.id;
        self.raft.members.roles.keeps_lead_until = self.now + HAND_OVER_AGAIN_MS;
        match self.transfer(0) {
            Ok(()) => log::info!("node {id}: handing over the lead: {why}"),
            Err(error) => log::warn!("node {id}: cannot hand over the lead: {error}"),
        }
    }

    /// Returns the lightest voter that could lead at once, if it is lighter than `best`, which is Raft's choice.
    pub(crate) fn lighter_successor(&self, best: u64) -> Option<u64> {
        self.settings.roles?;
        let views = Vec::from_iter(self.member_views().into_iter().flatten());
        let view = |id| views.iter().find(|it| it.id == id);
        let successors = self.raft.driver.successors().into_iter().filter_map(view);
        let lightest = (successors.filter(|it| it.is_fit())).min_by_key(|it| it.weight)?;
        (lightest.weight < view(best)?.weight).then_some(lightest.id)
    }

    /// Returns how many members have a vote or can get one.
    pub(super) fn possible_voters(&self) -> usize {
        let driver = &self.raft.driver;
        let servers = driver.configuration().servers.iter();
        (servers.filter(|it| it.role == Role::Voter || !driver.is_capped(it.id))).count()
    }

    /// Has a leader record the members' caps. Its heartbeats make this run often enough.
    pub(crate) fn record_caps(&mut self) {
        let may_change =
            self.is_serving() && !self.is_transferring() && !self.leadership.is_stopping();
        if may_change
            && !self.raft.driver.is_out_of_space()
            && self.raft.driver.record_caps(self.now)
        {
            self.raft.mark_due();
        }
    }

    pub(crate) fn report_vote_despite_cap(&mut self) {
        let id = self.settings.id;
        let has_vote = self.settings.is_capped && self.ids_with(Role::Voter).any(|it| it == id);
        if !std::mem::replace(&mut self.raft.members.roles.has_reported_vote, has_vote) && has_vote
        {
            log::warn!(
                "node {id}: it is capped at standby, but has a vote from before the cap, or from a leader that knows no cap. It stays a \
                 full voter until another member has taken that vote"
            );
        }
    }

    /// Returns the leader's view of each member, or `None` for one that has not been polled yet.
    pub(super) fn member_views(&self) -> Vec<Option<MemberView>> {
        let members = self.raft.driver.configuration();
        let (driver, roles) = (&self.raft.driver, &self.raft.members.roles);
        let progress = driver.progress();
        let view = |server: &Server| {
            let known = match self.raft.members.roles.members.get(&server.id) {
                Some(known) => *known,
                None if server.id == self.settings.id => MemberState {
                    domain: self.settings.failure_domain,
                    weight: self.raft.members.weight,
                    // A full leader has to be replaced first if no majority could store without it. A second voter
                    // alone would not help.
                    misses: if self.raft.driver.is_disk_full() && self.possible_voters() >= 3 {
                        MISSES
                    } else {
                        0
                    },
                    ..MemberState::default()
                },
                None => return None,
            };
            let leader = self.leadership.leader.as_ref();
            let struggles = self.raft.driver.reports_disk_trouble(server.id)
                || leader.is_some_and(|leader| leader.liveness.is_behind(server.id));
            // There is no stream to a spare, so only the polls tell whether that runs.
            let is_absent = server.role != Role::Spare
                && leader.is_some_and(|it| it.handovers.is_absent(server.id));
            let is_demoted = self.raft.members.roles.demoted.contains_key(&server.id);
            Some(MemberView {
                id: server.id,
                role: server.role,
                online: known.misses < MISSES,
                responds: known.misses == 0 && !is_absent,
                is_capped: driver.is_capped(server.id),
                is_ready: if server.id == self.settings.id {
                    self.now >= roles.keeps_lead_until
                } else if server.role == Role::Spare {
                    // It catches up during its promotion.
                    known.runs_dq
                } else {
                    let peer = progress.iter().find(|peer| peer.id == server.id);
                    peer.is_some_and(|it| it.match_index >= roles.polled_index.max(1))
                        && driver.unavailable(server.id).is_none()
                        && !driver.runs_c_dqlite(server.id)
                },
                domain: known.domain,
                weight: known.weight,
                setbacks: known.failures(self.now)
                    + u32::from(struggles)
                    + DEMOTION_SETBACKS * u32::from(is_demoted),
            })
        };
        members.servers.iter().map(view).collect()
    }

    /// Starts a change, unless it is already in progress, or the cluster would be left without a majority.
    pub(super) fn change_role(&mut self, change: RoleChange) {
        let is_same =
            |(_, other): (_, RoleChange)| (other.id, other.role) == (change.id, change.role);
        let endangers_majority = change.role != Role::Voter
            && (self.raft.driver.unavailable_without(change.id)).is_some();
        if self.raft.members.roles.changing.is_some_and(is_same) || endangers_majority {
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
        self.raft.mark_due();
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
