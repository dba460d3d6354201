//! Reads one backup from a directory or from S3, and checks it against its manifest.
//!
//! With a manifest, only the files that it lists are read. Without one, as in the backups of earlier releases or any
//! directory of SQLite files, each file is a database unless it is known to belong to another tool.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

use crate::files::{StagingDir, UNFINISHED, at, create_private, is_database};
use crate::format::encryption::Identities;
use crate::format::entry::{Entry, State};
use crate::format::file_names;
use crate::format::manifest::{self, Manifest, Record};
use crate::format::packing::Packing;
use crate::format::position::Position;
use crate::format::time::Time;
use crate::store::{Directory, Store, in_parallel, join, parse};
use crate::unavailable::{Response, Unavailable, failed_at};
use crate::{Result, is_selected, progress, temporary};

/// Suffixes of the auxiliary files that SQLite keeps next to a database.
const COMPANIONS: [&str; 3] = ["-journal", "-shm", "-wal"];

/// Names that file systems and file managers add to a directory, besides hidden ones.
const FOREIGN: [&str; 4] = ["Thumbs.db", "desktop.ini", "@eaDir", "lost+found"];

/// Files, with the names of their databases, which need not be UTF-8.
pub type Files = Vec<(Vec<u8>, PathBuf)>;

/// One backup.
pub struct Stored {
    store: Arc<dyn Store>,
    /// Empty if the store is just this backup.
    name: String,
}

/// What a valid manifest says about where its backup comes from.
#[derive(Default)]
pub(crate) struct Origin {
    pub(crate) position: Option<Position>,
    pub(crate) owner: Option<String>,
    pub(crate) is_encrypted: bool,
}

impl Origin {
    pub(super) fn read(store: &dyn Store, name: &str) -> Response<Origin> {
        let content = store.manifest(name)?;
        let manifest = content.and_then(|content| Manifest::decode(&content).ok());
        Ok(manifest.map_or_else(Origin::default, |it| Origin {
            position: it.changes,
            owner: it.owner,
            is_encrypted: !it.packing.recipients.is_empty(),
        }))
    }
}

/// The databases of a backup as local files.
pub struct Fetched {
    /// Where each database is.
    pub files: Files,
    /// The time of their state, if it was chosen with `--latest` or `--at`.
    pub time: Option<Time>,
    /// Who has written each file, unless that is unknown.
    provenances: BTreeMap<PathBuf, Provenance>,
    /// Holds the files, unless they are the backup's own.
    temporary: Option<StagingDir>,
}

/// Who has written a database file, which tells whose SQLite has computed its indexes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Provenance {
    /// A file without a manifest.
    #[default]
    Unknown,
    /// A database in a backup of dq, which has to come back as it was.
    Dq,
    /// A database in a backup, as C dqlite has left it.
    CDqlite,
}

impl Fetched {
    /// Wraps files, which are deleted on drop if they are in `temporary`.
    pub fn new(files: Files, temporary: Option<StagingDir>) -> Fetched {
        Fetched {
            files,
            time: None,
            provenances: BTreeMap::new(),
            temporary,
        }
    }

    /// Marks the files as those of a backup, given whether C dqlite has written each of them in turn.
    pub(crate) fn of_backup(mut self, are_of_c: impl IntoIterator<Item = bool>) -> Fetched {
        for ((_, path), is_of_c) in self.files.iter().zip(are_of_c) {
            let provenance = if is_of_c {
                Provenance::CDqlite
            } else {
                Provenance::Dq
            };
            self.provenances.insert(path.clone(), provenance);
        }
        self
    }

    /// Returns who has written one of the files.
    pub fn provenance(&self, path: &Path) -> Provenance {
        self.provenances.get(path).copied().unwrap_or_default()
    }

    /// Moves one of the files to a new path. The backup's own are copied.
    pub fn move_out(&self, from: &Path, to: &Path) -> Result<()> {
        if self.temporary.is_some() && fs::rename(from, to).is_ok() {
            return Ok(());
        }
        let mut source = fs::File::open(from).map_err(|error| at(from, &error))?;
        let copied = create_private(to).and_then(|mut copy| io::copy(&mut source, &mut copy));
        copied.map(drop).map_err(|error| at(to, &error).into())
    }
}

impl Stored {
    /// Returns the scheduled backup with this name.
    pub fn of(store: &Arc<dyn Store>, name: &str) -> Stored {
        let (store, name) = (store.clone(), name.to_owned());
        Stored { store, name }
    }

    /// Returns the backup that a directory holds.
    pub fn in_directory(path: &Path) -> Stored {
        Stored::of(&(Arc::new(Directory::for_reading(path)) as _), "")
    }

    fn local(&self) -> Option<PathBuf> {
        self.store
            .local()
            .map(|root| root.join(&self.name).components().collect())
    }

    /// Opens `s3://BUCKET/PREFIX/NAME`.
    pub fn at_url(url: &str) -> Result<Stored> {
        let url = url.trim_end_matches('/');
        let parts = url.rsplit_once('/');
        let parts = parts.filter(|(parent, _)| parent.contains("://"));
        if parts.is_none_or(|(_, name)| Entry::parse(name).is_none()) {
            refuse_schedule(&*parse(url)?.for_reading()?)?;
        }
        let Some((parent, name)) = parts else {
            bail!("{url} has no backups: give s3://BUCKET/PREFIX/NAME");
        };
        let store = parse(parent)?.for_reading()?;
        let is_marked = |entry: &Entry| entry.state != State::Unfinished && entry.name() == name;
        if store.manifest(name)?.is_none() && !store.backups()?.iter().any(is_marked) {
            bail!(
                "{store} has no complete backup {name}: `dq-server list-backups {store}` shows what is there"
            );
        }
        Ok(Stored::of(&store, name))
    }

    /// Returns the manifest, or `None` if the backup was made without one.
    pub fn manifest(&self) -> Result<Option<Manifest>> {
        let content = self.store.manifest(&self.name)?;
        let decoded = content.map(|content| Manifest::decode(&content));
        decoded.transpose().map_err(|error| {
            format!("{self}: cannot read its manifest: {error}: restore another backup").into()
        })
    }

    /// Returns the backup's position in a continuous backup, if it has a valid manifest that states one.
    pub(crate) fn position(&self) -> Response<Option<Position>> {
        Ok(Origin::read(&*self.store, &self.name)?.position)
    }

    /// Describes each of these files that is missing or has the wrong size.
    pub fn missing(&self, records: &[Record]) -> Result<Vec<String>> {
        let directories = records
            .iter()
            .map(|it| it.path.rsplit_once('/').unwrap_or_default().0);
        let (mut sizes, mut missing) = (BTreeMap::new(), Vec::new());
        for directory in directories.collect::<BTreeSet<_>>() {
            for item in self.store.list(&join(&self.name, directory), None)? {
                sizes.extend(item.size.map(|size| (join(directory, &item.name), size)));
            }
        }
        for record in records {
            let (name, expected) = (quoted(&record.database()), record.size);
            match sizes.get(&record.path).copied() {
                None => missing.push(format!("database {name} is missing")),
                Some(size) if size != expected => missing.push(format!(
                    "database {name} has {size} bytes instead of {expected}"
                )),
                Some(_) => {}
            }
        }
        Ok(missing)
    }

    /// Reads these files as they are stored, and describes each one whose checksum is wrong.
    pub fn changed(&self, records: &[Record]) -> Response<Vec<String>> {
        let check = |record: &Record| {
            let (path, mut sum) = (join(&self.name, &record.path), Context::new(&SHA256));
            self.store.read(&path, record.size, &mut |part| {
                sum.update(part);
                Ok(())
            })?;
            let is_wrong = HEXLOWER.encode(sum.finish().as_ref()) != record.sha256;
            Ok(is_wrong.then(|| wrong_checksum(&record.database())))
        };
        in_parallel(records, |it| it.size, check)
            .filter_map(Result::transpose)
            .collect()
    }

    /// Returns whether the backup has all its files. Without a manifest, any database will do.
    ///
    /// # Errors
    /// The store cannot be read, which says nothing about the backup.
    pub(crate) fn has_its_files(&self) -> Result<bool> {
        let manifest = self.store.manifest(&self.name)?;
        Ok(match manifest.map(|bytes| Manifest::decode(&bytes)) {
            Some(Ok(manifest)) => self.missing(&manifest.files)?.is_empty(),
            Some(Err(_)) => false,
            None => !self.unlisted_files()?.is_empty(),
        })
    }

    /// Returns the backup that an unfinished entry stands for, if all it lacks is its marker in S3.
    pub fn unmarked(store: &Arc<dyn Store>, entry: &Entry) -> Result<Option<(String, Stored)>> {
        let Some(name) = entry.name().strip_suffix(UNFINISHED).map(str::to_owned) else {
            return Ok(None);
        };
        let backup = Stored::of(store, &name);
        let is_whole = store.local().is_none()
            && store.manifest(&name)?.is_some()
            && backup.has_its_files()?;
        Ok(is_whole.then_some((name, backup)))
    }

    /// Returns the selected databases, or all if none is selected, once each of them has been verified.
    pub fn fetch(&self, selected: &[String], keys: &Identities) -> Result<Fetched> {
        let Some(Manifest { files, packing, .. }) = self.manifest()? else {
            return self.fetch_unverified(selected);
        };
        if selected.is_empty() {
            self.warn_of_unlisted(&files);
        }
        let named = files.into_iter().map(|file| (file.database(), file));
        let chosen = self.select(named.collect(), selected)?.into_iter();
        let records: Vec<Record> = chosen.map(|(_, record)| record).collect();
        self.fetch_records(&records, &packing, keys)
    }

    /// Returns these databases of the manifest, once each of them has been verified.
    pub(crate) fn fetch_records(
        &self,
        records: &[Record],
        packing: &Packing,
        keys: &Identities,
    ) -> Result<Fetched> {
        if let Some(record) = records.iter().find(|it| it.damaged) {
            bail!(
                "{self} lacks database {}, which had a damaged page: restore it from an earlier backup, and select the \
                 others with --database",
                quoted(&record.database())
            );
        }
        packing.check_key(&self.to_string(), keys)?;
        self.refuse(&self.missing(records)?)?;
        let paths = records
            .iter()
            .map(|it| (it.database(), (it.path.clone(), it.size)));
        let fetched = self.localize(paths.collect())?;
        self.verify(&fetched, records)?;
        let are_of_c = records.iter().map(|it| it.c_dqlite);
        if packing.is_plain() {
            return Ok(fetched.of_backup(are_of_c));
        }
        let _task = progress::begin(|it| it.unmeasured("unpacking"));
        let (directory, mut files) = (scratch("unpack")?, Vec::new());
        for (name, packed) in &fetched.files {
            let path = directory.path().join(files.len().to_string());
            packing.unpack(packed, &path, keys)?;
            files.push((name.clone(), path));
        }
        Ok(Fetched::new(files, Some(directory)).of_backup(are_of_c))
    }

    fn verify(&self, fetched: &Fetched, records: &[Record]) -> Result<()> {
        let _task = progress::begin(|it| it.unmeasured("verifying checksums"));
        let mut changed = Vec::new();
        for ((name, path), record) in fetched.files.iter().zip(records) {
            if manifest::checksum(path).map_err(failed_at(path))? != record.sha256 {
                changed.push(wrong_checksum(name));
            }
            // SQLite would apply these to the verified file.
            for suffix in ["-wal", "-journal"] {
                let mut companion = path.clone().into_os_string();
                companion.push(suffix);
                if fs::metadata(companion).is_ok_and(|file| file.len() > 0) {
                    changed.push(format!(
                        "database {} has a stray {suffix} file",
                        quoted(name)
                    ));
                }
            }
        }
        self.refuse(&changed)
    }

    fn refuse(&self, problems: &[String]) -> Result<()> {
        if problems.is_empty() {
            return Ok(());
        }
        bail!(
            "{self} does not match its manifest, and nothing was replaced: {}: restore another backup, or select the \
             intact databases with --database",
            problems.join(", ")
        )
    }

    /// Warns of databases that someone has added to a backup's directory, and may expect to be restored.
    fn warn_of_unlisted(&self, files: &[Record]) {
        let Some(directory) = self.local() else {
            return;
        };
        let listed: std::collections::HashSet<_> = files
            .iter()
            .map(|file| directory.join(&file.path))
            .collect();
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            if !listed.contains(&path) && path.is_file() && is_database(&path).unwrap_or(false) {
                let path = path.display();
                log::warn!("skipping {path}, which is not in the manifest: restore it by its path");
            }
        }
    }

    /// Returns the paths of the databases in a backup without a manifest, with the number of bytes to download.
    fn unlisted_files(&self) -> Result<Vec<(String, u64)>> {
        if let Some(directory) = self.local() {
            let mut found = Vec::new();
            if let Err(error) = find(&directory, "", &mut found) {
                refuse_schedule(&Directory::for_reading(&directory))?;
                return Err(error);
            }
            return Ok(found.into_iter().map(|path| (path, 0)).collect());
        }
        let mut files = self.store.files(&self.name)?;
        // Only dq writes databases here, and it never hides one.
        files.retain(|(path, _)| !path.split('/').any(|part| part.starts_with('.')));
        Ok(files)
    }

    fn fetch_unverified(&self, selected: &[String]) -> Result<Fetched> {
        let found = self.unlisted_files()?;
        let name = |path: &str| file_names::database(&path.replace("%/", ""));
        let named = found.into_iter().map(|file| (name(&file.0), file));
        let found = self.select(named.collect(), selected)?;
        let mut skippable = Vec::new();
        for (_, (path, _)) in &found {
            if path.replace("%/", "").contains('/') {
                bail!(
                    "{self} has {path}, which is not named after a database: select the others with --database"
                );
            }
            skippable.push(selected.is_empty() && may_be_foreign(path));
        }
        let mut fetched = self.localize(found)?;
        let mut skippable = skippable.into_iter();
        fetched.files.retain(|(_, path)| {
            skippable.next() != Some(true) || is_database(path).unwrap_or(true)
        });
        log::warn!("{self} has no manifest, so a missing database would go unnoticed");
        Ok(fetched)
    }

    /// Keeps the selected databases, sorted by name.
    fn select<T>(
        &self,
        mut found: Vec<(Vec<u8>, T)>,
        selected: &[String],
    ) -> Result<Vec<(Vec<u8>, T)>> {
        found.sort_by(|one, other| one.0.cmp(&other.0));
        if let Some(pair) = found.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            let name = quoted(&pair[0].0);
            bail!("two files in {self} are both named for database {name}");
        }
        let is_missing = |name: &&String| !found.iter().any(|(found, _)| found == name.as_bytes());
        if let Some(name) = selected.iter().find(is_missing) {
            bail!("{self} has no database {name:?}");
        }
        found.retain(|(name, _)| is_selected(selected, name));
        if found.is_empty() {
            bail!("{self} has no files");
        }
        Ok(found)
    }

    /// Turns paths within the backup into local paths, in the same order.
    fn localize(&self, found: Vec<(Vec<u8>, (String, u64))>) -> Result<Fetched> {
        if let Some(directory) = self.local() {
            let files = found
                .into_iter()
                .map(|(name, (path, _))| (name, directory.join(path)));
            return Ok(Fetched::new(files.collect(), None));
        }
        let downloads = scratch("restore")?;
        let task = progress::begin(|it| it.bytes(&self.name));
        task.set_length(found.iter().map(|(_, (_, size))| size).sum());
        let numbered: Vec<_> = found.into_iter().enumerate().collect();
        let files = in_parallel(
            &numbered,
            |(_, (_, (_, size)))| *size,
            |(index, (name, (path, size)))| {
                let local = downloads.path().join(index.to_string());
                let mut file = create_private(&local).map_err(failed_at(&local))?;
                let mut write = |part: &[u8]| {
                    task.advance(part.len() as u64);
                    file.write_all(part).map_err(failed_at(&local))
                };
                self.store
                    .read(&join(&self.name, path), *size, &mut write)?;
                Ok((name.clone(), local))
            },
        );
        Ok(Fetched::new(
            files.collect::<Response<_>>()?,
            Some(downloads),
        ))
    }
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join(
            self.store.to_string().trim_end_matches('/'),
            &self.name,
        ))
    }
}

/// Creates a temporary directory. A failure says nothing about the backup.
fn scratch(purpose: &str) -> Response<StagingDir> {
    temporary::directory(purpose).map_err(|error| Unavailable(error.to_string()))
}

fn wrong_checksum(database: &[u8]) -> String {
    format!("database {} has a wrong checksum", quoted(database))
}

/// Formats a database's name for a message.
pub fn quoted(database: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(database))
}

/// Returns whether a name suggests another tool's file. Any other file that is not a database may be a corrupt one.
fn may_be_foreign(name: &str) -> bool {
    name.starts_with('.')
        || FOREIGN.contains(&name)
        || COMPANIONS.iter().any(|end| name.ends_with(end))
}

/// Collects the relative paths of the databases in a directory. `parents` holds the start of a long name.
fn find(directory: &Path, parents: &str, found: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(directory).map_err(|error| at(directory, &error))? {
        let path = entry.map_err(|error| at(directory, &error))?.path();
        let name = file_name(&path)?;
        if name == UNFINISHED {
            let directory = directory.display();
            bail!("{directory} is not complete: restore another backup");
        } else if !path.is_dir() {
            if !may_be_foreign(name) || is_database(&path)? {
                found.push(format!("{parents}{name}"));
            }
        } else if name.ends_with('%') {
            find(&path, &format!("{parents}{name}/"), found)?;
        } else if !may_be_foreign(name) {
            let (directory, name) = (directory.display(), path.display());
            bail!(
                "{directory} is not a backup, since it has subdirectories: if {name} is one, give that path"
            );
        }
    }
    Ok(())
}

/// Returns the last part of a path, which has to be UTF-8.
pub fn file_name(path: &Path) -> Result<&str> {
    let name = path.file_name().and_then(|name| name.to_str());
    name.ok_or_else(|| {
        format!(
            "{}: its name is not valid UTF-8: use --database",
            path.display()
        )
        .into()
    })
}

/// Fails if a location that was given as one backup holds scheduled backups instead.
fn refuse_schedule(store: &dyn Store) -> Result<()> {
    let mut entries = store.backups()?;
    entries.retain(|entry| entry.state != State::Unfinished);
    match entries.iter().max_by_key(|entry| entry.time) {
        None => Ok(()),
        Some(newest) => bail!(
            "{store} is not a backup, but holds scheduled backups, of which {} is the newest: add --latest, or \
             append a name from `dq-server list-backups {store}`",
            newest.name()
        ),
    }
}
