//! Errors, by what the caller does next.

use std::path::Path;
use std::{fmt, io};

/// The result of an operation on a volume.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation on a volume has failed.
#[derive(Debug)]
pub enum Error {
    /// A request has failed, or the local disk is full. Another attempt may succeed.
    Transient(String),
    /// The user has to act.
    Permanent(String),
}

impl Error {
    pub(crate) fn corrupt(what: impl fmt::Display) -> Error {
        Error::Permanent(format!("the volume is corrupt: {what}: restore a backup"))
    }

    pub(crate) fn at<E: fmt::Display>(verb: &str, path: &Path) -> impl Fn(E) -> Error {
        move |error| Error::Permanent(format!("cannot {verb} {}: {error}", path.display()))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Error::Transient(message) | Error::Permanent(message)) = self;
        f.write_str(message)
    }
}

impl std::error::Error for Error {}

impl From<dq_client::Error> for Error {
    fn from(error: dq_client::Error) -> Error {
        Error::Transient(error.to_string())
    }
}

impl From<dq_wire::DecodeError> for Error {
    fn from(error: dq_wire::DecodeError) -> Error {
        Error::corrupt(error)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        let message = format!("cannot use the local copy: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Error::Transient(message),
            _ => Error::Permanent(message),
        }
    }
}
