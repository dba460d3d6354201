//! Functions of SQL that this crate adds to its connections.

use std::ffi::{CStr, c_int, c_void};

use libsqlite3_sys as sqlite;

/// What SQLite calls for a function: with its context, and the number of values and the values that it was called with.
pub(super) type Call =
    unsafe extern "C" fn(*mut sqlite::sqlite3_context, c_int, *mut *mut sqlite::sqlite3_value);

/// Adds a function with this name, number of arguments and flags. Returns SQLite's code.
///
/// # Safety
/// The connection is open, and used by this thread only. `call` may be called with `data` as long as the connection lives.
pub(super) unsafe fn add(
    db: *mut sqlite::sqlite3,
    (name, arguments, flags): (&CStr, c_int, c_int),
    call: Call,
    data: *mut c_void,
) -> c_int {
    let flags = sqlite::SQLITE_UTF8 | flags;
    // SAFETY: as required of the caller; the name ends with a zero, and SQLite copies it.
    unsafe {
        sqlite::sqlite3_create_function_v2(
            db,
            name.as_ptr(),
            arguments,
            flags,
            data,
            Some(call),
            None,
            None,
            None,
        )
    }
}

/// Returns the arguments of a call.
///
/// # Safety
/// SQLite has passed both to the running function, and the result is used only there.
pub(super) unsafe fn arguments<'a>(
    count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) -> &'a [*mut sqlite::sqlite3_value] {
    if values.is_null() {
        return &[];
    }
    // SAFETY: guaranteed by the caller.
    unsafe { std::slice::from_raw_parts(values, count.unsigned_abs() as usize) }
}
