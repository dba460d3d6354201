//! Judges the backups, and compares the members' options and stores, since any member may come to lead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dq_wire::BackupSettings;

use super::notes::RESTORABLE_AGE_MAX;
use super::{MemberState, Report, name};

impl MemberState {
    /// Returns nothing if the member is down, or has only just started.
    fn backup_settings(&self) -> Option<&BackupSettings> {
        self.host()?.backup_settings.as_ref()
    }
}

impl Report {
    /// Returns the leader with its backup options, or another member if the leader makes no backups.
    fn backup_writer(&self) -> Option<(&MemberState, &BackupSettings)> {
        let writers = self
            .counted()
            .filter_map(|seen| Some((seen, seen.backup_settings().filter(|it| it.is_on())?)));
        writers.min_by_key(|(seen, _)| !seen.leads())
    }

    /// Returns whether the newest state that can be restored is older than the options allow.
    pub(super) fn is_backup_overdue(&self, now: SystemTime) -> bool {
        let Some((writer, settings)) = self.backup_writer() else {
            return false;
        };
        let (newest, allowed) = if settings.changes_every_ms > 0 {
            (self.restorable_until(), RESTORABLE_AGE_MAX)
        } else {
            // A backup is dated by its beginning, and may take long.
            let every = Duration::from_millis(settings.every_ms);
            (
                self.last_backup(),
                every.saturating_mul(2).max(RESTORABLE_AGE_MAX),
            )
        };
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        match newest {
            Some(time) => now.saturating_sub(Duration::from_secs(time)) > allowed,
            // Otherwise the cluster is empty, or the first backup is under way.
            None => !writer.leads() || writer.host().is_some_and(|it| it.backup_failure.is_some()),
        }
    }

    /// Returns each member whose backups go to another store than the leader's, with that store's id.
    pub(crate) fn unshared_backups(&self) -> impl Iterator<Item = (String, &str)> {
        let leader = self.members.iter().find(|seen| seen.leads());
        self.counted().filter_map(move |seen| {
            let [own, current] = [seen, leader?].map(|it| it.backup_settings()?.store.as_deref());
            (own? != current?).then_some((name(seen), own?))
        })
    }

    /// Names the members that differ from the leader, or from another member if the leader makes no backups.
    pub(super) fn backup_differences(&self) -> Vec<String> {
        let Some((reference, wanted)) = self.backup_writer() else {
            return Vec::new();
        };
        let mut notes = Vec::new();
        for seen in self.counted().filter(|seen| seen.silence().is_none()) {
            let mut note = |text: &str| notes.push(format!("{}: {text}", name(seen)));
            let own = match seen.backup_settings() {
                Some(own) if own.is_on() => own,
                None if seen.node.is_some() => continue,
                _ => {
                    note("it runs without --backup-to, so nothing is backed up while it leads");
                    continue;
                }
            };
            if own.store.is_none() && wanted.store.is_some() {
                note("it cannot read its backup location: see its log");
            }
            let id = reference.member.id;
            for (own, wanted) in options(own).into_iter().zip(options(wanted)) {
                if own != wanted {
                    note(&format!(
                        "it has {own}, but node {id} has {wanted}: give all nodes the same backup options"
                    ));
                }
            }
        }
        notes
    }
}

fn options(settings: &BackupSettings) -> [String; 5] {
    let duration =
        |ms| (ms > 0).then(|| humantime::format_duration(Duration::from_millis(ms)).to_string());
    let keys = Some(settings.recipients.join(",")).filter(|keys| !keys.is_empty());
    [
        ("every", duration(settings.every_ms)),
        ("keep", Some(settings.keep.to_string())),
        (
            "changes-every",
            duration(settings.changes_every_ms).or(Some("off".to_owned())),
        ),
        ("compress", settings.compress.then(String::new)),
        ("encrypt-to", keys),
    ]
    .map(|(name, value)| match value {
        Some(value) => format!("--backup-{name} {value}").trim_end().to_owned(),
        None => format!("no --backup-{name}"),
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::report;
    use super::*;

    #[test]
    fn backup_is_overdue_by_the_options_of_its_writer() {
        const DAY: u64 = 86_400;
        // The node with backups, whether they are continuous, their age, whether the last one has failed, and the verdict.
        for (writer, is_continuous, age, has_failed, is_overdue) in [
            (0, true, None, false, false),
            (1, true, Some(61), true, false),
            (1, true, Some(121), false, true),
            (1, true, None, false, false),
            (1, true, None, true, true),
            (2, true, Some(61), false, false),
            (2, true, None, false, true),
            (1, false, Some(DAY + 3600), false, false),
            (1, false, Some(3 * DAY), false, true),
        ] {
            let mut report = report("vvv", Some(1));
            for seen in report
                .members
                .iter_mut()
                .filter(|it| it.member.id == writer)
            {
                let host = seen
                    .node
                    .as_mut()
                    .unwrap()
                    .report
                    .host
                    .insert(Default::default());
                let settings = host.backup_settings.insert(BackupSettings::default());
                (settings.keep, settings.every_ms) = (7, 1000 * DAY);
                settings.changes_every_ms = is_continuous.into();
                host.last_backup = age.map(|age| 10 * DAY - age);
                host.restorable_until = host.last_backup.filter(|_| is_continuous);
                host.backup_failure = has_failed.then(String::new);
            }
            let now = UNIX_EPOCH + Duration::from_secs(10 * DAY);
            assert_eq!(
                report.is_backup_overdue(now),
                is_overdue,
                "{writer} {age:?} {has_failed}"
            );
            assert_eq!(report.exit_code_of_members(), 0);
        }
    }
}
