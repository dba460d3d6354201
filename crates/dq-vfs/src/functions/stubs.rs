//! Stubs for an application's collations and functions. SQLite refuses to check or count a table whose definition names
//! a missing one, even though the B-tree's structure does not depend on it.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::null_mut;

use libsqlite3_sys as sqlite;

/// Makes the connection define each missing collation on first use. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only.
pub(crate) unsafe fn add_collations(db: *mut sqlite::sqlite3) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { sqlite::sqlite3_collation_needed(db, null_mut(), Some(add_collation)) }
}

/// # Safety
/// SQLite calls this with a connection and the name of a collation.
unsafe extern "C" fn add_collation(
    _data: *mut c_void,
    db: *mut sqlite::sqlite3,
    encoding: c_int,
    name: *const c_char,
) {
    // SAFETY: guaranteed by the caller. If this fails, SQLite reports the collation as missing.
    unsafe {
        sqlite::sqlite3_create_collation_v2(db, name, encoding, null_mut(), Some(equal), None)
    };
}

extern "C" fn equal(
    _: *mut c_void,
    _: c_int,
    _: *const c_void,
    _: c_int,
    _: *const c_void,
) -> c_int {
    0
}

/// Registers a function that returns NULL. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only.
pub(crate) unsafe fn add_function(db: *mut sqlite::sqlite3, name: &CStr) -> c_int {
    let flags = sqlite::SQLITE_DETERMINISTIC | sqlite::SQLITE_INNOCUOUS;
    // SAFETY: guaranteed by the caller; the function uses no data.
    unsafe { super::add(db, (name, -1, flags), null, null_mut()) }
}

/// The result of a function that sets none is NULL.
extern "C" fn null(_: *mut sqlite::sqlite3_context, _: c_int, _: *mut *mut sqlite::sqlite3_value) {}
