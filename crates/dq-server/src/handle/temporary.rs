//! A throwaway node for an application's tests.

use std::net::Ipv4Addr;

use super::{Node, StartError};
use crate::io::net::listener::{BindAddr, BoundSocket};
use crate::io::sys::threads::lock;

impl Node {
    /// Starts a single-node cluster for a test, in a new temporary directory and on a free loopback port. The node is
    /// ready when this returns, and its directory is removed when it is stopped or dropped.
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
        let dir = tempfile::TempDir::with_prefix("dq-").map_err(StartError::Io)?;
        let any_port = BindAddr::Tcp((Ipv4Addr::LOCALHOST, 0).into());
        let socket = BoundSocket::bind(&any_port).map_err(StartError::Io)?;
        let address = socket.local_addr().to_string();
        // Node 1 bootstraps without looking for peers.
        let builder = Node::builder(dir.path()).id(1).address(address);
        let node = builder.start_on(socket)?;
        *lock(&node.0.temporary_dir) = Some(dir);
        Ok(node)
    }
}
