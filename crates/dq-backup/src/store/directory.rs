//! A store in a directory. A full backup is written in place, and renamed when it is complete.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use dq_os::disk::Space;
use dq_raft::log::identity::CLUSTER_FILE;

use super::{Content, Item, SMALL, Sink, Store, join};
use crate::Result;
use crate::files::{HumanBytes, UNFINISHED, parent};
use crate::format::entry::{Entry, State};
use crate::format::manifest::MANIFEST;
use crate::staging::write::BackupDir;
use crate::unavailable::{Response, Unavailable, failed_at};

/// Bytes that a backup leaves free on the data directory's disk.
pub(crate) const FREE_MIN: u64 = 512 << 20;

/// The same for inodes, of which a continuous backup takes one a second. At most a quarter of all is left.
const FREE_INODES_MIN: u64 = 10_000;

/// How many bytes of an object are written at a time.
const PART: u64 = 1 << 20;

pub(crate) struct Directory {
    /// The root as it was given, for messages.
    name: PathBuf,
    /// An application that embeds a node may change its working directory.
    root: PathBuf,
    /// The data directory, if the writer is a node.
    data: Option<PathBuf>,
}

impl Directory {
    pub(crate) fn for_reading(root: &Path) -> Directory {
        Directory::new(root, None)
    }

    pub(super) fn new(root: &Path, data: Option<&Path>) -> Directory {
        Directory {
            name: root.to_owned(),
            root: dq_os::file::anchored(root),
            data: data.map(Path::to_owned),
        }
    }

    /// Tells a missing file from a missing store.
    fn if_found<T>(&self, path: &Path, result: io::Result<T>) -> Response<Option<T>> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self
                .root
                .metadata()
                .map(|_| None)
                .map_err(failed_at(&self.root)),
            result => result.map(Some).map_err(failed_at(path)),
        }
    }

    fn create_durably(&self, directory: &Path) -> io::Result<()> {
        if directory == self.root || directory.exists() {
            return Ok(());
        }
        self.create_durably(parent(directory))?;
        match DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => File::open(parent(directory))?.sync_all(),
        }
    }

    fn write_durably(
        &self,
        unfinished: &Path,
        path: &Path,
        size: u64,
        content: Content<'_>,
    ) -> io::Result<()> {
        self.create_durably(parent(path))?;
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(unfinished)?;
        for from in (0..size).step_by(PART as usize) {
            file.write_all(&content(from..size.min(from + PART)).map_err(io::Error::other)?)?;
        }
        file.sync_all()?;
        fs::rename(unfinished, path)?;
        File::open(parent(path))?.sync_all()
    }
}

/// Returns whether an object is in the directory of a run, which has only one writer.
fn is_in_run(path: &str) -> bool {
    path.matches('/').count() > 1
}

impl Store for Directory {
    fn put(&self, path: &str, content: Bytes) -> Response<()> {
        let part = |range: Range<u64>| Ok(content.slice(range.start as usize..range.end as usize));
        self.put_from(path, content.len() as u64, &part)
    }

    fn put_from(&self, path: &str, size: u64, content: Content<'_>) -> Response<()> {
        if path.contains('/') {
            // An empty mount point would take the object too.
            let marker = self.root.join(CLUSTER_FILE);
            marker.metadata().map_err(failed_at(&marker))?;
            check_free_space(&self.root, self.data.as_deref(), size, 1)?;
        }
        let file = self.root.join(path);
        let unfinished = if is_in_run(path) {
            file.with_file_name(UNFINISHED)
        } else {
            file.with_file_name(format!(".{:016x}{UNFINISHED}", dq_os::random()))
        };
        let written = self.write_durably(&unfinished, &file, size, content);
        if written.is_err() {
            // The first error is returned.
            let _ = fs::remove_file(unfinished);
        }
        written.map_err(failed_at(&file))
    }

    fn get(&self, path: &str, _: u64) -> Response<Option<Bytes>> {
        let path = self.root.join(path);
        self.if_found(&path, fs::read(&path).map(Bytes::from))
    }

    fn list(&self, directory: &str, names: Option<Range<&str>>) -> Response<Vec<Item>> {
        let (path, mut items) = (self.root.join(directory), Vec::new());
        for entry in self
            .if_found(&path, fs::read_dir(&path))?
            .into_iter()
            .flatten()
        {
            let entry = entry.map_err(failed_at(&path))?;
            if let Ok(name) = entry.file_name().into_string()
                && names.as_ref().is_none_or(|names| names.contains(&&*name))
                && let Some(file) = self.if_found(&path, entry.path().metadata())?
            {
                let size = file.is_file().then_some(file.len());
                items.push(Item { name, size });
            }
        }
        Ok(items)
    }

    fn delete(&self, path: &str) -> Response<()> {
        let file = self.root.join(path);
        self.if_found(&file, fs::remove_file(&file))?;
        if is_in_run(path) {
            // As in an object store, the directory goes with its last file.
            let _ = fs::remove_dir(parent(&file));
        }
        Ok(())
    }

    fn local(&self) -> Option<PathBuf> {
        Some(self.root.clone())
    }

    fn read(&self, path: &str, _: u64, sink: Sink<'_>) -> Response<()> {
        let (path, mut buffer) = (self.root.join(path), vec![0; 256 << 10]);
        let mut file = File::open(&path).map_err(failed_at(&path))?;
        loop {
            match file.read(&mut buffer).map_err(failed_at(&path))? {
                0 => return Ok(()),
                count => sink(&buffer[..count])?,
            }
        }
    }

    fn backups(&self) -> Response<Vec<Entry>> {
        let items = self.list("", None)?;
        let mut entries: Vec<_> = items
            .iter()
            .filter_map(|it| Entry::parse(&it.name))
            .collect();
        entries.sort_by_key(|entry| entry.time);
        Ok(entries)
    }

    fn manifest(&self, name: &str) -> Response<Option<Bytes>> {
        self.get(&join(name, MANIFEST), SMALL)
    }

    fn stage(&self, name: &str, _: &Path) -> Result<BackupDir> {
        BackupDir::create(&self.root.join(name))
    }

    fn publish(
        &self,
        files: BackupDir,
        entry: &Entry,
        is_wanted: &dyn Fn() -> Result<bool>,
    ) -> Result<bool> {
        files.write_manifest()?;
        if !is_wanted()? {
            return Ok(false);
        }
        files.finish(&self.root.join(entry.name())).map(|()| true)
    }

    fn delete_backup(&self, entry: &Entry) -> Response<()> {
        let state = State::Unfinished;
        let mut renamed = Entry { state, ..*entry };
        // A former leader may still be writing an unfinished backup. Under another name, it cannot publish it.
        while self.root.join(renamed.name()).exists() && renamed.time > SystemTime::UNIX_EPOCH {
            renamed.time -= Duration::from_secs(1);
        }
        let [path, unfinished] = [*entry, renamed].map(|it| self.root.join(it.name()));
        fs::rename(&path, &unfinished).map_err(failed_at(&path))?;
        fs::remove_dir_all(&unfinished).map_err(failed_at(&unfinished))
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name.display())
    }
}

/// Checks for free space and inodes, so that a backup does not fill a disk, least of all the node's own.
pub(crate) fn check_free_space(
    directory: &Path,
    data: Option<&Path>,
    bytes: u64,
    files: usize,
) -> Response<()> {
    let device = |path: &Path| Some(path.metadata().ok()?.dev());
    let is_shared = data.is_some_and(|it| device(it) == device(directory));
    let Space {
        free,
        inodes,
        free_inodes,
        ..
    } = Space::at(directory).map_err(failed_at(directory))?;
    let needed = bytes + FREE_MIN * u64::from(is_shared);
    // Btrfs reports no inodes at all, and network file systems may make up their counts. Only the node's disk needs a reserve.
    let needed_inodes = files as u64 + FREE_INODES_MIN.min(inodes / 4);
    let shortage = if free < needed {
        let (free, needed) = (HumanBytes(free), HumanBytes(needed));
        format!("{free} free, and a backup needs {needed}: free some space there")
    } else if is_shared && inodes > 0 && free_inodes < needed_inodes {
        format!(
            "{free_inodes} free inodes, and a backup needs {needed_inodes}: delete some files there"
        )
    } else {
        return Ok(());
    };
    Err(Unavailable(format!(
        "{} has {shortage}, or enlarge the disk; the newest --backup-keep backups and all changes since then never expire",
        directory.display()
    )))
}

#[cfg(test)]
mod tests {
    use std::env::set_current_dir;

    use dq_blackbox::testutil::in_own_process;

    use super::*;

    #[test]
    fn relative_location_survives_chdir() {
        in_own_process(|| {
            let dir = tempfile::tempdir().unwrap();
            let old = dir.path().join("old");
            fs::create_dir_all(old.join("backup")).unwrap();
            set_current_dir(&old).unwrap();
            let store = Directory::new("backup".as_ref(), None);

            store.put("one", "1".into()).unwrap();
            set_current_dir("/").unwrap();
            store.put("two", "2".into()).unwrap();
            let read = |name| fs::read(old.join("backup").join(name)).unwrap();
            assert_eq!(["one", "two"].map(read), [b"1", b"2"]);
        });
    }
}
