//! The raft log in memory: every position of it, and the bytes of the newest entries.
//!
//! raft-rs copies entries per follower, per `Ready` and per apply. So it holds a *handle* of each
//! entry, index and term and one byte for the kind, and the bytes live here, shared. Those of
//! entries that are applied, and durable, are released when they take too much room; the entry's
//! term, kind and size stay:
//!
//! ```text
//!   base       bytes on disk only    bytes in memory                 last
//!    |  +-----------------------+--------------------------------------+
//!    v  v                       |                                      v
//!   [4] 5 6 7 8 9 10 11 12 ...  | 40 41 42 43 44         45 46         46
//!    ^          ^               ^            ^           ^
//!    |          snapshot.index  resident     applied     staged: given to raft-rs, not yet
//!    its term is known, its bytes are gone                       through a Ready
//! ```
//!
//! A follower that lags behind `resident` is served from the disk. raft-rs asks for entries and is
//! told that they are not there yet; [`take_wanted`](LogCache::take_wanted) says which, the log
//! reader reads them, [`lend`](LogCache::lend) puts their bytes in place, raft-rs asks again and
//! the message is made, and [`reclaim`](LogCache::reclaim) releases them again. So of a whole log
//! no more than a message for each such follower is in memory at a time.
//!
//! Invariants:
//! - `entries` is contiguous from `base.index + 1`; `term(base.index)` is always known. raft-rs
//!   panics when the term of the entry before the first one is not.
//! - `base.index` never passes the newest snapshot. `resident - 1` never passes what has been
//!   applied, nor what is durable: raft-rs hands out everything from the applied index on,
//!   synchronously.
//! - An append to a node of C dqlite reaches at least the first entry of the leader's term
//!   (`send_floor`). A follower that accepts such a message holds nothing of another leader after
//!   it, so whatever last index it reports is a real match. Nodes of dq report what they have
//!   compared, and get the log in messages of any size. So do all while the log has pieces of
//!   transactions, which only nodes of dq get.
//!
//! Left out: the files. Their writer gets its entries from the driver's effects, and their reader a
//! range of positions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dq_wire::{BARRIER_PAYLOAD, EntryKind};
use raft::eraftpb::Entry;
use raft::storage::RaftState;

use crate::types::{LogEntry, Payload, SnapshotMeta};

mod lending;
mod storage;

/// Bytes to aim for in one AppendEntries to a follower that lags.
const CHUNK_BYTES: u64 = 1 << 20;

/// Most bytes that one AppendEntries is stretched to for reaching the first entry of the term;
/// beyond them the follower gets a snapshot, if one can help it.
const STRETCH_BYTES: u64 = 64 << 20;

/// Most entries that fit in one AppendEntries: its header is at most 4 MiB, 16 bytes each.
const MESSAGE_ENTRIES: u64 = 262_141;

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct EntryId {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// The part of the log to keep before a snapshot, for followers that lag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trailing {
    /// Entries to keep; more if a live follower lacks them.
    pub entries: u64,
    /// Most bytes of them to keep, whichever follower lacks them: beyond this a snapshot is less
    /// work.
    pub bytes: u64,
}

/// One entry of the log.
#[derive(Debug)]
struct Slot {
    term: u64,
    kind: EntryKind,
    /// A piece of a transaction.
    is_piece: bool,
    /// Length of the payload in bytes.
    size: u64,
    /// Bytes on the wire of all entries up to this one, from an arbitrary beginning.
    end: u64,
    /// `None` if the bytes are on disk only.
    payload: Option<Payload>,
}

/// See the [module documentation](self).
pub(crate) struct LogCache {
    base: EntryId,
    entries: VecDeque<Slot>,
    /// The `end` of the entry at the base.
    base_end: u64,
    /// All entries from this index on have their bytes here.
    resident: u64,
    /// Bytes of payloads held, without those that are lent.
    payload_bytes: u64,
    /// Number of entries that are pieces of transactions.
    pieces: usize,
    staged: BTreeMap<EntryId, (EntryKind, Payload)>,
    snapshot: Option<SnapshotMeta>,
    initial: RaftState,
    send_floor: u64,
    /// The last entry that is applied and durable, and so the end of any snapshot.
    applied: u64,
    snapshot_wanted: Cell<bool>,
    /// Indexes from which followers that lag need entries from disk.
    wanted: RefCell<BTreeSet<u64>>,
    /// Entries up to here could not be read back: they count as compacted.
    unreadable: u64,
}

impl LogCache {
    /// Returns the log as it was on disk; `entries` are contiguous, not behind `snapshot`, and
    /// begin somewhere up to the entry after it.
    ///
    /// With trailing entries from `a` on, the term of `a - 1` is unknown: then entry `a` is kept
    /// for its term only.
    pub(crate) fn new(snapshot: Option<SnapshotMeta>, entries: Vec<LogEntry>) -> LogCache {
        let at_snapshot = snapshot
            .as_ref()
            .map_or(EntryId::default(), SnapshotMeta::id);
        let mut entries = VecDeque::from(entries);
        let base = match entries.front() {
            Some(first) if first.index <= at_snapshot.index && first.index > 1 => {
                entries.pop_front().expect("just looked at").id()
            }
            Some(first) if first.index == 1 => EntryId::default(),
            _ => at_snapshot,
        };
        let mut cache = LogCache {
            base,
            entries: VecDeque::with_capacity(entries.len()),
            base_end: 0,
            resident: base.index + 1,
            payload_bytes: 0,
            pieces: 0,
            staged: BTreeMap::new(),
            snapshot,
            initial: RaftState::default(),
            send_floor: 0,
            applied: 0,
            snapshot_wanted: Cell::new(false),
            wanted: RefCell::default(),
            unreadable: 0,
        };
        for entry in &entries {
            cache.push(entry);
        }
        cache
    }

    /// Sets the state that raft-rs reads once, when it is made.
    pub(crate) fn set_initial(&mut self, initial: RaftState) {
        self.initial = initial;
    }

    /// Sets the first entry of the leader's term, which every append has to reach; 0 if no follower
    /// depends on that.
    pub(crate) fn set_send_floor(&mut self, index: u64) {
        self.send_floor = index;
    }

    /// Returns the entry that every append has to reach.
    fn floor(&self) -> u64 {
        match self.pieces {
            0 => self.send_floor,
            _ => 0,
        }
    }

    /// Returns the index of the last entry that is a piece of a transaction, if there is one.
    pub(crate) fn last_piece(&self) -> Option<u64> {
        if self.pieces == 0 {
            return None;
        }
        let position = self.entries.iter().rposition(|slot| slot.is_piece)?;
        Some(self.base.index + 1 + position as u64)
    }

    /// Takes note of a follower that needs a newer snapshot.
    pub(crate) fn want_snapshot(&self) {
        self.snapshot_wanted.set(true);
    }

    /// Returns true once after a follower needed a snapshot that does not exist yet.
    pub(crate) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    /// Takes the indexes from which followers need entries that are on disk only.
    pub(crate) fn take_wanted(&self) -> BTreeSet<u64> {
        self.wanted.take()
    }

    /// Returns the newest snapshot on disk.
    pub(crate) fn newest_snapshot(&self) -> Option<&SnapshotMeta> {
        self.snapshot.as_ref()
    }

    /// Returns the index behind which the entries begin.
    pub(crate) fn base(&self) -> u64 {
        self.base.index
    }

    /// Returns the last index, that of the base if there are no entries.
    pub(crate) fn last(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    /// Returns the bytes held, payloads and bookkeeping.
    pub(crate) fn bytes(&self) -> u64 {
        self.payload_bytes + (self.entries.len() * size_of::<Slot>()) as u64
    }

    /// Returns the bytes of payloads held.
    pub(crate) fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    /// Returns the count of entries that were given to raft-rs and have not come through a `Ready`.
    pub(crate) fn staged(&self) -> usize {
        self.staged.len()
    }

    /// Returns the term at `index`, if it is known.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            Some(self.base.term)
        } else {
            self.slot(index).map(|slot| slot.term)
        }
    }

    /// Returns the entry at `index`, if its bytes are in memory.
    pub(crate) fn get(&self, index: u64) -> Option<LogEntry> {
        let slot = self.slot(index)?;
        Some(LogEntry {
            index,
            term: slot.term,
            kind: slot.kind,
            payload: slot.payload.clone()?,
        })
    }

    fn slot(&self, index: u64) -> Option<&Slot> {
        self.entries.get(self.position(index)?)
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.index + 1)?).ok()
    }

    /// Keeps the bytes of an entry that raft-rs is about to be given.
    pub(crate) fn stage(&mut self, at: EntryId, kind: EntryKind, payload: Payload) {
        self.staged.insert(at, (kind, payload));
    }

    /// Drops the staged entries that did not come through a `Ready`: raft-rs had them already, or
    /// refused them.
    pub(crate) fn unstage(&mut self) {
        self.staged.clear();
    }

    /// Returns an entry that raft-rs hands out for storing, with its bytes. `None` for a position
    /// that was not staged, which cannot happen with this driver.
    pub(crate) fn unstaged(&mut self, entry: &Entry) -> Option<LogEntry> {
        let at = EntryId {
            index: entry.index,
            term: entry.term,
        };
        let (kind, payload) = match self.staged.remove(&at) {
            Some(staged) => staged,
            // raft-rs makes one entry by itself, the first of a term.
            None if entry.context.is_empty() => (
                EntryKind::Barrier,
                Bytes::from_static(&BARRIER_PAYLOAD).into(),
            ),
            None => {
                let have = self.get(at.index).filter(|have| have.term == at.term)?;
                (have.kind, have.payload)
            }
        };
        Some(LogEntry {
            index: at.index,
            term: at.term,
            kind,
            payload,
        })
    }

    /// Appends entries, contiguous among themselves, removing those that they replace. Returns the
    /// first index that was removed.
    pub(crate) fn append(&mut self, new: &[LogEntry]) -> Option<u64> {
        let first = new.first()?.index;
        assert!(
            first >= self.resident,
            "what is applied, and all that is on disk only, is never replaced"
        );
        assert!(
            first <= self.last() + 1,
            "entries are appended without a gap"
        );
        let truncated = (first <= self.last()).then_some(first);
        while self.last() >= first {
            let old = self.entries.pop_back().expect("last() counts it");
            self.payload_bytes -= old.size;
            self.pieces -= usize::from(old.is_piece);
        }
        for entry in new {
            debug_assert_eq!(entry.index, self.last() + 1);
            self.push(entry);
        }
        truncated
    }

    fn push(&mut self, entry: &LogEntry) {
        let size = entry.payload.len() as u64;
        let before = self.entries.back().map_or(self.base_end, |slot| slot.end);
        self.payload_bytes += size;
        let is_piece = entry.is_piece();
        self.pieces += usize::from(is_piece);
        self.entries.push_back(Slot {
            term: entry.term,
            kind: entry.kind,
            is_piece,
            size,
            end: before + ENTRY_HEADER + size,
            payload: Some(entry.payload.clone()),
        });
    }

    /// Continues after an installed snapshot, without any entry.
    pub(crate) fn restore(&mut self, meta: SnapshotMeta) {
        self.base = meta.id();
        self.entries.clear();
        self.base_end = 0;
        self.resident = self.base.index + 1;
        self.payload_bytes = 0;
        self.pieces = 0;
        self.snapshot = Some(meta);
    }

    /// Drops the entries up to a snapshot that this node has taken, except `trailing` and those
    /// after `needed`, which a live follower still lacks. Returns the index behind which entries
    /// are kept; `None` if an installed snapshot is newer.
    pub(crate) fn compact(
        &mut self,
        meta: SnapshotMeta,
        trailing: Trailing,
        needed: Option<u64>,
    ) -> Option<u64> {
        let newer = |newest: &SnapshotMeta| newest.index > meta.index;
        if self.term_at(meta.index) != Some(meta.term) || self.snapshot.as_ref().is_some_and(newer)
        {
            return None;
        }
        let by_count = meta.index.saturating_sub(trailing.entries);
        let keep_after = needed.map_or(by_count, |needed| needed.min(by_count));
        while self.base.index < keep_after
            || self.base.index < meta.index
                && self.bytes_between(self.base.index + 1, meta.index) > trailing.bytes
        {
            self.drop_first();
        }
        self.snapshot = Some(meta);
        Some(self.base.index)
    }

    fn drop_first(&mut self) {
        let first = self
            .entries
            .pop_front()
            .expect("the base is below a snapshot of this log");
        self.base = EntryId {
            index: self.base.index + 1,
            term: first.term,
        };
        self.base_end = first.end;
        self.pieces -= usize::from(first.is_piece);
        if self.resident <= self.base.index {
            self.payload_bytes -= first.size;
            self.resident = self.base.index + 1;
        }
    }

    /// Releases the bytes of the oldest entries, which are durable and applied up to `applied`,
    /// until those of the others take no more than `bytes_max`.
    pub(crate) fn evict(&mut self, applied: u64, bytes_max: u64) {
        self.applied = applied;
        while self.payload_bytes > bytes_max && self.resident <= applied {
            let Some(position) = self.position(self.resident) else {
                return;
            };
            let Some(slot) = self.entries.get_mut(position) else {
                return;
            };
            slot.payload = None;
            self.payload_bytes -= slot.size;
            self.resident += 1;
        }
    }

    /// Returns the bytes of the entries `low..=high` on the wire.
    pub(crate) fn bytes_between(&self, low: u64, high: u64) -> u64 {
        let end = |index: u64| match self.slot(index.min(self.last())) {
            Some(slot) => slot.end,
            None => self.base_end,
        };
        end(high).saturating_sub(end(low.saturating_sub(1)))
    }

    /// Returns true if a follower can continue from a snapshot at `index`. After a restart of all
    /// nodes a leader may have much that is not applied: there is no snapshot of it.
    fn reaches_floor_from(&self, index: u64) -> bool {
        let floor = self.floor().min(self.last());
        index >= self.base.index
            && index >= self.unreadable
            && floor.saturating_sub(index) <= MESSAGE_ENTRIES
            && (index >= self.applied || self.bytes_between(index + 1, floor) <= STRETCH_BYTES)
    }
}

impl LogEntry {
    pub(crate) fn id(&self) -> EntryId {
        let (index, term) = (self.index, self.term);
        EntryId { index, term }
    }
}

impl SnapshotMeta {
    fn id(&self) -> EntryId {
        EntryId {
            index: self.index,
            term: self.term,
        }
    }
}

/// Returns raft-rs's handle of an entry.
pub(crate) fn handle(index: u64, term: u64, kind: EntryKind) -> Entry {
    Entry {
        index,
        term,
        context: vec![kind as u8].into(),
        ..Entry::default()
    }
}

/// Bytes of an entry on the wire besides its payload.
const ENTRY_HEADER: u64 = 16;
