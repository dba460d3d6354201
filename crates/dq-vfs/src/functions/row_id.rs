//! Carries `last_insert_rowid()` over from the connection that a failover has ended.
//!
//! `dq_set_last_insert_rowid(ID)` sets the value. NULL means that it is unknown, and makes the function fail until a row is
//! inserted, also where only a default, a trigger or a view calls it.

use std::ffi::{c_int, c_void};

use libsqlite3_sys as sqlite;

use crate::connection::shared::Shared;

/// Registers `dq_set_last_insert_rowid` on a connection. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only; `shared` is the connection's state and outlives it.
pub(crate) unsafe fn register(db: *mut sqlite::sqlite3, shared: *mut c_void) -> c_int {
    let function = (c"dq_set_last_insert_rowid", 1, sqlite::SQLITE_DIRECTONLY);
    // SAFETY: guaranteed by the caller.
    unsafe { super::add(db, function, set, shared) }
}

/// Replaces SQLite's function once the value is lost. That has to wait until no statement is running. Other connections keep the
/// built-in one, since a load takes a replaced function for a sign of an extension.
///
/// # Safety
/// As for [`register`].
pub(crate) unsafe fn guard(db: *mut sqlite::sqlite3, shared: &Shared) {
    if shared.has_lost_row_id.get() && !shared.guards_row_id.get() {
        let function = (c"last_insert_rowid", 0, sqlite::SQLITE_INNOCUOUS);
        let data = std::ptr::from_ref(shared).cast_mut().cast();
        // SAFETY: guaranteed by the caller.
        let rc = unsafe { super::add(db, function, get, data) };
        shared.guards_row_id.set(rc == sqlite::SQLITE_OK);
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
/// SQLite calls this on a connection that [`guard`] was called for.
unsafe extern "C" fn get(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: `guard` has passed this pointer, the context is valid during this call, and SQLite copies the text.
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
