//! The types returned by [`Cluster`] queries.

use std::time::Duration;

use dq_wire::NodeReport;

#[cfg(doc)]
use crate::Cluster;

/// A node's settings for automatic role assignment.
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
pub struct DatabaseInfo {
    /// Name of the database.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
}

/// The status of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The server's version.
    pub version: String,
    /// Index of the last entry in the Raft log.
    pub last_index: u64,
    /// Size of all databases in bytes.
    pub database_bytes: u64,
    /// The URL of the node's HTTP server, if it has one.
    pub http_url: Option<String>,
    /// A problem with the disk that holds the log: "full" or "does not answer". `None` if the disk is healthy or the
    /// server does not report this.
    pub disk: Option<String>,
    /// A random number chosen at startup, which changes when the server restarts.
    pub process: Option<u64>,
    /// If this node is the leader, the IDs of the members that are not responding to it.
    pub silent: Vec<u64>,
    /// The node has lost its log, and will not vote until it has caught up from a leader.
    pub has_no_vote: bool,
    /// The ID of the connection that has asked, as in [`ActiveStatement::id`].
    pub connection: Option<u64>,
    /// The node's detailed report. Empty if it cannot be decoded.
    pub report: NodeReport,
}

/// An entry in a node's log of slow statements.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SlowStatement {
    /// Time since it ended.
    pub age: Duration,
    /// How long it took, or had taken when its client left.
    pub duration: Duration,
    /// Name of the database.
    pub database: String,
    /// The first 1,000 bytes of the SQL.
    pub sql: String,
}

/// A client connection that has a running or waiting statement, or an open transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ActiveStatement {
    /// The connection's ID, for use with [`Cluster::end_statement_at`].
    pub id: u64,
    /// Address of the client.
    pub client: String,
    /// Name of the database.
    pub database: String,
    /// A human-readable state, such as "runs".
    pub state: String,
    /// Time since the transaction or the single statement began.
    pub age: Duration,
    /// The first 1,000 bytes of the SQL, or `None` if the connection is idle in a transaction.
    pub sql: Option<String>,
    /// The flags with which a page session was opened, or 0.
    #[doc(hidden)]
    pub flags: u64,
}
