//! The leases of `dq-server exec --single`, as far as a leader has to know them.

/// The database with the table `lease`.
pub const DATABASE: &str = ".dq-leases";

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
