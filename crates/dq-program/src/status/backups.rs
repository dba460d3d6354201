//! Compares the members' backup options and stores, since any member may come to lead.

use std::time::Duration;

use dq_wire::BackupSettings;

use super::{MemberState, Report, name};

impl MemberState {
    /// Returns nothing if the member is down, or runs a release that does not report its options.
    fn backup_settings(&self) -> Option<&BackupSettings> {
        self.host()?.backup_settings.as_ref()
    }
}

impl Report {
    /// Returns each member whose backups go to another store than the leader's, with that store's id.
    pub(crate) fn unshared_backups(&self) -> impl Iterator<Item = (String, &str)> {
        let leader = self.members.iter().find(|seen| seen.leads());
        self.members.iter().filter_map(move |seen| {
            let both = [seen, leader?];
            let [own, current] = match both.map(MemberState::backup_settings) {
                [Some(own), Some(current)] => [own, current].map(|it| it.store.as_deref()),
                _ => both.map(|it| it.host()?.backup_store.as_deref()),
            };
            (own? != current?).then_some((name(seen), own?))
        })
    }

    /// Names the members that differ from the leader, or from another member if the leader makes no backups.
    pub(super) fn backup_differences(&self) -> Vec<String> {
        let writers = self
            .members
            .iter()
            .filter_map(|seen| Some((seen, seen.backup_settings().filter(|it| it.is_on())?)));
        let Some((reference, wanted)) = writers.min_by_key(|(seen, _)| !seen.leads()) else {
            return Vec::new();
        };
        let mut notes = Vec::new();
        for seen in self.members.iter().filter(|seen| seen.silence().is_none()) {
            let mut note = |text: &str| notes.push(format!("{}: {text}", name(seen)));
            let own = match seen.backup_settings() {
                Some(own) if own.is_on() => own,
                None if seen.node.is_some() => {
                    note(
                        "its release does not report its backup options, so upgraded leaders delete no backups: upgrade it",
                    );
                    continue;
                }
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
        ("changes-every", duration(settings.changes_every_ms)),
        ("compress", settings.compress.then(String::new)),
        ("encrypt-to", keys),
    ]
    .map(|(name, value)| match value {
        Some(value) => format!("--backup-{name} {value}").trim_end().to_owned(),
        None => format!("no --backup-{name}"),
    })
}
