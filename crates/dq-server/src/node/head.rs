//! A database as a leader writes it: executed versions, the write lock, and the sessions that wait.
//!
//! ```text
//!        committed            head
//!            │                  │
//!   v1 ─ v2 ─ v3 ─── v4 ─ v5 ─ v6        versions, numbers only grow
//!                 └───────┘ └───┘
//!                 in flight  open batch
//! ```
//!
//! *Committed* is the version that raft has committed and this node has applied; *head* is the version that has
//! executed here. All that is in a [`Head`] ends with the leadership. One connection at a time holds the write lock: for
//! a request, and while its transaction is open. The others queue, first come, first served.
//!
//! Invariants: the number of the head is that of the committed version or higher; a waiter exists only while the write
//! lock is held, or the database waits for room; a batch holds each page once, in its last state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use bytes::Bytes;
use dq_raft::Payload;
use dq_vfs::{Page, PageNo, Version, WriteSet};
use dq_wire::encode_frames_header;

use super::database::base_id;
use super::writers::WriteLock;
use crate::node::session::ConnId;

/// Transactions join a batch until it holds this many pages; a larger transaction travels alone.
const BATCH_PAGES: usize = 256;

/// The head of a database, with its writers and the answers that wait for its versions.
#[derive(Debug)]
pub(super) struct Head {
    /// The version that the next transaction starts from.
    pub(super) version: Version,
    /// Number of the last version proposed to raft; 0 in a leadership that has proposed nothing yet.
    pub(super) proposed: u64,
    /// Entries proposed and not yet applied.
    pub(super) in_flight: usize,
    /// Bytes of the largest transaction in this leadership.
    pub(super) largest: usize,
    /// The write lock.
    pub(super) lock: WriteLock,
    /// Answers that wait for a version to be committed.
    pub(super) awaiting: BTreeSet<(u64, ConnId)>,
    batches: VecDeque<Batch>,
}

/// Transactions that will become one log entry.
#[derive(Debug)]
struct Batch {
    base: Version,
    pages: BTreeMap<PageNo, Page>,
    effect: Effect,
    sealed: bool,
    /// The bytes before the pages, if it is the last piece of a large transaction.
    head: Option<Vec<u8>>,
}

/// The effect of a batch's entry.
#[derive(Debug)]
pub(super) struct Effect {
    /// The version that the entry makes.
    pub(super) version: Version,
    /// Bytes of pages that its transactions published.
    pub(super) bytes: usize,
    /// Number of transactions.
    pub(super) transactions: u64,
}

impl Head {
    /// Returns the head of a database of which all is committed.
    pub(super) fn new(committed: Version) -> Head {
        Head {
            version: committed,
            proposed: 0,
            in_flight: 0,
            largest: 0,
            lock: WriteLock::default(),
            awaiting: BTreeSet::new(),
            batches: VecDeque::new(),
        }
    }

    /// Makes a write set the new head and adds it to the open batch.
    pub(super) fn publish(
        &mut self,
        write_set: &WriteSet,
        number: u64,
    ) -> Result<Version, BadSize> {
        if !self
            .version
            .check_size(&write_set.pages, write_set.page_count)
        {
            return Err(BadSize);
        }
        let base = self.version.clone();
        let version = base.successor(number, &write_set.pages, write_set.page_count);
        // A transaction that shrinks the file travels alone: joined with others, pages beyond the end could come back
        // when a later one grows the file again without writing all of them.
        let alone = write_set.delete_database
            || write_set.pages.len() > BATCH_PAGES
            || version.page_count() < base.page_count();
        let joins = !alone
            && self
                .batches
                .back()
                .is_some_and(|b| !b.sealed && b.pages.len() + write_set.pages.len() <= BATCH_PAGES);
        if !joins {
            if let Some(last) = self.batches.back_mut() {
                last.sealed = true;
            }
            self.batches.push_back(Batch::on(base));
        }
        let batch = self
            .batches
            .back_mut()
            .expect("a batch was just found or made");
        batch.add(&write_set.pages, &version);
        batch.sealed |= alone;
        self.version = version.clone();
        Ok(version)
    }

    /// Makes the new head of a transaction whose other pieces are applied. `head` is what comes before the pages in the
    /// entry.
    pub(super) fn publish_last_piece(
        &mut self,
        head: Vec<u8>,
        pages: &[(PageNo, Page)],
        version: Version,
    ) {
        self.largest = self.largest.max(pages.len() * dq_vfs::PAGE_SIZE);
        let mut batch = Batch::on(self.version.clone());
        batch.add(pages, &version);
        (batch.sealed, batch.head) = (true, Some(head));
        self.batches.push_back(batch);
        self.version = version;
    }

    /// Takes the batches as entries to propose, if no entry of this database is in flight: while one is, the next transactions
    /// join one batch, which is what makes many writers cheap.
    pub(super) fn take_entries(&mut self, name: &[u8]) -> Vec<(Payload, Effect)> {
        if self.in_flight > 0 {
            return Vec::new();
        }
        self.in_flight = self.batches.len();
        if let Some(last) = self.batches.back() {
            self.proposed = last.effect.version.number();
        }
        let batches = self.batches.drain(..);
        batches.map(|batch| batch.into_entry(name)).collect()
    }

    /// Returns whether any batch waits to be proposed.
    pub(super) fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Returns whether any transaction has executed and is not applied.
    pub(super) fn is_ahead(&self) -> bool {
        self.in_flight > 0 || self.has_batches()
    }

    /// Removes a session that has closed the database, except for its write lock.
    pub(super) fn forget(&mut self, id: ConnId) {
        self.lock.leave(id);
        self.awaiting.retain(|(_, conn)| *conn != id);
    }
}

impl Batch {
    /// Returns a batch without transactions.
    fn on(base: Version) -> Batch {
        let effect = Effect {
            version: base.clone(),
            bytes: 0,
            transactions: 0,
        };
        Batch {
            base,
            pages: BTreeMap::new(),
            effect,
            sealed: false,
            head: None,
        }
    }

    /// Adds a transaction that has made `version`.
    fn add(&mut self, pages: &[(PageNo, Page)], version: &Version) {
        self.pages.extend(pages.iter().cloned());
        self.effect.version = version.clone();
        self.effect.bytes += pages.len() * dq_vfs::PAGE_SIZE;
        self.effect.transactions += 1;
    }

    fn into_entry(self, name: &[u8]) -> (Payload, Effect) {
        let head = self.head.unwrap_or_else(|| {
            let numbers = self.pages.keys().map(|no| no.0);
            encode_frames_header(name, base_id(&self.base), numbers)
        });
        (payload(head, self.pages.values()), self.effect)
    }
}

/// Returns an entry's payload, which shares the pages.
pub(super) fn payload<'a>(
    head: Vec<u8>,
    pages: impl ExactSizeIterator<Item = &'a Page>,
) -> Payload {
    let mut chunks = Vec::with_capacity(1 + pages.len());
    chunks.push(Bytes::from(head));
    chunks.extend(pages.cloned().map(Bytes::from_owner));
    Payload::new(chunks)
}

/// The error for a write set that made no version: some replica would end up with another size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BadSize;

impl fmt::Display for BadSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("replicas would disagree on the size")
    }
}
