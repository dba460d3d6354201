//! Lets a driver's `ROLLBACK` succeed after SQLite has rolled back by itself.
//!
//! That statement would fail. sqlx before 0.9.1 would then believe for good that it is inside a transaction, so its later
//! commits would only release savepoints. JDBC would not send its next `BEGIN`, so its later statements would commit on their
//! own. So a trace callback begins an empty transaction for the `ROLLBACK` to end.
//!
//! `ROLLBACK TO` gets its savepoint in the same way. The driver then goes on with the outer transaction, whose first half is
//! gone. So what it has is a *stand-in*, which is rolled back just before any statement that could commit it.
//!
//! Until the `ROLLBACK`, a write of JDBC would commit on its own although the program can still roll back. So it is interrupted.
//!
//! SQLite has one such callback for each connection, and no way to read it, so the application loses its own. The
//! authorizer would work too, but the application's may guard something.
//!
//! Some statements save the mask of traced events and restore it when they end, but not the function. A callback that
//! is installed meanwhile is therefore called for the application's events.

use super::abi::{self, Api, Db, Statement, Text};
use super::drivers::has_jdbc;
use crate::{Error, codes};
use dq_wire::sql::Effect;
use std::ffi::{CStr, CString, c_int, c_uint, c_void};
use std::ptr;

/// Watches the connection's statements until the next `ROLLBACK` or `BEGIN`.
///
/// # Safety
///
/// `db` must be an open connection of this SQLite.
pub(super) unsafe fn expect(api: &'static Api, db: Db) {
    if let Some(set_trace) = api.trace_v2 {
        // SAFETY: the caller's promise, and the context is never freed.
        unsafe {
            set_trace(
                db,
                abi::TRACE_STMT,
                Some(before_statement),
                ptr::from_ref(api).cast(),
            )
        };
    }
}

unsafe extern "C" fn before_statement(
    event: c_uint,
    context: *const c_void,
    statement: Statement,
    sql: Text,
) -> c_int {
    // Other events have other arguments. With the mask of `sqlite3_trace`, this one is the context, an even address.
    if event != abi::TRACE_STMT {
        return 0;
    }
    // SAFETY: SQLite passes the context from `expect`, and a statement that is starting with its text. It has not looked
    // at the transaction yet, and its mutex is recursive.
    unsafe {
        let api = &*context.cast::<Api>();
        let (db, Some(set_trace)) = ((api.db_handle)(statement), api.trace_v2) else {
            return 0;
        };
        let effect = Effect::of(&CStr::from_ptr(sql).to_string_lossy());
        let has_ended = (api.get_autocommit)(db) != 0;
        let may_write = match effect {
            Effect::None => (api.stmt_readonly)(statement) == 0,
            // Its RELEASE would commit.
            Effect::Savepoint(_) => true,
            _ => false,
        };
        if may_write && has_ended && has_jdbc(std::process::id()) {
            let message = "refused a write, because an earlier error has ended this connection's transaction: roll back, or open a new connection";
            api.report(&Error::new(codes::INTERRUPT, message));
            (api.interrupt)(db);
        }
        if matches!(effect, Effect::None | Effect::Savepoint(_)) {
            return 0;
        }
        set_trace(db, 0, None, ptr::null());
        let run = |sql: &str| {
            let exec =
                |sql: CString| (api.exec)(db, sql.as_ptr(), None, ptr::null_mut(), ptr::null_mut());
            CString::new(sql).map(exec) == Ok(codes::OK)
        };
        // Only SQLite knows whether that savepoint is still there, after whatever has failed since.
        let is_stand_in = || !has_ended && run("ROLLBACK TO dq_stand_in");
        // If a BEGIN or a SAVEPOINT fails, so does the driver's statement.
        match &effect {
            Effect::RollsBack if has_ended => run("BEGIN"),
            Effect::RollsBackTo(name) if has_ended || is_stand_in() => {
                let name = name.replace('"', "\"\"");
                run(&format!("SAVEPOINT dq_stand_in; SAVEPOINT \"{name}\""))
            }
            Effect::Begins | Effect::Commits | Effect::Release(_) if is_stand_in() => {
                run("ROLLBACK")
            }
            _ => true,
        };
        if !matches!(effect, Effect::RollsBack | Effect::Begins) {
            set_trace(db, abi::TRACE_STMT, Some(before_statement), context);
        }
    }
    0
}
