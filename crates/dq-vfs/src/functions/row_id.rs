//! Carries `last_insert_rowid()` over from the connection that a failover has ended.
//!
//! `dq_set_last_insert_rowid(ID)` sets the value. NULL means that it is unknown, and makes the function fail until a row is
//! inserted, also where only a default, a trigger or a view calls it.

use std::ffi::{c_int, c_void};

use libsqlite3_sys as sqlite;

use super::Registered;
use crate::connection::shared::Shared;

/// Registers both functions on a connection. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only; `shared` is the connection's state and outlives it.
pub(crate) unsafe fn register(
    db: *mut sqlite::sqlite3,
    registered: &Registered,
    shared: *mut c_void,
) -> c_int {
    let setter = (c"dq_set_last_insert_rowid", 1, sqlite::SQLITE_DIRECTONLY);
    let getter = (c"last_insert_rowid", 0, sqlite::SQLITE_INNOCUOUS);
    // SAFETY: guaranteed by the caller.
    unsafe {
        match super::add(db, setter, set, shared) {
            // The application's own function stays.
            sqlite::SQLITE_OK if !registered.has(getter.0, 0) => {
                super::add(db, getter, get, shared)
            }
            rc => rc,
        }
    }
}

/// # Safety
/// SQLite calls this with one value, on a connection that [`register`] was called for.
unsafe extern "C" fn set(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: `register` has passed this pointer, and the context and the value are valid during this call.
    unsafe {
        let shared = &*sqlite::sqlite3_user_data(context).cast::<Shared>();
        let db = sqlite::sqlite3_context_db_handle(context);
        (shared.has_lost_row_id).set(sqlite::sqlite3_value_type(*values) == sqlite::SQLITE_NULL);
        sqlite::sqlite3_set_last_insert_rowid(db, sqlite::sqlite3_value_int64(*values));
    }
}

/// # Safety
/// SQLite calls this on a connection that [`register`] was called for.
unsafe extern "C" fn get(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: `register` has passed this pointer, the context is valid during this call, and SQLite copies the text.
    unsafe {
        let shared = &*sqlite::sqlite3_user_data(context).cast::<Shared>();
        match sqlite::sqlite3_last_insert_rowid(sqlite::sqlite3_context_db_handle(context)) {
            0 if shared.has_lost_row_id.get() => {
                let why = c"the value of last_insert_rowid() was lost with an earlier connection to the leader";
                sqlite::sqlite3_result_error(context, why.as_ptr(), -1);
            }
            id => sqlite::sqlite3_result_int64(context, id),
        }
    }
}
