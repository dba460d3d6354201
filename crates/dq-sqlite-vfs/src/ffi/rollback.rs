//! Lets a driver's `ROLLBACK` succeed after SQLite has rolled back by itself.
//!
//! That statement would fail, and sqlx before 0.9.1 would then believe for good that it is inside a transaction. Its later
//! commits would only release savepoints. So a trace callback begins an empty transaction for the `ROLLBACK` to end.
//!
//! SQLite has one such callback for each connection, and no way to read it, so the application loses its own. The
//! authorizer would work too, but the application's may guard something.
//!
//! Some statements save the mask of traced events and restore it when they end, but not the function. A callback that
//! is installed meanwhile is therefore called for the application's events.

use super::abi::{self, Api, Db, Statement, Text};
use dq_wire::sql::Effect;
use std::ffi::{CStr, c_int, c_uint, c_void};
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
    api: *const c_void,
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
        let api = &*api.cast::<Api>();
        // `ROLLBACK TO` must keep failing, or the outer transaction would go on without its first half.
        let effect = Effect::of(&CStr::from_ptr(sql).to_string_lossy());
        if let (Effect::RollsBack | Effect::Begins, Some(set_trace)) = (&effect, api.trace_v2) {
            let db = (api.db_handle)(statement);
            set_trace(db, 0, None, ptr::null());
            if effect == Effect::RollsBack && (api.get_autocommit)(db) != 0 {
                // If this fails, so does the ROLLBACK.
                (api.exec)(
                    db,
                    c"BEGIN".as_ptr(),
                    None,
                    ptr::null_mut(),
                    ptr::null_mut(),
                );
            }
        }
    }
    0
}
