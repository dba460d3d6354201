//! Disk I/O: the log writer, snapshots, checkpoints and their transfer between nodes, and the lease file.

pub(crate) mod background;
pub mod checkpoint;
pub mod directory;
pub(crate) mod erasure_marker;
mod file_scrubber;
mod housekeeping;
pub mod lease_file;
pub(crate) mod log_writer;
mod page_loader;
pub mod snapshot;
pub mod snapshot_transfer;
pub mod storage;
mod uncached;
pub(crate) mod written_by_c;
