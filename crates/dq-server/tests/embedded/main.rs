//! Nodes embedded in the test's process.

#[path = "../common/mod.rs"]
mod common;

mod batch;
mod cancellation;
mod earlier;
mod embed;
mod extension;
mod reader;
mod tasks;
mod watch;
