//! The SQL functions `random` and `randomblob`, backed by the operating system's generator.
//!
//! SQLite's own generator has a global lock that every commit in the process also takes. A long statement that called
//! the built-in functions would hold that lock much of the time and stall all writes.

use std::cell::RefCell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};

use libsqlite3_sys as sqlite;

use super::{Call, Registered};

/// Size of the per-thread buffer from which small values are served.
const BUFFER_SIZE: usize = 512;

/// Bytes taken from SQLite's generator per call. Its lock is released between calls.
const CHUNK_SIZE: usize = 16 * 1024;

/// Whether SQLite's generator has been seeded, in which case values must come from it to be reproducible.
pub(crate) static IS_SEEDED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Buffered random bytes, and how many at the start are still unused.
    static BUFFER: RefCell<([u8; BUFFER_SIZE], usize)> = const { RefCell::new(([0; BUFFER_SIZE], 0)) };
}

/// Registers both functions on a connection, unless the application has its own. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only.
pub(crate) unsafe fn add(db: *mut sqlite::sqlite3, registered: &Registered) -> c_int {
    for (name, arguments, call) in [
        (c"random", 0, random as Call),
        (c"randomblob", 1, randomblob),
    ] {
        if registered.has(name, arguments) {
            continue;
        }
        let function = (name, arguments, sqlite::SQLITE_INNOCUOUS);
        // SAFETY: guaranteed by the caller; the functions have no data.
        match unsafe { super::add(db, function, call, std::ptr::null_mut()) } {
            sqlite::SQLITE_OK => {}
            rc => return rc,
        }
    }
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn random(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    // As in SQLite, the result is never `i64::MIN`, so that `abs` accepts it.
    let number = match i64::from_le_bytes(bytes) {
        number @ 0.. => number,
        number => -(number & i64::MAX),
    };
    // SAFETY: the context is valid during this call.
    unsafe { sqlite::sqlite3_result_int64(context, number) };
}

/// # Safety
/// Called by SQLite only, with one value.
unsafe extern "C" fn randomblob(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: the context and the value are valid during this call. The buffer is initialised before it becomes a slice, and
    // SQLite frees it.
    unsafe {
        let size = sqlite::sqlite3_value_int64(*values).max(1);
        let db = sqlite::sqlite3_context_db_handle(context);
        if size > i64::from(sqlite::sqlite3_limit(db, sqlite::SQLITE_LIMIT_LENGTH, -1)) {
            return sqlite::sqlite3_result_error_toobig(context);
        }
        let buffer = sqlite::sqlite3_malloc64(size as u64).cast::<u8>();
        if buffer.is_null() {
            return sqlite::sqlite3_result_error_nomem(context);
        }
        buffer.write_bytes(0, size as usize);
        fill(std::slice::from_raw_parts_mut(buffer, size as usize));
        let free = Some(sqlite::sqlite3_free as _);
        sqlite::sqlite3_result_blob64(context, buffer.cast(), size as u64, free);
    }
}

fn fill(bytes: &mut [u8]) {
    if !IS_SEEDED.load(Ordering::Relaxed) && fill_from_system(bytes).is_ok() {
        return;
    }
    for part in bytes.chunks_mut(CHUNK_SIZE) {
        // SAFETY: the part is valid for writes of its length.
        unsafe { sqlite::sqlite3_randomness(part.len() as c_int, part.as_mut_ptr().cast()) };
    }
}

fn fill_from_system(bytes: &mut [u8]) -> Result<(), getrandom::Error> {
    if bytes.len() > BUFFER_SIZE {
        return getrandom::fill(bytes);
    }
    BUFFER.with_borrow_mut(|(buffer, unused)| {
        if *unused < bytes.len() {
            getrandom::fill(buffer)?;
            *unused = BUFFER_SIZE;
        }
        *unused -= bytes.len();
        bytes.copy_from_slice(&buffer[*unused..][..bytes.len()]);
        Ok(())
    })
}
