//! Advice for the operator.

use dq_client::internals::{NodeStatus, Obstacle};
use dq_client::{Member, Role};
use dq_raft::DiskTrouble;
use dq_wire::raft_rpc::PAYLOAD_SIZE_MAX;

use super::{MemberState, Report, State, is, name};

const RECOVER: &str = "if the majority is permanently lost, stop the node with the latest data, and run `dq-server recover` there";

/// Where the cluster may still be intact, the advice names the manual, with its precautions, instead of the command.
const SEE_RECOVERY: &str = "see \"Recover from a lost majority\" in docs/RECOVERY.md";

/// It names the command, because the dashboard shows the same advice.
const ASK_ALL: &str = "run `dq-server status --server` with all current nodes";

impl Report {
    /// Returns why a member must not be removed, if the remaining voters would not form a majority.
    pub(crate) fn objection_to_removal(&self, id: u64) -> Option<String> {
        if self.failure_tolerance().is_none() {
            return Some(format!("no member can be removed now. {}", self.verdict()));
        }
        let (all, responding) = self.voters_without(Some(id));
        // The only voter hands over to a successor.
        (all > 0 && responding < all / 2 + 1).then(|| {
            format!(
                "without node {id}, {responding} of {all} voters respond, so the cluster would have no majority: {}; with \
                 `member remove --force`, only the leader's view counts",
                self.steps().join("; ")
            )
        })
    }

    /// Returns whether too few voters would be working without this one. Those that only lag count as working.
    pub(crate) fn depends_on(&self, id: u64) -> bool {
        let unheard = self.leader_status().map_or(&[][..], |it| &it.silent);
        let working = self.responding().filter(|seen| {
            seen.member.role == Role::Voter
                && seen.member.id != id
                && seen.disk().is_none()
                && !lacks_log(seen)
                && !unheard.contains(&seen.member.id)
        });
        let (all, _) = self.voters_without(Some(id));
        let is_voter = self.member(id).is_some_and(|it| it.role == Role::Voter);
        is_voter && all > 0 && working.count() <= all / 2
    }

    /// Returns the member that should take over from the only voter, or else what to do.
    pub(crate) fn successor_of(&self, id: u64) -> Result<u64, String> {
        let others = self.members.iter().filter(|seen| seen.member.id != id);
        let healthy =
            others.filter(|seen| !self.is_unhealthy(seen) && !self.is_capped(seen.member.id));
        let rank = |seen: &&MemberState| {
            let is_spare = seen.member.role == Role::Spare;
            (seen.runs_c_dqlite(), is_spare, self.lag(seen))
        };
        match healthy.min_by_key(rank) {
            Some(seen) => Ok(seen.member.id),
            None if self.members.len() == 1 => Err(format!(
                "node {id} is the only member: add another node first, with `dq-server run --join`"
            )),
            None if self.counted().count() == 1 => Err(format!(
                "node {id} is the only voter, and the others are capped at standby: restart one without --standby-only"
            )),
            None => Err(format!(
                "node {id} is the only voter, and no other member can take over: {}",
                self.steps().join("; ")
            )),
        }
    }

    /// Returns a warning if automatic roles will undo the role that an operator has just given to a member.
    pub(crate) fn objection_to_role(&self, id: u64) -> Option<String> {
        let targets = &self.leader_status()?.report;
        let voters_wanted = match targets.voters_wanted? {
            _ if self.counted().count() < 3 => 1,
            wanted => wanted,
        };
        let usable = || {
            self.counted()
                .filter(|seen| seen.silence().or(seen.disk()).is_none())
        };
        let others = |role| {
            usable()
                .filter(|it| it.member.role == role && it.member.id != id)
                .count() as u64
        };
        let [voters, standbys, spares] = [Role::Voter, Role::Standby, Role::Spare].map(others);
        // The leader fills a vacancy with another member if it can.
        let replacements = voters + standbys + spares;
        let change = match usable().find(|seen| seen.member.id == id)?.member.role {
            Role::Voter if voters >= voters_wanted => {
                format!("reduce the number of voters to {voters_wanted}")
            }
            Role::Voter => return None,
            _ if replacements < voters_wanted => format!("make node {id} a voter"),
            Role::Standby
                if standbys.saturating_sub(voters_wanted.saturating_sub(voters))
                    >= targets.standbys_wanted? =>
            {
                format!(
                    "reduce the number of standbys to {}",
                    targets.standbys_wanted?
                )
            }
            Role::Spare if replacements - voters_wanted < targets.standbys_wanted? => {
                format!("make node {id} a standby")
            }
            _ => return None,
        };
        Some(format!(
            "roles are automatic, so in a few seconds the leader will {change}: for a lasting change, restart the nodes \
             with --roles off"
        ))
    }

    /// Summarises the cluster's health and what to do next.
    pub(crate) fn verdict(&self) -> String {
        if let Some(doubt) = self.doubt() {
            return doubt;
        }
        let state = match self.failure_tolerance() {
            None => "The cluster has no majority".to_owned(),
            Some(_) if self.leader().is_none() => "The cluster has no leader".to_owned(),
            Some(0) if self.voters_without(None).0 == 1 => {
                "With one voter there is no failover".to_owned()
            }
            Some(0) => "Losing a voter will stop writes".to_owned(),
            Some(1) => "The cluster tolerates the loss of 1 voter".to_owned(),
            Some(count) => format!("The cluster tolerates the loss of {count} voters"),
        };
        if self.exit_code() == 0 {
            return format!("Healthy. {state}.");
        }
        let steps = self.steps().join("; ");
        // With all voters at work, the steps would not change the state, so they do not follow it as its remedy.
        let (all, responding) = self.voters_without(None);
        if self.leader().is_some() && responding == all {
            return format!("Needs attention: {steps}. {state}.");
        }
        format!("{state}: {steps}.")
    }

    /// Returns the verdict on a cluster that looks broken from here, but may well be working.
    fn doubt(&self) -> Option<String> {
        let gone = self.gone();
        if gone.is_empty() {
            return None;
        }
        let gone = names(&gone);
        if let Some(id) = self.findings.removed {
            return Some(format!(
                "Node {id} was removed from the cluster, so its member list may be out of date: {ASK_ALL}, or start {gone}."
            ));
        }
        let if_lost = format!(" If the voters are permanently lost, {SEE_RECOVERY}.");
        let leader = self.leader().filter(|_| self.has_distant_majority());
        if let Some(leader) = leader.or(self.findings.distant_leader) {
            return Some(format!(
                "Node {leader} is reported to lead, but this machine cannot reach {gone}: clients must reach the \
                 members at these addresses, so check the network, or run the command on a member's machine. If a node \
                 has just stopped, start it."
            ));
        }
        let roles: Vec<Role> = self.responding().map(|seen| seen.member.role).collect();
        (!roles.is_empty() && roles.iter().all(|role| *role == Role::Spare)).then(|| {
            format!(
                "Only spares respond, and their member lists may be out of date: {ASK_ALL}, or start {gone}.{if_lost}"
            )
        })
    }

    /// Returns whether the leader owes its majority to voters that do not respond to this machine.
    fn has_distant_majority(&self) -> bool {
        let unheard = self.leader_status().map_or(&[][..], |it| &it.silent);
        let is_heard_voter = |seen: &&MemberState| {
            seen.member.role == Role::Voter && !unheard.contains(&seen.member.id)
        };
        let distant = self.gone().into_iter().filter(is_heard_voter).count();
        let near = self.responding().filter(is_heard_voter).count();
        let (all, _) = self.voters_without(None);
        near <= all / 2 && near + distant > all / 2
    }

    /// Returns the members that seem to be down.
    fn gone(&self) -> Vec<&MemberState> {
        let has_moved =
            |seen: &MemberState| self.findings.moved.iter().any(|(it, _)| *it == seen.member);
        self.silent()
            .filter(|seen| !has_expired(seen) && !has_moved(seen))
            .collect()
    }

    /// Returns what the operator should do.
    fn steps(&self) -> Vec<String> {
        let mut steps: Vec<String> = self
            .members
            .iter()
            .filter_map(|seen| self.remedy(seen))
            .collect();
        let damaged = self.members.iter().filter(|seen| seen.damaged_pages() > 0);
        steps.extend(damaged.map(|seen| {
            let (id, count) = (seen.member.id, seen.damaged_pages());
            let pages = if count == 1 { "page" } else { "pages" };
            format!("node {id} has {count} damaged {pages} that it has not repaired: see \"Damaged pages\" in docs/RECOVERY.md")
        }));
        let (has_leader, has_majority) =
            (self.leader().is_some(), self.failure_tolerance().is_some());
        let gone = self.gone();
        if !gone.is_empty() {
            let alternative = match gone[..] {
                _ if !has_leader || !has_majority => String::new(),
                [only] => format!(
                    ", or if it is permanently lost, run `dq-server member remove {}`",
                    only.member.id
                ),
                _ => {
                    ", or remove those that are permanently lost with `dq-server member remove ID`"
                        .to_owned()
                }
            };
            steps.push(format!("start {}{alternative}", names(&gone)));
        }
        // Voters that lost their logs wait for a leader, which cannot be elected without them.
        let may_be_lost = !gone.is_empty() || self.members.iter().any(lacks_log);
        let is_led = has_leader || self.findings.distant_leader.is_some();
        if may_be_lost && !is_led && !has_majority && self.findings.moved.is_empty() {
            // A spare or a removed node may not know that its list is old.
            steps.push(format!("if this member list is out of date, {ASK_ALL}"));
            steps.push(RECOVER.to_owned());
        }
        if !is_led && !has_majority && !self.findings.moved.is_empty() {
            steps.push(format!(
                "if most voters cannot return to their addresses, {SEE_RECOVERY}"
            ));
        }
        if steps.is_empty() && !has_leader {
            let reason = self.members.iter().find_map(MemberState::no_leader_because);
            let unknown = "wait for the election, or see the members' logs for the cause";
            steps.push(reason.unwrap_or(unknown).to_owned());
        }
        let unusable = self
            .members
            .iter()
            .filter(|seen| seen.has_unusable_credentials());
        steps.extend(unusable.map(|seen| {
            format!(
                "node {} cannot reload its credentials, so see the notes below",
                seen.member.id
            )
        }));
        if self.are_writers_blocked() {
            steps.push(
                "an open transaction is blocking other writers, so see the notes below".to_owned(),
            );
        }
        if has_leader && self.is_backup_overdue(std::time::SystemTime::now()) {
            steps.push(
                "the backup is overdue, so see the notes below, or the leader's log".to_owned(),
            );
        }
        steps
    }

    /// Returns whether a member runs C dqlite, and there is more data than its recent releases accept in a snapshot.
    fn may_refuse_snapshot(&self, seen: &MemberState) -> bool {
        let is_large = |leader: &NodeStatus| leader.database_bytes > PAYLOAD_SIZE_MAX;
        seen.runs_c_dqlite() && self.leader_status().is_some_and(is_large)
    }

    /// Returns the remedy for a member that is running but not doing its job.
    fn remedy(&self, seen: &MemberState) -> Option<String> {
        let Member { id, address, .. } = &seen.member;
        if let Some((_, new)) = self.findings.moved.iter().find(|(it, _)| it.id == *id) {
            return Some(format!(
                "node {id} has moved to {new}, which only a leader can record: restart it with --address {address}"
            ));
        }
        if has_expired(seen) {
            return Some(format!("give node {id} at {address} a new certificate"));
        }
        if let Some(disk) = seen.disk() {
            let remedy = match DiskTrouble::from_code(disk) {
                Some(DiskTrouble::Full) => "free space or inodes there",
                Some(DiskTrouble::Emptied) => {
                    "run `dq-server backup` now, and only then restart that node"
                }
                Some(DiskTrouble::Hangs) | None => "check the machine's storage",
            };
            return Some(format!("the disk of node {id} {}: {remedy}", is(disk)));
        }
        if seen.silence().is_some() || !self.fails(seen) {
            return None;
        }
        Some(if lacks_log(seen) {
            format!("node {id} votes again once a leader has sent it the log")
        } else if self.is_behind(seen)
            && self.leader_report(seen).is_some_and(|it| it.is_catching_up)
        {
            format!("node {id} at {address} is catching up: wait for it")
        } else if self.is_behind(seen) && self.may_refuse_snapshot(seen) {
            format!(
                "node {id} at {address} is not catching up: C dqlite 1.18.7 and later accept no snapshot above 500 MiB, so \
                 unless it runs an older C dqlite, replace it with a dq node"
            )
        } else if self.is_behind(seen) {
            format!(
                "node {id} at {address} is not catching up: unless it has just started, check its disk and its network"
            )
        } else {
            let next = match seen.no_leader_because() {
                Some(reason) => format!(", and says: {reason}"),
                None => ": unless it has just started, check the network between them".to_owned(),
            };
            format!("node {id} at {address} is not following the leader{next}")
        })
    }
}

fn names(members: &[&MemberState]) -> String {
    Vec::from_iter(members.iter().copied().map(name)).join(", ")
}

fn lacks_log(seen: &MemberState) -> bool {
    seen.member.role == Role::Voter && seen.node.as_ref().is_some_and(|node| node.has_no_vote)
}

fn has_expired(seen: &MemberState) -> bool {
    matches!(
        seen.state,
        State::Unreachable(_, Some(Obstacle::NodeCertificateOutOfDate))
    )
}
