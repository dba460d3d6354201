//! The Raft log: the in-memory cache and the files on disk.
//!
//! The files are byte-for-byte those of C dqlite, so either implementation can open the other's data directory.
//!
//! ```text
//! startup                                       while running
//! data_dir      takes the lock                  cache     in-memory log (raft-rs `Storage`)
//!    │                                          writer    `Persist` ──▶ files, with group commit
//! recover       analyzes, repairs, syncs           ├─ plan     orders the file operations
//!    ├─ identity    node and cluster ids           ├─ execute  performs them
//!    ├─ lost        marker for a lost log          └─ reserve  space for starting on a full disk
//!    ├─ quarantine  sets a corrupt tail aside   reader    reads evicted entries back
//!    ├─ synced      mark of what was synced
//!    ├─ listing     classifies file names       snapshot  streams snapshots to and from files
//!    └─ load        reads the segments
//!         └─ torn   torn write or corruption?
//!
//! check         a dry run of `recover`, as a report
//! damage        whether a start has failed because the disk damaged a file
//! rebuild       sets all data aside after that, so that a leader can send it again
//! generation    ranges of terms that keep the logs of different clusters apart
//! succession    forced recovery, and fencing of the members it leaves out
//! ```
//!
//! Everything except `cache` works on a [`Disk`](crate::disk::Disk), real or simulated.

mod analysis;
pub(crate) mod cache;
pub mod check;
pub mod damage;
pub mod data_dir;
mod execute;
pub(crate) mod format;
pub mod generation;
pub mod identity;
mod listing;
mod load;
pub mod lost;
pub mod plan;
mod quarantine;
pub mod reader;
pub mod rebuild;
pub mod recover;
pub mod reserve;
pub mod snapshot;
pub mod succession;
pub mod synced;
mod torn;
pub mod writer;

pub use load::last_nonzero;
