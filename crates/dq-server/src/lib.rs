//! Replicated SQLite, embedded in your application. It uses Raft, so a three-node cluster survives the loss of any
//! node.
//!
//! This program runs a single node. It needs the `tokio` [feature](#features).
//!
#![cfg_attr(feature = "tokio", doc = "```no_run")]
#![cfg_attr(not(feature = "tokio"), doc = "```ignore")]
//! use dq_server::Node;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let node = Node::builder("/tmp/dq-notes").address("127.0.0.1:9100").start_async().await?;
//!     node.ready().await?;
//!
//!     let db = node.database("notes")?;
//!     db.execute("CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ()).await?;
//!     db.execute("INSERT INTO note (text) VALUES (?)", ("hello",)).await?;
//!
//!     let notes: Vec<(i64, String)> = db.read().query("SELECT id, text FROM note", ()).await?;
//!     println!("{notes:?}"); // [(1, "hello")]
//!
//!     node.stop_async().await?;
//!     Ok(())
//! }
//! ```
//!
//! Add [`peers`](NodeBuilder::peers) to the builder and run it on three machines, and you have a cluster. Writes go to
//! the leader, wherever it is. Reads run in this process, and see every acknowledged write. A node reports what it is
//! waiting for through the `log` crate, so install a logger.
//!
//! # Batches and structs
//!
//! A [`Batch`](dq_client::Batch) is a transaction that goes to the leader in one request. To read rows into a struct,
//! derive [`FromRow`](trait@dq_client::FromRow). Both come from the re-exported [`dq_client`], as do errors and parameters.
//!
#![cfg_attr(feature = "tokio", doc = "```")]
#![cfg_attr(not(feature = "tokio"), doc = "```ignore")]
//! // The derive needs `dq_client` itself in scope.
//! use dq_server::dq_client::{self, Batch, FromRow};
//!
//! #[derive(FromRow)]
//! struct Note {
//!     id: i64,
//!     text: String,
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let node = dq_server::Node::temporary()?;
//! # let db = node.database("notes")?;
//! # db.execute("CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT)", ()).await?;
//! let mut batch = Batch::new();
//! batch.execute("DELETE FROM note", ());
//! batch.execute("INSERT INTO note (text) VALUES (?)", ("a fresh start",));
//! db.batch(batch).await?;
//!
//! let note: Note = db.read().query_one("SELECT id, text FROM note", ()).await?;
//! assert_eq!((note.id, note.text.as_str()), (1, "a fresh start"));
//! # Ok(())
//! # }
//! ```
//!
//! # Without tokio
//!
//! The node runs on its own threads and needs no async runtime. Leave out the `tokio` feature, start the node with `start`, and
//! use the blocking `Pool` and `Reader`. They also have batches, transactions, migrations, read levels and watches.
//!
//! ```rust
//! use std::time::Duration;
//!
//! use dq_server::Node;
//! use dq_server::dq_client::Result;
//!
//! fn count_visit(node: &Node) -> Result<i64> {
//!     node.wait_ready(Duration::from_secs(60))?;
//!     // In a service, create the pool and the reader once and keep them.
//!     let (pool, reader) = (node.pool("visits"), node.reader("visits")?);
//!     pool.execute("CREATE TABLE IF NOT EXISTS visit (time TEXT)", ())?;
//!     pool.execute("INSERT INTO visit VALUES (datetime('now'))", ())?;
//!     reader.query_one("SELECT count(*) FROM visit", ())
//! }
//! ```
//!
//! # Tests with a paused clock
//!
//! The async API works under `#[tokio::test(start_paused = true)]`. Nodes and dq's timeouts run on real time, and so does SQL's `date('now')`.
//! While a task waits for a call, the paused clock stands still, or follows real time if the call takes more than a second. It jumps to your
//! next timer as usual once no call is in progress. This does not cover sqlx, whose pool has timers of its own.
//!
//! If another task is already waiting on a watch, the clock can jump before that node has applied your write. So call `catch_up_async` on the watching node after the write.
//!
//! # Deployment
//!
//! Take the addresses from your configuration, and answer a readiness probe within a timeout:
//!
//! ```rust
//! use std::error::Error;
//! use std::path::Path;
//! use std::time::Duration;
//!
//! use dq_server::{BindAddr, Node};
//!
//! async fn start(dir: &Path, address: &str, bind: &str, peers: &str) -> Result<Node, Box<dyn Error>> {
//!     let builder = Node::builder(dir).address(address).bind(BindAddr::parse(bind)?);
//!     Ok(builder.peers(peers.split(',')).start_async().await?)
//! }
//!
//! async fn is_ready(node: &Node) -> bool {
//!     matches!(tokio::time::timeout(Duration::from_secs(1), node.ready()).await, Ok(Ok(())))
//! }
//! ```
//!
//! # Sharing SQLite
//!
//! Cargo links a single copy of SQLite, so the node shares it with rusqlite, sqlx or Diesel in the same program. dq accepts `libsqlite3-sys` 0.30.1 to 0.41.
//! Start the node before you open a connection of your own. Otherwise it cannot limit the memory of running statements.
//!
//! # What a node asks of its process
//!
//! - **Threads.** A node has about eight threads of its own, and starts more for long statements, reads, dialling and snapshots. Each reserves
//!   8 MiB of address space for its stack. They end with the node, some of them up to a second later.
//! - **tokio.** The async API needs a runtime with timers and I/O enabled. It borrows the blocking pool to connect, to send more than 16 KiB,
//!   to receive a large result or an error, and for `migrate` and `call`. A statement, batch or `BEGIN` that waits for the write lock holds no
//!   thread, except a batch under a leader that runs C dqlite.
//! - **Descriptors.** If your service uses up the process's file descriptors, the node's writes stall. Raise the limit, as with systemd's
//!   `LimitNOFILE`, and cap your connections below it. Allow 64 for the node, and five for each busy database. A stopped node keeps none. But
//!   once pages have spilled from memory, their file and the thread that watches it stay, since all nodes of the process share them.
//! - **Signals.** Once the node maps a file, it keeps a handler for `SIGBUS` in front of yours, and passes on the faults outside its own files. It handles
//!   no other signal, and raises no `SIGPIPE`. Its threads inherit the signal mask of the thread that starts it, which must not block `SIGBUS`.
//! - **System calls.** systemd's `SystemCallFilter=@system-service` covers them all. If you also deny `@resources`, add the line
//!   `SystemCallFilter=setpriority` after that one. The node lowers the priority of slow statements, so without the line, **systemd kills the
//!   service under load**, long after its start. `ProcSubset=pid` works. Without a secret, a node on loopback needs `AF_NETLINK`, to ask the kernel who connects.
//! - **`fork`.** Daemonise before you start the node. A child has none of its threads, so calls that need them fail with `ErrorKind::Closed`.
//!   Dropping the node there leaves it running in the parent. Starting other programs is safe, and so is changing the working directory.
//! - **The logger** runs on the node's threads, including its event loop, so it must not block for long or panic. **It must not call the database**,
//!   which would wait for that very thread: send the records through a channel to a task that stores them. A panic ends the node, and `eprintln!` panics on a broken pipe.
//!
//! # Where to look
//!
//! | To | Use |
//! |---|---|
//! | Start a node, with peers and TLS | [`NodeBuilder`] |
//! | Start a node for a test | [`Node::temporary`] |
//! | Test what happens when the leader is lost or cut off | [`TemporaryCluster`] |
//! | Write, read, migrate the schema, and watch a query | [`Database`] |
//! | Do the same without tokio | [`Node::pool`] and [`Node::reader`] |
//! | Run a job on exactly one instance | `Node::single` |
//! | List and delete databases | [`Node::databases`] and [`Node::delete_database`] |
//! | Add SQL functions | [`NodeBuilder::extension`] |
//! | Save memory and locking, if nothing else in the program uses SQLite | [`use_sqlite_exclusively`], before the node starts |
//! | Answer health checks | `Node::ready` or [`Node::wait_ready`] for readiness, and [`Node::is_finished`] for liveness |
//! | Grow from one node to three | [`NodeBuilder::peers`] |
//! | List or remove members | The commands `dq-server status` and `dq-server member`, or the blocking [`Cluster`](dq_client::Cluster) from `node.pool(name).cluster()` |
//! | Find out whether a failed write took effect | [`dq_client::Error::outcome`] |
//!
//! The repository has a guide that goes as far as deployment, `docs/EMBEDDING.md`, and a complete web service,
//! `examples/notes`.
//!
//! # Features
//!
//! | Feature | Adds |
//! |---|---|
//! | `bundled-sqlite` (default) | SQLite, compiled in. Without it, the system library is linked. |
//! | `tokio` | [`Database`] and the rest of the async API |
//! | `serde_json` | `dq_client::Json<T>`, for JSON columns |
//! | `chrono`, `serde`, `time`, `uuid` | The conversions of the [client's features](dq_client#features) with these names |
//!
//! `test-util` is for dq's own tests.
//!
#![cfg_attr(not(feature = "tokio"), doc = "[`Database`]: #features")]
//!
//! # Guarantees
//!
//! - A write is acknowledged once it is durable on a majority and applied on the leader.
//! - Clients never see data that could still be rolled back. The exception is a count of rows or a row id with
//!   [`NodeBuilder::early_results`], which is off by default.
//! - No input from a socket or a file makes the process panic.
//! - Every queue is bounded, either in bytes or by the number of connections.
//! - A failed sync stops the node. The disk is only trusted again after a restart.

#![forbid(unsafe_code)]

// A `Node` consists of an event loop thread, a log writer and a few SQL workers. It speaks C dqlite's protocols to
// clients and to other nodes.
//
//   clients, peers            ┌─────────── node (no I/O) ───────────┐
//      │  bytes               │ request ──▶ leader ──▶ raft         │
//      ▼                      │    │          │          │          │
//   io::event_loop ──inputs──▶│ sessions   exec job   dq-raft       │
//      ▲   ▲   ▲  ◀──outputs──│ databases: committed versions       │
//      │   │   └ log writer   └─────────────────────────────────────┘
//      │   └ SQL workers                 dq-vfs: page versions
//      └ snapshots
//
// Other crates implement the message and file formats (`dq-wire`), the log and leader election (`dq-raft`), and page
// storage and the SQLite bindings (`dq-vfs`).

#[cfg(feature = "tokio")]
mod asynchronous;
mod boot;
mod config;
mod error;
mod exec;
mod freshness;
mod handle;
mod in_flight;
#[doc(hidden)]
pub mod internals;
mod io;
mod join;
mod metrics;
#[warn(clippy::disallowed_methods, clippy::disallowed_types)]
mod node;
mod offline;
mod options;
mod reader;
mod repair;
#[cfg(feature = "tokio")]
mod single;
mod sql;
mod statement_lru;
mod transaction;

#[cfg(feature = "tokio")]
pub use asynchronous::{AsyncReader, Database};
pub use config::RoleTargets;
/// Errors, parameters, rows and migrations.
pub use dq_client;
pub use dq_raft::ReadMode;
pub use dq_tls::{TlsConfig, TlsError};
pub use dq_vfs::{Extension, ExtensionInit, use_sqlite_exclusively};
pub use handle::{Node, NodeBuilder, StartCause, StartError, StopError, TemporaryCluster};
pub use io::net::listener::BindAddr;
pub use metrics::Metrics;
pub use node::Status;
pub use reader::{Changes, Interrupter, Reader, Watch};
#[cfg(feature = "tokio")]
pub use reader::{RowStream, WatchStream};
#[cfg(feature = "tokio")]
pub use single::Lease;

/// Compiles the example in the crate's README.
#[cfg(all(doctest, feature = "tokio"))]
#[doc = include_str!("../README.md")]
struct Readme;
