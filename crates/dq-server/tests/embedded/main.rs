//! Nodes embedded in the test's process.

#[path = "../common/mod.rs"]
mod common;

mod batch;
mod cancellation;
mod checkpoints;
mod descriptors;
mod embed;
mod extension;
mod host;
mod local_reads;
mod own_types;
mod parameters;
mod pools;
mod pragmas;
mod reader;
mod reader_load;
mod rebuild;
mod stopping;
mod tasks;
mod temporary;
mod warnings;
mod watch;
