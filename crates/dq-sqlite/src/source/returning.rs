//! Refuses `RETURNING` outside a transaction, so that a test finds it before a fault does.

use libsqlite3_sys::SQLITE_PERM;

use crate::Error;

/// Logs and returns the error for a statement, which must have no literals.
pub(super) fn refuse(sql: &str) -> Error {
    let message = format!(
        "strict_returning refuses RETURNING outside a transaction: {sql:.300}. SQLite returns its rows before it commits, and \
         drivers that fetch one row ignore a commit that fails. Run it between BEGIN and COMMIT. With SeaORM, turn off the \
         feature sqlite-use-returning-for-3_35"
    );
    log::error!("{message}");
    Error::new(SQLITE_PERM, message)
}
