//! Nodes embedded in the test's process.

#[path = "../common/mod.rs"]
mod common;

mod batch;
mod cancellation;
mod checkpoints;
mod conversions;
mod databases;
mod descriptors;
mod embed;
mod extension;
mod host;
mod local_reads;
mod lock_waits;
mod own_types;
mod parameters;
mod partition;
mod pools;
mod pragmas;
mod reader;
mod reader_load;
mod rebuild;
mod single;
mod snapshots;
mod stopping;
mod tasks;
mod temporary;
mod warnings;
mod watch;
