//! `dq-server list-backups`, and the choice of the latest scheduled backup.

use std::io::{self, Write};
use std::path::Path;
use std::time::SystemTime;

use clap::Args;

use super::continuous::history::{History, Period};
use super::scheduled::RETRY;
use super::scheduled::target::{self, Entry, Location, State, Target};
use super::stored::Stored;
use crate::Result;

#[derive(Debug, Args)]
pub(crate) struct ListBackups {
    /// The value of --backup-to: a directory, or s3://BUCKET/PREFIX.
    #[arg(value_name = "DIR|URL", value_parser = target::parse)]
    location: Location,
}

impl ListBackups {
    pub(crate) fn run(&self) -> Result<()> {
        let target = open(&self.location)?;
        let entries = entries(&target)?;
        let mut out = io::stdout();
        let mut row = |name: &str, state: &str, databases: &str, bytes: &str| {
            writeln!(out, "{name:<31}  {state:<10}  {databases:>9}  {bytes:>13}")
        };
        row("NAME", "STATE", "DATABASES", "BYTES")?;
        for &entry in &entries {
            let (name, backup) = match Stored::unmarked(&target, &entry) {
                Some(unmarked) => unmarked,
                None if entry.state == State::Unfinished => {
                    row(&entry.name(), "unfinished", "-", "-")?;
                    continue;
                }
                None => (entry.name(), Stored::of(&target, &entry.name())),
            };
            match describe(&backup, entry.state) {
                Ok((state, Some((count, bytes)))) => {
                    row(&name, state, &count.to_string(), &bytes.to_string())?;
                }
                Ok((state, None)) => row(&name, state, "-", "-")?,
                Err(error) => {
                    log::warn!("{error}");
                    row(&name, "unreadable", "-", "-")?;
                }
            }
        }
        match History::read(&target, &entries).and_then(|history| history.periods()) {
            Ok(periods) => print_periods(&periods)?,
            Err(error) => log::warn!("cannot tell which times are restorable: {error}"),
        }
        Ok(())
    }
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

/// Returns a backup's state, and the number and total size of its databases. No database is read.
fn describe(backup: &Stored, state: State) -> Result<(&'static str, Option<(usize, u64)>)> {
    let unless_corrupt = |word| match state {
        // As in the backup's name.
        State::Corrupt => "damaged",
        State::Unfinished => "unmarked",
        State::Good => word,
    };
    let Some(manifest) = backup.manifest()? else {
        return Ok((unless_corrupt("unverified"), None));
    };
    let state = match backup.missing(&manifest.files)?[..] {
        [] => unless_corrupt("complete"),
        _ => "incomplete",
    };
    let sizes = manifest.files.iter().map(|file| file.size);
    let bytes = sizes.fold(0, u64::saturating_add);
    Ok((state, Some((manifest.files.len(), bytes))))
}

/// Opens a target for reading, which needs no data directory.
pub(super) fn open(location: &Location) -> Result<Target> {
    if let Location::Directory(directory) = location
        && matches!(directory.try_exists(), Ok(false))
    {
        let directory = directory.display();
        bail!(
            "{directory} does not exist: give the value of --backup-to, and check that its disk is mounted"
        );
    }
    Target::open(location, Path::new(""))
}

/// Returns the backups of a target, oldest first. There is at least one.
pub(super) fn entries(target: &Target) -> Result<Vec<Entry>> {
    let mut entries = target.list()?;
    if entries.is_empty() {
        bail!("{target} has no scheduled backups: give the value of --backup-to");
    }
    entries.sort_by_key(|entry| entry.time);
    Ok(entries)
}

/// Returns the newest finished backup that was intact when it was made, or else passes `check` now: its corrupt database
/// may not be wanted.
pub(super) fn latest(
    target: &Target,
    entries: &[Entry],
    check: impl Fn(&Stored) -> Result<()>,
) -> Result<Stored> {
    let advice = format!("`dq-server list-backups {target}` shows all; restore one by its name");
    for entry in entries.iter().rev() {
        let name = entry.name();
        match entry.state {
            State::Unfinished => match Stored::unmarked(target, entry) {
                Some((name, backup)) => log::warn!(
                    "skipping {name}, which is not marked as complete, but has all its files: to load it, restore {backup}"
                ),
                None => log::warn!("skipping {name}, which is not complete"),
            },
            State::Corrupt if check(&Stored::of(target, &name)).is_err() => {
                log::warn!("skipping {name}, which has a corrupt database");
            }
            // Either clock may be the wrong one, so the order of the backups is unknown.
            _ if entry.time > SystemTime::now() + RETRY => {
                bail!("{name} is dated in the future, so it may not be the latest: {advice}")
            }
            State::Good | State::Corrupt => {
                let backup = Stored::of(target, &name);
                let has_manifest = |entry: &Entry| {
                    matches!(Stored::of(target, &entry.name()).manifest(), Ok(Some(_)))
                };
                if backup.manifest()?.is_none() && entries.iter().any(has_manifest) {
                    bail!(
                        "{name} has no manifest, unlike older backups, so it may be incomplete: {advice}"
                    );
                }
                return Ok(backup);
            }
        }
    }
    bail!("{target} has no good backup: {advice}")
}

/// Fails if a location that was given as one backup holds scheduled backups instead.
pub(super) fn refuse_schedule(target: &Target) -> Result<()> {
    let mut entries = target.list()?;
    entries.retain(|entry| entry.state != State::Unfinished);
    match entries.iter().max_by_key(|entry| entry.time) {
        None => Ok(()),
        Some(newest) => bail!(
            "{target} is not a backup, but holds scheduled backups, of which {} is the newest: add --latest, or \
             append a name from `dq-server list-backups {target}`",
            newest.name()
        ),
    }
}
