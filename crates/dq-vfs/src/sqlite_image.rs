//! Prepares an application's SQLite file for a page-by-page load, in the program and in `dq-sqlite`.

use std::fs::File;
use std::io;
use std::path::Path;

use dq_os::file::with_suffix;
use dq_wire::codes::ERROR;

use crate::sqlite_file::SqliteFile;
use crate::{Error, PAGE_SIZE};

/// Copies a database with its WAL or journal, so that SQLite can recover the copy and leave the original alone.
pub fn copy_with_journals(from: &Path, to: &Path) -> io::Result<()> {
    for suffix in ["", "-wal", "-journal"] {
        let part = with_suffix(from, suffix);
        if part.try_exists()? {
            // `fs::copy` would keep a read-only file read-only.
            let mut copy = File::create_new(with_suffix(to, suffix))?;
            io::copy(&mut File::open(part)?, &mut copy)?;
        }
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
