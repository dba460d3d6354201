//! Prepares an application's SQLite file for a page-by-page load, in the program and in `dq-sqlite`.

use std::fs::File;
use std::io;
use std::io::ErrorKind::{InvalidFilename, NotFound};
use std::path::Path;

use dq_os::file::with_suffix;
use dq_wire::codes::ERROR;

use crate::sqlite_file::SqliteFile;
use crate::{Error, PAGE_SIZE};

/// Copies a database with its WAL or journal, so that SQLite can recover the copy and leave the original alone.
pub fn copy_with_journals(from: &Path, to: &Path) -> io::Result<()> {
    for suffix in ["", "-wal", "-journal"] {
        let mut part = match File::open(with_suffix(from, suffix)) {
            // The suffix may make the name too long for any file.
            Err(error) if matches!(error.kind(), NotFound | InvalidFilename) => continue,
            opened => opened?,
        };
        // `fs::copy` would keep a read-only file read-only.
        io::copy(&mut part, &mut File::create_new(with_suffix(to, suffix))?)?;
    }
    Ok(())
}

/// Rebuilds a database in a new file, with pages of [`PAGE_SIZE`]. `has_other_order` is from the findings of its check.
///
/// # Errors
/// The message says what to do instead. The code is SQLite's, which tells a missing collation from a full disk.
pub fn convert_page_size(
    file: &mut SqliteFile,
    has_other_order: bool,
    to: &Path,
) -> Result<(), Error> {
    // Rebuilding would sort by SQLite's collation, and the application might then miss rows.
    let converted = if has_other_order {
        Err("an index has another order than dq's SQLite gives it".into())
    } else {
        (file.run(&format!("PRAGMA page_size = {PAGE_SIZE}"))).and_then(|()| file.vacuum_into(to))
    };
    converted.map_err(|why| Error {
        code: why.downcast_ref::<Error>().map_or(ERROR, |it| it.code),
        message: Vec::from(format!(
            "its page size cannot be converted: {why}: run `PRAGMA journal_mode=DELETE; PRAGMA page_size={PAGE_SIZE}; \
             VACUUM` on the file in its application"
        )),
    })
}
