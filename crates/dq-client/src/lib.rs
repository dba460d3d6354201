//! A client for clusters of dq and of C dqlite.
//!
//! dqlite is replicated SQLite: one node, the leader, runs the statements, and the others replicate
//! its transactions. This crate finds the leader, pools connections to it and follows leader changes.
//! Each error says whether the failed statement was carried out.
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
//! Parameters are given in order, by tuples, slices and [`params!`], or by name, by [`named!`]. A
//! wrong number of parameters is an error, and nothing is run. A row converts to a value, a tuple or
//! a struct ([`FromRow`]). A value that the type cannot hold is an error: an integer that a float would
//! round, or a text that contains a NUL, which can only be read as bytes. There are two exceptions with C
//! dqlite: it sends false for NULL in BOOLEAN columns, and only the part of a text before a NUL.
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
//! SQL files are embedded by [`migrations!`] or read by [`Migration::read_dir`]. Each is applied
//! once per database, in order, even if several programs start at the same time. A file may rebuild a
//! table as SQLite's documentation advises, from `PRAGMA foreign_keys = OFF` on.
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
#![cfg_attr(
    feature = "tokio",
    doc = r#"
# Asynchronous programs

[`AsyncPool`] is a pool for tasks on tokio. Dropping a future interrupts its statement.

```no_run
use dq_client::{AsyncPool, Error, MemStore};

# async fn example() -> dq_client::Result<()> {
let db = AsyncPool::connect(MemStore::new(["10.0.0.1:9000"]), "app.db").await?;
let count = db.transaction(async |tx| {
    tx.execute("INSERT INTO note (text) VALUES (?)", ("new",)).await?;
    let count: i64 = tx.query_one("SELECT count(*) FROM note", ()).await?;
    Ok::<_, Error>(count)
});
println!("{} notes", count.await?);
# Ok(())
# }
```
"#
)]
//!
//! # Features
//!
//! All features are off by default.
//!
//! | feature | |
//! |---|---|
//! | `tokio` | `AsyncPool`, for asynchronous programs |
//! | `serde` | `from_row!`: rows as structs that implement `Deserialize` |
//! | `chrono`, `time` | dates and times of these crates, stored as text that SQLite's functions read |
//! | `uuid` | `Uuid`, stored as 16 bytes |
//! | `serde_json` | `serde_json::Value`, stored as text |
//!
//! # Layers
//!
//! ```text
//!   AsyncPool          the pool for asynchronous tasks; asynchronous/
//!   Pool, Cluster      retry; pool.rs, cluster.rs
//!   Session            one database on one connection: Transaction, Statement, Rows
//!   leader search      leader.rs, over a NodeStore; leader/watchdog.rs notices a failover
//!   connection         blocking stream, time limits; conn.rs, address.rs
//!   protocol           bytes in, responses out, no I/O; protocol.rs, on dq-wire
//! ```
//!
//! # Guarantees
//!
//! - `Ok` means that a write is committed, or part of the open transaction. Of an error,
//!   [`Error::outcome`] says what became of the write: [`Outcome::NotDone`] if it has no effect and never
//!   will have, [`Outcome::Done`] if only its result cannot be used, otherwise [`Outcome::Unknown`].
//! - A statement whose outcome is unknown is not run again unless the caller allows it. go-dqlite retries
//!   it through `database/sql`, and may apply a write twice.
//! - A transaction ends with its guard, and a connection with an open transaction never goes back to
//!   the pool. If SQLite rolls a transaction back because of an error, no later statement of it is run.
//! - Every wait has a time limit by default. A request to a leader that has gone silent ends before that limit, as soon
//!   as another node has taken over; a request that is merely slow does not.
//! - Data from a server never causes a panic, and memory use is bounded by the data received.

#![forbid(unsafe_code)]

mod address;
#[cfg(feature = "tokio")]
mod asynchronous;
mod cluster;
mod config;
mod conn;
#[cfg(feature = "serde")]
mod deserialize;
mod error;
mod leader;
mod migrate;
mod params;
#[doc(hidden)]
pub mod pipe;
mod pool;
pub mod protocol;
mod reports;
mod retry;
mod row;
mod rows;
mod session;
#[doc(hidden)]
pub mod signals;
mod sql;
mod statement;
mod store;
mod stream;
mod transaction;
mod value;

use std::sync::{Mutex, MutexGuard, PoisonError};

#[doc(hidden)]
pub use address::{connect_tcp, endpoints};
#[cfg(feature = "tokio")]
#[doc(hidden)]
pub use asynchronous::batch;
#[cfg(feature = "tokio")]
pub use asynchronous::{AsyncConnection, AsyncPool, AsyncTransaction};
pub use cluster::Cluster;
pub use config::Config;
#[cfg(feature = "serde")]
pub use deserialize::column;
pub use dq_tls::{TlsConfig, TlsError};
pub use dq_wire::{HostReport, MemberReport, NodeReport, RequestReport, Role};
pub use error::{Error, ErrorKind, Outcome, Result};
pub use leader::Leader;
pub use migrate::{MigrateError, Migration};
pub use params::{Bindings, Named, Params};
pub use pool::{Connection, Pool};
pub use reports::{ActiveStatement, Database, DatabaseFile, Metadata, NodeStatus};
pub use retry::RetryPolicy;
pub use row::{ColumnIndex, FromRow, Row};
#[doc(hidden)]
pub use rows::local;
pub use rows::{Column, Rows};
pub use session::{Done, InterruptHandle, Session};
pub use statement::Statement;
pub use store::{FileStore, MemStore, Member, NodeStore, YamlStore};
pub use transaction::{Transaction, TxMode};
#[expect(deprecated, reason = "for programs written for earlier releases")]
pub use value::FromValueError;
pub use value::{ConversionError, FromValue, Parameter, ToValue, Value, ValueRef};

/// Locks a mutex of this crate. Each change under one is a single step, so a panic leaves the data consistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The program in the crate's README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
