//! A throwaway node for an application's tests.

use std::net::Ipv4Addr;

use dq_os::lock;
use tempfile::TempDir;

use super::{Node, NodeBuilder, StartError};
use crate::io::net::listener::{BindAddr, BoundSocket};

/// The size of a temporary node's log segments, of which it preallocates three. Many tests may share a small `TMPDIR`.
const SEGMENT_BYTES: u64 = 1 << 20;

impl Node {
    /// Starts a single-node cluster for a test, in a new temporary directory and on a free loopback port. The node is
    /// ready when this returns, and its directory is removed when it is stopped or dropped. To test a failover, use a
    /// [`TemporaryCluster`](crate::TemporaryCluster).
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = dq_server::Node::temporary()?;
    /// node.pool("notes").execute("CREATE TABLE note (text TEXT)", ())?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn temporary() -> Result<Node, StartError> {
        let (dir, socket) = (directory()?, any_port()?);
        let address = socket.local_addr().to_string();
        // Node 1 bootstraps without looking for peers.
        let builder = Node::builder(dir.path()).id(1).address(address);
        let node = builder.temporary().start_on(socket)?;
        *lock(&node.0.temporary_dir) = Some(dir);
        Ok(node)
    }

    /// Returns whether this is a temporary node, or a member of a temporary cluster.
    #[doc(hidden)]
    pub fn is_temporary(&self) -> bool {
        self.0.is_temporary
    }
}

impl NodeBuilder {
    pub(super) fn temporary(mut self) -> NodeBuilder {
        self.log_layout.segment_size = SEGMENT_BYTES;
        self.is_temporary = true;
        self
    }
}

/// Creates a directory that is removed when it is dropped.
pub(super) fn directory() -> Result<TempDir, StartError> {
    TempDir::with_prefix("dq-").map_err(StartError::Io)
}

/// Binds a free loopback port.
pub(super) fn any_port() -> Result<BoundSocket, StartError> {
    let any = BindAddr::Tcp((Ipv4Addr::LOCALHOST, 0).into());
    BoundSocket::bind(&any).map_err(StartError::Io)
}
