//! The failures that stop a node.

use std::fmt;
use std::io;

use dq_raft::DiskError;

/// Why an event loop failed, or could not shut down cleanly.
#[derive(Debug)]
pub(crate) enum LoopError {
    /// Writing or closing the log failed.
    Disk(DiskError),
    /// Waiting for events failed.
    Poll(io::Error),
    /// The state machine cannot continue, for this reason.
    Replica(String),
    /// Another thread, such as cluster discovery, requires the node to stop for this reason.
    Aborted(String),
    /// A test has killed the node.
    Killed,
    /// The thread that performs TLS handshakes has exited.
    HandshakeThreadExited,
    /// The log writer thread panicked.
    LogWriterPanicked,
    /// A thread panicked while it may have owned the event loop.
    Panicked,
}

impl fmt::Display for LoopError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LoopError::Disk(error) => write!(f, "{error}"),
            LoopError::Poll(error) => write!(f, "poll: {error}"),
            LoopError::Replica(why) | LoopError::Aborted(why) => f.write_str(why),
            LoopError::Killed => f.write_str("it was killed by TemporaryCluster"),
            LoopError::HandshakeThreadExited => f.write_str("the TLS handshake thread has exited"),
            LoopError::LogWriterPanicked => f.write_str("the log writer panicked"),
            LoopError::Panicked => f.write_str("the event loop panicked"),
        }
    }
}

impl std::error::Error for LoopError {}
