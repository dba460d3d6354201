//! The callbacks that SQLite invokes: the VFS method tables, each entry a thin wrapper around safe code.
//!
//! | SQLite opens | with | gets |
//! |---|---|---|
//! | the database of a connection | its name, while [`opening`] runs | [`main_file`] |
//! | its WAL | the name SQLite derived from it | [`wal_file`] |
//! | a temporary file | no name | [`temp_file`] |
//! | anything else | | SQLITE_CANTOPEN |
//!
//! Each open file is a [`File`]: SQLite's base struct followed by one pointer. For the main file and the WAL, it points
//! to the connection's [`Shared`], which outlives both. A temporary file owns its state. A panic in a callback aborts
//! the process, so a transaction is never partially applied.

pub(crate) mod alloc;
pub(crate) mod main_file;
pub(crate) mod process;
pub(crate) mod temp_file;
pub(crate) mod vfs;
pub(crate) mod wal_file;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ffi::{c_int, c_void};

use libsqlite3_sys as sqlite;

use crate::connection::Code;
use crate::connection::shared::Shared;

/// The memory that SQLite allocates for an open file: `szOsFile` bytes, aligned to 8.
#[repr(C)]
pub(crate) struct File {
    base: sqlite::sqlite3_file,
    state: *mut c_void,
}

const _: () = assert!(align_of::<File>() <= 8);

/// The methods common to all kinds of file. Each kind adds its own for reading and writing.
const COMMON_METHODS: sqlite::sqlite3_io_methods = sqlite::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(x_close_nothing),
    xRead: None,
    xWrite: None,
    xTruncate: None,
    xSync: Some(x_sync),
    xFileSize: None,
    xLock: Some(x_unlock),
    xUnlock: Some(x_unlock),
    xCheckReservedLock: Some(x_check_reserved_lock),
    xFileControl: Some(x_file_control_none),
    xSectorSize: Some(x_sector_size),
    xDeviceCharacteristics: Some(x_device_characteristics),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

thread_local! {
    /// The connection whose database this thread is opening.
    static OPENING: Cell<*const Shared> = const { Cell::new(std::ptr::null()) };

    /// The connection that this thread has entered, for temporary files and functions; null if there is none.
    static INSIDE: Cell<*const Shared> = const { Cell::new(std::ptr::null()) };
}

/// Sets the connection that this thread's temporary files belong to. Returns the previous one, to be restored later.
pub(crate) fn set_inside(shared: *const Shared) -> *const Shared {
    INSIDE.replace(shared)
}

/// Returns the connection that this thread is opening or has entered, for use within a callback.
fn inside<'a>() -> Option<&'a Shared> {
    // SAFETY: each is null, or points to state that lives until this thread has left the connection.
    unsafe { OPENING.get().as_ref().or(INSIDE.get().as_ref()) }
}

/// Runs `open`, in which SQLite opens the database file of `shared`.
pub(crate) fn opening<T>(shared: &Shared, open: impl FnOnce() -> T) -> T {
    OPENING.set(shared);
    let result = open();
    OPENING.set(std::ptr::null());
    result
}

/// Returns the connection of an open main file or WAL.
///
/// # Safety
/// `file` was opened by this VFS as a main file or a WAL and is not closed; the result is used only
/// in the callback that `file` was passed to.
unsafe fn shared<'a>(file: *mut sqlite::sqlite3_file) -> &'a Shared {
    // SAFETY: both kinds of files point to their connection's `Shared`, which lives until SQLite
    // has closed the connection.
    unsafe { &*(*file.cast::<File>()).state.cast::<Shared>() }
}

fn code(result: Result<(), Code>) -> c_int {
    match result {
        Ok(()) => sqlite::SQLITE_OK,
        Err(Code(code)) => code,
    }
}

/// # Safety
/// Called by SQLite only, for any file.
unsafe extern "C" fn x_close_nothing(_file: *mut sqlite::sqlite3_file) -> c_int {
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only, for any file.
unsafe extern "C" fn x_sync(_file: *mut sqlite::sqlite3_file, _flags: c_int) -> c_int {
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only, for any file.
unsafe extern "C" fn x_file_control_none(
    _file: *mut sqlite::sqlite3_file,
    _op: c_int,
    _arg: *mut c_void,
) -> c_int {
    sqlite::SQLITE_NOTFOUND
}

/// # Safety
/// Called by SQLite only, for any file.
unsafe extern "C" fn x_sector_size(_file: *mut sqlite::sqlite3_file) -> c_int {
    crate::PAGE_SIZE as c_int
}

/// # Safety
/// Called by SQLite only, for any file.
unsafe extern "C" fn x_unlock(_file: *mut sqlite::sqlite3_file, _level: c_int) -> c_int {
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only, for any file: `result` is valid for a write.
unsafe extern "C" fn x_check_reserved_lock(
    _file: *mut sqlite::sqlite3_file,
    result: *mut c_int,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { result.write(0) };
    sqlite::SQLITE_OK
}

/// With these flags, SQLite neither pads a commit to the sector boundary nor syncs between writes.
///
/// # Safety
/// Called by SQLite only, for any file.
unsafe extern "C" fn x_device_characteristics(_file: *mut sqlite::sqlite3_file) -> c_int {
    sqlite::SQLITE_IOCAP_POWERSAFE_OVERWRITE | sqlite::SQLITE_IOCAP_SEQUENTIAL
}

/// Copies a chunk of a file into the buffer of an xRead.
///
/// # Safety
/// `buffer` is valid for writes of `at + chunk.len()` bytes and does not overlap `chunk`.
unsafe fn deliver(buffer: *mut c_void, at: usize, chunk: &[u8]) {
    // SAFETY: guaranteed by the caller. The buffer may be uninitialised, so no slice is made of it.
    unsafe {
        buffer
            .cast::<u8>()
            .add(at)
            .copy_from_nonoverlapping(chunk.as_ptr(), chunk.len());
    }
}

/// Finishes an xRead that has copied `have` bytes: zero-fills the rest and returns the result code.
///
/// # Safety
/// `buffer` is valid for writes of `amount` bytes.
unsafe fn finish_read(buffer: *mut c_void, have: usize, amount: usize) -> c_int {
    if have >= amount {
        return sqlite::SQLITE_OK;
    }
    // SAFETY: guaranteed by the caller.
    unsafe { buffer.cast::<u8>().add(have).write_bytes(0, amount - have) };
    sqlite::SQLITE_IOERR_SHORT_READ
}
