//! Rebuilds the databases of one moment in temporary files, from a full backup and the ticks after it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dq_wire::pages::VersionId;
use dq_wire::tick::{ABSENT, Change};

use super::history::{Base, History, nearest};
use super::runs::read_ticks;
use super::stored::{Fetched, Provenance, quoted};
use crate::files::{StagingDir, at};
use crate::format::encryption::Identities;
use crate::format::position::Position;
use crate::format::tick;
use crate::staging::write::{JOURNAL_MODE_AT, ROLLBACK_JOURNAL};
use crate::unavailable::{Unavailable, failed_at};
use crate::{Result, is_selected, progress, temporary};

/// The journal mode of a replica, to whose pages the ticks apply.
const WAL: [u8; 2] = [2, 2];

/// Returns the selected databases, or all if none is selected, as they were at `end`.
pub fn replay(
    mut history: History,
    end: Position,
    selected: &[String],
    keys: &Identities,
) -> Result<Fetched> {
    let (base, full) = fetch_base(&mut history, end, selected, keys)?;
    let store = &*history.store;
    let Some(ticks) = history.runs.between(store, &base.position, &end)? else {
        bail!("nothing was restored: {}", history.advice(end.time)?);
    };
    let task = progress::begin(|it| it.steps("applying changes", ticks.len()));
    let mut copies = Copies::of(&full)?;
    drop(full);
    let mut reached = base.position.time;
    for (listed, object) in ticks.iter().zip(read_ticks(store, &ticks)) {
        let position = &listed.position;
        let object = object.map_err(|error| format!("nothing was restored: {error}"))?;
        let applied = tick::visit_changes(position, &object, keys, |change| {
            if is_selected(selected, change.head.database) {
                copies.apply(position, change)?;
            }
            Ok(())
        });
        if let Err(why) = applied {
            let failure = format!("{store}/{}: {why}; nothing was restored", position.path());
            if why.is::<Unavailable>() {
                return Err(failure.into());
            }
            bail!("{failure}, and {}", nearest(reached));
        }
        reached = position.time;
        task.advance(1);
    }
    let is_missing = |name: &&String| !copies.files.contains_key(name.as_bytes());
    if let Some(name) = selected.iter().find(is_missing) {
        bail!("there was no database {name:?} at {reached}");
    }
    if copies.files.is_empty() {
        bail!("there were no databases at {reached}");
    }
    let mut fetched = copies.finish()?;
    fetched.time = Some(end.time);
    Ok(fetched)
}

/// Fetches the newest usable full backup before `end`. Any of its ancestors leads to the same state.
fn fetch_base(
    history: &mut History,
    end: Position,
    selected: &[String],
    keys: &Identities,
) -> Result<(Base, Fetched)> {
    let newest = history.bases.last().copied();
    while let Some(base) = history.base_of(&end) {
        let backup = history.backup(&base.entry);
        let fetched = backup.manifest().and_then(|manifest| {
            let mut manifest = manifest.ok_or("it has just been deleted")?;
            // A selected database may have been created later.
            manifest
                .files
                .retain(|record| is_selected(selected, &record.database()));
            backup.fetch_records(&manifest.files, &manifest.packing, keys)
        });
        match fetched {
            Ok(fetched) => return Ok((base, fetched)),
            Err(error) if error.is::<Unavailable>() => bail!("nothing was restored: {error}"),
            Err(error) => log::warn!("{error}"),
        }
        history.bases.retain(|other| *other != base);
    }
    let time = end.time;
    let mut advice = match history.bases[..] {
        [] => format!(
            "`dq-server list-backups {}` shows all backups",
            history.store
        ),
        _ => history.advice(time)?,
    };
    // The writer's next check may be hours away.
    if let Some(base) = newest.filter(|it| !history.bases.contains(it)) {
        let backup = history.backup(&base.entry);
        advice += &format!(
            "; if the cluster is still running, move {backup} away to start a new full backup"
        );
    }
    bail!("the full backup for {time} cannot be read, so nothing was restored: {advice}")
}

/// The databases being rebuilt. No file stays open, since there may be thousands.
struct Copies {
    directory: StagingDir,
    /// Each database's file, and the version that it should hold.
    files: BTreeMap<Vec<u8>, (PathBuf, VersionId)>,
    /// The databases that the full backup marks as C dqlite's. A later writer says so in their headers.
    of_c: BTreeSet<Vec<u8>>,
    created: u64,
}

impl Copies {
    fn of(full: &Fetched) -> Result<Copies> {
        let mut copies = Copies {
            directory: temporary::directory("replay")?,
            files: BTreeMap::new(),
            of_c: BTreeSet::new(),
            created: 0,
        };
        for (name, source) in &full.files {
            let path = copies.new_path();
            full.move_out(source, &path)?;
            let id = with_file(&path, |file| {
                file.write_all_at(&WAL, JOURNAL_MODE_AT as u64)?;
                tick::id_of_file(file)
            })?;
            if full.provenance(source) == Provenance::CDqlite {
                copies.of_c.insert(name.clone());
            }
            copies.files.insert(name.clone(), (path, id));
        }
        Ok(copies)
    }

    fn new_path(&mut self) -> PathBuf {
        self.created += 1;
        self.directory.path().join(self.created.to_string())
    }

    fn apply(&mut self, position: &Position, change: &Change<'_>) -> Result<()> {
        let (name, after) = (change.head.database, change.head.after);
        let known = self.files.remove(name);
        let (path, id) = known.unwrap_or_else(|| (self.new_path(), ABSENT));
        if id != change.head.before {
            bail!("it changes another version of database {}", quoted(name));
        }
        if after == ABSENT {
            return fs::remove_file(&path).map_err(|error| at(&path, &error).into());
        }
        with_file(&path, |file| tick::apply(position, change, file))?;
        self.files.insert(name.to_vec(), (path, after));
        Ok(())
    }

    /// Verifies the files, and makes them standalone databases again.
    fn finish(self) -> Result<Fetched> {
        let (mut files, mut are_of_c) = (Vec::new(), Vec::new());
        for (name, (path, id)) in self.files {
            if with_file(&path, tick::id_of_file)? != id {
                let name = quoted(&name);
                bail!(
                    "database {name} has a wrong fingerprint, so nothing was restored: try an earlier time"
                );
            }
            with_file(&path, |file| {
                file.write_all_at(&ROLLBACK_JOURNAL, JOURNAL_MODE_AT as u64)
            })?;
            are_of_c.push(self.of_c.contains(&name));
            files.push((name, path));
        }
        Ok(Fetched::new(files, Some(self.directory)).of_backup(are_of_c))
    }
}

fn with_file<T>(path: &Path, work: impl FnOnce(&File) -> io::Result<T>) -> Result<T> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    let done = options.open(path).and_then(|file| work(&file));
    done.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => error.into(),
        // The backup is not to blame for a full TMPDIR.
        _ => failed_at(path)(error).into(),
    })
}
