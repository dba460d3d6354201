//! How recent writes have ended according to the Raft log: the transactions of page clients, and the last write of each
//! SQL session that asks for receipts.
//!
//! Every node keeps this as it applies entries, because any of them may be the next leader. Snapshots do not include it.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU16;

use dq_wire::pages::{CommitId, VersionId};
use dq_wire::receipts::{Receipt, Resolution, SessionId, WriteId};

/// The most outcomes that are kept, which take about a MiB.
const OUTCOMES_MAX: usize = 32 * 1024;

/// The most memory that a receipt takes in a half-empty node of the map and in the allocator, apart from its content.
const RECEIPT_OVERHEAD: usize = 256;

/// How a transaction has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It has produced this version.
    Committed(VersionId),
    /// A leader has taken its write lock away.
    Evicted,
}

/// The most recent outcomes, of all databases.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    /// No outcome is missing after the entry with this index.
    complete_after: u64,
    /// In the order of their log indexes.
    recent: VecDeque<(u64, CommitId, Outcome)>,
    /// The latest receipt of each session. The log does not say when a session ends, so they stay until space runs out.
    receipts: BTreeMap<SessionId, StoredReceipt>,
    /// The sum of their sizes.
    receipt_bytes: usize,
}

#[derive(Debug)]
struct StoredReceipt {
    index: u64,
    sequence: NonZeroU16,
    /// These two are copies, because a slice would keep the whole entry in memory.
    database: Box<[u8]>,
    response: Option<Box<[u8]>>,
}

impl StoredReceipt {
    fn size(&self) -> usize {
        RECEIPT_OVERHEAD + self.database.len() + self.response.as_deref().map_or(0, <[u8]>::len)
    }
}

impl Outcomes {
    /// Returns the outcomes of a node that starts from the snapshot with this index.
    pub(crate) fn after_snapshot(index: u64) -> Outcomes {
        Outcomes {
            complete_after: index,
            ..Outcomes::default()
        }
    }

    pub(crate) fn record(&mut self, index: u64, id: CommitId, outcome: Outcome) {
        if self.recent.len() == OUTCOMES_MAX
            && let Some((oldest, ..)) = self.recent.pop_front()
        {
            self.complete_after = self.complete_after.max(oldest);
        }
        self.recent.push_back((index, id, outcome));
    }

    /// Returns the latest outcome of a transaction that was granted the lock at this index.
    pub(crate) fn find(&self, id: CommitId, granted: u64) -> Option<Outcome> {
        let newest_first = self.recent.iter().rev();
        let mut since = newest_first.take_while(|(index, ..)| *index >= granted);
        since.find_map(|(_, other, outcome)| (*other == id).then_some(*outcome))
    }

    pub(crate) fn record_receipt(&mut self, index: u64, database: &[u8], receipt: Receipt<'_>) {
        let stored = StoredReceipt {
            index,
            sequence: receipt.write.sequence,
            database: database.into(),
            response: receipt.response.map(Box::from),
        };
        self.receipt_bytes += stored.size();
        if let Some(replaced) = self.receipts.insert(receipt.write.session, stored) {
            self.receipt_bytes -= replaced.size();
        }
    }

    /// Forgets the older half of the receipts until the rest fit. Keeping them in order of age would slow every write.
    pub(crate) fn limit_receipts(&mut self, bytes_max: usize) {
        while self.receipt_bytes > bytes_max {
            let mut indexes: Vec<u64> = self.receipts.values().map(|it| it.index).collect();
            let (_, median, _) = indexes.select_nth_unstable((self.receipts.len() - 1) / 2);
            self.forget_receipts(*median);
        }
    }

    /// Forgets the receipts up to and including this index.
    pub(crate) fn forget_receipts(&mut self, index: u64) {
        self.complete_after = self.complete_after.max(index);
        self.receipts.retain(|_, receipt| receipt.index > index);
        self.receipt_bytes = self.receipts.values().map(StoredReceipt::size).sum();
    }

    /// Returns what is known about a write, if its session has a receipt after this index.
    pub(crate) fn find_receipt(
        &self,
        database: &[u8],
        write: WriteId,
        after: u64,
    ) -> Option<Resolution<'_>> {
        let stored = self.receipts.get(&write.session);
        let stored = stored.filter(|stored| stored.index > after)?;
        // The receipt of another request may have replaced the one in question.
        let is_same = stored.sequence == write.sequence && *stored.database == *database;
        let response = stored.response.as_deref().filter(|_| is_same);
        Some(response.map_or(Resolution::Unknown, Resolution::Committed))
    }

    /// Returns whether the outcomes in all applied entries after this index are known.
    pub(crate) fn is_complete_after(&self, index: u64) -> bool {
        self.complete_after <= index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipts_of_short_sessions_are_bounded() {
        const SESSIONS: u64 = 100_000;
        let write = |index: u64| WriteId {
            session: SessionId(index.into()),
            sequence: NonZeroU16::MIN,
        };
        let bytes_max = crate::config::Settings::new(1, "").receipt_bytes_max;
        for size in [24, dq_wire::receipts::RESPONSE_BYTES_MAX] {
            let (mut outcomes, response) = (Outcomes::default(), vec![0; size]);
            let each = 2 * size_of::<(SessionId, StoredReceipt)>() + size;
            for index in 1..=SESSIONS {
                let (write, response) = (write(index), Some(&response[..]));
                outcomes.record_receipt(index, b"db", Receipt { write, response });
                outcomes.limit_receipts(bytes_max);
                assert!(outcomes.receipts.len() * each <= 16 << 20);
            }
            assert!(outcomes.is_complete_after(SESSIONS - 1000));
            for index in 1..=SESSIONS {
                let found = outcomes.find_receipt(b"db", write(index), index - 1);
                assert_eq!(found.is_some(), outcomes.is_complete_after(index - 1));
            }
        }
    }

    #[test]
    fn forgotten_outcome_is_never_taken_for_absent() {
        let id = CommitId::from_random;
        let mut outcomes = Outcomes::after_snapshot(10);
        assert!(!outcomes.is_complete_after(9) && outcomes.is_complete_after(10));
        for index in 11..=11 + OUTCOMES_MAX as u64 {
            outcomes.record(index, id(index), Outcome::Evicted);
        }
        assert_eq!(outcomes.find(id(11), 10), None);
        assert!(!outcomes.is_complete_after(10));
        assert_eq!(outcomes.find(id(12), 11), Some(Outcome::Evicted));
        assert!(outcomes.is_complete_after(11));
    }
}
