//! Whole nodes for fuzzers.
//!
//! Each harness is a function of bytes. It reads them as a list of events, so that every input is
//! valid, and a small change of the input is a small change of the events:
//!
//! ```text
//!  bytes ─▶ choices (arbitrary) ─┬─▶ session: what clients send       ─▶ one node, leading
//!                                ├─▶ peer: what other nodes send      ─▶ one voter of three
//!                                └─▶ data_dir: what has become of files ─▶ a start, a client
//! ```
//!
//! The first two run the state machine of the server on a disk in memory, with the real log writer
//! and real SQLite; [`shell`] takes the place of the event loop. The third starts a node as
//! programs do.
//!
//! A harness panics if the node does, or if one of its guarantees is broken: no request of a client
//! stops it, its answers can be decoded, its memory is bounded, and afterwards it serves other
//! clients.
//!
//! `tests/harness.rs` runs the corpus and some random inputs with a stable compiler; the targets in
//! `fuzz/` are for libFuzzer and the address sanitizer.
//!
//! Left out: time inside a statement, failing disks and lost messages, which the simulator has.

#![allow(missing_docs, reason = "not published")]

pub mod corpus;
pub mod data_dir;
pub mod decoders;
pub mod peer;
pub mod random;
pub mod session;
pub mod shell;
mod sql;
mod stops;

pub use dq_raft::reached;
