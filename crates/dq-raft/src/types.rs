//! Types shared by the driver, the on-disk log and the server.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use dq_wire::command::begins_deltas;
use dq_wire::{Configuration, begins_piece};

pub use dq_wire::EntryKind;

/// The payload of a log entry, as a list of zero-copy chunks. A FRAMES command has a header chunk and one chunk per
/// page, each shared with the database version that the page belongs to.
#[derive(Clone, Default)]
pub struct Payload {
    chunks: Arc<[Bytes]>,
    len: usize,
}

impl Payload {
    /// Returns a payload made of the given chunks, in order.
    pub fn new(chunks: impl Into<Arc<[Bytes]>>) -> Payload {
        let chunks = chunks.into();
        let len = chunks.iter().map(Bytes::len).sum();
        Payload { chunks, len }
    }

    /// Returns the total length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if the payload has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the chunks, in order.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Returns the payload as one contiguous buffer, copying only if there are several chunks.
    pub fn to_bytes(&self) -> Bytes {
        match &*self.chunks {
            [] => Bytes::new(),
            [one] => one.clone(),
            many => many.concat().into(),
        }
    }

    /// Returns the payload of a CHANGE.
    pub(crate) fn of_change(configuration: &Configuration) -> Payload {
        let mut bytes = Vec::new();
        configuration.encode(&mut bytes);
        Payload::from(Bytes::from(bytes))
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Payload {
        Payload::new([bytes])
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.len)
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Payload) -> bool {
        self.len == other.len && self.to_bytes() == other.to_bytes()
    }
}

/// One entry of the Raft log.
#[derive(Debug, Clone, PartialEq)]
pub struct LogEntry {
    /// Position in the log, from 1.
    pub index: u64,
    /// Term in which a leader created it.
    pub term: u64,
    /// The type of its content.
    pub kind: EntryKind,
    /// The payload, whose length is a multiple of 8.
    pub payload: Payload,
}

impl LogEntry {
    /// Returns a CHANGE entry for this configuration.
    pub(crate) fn change(index: u64, term: u64, configuration: &Configuration) -> LogEntry {
        LogEntry {
            index,
            term,
            kind: EntryKind::Change,
            payload: Payload::of_change(configuration),
        }
    }

    /// Returns whether the entry is one chunk of a multi-entry transaction, which C dqlite cannot apply.
    pub fn is_piece(&self) -> bool {
        let first = self.payload.chunks().first();
        self.kind == EntryKind::Command && first.is_some_and(|chunk| begins_piece(chunk))
    }

    /// Returns whether the entry carries page deltas, which C dqlite cannot apply.
    pub fn has_deltas(&self) -> bool {
        let first = self.payload.chunks().first();
        self.kind == EntryKind::Command && first.is_some_and(|chunk| begins_deltas(chunk))
    }
}

/// A range of evicted entries to read from disk for lagging followers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogRange {
    /// The term of the requesting leader. Entries on disk are never overwritten within one leadership.
    pub term: u64,
    /// Index of the first entry.
    pub first: u64,
    /// Index of the last one, inclusive.
    pub last: u64,
}

/// A snapshot's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// Index of the last entry that it contains.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Breaks ties between snapshots of the same index and term; milliseconds by convention.
    pub timestamp: u64,
    /// The committed configuration as of `index`.
    pub configuration: Configuration,
    /// The index of that configuration's entry.
    pub configuration_index: u64,
}

/// One operation for the log writer.
#[derive(Debug, Clone, PartialEq)]
pub enum DiskOp {
    /// Persist the term and vote (in `metadata1` and `metadata2`).
    HardState {
        /// Current term.
        term: u64,
        /// The node voted for in that term, or 0 for none.
        vote: u64,
    },
    /// Remove all entries from this index on.
    Truncate {
        /// First index to remove.
        from: u64,
    },
    /// Append entries that directly follow the existing ones.
    Append {
        /// The entries, in order.
        entries: Vec<LogEntry>,
    },
    /// Drop the whole log and continue after this snapshot, whose files (data and `.meta`) are in the directory under
    /// their temporary names.
    InstallSnapshot {
        /// The snapshot.
        meta: SnapshotMeta,
    },
    /// Compact the log after a local snapshot: delete closed segments that end before `snapshot_index - trailing + 1`,
    /// and all but the last two snapshots.
    Prune {
        /// Index of the newest snapshot.
        snapshot_index: u64,
        /// Entries to keep before it.
        trailing: u64,
    },
    /// Delete all but the newest snapshot, because they have values that were deleted since.
    RemoveOlderSnapshots,
    /// Persist or clear the entry that the log must reach before this node votes. See [`lost`](crate::log::lost).
    LostLog {
        /// Term and index of an entry.
        goal: Option<(u64, u64)>,
    },
}

/// A disk write request. Requests are executed in `id` order, and each completes as a whole.
#[derive(Debug, Clone, PartialEq)]
pub struct Persist {
    /// A consecutive id, reported back once this request and all earlier ones are durable.
    pub id: u64,
    /// The operations, in order.
    pub ops: Vec<DiskOp>,
}

/// The state recovered from a data directory.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Recovered {
    /// Current term; 0 for a new node.
    pub term: u64,
    /// The vote in that term, or 0 for none.
    pub vote: u64,
    /// The newest snapshot.
    pub snapshot: Option<SnapshotMeta>,
    /// The entries on disk, contiguous; may begin before the snapshot's index.
    pub entries: Vec<LogEntry>,
    /// If the node lost its log, the term and index of the entry that it must reach before voting. Zeros if that entry
    /// is not yet known.
    pub lost_log: Option<(u64, u64)>,
}

impl Recovered {
    /// Returns the index and term of the last entry, falling back to the snapshot's and then to zeros.
    pub(crate) fn last_entry(&self) -> (u64, u64) {
        if let Some(last) = self.entries.last() {
            return (last.index, last.term);
        }
        let snapshot = self.snapshot.as_ref();
        snapshot.map_or((0, 0), |snapshot| (snapshot.index, snapshot.term))
    }
}
