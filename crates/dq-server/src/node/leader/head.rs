//! The leader's view of a database: its uncommitted versions, its write lock, and the sessions waiting on them.
//!
//! ```text
//!        committed            head
//!            │                  │
//!   v1 ─ v2 ─ v3 ─── v4 ─ v5 ─ v6        versions, numbers only grow
//!                 └───────┘ └───┘
//!                 in flight  open batch
//! ```
//!
//! *Committed* is the version that Raft has committed and this node has applied. *Head* is the latest version executed
//! on this leader. A [`Head`] is dropped when the leadership ends. One connection at a time holds the write lock, for a
//! single request or for as long as its transaction is open. The others wait in FIFO order.
//!
//! Invariants:
//!
//! - The head's number is at least that of the committed version.
//! - There are waiters only while the write lock is held or reserved, or the database is under backpressure.
//! - A batch contains each page once, in its latest state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use bytes::Bytes;
use dq_raft::Payload;
use dq_vfs::{Page, PageNo, Version, WriteSet};
use dq_wire::command::set_commit_id;
use dq_wire::encode_frames_header;
use dq_wire::pages::CommitId;
use dq_wire::receipts::{Receipt, ReceiptsEncoder, WriteHash, WriteId};

use super::write_lock::WriteLock;
use crate::node::databases::snapshots::erasure::Outline;
use crate::node::databases::{base_id, deltas};
use crate::node::sessions::connection::ConnId;

/// Transactions join a batch until it holds this many pages. A larger transaction gets an entry of its own.
const BATCH_PAGES: usize = 256;

/// The head of a database, with its writers and the responses waiting for its versions.
#[derive(Debug)]
pub(crate) struct Head {
    /// The version that the next transaction starts from.
    pub(crate) version: Version,
    /// The number of the last version proposed to Raft, or 0 if this leadership has proposed none.
    pub(crate) proposed: u64,
    /// The number of transactions that are proposed and not yet applied.
    pub(crate) in_flight: u64,
    /// The size of the largest transaction in this leadership, in bytes.
    pub(crate) largest: usize,
    /// The write lock.
    pub(crate) lock: WriteLock,
    /// Responses that are waiting for a version to commit.
    pub(crate) awaiting: BTreeSet<(u64, ConnId)>,
    batches: VecDeque<CommitBatch>,
}

/// Transactions that will become one log entry.
#[derive(Debug)]
struct CommitBatch {
    base: Version,
    pages: BTreeMap<PageNo, Page>,
    effect: BatchEffect,
    sealed: bool,
    /// The entry's header, if this is the last chunk of a large transaction.
    head: Option<Vec<u8>>,
    /// The id of its last transaction, if a page client has sent that.
    id: Option<CommitId>,
    receipts: ReceiptsEncoder,
}

/// The effect of a batch's entry.
#[derive(Debug)]
pub(crate) struct BatchEffect {
    /// The version that the entry produces.
    pub(crate) version: Version,
    /// The size of the pages that its transactions published, in bytes.
    pub(crate) bytes: usize,
    /// Number of transactions.
    pub(crate) transactions: u64,
    /// The encoded receipts, once the batch has become an entry.
    pub(crate) trailer: Bytes,
}

impl Head {
    /// Returns the head of a database that has no uncommitted writes.
    pub(crate) fn new(committed: Version) -> Head {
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
    pub(crate) fn publish(
        &mut self,
        write_set: &WriteSet,
        number: u64,
    ) -> Result<Version, PublishError> {
        if !self
            .version
            .check_size(&write_set.pages, write_set.page_count)
        {
            return Err(PublishError::BadSize);
        }
        let base = self.version.clone();
        let version = base.successor(number, &write_set.pages, write_set.page_count);
        // In a shared entry, the nodes could not recognise a `VACUUM`.
        let replaced = version.replaced_since(&base);
        let rewrites = Outline::of(&base).is_some_and(|it| it.is_rewritten_by(&version, replaced));
        // A transaction that shrinks the file gets its own entry. In a shared batch, truncated pages could reappear if
        // a later transaction grew the file again without writing all of them.
        let alone = rewrites
            || write_set.delete_database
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
            self.batches.push_back(CommitBatch::on(base));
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

    /// Advances the head with the last chunk of a transaction whose other chunks are applied. `head` is the entry's
    /// header.
    pub(crate) fn publish_last_chunk(
        &mut self,
        head: Vec<u8>,
        pages: &[(PageNo, Page)],
        version: Version,
    ) {
        self.largest = self.largest.max(pages.len() * dq_vfs::PAGE_SIZE);
        let mut batch = CommitBatch::on(self.version.clone());
        batch.add(pages, &version);
        (batch.sealed, batch.head) = (true, Some(head));
        self.batches.push_back(batch);
        self.version = version;
    }

    /// Gives an id to the transaction that was just published. No later one joins its batch, so that every node knows
    /// the version that it has produced.
    pub(crate) fn identify_last(&mut self, id: CommitId) {
        if let Some(batch) = self.batches.back_mut() {
            (batch.sealed, batch.id) = (true, Some(id));
        }
    }

    /// Adds a receipt, as yet without a response, for the transaction that was just published.
    pub(crate) fn add_receipt(&mut self, write: WriteId) {
        if let Some(batch) = self.batches.back_mut() {
            let response = None;
            batch.receipts.push(Receipt { write, response });
        }
    }

    /// Adds the hash of go-dqlite's request for the transaction that was just published.
    pub(crate) fn add_hash(&mut self, answered: u64, write: WriteHash) {
        if let Some(batch) = self.batches.back_mut() {
            batch.receipts.push_hash(answered, write);
        }
    }

    /// Adds the response to a request's receipt. Only the last batch will do, since it commits after everything that the
    /// response depends on. A request that went on after its last commit may be too late for that.
    pub(crate) fn complete_receipt(&mut self, write: WriteId, response: &[u8]) {
        if let Some(batch) = self.batches.back_mut()
            && batch.receipts.last() == Some(write)
        {
            let response = Some(response);
            batch.receipts.push(Receipt { write, response });
        }
    }

    /// Returns whether the batches should be proposed now.
    ///
    /// With nothing in flight they never wait, which the last chunks of large transactions rely on. Otherwise
    /// they follow once they have one transaction for every `depth` in flight, so never at depth 0. By Little's law, that
    /// delays the average write by at most 1/`depth` of a round trip, and the entries in flight grow only with the
    /// logarithm of the load. A fixed window would be used up in a burst, and then stall writers for a whole round trip.
    pub(crate) fn is_due(&self, depth: u64) -> bool {
        self.in_flight == 0 || self.waiting() * depth > self.in_flight
    }

    /// Returns the number of transactions in the batches.
    fn waiting(&self) -> u64 {
        self.batches.iter().map(|it| it.effect.transactions).sum()
    }

    /// Takes the batches as entries to propose.
    pub(crate) fn take_entries(
        &mut self,
        name: &[u8],
        as_deltas: bool,
    ) -> Vec<(Payload, BatchEffect)> {
        self.in_flight += self.waiting();
        if let Some(last) = self.batches.back() {
            self.proposed = last.effect.version.number();
        }
        let batches = self.batches.drain(..);
        batches
            .map(|batch| batch.into_entry(name, as_deltas))
            .collect()
    }

    /// Returns whether any executed transaction is not applied yet.
    pub(crate) fn is_ahead(&self) -> bool {
        self.in_flight > 0 || !self.batches.is_empty()
    }

    /// Removes a session that has closed the database. Does not release its write lock.
    pub(crate) fn forget(&mut self, id: ConnId) {
        self.lock.leave(id);
        self.awaiting.retain(|(_, conn)| *conn != id);
    }
}

impl CommitBatch {
    /// Returns an empty batch on top of `base`.
    fn on(base: Version) -> CommitBatch {
        let effect = BatchEffect {
            version: base.clone(),
            bytes: 0,
            transactions: 0,
            trailer: Bytes::new(),
        };
        CommitBatch {
            base,
            pages: BTreeMap::new(),
            effect,
            sealed: false,
            head: None,
            id: None,
            receipts: ReceiptsEncoder::default(),
        }
    }

    /// Adds a transaction that produced `version`.
    fn add(&mut self, pages: &[(PageNo, Page)], version: &Version) {
        self.pages.extend(pages.iter().cloned());
        self.effect.version = version.clone();
        self.effect.bytes += pages.len() * dq_vfs::PAGE_SIZE;
        self.effect.transactions += 1;
    }

    fn into_entry(mut self, name: &[u8], as_deltas: bool) -> (Payload, BatchEffect) {
        let has_receipts = self.receipts.last().is_some();
        let trailer = Bytes::from(self.receipts.finish());
        // A leader has no use for its own hashes, and sharing the bytes would allocate.
        if has_receipts {
            self.effect.trailer = trailer.clone();
        }
        let trailer = Some(trailer).filter(|it| !it.is_empty());
        let versions = (&self.base, &self.effect.version);
        if as_deltas
            && self.head.is_none()
            && let Some(command) = deltas::encode(name, versions, &self.pages, self.id)
        {
            return (payload(command, [].iter(), trailer), self.effect);
        }
        let mut head = self.head.unwrap_or_else(|| {
            let numbers = self.pages.keys().map(|no| no.0);
            encode_frames_header(name, base_id(&self.base), numbers)
        });
        if let Some(id) = self.id {
            set_commit_id(&mut head, id);
        }
        (payload(head, self.pages.values(), trailer), self.effect)
    }
}

/// An entry with fewer pages comes from transactions that have only just written them, so they are still resident.
const PREFETCH_MIN: usize = 64;

/// Returns an entry's payload, sharing the pages instead of copying them, for which a small machine has no memory. So whoever
/// stores, sends or applies it has to [verify](dq_vfs::verify_spilled) the spilled ones.
pub(crate) fn payload<'a>(
    head: impl Into<Bytes>,
    pages: impl ExactSizeIterator<Item = &'a Page> + Clone,
    trailer: Option<Bytes>,
) -> Payload {
    if pages.len() >= PREFETCH_MIN {
        Page::prefetch(pages.clone());
    }
    let mut chunks = Vec::with_capacity(2 + pages.len());
    chunks.push(head.into());
    chunks.extend(pages.cloned().map(Bytes::from_owner));
    chunks.extend(trailer);
    Payload::new(chunks)
}

/// Why a write set was rejected instead of becoming the next head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PublishError {
    /// Replicas would end up with different database sizes.
    BadSize,
    /// It is not based on the current head.
    StaleBase { base: u64, head: Option<u64> },
    /// Its connection does not hold the write lock.
    NotLocked,
}

impl fmt::Display for PublishError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PublishError::BadSize => f.write_str("replicas would disagree on the size"),
            PublishError::StaleBase { base, head } => {
                write!(f, "made on version {base}, head is {head:?}")
            }
            PublishError::NotLocked => f.write_str("made without the write lock"),
        }
    }
}
