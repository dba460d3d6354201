//! The in-memory Raft log: metadata for every entry, and payloads for the newest ones.
//!
//! raft-rs clones entries for each follower, each `Ready` and each apply. It therefore only gets a *handle* for each
//! entry (index, term and one byte for the kind), and the shared payloads live here. When they use too much memory, the
//! payloads of applied, durable entries are evicted; the term, kind and size are kept:
//!
//! ```text
//!   base       payload on disk only   payload in memory               last
//!    |  +-----------------------+--------------------------------------+
//!    v  v                       |                                      v
//!   [4] 5 6 7 8 9 10 11 12 ...  | 40 41 42 43 44         45 46         46
//!    ^          ^               ^            ^           ^
//!    |          snapshot.index  resident     applied     staged: passed to raft-rs, but
//!    only its term is known                                      not yet seen in a Ready
//! ```
//!
//! A follower that lags behind `resident` is served from disk. raft-rs asks for the entries and is told that they are
//! temporarily unavailable. [`take_wanted`](LogCache::take_wanted) reports which ones, the log reader loads them, and
//! [`lend`](LogCache::lend) puts their payloads in place. raft-rs then asks again and builds the message, after which
//! [`reclaim`](LogCache::reclaim) drops the payloads. At most one message's worth of old entries per lagging follower
//! is in memory at a time.
//!
//! Invariants:
//! - `entries` is contiguous from `base.index + 1`, and `term(base.index)` is always known. raft-rs panics if it cannot
//!   get the term of the entry before the first one.
//! - `base.index` never passes the newest snapshot. `resident - 1` never passes the applied index or the durable index,
//!   because raft-rs fetches everything after the applied index synchronously.
//! - An append to a C dqlite node extends at least to the first entry of the leader's term (`send_floor`). A follower
//!   that accepts such a message has no entries from another leader after it, so whatever last index it reports is a
//!   true match. dq nodes report only what they have checked, so their appends can be any size. The floor is also
//!   lifted while the log contains transaction chunks, which are only sent to dq nodes.
//!
//! This module does no I/O. The log writer gets its entries from the driver's effects, and the log reader gets an index
//! range.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dq_wire::{BARRIER_PAYLOAD, EntryKind};
use raft::eraftpb::Entry;
use raft::storage::RaftState;

use crate::types::{LogEntry, Payload, SnapshotMeta};
use deltas::DeltaExtent;

mod deltas;
mod lending;
mod storage;

/// Target size in bytes of an AppendEntries to a lagging follower.
const CHUNK_BYTES: u64 = 1 << 20;

/// How large an AppendEntries may grow in order to reach the first entry of the term. Beyond this, the follower is sent
/// a snapshot if one would help.
const STRETCH_BYTES: u64 = 64 << 20;

/// The maximum number of entries in one AppendEntries: its header is limited to 4 MiB, at 16 bytes per entry.
const MESSAGE_ENTRIES: u64 = 262_141;

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct EntryId {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// How much of the log to keep behind a snapshot, for lagging followers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trailing {
    /// The number of entries to keep. More are kept if a live follower still needs them.
    pub entries: u64,
    /// An upper bound on their size in bytes, even if a follower needs them. Beyond this, sending a snapshot is
    /// cheaper.
    pub bytes: u64,
    /// The most entries to keep for a silent follower, if that spares it a snapshot.
    pub entries_for_absent: u64,
}

impl Trailing {
    /// Keeps this many entries, and those that live followers need, within a bound in bytes.
    pub const fn new(entries: u64, bytes: u64) -> Trailing {
        Trailing {
            entries,
            bytes,
            entries_for_absent: 0,
        }
    }
}

#[derive(Debug)]
struct Slot {
    term: u64,
    kind: EntryKind,
    /// Whether the entry is one chunk of a multi-entry transaction.
    is_piece: bool,
    /// Length of the payload in bytes.
    size: u64,
    /// The cumulative wire size of all entries up to and including this one, from an arbitrary origin.
    end: u64,
    /// `None` if the payload has been evicted.
    payload: Option<Payload>,
}

/// See the [module documentation](self).
pub(crate) struct LogCache {
    base: EntryId,
    entries: VecDeque<Slot>,
    /// The `end` of the entry at the base.
    base_end: u64,
    /// All entries from this index on have their payloads in memory.
    resident: u64,
    /// The total size of resident payloads, excluding lent ones.
    payload_bytes: u64,
    /// The number of entries that are transaction chunks.
    chunks: usize,
    /// Where the page deltas end, if the log on disk may have any.
    deltas: Option<DeltaExtent>,
    staged: BTreeMap<EntryId, (EntryKind, Payload)>,
    snapshot: Option<SnapshotMeta>,
    initial: RaftState,
    send_floor: u64,
    /// The last entry that is both applied and durable. No snapshot can go beyond it.
    applied: u64,
    snapshot_wanted: Cell<bool>,
    /// The indexes from which lagging followers need entries read from disk.
    wanted: RefCell<BTreeSet<u64>>,
    /// Entries up to this index could not be read back, and are treated as compacted.
    unreadable: u64,
}

impl LogCache {
    /// Builds the cache from the recovered log. `entries` must be contiguous, start no later than the entry after
    /// `snapshot`, and not end before the snapshot.
    ///
    /// If the trailing entries start at index `a`, the term of `a - 1` is unknown, so entry `a` becomes the base and
    /// only its term is kept.
    pub(crate) fn new(snapshot: Option<SnapshotMeta>, entries: Vec<LogEntry>) -> LogCache {
        let at_snapshot = snapshot
            .as_ref()
            .map_or(EntryId::default(), SnapshotMeta::id);
        let deltas = DeltaExtent::of_recovered(&entries);
        let mut entries = VecDeque::from(entries);
        let base = match entries.front() {
            Some(first) if first.index <= at_snapshot.index && first.index > 1 => {
                entries.pop_front().expect("front() returned it").id()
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
            chunks: 0,
            deltas,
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

    /// Sets the initial state, which raft-rs reads once at construction.
    pub(crate) fn set_initial(&mut self, initial: RaftState) {
        self.initial = initial;
    }

    /// Sets the first index of the leader's term, which every append must reach. 0 means that no follower needs this.
    pub(crate) fn set_send_floor(&mut self, index: u64) {
        self.send_floor = index;
    }

    /// Returns the index that every append must reach.
    fn floor(&self) -> u64 {
        match self.chunks {
            0 => self.send_floor,
            _ => 0,
        }
    }

    /// Returns the index of the last transaction chunk, if any.
    pub(crate) fn last_chunk(&self) -> Option<u64> {
        if self.chunks == 0 {
            return None;
        }
        let position = self.entries.iter().rposition(|slot| slot.is_piece)?;
        Some(self.base.index + 1 + position as u64)
    }

    /// Records that a follower needs a newer snapshot.
    pub(crate) fn want_snapshot(&self) {
        self.snapshot_wanted.set(true);
    }

    /// Returns and clears the flag that says a follower needs a snapshot that does not exist yet.
    pub(crate) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    /// Takes the indexes from which followers need evicted entries.
    pub(crate) fn take_wanted(&self) -> BTreeSet<u64> {
        self.wanted.take()
    }

    /// Returns the newest snapshot on disk.
    pub(crate) fn newest_snapshot(&self) -> Option<&SnapshotMeta> {
        self.snapshot.as_ref()
    }

    /// Returns the index just before the first entry.
    pub(crate) fn base(&self) -> u64 {
        self.base.index
    }

    /// Returns the last index, or the base index if there are no entries.
    pub(crate) fn last(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    /// Returns the memory used, including bookkeeping.
    pub(crate) fn bytes(&self) -> u64 {
        self.payload_bytes + (self.entries.len() * size_of::<Slot>()) as u64
    }

    /// Returns the total size of resident payloads.
    pub(crate) fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    /// Returns the number of entries that were passed to raft-rs but have not yet appeared in a `Ready`.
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

    /// Returns the entry at `index` if its payload is in memory.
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

    /// Stores the payload of an entry whose handle is about to be passed to raft-rs.
    pub(crate) fn stage(&mut self, at: EntryId, kind: EntryKind, payload: Payload) {
        self.staged.insert(at, (kind, payload));
    }

    /// Drops staged entries that did not appear in a `Ready`, because raft-rs already had them or rejected them.
    pub(crate) fn unstage(&mut self) {
        self.staged.clear();
    }

    /// Reunites a handle that raft-rs wants persisted with its payload. Returns `None` if the entry was never staged,
    /// which cannot happen with this driver.
    pub(crate) fn unstaged(&mut self, entry: &Entry) -> Option<LogEntry> {
        let at = EntryId {
            index: entry.index,
            term: entry.term,
        };
        let (kind, payload) = match self.staged.remove(&at) {
            Some(staged) => staged,
            // The only entry that raft-rs creates itself is the no-op at the start of a term.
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

    /// Appends contiguous entries, first truncating any that they overwrite. Returns the first truncated index, if any.
    pub(crate) fn append(&mut self, new: &[LogEntry]) -> Option<u64> {
        let first = new.first()?.index;
        assert!(
            first >= self.resident,
            "evicted entries are applied, and never overwritten"
        );
        assert!(
            first <= self.last() + 1,
            "entries are appended without a gap"
        );
        let truncated = (first <= self.last()).then_some(first);
        while self.last() >= first {
            let old = self.entries.pop_back().expect("last() counts it");
            self.payload_bytes -= old.size;
            self.chunks -= usize::from(old.is_piece);
        }
        for entry in new {
            debug_assert_eq!(entry.index, self.last() + 1);
            self.push(entry);
        }
        self.note_deltas(new);
        truncated
    }

    fn push(&mut self, entry: &LogEntry) {
        let size = entry.payload.len() as u64;
        let before = self.entries.back().map_or(self.base_end, |slot| slot.end);
        self.payload_bytes += size;
        let is_piece = entry.is_piece();
        self.chunks += usize::from(is_piece);
        self.entries.push_back(Slot {
            term: entry.term,
            kind: entry.kind,
            is_piece,
            size,
            end: before + ENTRY_HEADER + size,
            payload: Some(entry.payload.clone()),
        });
    }

    /// Resets the log to an installed snapshot, dropping all entries.
    pub(crate) fn restore(&mut self, meta: SnapshotMeta) {
        self.base = meta.id();
        self.entries.clear();
        self.base_end = 0;
        self.resident = self.base.index + 1;
        self.payload_bytes = 0;
        self.chunks = 0;
        self.deltas = None;
        self.snapshot = Some(meta);
    }

    /// Compacts the log after a local snapshot, keeping the `trailing` entries and those after `needed`, which a live
    /// follower still lacks. Returns the new base index, or `None` if an installed snapshot has superseded this one.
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
        self.note_compaction(meta.index);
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
        self.chunks -= usize::from(first.is_piece);
        if self.resident <= self.base.index {
            self.payload_bytes -= first.size;
            self.resident = self.base.index + 1;
        }
    }

    /// Evicts the oldest payloads until the rest fit in `bytes_max`. Only entries up to `applied`, which must also be
    /// durable, are evicted.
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

    /// Returns the wire size of the entries `low..=high`.
    pub(crate) fn bytes_between(&self, low: u64, high: u64) -> u64 {
        let end = |index: u64| match self.slot(index.min(self.last())) {
            Some(slot) => slot.end,
            None => self.base_end,
        };
        end(high).saturating_sub(end(low.saturating_sub(1)))
    }

    /// Returns whether a follower can catch up from a snapshot at `index`. After a full cluster restart the leader may
    /// have many unapplied entries, which no snapshot can cover.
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

/// Returns the payload-free handle that stands for an entry inside raft-rs.
pub(crate) fn handle(index: u64, term: u64, kind: EntryKind) -> Entry {
    Entry {
        index,
        term,
        context: vec![kind as u8].into(),
        ..Entry::default()
    }
}

/// The wire size of an entry, excluding its payload.
const ENTRY_HEADER: u64 = 16;
