//! The members of a cluster and their state, for `dq-server status`, the health routes and error messages.
//!
//! ```text
//!   --server ─▶ member list, from the leader or the newest log ─▶ ask each member who leads ─▶ Report
//! ```

use std::time::{Duration, SystemTime};

use dq_client::internals::{NodeStatus, Obstacle};
use dq_client::{Cluster, Member, Role};
use dq_raft::DiskTrouble;
use dq_wire::{HostReport, MemberReport};

mod advice;
mod backups;
mod json;
mod notes;
mod output;
mod survey;

pub(crate) use json::ReportJson;
pub(crate) use notes::rough;
use survey::Findings;
pub(crate) use survey::ask_each;

/// A member's response.
#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// The id of the leader that the member knows.
    Responds(Option<u64>),
    /// Why there was no response.
    Unreachable(String, Option<Obstacle>),
}

/// A member and its response.
#[derive(Debug)]
pub(crate) struct MemberState {
    pub(crate) member: Member,
    state: State,
    /// Details, which C dqlite does not report.
    pub(crate) node: Option<NodeStatus>,
}

impl MemberState {
    fn has_checkpoint(&self) -> Option<bool> {
        self.node.as_ref().map(|node| node.report.has_checkpoint)
    }

    fn has_unusable_credentials(&self) -> bool {
        (self.host()).is_some_and(|it| it.is_reload_overdue || it.has_invalid_passwords)
    }

    fn damaged_pages(&self) -> u64 {
        self.host().map_or(0, |host| host.damaged_pages)
    }

    pub(crate) fn ask(cluster: &Cluster<'_>, member: Member) -> MemberState {
        let (state, node) = match cluster.leader_at(&member.address) {
            Ok(leader) => {
                let node = cluster.status_at(&member.address).ok().flatten();
                MemberState::interpret(&member, leader.map(|leader| leader.id), node)
            }
            Err(error) => (
                State::Unreachable(error.to_string(), error.obstacle()),
                None,
            ),
        };
        MemberState {
            member,
            state,
            node,
        }
    }

    /// Returns the state of a member, from the responses to LEADER and STATUS at its address.
    fn interpret(
        member: &Member,
        leader: Option<u64>,
        node: Option<NodeStatus>,
    ) -> (State, Option<NodeStatus>) {
        let report = node.as_ref().map(|node| &node.report);
        if let Some(other) = report
            .and_then(|report| report.id)
            .filter(|id| *id != member.id)
        {
            let why = match node {
                Some(NodeStatus { last_index: 0, .. }) => {
                    format!("node {other} is running there, in an empty directory")
                }
                _ => format!("its address leads to node {other}"),
            };
            return (State::Unreachable(why, None), None);
        }
        // With manual roles, only voters name the leader to clients.
        let follows = report.and_then(|report| report.follows);
        let follows = follows.filter(|id| *id != 0 && member.role == Role::Standby);
        (State::Responds(leader.or(follows)), node)
    }

    /// Returns whether this is a standby that cannot say whom it follows, because it runs C dqlite.
    fn hides_leader(&self) -> bool {
        self.member.role == Role::Standby && self.node.is_none()
    }

    /// Returns whether the member responds, but without details.
    fn runs_c_dqlite(&self) -> bool {
        self.silence().is_none() && self.node.is_none()
    }

    /// Returns whether the member reports itself as the leader.
    pub(crate) fn leads(&self) -> bool {
        self.state == State::Responds(Some(self.member.id))
    }

    fn host(&self) -> Option<&HostReport> {
        self.node.as_ref()?.report.host.as_ref()
    }

    /// Returns the problem with the member's disk, if any.
    fn disk(&self) -> Option<&str> {
        self.node.as_ref()?.disk.as_deref()
    }

    fn no_leader_because(&self) -> Option<&str> {
        self.node.as_ref()?.report.no_leader_because.as_deref()
    }

    /// Returns why the member did not respond, or `None` if it did.
    pub(crate) fn silence(&self) -> Option<&str> {
        match &self.state {
            State::Responds(_) => None,
            State::Unreachable(why, _) => Some(why),
        }
    }
}

/// The members and their responses.
#[derive(Debug)]
pub(crate) struct Report {
    members: Vec<MemberState>,
    findings: Findings,
}

impl Report {
    /// Returns the members with their responses.
    pub(crate) fn seen(&self) -> &[MemberState] {
        &self.members
    }

    /// Returns the member that reports itself as the leader.
    pub(crate) fn leader(&self) -> Option<u64> {
        Some(self.members.iter().find(|seen| seen.leads())?.member.id)
    }

    /// Returns the member with this id.
    pub(crate) fn member(&self, id: u64) -> Option<&Member> {
        let mut members = self.members.iter().map(|seen| &seen.member);
        members.find(|member| member.id == id)
    }

    /// Returns whether a member is capped at standby, by its own word if it responds, and otherwise by the leader's or another's.
    pub(crate) fn is_capped(&self, id: u64) -> bool {
        let reporting = self.members.iter().filter(|seen| seen.node.is_some());
        let witness = reporting.min_by_key(|seen| (seen.member.id != id, !seen.leads()));
        (witness.and_then(|seen| seen.node.as_ref()))
            .is_some_and(|it| it.report.capped.contains(&id))
    }

    /// Returns the members that count towards the targets for roles.
    fn counted(&self) -> impl Iterator<Item = &MemberState> + Clone {
        let counts = |it: &Member| it.role == Role::Voter || !self.is_capped(it.id);
        self.members.iter().filter(move |seen| counts(&seen.member))
    }

    /// Returns what the leader says about itself and the others.
    fn leader_status(&self) -> Option<&NodeStatus> {
        let leader = self.leader()?;
        let mut seen = self.members.iter();
        seen.find(|seen| seen.member.id == leader)?.node.as_ref()
    }

    /// Returns what the leader says about another member; nothing if it runs C dqlite.
    fn leader_report(&self, seen: &MemberState) -> Option<&MemberReport> {
        let mut members = self.leader_status()?.report.members.iter();
        members.find(|member| member.id == seen.member.id)
    }

    /// Returns how many entries of the leader's log a member is missing or has not acknowledged.
    fn lag(&self, seen: &MemberState) -> Option<u64> {
        // In a quiet cluster, a member that is down would look up to date.
        if seen.silence().is_some() {
            return None;
        }
        let has = match self.leader_report(seen) {
            // A new leader reports 0 until the member has responded to it.
            Some(member) if member.acknowledged_index > 0 => member.acknowledged_index,
            _ => seen.node.as_ref()?.last_index,
        };
        Some(self.leader_status()?.last_index.saturating_sub(has))
    }

    /// Returns how long the leader has not heard from a member, if that is abnormally long.
    fn silent_for(&self, seen: &MemberState) -> Option<Duration> {
        let ms = self.leader_report(seen)?.silent_ms?;
        Some(Duration::from_millis(ms))
    }

    fn responding(&self) -> impl Iterator<Item = &MemberState> {
        self.members.iter().filter(|seen| seen.silence().is_none())
    }

    fn silent(&self) -> impl Iterator<Item = &MemberState> {
        self.members.iter().filter(|seen| seen.silence().is_some())
    }

    /// Returns whether a voter acknowledges the leader's writes. It may respond to us and still not do so, if its disk
    /// is full or the leader cannot reach it.
    fn acknowledges(&self, seen: &MemberState) -> bool {
        let leader = self.leader();
        let knows_leader =
            leader.is_none() || seen.state == State::Responds(leader) || seen.hides_leader();
        knows_leader && !self.is_unhealthy(seen)
    }

    /// Returns whether a member is down, or is running but cannot do its job.
    fn is_unhealthy(&self, seen: &MemberState) -> bool {
        let is_unheard = |leader: &NodeStatus| leader.silent.contains(&seen.member.id);
        let has_problem = |own: &NodeStatus| {
            own.disk.is_some() || own.has_no_vote && seen.member.role == Role::Voter
        };
        seen.silence().is_some()
            || self.leader_status().is_some_and(is_unheard)
            || self.is_behind(seen)
            || seen.node.as_ref().is_some_and(has_problem)
    }

    /// Returns whether a member responds to the leader but is not catching up.
    fn is_behind(&self, seen: &MemberState) -> bool {
        self.leader_report(seen)
            .is_some_and(|reported| reported.is_behind && reported.silent_ms.is_none())
    }

    /// Returns whether the cluster is healthy, has finished forming, and every member with data follows the leader.
    pub(crate) fn is_settled(&self) -> bool {
        let follows =
            |seen: &MemberState| seen.member.role == Role::Spare || self.acknowledges(seen);
        let is_complete = !self.findings.is_changing
            && self.missing_members().is_none()
            && self.missing_voters().is_none()
            && self.missing_standbys().is_none()
            && self.findings.joining.is_empty();
        self.exit_code_of_members() == 0 && is_complete && self.members.iter().all(follows)
    }

    /// Returns the index of the leader's last entry. C dqlite does not report it.
    pub(crate) fn last_index(&self) -> Option<u64> {
        Some(self.leader_status()?.last_index)
    }

    /// Returns whether every voter and standby has the leader's log up to this index, as far as that is known.
    pub(crate) fn has_replicated(&self, index: u64) -> bool {
        let later = self.last_index().unwrap_or(0).saturating_sub(index);
        let mut with_data = (self.members.iter()).filter(|seen| seen.member.role != Role::Spare);
        with_data.all(|seen| match self.leader_report(seen) {
            Some(member) => member.acknowledged_index >= index,
            None => self.lag(seen).is_none_or(|lag| lag <= later),
        })
    }

    /// Returns the number of voters and how many of them acknowledge writes, excluding the given member.
    fn voters_without(&self, id: Option<u64>) -> (usize, usize) {
        let is_voter =
            |seen: &&MemberState| seen.member.role == Role::Voter && Some(seen.member.id) != id;
        let voters: Vec<&MemberState> = self.members.iter().filter(is_voter).collect();
        let good = voters.iter().filter(|seen| self.acknowledges(seen)).count();
        (voters.len(), good)
    }

    /// Returns how many more voters can fail, or `None` if the majority is already lost.
    fn failure_tolerance(&self) -> Option<usize> {
        let (all, responding) = self.voters_without(None);
        responding.checked_sub(all / 2 + 1)
    }

    /// Returns whether a member is not doing what its role requires.
    fn fails(&self, seen: &MemberState) -> bool {
        match seen.member.role {
            Role::Voter => !self.acknowledges(seen),
            _ => self.is_unhealthy(seen),
        }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        let is_overdue = self.is_backup_overdue(SystemTime::now());
        let needs_attention = is_overdue
            || self.are_writers_blocked()
            || self
                .members
                .iter()
                .any(MemberState::has_unusable_credentials);
        self.exit_code_of_members().max(needs_attention.into())
    }

    /// Leaves out the backups, the credentials and blocked writers, which must not hold up a deployment or a restore.
    pub(crate) fn exit_code_of_members(&self) -> u8 {
        match self.leader() {
            None => 2,
            Some(_) => self
                .members
                .iter()
                .any(|seen| self.fails(seen) || seen.damaged_pages() > 0)
                .into(),
        }
    }
}

fn name(seen: &MemberState) -> String {
    format!("node {} at {}", seen.member.id, seen.member.address)
}

/// Phrases a disk's state so that it can follow "its disk".
fn is(disk: &str) -> String {
    DiskTrouble::from_code(disk).map_or_else(|| disk.to_owned(), |known| known.to_string())
}

/// Formats a number of bytes with a unit.
pub(crate) fn size(bytes: u64) -> String {
    indicatif::HumanBytes(bytes).to_string()
}

#[cfg(test)]
pub(crate) mod tests {

    use super::*;

    /// Builds a report on members 1, 2 and so on. Each letter is a role (`v`oter, stand`b`y, `s`pare), and is upper
    /// case for a member that does not respond.
    pub(crate) fn report(roles: &str, leader: Option<u64>) -> Report {
        let members = roles.chars().zip(1..).map(|(role, id)| {
            let member = Member {
                id,
                address: format!("10.0.0.{id}:9000"),
                role: match role.to_ascii_lowercase() {
                    'v' => Role::Voter,
                    'b' => Role::Standby,
                    _ => Role::Spare,
                },
            };
            let state = if role.is_ascii_uppercase() {
                State::Unreachable("refused".to_owned(), None)
            } else {
                State::Responds(leader.filter(|_| role != 's'))
            };
            let node = matches!(state, State::Responds(_)).then(|| {
                let mut node = NodeStatus::default();
                node.version = "0.1.0".to_owned();
                node.last_index = 1000 - id;
                node.database_bytes = id << 20;
                node
            });
            MemberState {
                member,
                state,
                node,
            }
        });
        Report {
            members: members.collect(),
            findings: Findings::default(),
        }
    }

    #[track_caller]
    fn assert_has(text: &str, part: &str) {
        assert!(text.contains(part), "{part}\n{text}");
    }

    #[test]
    fn report_shows_leader_and_missing_members() {
        let well = report("vvvs", Some(2));
        assert_eq!(well.exit_code(), 0);
        let text = well.to_string();
        for line in [
            "ID          ADDRESS        ROLE     VERSION         DATA    LAG  STATE",
            "2           10.0.0.2:9000  voter    0.1.0       2.00 MiB      0  leads",
            "3           10.0.0.3:9000  voter    0.1.0       3.00 MiB      1  follows node 2",
            "4           10.0.0.4:9000  spare    0.1.0       4.00 MiB      2  reachable",
            "Healthy. The cluster tolerates the loss of 1 voter.",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        let missing = report("vvV", Some(1));
        assert_eq!(missing.exit_code(), 1);
        let text = missing.verdict();
        assert!(text.starts_with("Losing a voter will stop writes: start node 3 at 10.0.0.3:9000"));
        let lost = report("vVV", None);
        assert_eq!(lost.exit_code(), 2);
        let text = lost.verdict();
        assert!(text.starts_with("The cluster has no majority: start node 2"));
    }

    #[test]
    fn successor_of_the_only_voter_runs_dq_if_possible() {
        let mut report = report("vbb", Some(1));
        report.members[1].node = None;
        assert_eq!(report.successor_of(1), Ok(3));
        report.members.pop();
        assert_eq!(report.successor_of(1), Ok(2));
    }

    #[test]
    fn advice_names_the_snapshot_limit_of_c_dqlite() {
        for (runs_c, mib, advice) in [
            (true, 501, "no snapshot above 500 MiB"),
            (true, 470, "check its disk"),
            (false, 501, "check its disk"),
        ] {
            let mut report = report("vb", Some(1));
            let mut member = MemberReport::default();
            (member.id, member.is_behind) = (2, true);
            let leader = report.members[0].node.as_mut().expect("it answers");
            (leader.database_bytes, leader.report.members) = (mib << 20, vec![member]);
            report.members[1].node.take_if(|_| runs_c);
            assert_has(&report.verdict(), advice);
        }
    }

    #[test]
    fn report_shows_disk_problems() {
        let mut report = report("vvvvv", Some(2));
        for (seen, disk) in report.members.iter_mut().zip(["full", "does not answer"]) {
            if let Some(node) = &mut seen.node {
                node.disk = Some(disk.to_owned());
            }
        }
        assert_eq!(report.exit_code(), 1);
        let text = report.to_string();
        for line in [
            "follows node 2; its disk is full",
            "leads; its disk does not answer",
            "Losing a voter will stop writes: the disk of node 1 is full: free space or inodes there; the disk of node 2 does not answer: \
             check the machine's storage.",
        ] {
            assert_has(&text, &format!("{line}\n"));
        }
    }

    #[test]
    fn voters_that_do_not_acknowledge_do_not_count() {
        let failure_tolerance = |change: fn(&mut MemberState, &mut NodeStatus)| {
            let mut report = report("vvv", Some(1));
            for (at, seen) in report.members.iter_mut().enumerate() {
                let mut node = seen.node.take().expect("it answers");
                // The leader reports on node 3, and node 3 on itself.
                if at != 1 {
                    change(seen, &mut node);
                }
                seen.node = Some(node);
            }
            assert_eq!(report.is_settled(), report.failure_tolerance() == Some(1));
            assert_eq!(
                report.exit_code() == 0,
                report.failure_tolerance() == Some(1)
            );
            (report.failure_tolerance(), report.verdict())
        };
        assert_eq!(failure_tolerance(|_, _| {}).0, Some(1));
        let (left, verdict) = failure_tolerance(|_, node| node.silent = vec![3]);
        assert_eq!(left, Some(0));
        assert_has(&verdict, "node 3 at 10.0.0.3:9000 is not following");
        let (left, verdict) =
            failure_tolerance(|seen, node| node.has_no_vote = seen.member.id == 3);
        assert_eq!(left, Some(0));
        assert_has(&verdict, "node 3 votes again");
        let (left, verdict) = failure_tolerance(|_, node| {
            let mut member = MemberReport::default();
            (member.id, member.is_behind) = (3, true);
            node.report.members = vec![member];
        });
        assert_eq!(left, Some(0));
        assert_has(&verdict, ":9000 is not catching up");
        let (left, _) = failure_tolerance(|seen, _| {
            if seen.member.id == 3 {
                seen.state = State::Responds(None);
            }
        });
        assert_eq!(left, Some(0));
    }

    #[test]
    fn lost_majority_suggests_recover() {
        let lost = report("vVV", None);
        let why = lost.objection_to_removal(3).expect("there is no majority");
        for text in [why, lost.verdict()] {
            assert_has(&text, "`dq-server recover`");
            assert!(!text.contains("member remove"), "{text}");
        }
        let mut expired = report("vvV", Some(1));
        expired.members[2].state =
            State::Unreachable(String::new(), Some(Obstacle::NodeCertificateOutOfDate));
        let text = expired.verdict();
        assert_has(&text, "give node 3 at 10.0.0.3:9000 a new certificate");
        assert!(!text.contains("start"), "{text}");
    }

    /// Replaces a member's responses: it names no leader to clients, and has this status.
    fn responds_with(seen: &mut MemberState, change: impl Fn(&mut NodeStatus)) {
        let mut node = seen.node.take().expect("it answers");
        change(&mut node);
        (seen.state, seen.node) = MemberState::interpret(&seen.member, None, Some(node));
    }

    #[test]
    fn standby_reports_its_leader() {
        for (follows, is_settled, text) in [
            (Some(1), true, "follows node 1"),
            (Some(0), false, "knows no leader"),
        ] {
            let mut report = report("vvvb", Some(1));
            responds_with(&mut report.members[3], |node| node.report.follows = follows);
            assert_eq!(report.is_settled(), is_settled, "{follows:?}");
            assert_has(&report.to_string(), &format!("3  {text}\n"));
        }

        let mut report = report("vvvb", Some(1));
        let on_c = &mut report.members[3];
        (on_c.state, on_c.node) = MemberState::interpret(&on_c.member, None, None);
        assert!(report.is_settled());
        assert_has(&report.to_string(), "  reachable\n");
    }

    #[test]
    fn replication_counts_standbys_but_not_spares() {
        let report = report("vbs", Some(1));
        assert_eq!(report.last_index(), Some(999));
        assert!(report.has_replicated(998) && !report.has_replicated(999));
    }

    #[test]
    fn new_leader_causes_no_false_lag_and_ends_no_wait() {
        let mut report = report("vv", Some(1));
        let mut unheard = MemberReport::default();
        unheard.id = 2;
        let leader = report.members[0].node.as_mut().expect("it responds");
        leader.report.members = vec![unheard];
        assert_eq!(report.lag(&report.members[1]), Some(1));
        assert!(!report.has_replicated(998));
    }

    #[test]
    fn empty_voters_are_not_a_majority() {
        for keeps_id in [true, false] {
            let mut report = report("vvv", None);
            for seen in &mut report.members[1..] {
                let id = if keeps_id { seen.member.id } else { 77 };
                responds_with(seen, |node| {
                    (node.report.id, node.last_index, node.has_no_vote) = (Some(id), 0, true)
                });
            }
            let text = report.verdict();
            assert!(text.starts_with("The cluster has no majority"), "{text}");
            assert_has(&text, "`dq-server recover`");
        }
    }

    #[test]
    fn unreachable_leader_counts_as_none() {
        let report = report("Vvv", Some(1));
        assert_eq!((report.leader(), report.exit_code()), (None, 2));
    }

    #[test]
    fn removal_that_loses_the_majority_is_refused() {
        let missing = report("vvV", Some(1));
        let why = missing.objection_to_removal(2).expect("it is needed");
        assert_has(&why, "1 of 2 voters");
        assert_eq!(missing.objection_to_removal(3), None);
        assert_eq!(report("vvv", Some(1)).objection_to_removal(1), None);
    }

    #[test]
    fn cluster_depends_only_on_voters_that_it_needs() {
        for (roles, id, is_needed) in [
            ("vvV", 1, true),
            ("vvV", 3, false),
            ("vV", 2, false),
            ("vVs", 3, false),
            ("vb", 1, false),
        ] {
            assert_eq!(
                report(roles, Some(1)).depends_on(id),
                is_needed,
                "{roles} {id}"
            );
        }
    }

    #[test]
    fn doubtful_verdicts_cover_lost_voters() {
        let mut standby = report("Vb", Some(1));
        standby.findings.distant_leader = Some(1);
        assert!(!standby.verdict().contains("Recover"));
        let mut moved = report("VB", None);
        moved.findings.moved = vec![(moved.members[1].member.clone(), "new:1".to_owned())];
        for report in [moved, report("sVV", None)] {
            assert_has(&report.verdict(), "Recover from a lost majority");
        }
    }

    #[test]
    fn only_voter_is_succeeded_by_a_running_member() {
        let successor = |roles| report(roles, Some(1)).successor_of(1);
        assert_eq!(successor("vsb"), Ok(3));
        assert_eq!(successor("vBs"), Ok(3));
        assert_has(&successor("vB").expect_err("it is down"), "start node 2");
        assert_has(&successor("v").expect_err("it is alone"), "only member");
    }

    #[test]
    fn recover_is_not_suggested_if_the_cluster_may_work() {
        let mut deserted = report("vVV", Some(1));
        deserted.members[0]
            .node
            .as_mut()
            .expect("it responds")
            .silent = vec![2, 3];
        for (report, advice) in [
            (report("vVV", Some(1)), "this machine cannot reach"),
            (deserted, "no majority: start node 2"),
            (report("sVV", None), "may be out of date"),
        ] {
            let why = report.objection_to_removal(3).expect("too few respond");
            for text in [why, report.verdict()] {
                assert_has(&text, advice);
                assert!(!text.contains("recover"), "{text}");
            }
        }
    }

    #[test]
    fn unhealthy_standby_is_named() {
        let mut report = report("vvvb", Some(1));
        report.members[0].node.as_mut().expect("it responds").silent = vec![4];
        assert_eq!(report.exit_code(), 1);
        assert_has(
            &report.verdict(),
            "node 4 at 10.0.0.4:9000 is not following",
        );
    }

    #[test]
    fn json_report_has_stable_keys() {
        let text = crate::json::to_string(&report("vV", Some(1)).to_json());
        let begin = r#"{"leader":1,"voters_that_may_fail":null,"advice":""#;
        assert!(text.starts_with(begin), "{text}");
        let member = r#"{"id":2,"address":"10.0.0.2:9000","role":"voter","standby_only":false,"answers":false,"follows":null,"error":"refused","version":null,"database_bytes":null,"lag":null,"http_url":null,"disk":null,"commit":null,"disk_free":null,"disk_size":null,"certificate_expires":null,"silent_ms":null,"damaged_pages":null,"checkpoints":null}"#;
        assert!(text.ends_with(&format!("{member}]}}")), "{text}");
    }
}
