//! Compares the answers of C dqlite and dq to the same random requests.
//!
//! ```text
//!   seed ──> program ──┬─ drive ──> c-node     ──> answers ─┐
//!            (Ops)     └─ drive ──> dq-server  ──> answers ─┴─ compare ──> shrink ──> reproducer
//! ```
//!
//! A program consists of the requests of three connections on one fresh database: definitions,
//! changes and queries with parameters of every type, conflicting transactions and savepoints,
//! prepared statements that outlive schema changes, pragmas, and mistakes. Requests of one
//! connection are pipelined to dq; all answers are read before another connection sends, so that
//! each program has one order of events.
//!
//! Every answer must be the same to the byte, except for the padding of blobs and the known
//! differences in `differences.rs`. A program with another difference is reduced to the requests
//! that matter and printed as a case of [`crate::conformance`], with both answers.
//!
//! Some statements end C dqlite's process. [`sessions`] compares with SQLite in this process: these and long statements, and
//! what they leave on their connection.

mod differences;
mod drive;
mod expression;
mod program;
mod run;
mod schema;
pub mod sessions;
mod shrink;
mod statement;

pub use program::{Ask, Op};
pub use run::{Budget, Summary, run};
