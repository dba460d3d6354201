//! Errors from starting and stopping a node.

use std::fmt;
use std::io;

use dq_raft::{DiskError, OpenError, RecoverError, SnapshotError};

/// An error from starting a node.
#[derive(Debug)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is out of range.
    Config(String),
    /// The data directory is missing, locked or not usable.
    Directory(StartCause),
    /// The log or its metadata is corrupt. The error names the file. Nothing was changed.
    Recover(StartCause),
    /// The newest snapshot is corrupt. The error names the file. Nothing was changed.
    Snapshot(StartCause),
    /// The directory belongs to a node with another id, and no configuration names this id. Nothing was changed.
    Foreign(String),
    /// The node has no credentials, and would be open to strangers. See [`NodeBuilder::tls`](crate::NodeBuilder::tls).
    Unprotected(String),
    /// The address cannot be bound.
    Bind {
        /// The address, as given.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// A thread, socket or poll could not be created.
    Io(io::Error),
    /// SQLite refused to start.
    Sqlite(StartCause),
    /// The data in the directory cannot be served.
    Corrupt(String),
}

/// What is wrong with a node's files or its SQLite. It displays as a message for the operator.
#[derive(Debug)]
pub struct StartCause(Fault);

/// What a [`StartCause`] hides.
#[derive(Debug)]
pub enum Fault {
    /// See [`StartError::Directory`].
    Directory(OpenError),
    /// See [`StartError::Recover`].
    Recover(RecoverError),
    /// See [`StartError::Snapshot`].
    Snapshot(SnapshotError),
    /// See [`StartError::Sqlite`].
    Sqlite(dq_vfs::Error),
}

/// The error that stopped a node, or that occurred during shutdown.
#[derive(Debug)]
pub struct StopError(String);

impl StopError {
    pub(crate) fn new(why: impl fmt::Display) -> StopError {
        StopError(why.to_string())
    }
}

impl StartError {
    #[doc(hidden)]
    pub fn directory(error: OpenError) -> StartError {
        StartError::Directory(StartCause(Fault::Directory(error)))
    }

    pub(crate) fn disk(error: DiskError) -> StartError {
        RecoverError::Disk(error).into()
    }

    pub(crate) fn snapshot(error: SnapshotError) -> StartError {
        StartError::Snapshot(StartCause(Fault::Snapshot(error)))
    }

    pub(crate) fn sqlite(error: dq_vfs::Error) -> StartError {
        StartError::Sqlite(StartCause(Fault::Sqlite(error)))
    }

    /// Returns what the [`StartCause`] hides, if there is one.
    #[doc(hidden)]
    pub fn fault(&self) -> Option<&Fault> {
        match self {
            Self::Directory(cause)
            | Self::Recover(cause)
            | Self::Snapshot(cause)
            | Self::Sqlite(cause) => Some(&cause.0),
            _ => None,
        }
    }

    /// Returns the name of the corrupt file, and the explanation.
    pub(crate) fn corruption(&mut self) -> Option<(&str, &mut String)> {
        match self {
            StartError::Recover(StartCause(Fault::Recover(RecoverError::Corrupt {
                file,
                detail,
                ..
            })))
            | StartError::Snapshot(StartCause(Fault::Snapshot(SnapshotError::Corrupt {
                file,
                detail,
            }))) => Some((file, detail)),
            _ => None,
        }
    }
}

// The log's recovery runs a callback, and converts its own errors to that callback's.
#[doc(hidden)]
impl From<RecoverError> for StartError {
    fn from(error: RecoverError) -> StartError {
        StartError::Recover(StartCause(Fault::Recover(error)))
    }
}

impl fmt::Display for StartCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Fault::Directory(error) => write!(f, "{error}"),
            Fault::Recover(error) => write!(f, "{error}"),
            Fault::Snapshot(error) => write!(f, "{error}"),
            Fault::Sqlite(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for StartCause {}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Config(text)
            | StartError::Foreign(text)
            | StartError::Unprotected(text) => write!(f, "{text}"),
            StartError::Directory(cause)
            | StartError::Recover(cause)
            | StartError::Snapshot(cause) => write!(f, "{cause}"),
            StartError::Bind { address, source } => {
                write!(f, "cannot listen on {address}: {source}")
            }
            StartError::Io(error) => write!(f, "{error}"),
            StartError::Sqlite(error) => write!(f, "SQLite: {error}"),
            StartError::Corrupt(text) => write!(f, "{text}"),
        }
    }
}

impl std::error::Error for StartError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            StartError::Bind { source, .. } | StartError::Io(source) => Some(source),
            _ => None,
        }
    }
}

impl fmt::Display for StopError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for StopError {}
