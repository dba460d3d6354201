//! Sealing: copies the marked values into a batch, which leads from one real state of the directory to another.
//!
//! A small batch becomes a single row of the log. A *merge* instead updates the tables with everything since the
//! previous one, and empties the log.

use std::{io, mem};

use crate::BLOCK;
use crate::change::Change;
use crate::files::Files;
use crate::follower::Replica;
use crate::marks::Marks;
use crate::tree::{NAME_BYTES, Usage};

/// Larger writes go straight to the tables, so that they are sent only once.
const ROW_BYTES_MAX: u64 = 192 << 10;
/// Only a merge frees the space of deleted files, in the cluster and on the standbys.
const FREED_BYTES_MAX: u64 = 256 << 10;
/// Limits the pause that a merge causes.
const MERGE_WEIGHT: u64 = 1 << 20;
/// Limits what a successor has to replay.
const LOG_WEIGHT_MAX: u64 = 16 << 20;

pub(crate) struct Batch {
    /// In a merge, each write is a whole block.
    pub(crate) changes: Vec<Change>,
    pub(crate) is_merge: bool,
    pub(crate) is_importing: bool,
    pub(crate) usage: Usage,
    pub(crate) weight: u64,
}

pub(crate) struct Sealer {
    /// What the log has, and the tables lack.
    logged: Marks,
    log_weight: u64,
    /// The tables have no inode with a higher number.
    last_stored: u64,
    /// The size of the files in the tables.
    stored_bytes: u64,
}

impl Sealer {
    /// Replays the log on a replica of the tables.
    pub(crate) fn replay(replica: &mut Replica, log: &[Change]) -> io::Result<Sealer> {
        let (mut logged, last_stored) = (Marks::default(), replica.tree.last);
        let sizes = replica
            .tree
            .nodes
            .values()
            .map(|node| node.attributes.size + NAME_BYTES);
        let stored_bytes = sizes.fold(0, u64::saturating_add);
        for change in log {
            replica.apply(change)?;
            logged.note(change);
        }
        // A series of holders that crash must not let the log grow.
        let log_weight = if log.is_empty() { 0 } else { LOG_WEIGHT_MAX };
        Ok(Sealer {
            logged,
            log_weight,
            last_stored,
            stored_bytes,
        })
    }

    pub(crate) fn seal(&mut self, files: &mut Files) -> io::Result<Batch> {
        let mut marks = mem::take(&mut files.marks);
        files.sealed += 1;
        self.logged.extend(&marks);
        self.log_weight += marks.weight();
        let is_merge = mem::take(&mut files.wants_merge)
            || marks.written_bytes() > ROW_BYTES_MAX
            || self.stored_bytes.saturating_sub(files.usage.bytes) > FREED_BYTES_MAX
            || self.logged.weight() > MERGE_WEIGHT
            || self.log_weight > LOG_WEIGHT_MAX;
        let Replica { tree, contents } = &mut files.replica;
        let mut last_known = u64::MAX;
        if is_merge {
            (marks, self.log_weight) = (mem::take(&mut self.logged), 0);
            last_known = mem::replace(&mut self.last_stored, tree.last);
            self.stored_bytes = files.usage.bytes;
        }

        let (mut changes, weight) = (Vec::new(), marks.weight());
        for (ino, truncated) in marks.inodes {
            let is_known = ino <= last_known;
            if let Some(node) = tree.nodes.get(&ino).filter(|node| node.links > 0) {
                changes.extend(
                    truncated
                        .filter(|_| is_known)
                        .map(|size| Change::Truncate { ino, size }),
                );
                let attributes = node.attributes;
                changes.push(Change::Inode { ino, attributes });
            } else if is_known {
                changes.push(Change::Remove { ino });
            }
        }
        for (parent, name) in marks.entries {
            let ino = tree.child(parent, &name);
            changes.push(Change::Entry { parent, name, ino });
        }
        for ((ino, n), written) in marks.blocks {
            let range = if is_merge {
                n * BLOCK..(n + 1) * BLOCK
            } else {
                written
            };
            let (offset, end) = (range.start, range.end.min(tree.size(ino)));
            if offset < end {
                let data = contents.read(ino, offset, end - offset)?;
                changes.push(Change::Write { ino, offset, data });
            }
        }
        Ok(Batch {
            changes,
            is_merge,
            is_importing: files.is_importing,
            usage: files.usage,
            weight,
        })
    }
}
