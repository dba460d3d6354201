//! Jepsen-style fault injection with real processes. Clusters of dq, C dqlite or both run under load, each node in its
//! own network namespace. Meanwhile nodes are killed and suspended, the network partitions, delays and drops packets, a
//! disk fills up, and C dqlite and dq nodes replace each other in place.
//!
//! ```text
//!   dq-client, HTTP, the `dqlite` shell, libdq_sqlite.so       (one namespace)
//!        │  every request and result ──> history (JSON lines) ──> linearize, in Go
//!        │
//!     network  a thread that carries packets between the namespaces, or not
//!      ╱  │  ╲
//!   node node node                            (a namespace each; one on a small file system)
//!        ▲
//!   plan (seed) ── kill -9, SIGSTOP, cuts in both directions or one, delay, loss, disk full
//! ```
//!
//! The invariants checked:
//! - The history of each register and each set element is linearizable.
//! - Acknowledged writes are present at the end, and rejected writes are not.
//! - Every read sees the same total balance in the bank, and each transfer is counted exactly once.
//! - After the faults, the cluster accepts writes, and all nodes have identical pages that pass SQLite's integrity
//!   check.
//! - No dq process has crashed.
//! - In a cluster without C dqlite, writes never stall for much longer than an election while a majority is connected.
//!
//! C dqlite is allowed to serve stale reads; see `load`.
//!
//! A seed fixes the schedule of faults and requests, but runs are not deterministic, since they depend on OS
//! scheduling. The simulator is deterministic; these tests cover the parts that it leaves out.

pub mod checked;
pub mod content;
pub mod history;
mod http;
mod load;
pub mod namespace;
pub mod network;
mod observations;
mod pauses;
pub mod plan;
mod run;
mod shell;
mod sqlite_api;
mod testbed;
pub mod writers;

pub use run::possible;
pub use testbed::{CUT, Testbed, connect, short_timeouts};
