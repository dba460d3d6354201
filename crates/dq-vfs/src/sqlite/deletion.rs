//! `PRAGMA delete_database`, which makes its transaction's commit delete the database.
//!
//! SQLite passes a PRAGMA to the VFS while it prepares it. That only checks it, since the statement may never run.

use libsqlite3_sys as sqlite;

use super::handle::Entered;
use crate::{Actions, Error};

impl Entered<'_> {
    /// Runs the PRAGMA. `columns` are those of its statement.
    pub(super) fn request_delete(&self, columns: usize) -> Result<(), Error> {
        match columns {
            // SQLite gives one column to a PRAGMA that the VFS has taken.
            1 => {}
            0 => {
                return Err(error(
                    "PRAGMA delete_database deletes only the main database.",
                ));
            }
            // EXPLAIN.
            _ => return Ok(()),
        }
        // Earlier changes of the transaction become visible to the VFS.
        // SAFETY: the connection is open, and this thread has entered it.
        self.check(unsafe { sqlite::sqlite3_db_cacheflush(self.db()) })?;
        self.connection().request_delete().map_err(error)
    }

    /// Fails a transaction that deletes the database, if this statement would be lost with it or seem to undo the deletion.
    pub(super) fn check_after_delete(
        &self,
        actions: Actions,
        only_reads: bool,
    ) -> Result<(), Error> {
        let is_harmless = only_reads && !actions.rolls_back_to || actions.controls_transaction;
        if is_harmless || !self.connection().is_delete_requested() {
            return Ok(());
        }
        self.roll_back();
        Err(error(
            "nothing was deleted, because PRAGMA delete_database must be followed by COMMIT: \
             run the other statements in a transaction of their own",
        ))
    }
}

fn error(message: &str) -> Error {
    Error {
        code: sqlite::SQLITE_ERROR,
        message: message.into(),
    }
}
