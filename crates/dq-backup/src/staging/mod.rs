//! Full and single backups as files on this machine, which is how a store receives them.

pub(crate) mod download;
pub(crate) mod write;
