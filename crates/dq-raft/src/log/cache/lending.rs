//! Evicted payloads that are read back from disk and lent to the cache just long enough to send them to a follower.

use super::{CHUNK_BYTES, LogCache, MESSAGE_ENTRIES};
use crate::types::LogEntry;

impl LogCache {
    /// Returns the last index to read from disk for a message that starts at `first`, or `None` if no read is needed.
    pub(crate) fn last_to_read(&self, first: u64) -> Option<u64> {
        if first <= self.base.index || first >= self.resident {
            return None;
        }
        let floor = self.floor().min(self.last());
        let mut last = first;
        while last + 1 < self.resident
            && last + 1 - first < MESSAGE_ENTRIES
            && (last < floor || self.bytes_between(first, last + 1) <= CHUNK_BYTES)
        {
            last += 1;
        }
        Some(last)
    }

    /// Puts payloads that were read from disk in place. Returns false if the entries do not match this log.
    pub(crate) fn lend(&mut self, entries: Vec<LogEntry>) -> bool {
        let ours = entries.iter().all(|entry| {
            self.slot(entry.index).is_some_and(|slot| {
                let same = (slot.term, slot.kind) == (entry.term, entry.kind);
                same && slot.size == entry.payload.len() as u64
            })
        });
        if ours {
            for entry in entries {
                let slot = self.position(entry.index);
                if let Some(slot) = slot.and_then(|at| self.entries.get_mut(at)) {
                    slot.payload.get_or_insert(entry.payload);
                }
            }
        }
        ours
    }

    /// Drops lent payloads.
    pub(crate) fn reclaim(&mut self, first: u64, last: u64) {
        for index in first.max(self.base.index + 1)..=last.min(self.resident - 1) {
            let slot = self.position(index);
            if let Some(slot) = slot.and_then(|at| self.entries.get_mut(at)) {
                slot.payload = None;
            }
        }
    }

    /// Marks the entries up to `last` as unreadable. Followers that need them are sent a snapshot instead.
    pub(crate) fn set_unreadable(&mut self, last: u64) {
        self.unreadable = self.unreadable.max(last);
    }
}
