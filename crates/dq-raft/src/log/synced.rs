//! The mark of what the log has synced, which tells damage at the end of the log from a torn write.
//!
//! The writer overwrites the mark after each sync of the log, without waiting for it. So the mark can lag, but it never
//! leads, and a log that ends before it has lost entries that the node may have acknowledged. The mark is removed durably
//! before the log is shortened.
//!
//! C dqlite and the previous release ignore the file, and may shorten the log themselves. So the mark also describes the
//! other files, and no longer counts once they show that another program has run.

use dq_wire::disk::checksum::checksum;
use dq_wire::disk::metadata::Metadata;
use dq_wire::{Configuration, Role};

use crate::disk::{Disk, DiskError};
use crate::log::cache::EntryId;
use crate::log::format;
use crate::log::listing::Listing;
use crate::types::Recovered;

/// The name of the file.
pub const SYNCED_FILE: &str = "dq-synced";

const FORMAT: u64 = 1;

/// The format, the fields and the checksum. They fit into one sector, which is written atomically.
const WORDS: usize = 11;

/// The content of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The last entry that was synced.
    pub(crate) last: EntryId,
    /// An index up to which the entries are committed.
    pub(crate) committed: u64,
    /// The index of the last configuration among the entries, or 0.
    pub(crate) last_change: u64,
    /// The newest metadata.
    pub(crate) metadata: Metadata,
    /// The last index in a closed segment, or 0.
    pub(crate) closed_end: u64,
    /// How many files have been set aside.
    pub(crate) set_aside: u64,
}

impl Mark {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let words = [
            FORMAT,
            self.last.term,
            self.last.index,
            self.committed,
            self.last_change,
            self.metadata.version,
            self.metadata.term,
            self.metadata.voted_for,
            self.closed_end,
            self.set_aside,
        ];
        let mut bytes = Vec::with_capacity(8 * WORDS);
        bytes.extend(words.map(u64::to_le_bytes).as_flattened());
        bytes.extend(u64::from(checksum(&bytes)).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Mark> {
        let words = <[[u8; 8]; WORDS]>::try_from(bytes.as_chunks().0).ok()?;
        let [
            _,
            last_term,
            index,
            committed,
            last_change,
            version,
            term,
            voted_for,
            closed_end,
            set_aside,
            _,
        ] = words.map(u64::from_le_bytes);
        let mark = Mark {
            last: EntryId {
                index,
                term: last_term,
            },
            committed,
            last_change,
            metadata: Metadata {
                version,
                term,
                voted_for,
            },
            closed_end,
            set_aside,
        };
        (mark.encode() == bytes).then_some(mark)
    }

    /// Returns the directory's mark, unless it is missing or damaged. Beside a running node, read it before the log.
    pub(crate) fn read<D: Disk>(disk: &D) -> Result<Option<Mark>, DiskError> {
        match disk.read(SYNCED_FILE, 8 * WORDS as u64) {
            Err(error) if error.is_not_found() || error.is_damage() => Ok(None),
            bytes => Ok(Mark::decode(&bytes?)),
        }
    }

    /// Returns whether the mark still counts, because no other program has changed the files since.
    pub(crate) fn describes(
        &self,
        listing: &Listing,
        metadata: Option<Metadata>,
        log: &Recovered,
    ) -> bool {
        // Any start closes the open segments, and any election changes the metadata.
        let has_run = metadata != Some(self.metadata)
            || listing
                .closed
                .last()
                .is_some_and(|it| it.last > self.closed_end)
            || listing.set_aside.len() as u64 > self.set_aside;
        let last = log.entries.last();
        let is_recovered =
            last.is_some_and(|it| format::is_forced(it) && it.index > self.last_change);
        !has_run && !is_recovered
    }
}

/// Entries at the end of the log that were synced, or may have been, and are gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The file that held them, or that proves the loss.
    pub file: String,
    /// A description that includes the file name.
    pub detail: String,
    /// Whether the node is the only voter, so that no leader can send them again.
    pub is_only_copy: bool,
    /// The term and index that the log has to reach before the node votes again, as in [`lost`](super::lost). It is `None` if
    /// its vote cannot elect a node that lacks the entries.
    pub(super) goal: Option<(u64, u64)>,
}

impl Loss {
    /// Describes a loss on `node`, whose last readable configuration is `members`. The lost entries may hold a later one,
    /// unless that `is_newest`.
    pub(super) fn new(
        (file, detail): (String, String),
        node: Option<u64>,
        (members, is_newest): (&Configuration, bool),
        goal: (u64, u64),
    ) -> Loss {
        let voters = members.servers.iter().filter(|it| it.role == Role::Voter);
        let voters = Vec::from_iter(voters.map(|it| it.id));
        // Each of two voters has every committed entry, and needs the other's vote.
        let must_catch_up = voters.len() > 2 || voters.len() == 2 && !is_newest;
        Loss {
            file,
            detail,
            is_only_copy: matches!(voters[..], [voter] if node.is_none_or(|node| node == voter)),
            goal: must_catch_up.then_some(goal),
        }
    }

    /// Describes a log that ends before the mark.
    pub(super) fn behind(mark: &Mark, node: Option<u64>, recovered: &Recovered) -> Loss {
        let (end, EntryId { index, term }) = (recovered.last_entry().0, mark.last);
        let detail = format!(
            "the end of the log is damaged or missing: it ends at entry {end}, but {SYNCED_FILE} shows that it was synced up \
             to entry {index}"
        );
        let members = super::identity::configuration(recovered).unwrap_or_default();
        let members = (&members, mark.last_change <= end);
        Loss::new(
            (SYNCED_FILE.to_owned(), detail),
            node,
            members,
            (term, index),
        )
    }

    /// Returns why a node does not start without the only copy of these entries.
    pub fn refusal(&self) -> String {
        format!(
            "{}; this node is the only voter, so nothing was changed. Check the disk, or if this is a copy of a running node, use `dq-server backup` instead. If the cluster has a standby, \
             run `dq-server recover` there, and otherwise restore a backup. To start without those writes, use --auto-recovery, or DQ_AUTO_RECOVERY=true with the C library",
            self.detail
        )
    }
}

#[cfg(test)]
mod tests;
