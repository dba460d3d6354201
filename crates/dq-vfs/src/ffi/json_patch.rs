//! `json_patch` and `jsonb_patch` with a bound. SQLite's functions go through the target once for each member of the patch,
//! and cannot be interrupted.
//!
//! A function hides SQLite's own of the same name, so those are called on a second connection, without a database.

use std::cell::Cell;
use std::ffi::{CStr, c_int, c_void};
use std::ptr::null_mut;

use libsqlite3_sys as sqlite;

use super::text::{blob_of, size_of_value};

/// Largest product of the members of a patch and the bytes of both arguments.
const PRODUCT_MAX: u64 = 10_000_000_000;

const TOO_MANY: &CStr =
    c"JSON patch too complex: its members times the bytes of both arguments exceed 10,000,000,000; use several patches";

/// The subtype by which SQLite tells JSON from other texts.
const JSON: u32 = b'J' as u32;

/// The type of an object in JSONB.
const OBJECT: u8 = 12;

/// Adds the functions to a connection. Returns SQLite's code.
///
/// # Safety
/// The connection is open, and used by this thread only.
pub(super) unsafe fn add(db: *mut sqlite::sqlite3) -> c_int {
    let flags = sqlite::SQLITE_UTF8 | sqlite::SQLITE_INNOCUOUS | sqlite::SQLITE_DETERMINISTIC;
    for (name, sql, flags) in [
        (
            c"json_patch",
            c"SELECT json_patch(?, ?)",
            flags | sqlite::SQLITE_RESULT_SUBTYPE,
        ),
        (c"jsonb_patch", c"SELECT jsonb_patch(?, ?)", flags),
    ] {
        let data = Box::into_raw(Box::new(Original {
            sql,
            db: Cell::new(null_mut()),
            stmt: Cell::new(null_mut()),
        }));
        let (name, data) = (name.as_ptr(), data.cast::<c_void>());
        // SAFETY: as required of the caller. SQLite calls `destroy` once, also if it fails.
        let rc = unsafe {
            sqlite::sqlite3_create_function_v2(
                db,
                name,
                2,
                flags,
                data,
                Some(call),
                None,
                None,
                Some(destroy),
            )
        };
        if rc != sqlite::SQLITE_OK {
            return rc;
        }
    }
    sqlite::SQLITE_OK
}

/// SQLite's function. Connection and statement are null until its first call.
struct Original {
    sql: &'static CStr,
    db: Cell<*mut sqlite::sqlite3>,
    stmt: Cell<*mut sqlite::sqlite3_stmt>,
}

/// # Safety
/// SQLite calls this with the data that [`add`] has passed, when it needs them no more.
unsafe extern "C" fn destroy(data: *mut c_void) {
    // SAFETY: guaranteed by the caller. Both functions take null.
    unsafe {
        let original = Box::from_raw(data.cast::<Original>());
        sqlite::sqlite3_finalize(original.stmt.get());
        sqlite::sqlite3_close(original.db.get());
    }
}

impl Original {
    /// Returns a new statement; `None` if memory is short.
    fn prepare(&self, sql: &CStr) -> Option<*mut sqlite::sqlite3_stmt> {
        let flags = sqlite::SQLITE_OPEN_READWRITE | sqlite::SQLITE_OPEN_NOMUTEX;
        let (mut db, mut stmt) = (self.db.get(), null_mut());
        // SAFETY: the texts end with a zero, and only the thread inside the first connection uses this one.
        unsafe {
            if db.is_null() {
                let rc =
                    sqlite::sqlite3_open_v2(c":memory:".as_ptr(), &mut db, flags, std::ptr::null());
                if rc != sqlite::SQLITE_OK {
                    sqlite::sqlite3_close(db);
                    return None;
                }
                self.db.set(db);
            }
            sqlite::sqlite3_prepare_v2(db, sql.as_ptr(), -1, &mut stmt, null_mut());
        }
        (!stmt.is_null()).then_some(stmt)
    }

    /// Returns whether the arguments exceed the bound. A patch that is no JSON does not; `None` if memory is short.
    ///
    /// # Safety
    /// The values are those of a running function.
    unsafe fn is_too_complex(&self, values: [*mut sqlite::sqlite3_value; 2]) -> Option<bool> {
        // SAFETY: guaranteed by the caller. The result's bytes are used before the statement is finalized.
        unsafe {
            let [target, patch] = values.map(|value| size_of_value(value));
            if patch * (target + patch) <= PRODUCT_MAX {
                return Some(false);
            }
            let stmt = self.prepare(c"SELECT jsonb(?)")?;
            let members = match run(stmt, &values[1..]) {
                sqlite::SQLITE_ROW => Some(members(blob_of(sqlite::sqlite3_column_value(stmt, 0)))),
                sqlite::SQLITE_NOMEM => None,
                _ => Some(0),
            };
            sqlite::sqlite3_finalize(stmt);
            Some(members? * (target + patch) > PRODUCT_MAX)
        }
    }

    /// Calls SQLite's function, and passes its result or its error on. Returns `None` if memory is short.
    ///
    /// # Safety
    /// Context and values are those of a running function.
    unsafe fn pass(
        &self,
        context: *mut sqlite::sqlite3_context,
        values: [*mut sqlite::sqlite3_value; 2],
    ) -> Option<()> {
        if self.stmt.get().is_null() {
            self.stmt.set(self.prepare(self.sql)?);
        }
        let stmt = self.stmt.get();
        // SAFETY: guaranteed by the caller. SQLite copies the result and the message.
        unsafe {
            let rc = run(stmt, &values);
            if rc == sqlite::SQLITE_ROW {
                let result = sqlite::sqlite3_column_value(stmt, 0);
                sqlite::sqlite3_result_value(context, result);
                if sqlite::sqlite3_value_type(result) == sqlite::SQLITE_TEXT {
                    sqlite::sqlite3_result_subtype(context, JSON);
                }
            } else {
                sqlite::sqlite3_result_error(context, sqlite::sqlite3_errmsg(self.db.get()), -1);
                sqlite::sqlite3_result_error_code(context, rc);
            }
            sqlite::sqlite3_reset(stmt);
            sqlite::sqlite3_clear_bindings(stmt);
        }
        Some(())
    }
}

/// Binds the values, and makes one step. Returns SQLite's code.
///
/// # Safety
/// The statement is ready to run, and has a parameter for each value.
unsafe fn run(stmt: *mut sqlite::sqlite3_stmt, values: &[*mut sqlite::sqlite3_value]) -> c_int {
    // SAFETY: guaranteed by the caller. SQLite copies the values.
    unsafe {
        for (number, value) in (1..).zip(values) {
            let rc = sqlite::sqlite3_bind_value(stmt, number, *value);
            if rc != sqlite::SQLITE_OK {
                return rc;
            }
        }
        sqlite::sqlite3_step(stmt)
    }
}

/// # Safety
/// SQLite calls this for the functions that [`add`] has registered, with two values.
unsafe extern "C" fn call(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: guaranteed by the caller; context and values are valid during this call.
    unsafe {
        let original = &*sqlite::sqlite3_user_data(context).cast::<Original>();
        let values = values.cast::<[_; 2]>().read();
        let done = match original.is_too_complex(values) {
            Some(true) => return sqlite::sqlite3_result_error(context, TOO_MANY.as_ptr(), -1),
            Some(false) => original.pass(context, values),
            None => None,
        };
        if done.is_none() {
            sqlite::sqlite3_result_error_nomem(context);
        }
    }
}

/// Returns the number of members of the objects in a JSONB, except within arrays: a patch replaces those as a whole.
fn members(mut jsonb: &[u8]) -> u64 {
    let mut elements = 0;
    while let Some((first, rest)) = jsonb.split_first() {
        elements += 1;
        let width = (first >> 4).checked_sub(12).map_or(0, |power| 1 << power);
        let (size, rest) = rest.split_at_checked(width).unwrap_or_default();
        let size = match size {
            _ if first & 0xF == OBJECT => 0,
            [] => usize::from(first >> 4),
            bytes => bytes
                .iter()
                .fold(0, |size, byte| size << 8 | usize::from(*byte)),
        };
        jsonb = rest.get(size..).unwrap_or_default();
    }
    // Each member is a label and a value.
    elements / 2
}
