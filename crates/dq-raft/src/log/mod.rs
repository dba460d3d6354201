//! The raft log: its part in memory, and its files.
//!
//! The files are those of C dqlite, byte for byte, so that dq and C dqlite can open each other's
//! directories.
//!
//! ```text
//!            opening                                    running
//!  data_dir  takes the lock                   cache     the log in memory: raft-rs Storage
//!     │                                       writer    Persist ──▶ files, one sync for many
//!  recover   decides, repairs, syncs             │
//!     ├─ identity whose directory it is
//!     ├─ lost     how far a log has to reach that was lost
//!     ├─ set_aside     a damaged end, if wanted
//!     ├─ survey   what the names say           plan     which operations, in which order
//!     └─ load     which segments count         execute  carries them out
//!          └─ torn  or damaged                 reserve  space for a start on a full disk
//!                                              reader   entries that are not in memory any more
//!                                              snapshot databases ◀──▶ files, a chunk at a time
//!  check     the same decisions, as a report
//!  succession  directories whose cluster goes on without them
//! ```
//!
//! All of it but `cache` works on a [`Disk`](crate::disk::Disk), the real one or a simulated one.

mod analysis;
pub(crate) mod cache;
pub mod check;
pub mod data_dir;
mod execute;
pub(crate) mod format;
pub mod identity;
mod load;
pub mod lost;
pub mod plan;
pub mod reader;
pub mod recover;
pub mod reserve;
mod set_aside;
pub mod snapshot;
pub mod succession;
mod survey;
mod torn;
pub mod writer;
