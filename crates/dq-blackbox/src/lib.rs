//! The harness for black-box tests of real processes.
//!
//! [`servers`] starts C dqlite and dq nodes as child processes, on loopback ports and in temporary directories. It serves
//! the tests of `dq-program` and `compat-tests`, the benchmarks, and the fault and stress tests in `tests/`, which are too
//! slow for a plain `cargo test`.
//!
//! The package also contains `c-node`, which runs one node of a C dqlite library. It is not published.

// `deny` rather than `forbid`: creating a TUN device needs one ioctl that has no safe wrapper.
#![deny(unsafe_code)]
#![allow(missing_docs, reason = "not published")]

pub mod conformance;
pub mod differential;
pub mod directory;
#[cfg(target_os = "linux")]
pub mod faults;
pub mod go_caller;
pub mod http;
pub mod load;
pub mod memory_group;
pub mod metrics;
pub mod point_in_time;
mod ports;
pub mod program;
pub mod proxy;
pub mod restored;
pub mod schemas;
pub mod servers;
pub mod small_disk;
pub mod testutil;
pub mod tls;
pub mod vitals;
pub mod wire;

pub use dq_raft::testing::rng;
pub use ports::free_network;
