//! The answers of nodes to the questions of a [`Cluster`].

use std::time::Duration;

use dq_wire::NodeReport;

#[cfg(doc)]
use crate::Cluster;

/// The settings that a node reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Nodes with the same failure domain are likely to fail together.
    pub failure_domain: u64,
    /// Nodes with a lower weight are preferred as voters and standbys.
    pub weight: u64,
}

/// A file of a dumped database: the database itself, or its WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseFile {
    /// Name of the file; the WAL's ends in `-wal`. Not safe to use as a path.
    pub name: String,
    /// Contents of the file.
    pub data: Vec<u8>,
}

/// A database of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Database {
    /// Name of the database.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
}

/// The status of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct NodeStatus {
    /// Release of the server.
    pub version: String,
    /// Index of the last entry in the raft log.
    pub last_index: u64,
    /// Size of all databases in bytes.
    pub database_bytes: u64,
    /// URL where the server's program serves HTTP, if it does.
    pub http_url: Option<String>,
    /// Trouble with the disk of its log: "full", or "does not answer". `None` if there is none, or the server does not
    /// say.
    pub disk: Option<String>,
    /// A random number that each start of the server draws.
    pub process: Option<u64>,
    /// Ids of the members that this node, as the leader, does not hear from.
    pub silent: Vec<u64>,
    /// The node has lost its log, and gives no vote before a leader has sent it again.
    pub has_no_vote: bool,
    /// The node's report about itself; empty from an earlier release.
    pub report: NodeReport,
}

/// A client's connection to a node with a statement that runs or waits, or with an open transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ActiveStatement {
    /// Id of the connection, for [`Cluster::end_statement_at`].
    pub id: u64,
    /// Address of the client.
    pub client: String,
    /// Name of the database.
    pub database: String,
    /// State in words, such as "runs".
    pub state: String,
    /// Time since the client's last request.
    pub age: Duration,
    /// The first 1,000 bytes of the statement's text. `None` if only a transaction is open.
    pub sql: Option<String>,
}
