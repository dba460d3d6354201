//! The files in a data directory.
//!
//! ```text
//! metadata1, metadata2       term and vote                           metadata
//! open-N                     the segment being written               segment
//! FIRST-LAST                 a closed segment                        segment
//! snapshot-T-I-S             a snapshot: databases, compressed       fsm_snapshot, checkpoint
//! snapshot-T-I-S.meta        its configuration                       snapshot_meta
//! dq-pages                   the pages that a checkpoint names
//! tmp-*                      unfinished, to be deleted
//! ```
//!
//! [`names`] has the file names and [`checksum`] the checksum they share. Except for checkpoints, the layouts match C dqlite's, so either
//! implementation can open the other's directory. This module only deals in bytes and names; `dq-raft` decides when a
//! file is read, written, renamed or deleted.

pub mod checkpoint;
pub mod checksum;
pub mod fsm_snapshot;
pub mod metadata;
pub mod names;
pub mod segment;
pub mod snapshot_meta;
