//! Replicated SQLite, embedded in your application. It uses Raft, so a three-node cluster survives the loss of any
//! node.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use dq_server::Node;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // Every machine runs the same code with its own address.
//! let node = Node::builder("/var/lib/notes")
//!     .address("10.0.0.2:9000")
//!     .peers(["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"])
//!     .start()?;
//! node.wait_ready(Duration::from_secs(60))?;
//!
//! // Writes go to the leader, wherever it is.
//! let pool = node.pool("notes");
//! pool.execute("CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ())?;
//! pool.execute("INSERT INTO note (text) VALUES (?)", ("first",))?;
//!
//! // Reads run in this process and see every acknowledged write.
//! let notes = node.reader("notes")?;
//! let texts: Vec<String> = notes.query("SELECT text FROM note", (), |row| row.get("text"))?;
//! # Ok(())
//! # }
//! ```
//!
//! | to | use |
//! |---|---|
//! | start a node, with peers and TLS | [`Node::builder`] |
//! | start a node for a test | [`Node::temporary`] |
//! | write, run transactions and migrations | [`Node::pool`] |
//! | read | [`Node::reader`] |
//! | get a query's rows again whenever they change | [`Reader::watch`] |
#![cfg_attr(
    feature = "tokio",
    doc = " | do all of that on tokio, as `examples/notes` in the repository does | [`Node::database`] |"
)]
//! | find out whether a failed write took effect | [`dq_client::Error::outcome`] |
//!
//! The error, parameter and row types come from [`dq_client`]. Depend on it directly to enable its features, such as
//! `serde_json`. A node reports what it is waiting for through the `log` crate, so install a logger.
//!
//! # Guarantees
//!
//! - A write is acknowledged once it is durable on a majority and applied on the leader.
//! - Clients never see data that could still be rolled back.
//! - No input from a socket or a file makes the process panic.
//! - Every queue is bounded, either in bytes or by the number of connections.
//! - A failed sync stops the node. The disk is only trusted again after a restart.
//!
//! # Internals
//!
//! A [`Node`] consists of an event loop thread, a log writer and a few SQL workers. It speaks C dqlite's protocols to
//! clients and to other nodes.
//!
//! ```text
//!   clients, peers            ┌─────────── node (no I/O) ───────────┐
//!      │  bytes               │ request ──▶ leader ──▶ raft         │
//!      ▼                      │    │          │          │          │
//!   io::event_loop ──inputs──▶│ sessions   exec job   dq-raft       │
//!      ▲   ▲   ▲  ◀──outputs──│ databases: committed versions       │
//!      │   │   └ log writer   └─────────────────────────────────────┘
//!      │   └ SQL workers                 dq-vfs: page versions
//!      └ snapshots
//! ```
//!
//! Other crates implement the message and file formats (`dq-wire`), the log and leader election (`dq-raft`), and page
//! storage and the SQLite bindings (`dq-vfs`).

#![forbid(unsafe_code)]

#[cfg(feature = "tokio")]
mod asynchronous;
mod boot;
mod config;
mod error;
mod exec;
mod handle;
#[doc(hidden)]
pub mod internals;
mod join;
pub mod metrics;
mod node;
mod sql;
mod statement_lru;

// Hidden but public, because applications written for release 67be88e may use these paths.
#[doc(hidden)]
pub mod io;
#[doc(hidden)]
pub mod offline;
#[doc(hidden)]
pub mod reader;
#[doc(hidden)]
pub mod roles {
    pub use crate::config::RoleTargets;
}

#[cfg(feature = "tokio")]
pub use asynchronous::{AsyncReader, Database};
pub use config::RoleTargets;
/// Errors, parameters, rows and migrations.
pub use dq_client;
pub use dq_raft::ReadMode;
pub use dq_tls::{Peer, TlsConfig, TlsError};
pub use dq_vfs::{Extension, ExtensionInit, use_sqlite_exclusively};
#[doc(hidden)]
pub use handle::page_memory;
pub use handle::{BOOTSTRAP_ID, FILES_RESERVED, Node, NodeBuilder, StartError, StopError};
pub use io::net::dial::{Dial, PlainDialer};
pub use io::net::listener::{BindAddr, BoundSocket, UnixPeers};
pub use metrics::Metrics;
pub use metrics::meter::Meter;
pub use node::Status;
#[cfg(feature = "tokio")]
pub use reader::WatchStream;
pub use reader::{Changes, Interrupter, Reader, Watch};

/// Compiles the example in the crate's README.
#[cfg(all(doctest, feature = "tokio"))]
#[doc = include_str!("../README.md")]
struct Readme;
