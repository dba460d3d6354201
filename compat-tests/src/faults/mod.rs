//! Real processes under faults: clusters of `dq-server`, of C dqlite and of both, each node with a network stack of its
//! own, under load, while nodes are killed and frozen, the network between them is cut, slowed and made lossy, a disk
//! runs full, and nodes of C dqlite and dq replace each other.
//!
//! ```text
//!   dq-client, HTTP, the `dqlite` shell       (one namespace)
//!        │  every request and answer ──> history (JSON lines) ──> linearize, in Go
//!        │
//!       wire   a thread that carries packets between the namespaces, or not
//!      ╱  │  ╲
//!   node node node                            (a namespace each; one on a small file system)
//!        ▲
//!   plan (seed) ── kill -9, SIGSTOP, cuts in both directions or one, delay, loss, disk full
//! ```
//!
//! The checks: the history of each register and of each element of the set is linearizable; acknowledged writes are
//! there in the end, and refused ones are not; the sum of the bank's accounts is the same in every read, and each
//! transfer is counted once; after the faults the cluster accepts writes, all nodes have the same pages, and these pass
//! SQLite's integrity check; no dq process has ended on its own; without C dqlite, writes never pause for much longer than an
//! election while a majority is connected. Answers of C dqlite may be of an earlier moment, see
//! `load`.
//!
//! A seed gives the same faults and the same requests at the same times, but not the same run, which depends on
//! processes and kernels. The simulator repeats runs; these tests cover the parts that it leaves out.

mod bed;
pub mod checked;
pub mod content;
pub mod history;
mod http;
mod load;
pub mod namespace;
mod pauses;
pub mod plan;
mod run;
mod seen;
mod shell;
pub mod wire;

pub use bed::{Bed, CUT, connect, impatient};
pub use run::possible;
