//! Errors, by what the caller does next.

use std::path::Path;
use std::{fmt, io};

use dq_client::internals::RetryOn;
use dq_wire::codes::CORRUPT;

/// The result of an operation on a volume.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation on a volume has failed.
#[derive(Debug)]
pub enum Error {
    /// A request has failed. Another attempt may succeed.
    Transient(String),
    /// The local disk is full. An instance may wait for room only while it does not have the lease.
    DiskFull(String),
    /// The user has to act.
    Permanent(String),
}

impl Error {
    pub(crate) fn corrupt(what: impl fmt::Display) -> Error {
        Error::Permanent(format!("the volume is corrupt: {what}: restore a backup"))
    }

    /// The local copy is damaged, or its disk has failed.
    pub(crate) fn fault(what: impl fmt::Display) -> Error {
        Error::Permanent(format!(
            "cannot use the local copy: {what} (check this machine's disk; the next start repairs the copy from the cluster)"
        ))
    }

    pub(crate) fn at<E: fmt::Display>(verb: &str, path: &Path) -> impl Fn(E) -> Error {
        move |error| Error::Permanent(format!("cannot {verb} {}: {error}", path.display()))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Error::Transient(message) | Error::DiskFull(message) | Error::Permanent(message)) =
            self;
        f.write_str(message)
    }
}

impl std::error::Error for Error {}

impl From<dq_client::Error> for Error {
    fn from(error: dq_client::Error) -> Error {
        let message = error.to_string();
        match error.sqlite_code().map(|code| code & 0xff) {
            Some(CORRUPT) => Error::corrupt(message),
            _ if RetryOn::AllButRefusals.allows(&error, true) => Error::Transient(message),
            _ => Error::Permanent(message),
        }
    }
}

impl From<dq_wire::DecodeError> for Error {
    fn from(error: dq_wire::DecodeError) -> Error {
        Error::corrupt(error)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Error::DiskFull(format!("cannot use the local copy: {error}"))
            }
            io::ErrorKind::InvalidData => Error::fault(error),
            _ => Error::Permanent(format!("cannot use the local copy: {error}")),
        }
    }
}
