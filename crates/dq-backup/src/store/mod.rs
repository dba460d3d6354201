//! Where backups are kept: a directory, or a prefix in S3.
//!
//! ```text
//!   NAME/FILE        a full backup: one file per database, and the manifest
//!   NAME.complete    only in an object store, which cannot rename: written last, and deleted first
//!   changes/         the ticks of a continuous backup
//!   hashes/          its lists of page hashes
//!   dq-cluster       the cluster that owns the store
//!   dq-lineage       what it has inherited from earlier owners
//!   .dq-store        a random id
//! ```
//!
//! Other names are left alone. The marker holds a copy of the manifest, so a backup cannot lose its manifest and still
//! count as complete. Earlier releases wrote the backup's name there.

mod directory;
mod parallel;
#[cfg(feature = "s3")]
mod s3;
mod secrets;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

use bytes::Bytes;

pub(crate) use self::directory::{Directory, FREE_MIN, check_free_space};
pub(crate) use self::parallel::in_parallel;
pub use self::secrets::refuse_secrets;
use crate::Result;
use crate::files::UNFINISHED;
use crate::format::entry::Entry;
use crate::format::manifest::{MANIFEST, Record};
use crate::staging::write::BackupDir;
use crate::unavailable::{Response, failed_at};

/// Suffix of the object that marks a backup as complete.
const COMPLETE: &str = ".complete";

/// Holds a random number, since the same path or bucket name may lead to another store on each machine.
const ID_FILE: &str = ".dq-store";

/// The size to expect of an object that has not been listed, such as a manifest.
pub(crate) const SMALL: u64 = 64 << 10;

/// Receives the parts of an object.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Response<()>;

/// Returns any part of an object that is being written.
pub(crate) type Content<'a> = &'a dyn Fn(Range<u64>) -> Response<Bytes>;

/// A name in a listing.
#[derive(Debug)]
pub struct Item {
    pub(crate) name: String,
    /// `None` for a directory.
    pub(crate) size: Option<u64>,
}

/// Objects by their relative paths. The provided methods build full backups on the four required ones.
pub trait Store: fmt::Display + Send + Sync {
    /// Writes an object atomically and durably.
    fn put(&self, path: &str, content: Bytes) -> Response<()>;

    /// Reads an object if it exists. Its size is the listed one, or `SMALL`.
    fn get(&self, path: &str, size: u64) -> Response<Option<Bytes>>;

    /// Lists what lies directly in a directory, in any order.
    fn list(&self, directory: &str, names: Option<Range<&str>>) -> Response<Vec<Item>>;

    /// Deletes an object, if it exists.
    fn delete(&self, path: &str) -> Response<()>;

    /// Like [`Store::put`], for an object that need not fit into memory.
    fn put_from(&self, path: &str, size: u64, content: Content<'_>) -> Response<()> {
        self.put(path, content(0..size)?)
    }

    /// Writes an object from a file.
    fn upload(&self, file: &Path, path: &str) -> Response<()> {
        self.put(path, fs::read(file).map_err(failed_at(file))?.into())
    }

    /// Reads a listed object of any size, part by part.
    fn read(&self, path: &str, size: u64, sink: Sink<'_>) -> Response<()> {
        sink(&self.get(path, size)?.unwrap_or_default())
    }

    /// Aborts the uploads in flight that would leave parts behind, and prevents further ones.
    fn cancel_uploads(&self) {}

    /// Returns the store's directory, if its objects are files.
    fn local(&self) -> Option<PathBuf> {
        None
    }

    /// Returns a name that two machines agree on only if they share the store.
    fn id(&self) -> Response<Option<String>> {
        let id = self.get(ID_FILE, SMALL)?;
        Ok(id.map(|id| String::from_utf8_lossy(&id).chars().take(16).collect()))
    }

    /// Like [`Store::id`], but gives the store one if necessary. A node that does the same just now may replace it.
    fn ensure_id(&self) -> Response<Option<String>> {
        if let Some(id) = self.id()? {
            return Ok(Some(id));
        }
        self.put(ID_FILE, format!("{:016x}\n", dq_os::random()).into())?;
        self.id()
    }

    /// Returns the full backups, oldest first.
    fn backups(&self) -> Response<Vec<Entry>> {
        let items = self.list("", None)?;
        // A marker counts even if all files are lost, so that nobody mistakes an older backup for the latest.
        let markers = items.iter().filter_map(|it| it.name.strip_suffix(COMPLETE));
        let complete: BTreeSet<&str> = markers.collect();
        let mut entries: Vec<_> = complete.iter().filter_map(|it| Entry::parse(it)).collect();
        for Item { name, .. } in items.iter().filter(|it| !complete.contains(&*it.name)) {
            // Folder markers and keys with `//` cannot be deleted through the library, so they outlive their backup.
            if let Some(entry) = Entry::parse(&format!("{name}{UNFINISHED}"))
                && !self.files(name)?.is_empty()
            {
                entries.push(entry);
            }
        }
        entries.sort_by_key(|entry| entry.time);
        Ok(entries)
    }

    /// Returns the relative path and the size of all objects below a directory.
    fn files(&self, directory: &str) -> Response<Vec<(String, u64)>> {
        let (mut files, mut pending) = (Vec::new(), vec![String::new()]);
        while let Some(below) = pending.pop() {
            for Item { name, size } in self.list(&join(directory, &below), None)? {
                match size {
                    Some(size) => files.push((join(&below, &name), size)),
                    None => pending.push(join(&below, &name)),
                }
            }
        }
        Ok(files)
    }

    /// Returns the manifest of a backup, if it has one.
    fn manifest(&self, name: &str) -> Response<Option<Bytes>> {
        let is_name = |marker: &[u8]| str::from_utf8(marker).ok().and_then(Entry::parse).is_some();
        match self.get(&format!("{name}{COMPLETE}"), SMALL)? {
            Some(marker) if !marker.is_empty() && !is_name(&marker) => Ok(Some(marker)),
            // It is written after the databases, so files that match it are a whole backup even without a marker.
            _ => self.get(&join(name, MANIFEST), SMALL),
        }
    }

    /// Creates the directory in which the files of a new backup are written. `scratch` is a free path on a local disk.
    fn stage(&self, _name: &str, scratch: &Path) -> Result<BackupDir> {
        Ok(BackupDir::create(scratch)?.for_object_store())
    }

    /// Makes the files a complete backup, provided that `is_wanted` still holds just before. Returns whether it did.
    fn publish(
        &self,
        files: BackupDir,
        entry: &Entry,
        is_wanted: &dyn Fn() -> Result<bool>,
    ) -> Result<bool> {
        let name = entry.name();
        // Two writers may choose a name in the same second. At most one finds its claim alone.
        let claim = format!("{name}/.writer-{:016x}", dq_os::random());
        self.put(&claim, Bytes::from_static(b"\n"))?;
        // A claim that may not be deleted does no harm, and expires with its backup.
        let release = || drop(self.delete(&claim));
        if self.files(&name)?.len() > 1 {
            release();
            return Ok(false);
        }
        let upload =
            |file: &Record| self.upload(&files.path().join(&file.path), &join(&name, &file.path));
        in_parallel(&files.manifest.files, |file| file.size, upload).collect::<Response<()>>()?;
        release();
        let manifest = Bytes::from(files.manifest.encode()?);
        self.put(&join(&name, MANIFEST), manifest.clone())?;
        if !is_wanted()? {
            if let Err(error) = self.delete_backup(entry) {
                log::warn!("the abandoned backup {name} stays: {error}");
            }
            return Ok(false);
        }
        self.put(&format!("{name}{COMPLETE}"), manifest)?;
        Ok(true)
    }

    /// Deletes a backup. If this is interrupted, what remains counts as unfinished.
    fn delete_backup(&self, entry: &Entry) -> Response<()> {
        let name = entry.name();
        let name = name.strip_suffix(UNFINISHED).unwrap_or(&name);
        let files = self.files(name)?;
        self.delete(&format!("{name}{COMPLETE}"))?;
        in_parallel(&files, |_| 0, |(file, _)| self.delete(&join(name, file))).collect()
    }
}

/// The value of `--backup-to`.
#[derive(Debug, Clone)]
pub enum Location {
    /// The path of a directory.
    Directory(PathBuf),
    /// An S3 URL.
    #[cfg(feature = "s3")]
    Bucket(String),
}

/// Parses the value of `--backup-to`. Its errors leave out the value, which may have a secret.
pub fn parse(text: &str) -> Result<Location, String> {
    refuse_secrets(text)?;
    let has_bucket = |rest: &str| {
        let bucket = rest.split('/').next().unwrap_or_default();
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || ".-_:".contains(it);
        !bucket.is_empty() && bucket.chars().all(is_allowed)
    };
    match text.split_once("://") {
        Some(("s3", rest)) if !has_bucket(rest) => {
            bail!("what follows s3:// is not a bucket name: give s3://BUCKET/PREFIX")
        }
        #[cfg(feature = "s3")]
        Some(("s3", _)) => Ok(Location::Bucket(text.to_owned())),
        #[cfg(not(feature = "s3"))]
        Some(("s3", _)) => Err("dq was built without S3 (cargo feature `s3`)".to_owned()),
        Some((scheme, _)) => {
            bail!("{scheme}: is not supported: give a directory or s3://BUCKET/PREFIX")
        }
        None if text.is_empty() => Err("the directory name is empty".to_owned()),
        None => Ok(Location::Directory(PathBuf::from(text))),
    }
}

impl Location {
    /// Opens the store for a writer, without connecting. It does not fill the disk of a node's directory `data`.
    pub fn for_writing(&self, data: Option<&Path>) -> Result<Arc<dyn Store>> {
        match self {
            Location::Directory(root) => Ok(Arc::new(Directory::new(root, data))),
            #[cfg(feature = "s3")]
            Location::Bucket(url) => Ok(Arc::new(s3::Bucket::open(url)?)),
        }
    }

    /// Opens the store for a command that only reads.
    pub fn for_reading(&self) -> Result<Arc<dyn Store>> {
        match self {
            Location::Directory(root) if matches!(root.try_exists(), Ok(false)) => bail!(
                "{} does not exist: give the value of --backup-to, and check that its disk is mounted",
                root.display()
            ),
            Location::Directory(root) => Ok(Arc::new(Directory::for_reading(root))),
            #[cfg(feature = "s3")]
            Location::Bucket(url) => Ok(Arc::new(s3::Bucket::open(url)?)),
        }
    }
}

/// Joins two parts of a path, either of which may be empty.
pub(crate) fn join(directory: &str, name: &str) -> String {
    match (directory, name) {
        ("", path) | (path, "") => path.to_owned(),
        _ => format!("{directory}/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_a_directory_or_a_bucket() {
        assert!(matches!(parse("/backup"), Ok(Location::Directory(_))));
        assert!(parse("ftp://host/dir").is_err());
        assert!(parse("").is_err());
    }
}
