//! A bound for the JSON functions that take paths. SQLite may go through all of the JSON for each step of each path, and
//! through a label for each member, and cannot be interrupted there.
//!
//! A guard is put in front of SQLite's own functions, so that they keep their cache of parsed texts. Other connections of the
//! process have the same functions, but no bound.

use std::ffi::{CStr, CString, c_int};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use libsqlite3_sys as sqlite;

use super::function::{self, Call};
use super::private;
use super::text::{blob_of, size_of_value};

/// Largest product of the steps and escapes in the paths of a call, and the bytes of its arguments.
const PRODUCT_MAX: u64 = 10_000_000_000;

const TOO_MANY: &CStr =
    c"JSON paths too complex: their steps times the bytes of all arguments exceed 10,000,000,000; \
    use several calls";

/// Functions whose arguments after the first are paths.
const WITH_PATHS: [&str; 8] = [
    "->",
    "->>",
    "json_array_length",
    "json_type",
    "json_extract",
    "jsonb_extract",
    "json_remove",
    "jsonb_remove",
];

/// Functions whose arguments after the first are pairs of a path and a value.
const WITH_PAIRS: [&str; 8] = [
    "json_array_insert",
    "jsonb_array_insert",
    "json_insert",
    "jsonb_insert",
    "json_replace",
    "jsonb_replace",
    "json_set",
    "jsonb_set",
];

/// Puts the guards in front of the functions of the process. Returns `None` if one of these is not found.
///
/// # Safety
/// This is called once. The connection is open, used by this thread only, and has only SQLite's own functions. SQLite has
/// the layouts of [`private`].
pub(super) unsafe fn guard_all(db: *mut sqlite::sqlite3) -> Option<()> {
    let paths = WITH_PATHS.map(|name| (name, guard::<1> as Call));
    let pairs = WITH_PAIRS.map(|name| (name, guard::<2> as Call));
    for (name, guard) in paths.into_iter().chain(pairs) {
        let sql = CString::new(format!("SELECT \"{name}\"(?, ?)")).ok()?;
        let mut stmt = null_mut();
        // SAFETY: as required of the caller. The definitions are static, and writable: SQLite links them when it starts.
        unsafe {
            sqlite::sqlite3_prepare_v2(db, sql.as_ptr(), -1, &mut stmt, null_mut());
            let called = (!stmt.is_null()).then(|| private::called_by(stmt));
            sqlite::sqlite3_finalize(stmt);
            let definition = called?.pop()?;
            if CStr::from_ptr((*definition).name).to_bytes() != name.as_bytes() {
                return None;
            }
            (*definition).spare = Some((*definition).call);
            // Another part of the program may be calling it.
            let call = AtomicPtr::from_ptr((&raw mut (*definition).call).cast());
            call.store(guard as *mut (), Ordering::Release);
        }
    }
    Some(())
}

/// # Safety
/// SQLite calls this for the functions that [`guard_all`] has changed.
unsafe extern "C" fn guard<const STRIDE: usize>(
    context: *mut sqlite::sqlite3_context,
    count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: guaranteed by the caller; context and values are valid during this call.
    unsafe {
        if let Some(why) = refusal::<STRIDE>(function::arguments(count, values))
            && super::inside().is_some()
        {
            return sqlite::sqlite3_result_error(context, why.as_ptr(), -1);
        }
        let original = (*private::definition(context)).spare;
        original.expect("it is set before the guard")(context, count, values);
    }
}

/// Returns why a call is refused, if it is. Its paths are the second argument, and from there each `STRIDE`th.
///
/// # Safety
/// The values are those of a running function.
pub(super) unsafe fn refusal<const STRIDE: usize>(
    values: &[*mut sqlite::sqlite3_value],
) -> Option<&'static CStr> {
    // SAFETY: guaranteed by the caller.
    let size = |value: &*mut _| unsafe { size_of_value(*value) };
    let bytes: u64 = values.iter().map(size).sum();
    if bytes.saturating_mul(bytes) <= PRODUCT_MAX {
        return None;
    }
    let paths = values.iter().skip(1).step_by(STRIDE);
    let steps = paths.filter(|path| size(path) > 0).map(|path| {
        // SAFETY: guaranteed by the caller. A text or a BLOB keeps its type.
        memchr::memchr3_iter(b'.', b'[', b'\\', unsafe { blob_of(*path) }).count() as u64
    });
    (steps.sum::<u64>().saturating_mul(bytes) > PRODUCT_MAX).then_some(TOO_MANY)
}
