//! The start-up check. It runs once per process, so this test has a program of its own.

use std::ffi::{c_char, c_int};
use std::ptr::null_mut;

use dq_vfs::Vfs;
use libsqlite3_sys as sqlite;

unsafe extern "C" fn wrong_length(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: the context is valid during this call.
    unsafe { sqlite::sqlite3_result_int(context, 0) };
}

/// Makes SQLite read back something other than what it wrote.
unsafe extern "C" fn break_sqlite(
    db: *mut sqlite::sqlite3,
    _error: *mut *mut c_char,
    _api: *const sqlite::sqlite3_api_routines,
) -> c_int {
    let (name, utf8) = (c"length".as_ptr(), sqlite::SQLITE_UTF8);
    let function = Some(wrong_length as _);
    // SAFETY: SQLite has passed an open connection.
    unsafe {
        sqlite::sqlite3_create_function_v2(
            db,
            name,
            1,
            utf8,
            null_mut(),
            function,
            None,
            None,
            None,
        )
    }
}

#[test]
fn faulty_sqlite_is_refused_by_version() {
    // SAFETY: the function has the signature of an extension's entry point.
    unsafe { sqlite::sqlite3_auto_extension(Some(break_sqlite)) };
    let error = Vfs::register().map(drop).expect_err("the check fails");
    let message = error.to_string();
    assert!(message.contains("SQLite 3."), "{message}");
    assert!(message.contains("a test transaction failed"), "{message}");
}
