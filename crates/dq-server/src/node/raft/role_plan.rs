//! Role planning: a pure function that picks the next role change.
//!
//! Once a second the leader calls `next_change` with each member's role, failure domain, weight and reachability. The
//! first rule that applies determines the change:
//!
//! 1. too few voters are online: promote a standby or spare;
//! 2. a voter is offline and enough others are online: make it a spare;
//! 3. there are too many voters: demote one. That is the leader only if it is capped or too heavy, and it then hands over first;
//! 4. one failure domain has no voter while another has two: promote there (rule 3 then restores the count);
//! 5. a voter is capped at standby, or heavier than another member in its failure domain: promote another (rule 3 again);
//! 6. a capped member is a spare: make it a standby. It counts towards no target;
//! 7. rules 1 to 3 for the other standbys.
//!
//! An offline member keeps its role until it has been replaced. Any two of three voters form a quorum. If the offline
//! one were demoted, both of the others would be required, and if one of them then failed, the demoted member's return
//! would not help.
//!
//! Candidates for promotion are ranked by: fewest setbacks (so that a member that cannot catch up does not block the
//! others), fewest holders of the role in their failure domain, lowest weight, most senior current role, and position
//! in the configuration. Demotion uses the reverse order. With fewer than three members only the leader votes, because
//! two voters tolerate fewer failures than one.

use std::cmp::Reverse;

use dq_wire::Role;

use crate::config::RoleTargets;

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
    /// Whether it is capped at standby.
    pub is_capped: bool,
    /// Whether it runs dq and, unless it is a spare, has caught up. For the leader itself, whether it may hand over the lead.
    pub is_ready: bool,
    /// The failure domain: members of one domain may fail together.
    pub domain: u64,
    /// The weight; lighter members are preferred.
    pub weight: u64,
    /// The number of recently failed promotions, plus one while the member lags or reports disk trouble, plus
    /// a few if an operator has demoted it.
    pub setbacks: u32,
}

impl MemberView {
    /// Returns whether it is healthy enough to get a vote or the lead that is not in danger where it is.
    pub(super) fn is_fit(&self) -> bool {
        self.responds && self.is_ready && self.setbacks == 0
    }

    /// Returns whether it should give its vote to another member.
    fn yields_to(&self, other: &MemberView) -> bool {
        !other.is_capped
            && (self.is_capped || self.domain == other.domain && self.weight > other.weight)
    }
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
    let counted = || {
        members
            .iter()
            .filter(|m| !m.is_capped || m.role == Role::Voter)
    };
    let voters_wanted = voters_wanted(counted().count(), targets);
    let online = |role| counted().filter(move |m| m.role == role && m.online);
    let voters = online(Role::Voter).count();

    if voters < voters_wanted {
        let candidates = counted().filter(|m| m.responds && m.role != Role::Voter);
        if let Some(member) = best(candidates, members, Role::Voter) {
            return change(member, Role::Voter, "too few voters");
        }
    }
    let silent = |role| counted().filter(move |m| m.role == role && m.id != me && !m.online);
    if voters >= voters_wanted
        && let Some(member) = silent(Role::Voter).next()
    {
        return change(
            member,
            if member.is_capped {
                Role::Standby
            } else {
                Role::Spare
            },
            "it is unresponsive or cannot store or vote, and has been replaced",
        );
    }
    if voters > voters_wanted {
        let is_replaced = |m: &MemberView| online(Role::Voter).any(|other| m.yields_to(other));
        // Of several equal members the first is picked, so the leader comes last.
        let others = online(Role::Voter).filter(|m| m.id != me);
        let leader = online(Role::Voter).filter(|m| m.id == me && m.is_ready && is_replaced(m));
        match worst(others.chain(leader), members, Role::Voter) {
            Some(m) if m.is_capped => return change(m, Role::Standby, "it is capped at standby"),
            Some(m) if is_replaced(m) => {
                return change(m, Role::Standby, "a lighter member has its vote");
            }
            Some(m) => return change(m, Role::Spare, "too many voters"),
            None => {}
        }
    }
    if voters == voters_wanted && counted().count() >= 3 {
        let in_domain = |domain| online(Role::Voter).filter(|m| m.domain == domain).count();
        let crowded = online(Role::Voter).any(|m| in_domain(m.domain) > 1);
        let missing = counted().filter(|m| {
            m.responds && m.setbacks == 0 && m.role != Role::Voter && in_domain(m.domain) == 0
        });
        if let (true, Some(member)) = (crowded, best(missing, members, Role::Voter)) {
            return change(member, Role::Voter, "no voter in its failure domain");
        }
    }
    if voters == voters_wanted
        && let Some((member, why)) = better_voter(members, me)
    {
        return change(member, Role::Voter, why);
    }
    if let Some(member) = members
        .iter()
        .find(|m| m.is_capped && m.role == Role::Spare && m.responds)
    {
        return change(member, Role::Standby, "it is capped at standby");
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

/// Returns a member that should take the vote of a capped or heavier one, and why.
fn better_voter(members: &[MemberView], me: u64) -> Option<(&MemberView, &'static str)> {
    let voters = || members.iter().filter(|m| m.role == Role::Voter);
    // With a voter in trouble, a further one would only enlarge the quorum, or be taken for its replacement.
    if !voters().all(|m| m.responds && m.setbacks == 0) {
        return None;
    }
    let yielding = || voters().filter(|m| m.id != me || m.is_ready);
    let has_capped = yielding().any(|m| m.is_capped);
    let candidates = members.iter().filter(|m| {
        // A cap is stricter than an operator's demotion.
        let is_fit = m.is_fit() || has_capped && m.responds && m.is_ready;
        m.role != Role::Voter && is_fit && yielding().any(|voter| voter.yields_to(m))
    });
    let why = if has_capped {
        "a voter is capped at standby"
    } else {
        "it is lighter than a voter in its failure domain"
    };
    Some((best(candidates, members, Role::Voter)?, why))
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
    candidates.min_by_key(|member| Reverse((member.is_capped, rank(member, members, wanted))))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `1:v 2:b,d1,w2 3:s,off`: id, role (v voter, b standby, s spare), domain, weight, setbacks (f),
    /// just stopped (gone), capped (cap), not caught up (late), offline.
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
                is_capped: false,
                is_ready: true,
                domain: 0,
                weight: 0,
                setbacks: 0,
            };
            for part in parts {
                match part.split_at(1) {
                    ("d", n) => view.domain = n.parse().expect("a number"),
                    ("w", n) => view.weight = n.parse().expect("a number"),
                    ("f", n) => view.setbacks = n.parse().expect("a number"),
                    ("c", "ap") => view.is_capped = true,
                    ("l", "ate") => view.is_ready = false,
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
    fn capped_member_gets_the_data_and_no_vote() {
        check(3, 0, 1, "1:v 2:v 3:v 4:s,cap,d2", "4:b");
        check(3, 1, 1, "1:v 2:v 3:v 4:b,cap 5:s", "5:b");
        check(3, 1, 1, "1:v 2:v 3:v 4:b,cap,off 5:b", "");
        check(3, 3, 1, "1:v 2:v 3:v,off 4:b,cap", "");
        check(3, 3, 1, "1:v 2:b 3:b,cap", "");
    }

    #[test]
    fn capped_voter_keeps_its_vote_until_another_has_taken_it() {
        check(3, 3, 1, "1:v 2:v 3:v,cap", "");
        check(3, 3, 1, "1:v 2:v 3:v,cap 4:b,cap", "");
        check(3, 0, 1, "1:v 2:v 3:v,cap 4:s,w9", "3:b 4:v");
        check(3, 3, 1, "1:v 2:v 3:v,cap,off 4:b", "3:b 4:v");
        check(3, 3, 1, "1:v,cap 2:b", "1:b 2:v");
        check(3, 3, 1, "1:v 2:v 3:v,cap 4:b,f3", "3:b 4:v");
        assert_eq!(first_change("1:v 2:v 3:v,cap 4:b"), Some((4, Role::Voter)));
    }

    #[test]
    fn vote_goes_back_to_a_lighter_standby() {
        check(3, 3, 1, "1:v 2:v 3:v,w9 4:b", "3:b 4:v");
        check(3, 3, 1, "1:v,w9 2:v 3:v 4:b", "1:b 4:v");
        check(3, 1, 1, "1:v 2:v 3:s 4:v,w5 5:b,w9", "3:v 4:b 5:s");
        check(3, 3, 1, "1:v,w9 2:v,w9 3:v 4:b", "2:b 4:v");
        for unchanged in ["4:b,w9", "4:b,d1", "4:b,late", "4:b,f1", "4:b,gone"] {
            check(3, 3, 1, &format!("1:v,d1 2:v,d2 3:v,w9 {unchanged}"), "");
        }
        check(3, 3, 1, "1:v 2:v,gone 3:v,w9 4:b", "");
        check(3, 3, 1, "1:v,w9,late 2:v 3:v 4:b", "");
    }

    /// The leader changes whenever it is demoted, as after a handover.
    #[test]
    fn roles_of_any_cluster_settle() {
        let mut rng = dq_raft::testing::rng::Rng::new(1);
        for _ in 0..20_000 {
            let text = String::from_iter((1..=rng.between(1, 8)).map(|id| {
                let role = if id == 1 {
                    "v"
                } else {
                    *rng.pick(&["v", "b", "s"])
                };
                let other = rng.pick(
                    &["", "", "", "", ",cap", ",late", ",f1", ",off"]
                        [..if id == 1 { 6 } else { 8 }],
                );
                format!(
                    "{id}:{role},d{},w{}{other} ",
                    rng.between(0, 2),
                    rng.between(0, 2)
                )
            }));
            let targets = RoleTargets {
                voters: *rng.pick(&[1, 3, 5]),
                standbys: *rng.pick(&[0, 1, 3]),
            };
            let (mut now, mut me, mut changes) = (members(&text), 1, 0);
            while let Some(change) = next_change(&now, me, &targets) {
                changes += 1;
                assert!(changes <= 40, "{text} with {targets:?}");
                if change.id == me {
                    let successors = now.iter().filter(|m| {
                        m.role == Role::Voter && m.online && !m.is_capped && m.id != me
                    });
                    me = successors.min_by_key(|m| m.weight).expect("a successor").id;
                } else {
                    let member = &mut now[change.id as usize - 1];
                    assert!(!member.is_capped || change.role == Role::Standby, "{text}");
                    member.role = change.role;
                }
            }
        }
    }

    #[test]
    fn voters_spread_across_failure_domains() {
        check(3, 1, 1, "1:v,d1 2:v,d1 3:v,d2 4:b,d3", "2:b 4:v");
    }
}
