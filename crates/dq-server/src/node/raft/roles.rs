//! Role management: the leader promotes and demotes members to meet the role targets.
//!
//! Raft sends no messages to spares, so the leader polls every member once a second over the client protocol. A member
//! that misses three polls, or reports disk trouble in them, counts as offline. So does a voter that cannot vote
//! because it has lost its log. Changes are made one at a time and logged when they commit. Role management pauses
//! while a client is changing the membership, and a promotion that is waiting for its member to catch up is preempted
//! by any other change.
//!
//! Role planning: a pure function that picks the next role change.
//!
//! Once a second the leader calls `next_change` with each member's role, failure domain, weight and reachability. The
//! first rule that applies determines the change:
//!
//! 1. too few voters are online: promote a standby or spare;
//! 2. a voter is offline and enough others are online: make it a spare;
//! 3. there are too many voters: demote one, but never the leader;
//! 4. one failure domain has no voter while another has two: promote there (rule 3 then restores the count);
//! 5. the same for standbys.
//!
//! An offline member keeps its role until it has been replaced. Any two of three voters form a quorum. If the offline
//! one were demoted, both of the others would be required, and if one of them then failed, the demoted member's return
//! would not help.
//!
//! Candidates for promotion are ranked by: fewest setbacks (so that a member that cannot catch up does not block the
//! others), fewest holders of the role in their failure domain, lowest weight, most senior current role, and position
//! in the configuration. Demotion uses the reverse order. With fewer than three members only the leader votes, because
//! two voters tolerate fewer failures than one.
//!
//! C dqlite leaves role management to go-dqlite's `app` package, so without Go, failed voters are not replaced.

use std::collections::BTreeMap;

use dq_raft::log::identity::ClusterId;
use dq_raft::{ChangeError, ChangeToken};
use dq_wire::{Configuration, Role, Server};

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
        for old in &before.servers {
            let by_operator = match (old.role, after.server(old.id).map(|new| new.role)) {
                (Role::Voter, Some(Role::Standby | Role::Spare)) => {
                    count(Role::Voter) < targets.voters
                }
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
        let wanted = voters_wanted(driver.configuration().servers.len(), &targets);
        let has_surplus = self.ids_with(Role::Voter).count() > wanted;
        if self.leadership.serving().is_some_and(|leader| {
            leader.handovers.is_active() || has_surplus && self.now < leader.serving_since + POLL_MS
        }) {
            return;
        }
        let Some(views) = self.member_views().into_iter().collect::<Option<Vec<_>>>() else {
            return; // a member has not been polled yet
        };
        if let Some(change) = next_change(&views, self.settings.id, &targets) {
            self.change_role(change);
        }
    }

    /// Returns the leader's view of each member, or `None` for one that has not been polled yet.
    pub(super) fn member_views(&self) -> Vec<Option<MemberView>> {
        let members = self.raft.driver.configuration();
        let view = |server: &Server| {
            let known = match self.raft.members.roles.members.get(&server.id) {
                Some(known) => *known,
                None if server.id == self.settings.id => MemberState {
                    domain: self.settings.failure_domain,
                    weight: self.raft.members.weight,
                    // A full leader has to be replaced first if no majority could store without it. A second voter
                    // alone would not help.
                    misses: if self.raft.driver.is_disk_full() && members.servers.len() >= 3 {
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

/// A member as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberView {
    pub id: u64,
    /// The current role.
    pub role: Role,
    /// Whether the member responds to polls and can store entries.
    pub online: bool,
    /// Whether nothing suggests that it has just stopped. In an idle cluster its log would still look current, and giving
    /// it a vote would only enlarge the quorum.
    pub responds: bool,
    /// The failure domain: members of one domain may fail together.
    pub domain: u64,
    /// The weight; lighter members are preferred.
    pub weight: u64,
    /// The number of recently failed promotions, plus one while the member lags or reports disk trouble, plus
    /// [`DEMOTION_SETBACKS`] if an operator has demoted it.
    pub setbacks: u32,
}

/// A change of one member's role, with the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RoleChange {
    pub id: u64,
    /// The new role.
    pub role: Role,
    /// The reason, for the log.
    pub why: &'static str,
}

/// Returns how many of so many members should vote.
pub(super) fn voters_wanted(members: usize, targets: &RoleTargets) -> usize {
    if members < 3 {
        1
    } else {
        targets.voters.max(1)
    }
}

/// Returns the next change, if any. `members` is in the order of the configuration; `me` is the leader.
pub(crate) fn next_change(
    members: &[MemberView],
    me: u64,
    targets: &RoleTargets,
) -> Option<RoleChange> {
    let change = |member: &MemberView, role, why| {
        Some(RoleChange {
            id: member.id,
            role,
            why,
        })
    };
    let voters_wanted = voters_wanted(members.len(), targets);
    let online = |role| members.iter().filter(move |m| m.role == role && m.online);
    let voters = online(Role::Voter).count();

    if voters < voters_wanted {
        let candidates = members
            .iter()
            .filter(|m| m.responds && m.role != Role::Voter);
        if let Some(member) = best(candidates, members, Role::Voter) {
            return change(member, Role::Voter, "too few voters");
        }
    }
    let silent = |role| {
        members
            .iter()
            .filter(move |m| m.role == role && m.id != me && !m.online)
    };
    if voters >= voters_wanted
        && let Some(member) = silent(Role::Voter).next()
    {
        return change(
            member,
            Role::Spare,
            "it is unresponsive or cannot store or vote, and has been replaced",
        );
    }
    if voters > voters_wanted {
        let candidates = online(Role::Voter).filter(|m| m.id != me);
        if let Some(member) = worst(candidates, members, Role::Voter) {
            return change(member, Role::Spare, "too many voters");
        }
    }
    if voters == voters_wanted && members.len() >= 3 {
        let in_domain = |domain| online(Role::Voter).filter(|m| m.domain == domain).count();
        let crowded = online(Role::Voter).any(|m| in_domain(m.domain) > 1);
        let missing = members.iter().filter(|m| {
            m.responds && m.setbacks == 0 && m.role != Role::Voter && in_domain(m.domain) == 0
        });
        if let (true, Some(member)) = (crowded, best(missing, members, Role::Voter)) {
            return change(member, Role::Voter, "no voter in its failure domain");
        }
    }
    let standbys = online(Role::Standby).count();
    if standbys < targets.standbys
        && let Some(member) = best(online(Role::Spare), members, Role::Standby)
    {
        return change(member, Role::Standby, "too few standbys");
    }
    if standbys >= targets.standbys
        && let Some(member) = silent(Role::Standby).next()
    {
        return change(
            member,
            Role::Spare,
            "it is unresponsive or cannot store, and has been replaced",
        );
    }
    if standbys > targets.standbys
        && let Some(member) = worst(online(Role::Standby), members, Role::Standby)
    {
        return change(member, Role::Spare, "too many standbys");
    }
    None
}

/// Returns a member's sort key for promotion to `wanted`. Lower is better.
fn rank(member: &MemberView, members: &[MemberView], wanted: Role) -> (u32, usize, u64, u64) {
    let in_same_domain = members
        .iter()
        .filter(|m| m.role == wanted && m.online && m.domain == member.domain)
        .count();
    (
        member.setbacks,
        in_same_domain,
        member.weight,
        member.role.to_wire(),
    )
}

pub(super) fn best<'a>(
    candidates: impl Iterator<Item = &'a MemberView>,
    members: &[MemberView],
    wanted: Role,
) -> Option<&'a MemberView> {
    candidates.min_by_key(|member| rank(member, members, wanted))
}

fn worst<'a>(
    candidates: impl Iterator<Item = &'a MemberView>,
    members: &[MemberView],
    wanted: Role,
) -> Option<&'a MemberView> {
    // Unlike `max_by_key`, this picks the first of several equal members.
    candidates.min_by_key(|member| std::cmp::Reverse(rank(member, members, wanted)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `1:v 2:b,d1,w2 3:s,off`: id, role (v voter, b standby, s spare), domain, weight, setbacks (f),
    /// just stopped (gone), offline.
    fn members(text: &str) -> Vec<MemberView> {
        let member = |word: &str| {
            let (id, rest) = word.split_once(':').expect("id:role");
            let mut parts = rest.split(',');
            let role = match parts.next() {
                Some("v") => Role::Voter,
                Some("b") => Role::Standby,
                _ => Role::Spare,
            };
            let id = id.parse().expect("a number");
            let mut view = MemberView {
                id,
                role,
                online: true,
                responds: true,
                domain: 0,
                weight: 0,
                setbacks: 0,
            };
            for part in parts {
                match part.split_at(1) {
                    ("d", n) => view.domain = n.parse().expect("a number"),
                    ("w", n) => view.weight = n.parse().expect("a number"),
                    ("f", n) => view.setbacks = n.parse().expect("a number"),
                    ("g", "one") => view.responds = false,
                    _ => (view.online, view.responds) = (false, false),
                }
            }
            view
        };
        text.split_whitespace().map(member).collect()
    }

    /// Returns the first member to change roles, and its new role.
    fn first_change(before: &str) -> Option<(u64, Role)> {
        next_change(&members(before), 1, &RoleTargets::default()).map(|c| (c.id, c.role))
    }

    /// Applies changes until the roles are stable, then checks which members have changed.
    #[track_caller]
    fn check(voters: usize, standbys: usize, me: u64, before: &str, want: &str) {
        let targets = RoleTargets { voters, standbys };
        let mut now = members(before);
        let mut changes = 0;
        while let Some(change) = next_change(&now, me, &targets) {
            changes += 1;
            assert!(changes <= 20, "{before}: it comes to an end");
            let member = now.iter_mut().find(|m| m.id == change.id);
            let role = &mut member.expect("a member").role;
            assert_ne!(*role, change.role, "{before}: {change:?} changes something");
            *role = change.role;
        }
        let letter = |role| match role {
            Role::Voter => 'v',
            Role::Standby => 'b',
            Role::Spare => 's',
        };
        let changed: Vec<String> = members(before)
            .iter()
            .zip(&now)
            .filter(|(old, new)| old.role != new.role)
            .map(|(_, new)| format!("{}:{}", new.id, letter(new.role)))
            .collect();
        assert_eq!(changed.join(" "), want, "{before}");
    }

    #[test]
    fn planner_matches_go_dqlite() {
        check(3, 0, 1, "1:v 2:v 3:b", "3:v");
        check(1, 0, 1, "1:v 2:v", "2:s");
        check(3, 1, 1, "1:v 2:v 3:v 4:s", "4:b");
        check(1, 0, 1, "1:v 2:b", "2:s");
        check(3, 0, 1, "1:v 2:v 3:v,off 4:s", "3:s 4:v");
        check(1, 1, 3, "1:s 2:b,off 3:v", "1:b 2:s");
        check(3, 1, 4, "1:s 2:b 3:v 4:v", "1:b 2:v");
        check(3, 1, 1, "1:v,d1 2:v,d1 3:b,d1 4:b,d2", "4:v");
        check(1, 1, 1, "1:v,d1 2:s,d2 3:s,d1", "2:b");
        check(1, 1, 1, "1:v 2:s,d2,off 3:s", "3:b");
        check(3, 1, 1, "1:v 2:v 3:b,w2 4:b,w1", "4:v");
        check(1, 1, 1, "1:v 2:s,w1 3:s,w2", "2:b");
        check(1, 2, 1, "1:v 2:b,d1 3:s,d1,w1 4:s,d2,w2", "4:b");
    }

    #[test]
    fn offline_voter_is_replaced_before_demotion() {
        assert_eq!(first_change("1:v 2:v 3:v,off 4:s"), Some((4, Role::Voter)));
    }

    #[test]
    fn offline_member_keeps_role_until_replaced() {
        check(3, 3, 1, "1:v 2:v 3:v,off", "");
        check(3, 3, 1, "1:v 2:v,off 3:v 4:b,off", "");
        check(3, 3, 1, "1:v 2:v 3:v,off 4:b", "3:s 4:v");
        check(3, 1, 1, "1:v 2:v 3:b,off", "");
        check(3, 1, 1, "1:v 2:v 3:b,d1 4:b,d2,off", "3:v");
        check(3, 1, 1, "1:v 2:v 3:v 4:b,off 5:s", "4:s 5:b");
    }

    #[test]
    fn member_that_has_just_stopped_gets_no_vote() {
        check(3, 3, 1, "1:v 2:b,gone 3:v,off 4:v 5:b", "3:s 5:v");
        check(3, 3, 1, "1:v,d1 2:b,d2,gone 3:v,d3 4:v,d1", "");
    }

    #[test]
    fn members_with_setbacks_are_promoted_last() {
        check(3, 3, 1, "1:v 2:v 3:v,off 4:b,f1 5:b", "3:s 5:v");
        check(3, 3, 1, "1:v 2:v 3:v,off 4:b,f2 5:s,f1", "3:s 5:v");
        check(3, 3, 1, "1:v 2:v 3:v,off 4:b,f1", "3:s 4:v");
        check(3, 1, 1, "1:v,d1 2:v,d1 3:v,d2 4:b,d3,f1", "");
    }

    #[test]
    fn voter_count_is_one_below_three_members() {
        assert_eq!(first_change("1:v 2:b"), None);
        assert_eq!(first_change("1:v 2:b 3:s"), Some((2, Role::Voter)));
    }

    #[test]
    fn voters_spread_across_failure_domains() {
        check(3, 1, 1, "1:v,d1 2:v,d1 3:v,d2 4:b,d3", "2:b 4:v");
    }
}
