//! Converts between the log's types and the bytes of its files, whose formats are in [`dq_wire::disk`].

use std::fmt;

use bytes::Bytes;
use dq_wire::DecodeError;
use dq_wire::EntryHeader;
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{FileName, SnapshotName};
use dq_wire::disk::segment::{self, Batches};
use dq_wire::disk::snapshot_meta::{CONFIGURATION_SIZE_MAX, SnapshotMetaFile};

use crate::types::{EntryKind, LogEntry, SnapshotMeta};

/// The size in bytes of the format word that precedes a segment's batches.
pub(crate) const SEGMENT_HEADER_SIZE: u64 = segment::SEGMENT_HEAD.len() as u64;
/// The size of the fixed part of a batch header: two checksums and an entry count.
pub(crate) const BATCH_HEADER_SIZE: u64 = 16;
/// The size of an entry in a batch, excluding its payload.
pub(crate) const ENTRY_HEADER_SIZE: u64 = EntryHeader::SIZE as u64;
/// The largest segment that will be read. A segment exceeds 8 MiB only to hold a single large entry, and no entry is
/// this big.
pub(crate) const SEGMENT_SIZE_MAX: u64 = 5 << 30;
/// The largest `.meta` file that will be read: four words and a configuration.
pub(crate) const SNAPSHOT_META_SIZE_MAX: u64 = 32 + CONFIGURATION_SIZE_MAX as u64;
/// Indexes and metadata versions from here on are implausible and too close to overflow. The driver rejects indexes
/// from peers well below this, so a node never writes a file that it cannot read.
pub(crate) const INDEX_END: u64 = 1 << 63;
/// The same limit for terms. It is higher because a single message can push C dqlite nodes, and therefore a mixed
/// cluster, to almost any term.
pub(crate) const TERM_END: u64 = 15 << 60;

/// The term of a configuration that was forced through the C API, whatever the terms before it.
pub(crate) const FORCED_TERM: u64 = 1;
/// The two files that hold the term and vote. Odd versions go in the first, even versions in the second.
pub(crate) const METADATA_NAMES: [&str; 2] = ["metadata1", "metadata2"];

/// Returns whether an entry may be a configuration that was forced through the C API.
pub(crate) fn is_forced(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::Change && entry.term == FORCED_TERM
}

/// Returns the position in [`METADATA_NAMES`] for this version.
pub(crate) fn metadata_slot(metadata: &Metadata) -> usize {
    match metadata.file_name() {
        FileName::Metadata1 => 0,
        _ => 1,
    }
}

/// A closed segment, whose file is named after its first and last index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// Index of its first entry.
    pub first: u64,
    /// Index of its last entry.
    pub last: u64,
}

impl Segment {
    /// Returns the file name.
    pub fn file_name(self) -> String {
        closed_segment(self).to_string()
    }
}

pub(crate) fn closed_segment(segment: Segment) -> FileName {
    FileName::ClosedSegment {
        first: segment.first,
        last: segment.last,
    }
}

pub(crate) fn open_segment_name(counter: u64) -> String {
    FileName::OpenSegment { counter }.to_string()
}

pub(crate) fn snapshot_files(snapshot: SnapshotName) -> SnapshotFiles {
    SnapshotFiles {
        meta: FileName::SnapshotMeta(snapshot),
        data: FileName::Snapshot(snapshot),
    }
}

/// The two files of a snapshot.
pub(crate) struct SnapshotFiles {
    pub(crate) meta: FileName,
    pub(crate) data: FileName,
}

pub(crate) fn snapshot_name(meta: &SnapshotMeta) -> SnapshotName {
    SnapshotName {
        term: meta.term,
        index: meta.index,
        timestamp: meta.timestamp,
    }
}

/// Encodes the batch header that precedes the payloads.
pub(crate) fn encode_batch_head(entries: &[&LogEntry]) -> Vec<u8> {
    let headers: Vec<EntryHeader> = entries
        .iter()
        .map(|entry| EntryHeader {
            term: entry.term,
            kind: entry.kind,
            size: u32::try_from(entry.payload.len()).expect("payloads are below 4 GiB"),
        })
        .collect();
    let chunks = entries.iter().flat_map(|entry| entry.payload.chunks());
    let mut head = Vec::with_capacity(16 + headers.len() * EntryHeader::SIZE);
    segment::encode_batch_head(&mut head, &headers, chunks.map(|chunk| &chunk[..]));
    head
}

/// The valid prefix of a segment, as entries numbered from `first_index`. The payloads are zero-copy slices of
/// `content`.
pub(crate) struct Decoded {
    pub(crate) entries: Vec<LogEntry>,
    /// The offset at which the valid batches end.
    pub(crate) end: usize,
    /// Why the next batch is invalid, or `None` at the end of the segment.
    pub(crate) stopped_by: Option<DecodeError>,
}

/// Decodes the valid batches at the start of a segment.
///
/// # Errors
/// The format word is missing or unknown.
pub(crate) fn decode_segment(content: &Bytes, first_index: u64) -> Result<Decoded, DecodeError> {
    let mut batches = Batches::new(content)?;
    let mut entries = Vec::new();
    let mut stopped_by = None;
    for batch in batches.by_ref() {
        match batch {
            Ok(batch) => entries.extend(batch.entries.into_iter().map(|entry| LogEntry {
                index: 0,
                term: entry.header.term,
                kind: entry.header.kind,
                payload: content.slice(entry.data).into(),
            })),
            Err(error) => stopped_by = Some(error),
        }
    }
    number(&mut entries, first_index);
    Ok(Decoded {
        entries,
        end: batches.offset(),
        stopped_by,
    })
}

/// Returns the offset at which a segment's valid batches end.
///
/// # Errors
/// The format word is missing or unknown.
pub(crate) fn valid_size(content: &[u8]) -> Result<usize, DecodeError> {
    let mut batches = Batches::new(content)?;
    while let Some(Ok(_)) = batches.next() {}
    Ok(batches.offset())
}

/// Gives the entries consecutive indexes.
pub(crate) fn number(entries: &mut [LogEntry], first_index: u64) {
    for (entry, index) in entries.iter_mut().zip(first_index..) {
        entry.index = index;
    }
}

/// Why a closed segment is corrupt.
#[derive(Debug)]
pub(crate) enum SegmentError {
    Decode(DecodeError),
    EntryCount { found: u64, expected: u64 },
}

impl fmt::Display for SegmentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SegmentError::Decode(error) => error.fmt(f),
            SegmentError::EntryCount { found, expected } => {
                write!(f, "{found} entries instead of {expected}")
            }
        }
    }
}

/// Decodes a closed segment, which must consist entirely of valid batches and hold as many entries as its name says.
pub(crate) fn decode_closed_segment(
    content: &Bytes,
    segment: Segment,
) -> Result<Vec<LogEntry>, SegmentError> {
    let decoded = decode_segment(content, segment.first).map_err(SegmentError::Decode)?;
    if let Some(error) = decoded.stopped_by {
        return Err(SegmentError::Decode(error));
    }
    let (found, expected) = (
        decoded.entries.len() as u64,
        segment.last - segment.first + 1,
    );
    if found != expected {
        return Err(SegmentError::EntryCount { found, expected });
    }
    Ok(decoded.entries)
}

/// Returns the content of a snapshot's `.meta` file.
pub(crate) fn encode_snapshot_meta(meta: &SnapshotMeta) -> Vec<u8> {
    let file = SnapshotMetaFile {
        configuration_index: meta.configuration_index,
        configuration: meta.configuration.clone(),
    };
    file.encode()
}

/// Reads a snapshot's `.meta` file.
pub(crate) fn decode_snapshot_meta(
    name: SnapshotName,
    content: &[u8],
) -> Result<SnapshotMeta, DecodeError> {
    let file = SnapshotMetaFile::decode(content)?;
    Ok(SnapshotMeta {
        index: name.index,
        term: name.term,
        timestamp: name.timestamp,
        configuration: file.configuration,
        // A higher index would put the next CHANGE out of order, and other nodes would reject the snapshot.
        configuration_index: file.configuration_index.min(name.index),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_configuration_index_is_clamped() {
        for (stored, read) in [(7, 7), (9, 9), (u64::MAX, 9)] {
            let file = SnapshotMetaFile {
                configuration_index: stored,
                configuration: crate::testing::testutil::voters(1),
            };
            let name = SnapshotName {
                term: 1,
                index: 9,
                timestamp: 0,
            };
            let meta = decode_snapshot_meta(name, &file.encode()).expect("it is valid");
            assert_eq!(meta.configuration_index, read);
        }
    }
}
