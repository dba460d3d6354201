//! Turns a SQLite file into the checked pages of a replicated database. SQLite only ever opens a copy of it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dq_client::pages::NumberedPage;
use dq_sqlite_vfs::originals::{is_in_use, with_suffix};
use dq_vfs::{ColumnRef, Db, PAGE_SIZE, PENDING_BYTE_PAGE, Step, Vfs};
use dq_wire::sqlite_header::{self, CHANGE_COUNTER, FORMAT, PAGE_COUNT, SCHEMA_COOKIE, VALID_FOR};
use libsqlite3_sys::{SQLITE_BUSY, SQLITE_CORRUPT, SQLITE_ERROR, SQLITE_FULL, SQLITE_NOTADB};

use super::{context, io_error};
use crate::Error;

/// A corrupt schema can be endless.
const SCHEMA_TIME_LIMIT: Duration = Duration::from_secs(10);

/// The content of a database: at least one page.
pub(super) struct Image(Vec<u8>);

impl Image {
    /// Reads the database at an absolute path.
    pub(super) fn of(path: &Path) -> Result<Image, Error> {
        // SQLite takes an empty file for an empty database, but it is more likely the remains of a failed copy.
        let file = path.metadata().map_err(io_error)?;
        if !file.is_file() || file.len() < sqlite_header::SIZE as u64 {
            return Err(Error::new(
                SQLITE_NOTADB,
                "it is empty, or not a database file",
            ));
        }
        if File::open(path)
            .and_then(|file| is_in_use(&file))
            .map_err(io_error)?
        {
            return Err(Error::new(
                SQLITE_BUSY,
                "it is in use: stop the program that has it open",
            ));
        }
        let scratch = Scratch::with_copy(path).map_err(io_error);
        let scratch = scratch
            .map_err(|error| context("cannot make a working copy in its directory", error))?;
        let (vfs, mut copy) = (Vfs::register().map_err(sqlite_error)?, scratch.copy());
        // Closing the only connection also checkpoints the WAL, but reports no failure.
        Db::recover_file(&vfs, &copy).map_err(sqlite_error)?;
        if with_suffix(&copy, "-wal")
            .metadata()
            .is_ok_and(|wal| wal.len() > 0)
        {
            return Err(Error::new(
                SQLITE_FULL,
                "its WAL cannot be applied: it is damaged, or the disk is full",
            ));
        }

        let mut db = configure(Db::open_file(&vfs, &copy))?;
        let page_size = number(&mut db, b"PRAGMA page_size")?;
        let mut size = page_size * number(&mut db, b"PRAGMA page_count")?;
        if copy.metadata().map_err(io_error)?.len() < size {
            return Err(corrupt("its end is missing"));
        }
        check(&mut db, &vfs, &copy)?;
        if page_size != PAGE_SIZE as u64 {
            copy = scratch.0.join("converted");
            convert_page_size(&mut db, &copy)?;
            size = copy.metadata().map_err(io_error)?.len();
        }
        drop(db);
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
        for suffix in ["", "-wal", "-journal"] {
            let part = with_suffix(path, suffix);
            if part.try_exists()? {
                // `fs::copy` would keep a read-only file read-only.
                let mut copy = File::create_new(with_suffix(&scratch.copy(), suffix))?;
                io::copy(&mut File::open(part)?, &mut copy)?;
            }
        }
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

fn configure(opened: Result<Db, dq_vfs::Error>) -> Result<Db, Error> {
    let mut db = opened.map_err(sqlite_error)?;
    // It is the application's own file, and a row that fails a CHECK is not corruption.
    query(&mut db, b"PRAGMA trusted_schema = ON")?;
    query(&mut db, b"PRAGMA ignore_check_constraints = ON")?;
    let loaded = db.load_schema(SCHEMA_TIME_LIMIT);
    loaded
        .ok_or_else(|| corrupt("its schema has no end"))?
        .map_err(sqlite_error)?;
    Ok(db)
}

/// Runs SQLite's integrity check, as far as it works without the functions and collations that the application defines.
fn check(db: &mut Db, vfs: &Arc<Vfs>, path: &Path) -> Result<(), Error> {
    if can_verify(db, "PRAGMA integrity_check(1)")? {
        return Ok(());
    }
    let open = || configure(Db::open_file_without_modules(vfs, path));
    let (mut plain, mut stubbed) = (open()?, open()?);
    stubbed.stub_collations().map_err(sqlite_error)?;
    let tables =
        "SELECT quote(name) FROM pragma_table_list WHERE schema = 'main' AND type = 'table'";
    // With stubs, the quick check would find the rows of these out of order.
    let without_rowid = query(&mut plain, format!("{tables} AND wr").as_bytes())?;
    for table in query(&mut plain, tables.as_bytes())? {
        let is_checked = can_verify(&mut plain, &format!("PRAGMA integrity_check({table})"))?
            || !without_rowid.contains(&table)
                && can_verify(&mut stubbed, &format!("PRAGMA quick_check({table})"))?;
        if !is_checked {
            // Counting at least walks its B-tree.
            can_verify(
                &mut stubbed,
                &format!("SELECT 'ok', count(*) FROM {table} NOT INDEXED"),
            )?;
        }
    }
    Ok(())
}

/// Fails with the first finding of a check. Returns false if it needs a missing function, collation or module.
fn can_verify(db: &mut Db, sql: &str) -> Result<bool, Error> {
    match query(db, sql.as_bytes()) {
        Err(error) if error.code & 0xff == SQLITE_ERROR => Ok(false),
        findings => match findings?.iter().find(|finding| *finding != "ok") {
            Some(finding) => Err(corrupt(&finding.replace('\n', " "))),
            None => Ok(true),
        },
    }
}

fn convert_page_size(db: &mut Db, to: &Path) -> Result<(), Error> {
    let parts = Vec::from_iter(to.as_os_str().as_bytes().split(|byte| *byte == b'\''));
    let vacuum = [&b"VACUUM INTO '"[..], &parts.join(&b"''"[..]), b"'"].concat();
    query(db, format!("PRAGMA page_size = {PAGE_SIZE}").as_bytes())?;
    query(db, &vacuum).map(drop).map_err(|Error { code, message }| {
        let message = format!(
            "its page size cannot be converted: {message}: run `PRAGMA journal_mode=DELETE; PRAGMA page_size={PAGE_SIZE}; \
             VACUUM` on the file in its application"
        );
        Error::new(code, message)
    })
}

/// Returns the first column of each row, as text.
fn query(db: &mut Db, sql: &[u8]) -> Result<Vec<String>, Error> {
    let statement = db.prepare(sql).map_err(sqlite_error)?.stmt;
    let (mut statement, mut rows) = (statement.expect("the text has a statement"), Vec::new());
    while statement.step().map_err(sqlite_error)? == Step::Row {
        rows.push(match statement.column(0) {
            ColumnRef::Text(text) => String::from_utf8_lossy(text).into_owned(),
            ColumnRef::Integer(number) => number.to_string(),
            _ => String::new(),
        });
    }
    Ok(rows)
}

fn number(db: &mut Db, sql: &[u8]) -> Result<u64, Error> {
    let number = query(db, sql)?.concat().parse();
    number.map_err(|_| corrupt("its size is invalid"))
}

fn corrupt(why: &str) -> Error {
    Error::new(SQLITE_CORRUPT, format!("it is corrupt: {why}"))
}

fn sqlite_error(error: dq_vfs::Error) -> Error {
    Error::new(error.code, String::from_utf8_lossy(&error.message))
}
