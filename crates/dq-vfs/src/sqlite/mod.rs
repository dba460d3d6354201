//! Owned SQLite handles: [`Db`], [`Stmt`] and the types they return.
//!
//! A connection and its statements share a [`handle::Handle`], which closes the connection after the last
//! of them has been dropped. So a connection is never closed with open statements. All calls on a
//! connection hold the handle's lock, so a `Db` and its statements may be moved to different threads.

pub(crate) mod authorizer;
mod bound;
mod check;
pub(crate) mod db;
mod deletion;
pub(crate) mod error;
mod file;
pub(crate) mod handle;
pub(crate) mod interrupt;
mod mismatch;
pub(crate) mod reuse;
pub(crate) mod self_test;
pub(crate) mod stmt;
