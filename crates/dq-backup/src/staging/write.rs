//! Writes databases as SQLite files, into a directory or singly.
//!
//! ```text
//!   Content ─▶ .unfinished ─▶ PRAGMA integrity_check ─▶ NAME      in a directory
//!   Content ─▶ PATH.unfinished ─▶ PRAGMA integrity_check ─▶ PATH  single file
//! ```
//!
//! A file or directory is renamed to its final name only once all of it is durable.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dq_vfs::sqlite_file::SqliteFile;
use dq_vfs::{DamagedPage, PAGE_SIZE, Page, PageNo, Version, Vfs};
use dq_wire::codes::CANTOPEN;

use super::download::Download;
use crate::Result;
use crate::files::Syncing;
use crate::files::{
    StagingDir, UNFINISHED, at, create_error, create_private, parent, rename, unfinished,
};
use crate::format::file_names;
use crate::format::manifest::{MANIFEST, Manifest, checksum};
use crate::progress::Task;

/// Where the header states the journal mode, and the value for a rollback journal. Replicas are in WAL mode, but a file
/// without a WAL must also open read-only.
pub(crate) const JOURNAL_MODE_AT: usize = 18;
pub(crate) const ROLLBACK_JOURNAL: [u8; 2] = [1, 1];

/// Erases deleted values from an intact file. Backups that changes are applied to need their pages as they are.
type Scrub = Option<fn(&Path, &File) -> Result<()>>;

/// A database to write.
pub enum Content {
    /// One whose damaged pages are written as they are.
    Version(Version),
    /// A node's database of this name. A damaged page that is not repaired in time is a [`DamagedPage`] error.
    Live(Vec<u8>, Version),
    /// One that the leader is sending.
    Download(Download),
}

impl From<&Version> for Content {
    fn from(version: &Version) -> Content {
        Content::Version(version.clone())
    }
}

/// A directory of databases that is being written. It is deleted on drop unless it was finished.
#[derive(Debug)]
pub struct BackupDir {
    directory: StagingDir,
    pub(crate) manifest: Manifest,
    /// Maps a database's name to its file.
    naming: fn(&[u8]) -> PathBuf,
}

/// A database that was written.
#[derive(Debug)]
pub struct Written {
    /// The size of its file.
    pub bytes: u64,
    /// The first corruption that SQLite found in the file.
    pub corruption: Option<String>,
    /// The pages that were damaged on disk, which SQLite may not notice.
    pub damaged: Vec<PageNo>,
    /// A finding of SQLite's check that does not mean corruption.
    pub warning: Option<String>,
}

impl BackupDir {
    /// Creates the directory under the temporary name for this path.
    pub fn create(path: &Path) -> Result<BackupDir> {
        Ok(BackupDir {
            directory: StagingDir::create(path)?,
            manifest: Manifest::new(),
            naming: file_names::file,
        })
    }

    /// Records that C dqlite has computed the indexes of these databases, once they are written.
    pub fn mark_as_of_c(&mut self, databases: &[Vec<u8>]) {
        self.manifest.mark_as_of_c(databases);
    }

    /// Gives the files names that object stores can hold.
    pub(crate) fn for_object_store(mut self) -> BackupDir {
        self.naming = file_names::object;
        self
    }

    /// Returns the temporary path.
    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Writes a database.
    pub fn write(
        &mut self,
        vfs: &Arc<Vfs>,
        name: &[u8],
        content: impl Into<Content>,
        scrub: Scrub,
        task: &dyn Task,
    ) -> Result<Written> {
        let path = self.path_for(name)?;
        // A suffix could make the name too long.
        let written = write_through(
            vfs,
            content.into(),
            &self.path().join(UNFINISHED),
            &path,
            scrub,
            task,
        )?;
        self.record(name, &path)?;
        Ok(written)
    }

    /// Adds a database whose file `create` makes, and returns its size.
    pub fn add(&mut self, name: &[u8], create: impl FnOnce(&Path) -> Result<()>) -> Result<u64> {
        let path = self.path_for(name)?;
        create(&path)?;
        for path in [&path, parent(&path)] {
            let synced = File::open(path).and_then(|file| file.sync_all());
            synced.map_err(|error| at(path, &error))?;
        }
        self.record(name, &path)
    }

    /// Lists a file in the manifest, and returns its size.
    fn record(&mut self, name: &[u8], path: &Path) -> Result<u64> {
        let relative = path.strip_prefix(self.path())?.to_string_lossy();
        let size = path.metadata().map_err(|error| at(path, &error))?.len();
        let sha256 = checksum(path).map_err(|error| at(path, &error))?;
        self.manifest.add(name, relative.into_owned(), size, sha256);
        Ok(size)
    }

    /// Lists a database in the manifest without writing it, so that the backup does not pass for complete.
    pub fn record_missing(&mut self, name: &[u8]) {
        let path = (self.naming)(name).to_string_lossy().into_owned();
        self.manifest.add(name, path, 0, String::new());
    }

    /// Adds a database that could not be read. Its file is a note, which no release of dq takes for a database.
    pub(crate) fn add_damaged(&mut self, page: &DamagedPage) -> Result<()> {
        self.add(&page.database, |path| {
            let note = format!("Not backed up: {page}\n");
            let written = create_private(path).and_then(|mut file| file.write_all(note.as_bytes()));
            written.map_err(|error| at(path, &error).into())
        })?;
        self.manifest
            .files
            .last_mut()
            .expect("it was just added")
            .damaged = true;
        Ok(())
    }

    /// Durably writes the manifest, after the last database.
    pub fn write_manifest(&self) -> Result<()> {
        let (path, content) = (self.path().join(MANIFEST), self.manifest.encode()?);
        let written = create_private(&path).and_then(|mut file| {
            file.write_all(content.as_bytes())?;
            file.sync_all()
        });
        written.map_err(|error| at(&path, &error).into())
    }

    /// Chooses the path for a database. Some file systems reject certain characters, or are case-insensitive.
    fn path_for(&self, name: &[u8]) -> Result<PathBuf> {
        let name = &[name, self.manifest.packing.suffix().as_bytes()].concat();
        let usual = self.path().join((self.naming)(name));
        if self.check_is_free(&usual).is_ok() {
            return Ok(usual);
        }
        let other = self.path().join(file_names::other_file(name));
        self.check_is_free(&other).map(|()| other)
    }

    /// Checks that a new file can be created at this path, and creates its parent directories.
    fn check_is_free(&self, path: &Path) -> Result<()> {
        self.create_parents(path)?;
        let made = File::create_new(path).and_then(|_| fs::remove_file(path));
        made.map_err(|error| at(path, &error).into())
    }

    /// Durably creates the directories between this one and a file.
    fn create_parents(&self, path: &Path) -> Result<()> {
        let between = path.ancestors().skip(1);
        let between: Vec<&Path> = between.take_while(|path| *path != self.path()).collect();
        for directory in between.into_iter().rev() {
            let made = match DirBuilder::new().mode(0o700).create(directory) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
                _ => File::open(parent(directory)).and_then(|parent| parent.sync_all()),
            };
            made.map_err(|error| at(directory, &error))?;
        }
        Ok(())
    }

    /// Renames the directory to its final path.
    pub fn finish(self, path: &Path) -> Result<()> {
        self.directory.finish(path)
    }
}

/// Writes a database into a file, and checks the file.
pub fn write_file(
    vfs: &Arc<Vfs>,
    content: impl Into<Content>,
    path: &Path,
    scrub: Scrub,
    task: &dyn Task,
) -> Result<Written> {
    write_through(vfs, content.into(), &unfinished(path), path, scrub, task)
}

/// Writes a database under a temporary path, and renames it once it is complete.
fn write_through(
    vfs: &Arc<Vfs>,
    content: Content,
    unfinished: &Path,
    path: &Path,
    scrub: Scrub,
    task: &dyn Task,
) -> Result<Written> {
    let file = create_private(unfinished).map_err(|error| create_error(unfinished, &error))?;
    let mut damaged = Vec::new();
    let written: Result<Written> = write_content(content, &file, task, &mut damaged)
        .map_err(|error| match error.downcast::<DamagedPage>() {
            Ok(page) => page.into(),
            Err(error) => at(path, &error).into(),
        })
        .and_then(|bytes| {
            task.set_phase("checking");
            let checked = SqliteFile::open(vfs, unfinished).and_then(|mut file| file.check());
            if let Err(error) = &checked
                && (error.downcast_ref())
                    .is_some_and(|it: &dq_vfs::Error| it.code & 0xff == CANTOPEN)
            {
                // SQLite opens a file by its absolute path, and does not say what is wrong with that.
                let cause = unfinished.canonicalize().err();
                let why = cause.map_or(error.to_string(), |it| {
                    format!("a directory above it: {it}")
                });
                bail!("cannot open {} to check it: {why}", path.display());
            }
            // A repair or a salvage needs the file as it is.
            if let Some(scrub) = scrub.filter(|_| checked.is_ok() && damaged.is_empty()) {
                scrub(unfinished, &file).map_err(|error| format!("{}: {error}", path.display()))?;
            }
            rename(unfinished, path)?;
            Ok(Written {
                bytes,
                damaged,
                corruption: checked.as_ref().err().map(ToString::to_string),
                warning: checked.unwrap_or_default().warning(),
            })
        });
    if written.is_err() {
        // The first error is returned.
        let _ = fs::remove_file(unfinished);
    }
    written
}

/// Durably writes a database, and returns its size.
fn write_content(
    content: Content,
    file: &File,
    task: &dyn Task,
    damaged: &mut Vec<PageNo>,
) -> io::Result<u64> {
    match content {
        Content::Version(version) => {
            let pages = (1..)
                .zip(version.scan_as_found())
                .map(|(number, (page, is_intact))| {
                    damaged.extend((!is_intact).then_some(PageNo(number)));
                    Ok(file_page(number, page))
                });
            write_pages(version.page_count().into(), pages, file, task)?;
        }
        Content::Live(name, version) => {
            write_pages(
                version.page_count().into(),
                file_pages(&name, &version),
                file,
                task,
            )?;
        }
        Content::Download(mut download) => {
            write_pages(download.page_count, download.pages(), file, task)?;
            download.apply_wal(file)?;
            file.write_all_at(&ROLLBACK_JOURNAL, JOURNAL_MODE_AT as u64)?;
        }
    }
    file.sync_all()?;
    Ok(file.metadata()?.len())
}

fn write_pages(
    count: u64,
    pages: impl Iterator<Item = io::Result<[u8; PAGE_SIZE]>>,
    file: &File,
    task: &dyn Task,
) -> io::Result<()> {
    task.set_length(count * PAGE_SIZE as u64);
    task.set_phase("");
    let mut out = BufWriter::with_capacity(1 << 20, Syncing::new(file));
    for page in pages {
        out.write_all(&page?)?;
        task.advance(PAGE_SIZE as u64);
    }
    out.flush()
}

/// Returns a database's pages as they appear in a standalone file.
pub fn file_pages(
    name: &[u8],
    version: &Version,
) -> impl Iterator<Item = io::Result<[u8; PAGE_SIZE]>> {
    (1..)
        .zip(version.scan(name))
        .map(|(number, page)| Ok(file_page(number, page?)))
}

fn file_page(number: u32, page: &Page) -> [u8; PAGE_SIZE] {
    let mut page = *page.bytes();
    if number == 1 {
        page[JOURNAL_MODE_AT..][..2].copy_from_slice(&ROLLBACK_JOURNAL);
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::progress::Unobserved;

    #[test]
    fn backup_without_a_database_is_incomplete() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, vfs) = (dir.path().join("all"), Vfs::register().expect("registered"));
        let mut directory = BackupDir::create(&path).expect("created");
        let written = directory.write(&vfs, b"read", &Version::empty(1), None, &Unobserved);
        written.expect("written");
        directory.record_missing(b"unread");
        directory.write_manifest().expect("written");
        directory.finish(&path).expect("renamed");
        let backup = crate::archive::stored::Stored::in_directory(&path);
        let keys = Default::default();
        assert!(!backup.has_its_files().expect("it is readable"));
        let error = backup
            .fetch(&[], &keys)
            .err()
            .expect("incomplete")
            .to_string();
        assert!(error.contains("\"unread\" is missing"), "{error}");
        assert!(backup.fetch(&["read".to_owned()], &keys).is_ok());
    }

    #[test]
    fn colliding_names_get_separate_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let directory = BackupDir::create(&dir.path().join("all")).expect("created");
        let first = directory.path_for(b"app").expect("free");
        assert!(first.ends_with("app"));
        // As if it were that of `App`.
        fs::write(&first, "").expect("written");
        let second = directory.path_for(b"app").expect("free");
        let name = second.file_name().and_then(|name| name.to_str());
        assert_eq!(name.map(file_names::database).as_deref(), Some(&b"app"[..]));
        fs::write(&second, "").expect("written");
        assert!(directory.path_for(b"app").is_err());
        drop(directory);
        assert!(fs::read_dir(dir.path()).expect("there").next().is_none());
    }
}
