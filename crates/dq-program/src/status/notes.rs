//! Warnings below the report, about things that work now but will need an operator soon.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dq_client::Role;
use dq_wire::HostReport;

use super::{MemberState, Report, name, size};

/// A large disk is low on space below this many free bytes, and a small one below a quarter of its size. Large
/// databases need more, since a snapshot is as large as they are, unless it is a checkpoint.
const FREE_MIN: u64 = 1 << 30;

/// Any disk is low below this many free bytes, which the next log segments need.
const FREE_FOR_LOG: u64 = 64 << 20;

/// Warn this long before a certificate expires.
const CERTIFICATE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A lag of this many entries is normal under load.
const LAG_MAX: u64 = 1000;

/// How long a transaction may keep other writers out. The packaged alert has the same limit.
const BLOCKED_MAX: Duration = Duration::from_secs(30);

/// Even an idle cluster extends its continuous backup once a minute.
pub(super) const RESTORABLE_AGE_MAX: Duration = Duration::from_secs(120);

impl Report {
    /// Returns the warnings.
    pub(crate) fn notes(&self, now: SystemTime) -> Vec<String> {
        let mut notes = Vec::new();
        for seen in &self.members {
            let host = seen.host();
            let of_member = [
                host.and_then(|host| low_disk(seen, host)),
                host.and_then(|host| old_certificate(host, now)),
                host.filter(|_| self.leader() == Some(seen.member.id))
                    .and_then(|host| self.failed_backup(host, now)),
                self.long_lag(seen),
                self.vote_despite_cap(seen),
                self.unchecked_rights(seen),
                leftover_deltas(seen),
                stopped_clock(seen),
                self.second_cluster(seen),
                host.and_then(plain_connections),
                host.and_then(old_credentials),
                host.and_then(invalid_passwords),
            ];
            for note in of_member.into_iter().flatten() {
                notes.push(format!("{}: {note}", name(seen)));
            }
        }
        notes.extend(self.members.iter().flat_map(blockers));
        notes.extend(self.stale_changes(now));
        notes.extend(self.backup_gap(now));
        notes.extend(self.unshared_backups().map(|(member, _)| {
            format!("{member}: its backup location is not shared with the leader, and lacks the latest changes")
        }));
        notes.extend(self.backup_differences());
        notes.extend(self.unused_deltas());
        notes.extend(self.different_read_modes());
        notes.extend(self.missing_members());
        notes.extend(self.missing_voters().or_else(|| self.missing_standbys()));
        let joining = self.findings.joining.iter();
        notes.extend(joining.map(|address| format!("the node at {address} has not joined yet")));
        notes
    }

    fn second_cluster(&self, seen: &MemberState) -> Option<String> {
        (seen.node.as_ref()?.report.bootstraps_alone && self.members.len() > 1).then(|| {
            "it would start a second cluster if it lost its disk: restart it with all members in --peers".to_owned()
        })
    }

    fn vote_despite_cap(&self, seen: &MemberState) -> Option<String> {
        (seen.member.role == Role::Voter && self.is_capped(seen.member.id)).then(|| {
            "it is capped at standby, but keeps its vote, and may lead, until a member without the cap has taken it".to_owned()
        })
    }

    /// Returns whether a client's transaction has kept other writers out for so long that they fail.
    pub(super) fn are_writers_blocked(&self) -> bool {
        let mut blockers = self
            .leader_status()
            .into_iter()
            .flat_map(|it| &it.report.blockers);
        blockers.any(|it| Duration::from_millis(it.ms) > BLOCKED_MAX)
    }

    /// Returns whether a client's transaction has kept other writers out for long.
    pub(crate) fn has_blockers(&self) -> bool {
        self.members.iter().flat_map(blockers).next().is_some()
    }

    /// Returns the time of the last good backup, which not every member knows.
    pub(crate) fn last_backup(&self) -> Option<u64> {
        let hosts = self.members.iter().filter_map(MemberState::host);
        hosts.filter_map(|host| host.last_backup).max()
    }

    /// Returns the newest time that the continuous backup can restore. Until a new leader has resumed it,
    /// only former leaders know one.
    pub(crate) fn restorable_until(&self) -> Option<u64> {
        // They do not know of damage that the leader has found.
        let leader = self.leader_status().and_then(|it| it.report.host.as_ref());
        if let Some(leader) = leader.filter(|it| it.backup_failure.is_some()) {
            return leader.restorable_until;
        }
        let times = self.members.iter().filter_map(|seen| {
            let leads = self.leader() == Some(seen.member.id);
            Some((leads, seen.host()?.restorable_until?))
        });
        times.max().map(|(_, time)| time)
    }

    pub(super) fn restorable_age(&self, now: SystemTime) -> Option<Duration> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Some(now.saturating_sub(Duration::from_secs(self.restorable_until()?)))
    }

    fn stale_changes(&self, now: SystemTime) -> Option<String> {
        let age = self.restorable_age(now)?;
        (age > RESTORABLE_AGE_MAX).then(|| {
            let age = rough(age);
            format!("the changes of the last {age} are not backed up: see the leader's log")
        })
    }

    /// Reports the latest gap in the continuous backup, until the times around it expire.
    fn backup_gap(&self, now: SystemTime) -> Option<String> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let hosts = self.members.iter().filter_map(MemberState::host);
        let gaps = hosts.filter_map(|host| {
            let (from, to) = host.backup_gap_from.zip(host.backup_gap_to)?;
            let settings = host.backup_settings.as_ref()?;
            let kept =
                Duration::from_millis(settings.every_ms.saturating_mul(settings.keep.into()));
            let age = now.saturating_sub(Duration::from_secs(to));
            (age <= kept).then(|| (age, Duration::from_secs(to.saturating_sub(from).max(1))))
        });
        let (age, length) = gaps.min()?;
        Some(format!(
            "the continuous backup has a gap of {} that ended {} ago, and cannot restore those times: see `dq-server list-backups`",
            rough(length),
            rough(age)
        ))
    }

    fn failed_backup(&self, leader: &HostReport, now: SystemTime) -> Option<String> {
        let why = leader.backup_failure.as_ref()?;
        let before = match self.last_backup() {
            Some(at) => {
                let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
                let age = rough(now.saturating_sub(Duration::from_secs(at)));
                format!("the last good one is {age} old")
            }
            None => "the time of the last good one is unknown".to_owned(),
        };
        Some(format!("the last backup failed, and {before}: {why}"))
    }

    fn long_lag(&self, seen: &MemberState) -> Option<String> {
        // Spares get no data.
        let is_expected = seen.member.role == Role::Spare;
        let lag = self
            .lag(seen)
            .filter(|lag| *lag > LAG_MAX && !is_expected)?;
        Some(format!(
            "it is {lag} log entries behind; if that number grows, its disk or network is too slow"
        ))
    }

    /// Reports a member that gives every client all rights. Any member serves dumps, so followers matter too, but only
    /// where certificates are known to be in use.
    fn unchecked_rights(&self, seen: &MemberState) -> Option<String> {
        let mut hosts = self.members.iter().filter_map(MemberState::host);
        let has_tls = hosts.any(|host| host.certificate.is_some());
        let leads = self.leader() == Some(seen.member.id);
        let verb = if leads { "leads and runs" } else { "runs" };
        (seen.runs_c_dqlite() && (leads || has_tls)).then(|| {
            format!(
                "it {verb} C dqlite, which checks no access rights: every client may do everything there"
            )
        })
    }

    fn different_read_modes(&self) -> Option<String> {
        let mut modes = BTreeMap::<&str, Vec<String>>::new();
        for seen in &self.members {
            if let Some(mode) = (seen.node.as_ref()).and_then(|it| it.report.read_mode.as_ref()) {
                modes.entry(mode).or_default().push(name(seen));
            }
        }
        let groups = modes.iter();
        let groups =
            Vec::from_iter(groups.map(|(mode, on)| format!("{mode} on {}", on.join(", "))));
        (groups.len() > 1).then(|| {
            let groups = groups.join("; ");
            format!("the read modes differ ({groups}): give all members the same --reads")
        })
    }

    /// Reports why the leader writes whole pages although a member is configured for deltas.
    fn unused_deltas(&self) -> Option<String> {
        let mut nodes = self.members.iter().filter_map(|seen| seen.node.as_ref());
        nodes.find(|node| node.report.page_deltas)?;
        let why = match self.leader_status().filter(|node| node.report.page_deltas) {
            Some(leader) => leader.report.no_deltas_because.clone()?,
            None => format!("node {} leads and runs without them", self.leader()?),
        };
        Some(format!("page deltas are not in use, because {why}"))
    }

    /// Reports how many of a new cluster's initial nodes have not joined yet.
    pub(super) fn missing_members(&self) -> Option<String> {
        let count = self.leader_status()?.report.members_awaited;
        (count > 0)
            .then(|| format!("the new cluster is still waiting for {count} of its --peers to join"))
    }

    /// Reports that a spare will be promoted to standby once it has the data.
    pub(super) fn missing_standbys(&self) -> Option<String> {
        let wanted = self.leader_status()?.report.standbys_wanted?;
        let is_capped_spare =
            |it: &&MemberState| it.member.role == Role::Spare && self.is_capped(it.member.id);
        if let Some(seen) = self.responding().find(is_capped_spare) {
            return Some(format!(
                "node {} is about to become a standby",
                seen.member.id
            ));
        }
        let with_role = |role| {
            let usable = self
                .counted()
                .filter(|seen| seen.silence().or(seen.disk()).is_none());
            usable.filter(move |seen| seen.member.role == role)
        };
        let missing = (wanted as usize).saturating_sub(with_role(Role::Standby).count());
        match Vec::from_iter(with_role(Role::Spare))[..] {
            _ if missing == 0 => None,
            [] => None,
            [one] => Some(format!(
                "node {} is about to become a standby",
                one.member.id
            )),
            ref spares => Some(format!(
                "the leader is about to promote {} of the spares to standby",
                missing.min(spares.len())
            )),
        }
    }

    /// Reports which members will be promoted to voter once they have caught up.
    pub(super) fn missing_voters(&self) -> Option<String> {
        let wanted = self.leader_status()?.report.voters_wanted?;
        let is_voter = |seen: &&MemberState| seen.member.role == Role::Voter;
        let missing =
            (wanted as usize).checked_sub(self.members.iter().filter(is_voter).count())?;
        let ready = |seen: &&MemberState| !is_voter(seen) && seen.silence().is_none();
        let next = self.counted().filter(ready).take(missing);
        let next: Vec<String> = next.map(|seen| seen.member.id.to_string()).collect();
        // Two voters survive no more failures than one.
        if self.counted().count() < 3 {
            return None;
        }
        match &next[..] {
            [] => None,
            // The leader chooses, by more than is known here.
            _ if self.counted().filter(ready).count() > missing => Some(format!(
                "the leader is about to promote {missing} of the other members to voter"
            )),
            [one] => Some(format!("node {one} is about to become a voter")),
            [first @ .., last] => Some(format!(
                "nodes {} and {last} are about to become voters",
                first.join(", ")
            )),
        }
    }
}

/// Reports the clients that block other writers on a leader.
fn blockers(seen: &MemberState) -> impl Iterator<Item = String> {
    let blockers = seen.node.iter().flat_map(|node| &node.report.blockers);
    blockers.map(move |blocker| {
        format!(
            "a transaction of {} has blocked other writers for {}: see `dq-server statements`, or roll it back with \
             `dq-server statements end {}-{}`",
            blocker.client,
            rough(Duration::from_millis(blocker.ms)),
            seen.member.id,
            blocker.id
        )
    })
}

/// Reports a member that has page deltas turned off, but cannot be downgraded yet.
fn leftover_deltas(seen: &MemberState) -> Option<String> {
    let report = &seen.node.as_ref()?.report;
    let remedy = match seen.member.role {
        // It cannot take a snapshot, because nobody tells it which entries are committed.
        Role::Spare => "make it a standby until they are gone, or remove it",
        _ => "they are removed once all nodes run without them",
    };
    (report.log_has_deltas && !report.page_deltas)
        .then(|| format!("its log still has page deltas, so do not downgrade it: {remedy}"))
}

fn low_disk(seen: &MemberState, host: &HostReport) -> Option<String> {
    let (free, all) = (host.disk_free?, host.disk_size?);
    // A full disk is already reported in the table.
    let node = seen.node.as_ref().filter(|node| node.disk.is_none())?;
    let snapshot = if node.report.has_checkpoint {
        0
    } else {
        node.database_bytes
    };
    let is_low = free < (all / 4).clamp(FREE_FOR_LOG, FREE_MIN).max(snapshot);
    let (free, all) = (size(free), size(all));
    is_low
        .then(|| format!("its disk has {free} of {all} free: free space there, before writes stop"))
}

fn plain_connections(host: &HostReport) -> Option<String> {
    Some(match host.plain_connections? {
        0 => {
            "it still accepts connections without TLS, and has none: restart it without --insecure"
                .to_owned()
        }
        count => format!(
            "it still accepts connections without TLS, and has {count}: give all nodes and clients their credentials"
        ),
    })
}

fn old_credentials(host: &HostReport) -> Option<String> {
    let why = host.reload_failure.as_ref()?;
    Some(if host.is_closed_to_old_secrets {
        format!(
            "it admits clients only with its new secret, but the old one can still act as a member, until you correct this: {why}"
        )
    } else {
        format!(
            "it still accepts its old secret or certificates, because it cannot use the new ones: {why}"
        )
    })
}

fn invalid_passwords(host: &HostReport) -> Option<String> {
    let note = "its password file is invalid, so HTTP accepts no password and `*` has only `ready`: its log says what to correct";
    host.has_invalid_passwords.then(|| note.to_owned())
}

fn old_certificate(host: &HostReport, now: SystemTime) -> Option<String> {
    let at = UNIX_EPOCH.checked_add(Duration::from_secs(host.certificate_expires?))?;
    let file = host.certificate.as_deref().unwrap_or_default();
    let state = match at.duration_since(now) {
        Ok(left) if left < CERTIFICATE => format!("expires in {}", rough(left)),
        Ok(_) => return None,
        Err(_) => "has expired".to_owned(),
    };
    Some(format!("its certificate {file} {state}: replace the file"))
}

/// Formats a duration in its largest unit. It rounds down, so a certificate never seems to last longer than it does.
pub(crate) fn rough(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [(86_400, "days"), (3600, "hours"), (60, "min"), (1, "s")];
    let fits = |(unit, _): &&(u64, &str)| seconds >= 2 * unit;
    let (unit, name) = units.iter().find(fits).unwrap_or(&(1, "s"));
    format!("{} {name}", seconds / unit)
}

fn stopped_clock(seen: &MemberState) -> Option<String> {
    seen.node.as_ref()?.report.has_clock_stopped.then(|| {
        "its clock has stopped for a while, so reads under a lease are not safe there: use --reads quorum".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use dq_client::internals::NodeStatus;
    use dq_wire::MemberReport;

    use super::super::tests::report;
    use super::*;

    const DAY: u64 = 86_400;

    /// Returns the warnings for a cluster led by node 1, after applying a change to it.
    fn notes(roles: &str, change: impl Fn(u64, &mut NodeStatus, &mut HostReport)) -> Vec<String> {
        let mut report = report(roles, Some(1));
        for seen in &mut report.members {
            let Some(node) = &mut seen.node else { continue };
            let mut host = HostReport::default();
            (host.disk_free, host.disk_size) = (Some(50 << 30), Some(100 << 30));
            host.certificate = Some("/etc/dq/node.crt".to_owned());
            host.certificate_expires = Some(1000 * DAY);
            host.last_backup = Some(700 * DAY);
            node.report.voters_wanted = Some(3);
            change(seen.member.id, node, &mut host);
            node.report.host = Some(host);
        }
        report.notes(UNIX_EPOCH + Duration::from_secs(703 * DAY))
    }

    #[test]
    fn role_that_will_not_last_is_a_warning() {
        for (roles, voters, want) in [
            ("vvv", Some(3), None),
            ("vvvv", None, None),
            ("vvvv", Some(3), Some("number of voters to 3")),
            ("vv", Some(3), Some("number of voters to 1")),
            ("vvb", Some(3), Some("make node 3 a voter")),
            ("vvbb", Some(3), None),
            ("vvvbb", Some(3), Some("number of standbys to 1")),
            ("vvvs", Some(3), Some("make node 4 a standby")),
            ("vvvbs", Some(3), None),
        ] {
            let mut report = report(roles, Some(1));
            let leader = &mut report.members[0].node.as_mut().unwrap().report;
            (leader.voters_wanted, leader.standbys_wanted) = (voters, Some(1));
            let warning = report.objection_to_role(roles.len() as u64);
            assert_eq!(warning.is_some(), want.is_some(), "{roles}: {warning:?}");
            assert!(
                warning
                    .unwrap_or_default()
                    .contains(want.unwrap_or_default()),
                "{roles}"
            );
        }
    }

    #[test]
    fn different_read_modes_and_stopped_clocks_are_warnings() {
        let with = |modes: [Option<&str>; 3], stopped| {
            notes("vvv", |id, node, _| {
                node.report.read_mode = modes[id as usize - 1].map(str::to_owned);
                node.report.has_clock_stopped = id == stopped;
            })
        };
        let (lease, quorum) = (Some("lease"), Some("quorum"));
        assert_eq!(with([lease, lease, None], 0), [""; 0]);
        let found = with([lease, quorum, lease], 3);
        assert_eq!(found.len(), 2);
        assert!(found[0].starts_with("node 3") && found[0].contains("its clock has stopped"));
        let modes = &found[1];
        assert!(
            modes.contains("(lease on node 1") && modes.contains("; quorum on node 2"),
            "{modes}"
        );
    }

    #[test]
    fn stale_continuous_backup_is_a_warning() {
        let with_ages = |ages: [Option<u64>; 3]| {
            notes("vvv", |id, _, host| {
                host.restorable_until = ages[id as usize - 1].map(|age| 703 * DAY - age);
            })
        };
        let want = ["the changes of the last 5 min are not backed up: see the leader's log"];
        assert_eq!(with_ages([Some(61), Some(DAY), None]), [""; 0]);
        assert_eq!(with_ages([None, Some(DAY), Some(300)]), want);
        // A former leader's clock was fast.
        assert_eq!(with_ages([Some(300), Some(0), None]), want);
    }

    #[test]
    fn gap_in_the_backup_is_a_warning_until_it_expires() {
        let with_age = |age: u64| {
            notes("vvv", |id, _, host| {
                let settings = host.backup_settings.insert(Default::default());
                (settings.keep, settings.every_ms) = (7, DAY * 1000);
                host.backup_gap_to = (id == 2).then_some(703 * DAY - age);
                host.backup_gap_from = host.backup_gap_to.map(|to| to - 300);
            })
        };
        let found = with_age(600).concat();
        assert!(
            found.contains("a gap of 5 min that ended 10 min ago"),
            "{found}"
        );
        assert_eq!(with_age(8 * DAY), [""; 0]);
    }

    #[test]
    fn warnings_cover_backups_disks_certificates_and_lag() {
        assert_eq!(notes("vvv", |_, _, _| {}), [""; 0]);
        let found = notes("vvv", |id, node, host| match id {
            1 => {
                host.backup_failure = Some("access denied".to_owned());
                let mut member = MemberReport::default();
                (member.id, member.acknowledged_index) = (3, 1);
                node.last_index = 5000;
                node.report.members = vec![member];
            }
            2 => host.disk_free = Some(500 << 20),
            _ => host.certificate_expires = Some(712 * DAY),
        });
        let want = [
            "node 1 at 10.0.0.1:9000: the last backup failed, and the last good one is 3 days old: access denied",
            "node 2 at 10.0.0.2:9000: its disk has 500.00 MiB of 100.00 GiB free: free space there, before writes stop",
            "node 3 at 10.0.0.3:9000: its certificate /etc/dq/node.crt expires in 9 days: replace the file",
            "node 3 at 10.0.0.3:9000: it is 4999 log entries behind; if that number grows, its disk or network is too slow",
        ];
        assert_eq!(found[0], want[0]);
        assert!(found.contains(&want[1].to_owned()), "{found:?}");
        assert!(found.contains(&want[2].to_owned()), "{found:?}");
        assert!(found.contains(&want[3].to_owned()), "{found:?}");
    }

    #[test]
    fn members_that_check_no_rights_are_named() {
        let mut all_c = report("vvv", Some(1));
        all_c.members.iter_mut().for_each(|seen| seen.node = None);
        let found = all_c.notes(UNIX_EPOCH);
        assert_eq!(found.len(), 1);
        assert!(
            found[0].starts_with(
                "node 1 at 10.0.0.1:9000: it leads and runs C dqlite, which checks no"
            )
        );
    }

    #[test]
    fn low_disk_threshold_scales_with_size() {
        let is_low = |free: u64, all: u64, data: u64| {
            let found = notes("v", |_, node, host| {
                (host.disk_free, host.disk_size) = (Some(free << 20), Some(all << 20));
                node.database_bytes = data << 20;
                node.report.has_checkpoint = data > 1024;
            });
            !found.is_empty()
        };
        assert!(!is_low(480, 512, 1));
        assert!(is_low(120, 512, 1));
        assert!(is_low(200, 512, 250), "a snapshot does not fit");
        assert!(is_low(40, 64, 1), "the log does not fit");
        assert!(!is_low(1100, 100_000, 1));
        assert!(!is_low(3500, 19_000, 15_000), "the recommended size");
    }

    #[test]
    fn pending_promotions_are_listed() {
        let unchanged = |roles| notes(roles, |_, _, _| {});
        assert_eq!(
            unchanged("vss"),
            ["nodes 2 and 3 are about to become voters"]
        );
        assert_eq!(unchanged("vSs"), ["node 3 is about to become a voter"]);
        assert_eq!(
            unchanged("vvsb"),
            ["the leader is about to promote 1 of the other members to voter"]
        );
        assert_eq!(unchanged("vs"), [""; 0]);
        let by_clients = notes("vss", |_, node, _| node.report.voters_wanted = None);
        assert_eq!(by_clients, [""; 0]);
        let with_standby = |roles| notes(roles, |_, node, _| node.report.standbys_wanted = Some(1));
        assert_eq!(with_standby("vs"), ["node 2 is about to become a standby"]);
        assert_eq!(
            with_standby("vvvBss"),
            ["the leader is about to promote 1 of the spares to standby"]
        );
        assert_eq!(
            [with_standby("vS"), with_standby("vvvbs")].concat(),
            [""; 0]
        );
    }
}
