//! Errors from starting and stopping a node.

use std::fmt;
use std::io;

/// An error from starting a node.
#[derive(Debug)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is out of range.
    Config(String),
    /// The data directory is missing, locked or not usable.
    Directory(dq_raft::OpenError),
    /// The log or its metadata is corrupt. The error names the file. Nothing was changed.
    Recover(dq_raft::RecoverError),
    /// The newest snapshot is corrupt. The error names the file. Nothing was changed.
    Snapshot(dq_raft::SnapshotError),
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
    Sqlite(dq_vfs::Error),
    /// The data in the directory cannot be served.
    Corrupt(String),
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
    pub(crate) fn disk(error: dq_raft::DiskError) -> StartError {
        StartError::Recover(dq_raft::RecoverError::Disk(error))
    }
}

impl From<dq_raft::RecoverError> for StartError {
    fn from(error: dq_raft::RecoverError) -> StartError {
        StartError::Recover(error)
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Config(text) | StartError::Foreign(text) => write!(f, "{text}"),
            StartError::Unprotected(why) => write!(
                f,
                "{why}: create a secret with `dq-server secret FILE`, and give it to every instance as DQ_SECRET_FILE \
                 (NodeBuilder::tls), or accept the risk with DQ_INSECURE=true (NodeBuilder::insecure)"
            ),
            StartError::Directory(error) => write!(f, "{error}"),
            StartError::Recover(error) => write!(f, "{error}"),
            StartError::Snapshot(error) => write!(f, "{error}"),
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
