//! Turns a SQLite file into the checked pages of a replicated database. SQLite only ever opens a copy of it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use dq_client::internals::pages::NumberedPage;
use dq_os::file::with_suffix;
use dq_sqlite_vfs::originals::is_in_use;
use dq_vfs::sqlite_file::SqliteFile;
use dq_vfs::sqlite_image::{convert_page_size, copy_with_journals};
use dq_vfs::{Db, PAGE_SIZE, PENDING_BYTE_PAGE, Vfs};
use dq_wire::sqlite_header::{
    self, CHANGE_COUNTER, FORMAT, PAGE_COUNT, SCHEMA_COOKIE, SQLITE_VERSION, VALID_FOR,
};
use libsqlite3_sys::{SQLITE_BUSY, SQLITE_CORRUPT, SQLITE_FULL, SQLITE_NOTADB};

use super::io_error;
use crate::Error;

/// The content of a database: at least one page.
pub(super) struct Image(Vec<u8>);

impl Image {
    /// Reads the database at an absolute path. Each error says how to get the data loaded.
    pub(super) fn of(path: &Path) -> Result<Image, Error> {
        // SQLite takes an empty file for an empty database, but it is more likely the remains of a failed copy.
        let file = path.metadata().map_err(io_error)?;
        if !file.is_file() || file.len() < sqlite_header::SIZE as u64 {
            return Err(not_a_database());
        }
        if File::open(path)
            .and_then(|file| is_in_use(&file))
            .map_err(io_error)?
        {
            return Err(Error::new(
                SQLITE_BUSY,
                "it is in use: stop the program that has it open, and start again",
            ));
        }
        let scratch = Scratch::with_copy(path).map_err(|error| {
            let Error { code, message, .. } = io_error(error);
            let message = format!(
                "cannot make a working copy in its directory: {message}: move it, with its -wal file, to a writable \
                 directory that has space for a copy, and import it from there"
            );
            Error::new(code, message)
        })?;
        let (vfs, mut copy) = (Vfs::register().map_err(refusal)?, scratch.copy());
        // Closing the only connection also checkpoints the WAL, but reports no failure.
        Db::recover_file(&vfs, &copy).map_err(refusal)?;
        if with_suffix(&copy, "-wal")
            .metadata()
            .is_ok_and(|wal| wal.len() > 0)
        {
            return Err(Error::new(
                SQLITE_FULL,
                "its WAL cannot be applied: free some space on its disk, or if the WAL is damaged, run \
                 `sqlite3 FILE .recover | sqlite3 NEW`, and import NEW",
            ));
        }

        let mut file = SqliteFile::open_trusted(&vfs, &copy).map_err(refusal)?;
        let page_size = number(&mut file, "PRAGMA page_size")?;
        let mut size = page_size * number(&mut file, "PRAGMA page_count")?;
        if copy.metadata().map_err(io_error)?.len() < size {
            return Err(corrupt("its end is missing"));
        }
        let findings = file.check().map_err(refusal)?;
        if page_size != PAGE_SIZE as u64 {
            copy = scratch.0.join("converted");
            convert_page_size(&mut file, findings.has_other_order, &copy)
                .map_err(|error| Error::new(error.code, String::from_utf8_lossy(&error.message)))?;
            size = copy.metadata().map_err(io_error)?.len();
        }
        drop(file);
        if let Some(warning) = findings.index_warning() {
            log::warn!("importing {}: {warning}", path.display());
        }
        let mut bytes = fs::read(copy).map_err(io_error)?;
        // SQLite can preallocate.
        bytes.truncate(size as usize);
        Image::with_header(bytes)
    }

    fn with_header(mut bytes: Vec<u8>) -> Result<Image, Error> {
        let count = u32::try_from(bytes.len() / PAGE_SIZE)
            .ok()
            .filter(|count| *count > 0);
        let count = count.ok_or_else(|| corrupt("it has no pages"))?;
        bytes[FORMAT].copy_from_slice(&sqlite_header::PREFIX[FORMAT]);
        // Writers other than SQLite may leave the size unset.
        bytes[PAGE_COUNT..][..4].copy_from_slice(&count.to_be_bytes());
        bytes.copy_within(CHANGE_COUNTER..CHANGE_COUNTER + 4, VALID_FOR);
        // Marks the indexes as the application's, which no node rebuilds.
        bytes[SQLITE_VERSION..][..4].fill(0);
        Ok(Image(bytes))
    }

    pub(super) fn first_page(&self) -> &[u8; PAGE_SIZE] {
        self.0.first_chunk().expect("an image has a page")
    }

    pub(super) fn page_count(&self) -> u32 {
        (self.0.len() / PAGE_SIZE) as u32
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = NumberedPage<'_>> {
        let pages = (1..).zip(self.0.as_chunks().0);
        pages.filter(|(number, _)| *number != PENDING_BYTE_PAGE.0)
    }

    /// Sets the schema cookie to that of another first page, plus `increment`.
    pub(super) fn set_schema_cookie(&mut self, other: &[u8; PAGE_SIZE], increment: u32) {
        let cookie = other[SCHEMA_COOKIE..]
            .first_chunk()
            .expect("it is in the page");
        let cookie = u32::from_be_bytes(*cookie).wrapping_add(increment);
        self.0[SCHEMA_COOKIE..][..4].copy_from_slice(&cookie.to_be_bytes());
    }
}

/// Returns whether the database with this first page has tables, views or other objects.
pub(super) fn has_schema(first_page: &[u8; PAGE_SIZE]) -> bool {
    // The root of an empty `sqlite_schema` is a table leaf (13) with no cells.
    !matches!(first_page[sqlite_header::SIZE..], [13, _, _, 0, 0, ..])
}

/// A directory beside the file, since `/tmp` is often small. Its name is fixed, so the next import clears up after a kill.
struct Scratch(PathBuf);

impl Scratch {
    fn with_copy(path: &Path) -> io::Result<Scratch> {
        let scratch = Scratch(with_suffix(path, ".dq-scratch"));
        if scratch.0.try_exists()? {
            fs::remove_dir_all(&scratch.0)?;
        }
        DirBuilder::new().mode(0o700).create(&scratch.0)?;
        copy_with_journals(path, &scratch.copy())?;
        Ok(scratch)
    }

    fn copy(&self) -> PathBuf {
        self.0.join("copy")
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A leftover only takes space.
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn number(file: &mut SqliteFile, sql: &str) -> Result<u64, Error> {
    let number = file.texts(sql).map_err(refusal)?.concat().concat().parse();
    number.map_err(|_| corrupt("its size is invalid"))
}

/// Converts a failure of SQLite, or a finding of its check.
fn refusal(error: impl Into<Box<dyn std::error::Error>>) -> Error {
    let error = error.into();
    match error.downcast_ref::<dq_vfs::Error>().map(|it| it.code) {
        Some(SQLITE_NOTADB) => not_a_database(),
        Some(code) if code & 0xff != SQLITE_CORRUPT => Error::new(
            code,
            format!("{error}: if that persists, load the file with `dq-server restore`"),
        ),
        _ => corrupt(&error.to_string().replace('\n', " ")),
    }
}

fn not_a_database() -> Error {
    Error::new(
        SQLITE_NOTADB,
        "it is empty, or not a database file: unpack or decrypt it, or turn an SQL dump into a database with \
         `sqlite3 NEW <FILE`, and import NEW; to start without its data, move it away",
    )
}

fn corrupt(why: &str) -> Error {
    let message = format!(
        "it is corrupt: {why}: use a sound copy, or save what can be read with `sqlite3 FILE .recover | sqlite3 NEW`, and \
         import NEW"
    );
    Error::new(SQLITE_CORRUPT, message)
}
