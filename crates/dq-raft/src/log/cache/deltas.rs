//! Tracks where the log's page deltas end.
//!
//! Segments are deleted whole, so deltas stay on disk after the cache has dropped them. Another implementation would load
//! them from there, and might send them to a follower. The cache does not know the segments, but it does know that
//! startup and every snapshot close the open one.

use super::{EntryId, LogCache};
use crate::types::LogEntry;

/// Upper bounds on the part of the log that has page deltas.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeltaExtent {
    /// No entry with a higher index or term has deltas.
    pub(crate) last: EntryId,
    /// That entry itself has deltas. This is unknown once the last ones have been overwritten.
    pub(crate) is_exact: bool,
    /// No segment with deltas goes beyond this index. `None` while the last of them may be open.
    pub(crate) segment_end: Option<u64>,
}

impl DeltaExtent {
    pub(super) fn of_recovered(entries: &[LogEntry]) -> Option<DeltaExtent> {
        Some(DeltaExtent {
            last: entries.iter().rfind(|entry| entry.has_deltas())?.id(),
            is_exact: true,
            segment_end: entries.last().map(|entry| entry.index),
        })
    }
}

impl LogCache {
    /// Returns where the page deltas end, if the log on disk may have any.
    pub(crate) fn deltas(&self) -> Option<DeltaExtent> {
        self.deltas
    }

    /// Records appended entries, which may have overwritten others.
    pub(super) fn note_deltas(&mut self, new: &[LogEntry]) {
        if let Some(entry) = new.iter().rfind(|entry| entry.has_deltas()) {
            self.deltas = Some(DeltaExtent {
                last: entry.id(),
                is_exact: true,
                segment_end: None,
            });
        } else if let (Some(deltas), Some(first)) = (&mut self.deltas, new.first()) {
            let kept = first.index - 1;
            deltas.is_exact &= deltas.last.index <= kept;
            deltas.last.index = deltas.last.index.min(kept);
            deltas.segment_end = deltas.segment_end.map(|end| end.min(kept));
        }
    }

    /// Records that the log was compacted behind the snapshot at this index.
    pub(super) fn note_compaction(&mut self, snapshot_index: u64) {
        let (base, last) = (self.base(), self.last());
        if let Some(deltas) = &mut self.deltas
            && deltas.last.index <= snapshot_index
            && *deltas.segment_end.get_or_insert(last) <= base
        {
            self.deltas = None;
        }
    }
}
