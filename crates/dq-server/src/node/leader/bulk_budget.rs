//! The budget that the large entries of all databases share.
//!
//! A follower holds each entry on the heap until it has applied it. Backpressure does not bound that, since it acts before a
//! statement starts, and each database can have a transaction under way by then. So a large transaction is only published
//! while the others in flight leave room for it. One that exceeds the whole budget is published alone.

use bytes::Bytes;
use dq_vfs::{PAGE_SIZE, WriteSet};

/// A transaction of up to this many pages is not charged, so that ordinary writes never queue behind bulk work.
const FREE_PAGES: usize = 64;

/// What a transaction takes from the budget.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Charge {
    database: Bytes,
    /// The number of the version that the transaction builds on.
    base: u64,
    bytes: usize,
}

impl Charge {
    pub(super) fn of(database: &Bytes, write_set: &WriteSet) -> Charge {
        Charge {
            database: database.clone(),
            base: write_set.base,
            bytes: write_set.pages.len() * PAGE_SIZE,
        }
    }
}

/// The large transactions that were admitted as single entries. Some may have been applied since.
#[derive(Debug, Default)]
pub(super) struct BulkBudget {
    charges: Vec<Charge>,
}

impl BulkBudget {
    /// Returns whether a transaction is free, or has been admitted already.
    pub(super) fn covers(&self, database: &Bytes, write_set: &WriteSet) -> bool {
        write_set.pages.len() <= FREE_PAGES
            || self.charges.contains(&Charge::of(database, write_set))
    }

    /// Keeps only the charges of the transactions that are in flight, given their database and base version.
    pub(super) fn retain(&mut self, is_in_flight: impl Fn(&Bytes, u64) -> bool) {
        self.charges
            .retain(|charge| is_in_flight(&charge.database, charge.base));
    }

    /// Adds a charge, and returns true, if it is the only one or the sum is at most `bytes_max`.
    pub(super) fn admit(&mut self, charge: Charge, bytes_max: usize) -> bool {
        let used: usize = self.charges.iter().map(|it| it.bytes).sum();
        let has_room = used == 0 || used + charge.bytes <= bytes_max;
        if has_room {
            self.charges.push(charge);
        }
        has_room
    }
}
