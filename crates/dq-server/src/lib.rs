//! SQLite made highly available, inside your program: three machines keep the same databases, and any one can fail.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use dq_server::Node;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // The same on each machine, but for its own address.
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
//! // Reads take place in this process, and see every acknowledged write.
//! let notes = node.reader("notes")?;
//! let texts: Vec<String> = notes.query("SELECT text FROM note", (), |row| row.get("text"))?;
//! # Ok(())
//! # }
//! ```
//!
//! | to | use |
//! |---|---|
//! | start a node, with peers and TLS | [`Node::builder`] |
//! | write, also in transactions and migrations | [`Node::pool`] |
//! | read | [`Node::reader`] |
//! | get rows again whenever they have changed | [`Reader::watch`] |
#![cfg_attr(
    feature = "tokio",
    doc = " | do all of that on tokio, as `examples/notes` in the repository does | [`Node::database`] |"
)]
//! | find out whether a failed write was carried out | [`dq_client::Error::outcome`] |
//!
//! [`dq_client`] has the types of errors, parameters and rows. For its features, such as `serde`, depend on it as well. A
//! node says what it waits for through the crate `log`, so give the program a logger.
//!
//! # Guarantees
//!
//! - A write is acknowledged when it is durable on a majority and applied on the leader.
//! - Clients see no data that could still be undone.
//! - No bytes from a socket or a file make the process panic.
//! - Every queue has a bound, in bytes or by the number of connections.
//! - A disk that fails to make data durable ends the node; only a restart trusts it again.
//!
//! # Inside
//!
//! A [`Node`] is a thread with an event loop, a log writer and a few SQL workers. It serves clients and other nodes over
//! the protocols of C dqlite.
//!
//! ```text
//!   clients, peers            ┌───────────── node (pure) ────────────┐
//!      │  bytes               │ requests ──▶ statements ──▶ apply    │
//!      ▼                      │    │             │            │      │
//!   io::event_loop ──inputs──▶│ session       exec job     dq-raft   │
//!      ▲   ▲   ▲  ◀──outputs──│ database: committed, head, batches   │
//!      │   │   └ log writer   └──────────────────────────────────────┘
//!      │   └ SQL workers                  dq-vfs: page versions
//!      └ snapshots
//! ```
//!
//! Left out: the encoding of messages and files (`dq-wire`), the log and elections (`dq-raft`), pages and SQLite
//! (`dq-vfs`).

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

// Programs of release 67be88e may name items by these paths.
#[doc(hidden)]
pub mod io;
#[doc(hidden)]
pub mod offline;
#[doc(hidden)]
pub mod reader;
#[doc(hidden)]
pub mod roles;

#[cfg(feature = "tokio")]
pub use asynchronous::{AsyncReader, Database};
/// Errors, parameters, rows and migrations.
pub use dq_client;
pub use dq_raft::ReadMode;
pub use dq_tls::{TlsConfig, TlsError};
pub use dq_vfs::{Extension, ExtensionInit, use_sqlite_exclusively};
#[doc(hidden)]
pub use handle::page_memory;
pub use handle::{BOOTSTRAP_ID, FILES_RESERVED, Node, NodeBuilder, StartError, StopError};
pub use io::dial::{Dial, PlainDialer};
pub use io::listener::{BindAddr, BoundSocket, UnixPeers};
pub use io::meter::Meter;
pub use metrics::Metrics;
pub use node::Status;
#[cfg(feature = "tokio")]
pub use reader::WatchStream;
pub use reader::{Changes, Interrupter, Reader, Watch};
pub use roles::RoleTargets;

/// The program in the crate's README.
#[cfg(all(doctest, feature = "tokio"))]
#[doc = include_str!("../README.md")]
struct Readme;
