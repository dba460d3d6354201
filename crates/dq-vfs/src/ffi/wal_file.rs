//! The file methods for a connection's private WAL.

use std::ffi::{c_int, c_void};

use libsqlite3_sys as sqlite;
use sqlite::{sqlite3_file, sqlite3_io_methods};

use super::{COMMON_METHODS, code, deliver, finish_read, shared};
use crate::Page;
use crate::connection::wal::{FRAME_HEADER_SIZE, Part, WAL_HEADER_SIZE, Wal};

pub(crate) static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    xRead: Some(x_read),
    xWrite: Some(x_write),
    xTruncate: Some(x_truncate),
    xFileSize: Some(x_file_size),
    ..COMMON_METHODS
};

/// # Safety
/// SQLite calls this with an open WAL, one call at a time, and a `buffer` that is valid for writes
/// of `amount` bytes, perhaps uninitialised.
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
    let mut connection = unsafe { shared(file) }.connection.borrow_mut();
    connection.read_ahead_in_wal(offset);
    let have = connection.wal().read(offset, amount, |at, chunk| {
        // SAFETY: the chunks lie within `amount`, and frames do not overlap SQLite's buffers.
        unsafe { deliver(buffer, at, chunk) };
    });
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
    let Some(part) = Wal::part(offset, amount) else {
        return sqlite::SQLITE_IOERR_WRITE;
    };
    // SAFETY: guaranteed by the caller.
    let shared = unsafe { shared(file) };
    let mut connection = shared.connection.borrow_mut();
    if let Part::FrameHeader(index) = part
        && let Some(bytes) = connection.wal().log_bytes_to_check(index)
        && !shared.temp.has_space(bytes)
    {
        return sqlite::SQLITE_FULL;
    }
    code(match part {
        Part::FramePage(index) => {
            // SAFETY: `amount` is a page's size for this part.
            connection.write_wal_page(index, unsafe { Page::copy_from_raw(buffer.cast()) })
        }
        Part::WalHeader | Part::FrameHeader(_) => {
            let mut bytes = [0; WAL_HEADER_SIZE];
            const { assert!(FRAME_HEADER_SIZE <= WAL_HEADER_SIZE) };
            // SAFETY: `amount` is the size of one of the headers, so it fits; the rest is guaranteed by the caller.
            unsafe {
                bytes
                    .as_mut_ptr()
                    .copy_from_nonoverlapping(buffer.cast(), amount)
            };
            connection.write_wal_header(part, &bytes[..amount])
        }
    })
}

/// SQLite truncates the WAL for `PRAGMA journal_size_limit`, but never the frames in use. The frames after
/// them have been dropped already.
///
/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_truncate(_file: *mut sqlite3_file, _size: i64) -> c_int {
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only: `size` is valid for a write.
unsafe extern "C" fn x_file_size(file: *mut sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: guaranteed by the caller.
    let bytes = unsafe { shared(file) }.connection.borrow().wal().size();
    // SAFETY: guaranteed by the caller.
    unsafe { size.write(i64::try_from(bytes).unwrap_or(i64::MAX)) };
    sqlite::SQLITE_OK
}
