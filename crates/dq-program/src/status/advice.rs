//! Advice for the operator.

use dq_client::{Member, Obstacle, Role};

use super::{MemberState, Report, State, is, name};

impl Report {
    /// Returns why a member must not be removed, if the remaining voters would not form a majority.
    pub(crate) fn objection_to_removal(&self, id: u64) -> Option<String> {
        if self.failure_tolerance().is_none() {
            return Some(format!(
                "the cluster has no majority, so no member can be removed: {}",
                self.recovery_advice()
            ));
        }
        let (all, responding) = self.voters_without(Some(id));
        (responding < all / 2 + 1).then(|| {
            format!(
                "without node {id}, {responding} of {all} voters respond, so the cluster would have no majority: start \
                 the others first, or remove those that are permanently lost; `member remove --force` removes it anyway"
            )
        })
    }

    /// Returns what to do when the majority is lost.
    fn recovery_advice(&self) -> String {
        let missing: Vec<String> = self.silent().map(name).collect();
        let start = if missing.is_empty() {
            String::new()
        } else {
            format!("start {}; ", missing.join(", "))
        };
        format!(
            "{start}if the majority is permanently lost, stop the node with the latest data, and run `dq-server recover` there"
        )
    }

    /// Summarises the cluster's health and what to do next.
    pub(crate) fn verdict(&self) -> String {
        let failure_tolerance = match self.failure_tolerance() {
            None => "The cluster has no majority".to_owned(),
            Some(0) => "Losing a voter will stop writes".to_owned(),
            Some(1) => "1 more voter may fail".to_owned(),
            Some(count) => format!("{count} more voters may fail"),
        };
        let mut steps: Vec<String> = self.0.iter().filter_map(|seen| self.remedy(seen)).collect();
        let is_gone = |seen: &&MemberState| !has_expired(seen);
        let gone: Vec<&MemberState> = self.silent().filter(is_gone).collect();
        // Voters that lost their logs wait for a leader, which cannot be elected without them.
        let lacks_log = |seen: &MemberState| {
            seen.member.role == Role::Voter
                && seen.node.as_ref().is_some_and(|node| node.has_no_vote)
        };
        let is_stuck = self.leader().is_none() && self.0.iter().any(lacks_log);
        let has_disk_trouble = self.0.iter().any(|seen| seen.disk().is_some());
        match (self.failure_tolerance(), gone.is_empty()) {
            // A leader has a majority of running voters, so their disks need attention, not a recovery.
            (None, false) if !has_disk_trouble || self.leader().is_none() => steps.push(self.recovery_advice()),
            (None, true) if is_stuck => steps.push(self.recovery_advice()),
            (_, false) => steps.push(match &gone[..] {
                [only] => format!(
                    "start {}, or if it is permanently lost, run `dq-server member remove {}`",
                    name(only),
                    only.member.id
                ),
                several => format!(
                    "start {}, or remove those that are permanently lost with `dq-server member remove ID`",
                    Vec::from_iter(several.iter().copied().map(name)).join(", ")
                ),
            }),
            (_, true) if self.leader().is_none() && steps.is_empty() => {
                let reason = self.0.iter().find_map(MemberState::no_leader_because);
                let unknown = "there is no leader yet: see the members' logs for the cause";
                steps.push(reason.unwrap_or(unknown).to_owned());
            }
            (_, true) => {}
        }
        if steps.is_empty() {
            format!("{failure_tolerance}.")
        } else {
            format!("{failure_tolerance}: {}.", steps.join("; "))
        }
    }

    /// Returns the remedy for a member that is running but not doing its job.
    fn remedy(&self, seen: &MemberState) -> Option<String> {
        let Member { id, address, role } = &seen.member;
        if has_expired(seen) {
            return Some(format!("give node {id} at {address} a new certificate"));
        }
        if let Some(disk) = seen.disk() {
            let remedy = match disk {
                "full" => "free space there",
                "has lost the data directory" => {
                    "run `dq-server backup` now, and only then restart that node"
                }
                _ => "check the machine's storage",
            };
            return Some(format!("the disk of node {id} {}: {remedy}", is(disk)));
        }
        if seen.silence().is_some() || *role != Role::Voter || self.acknowledges(seen) {
            return None;
        }
        Some(if seen.node.as_ref().is_some_and(|node| node.has_no_vote) {
            format!("node {id} votes again once a leader has sent it the log")
        } else if self.is_behind(seen)
            && self.leader_report(seen).is_some_and(|it| it.is_catching_up)
        {
            format!("node {id} at {address} is catching up: wait for it")
        } else if self.is_behind(seen) {
            format!("node {id} at {address} is not catching up: check its disk and its network")
        } else {
            let next = match seen.no_leader_because() {
                Some(reason) => format!(", and says: {reason}"),
                None => ": check the network between them".to_owned(),
            };
            format!("node {id} at {address} is not following the leader{next}")
        })
    }
}

fn has_expired(seen: &MemberState) -> bool {
    matches!(
        seen.state,
        State::Unreachable(_, Some(Obstacle::NodeCertificateOutOfDate))
    )
}
