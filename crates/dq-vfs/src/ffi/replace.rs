//! The SQL function with which a client replaces a database by a file's pages: `dq_put_pages(FIRST, PAGES)`.
//!
//! It adds consecutive pages, of which the first has the number FIRST. The transaction's COMMIT makes a database of them,
//! if they are one as a whole. Restored databases are exact copies therefore, whatever their schema has.

use std::ffi::{c_int, c_void};

use libsqlite3_sys as sqlite;

use super::function::{self, blob_of};
use crate::PAGE_SIZE;
use crate::replacement::Refusal;
use crate::shared::Shared;
use crate::wal::LARGE_FRAMES;

/// Adds the function to a connection. Returns SQLite's code.
///
/// # Safety
/// The connection is open, and used by this thread only; `shared` is that of the connection, and outlives it.
pub(crate) unsafe fn add(db: *mut sqlite::sqlite3, shared: *mut c_void) -> c_int {
    // Triggers and views cannot call it.
    let function = (c"dq_put_pages", 2, sqlite::SQLITE_DIRECTONLY);
    // SAFETY: as required of the caller.
    unsafe { function::add(db, function, put_pages, shared) }
}

/// # Safety
/// SQLite calls this with two values, on a connection that [`add`] was called for.
unsafe extern "C" fn put_pages(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: `add` has passed this pointer, and there are two values, which are valid during this call.
    let (shared, first, bytes) = unsafe {
        let shared = &*sqlite::sqlite3_user_data(context).cast::<Shared>();
        let bytes = blob_of(*values.add(1));
        (shared, sqlite::sqlite3_value_int64(*values), bytes)
    };
    let mut connection = shared.connection.borrow_mut();
    let pages = connection.replacement_pages();
    let has_room = pages < LARGE_FRAMES || shared.temp.has_room((pages * PAGE_SIZE) as u64);
    let put = if has_room {
        connection.put_pages(first, bytes)
    } else {
        Err(Refusal::Full)
    };
    // SAFETY: the context is valid during this call, and SQLite copies the text.
    unsafe {
        match put {
            Ok(()) => sqlite::sqlite3_result_null(context),
            Err(Refusal::Full) => {
                sqlite::sqlite3_result_error_code(context, sqlite::SQLITE_FULL);
            }
            Err(Refusal::Misuse(why)) => {
                let (text, size) = (why.as_ptr().cast(), why.len() as c_int);
                sqlite::sqlite3_result_error(context, text, size);
            }
        }
    }
}
