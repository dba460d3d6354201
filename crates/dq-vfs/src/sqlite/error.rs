//! SQLite errors.

use std::ffi::CStr;
use std::fmt;

use libsqlite3_sys as sqlite;

use crate::DamagedPage;

/// An error reported by SQLite.
#[derive(Clone, PartialEq, Eq)]
pub struct Error {
    /// The extended result code, see <https://sqlite.org/rescode.html>. Its low byte is the primary
    /// result code.
    pub code: i32,
    /// SQLite's message in English, usually UTF-8.
    pub message: Vec<u8>,
}

impl Error {
    /// Creates an error with SQLite's standard message for the code.
    pub(crate) fn from_code(code: i32) -> Error {
        // SAFETY: SQLite returns a static string for every number.
        let message = unsafe { CStr::from_ptr(sqlite::sqlite3_errstr(code)) };
        Error {
            code,
            message: message.to_bytes().to_vec(),
        }
    }

    /// Returns the error for the `code` that the last call on `db` returned.
    ///
    /// # Safety
    /// `db` is an open connection, or one that failed to open and is not closed yet.
    pub(crate) unsafe fn last(db: *mut sqlite::sqlite3, code: i32) -> Error {
        // SAFETY: guaranteed by the caller; the message is copied before anything else is called.
        unsafe {
            // A call that fails early may leave an older error in the connection.
            if db.is_null() || sqlite::sqlite3_extended_errcode(db) & 0xff != code & 0xff {
                return Error::from_code(code);
            }
            let message = CStr::from_ptr(sqlite::sqlite3_errmsg(db));
            Error {
                code,
                message: message.to_bytes().to_vec(),
            }
        }
    }
}

impl From<DamagedPage> for Error {
    fn from(page: DamagedPage) -> Error {
        Error {
            // Drivers take the extended codes for a lost leader, and SQLITE_CORRUPT for a database that is beyond repair.
            code: sqlite::SQLITE_IOERR,
            message: page.to_string().into(),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({})",
            String::from_utf8_lossy(&self.message),
            self.code
        )
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Error({}, {:?})",
            self.code,
            String::from_utf8_lossy(&self.message)
        )
    }
}

impl std::error::Error for Error {}
