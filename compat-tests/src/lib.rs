//! The same tests against C dqlite and dq.
//!
//! [`servers`] starts nodes of C dqlite and dq as child processes on loopback ports and in
//! temporary directories. The tests in `tests/` use them through the clients of other projects
//! (go-dqlite's shell, the Python packages) and through `dq-client`, and expect the same from both.
//!
//! Besides the tests the package holds two programs: `c-node`, which runs one node of a C library,
//! and `dq-load`, which measures any dqlite server. No other package depends on this one, and it is
//! not published.

// Denied, not forbidden: making a TUN device takes one call without a safe wrapper.
#![deny(unsafe_code)]
#![allow(missing_docs, reason = "not published")]

pub mod conformance;
pub mod differential;
pub mod directory;
pub mod faults;
pub mod hostile;
pub mod http;
pub mod kit;
pub mod load;
pub mod memory_group;
mod ports;
pub mod program;
pub mod restored;
pub mod schemas;
pub mod servers;
pub mod small_disk;
pub mod tls;

pub use dq_raft::rng;
