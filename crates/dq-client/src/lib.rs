//! A client for dq and C dqlite clusters.
//!
//! dq is replicated SQLite: the leader executes statements, and Raft replicates its transactions to the other nodes.
//! This crate discovers the leader, pools connections to it, and fails over when leadership changes. Every error tells
//! you whether the failed statement took effect, so you know when it is safe to retry.
//!
//! This program needs the `tokio` [feature](#features):
//!
#![cfg_attr(feature = "tokio", doc = "```no_run")]
#![cfg_attr(not(feature = "tokio"), doc = "```ignore")]
//! use dq_client::{AsyncPool, Batch, FromRow, MemStore};
//!
//! #[derive(Debug, FromRow)]
//! struct Note {
//!     id: i64,
//!     text: String,
//! }
//!
//! #[tokio::main]
//! async fn main() -> dq_client::Result<()> {
//!     let store = MemStore::new(["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"]);
//!     let db = AsyncPool::connect(store, "notes").await?;
//!     db.execute("CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ()).await?;
//!
//!     // A batch is a transaction that goes to the leader in one request.
//!     let mut batch = Batch::new();
//!     batch.execute("INSERT INTO note (text) VALUES (?)", ("hello",));
//!     batch.execute("INSERT INTO note (text) VALUES (?)", ("world",));
//!     db.batch(batch).await?;
//!
//!     let notes: Vec<Note> = db.query("SELECT id, text FROM note", ()).await?;
//!     println!("{notes:?}");
//!     Ok(())
//! }
//! ```
//!
//! Start with [`AsyncPool`] to run SQL, [`Batch`] for transactions, [`Config`] for timeouts and TLS, and [`Cluster`] to
//! manage membership. To run a node inside your program, use the `dq-server` crate, which re-exports this one.
//!
#![cfg_attr(not(feature = "tokio"), doc = "[`AsyncPool`]: #features")]
//!
//! # Without tokio
//!
//! [`Pool`] is the blocking equivalent, and needs no feature.
//!
//! ```no_run
//! use dq_client::{MemStore, Pool, RetryPolicy, params};
//!
//! # fn main() -> dq_client::Result<()> {
//! let store = MemStore::new(["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"]);
//! let pool = Pool::connect(store, "app.db")?;
//!
//! pool.execute("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, name TEXT)", ())?;
//! let done = pool.execute("INSERT INTO t (name) VALUES (?)", ("first",))?;
//! assert_eq!(done.rows_affected, 1);
//!
//! let names: Vec<String> = pool.query("SELECT name FROM t", (), |row| row.get("name"))?;
//!
//! pool.transaction(RetryPolicy::default(), |tx| {
//!     let count: i64 = tx.query_one("SELECT count(*) FROM t", ())?;
//!     tx.execute("INSERT INTO t VALUES (?, ?)", params![count, "next"])?;
//!     Ok(())
//! })?;
//! # Ok(())
//! # }
//! ```
//!
//! # Parameters and rows
//!
//! Pass positional parameters as a tuple, a slice or [`params!`], and named parameters with [`named!`]. If the number
//! of parameters is wrong, the call fails without executing anything.
//!
//! A row converts to a single value, a tuple or a struct that derives [`FromRow`]. A value that does not fit the requested
//! type is an error: for example, an integer that a float would round, or text containing a NUL, which can only be read
//! as bytes. C dqlite loses information before the client can check it in two cases: before 1.18.8 it sends false for NULL
//! in BOOLEAN columns, and it truncates text at the first NUL.
//!
//! ```no_run
//! use dq_client::{FromRow, Pool, named};
//!
//! # fn example(pool: Pool) -> dq_client::Result<()> {
//! let (id, text) = (7, "new");
//! pool.execute("INSERT INTO note (id, text) VALUES (:id, :text)", named! { id, text })?;
//! let text: Option<String> = pool.query_one("SELECT text FROM note WHERE id = ?", (id,))?;
//! let found: Option<(i64, String)> = pool.query_optional("SELECT * FROM note LIMIT 1", ())?;
//! let all: Vec<(i64, String)> = pool.query("SELECT * FROM note", (), FromRow::from_row)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Migrations
//!
//! Embed SQL files with [`migrations!`], or load them at run time with [`Migration::read_dir`]. Migrations are applied
//! in order and exactly once per database, even if several processes start at the same time. A migration can rebuild a
//! table with the procedure from SQLite's documentation, including its initial `PRAGMA foreign_keys = OFF`.
//!
//! ```no_run
//! use dq_client::migrations;
//!
//! # fn example(pool: dq_client::Pool) -> Result<(), dq_client::MigrateError> {
//! let count = pool.migrate(&migrations!("tests/migrations": "0001_note", "0002_tag"))?;
//! println!("{count} migrations applied");
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//!
//! All features are off by default. `#[derive(FromRow)]` needs none.
//!
//! | Feature | Adds |
//! |---|---|
//! | `tokio` | `AsyncPool`, the async API |
//! | `serde` | `Row::deserialize`, which converts rows to types that implement `Deserialize` |
//! | `chrono`, `time` | these crates' date and time types, stored as text that SQLite's date functions understand |
//! | `uuid` | `Uuid`, stored as a 16-byte blob |
//! | `serde_json` | `Json<T>` and `serde_json::Value`, stored as text |
//!
//! # Guarantees
//!
//! - `Ok` means that a write is committed, or is part of the open transaction. After an error, [`Error::outcome`] tells
//!   you what happened to the write: [`Outcome::NotDone`] if it did not and never will take effect, [`Outcome::Done`]
//!   if it took effect but its result is unusable, and [`Outcome::Unknown`] otherwise.
//! - A statement, batch or commit that loses its leader or connection asks the next leader whether it has committed. If
//!   so, it returns its result, and otherwise the pools retry it. Both leaders must run dq.
//! - A write with an unknown outcome is never retried unless you declare it idempotent. (go-dqlite retries it through
//!   `database/sql`, and can apply it twice.)
//! - Dropping a transaction rolls it back, and a connection with an open transaction is never returned to the pool. If
//!   an error makes SQLite roll back a transaction, its remaining statements are rejected instead of running in
//!   autocommit mode.
//! - Every wait has a timeout by default. A request to an unresponsive leader fails earlier, as soon as another node
//!   has taken over. A request that is merely slow is left to run.
//! - Data from a server never causes a panic, and memory use is bounded by the amount of data received.

#![deny(unsafe_code)]

// The layers of this crate:
//
//   AsyncPool          async interface to the pool; asynchronous/
//   Pool, Cluster      pooling, retries, membership; pool.rs, cluster.rs
//   Session            one database on one connection: Transaction, Statement, Rows
//   leader discovery   leader.rs, over roster.rs; leader/watchdog.rs detects a failover
//   connection         blocking stream with timeouts; conn.rs, address.rs; conn/relay.rs serves the proxy
//   protocol           sans-I/O state machine; protocol.rs, on dq-wire

mod address;
#[cfg(feature = "tokio")]
mod asynchronous;
mod cluster;
mod config;
mod conn;
mod descriptor;
#[cfg(feature = "serde")]
mod deserialize;
mod error;
mod gate;
#[doc(hidden)]
pub mod internals;
mod leader;
mod lease;
mod lxd;
mod migrate;
mod names;
mod obstacle;
mod pages;
mod params;
mod pipe;
mod pool;
mod progress;
mod protocol;
mod reports;
mod retry;
mod roster;
mod row;
mod rows;
mod session;
mod sql;
mod statement;
mod store;
mod stream;
mod transaction;
mod value;

#[cfg(feature = "tokio")]
pub use asynchronous::{AsyncConnection, AsyncPool, AsyncTransaction};
pub use cluster::Cluster;
pub use config::Config;
#[cfg(feature = "serde")]
pub use deserialize::column;
pub use dq_derive::FromRow;
pub use dq_tls::{TlsConfig, TlsError};
pub use dq_wire::Role;
pub use dq_wire::rights::{Right, Rights};
pub use error::{Constraint, Error, ErrorKind, Outcome, Result};
pub use leader::Leader;
pub use migrate::{MigrateError, Migration};
pub use params::{Bindings, Named, Params};
pub use pool::{Connection, Pool};
pub use reports::DatabaseInfo;
pub use retry::RetryPolicy;
pub use row::{ColumnIndex, FromRow, Row};
pub use rows::{Column, Rows};
pub use session::{Done, InterruptHandle, Session};
pub use statement::Statement;
pub use store::{MemStore, Member, NodeStore};
pub use transaction::batch::{Batch, BatchResults, Step};
pub use transaction::{Transaction, TxMode};
#[cfg(feature = "serde_json")]
pub use value::json::Json;
pub use value::{ConversionError, FromValue, Parameter, ToValue, Value, ValueRef};

/// Compiles the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
