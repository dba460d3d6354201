//! Ends interrupted statements where SQLite does not look for interrupts, but asks [for memory](super::memory).
//!
//! SQLite looks only where a statement jumps, and at the spaces of its text. A single row may call thousands of functions on
//! large values, and parsing takes time by the square of the CTEs or named parameters.
//!
//! | after an interrupt | |
//! |---|---|
//! | while a statement is prepared | no memory |
//! | in a step | no memory for large values |
//! | in a query within a transaction, which SQLite would roll back for lack of memory | a low limit on the size of values |
//! | once a commit has begun | as usual |

use std::cell::Cell;
use std::ffi::c_int;
use std::ptr::null_mut;

use libsqlite3_sys as sqlite;

use crate::shared::Shared;

/// The low limit on the size of values, bytes.
const VALUE_BYTES: c_int = 64 * 1024;

/// The state of a connection's call into SQLite.
#[derive(Default)]
pub(crate) struct Ending {
    /// The call and its connection, if it may be ended.
    call: Cell<Option<(Call, *mut sqlite::sqlite3)>>,
    has_refused: Cell<bool>,
    /// The limit on the size of values, while it is lowered.
    limit: Cell<Option<c_int>>,
}

#[derive(Clone, Copy)]
enum Call {
    Prepare,
    /// A step of a statement that SQLite undoes with its transaction if it is interrupted.
    Step,
    QueryInTransaction,
}

impl Ending {
    /// Prepares a statement. Returns SQLite's code; `None` if it was ended here.
    ///
    /// # Safety
    /// The connection is open, and this thread has entered it.
    pub(crate) unsafe fn prepare(
        &self,
        db: *mut sqlite::sqlite3,
        prepare: impl FnOnce(*mut sqlite::sqlite3) -> c_int,
    ) -> Option<c_int> {
        self.call.set(Some((Call::Prepare, db)));
        self.ended(prepare(db))
    }

    /// Makes a step of a statement. Returns SQLite's code; `None` if it was ended here.
    ///
    /// # Safety
    /// The statement is open, and this thread has entered its connection.
    pub(crate) unsafe fn step(
        &self,
        db: *mut sqlite::sqlite3,
        stmt: *mut sqlite::sqlite3_stmt,
    ) -> Option<c_int> {
        // SAFETY: guaranteed by the caller.
        unsafe {
            let is_alone = sqlite::sqlite3_get_autocommit(db) != 0;
            // COMMIT and savepoints count as reads without columns.
            let call = if is_alone || sqlite::sqlite3_stmt_readonly(stmt) == 0 {
                Some(Call::Step)
            } else {
                (sqlite::sqlite3_column_count(stmt) > 0).then_some(Call::QueryInTransaction)
            };
            self.call.set(call.map(|call| (call, db)));
            let rc = self.ended(sqlite::sqlite3_step(stmt));
            let Some(limit) = self.limit.take() else {
                return rc;
            };
            sqlite::sqlite3_limit(db, sqlite::SQLITE_LIMIT_LENGTH, limit);
            // A row may be wrong: some functions return NULL for a value that is too large.
            sqlite::sqlite3_reset(stmt);
            None
        }
    }

    /// Lets the call at work go on to its end.
    pub(crate) fn forbid(&self) {
        self.call.set(None);
    }

    fn ended(&self, rc: c_int) -> Option<c_int> {
        self.forbid();
        let is_done = [sqlite::SQLITE_OK, sqlite::SQLITE_ROW, sqlite::SQLITE_DONE].contains(&rc);
        (!self.has_refused.take() || is_done).then_some(rc)
    }
}

/// Returns whether this thread is refused an allocation.
pub(super) fn refuses(is_large: bool) -> bool {
    let shared = super::inside();
    shared.is_some_and(|shared| shared.ended.is_interrupted() && refuses_to(shared, is_large))
}

#[cold]
fn refuses_to(shared: &Shared, is_large: bool) -> bool {
    let ending = &shared.ending;
    let Some((call, db)) = ending.call.get() else {
        return false;
    };
    let refuses = match call {
        // A step may prepare its statement again, and preparing may run a query for the schema.
        // SAFETY: this thread is within a call on the connection.
        _ if unsafe { !runs_statement(db) } => true,
        _ if !is_large => false,
        Call::Prepare => false,
        Call::Step => true,
        Call::QueryInTransaction if shared.ended.is_set() => true,
        Call::QueryInTransaction => {
            // SAFETY: as above; this only sets a number.
            let before =
                unsafe { sqlite::sqlite3_limit(db, sqlite::SQLITE_LIMIT_LENGTH, VALUE_BYTES) };
            ending.limit.set(ending.limit.get().or(Some(before)));
            false
        }
    };
    ending.has_refused.set(ending.has_refused.get() || refuses);
    refuses
}

/// # Safety
/// The connection is open, and this thread has entered it.
unsafe fn runs_statement(db: *mut sqlite::sqlite3) -> bool {
    let mut stmt = null_mut();
    // SAFETY: guaranteed by the caller. SQLite allocates nothing while it changes its list of statements.
    unsafe {
        loop {
            stmt = sqlite::sqlite3_next_stmt(db, stmt);
            if stmt.is_null() || sqlite::sqlite3_stmt_busy(stmt) != 0 {
                return !stmt.is_null();
            }
        }
    }
}
