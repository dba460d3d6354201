//! Integrity checks for a version that was loaded from disk or received from another node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use libsqlite3_sys as sqlite;

use crate::{Access, ColumnRef, Db, Error, Step, Version, Vfs, Write};

impl Db {
    /// Loads the schema, or returns `None` after roughly one to three times `limit`. A few corrupt pages can lead to the
    /// same row so often that this would never end.
    pub fn load_schema(&mut self, limit: Duration) -> Option<Result<(), Error>> {
        let began = Instant::now();
        // Parsing a row costs no steps however long it is, so no single budget would do.
        for steps in (8..40).map(|shift| 1 << shift) {
            self.set_budget(Some(steps));
            let loaded = self.prepare(b"SELECT 1 FROM sqlite_schema").map(drop);
            let is_unfinished = self.over_budget();
            self.set_budget(None);
            if !is_unfinished {
                return Some(loaded);
            }
            if began.elapsed() >= limit {
                break;
            }
        }
        None
    }
}

impl Version {
    /// Opens a connection with a grant to read this version. `name` is not the database's, so it reports no page for repair.
    pub(crate) fn open_to_read(&self, vfs: &Arc<Vfs>, name: &[u8]) -> Result<Db, Error> {
        let mut db = Db::open(vfs, name, self.clone())?;
        db.handle.enter().connection().set_database(None);
        let (pin, write) = (self.clone(), Write::None);
        db.grant(Access { pin, write });
        Ok(db)
    }

    /// Checks that SQLite can read the schema, without executing anything in it. It gives up without an error on a
    /// schema that takes long to load, is not in memory, or has a damaged page.
    ///
    /// # Errors
    /// SQLite's error for the corruption.
    pub fn check_schema(&self, vfs: &Arc<Vfs>) -> Result<(), Error> {
        let mut db = self.open_to_read(vfs, b"check_schema")?;
        match db.load_schema(Duration::from_millis(250)) {
            Some(Err(error)) if error.code != sqlite::SQLITE_IOERR => Err(error),
            _ => Ok(()),
        }
    }

    /// Checks that this is a valid database of the kind that dqlite replicates: 4096-byte pages, WAL mode,
    /// and no problems reported by SQLite's `PRAGMA quick_check`.
    ///
    /// Reads the whole database. The error is SQLite's, or SQLITE_CORRUPT (11) with the first problem
    /// as its message.
    pub fn quick_check(&self, vfs: &Arc<Vfs>) -> Result<(), Error> {
        let header = self.page_one().map(|page| &page.bytes()[16..20]);
        if header != Some(&[0x10, 0x00, 2, 2]) {
            return Err(Error::from_code(sqlite::SQLITE_NOTADB));
        }
        let mut db = self.open_to_read(vfs, b"quick_check")?;
        let prepared = db.prepare(b"PRAGMA quick_check(1)")?;
        let mut stmt = prepared.stmt.expect("the text holds a statement");
        match stmt.step()? {
            Step::Row => match stmt.column(0) {
                ColumnRef::Text(b"ok") => Ok(()),
                ColumnRef::Text(problem) => Err(Error {
                    code: sqlite::SQLITE_CORRUPT,
                    message: problem.to_vec(),
                }),
                _ => Err(Error::from_code(sqlite::SQLITE_CORRUPT)),
            },
            Step::Done => Err(Error::from_code(sqlite::SQLITE_CORRUPT)),
        }
    }
}
