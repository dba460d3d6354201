//! The C API's return codes, and errors that carry one.

use std::ffi::c_int;

/// `DQLITE_OK`
pub(crate) const OK: c_int = 0;
/// `DQLITE_ERROR`
pub(crate) const ERROR: c_int = 1;
/// `DQLITE_MISUSE`
pub(crate) const MISUSE: c_int = 2;

/// An error code, and the message for `dqlite_node_errmsg`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: c_int,
    pub(crate) message: String,
}

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// Returns a failure with the code `DQLITE_ERROR`.
pub(crate) fn error(message: impl Into<String>) -> Failure {
    Failure {
        code: ERROR,
        message: message.into(),
    }
}

/// Returns a failure with the code `DQLITE_MISUSE`, for a mistake by the caller.
pub(crate) fn misuse(message: impl Into<String>) -> Failure {
    Failure {
        code: MISUSE,
        message: message.into(),
    }
}
