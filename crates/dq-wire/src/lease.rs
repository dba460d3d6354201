//! The leases of `dq-server exec --single`, `Node::single` and `dq_sqlite::lock`, as far as a leader has to know them.

use crate::codec::{DecodeError, Reader, put_blob};

/// The database with the table `lease`, and the others of the [catalog](crate::catalog).
pub const DATABASE: &str = ".dq-leases";

/// The most fences of one commit. The leader checks them on its event loop.
pub const FENCES_MAX: usize = 256;

/// The environment variables in which `exec --preload` passes a [`Fence`] to the extension: its lease and its holder.
pub const VARIABLES: [&str; 2] = ["DQ_EXEC_LEASE", "DQ_EXEC_HOLDER"];

/// The environment variable in which `exec --preload` passes the identity and members of its cluster to the extension.
pub const CLUSTER_VARIABLE: &str = "DQ_EXEC_CLUSTER";

/// The condition of a commit: the leader refuses it if the lease has another holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    /// The name of the lease.
    pub lease: Vec<u8>,
    /// The instance that commits.
    pub holder: Vec<u8>,
}

impl Fence {
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Fence, DecodeError> {
        let (lease, holder) = (reader.blob()?.to_vec(), reader.blob()?.to_vec());
        Ok(Fence { lease, holder })
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_blob(out, &self.lease);
        put_blob(out, &self.holder);
    }
}
