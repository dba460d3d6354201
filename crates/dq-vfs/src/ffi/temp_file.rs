//! The file methods for [temporary files](crate::connection::temp).

use std::ffi::{c_int, c_void};
use std::io;
use std::sync::Arc;

use libsqlite3_sys as sqlite;
use sqlite::{sqlite3_file, sqlite3_io_methods};

use super::{COMMON_METHODS, File, deliver, finish_read, inside};
use crate::connection::temp::{TempFile, TempStore};

pub(crate) static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    xClose: Some(x_close),
    xRead: Some(x_read),
    xWrite: Some(x_write),
    xTruncate: Some(x_truncate),
    xFileSize: Some(x_file_size),
    ..COMMON_METHODS
};

/// Maximum size of a temporary file. Prevents overflows, and is far above any real size.
const SIZE_MAX: u64 = 1 << 46;

/// Returns the state of a temporary file that this thread is opening.
pub(super) fn open(flags: c_int) -> *mut c_void {
    let store = inside().map(|shared| shared.temp.clone());
    let store = store.unwrap_or_else(|| Arc::new(TempStore::unbounded()));
    // Sorter files and a statement's transient tables. SQLite never opens a real journal with the exclusive flag.
    const SORT: c_int = sqlite::SQLITE_OPEN_TEMP_JOURNAL | sqlite::SQLITE_OPEN_EXCLUSIVE;
    let is_statement_scoped = flags & sqlite::SQLITE_OPEN_TRANSIENT_DB != 0 || flags & SORT == SORT;
    Box::into_raw(Box::new(TempFile::new(store, is_statement_scoped))).cast()
}

fn code_of(error: &io::Error, otherwise: c_int) -> c_int {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => sqlite::SQLITE_FULL,
        io::ErrorKind::WouldBlock => sqlite::SQLITE_INTERRUPT,
        _ => {
            log::warn!("I/O error on an SQLite temporary file: {error}");
            otherwise
        }
    }
}

/// # Safety
/// `file` was opened as a temporary file, and the result is used only in the callback that `file`
/// was passed to.
unsafe fn temporary<'a>(file: *mut sqlite3_file) -> &'a mut TempFile {
    // SAFETY: xOpen boxed it, xClose frees it, and SQLite makes one call at a time per file.
    unsafe { &mut *(*file.cast::<File>()).state.cast::<TempFile>() }
}

/// # Safety
/// Called by SQLite only, as the last call for this file.
unsafe extern "C" fn x_close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: xOpen allocated the box.
    drop(unsafe { Box::from_raw((*file.cast::<File>()).state.cast::<TempFile>()) });
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only: `buffer` is valid for writes of `amount` bytes, perhaps uninitialised.
unsafe extern "C" fn x_read(
    file: *mut sqlite3_file,
    buffer: *mut c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    let (Ok(amount), Ok(offset)) = (usize::try_from(amount), u64::try_from(offset)) else {
        return sqlite::SQLITE_IOERR_READ;
    };
    // SAFETY: guaranteed by the caller.
    let file = unsafe { temporary(file) };
    let read = file.read(offset, amount, |at, bytes| {
        // SAFETY: `at + bytes.len() <= amount`, and the file's memory does not overlap SQLite's buffer.
        unsafe { deliver(buffer, at, bytes) };
    });
    let have = match read {
        Ok(have) => have,
        Err(error) => return code_of(&error, sqlite::SQLITE_IOERR_READ),
    };
    // SAFETY: guaranteed by the caller.
    unsafe { finish_read(buffer, have, amount) }
}

/// # Safety
/// Called by SQLite only: `buffer` is valid for reads of `amount` bytes.
unsafe extern "C" fn x_write(
    file: *mut sqlite3_file,
    buffer: *const c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    let (Ok(amount), Ok(offset)) = (usize::try_from(amount), u64::try_from(offset)) else {
        return sqlite::SQLITE_IOERR_WRITE;
    };
    if offset > SIZE_MAX {
        return sqlite::SQLITE_FULL;
    }
    // SAFETY: guaranteed by the caller; nothing else uses SQLite's buffer meanwhile.
    let (file, bytes) = unsafe {
        let bytes = std::slice::from_raw_parts(buffer.cast::<u8>(), amount);
        (temporary(file), bytes)
    };
    let may_wait = || !inside().is_some_and(|shared| shared.budget.refuse_to_wait());
    match file.write(offset, bytes, may_wait) {
        Ok(()) => sqlite::SQLITE_OK,
        Err(error) => code_of(&error, sqlite::SQLITE_IOERR_WRITE),
    }
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_truncate(file: *mut sqlite3_file, size: i64) -> c_int {
    match u64::try_from(size) {
        Ok(size) if size <= SIZE_MAX => {
            // SAFETY: guaranteed by the caller.
            match unsafe { temporary(file) }.truncate(size) {
                Ok(()) => sqlite::SQLITE_OK,
                Err(error) => code_of(&error, sqlite::SQLITE_IOERR_TRUNCATE),
            }
        }
        _ => sqlite::SQLITE_IOERR_TRUNCATE,
    }
}

/// # Safety
/// Called by SQLite only: `size` is valid for a write.
unsafe extern "C" fn x_file_size(file: *mut sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: guaranteed by the caller; sizes are bounded far below 2^63.
    unsafe { size.write(temporary(file).size() as i64) };
    sqlite::SQLITE_OK
}
