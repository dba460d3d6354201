//! What backups consist of, as `proto-spec/backup.md` specifies it. Nothing here knows a store or a node.

#[cfg_attr(not(feature = "encryption"), path = "encryption/disabled.rs")]
pub(crate) mod encryption;
pub(crate) mod entry;
pub(crate) mod file_names;
pub(crate) mod hashes;
pub(crate) mod manifest;
pub(crate) mod object;
pub(crate) mod packing;
pub(crate) mod position;
pub(crate) mod retention;
pub(crate) mod selection;
pub(crate) mod tick;
pub(crate) mod time;
pub(crate) mod timing;
