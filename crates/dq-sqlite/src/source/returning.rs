//! Finds `RETURNING` outside a transaction before a fault does.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Mutex;

use libsqlite3_sys::SQLITE_PERM;

use crate::Error;
use crate::mutex::lock;

/// How many different statements get a warning.
const STATEMENTS_MAX: usize = 1000;

const ADVICE: &str = "SQLite returns its rows before it commits, and drivers that fetch one row ignore a commit that fails. \
                      Run it between BEGIN and COMMIT. With SeaORM, turn off the feature sqlite-use-returning-for-3_35";

/// The hashes of the statements that have had their warning.
#[derive(Default)]
pub(super) struct Warnings(Mutex<BTreeSet<u64>>);

impl Warnings {
    /// Logs a statement, which must have no literals, unless it has been logged before.
    pub(super) fn warn(&self, sql: &str) {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(sql);
        let mut known = lock(&self.0);
        if known.len() == STATEMENTS_MAX || !known.insert(hash) {
            return;
        }
        let is_last = known.len() == STATEMENTS_MAX;
        drop(known);
        log::warn!(
            "RETURNING outside a transaction can report a row that was never stored: {sql:.300}. {ADVICE}"
        );
        if is_last {
            log::warn!("further statements with RETURNING are not logged");
        }
    }
}

/// Logs and returns the error for a statement, which must have no literals.
pub(super) fn refuse(sql: &str) -> Error {
    let message =
        format!("strict_returning refuses RETURNING outside a transaction: {sql:.300}. {ADVICE}");
    log::error!("{message}");
    Error::new(SQLITE_PERM, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_take_bounded_memory() {
        let warnings = Warnings::default();
        for n in 0..2 * STATEMENTS_MAX {
            warnings.warn(&format!("DELETE FROM t{n} RETURNING id"));
        }
        assert_eq!(lock(&warnings.0).len(), STATEMENTS_MAX);
    }
}
