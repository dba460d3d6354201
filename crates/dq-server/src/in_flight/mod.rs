//! Lets a read under a follower's lease wait only for the entries that concern it.
//!
//! No node reveals an entry that the holder of a lease has not received. But one that it has received and not applied, which is
//! *in flight*, may be committed and acknowledged already, or may never be. The [rules for reads](crate::freshness) wait for all of
//! those. This module narrows that down, without I/O:
//!
//! - A read of a database that none of them changes does not wait.
//! - Otherwise it pins the [`Head`], the version after the last of them, and waits only when it needs a page that they change. Every
//!   other page is the same in all versions that the read could rightly see.
//! - If they change page 1, which every read needs, it waits before it begins. That page has the schema cookie, the size and the
//!   list of free pages, and SQLite keeps it for the whole transaction.
//!
//! Invariant: the list of entries is published together with the standing, so no read misses one that has a receipt.

mod guard;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dq_raft::{Driver, EntryKind, LogEntry};
use dq_vfs::Version;
use dq_wire::command::Command;

use crate::freshness::{Verdict, Wait};
use crate::node::Replica;
use guard::Fate;
pub use guard::{Guard, Head, Page, UnknownFate};

/// With more entries in flight than this, or more bytes, a read waits for all of them. Looking at them would take longer.
const ENTRIES_MAX: u64 = 64;
const BYTES_MAX: u64 = 512 << 10;

/// Returns the entries after `applied` that change what readers see, with their databases, unless there are too many.
fn entries_after(driver: &Driver, applied: u64) -> Option<Vec<(Bytes, LogEntry)>> {
    let (first, last) = (applied + 1, driver.last_index());
    if last.saturating_sub(applied) > ENTRIES_MAX || driver.entries_bytes(first, last) > BYTES_MAX {
        return None;
    }
    let mut entries = Vec::new();
    for index in first..=last {
        let entry = driver.entry(index)?;
        if entry.kind != EntryKind::Command {
            continue;
        }
        let bytes = entry.payload.to_bytes();
        let name = match Command::decode(&bytes).ok()? {
            Command::Frames(frames) => frames.name,
            Command::Deltas(deltas) => deltas.name,
            Command::Piece(chunk) if chunk.last => chunk.frames.name,
            Command::Piece(_)
            | Command::Undo { .. }
            | Command::Open { .. }
            | Command::Checkpoint { .. } => continue,
        };
        entries.push((bytes.slice_ref(name), entry));
    }
    Some(entries)
}

/// Narrows the wait for all entries in flight down to those of one database, for a client of the node.
pub(crate) fn narrow_for_client(node: &Replica, database: &[u8], wait: Wait) -> Verdict {
    let Some(entries) = entries_after(node.driver(), node.applied_index()) else {
        return Verdict::After(wait);
    };
    let last = entries.iter().rfind(|(name, _)| name == database);
    last.map_or(Verdict::Now, |(_, entry)| {
        Verdict::After(Wait::Index(entry.index))
    })
}

/// What a read in the node's process has to do.
#[derive(Debug, Clone)]
pub enum Admission {
    /// What the rules say.
    Verdict(Verdict),
    /// It may pin this version, and has to ask its guard for each page.
    Guarded(Head),
}

/// The entries in flight at one moment, by database. Clones are cheap.
#[derive(Debug, Clone, Default)]
pub struct InFlight(Option<Arc<BTreeMap<Bytes, Arc<Entries>>>>);

/// The entries in flight for one database, oldest first.
#[derive(Debug)]
struct Entries {
    entries: Vec<(LogEntry, Arc<Fate>)>,
    /// The version before them, if readers have the database open.
    base: Option<Version>,
    /// The first reader that needs it builds it, so that commits do not wait for that.
    head: OnceLock<Option<Head>>,
}

impl InFlight {
    /// Narrows the wait for all entries in flight down, for a read of one database.
    pub fn narrow(&self, database: &[u8], wait: Wait) -> Admission {
        let Some(databases) = &self.0 else {
            return Admission::Verdict(Verdict::After(wait));
        };
        let Some(own) = databases.get(database) else {
            return Admission::Verdict(Verdict::Now);
        };
        let build = || Head::build(own.base.as_ref()?, &own.entries);
        match own.head.get_or_init(build) {
            Some(head) => Admission::Guarded(head.clone()),
            None => {
                let last = own.entries.last().map(|(entry, _)| entry.index);
                Admission::Verdict(Verdict::After(last.map_or(wait, Wait::Index)))
            }
        }
    }
}

/// Follows a node's log on behalf of the readers in its process.
#[derive(Debug, Default)]
pub struct Tracker {
    /// The entries that readers may wait for, by index and term. Some may have been replaced.
    fates: BTreeMap<(u64, u64), Arc<Fate>>,
    current: InFlight,
}

impl Tracker {
    /// Records the fate of the entries that the node has got past. Call it after each input, before any read is released.
    pub fn settle(&mut self, node: &Replica) {
        while let Some(first) = self.fates.first_entry()
            && first.key().0 <= node.applied_index()
        {
            let ((index, term), fate) = first.remove_entry();
            let _ = fate.set(node.driver().term_at(index).map(|found| found == term));
        }
    }

    /// Returns the entries in flight. `newest` supplies the versions that readers have, which include the entries up to `shown`.
    pub fn in_flight(
        &mut self,
        node: &Replica,
        shown: u64,
        newest: impl Fn(&Bytes) -> Option<Version>,
    ) -> InFlight {
        let before = std::mem::take(&mut self.current).0.unwrap_or_default();
        let Some(entries) = entries_after(node.driver(), shown) else {
            return InFlight::default();
        };
        let mut databases = BTreeMap::<Bytes, Vec<_>>::new();
        for (name, entry) in entries {
            let fate = self.fates.entry((entry.index, entry.term)).or_default();
            (databases.entry(name).or_default()).push((entry, fate.clone()));
        }
        self.settle(node);
        let databases = databases.into_iter().map(|(name, entries)| {
            let id = |(entry, _): &(LogEntry, _)| (entry.index, entry.term);
            let is_same = |it: &&Arc<Entries>| it.entries.iter().map(id).eq(entries.iter().map(id));
            let same = before.get(&name).filter(is_same).cloned();
            let (base, head) = (newest(&name), OnceLock::new());
            let new = || Entries {
                entries,
                base,
                head,
            };
            (name, same.unwrap_or_else(|| Arc::new(new())))
        });
        self.current = InFlight(Some(Arc::new(databases.collect())));
        self.current.clone()
    }

    /// Lets go of the entries and versions, once the node has no lease.
    pub fn clear(&mut self) {
        self.current = InFlight::default();
    }
}
