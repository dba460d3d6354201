//! Explains a `foreign key mismatch` whose parent key has lost its uniqueness to [duplicates](crate::DUPLICATES_TRIGGER).
//!
//! SQLite refuses to prepare such a statement, so the trigger that has the advice never runs.

use std::ptr::null_mut;

use libsqlite3_sys as sqlite;

use super::handle::Entered;
use crate::{DUPLICATES_TRIGGER, Error};

impl Entered<'_> {
    /// Adds the message of the trigger on the table that the error names, if there is one.
    pub(super) fn explain_mismatch(&self, error: &mut Error) {
        let sql = format!(
            "SELECT sql FROM main.sqlite_schema \
                WHERE type = 'trigger' AND name GLOB '{DUPLICATES_TRIGGER}insert_*' \
                AND instr(lower(?1), lower(printf(' referencing \"%w\"', tbl_name)))\0"
        );
        let mut stmt = null_mut();
        let mut definition = String::new();
        // SAFETY: the connection is open, and this thread has entered it. The SQL is NUL-terminated, the bound text outlives the
        // statement, and the result is copied before that is finalized. SQLite accepts null for a statement that was not prepared.
        self.internally(|| unsafe {
            sqlite::sqlite3_prepare_v2(self.db(), sql.as_ptr().cast(), -1, &mut stmt, null_mut());
            let has_row = !stmt.is_null() && {
                let (text, size) = (error.message.as_ptr().cast(), error.message.len() as i32);
                sqlite::sqlite3_bind_text(stmt, 1, text, size, sqlite::SQLITE_STATIC());
                sqlite::sqlite3_step(stmt) == sqlite::SQLITE_ROW
            };
            let text =
                has_row.then(|| super::stmt::string(sqlite::sqlite3_column_text(stmt, 0).cast()));
            definition = String::from_utf8_lossy(text.flatten().unwrap_or_default()).into();
            sqlite::sqlite3_finalize(stmt)
        });
        let literal = definition
            .split_once("RAISE(ABORT, '")
            .and_then(|(_, rest)| rest.split_once("') WHERE EXISTS ("));
        if let Some((advice, _)) = literal {
            self.shared().has_met_duplicates_trigger.set(true);
            let first: &[u8] = b". To repair it, run PRAGMA foreign_keys = OFF before the DELETE. ";
            error
                .message
                .extend([first, advice.replace("''", "'").as_bytes()].concat());
        }
    }
}
