//! Black-box tests of the on-disk log: C dqlite's directories, corruption and crashes.

mod corruption;
mod crash;
mod failed_sync;
mod fixtures;
mod golden;
mod quarantine;
mod reader;
mod snapshots;
mod writer;
