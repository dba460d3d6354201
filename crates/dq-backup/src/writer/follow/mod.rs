//! The source of a writer that runs in a client, and keeps a mirror of each database.

mod mirror;
pub(crate) mod source;
