//! The raft-rs `Storage` implementation, which returns entry handles without payloads.

use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::storage::{GetEntriesContext, RaftState, Storage};
use raft::{Error, StorageError};

use super::{CHUNK_BYTES, ENTRY_HEADER, LogCache, MESSAGE_ENTRIES, handle};

impl Storage for LogCache {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let sending = context.can_async();
        let floor = self.floor().min(high - 1);
        if sending && low <= floor.max(self.unreadable) && !self.reaches_floor_from(low - 1) {
            return Err(Error::Store(StorageError::Compacted));
        }
        let limit = if sending {
            Some(CHUNK_BYTES)
        } else {
            max_size.into()
        };
        let mut size = 0;
        let mut found = Vec::new();
        for index in low..high {
            let Some(slot) = self.slot(index) else { break };
            if sending && slot.payload.is_none() {
                if found.is_empty() || index <= floor {
                    self.wanted.borrow_mut().insert(low);
                    return Err(Error::Store(StorageError::LogTemporarilyUnavailable));
                }
                break;
            }
            size += ENTRY_HEADER + if sending { slot.size } else { 0 };
            let over = limit.is_some_and(|limit| size > limit)
                || (sending && found.len() as u64 >= MESSAGE_ENTRIES);
            if over && !found.is_empty() && !(sending && index <= floor) {
                break;
            }
            found.push(handle(index, slot.term, slot.kind));
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_at(index) {
            Some(term) => Ok(term),
            None if index < self.base.index => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let usable = self.snapshot.as_ref().filter(|meta| {
            meta.index >= request_index.max(1) && self.reaches_floor_from(meta.index)
        });
        let Some(meta) = usable else {
            self.snapshot_wanted.set(true);
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = meta.index;
        metadata.term = meta.term;
        // raft-rs requires a ConfState, but this one is never read: the translator sends the configuration in `meta`,
        // and the receiver builds its own ConfState from that.
        metadata.set_conf_state(ConfState::default());
        Ok(snapshot)
    }
}
