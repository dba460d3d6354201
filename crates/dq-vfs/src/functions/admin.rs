//! SQL functions for dq's own tools.
//!
//! `dq_put_pages(FIRST, PAGES)` restores a database from a file. It adds consecutive pages starting at number FIRST,
//! and COMMIT replaces the database with them if they form a complete one. The result is an exact copy, whatever the
//! schema contains.
//!
//! `dq_declared_types(SQL)` returns the declared types of a statement's result columns as a blob of NUL-terminated
//! strings, or NULL if SQL is not a statement with result columns. The statement is prepared but not run.

use std::ffi::{CStr, c_char, c_int, c_void};

use libsqlite3_sys as sqlite;

use super::{blob_of, text_of};
use crate::PAGE_SIZE;
use crate::connection::shared::Shared;
use crate::connection::wal::LARGE_FRAMES;
use crate::version::builder::ReplacementError;

/// Registers `dq_put_pages` on a connection. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only; `shared` is the connection's state and outlives it.
pub(crate) unsafe fn register_put_pages(db: *mut sqlite::sqlite3, shared: *mut c_void) -> c_int {
    // Triggers and views cannot call it.
    let function = (c"dq_put_pages", 2, sqlite::SQLITE_DIRECTONLY);
    // SAFETY: guaranteed by the caller.
    unsafe { super::add(db, function, put_pages, shared) }
}

/// # Safety
/// SQLite calls this with two values, on a connection that [`register_put_pages`] was called for.
unsafe extern "C" fn put_pages(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: `register_put_pages` has passed this pointer, and there are two values, which are valid during this call.
    let (shared, first, bytes) = unsafe {
        let shared = &*sqlite::sqlite3_user_data(context).cast::<Shared>();
        let bytes = blob_of(*values.add(1));
        (shared, sqlite::sqlite3_value_int64(*values), bytes)
    };
    if shared.refuses_replacement() {
        // SAFETY: the context is valid during this call.
        return unsafe { sqlite::sqlite3_result_error_code(context, sqlite::SQLITE_AUTH) };
    }
    let mut connection = shared.connection.borrow_mut();
    let pages = connection.replacement_pages();
    let has_space = pages < LARGE_FRAMES || shared.temp.has_space((pages * PAGE_SIZE) as u64);
    let put = if has_space {
        connection.put_pages(first, bytes)
    } else {
        Err(ReplacementError::Full)
    };
    // SAFETY: the context is valid during this call, and SQLite copies the text.
    unsafe {
        match put {
            Ok(()) => sqlite::sqlite3_result_null(context),
            Err(ReplacementError::Full) => {
                sqlite::sqlite3_result_error_code(context, sqlite::SQLITE_FULL);
            }
            Err(ReplacementError::Misuse(why)) => {
                let (text, size) = (why.as_ptr().cast(), why.len() as c_int);
                sqlite::sqlite3_result_error(context, text, size);
            }
        }
    }
}

/// Only statements that start with one of these keywords are prepared. Others, such as some PRAGMAs, take effect during
/// preparation.
const PREPARABLE_KEYWORDS: [&[u8]; 7] = [
    b"DELETE", b"INSERT", b"REPLACE", b"SELECT", b"UPDATE", b"VALUES", b"WITH",
];

/// Registers `dq_declared_types` on a connection. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only.
pub(crate) unsafe fn register_declared_types(db: *mut sqlite::sqlite3) -> c_int {
    // Triggers and views cannot call it.
    let function = (c"dq_declared_types", 1, sqlite::SQLITE_DIRECTONLY);
    // SAFETY: guaranteed by the caller.
    unsafe { super::add(db, function, declared_types, std::ptr::null_mut()) }
}

/// # Safety
/// SQLite calls this with one value, on a connection that [`register_declared_types`] was called for.
unsafe extern "C" fn declared_types(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: there is one value, which is valid during this call. The connection is the one that runs this function.
    let types = unsafe {
        let text = text_of(*values).unwrap_or_default();
        types_of(sqlite::sqlite3_context_db_handle(context), text)
    };
    // SAFETY: the context is valid during this call, and SQLite copies the bytes.
    unsafe {
        match types {
            Some(types) => sqlite::sqlite3_result_blob64(
                context,
                types.as_ptr().cast(),
                types.len() as u64,
                sqlite::SQLITE_TRANSIENT(),
            ),
            None => sqlite::sqlite3_result_null(context),
        }
    }
}

/// # Safety
/// The connection is open, and used by this thread only.
unsafe fn types_of(db: *mut sqlite::sqlite3, sql: &[u8]) -> Option<Vec<u8>> {
    let end = sql.iter().position(|byte| !byte.is_ascii_alphabetic());
    let first = &sql[..end.unwrap_or(sql.len())];
    if !PREPARABLE_KEYWORDS
        .iter()
        .any(|word| word.eq_ignore_ascii_case(first))
    {
        return None;
    }
    let size = c_int::try_from(sql.len()).ok()?;
    let (mut stmt, text) = (std::ptr::null_mut(), sql.as_ptr().cast::<c_char>());
    let mut types = Vec::new();
    // SAFETY: the text has this size, and the statement is used until it is finalized. A declared type is null or a string
    // that lives as long as the statement.
    unsafe {
        let prepared =
            sqlite::sqlite3_prepare_v2(db, text, size, &raw mut stmt, std::ptr::null_mut());
        if prepared == sqlite::SQLITE_OK {
            for column in 0..sqlite::sqlite3_column_count(stmt) {
                let declared = sqlite::sqlite3_column_decltype(stmt, column);
                if !declared.is_null() {
                    types.extend_from_slice(CStr::from_ptr(declared).to_bytes());
                }
                types.push(0);
            }
        }
        sqlite::sqlite3_finalize(stmt);
    }
    (!types.is_empty()).then_some(types)
}
