//! A directory whose changes are replicated in order. The crate is empty except on Linux.
//!
//! The program works on a local copy, and each operation marks what it has changed. The marked values are copied
//! between two operations and stored in one transaction, so the cluster always holds a state that the directory really
//! had. A call that promises durability is a *barrier*: it returns once the cluster has everything before it.
//!
//! ```text
//!   Holder:   filesystem ─▶ queue ─▶ files ─▶ marks ─▶ batch ─▶ store ─▶ the volume's database
//!                                      ▼                                        │
//!                                   replica (tree and contents)                 ▼
//!   Standby, export:                replica ◀────────────────── follower ◀─ snapshot
//! ```
//!
//! `proto-spec/volume.md` describes the database. The lease that chooses the holder is up to the caller.

#![cfg(target_os = "linux")]

mod batch;
mod change;
mod contents;
mod directory;
mod error;
mod export;
mod files;
mod filesystem;
mod follower;
mod holder;
mod import;
mod marks;
mod metrics;
mod mount;
mod namespace;
mod queue;
mod seal;
mod sender;
mod snapshot;
mod sqlite;
mod standby;
mod store;
#[cfg(test)]
mod tests;
mod tree;
mod vacuum;

pub use error::{Error, Result};
pub use export::export;
pub use holder::Holder;
pub use metrics::Metrics;
pub use mount::Mount;
pub use snapshot::{Snapshot, usage};
pub use standby::{Options, Standby};
pub use tree::Usage;

/// The size of the pieces in which contents are stored.
const BLOCK: u64 = 16 << 10;

/// Returns a number that no other process will choose, and that SQLite can store.
fn unique() -> u64 {
    dq_os::random() >> 1
}
