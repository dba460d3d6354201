//! Black-box tests of the on-disk log: C dqlite's directories, corruption and crashes.

mod crash;
mod damage;
mod directories;
mod failed_sync;
mod golden;
mod reader;
mod set_aside;
mod snapshots;
mod writer;
