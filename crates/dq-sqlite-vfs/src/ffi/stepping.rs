//! Tells a call from within `sqlite3_step` from one within `sqlite3_reset` or `sqlite3_finalize`.
//!
//! SQLite has no function for that. But only while it steps one statement does it trace another as a comment. The self-test
//! checks that this still holds.

use super::abi::{self, Api, Db, Statement, Text};
use std::ffi::{CStr, c_int, c_uint, c_void};
use std::ptr;

/// Returns whether the connection is known to be stepping a statement. It loses its trace callback.
///
/// # Safety
///
/// `db` must be an open connection of this SQLite, whose mutex this thread holds or can take.
pub(super) unsafe fn is_stepping(api: &Api, db: Db) -> bool {
    unsafe extern "C" fn note(_: c_uint, found: *const c_void, _: Statement, sql: Text) -> c_int {
        // SAFETY: the context is the flag below, and this event has the statement's text.
        unsafe { *found.cast_mut().cast() = CStr::from_ptr(sql).to_bytes().starts_with(b"--") };
        0
    }
    let (mut found, Some(set_trace)) = (false, api.trace_v2) else {
        return false;
    };
    // SAFETY: the caller's promise, and the callback is removed before the flag ends. The statement uses no database, so it does
    // not call the VFS.
    unsafe {
        set_trace(db, abi::TRACE_STMT, Some(note), (&raw mut found).cast());
        (api.exec)(
            db,
            c"SELECT 1".as_ptr(),
            None,
            ptr::null_mut(),
            ptr::null_mut(),
        );
        set_trace(db, 0, None, ptr::null());
    }
    found
}
