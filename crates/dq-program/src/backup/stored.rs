//! Reads one backup from a directory or from S3, and checks it against its manifest.
//!
//! With a manifest, only the files that it lists are read. Without one, as in the backups of earlier releases or any
//! directory of SQLite files, each file is a database unless it is known to belong to another tool.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use super::continuous::Position;
use super::manifest::{self, MANIFEST, Manifest, Record};
use super::restore::{Files, file_name};
#[cfg(feature = "s3")]
use super::scheduled::s3::Bucket;
use super::scheduled::target::{Entry, Target, parse};
use super::write::{StagingDir, UNFINISHED, at, create_private};
use super::{file_names, is_selected, list};
use crate::load::input::is_database;
use crate::{Result, progress};

/// Suffixes of the auxiliary files that SQLite keeps next to a database.
const COMPANIONS: [&str; 3] = ["-journal", "-shm", "-wal"];

/// Names that file systems and file managers add to a directory, besides hidden ones.
const FOREIGN: [&str; 4] = ["Thumbs.db", "desktop.ini", "@eaDir", "lost+found"];

/// One backup.
pub(super) enum Stored {
    Directory(PathBuf),
    #[cfg(feature = "s3")]
    Bucket(Bucket, String),
}

/// The databases of a backup as local files.
pub(super) struct Fetched {
    pub(super) files: Files,
    /// Holds the files, unless they are the backup's own.
    pub(super) temporary: Option<StagingDir>,
}

impl Fetched {
    /// Moves one of the files to a new path. The backup's own are copied.
    pub(super) fn move_out(&self, from: &Path, to: &Path) -> Result<()> {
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
    pub(super) fn of(target: &Target, name: &str) -> Stored {
        match target {
            Target::Directory(directory) => Stored::Directory(directory.join(name)),
            #[cfg(feature = "s3")]
            Target::Bucket { bucket, .. } => Stored::Bucket(bucket.clone(), name.to_owned()),
        }
    }

    /// Opens `s3://BUCKET/PREFIX/NAME`.
    pub(super) fn at_url(url: &str) -> Result<Stored> {
        let url = url.trim_end_matches('/');
        let parts = url.rsplit_once('/');
        let parts = parts.filter(|(parent, _)| parent.contains("://"));
        if parts.is_none_or(|(_, name)| Entry::parse(name).is_none()) {
            list::refuse_schedule(&list::open(&parse(url)?)?)?;
        }
        let Some((parent, name)) = parts else {
            bail!("{url} has no backups: give s3://BUCKET/PREFIX/NAME");
        };
        Ok(Stored::of(&list::open(&parse(parent)?)?, name))
    }

    /// Returns the manifest, or `None` if the backup was made without one.
    pub(super) fn manifest(&self) -> Result<Option<Manifest>> {
        let content = self.manifest_bytes()?;
        let decoded = content.map(|content| Manifest::decode(&content));
        decoded.transpose().map_err(|error| {
            format!("{self}: cannot read its manifest: {error}: restore another backup").into()
        })
    }

    /// Returns the backup's position in a continuous backup, if it has a valid manifest that states one.
    pub(super) fn position(&self) -> Result<Option<Position>> {
        let content = self.manifest_bytes()?;
        Ok(content.and_then(|content| Manifest::decode(&content).ok()?.changes))
    }

    fn manifest_bytes(&self) -> Result<Option<Vec<u8>>> {
        match self {
            Stored::Directory(directory) => {
                let path = directory.join(MANIFEST);
                if_found(&path, fs::read(&path))
            }
            #[cfg(feature = "s3")]
            Stored::Bucket(bucket, name) => bucket.manifest(name),
        }
    }

    /// Describes each of these files that is missing or has the wrong size.
    pub(super) fn missing(&self, records: &[Record]) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        for record in records {
            let size = match self {
                Stored::Directory(directory) => {
                    let path = directory.join(&record.path);
                    if_found(&path, path.metadata())?.map(|file| file.len())
                }
                #[cfg(feature = "s3")]
                Stored::Bucket(bucket, name) => bucket.size(name, &record.path)?,
            };
            let (name, expected) = (quoted(&record.database()), record.size);
            match size {
                None => missing.push(format!("database {name} is missing")),
                Some(size) if size != expected => missing.push(format!(
                    "database {name} has {size} bytes instead of {expected}"
                )),
                Some(_) => {}
            }
        }
        Ok(missing)
    }

    /// Returns whether the backup has all its files. Without a manifest, any database will do.
    ///
    /// # Errors
    /// The store cannot be read, which says nothing about the backup.
    pub(super) fn has_its_files(&self) -> Result<bool> {
        let manifest = self.manifest_bytes()?;
        Ok(
            match (manifest.map(|bytes| Manifest::decode(&bytes)), self) {
                (Some(Ok(manifest)), _) => self.missing(&manifest.files)?.is_empty(),
                (Some(Err(_)), _) => false,
                (None, Stored::Directory(directory)) => {
                    let mut found = Vec::new();
                    find(directory, "", &mut found)?;
                    !found.is_empty()
                }
                #[cfg(feature = "s3")]
                (None, Stored::Bucket(bucket, name)) => !bucket.files(name)?.is_empty(),
            },
        )
    }

    /// Returns the backup that an unfinished entry stands for, if all it lacks is its marker in S3.
    pub(super) fn unmarked(target: &Target, entry: &Entry) -> Option<(String, Stored)> {
        let name = entry.name().strip_suffix(UNFINISHED)?.to_owned();
        let backup = Stored::of(target, &name);
        let is_whole =
            !matches!(backup, Stored::Directory(_)) && backup.has_its_files().unwrap_or(false);
        is_whole.then_some((name, backup))
    }

    /// Returns the selected databases, or all if none is selected, once each of them has been verified.
    pub(super) fn fetch(&self, selected: &[String]) -> Result<Fetched> {
        let Some(Manifest { files, .. }) = self.manifest()? else {
            return self.fetch_unverified(selected);
        };
        if selected.is_empty() {
            self.warn_of_unlisted(&files);
        }
        let named = files.into_iter().map(|file| (file.database(), file));
        let chosen = self.select(named.collect(), selected)?.into_iter();
        let records: Vec<Record> = chosen.map(|(_, record)| record).collect();
        self.fetch_records(&records)
    }

    /// Returns these databases of the manifest, once each of them has been verified.
    pub(super) fn fetch_records(&self, records: &[Record]) -> Result<Fetched> {
        self.refuse(&self.missing(records)?)?;
        let paths = records.iter().map(|it| (it.database(), it.path.clone()));
        let fetched = self.localize(paths.collect())?;
        let _spinner = progress::spinner("verifying checksums");
        let mut changed = Vec::new();
        for ((name, path), record) in fetched.files.iter().zip(records) {
            if manifest::checksum(path).map_err(|error| at(path, &error))? != record.sha256 {
                changed.push(format!("database {} has a wrong checksum", quoted(name)));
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
        self.refuse(&changed)?;
        Ok(fetched)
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
        let directory = match self {
            Stored::Directory(directory) => directory,
            #[cfg(feature = "s3")]
            Stored::Bucket(..) => return,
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

    fn fetch_unverified(&self, selected: &[String]) -> Result<Fetched> {
        let mut found = Vec::new();
        match self {
            Stored::Directory(directory) => {
                if let Err(error) = find(directory, "", &mut found) {
                    list::refuse_schedule(&Target::Directory(directory.clone()))?;
                    return Err(error);
                }
            }
            #[cfg(feature = "s3")]
            Stored::Bucket(bucket, name) => {
                for path in bucket.files(name)? {
                    // Only dq writes databases here, and it never hides one.
                    if !path.split('/').any(|part| part.starts_with('.')) {
                        found.push(path);
                    }
                }
            }
        }
        let name = |path: &str| file_names::database(&path.replace("%/", ""));
        let named = found.into_iter().map(|path| (name(&path), path));
        let found = self.select(named.collect(), selected)?;
        let mut skippable = Vec::new();
        for (_, path) in &found {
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
    fn localize(&self, found: Vec<(Vec<u8>, String)>) -> Result<Fetched> {
        let found = found.into_iter();
        let (files, temporary) = match self {
            Stored::Directory(directory) => {
                let files = found.map(|(database, path)| (database, directory.join(path)));
                (files.collect(), None)
            }
            #[cfg(feature = "s3")]
            Stored::Bucket(bucket, name) => {
                let downloads = super::temporary::directory("restore")?;
                let mut files = Vec::new();
                for (index, (database, path)) in found.enumerate() {
                    let local = downloads.path().join(index.to_string());
                    let bar = progress::bytes(&quoted(&database));
                    bucket.download(name, &path, &local, &bar)?;
                    files.push((database, local));
                }
                (files, Some(downloads))
            }
        };
        Ok(Fetched { files, temporary })
    }
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stored::Directory(directory) => write!(f, "{}", directory.display()),
            #[cfg(feature = "s3")]
            Stored::Bucket(bucket, name) => write!(f, "{bucket}/{name}"),
        }
    }
}

pub(super) fn quoted(database: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(database))
}

fn if_found<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(at(path, &error).into()),
    }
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
