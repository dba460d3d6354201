//! Structure-aware fuzzing of whole nodes.
//!
//! Each fuzz target decodes its input as a list of events, so that every input is valid and a small mutation changes
//! the events only slightly:
//!
//! ```text
//!  bytes ─▶ choices (arbitrary) ─┬─▶ session: client requests     ─▶ a single-node leader
//!                                ├─▶ peer: Raft messages          ─▶ one voter out of three
//!                                └─▶ data_dir: mutations of files ─▶ startup, then a client
//! ```
//!
//! `page_session` is a session whose clients also send page requests, and commit corrupt databases: see [`pages`].
//!
//! The first two run the server's state machine on an in-memory disk, with the real log writer and real SQLite;
//! [`harness`] replaces the event loop. The third sometimes starts a real node, as an application would.
//!
//! A target panics if the node panics or violates a guarantee: no client request may stop it, its responses must
//! decode, its memory must stay bounded, and it must still serve other clients afterwards.
//!
//! `tests/harness.rs` runs the corpus and some random inputs on stable Rust. The targets in `fuzz/` are for libFuzzer and
//! AddressSanitizer.
//!
//! Time passing within a statement, disk failures and message loss are covered by the simulator instead.

#![allow(missing_docs, reason = "not published")]

pub mod corpus;
pub mod data_dir;
pub mod decoders;
pub mod deltas;
pub mod harness;
pub mod pages;
pub mod peer;
pub mod random;
mod receipts;
pub mod session;
mod shutdown;
mod sql;

pub use dq_raft::testing::coverage;
