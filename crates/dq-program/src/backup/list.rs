//! `dq-server list-backups`, and the choice of the latest scheduled backup.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::SystemTime;

use clap::Args;
use dq_backup::internals::store::{self, Entry, State, Store, Unavailable};
use dq_backup::internals::{History, Period, RETRY, Stored};

use super::options::Unshown;
use crate::{Result, progress};

#[derive(Debug, Args)]
pub(crate) struct ListBackups {
    /// The value of --backup-to: a directory, or s3://BUCKET/PREFIX.
    #[arg(value_name = "DIR|URL", value_parser = Unshown(supported))]
    location: String,
    /// Read all backups and changes, and check their checksums. This needs no private key.
    #[arg(long)]
    verify: bool,
}

/// Only an unsupported kind of location is a usage error, with status 2. A bad directory or bucket fails the command, with status 1.
fn supported(text: &str) -> std::result::Result<String, String> {
    let is_supported = match text.split_once("://") {
        Some((scheme, _)) => scheme == "s3" && cfg!(feature = "s3"),
        None => !text.is_empty(),
    };
    if !is_supported {
        store::parse(text)?;
    }
    Ok(text.to_owned())
}

impl ListBackups {
    pub(crate) fn run(&self) -> Result<()> {
        let store = store::parse(&self.location)?.for_reading()?;
        let entries = entries(&*store)?;
        let mut out = io::stdout();
        let mut row = |name: &str, state: &str, databases: &str, bytes: &str| {
            writeln!(out, "{name:<31}  {state:<10}  {databases:>9}  {bytes:>13}")
        };
        row("NAME", "STATE", "DATABASES", "BYTES")?;
        let (history, mut failed) = (History::read(&store, &entries), Vec::new());
        for &entry in &entries {
            if history.as_ref().is_ok_and(|it| it.is_foreign(&entry)) {
                row(&entry.name(), "foreign", "-", "-")?;
                continue;
            }
            let (name, backup) = match Stored::unmarked(&store, &entry)? {
                Some(unmarked) => unmarked,
                None if entry.state == State::Unfinished => {
                    row(&entry.name(), "unfinished", "-", "-")?;
                    continue;
                }
                None => (entry.name(), Stored::of(&store, &entry.name())),
            };
            let (condition, size) = self.examine(&backup).unwrap_or_else(|error| {
                log::warn!("{error}");
                (Condition::Unreadable, None)
            });
            if self.verify && !matches!(condition, Condition::Complete | Condition::Unverified) {
                // It may have expired while it was being read.
                if !store.backups()?.contains(&entry) {
                    continue;
                }
                failed.push(entry);
            }
            let state = condition.word(entry.state);
            match size {
                Some((count, bytes)) => row(&name, state, &count.to_string(), &bytes.to_string())?,
                None => row(&name, state, "-", "-")?,
            }
        }
        if self.verify {
            return verify_periods(&store, entries, &failed);
        }
        match history.and_then(|history| history.periods()) {
            Ok(periods) => print_periods(&periods)?,
            Err(error) => log::warn!("cannot tell which times are restorable: {error}"),
        }
        Ok(())
    }

    /// Returns a backup's condition, and the number and total size of its databases.
    fn examine(&self, backup: &Stored) -> Result<(Condition, Option<(usize, u64)>)> {
        let Some(manifest) = backup.manifest()? else {
            return Ok((Condition::Unverified, None));
        };
        let mut condition = Condition::Complete;
        if !backup.missing(&manifest.files)?.is_empty() {
            condition = Condition::Incomplete;
        } else if self.verify {
            for why in backup.changed(&manifest.files)? {
                log::warn!("{backup}: {why}");
                condition = Condition::Altered;
            }
        }
        let sizes = manifest.files.iter().map(|file| file.size);
        let bytes = sizes.fold(0, u64::saturating_add);
        Ok((condition, Some((manifest.files.len(), bytes))))
    }
}

/// How a backup's files compare with its manifest.
#[derive(Clone, Copy)]
enum Condition {
    Complete,
    Unverified,
    Incomplete,
    Altered,
    Unreadable,
}

impl Condition {
    fn word(self, state: State) -> &'static str {
        match (self, state) {
            (Condition::Incomplete, _) => "incomplete",
            (Condition::Altered, _) => "altered",
            (Condition::Unreadable, _) => "unreadable",
            // As in the backup's name.
            (_, State::Corrupt) => "damaged",
            (_, State::Unfinished) => "unmarked",
            (Condition::Complete, State::Good) => "complete",
            (Condition::Unverified, State::Good) => "unverified",
        }
    }
}

/// Prints the periods that need neither a failed backup nor a damaged tick, and fails unless all is intact.
fn verify_periods(store: &Arc<dyn Store>, mut entries: Vec<Entry>, failed: &[Entry]) -> Result<()> {
    entries.retain(|entry| !failed.contains(entry));
    let mut history = History::read(store, &entries)?;
    let spinner = progress::spinner("verifying changes");
    let (damaged, periods) = (history.verify()?, history.periods()?);
    drop(spinner);
    print_periods(&periods)?;
    if damaged > 0 || !failed.is_empty() || periods.iter().any(|it| it.defect().is_some()) {
        bail!(
            "{store} has missing or damaged files: only what is listed as complete or restorable can be restored"
        );
    }
    // The full backup of the newest changes may be gone altogether.
    history.latest().map(drop)
}

/// Prints the periods of a continuous backup, and what lies between them.
fn print_periods(periods: &[Period]) -> io::Result<()> {
    let mut out = io::stdout();
    if !periods.is_empty() {
        writeln!(out, "\n{:<10}  {:<24}  TO", "PERIOD", "FROM")?;
    }
    for (index, period) in periods.iter().enumerate() {
        let (start, end) = (period.first.time, period.last.time);
        writeln!(out, "restorable  {start}  {end}")?;
        let why = period
            .defect()
            .map_or(String::new(), |why| format!("  {why}"));
        match periods.get(index + 1).map(|next| next.first.time) {
            Some(next) if next > end => writeln!(out, "gap         {end}  {next}{why}")?,
            _ if !why.is_empty() => writeln!(out, "gap         {end}  {:<24}{why}", "-")?,
            _ => {}
        }
    }
    Ok(())
}

/// Returns the backups of a store, oldest first. There is at least one.
pub(super) fn entries(store: &dyn Store) -> Result<Vec<Entry>> {
    let entries = store.backups()?;
    if entries.is_empty() {
        bail!("{store} has no scheduled backups: give the value of --backup-to");
    }
    Ok(entries)
}

/// Returns the newest finished backup that was intact when it was made, or else passes `check` now: its corrupt database
/// may not be wanted.
pub(super) fn latest(
    store: &Arc<dyn Store>,
    entries: &[Entry],
    check: impl Fn(&Stored) -> Result<()>,
) -> Result<Entry> {
    let advice = format!("`dq-server list-backups {store}` shows all; restore one by its name");
    let passes = |name: &str| match check(&Stored::of(store, name)) {
        Err(error) if error.is::<Unavailable>() => Err(error),
        checked => Ok(checked.is_ok()),
    };
    for entry in entries.iter().rev() {
        let name = entry.name();
        match entry.state {
            State::Unfinished => match Stored::unmarked(store, entry)? {
                Some((name, backup)) => log::warn!(
                    "skipping {name}, which is not marked as complete, but has all its files: to load it, restore {backup}"
                ),
                None => log::warn!("skipping {name}, which is not complete"),
            },
            State::Corrupt if !passes(&name)? => {
                log::warn!("skipping {name}, which has a corrupt database");
            }
            // Either clock may be the wrong one, so the order of the backups is unknown.
            _ if entry.time > SystemTime::now() + RETRY => {
                bail!("{name} is dated in the future, so it may not be the latest: {advice}")
            }
            State::Good | State::Corrupt => {
                let backup = Stored::of(store, &name);
                let has_manifest = |entry: &Entry| {
                    matches!(Stored::of(store, &entry.name()).manifest(), Ok(Some(_)))
                };
                if backup.manifest()?.is_none() && entries.iter().any(has_manifest) {
                    bail!(
                        "{name} has no manifest, unlike older backups, so it may be incomplete: {advice}"
                    );
                }
                return Ok(*entry);
            }
        }
    }
    bail!("{store} has no good backup: {advice}")
}

#[cfg(all(test, not(feature = "s3")))]
mod tests {
    #[test]
    fn bucket_is_a_usage_error_without_s3() {
        let refusal = super::supported("s3://key:hidden@bucket").unwrap_err();
        assert!(!refusal.contains("hidden"), "{refusal}");
    }
}
