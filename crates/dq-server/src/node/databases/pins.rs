//! Tracks the old versions that readers pin, and limits the pages they keep alive.
//!
//! Under MVCC, a streaming statement, an open transaction or an unread dump pins the version it started with, and with
//! it every page replaced since. [`Settings::old_pages_max`] limits these old pages. Above the limit, the oldest reader
//! that pins any is aborted, repeatedly until the limit holds.
//!
//! An exact count compares the page tables of neighbouring versions, at a cost proportional to their differences, so it
//! is done lazily. Old pages can grow by at most the number of replaced pages, which each version records, and they are
//! only counted when that estimate exceeds the limit.
//!
//! The limit is one of memory. Old pages in the page file or the spill file only count once the disk is short of room.
//!
//! Uncommitted versions are not old, and snapshots being written are not readers, so neither is counted.
//!
//! [`Settings::old_pages_max`]: crate::config::Settings::old_pages_max

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_vfs::{PAGE_SIZE, Version};

use crate::error::SNAPSHOT_TOO_OLD;
use crate::node::request::State;
use crate::node::request::admin::Dump;
use crate::node::request::read_confirmation::PROGRAM_READS;
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{DatabaseRegistry, Output, Replica};

/// With less free space than this, in bytes, old pages on the disk count like those in memory.
const DISK_RESERVE: u64 = 1 << 30;

/// This many pages on the disk take a page of memory, for their entries in a page table.
const ENTRIES_PER_PAGE: u64 = 128;

/// The version that each reader has pinned.
#[derive(Debug, Default)]
pub(crate) struct PinTracker {
    /// Ordered by version number, and therefore by age.
    by_version: BTreeMap<(u64, ConnId), Pin>,
    numbers: BTreeMap<ConnId, u64>,
    /// Pages replaced since the last count.
    replaced: u64,
    /// Old pages at the last count.
    counted: u64,
    /// Further ones on the disk, which did not count then.
    on_disk: u64,
}

#[derive(Debug)]
struct Pin {
    database: Bytes,
    version: Version,
}

impl PinTracker {
    /// Records that a connection pins this version, replacing its previous pin.
    pub(crate) fn pin(&mut self, id: ConnId, database: &Bytes, version: Version) {
        let number = version.number();
        if self.numbers.get(&id) == Some(&number) {
            return;
        }
        self.unpin(id);
        self.numbers.insert(id, number);
        let pin = Pin {
            database: database.clone(),
            version,
        };
        self.by_version.insert((number, id), pin);
    }

    /// Like [`PinTracker::pin`], for a version that `newest` had already replaced before it was recorded.
    pub(crate) fn pin_old(&mut self, id: ConnId, name: &Bytes, old: Version, newest: &Version) {
        let replaced = newest.replaced_since(&old);
        self.pin(id, name, old);
        self.replaced += replaced;
    }

    /// Releases a connection's pin.
    pub(crate) fn unpin(&mut self, id: ConnId) {
        if let Some(number) = self.numbers.remove(&id) {
            self.by_version.remove(&(number, id));
        }
        if self.by_version.is_empty() {
            self.replaced = 0;
            (self.counted, self.on_disk) = (0, 0);
        }
    }

    /// Returns whether a connection pins a version.
    pub(crate) fn has(&self, id: ConnId) -> bool {
        self.numbers.contains_key(&id)
    }

    /// Records that a database has advanced to `newer`.
    pub(crate) fn moved(&mut self, older: &Version, newer: &Version) {
        self.count_replaced(newer.replaced_since(older));
    }

    /// Records that a commit has replaced or removed this many pages.
    pub(crate) fn count_replaced(&mut self, pages: u64) {
        if !self.by_version.is_empty() {
            self.replaced += pages;
        }
    }

    /// Returns an upper bound on the current number of old pages.
    pub(crate) fn at_most(&self) -> u64 {
        self.counted + self.replaced
    }

    /// Returns whether an exact count is needed. A count can visit every page, so its cost is amortised by requiring a
    /// fraction of `limit` to be replaced between counts.
    fn is_due(&self, limit: u64) -> bool {
        self.at_most() > limit && self.replaced > limit / 16
    }

    /// Counts the pages that only old pinned versions contain, and returns the oldest reader that pins any.
    fn count<'a>(
        &mut self,
        has_disk_room: bool,
        committed: impl Fn(&Bytes) -> Option<&'a Version>,
    ) -> Option<ConnId> {
        let mut newer: BTreeMap<&Bytes, &Version> = BTreeMap::new();
        let mut oldest = None;
        (self.counted, self.on_disk, self.replaced) = (0, 0, 0);
        for ((number, id), pin) in self.by_version.iter().rev() {
            let Some(current) = committed(&pin.database) else {
                continue;
            };
            if *number >= current.number() {
                continue;
            }
            let next = newer.insert(&pin.database, &pin.version);
            let (in_memory, in_file) = pin.version.placed_pages_not_in(next.unwrap_or(current));
            let exempt = if has_disk_room {
                in_file - in_file / ENTRIES_PER_PAGE
            } else {
                0
            };
            let pages = in_memory + in_file - exempt;
            self.on_disk += exempt;
            self.counted += pages;
            // Readers of the same version are equally old, and its pages are freed when the last of them finishes.
            if pages > 0 || oldest.is_some_and(|(other, _)| other == *number) {
                oldest = Some((*number, *id));
            }
        }
        oldest.map(|(_, id)| id)
    }
}

impl DatabaseRegistry {
    /// Updates a connection's pin after a statement has finished or paused.
    pub(crate) fn track(&mut self, conn: &mut Conn) {
        let (id, pins) = (conn.id, &mut self.pins);
        if let Some(Dump {
            database, version, ..
        }) = &conn.dumped
        {
            return pins.pin(id, database, version.clone());
        }
        let Some(session) = &mut conn.session else {
            return pins.unpin(id);
        };
        if let Some(pages) = &session.pages {
            return match &pages.pin {
                Some(version) => pins.pin(id, &session.database, version.clone()),
                None => pins.unpin(id),
            };
        }
        let Some(handle) = &mut session.handle else {
            return; // a job has it
        };
        handle.db().release();
        session.sqlite = handle.memory();
        session.has_caches = true;
        match handle.db().pinned_version() {
            Some(version) => pins.pin(id, &session.database, version),
            None => pins.unpin(id),
        }
    }
}

impl Replica {
    /// Aborts the oldest readers until the old pages are within the limit.
    pub(crate) fn evict_old_readers(&mut self) {
        let limit = (self.settings.old_pages_max / PAGE_SIZE) as u64;
        let pins = &mut self.databases.pins;
        // This runs after every input, and usually no reader holds anything.
        if pins.on_disk == 0 && !pins.is_due(limit) {
            return;
        }
        let has_disk_room = self
            .settings
            .disk_free()
            .is_some_and(|free| free >= DISK_RESERVE);
        if !has_disk_room {
            pins.replaced += std::mem::take(&mut pins.on_disk);
        }
        if !pins.is_due(limit) {
            return;
        }
        loop {
            let databases = &self.databases.by_name;
            let committed = |name: &Bytes| databases.get(name).map(|database| &database.committed);
            let oldest = self.databases.pins.count(has_disk_room, committed);
            if self.databases.pins.counted <= limit {
                return;
            }
            let Some(id) = oldest else { return };
            let reader = if id >= PROGRAM_READS {
                "an in-process read".to_owned()
            } else {
                format!("the read of {}", self.sessions.origin(id))
            };
            log::warn!(
                "node {}: aborted {reader}, the oldest: reads hold {} MiB of old pages; see --old-pages-mib",
                self.settings.id,
                (self.databases.pins.counted * PAGE_SIZE as u64) >> 20
            );
            if id >= PROGRAM_READS {
                self.out.push_back(Output::EndRead(id))
            } else {
                self.with(id, Replica::end_reader)
            }
            // A job may still hold the version, but it has been interrupted.
            self.databases.pins.unpin(id);
        }
    }

    /// Forces a connection to release its version. Either its current statement or its next one fails.
    fn end_reader(&mut self, conn: &mut Conn) {
        if conn.dumped.is_some() {
            // The response to a dump cannot report a failure.
            return self.abort_connection(conn);
        }
        if let Some(pages) = conn.pages() {
            pages.pin = None;
            return;
        }
        let Some(session) = &mut conn.session else {
            return;
        };
        let name = session.database.clone();
        let request = conn.request.as_ref();
        let may_have_rows = request.is_some_and(|it| it.sent_rows || it.batch.is_some());
        match request.map(|request| &request.state) {
            Some(State::Running) => {
                session.outdated = true;
                session.interrupt.interrupt();
                // Check again later, because an interrupt has no effect on a statement that is still queued for a
                // worker.
                self.sessions.schedule_check(conn, self.now);
            }
            // Any response is already complete, so only the transaction is rolled back.
            None | Some(State::AwaitingCommit { then: None, .. }) => {
                self.abort_transaction(conn, Some(&SNAPSHOT_TOO_OLD));
            }
            // The statement has not started. It may be the ROLLBACK, which must not be refused.
            Some(State::AwaitingLeader(_) | State::AwaitingIndex { .. } | State::Ready(..))
                if !may_have_rows =>
            {
                self.abort_transaction(conn, Some(&SNAPSHOT_TOO_OLD));
            }
            Some(_) => {
                if let Some(head) = self.leadership.head(&name) {
                    head.lock.leave(conn.id);
                }
                self.release_write_lock(conn, &name, false);
                self.end_outdated(conn);
            }
        }
    }

    /// Fails the current request and rolls back its transaction.
    pub(crate) fn end_outdated(&mut self, conn: &mut Conn) {
        if let Some(session) = &mut conn.session {
            session.outdated = false;
        }
        self.finish_aborted(conn, SNAPSHOT_TOO_OLD.code, SNAPSHOT_TOO_OLD.message);
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::{Page, PageNo};

    use super::*;

    fn pages(range: std::ops::Range<u32>, fill: u8) -> Vec<(PageNo, Page)> {
        let page = |no| (PageNo(no), Page::copy_from(&[fill; PAGE_SIZE]));
        range.map(page).collect()
    }

    fn name() -> Bytes {
        Bytes::from_static(b"db")
    }

    #[test]
    fn old_pages_are_counted_once() {
        let first = Version::from_pages(1, pages(1..101, 1).into_iter().map(|(_, page)| page));
        let second = first.successor(2, &pages(1..11, 2), 100);
        let third = second.successor(3, &pages(6..21, 3), 100);
        let mut pins = PinTracker::default();
        pins.moved(&first, &second);
        assert_eq!(pins.at_most(), 0, "nobody reads");
        pins.pin(7, &name(), first.clone());
        pins.pin(8, &name(), first.clone());
        pins.pin(9, &name(), second.clone());
        pins.moved(&first, &second);
        pins.moved(&second, &third);
        assert_eq!(pins.at_most(), 25);
        assert!(pins.is_due(24) && !pins.is_due(25));
        let committed = |_: &Bytes| Some(&third);
        assert_eq!(pins.count(true, committed), Some(7), "the oldest");
        assert_eq!(pins.counted, 10 + 15);
        pins.unpin(7);
        assert_eq!(pins.count(true, committed), Some(8));
        assert_eq!(pins.counted, 10 + 15);
        pins.unpin(8);
        assert_eq!(pins.count(true, committed), Some(9));
        assert_eq!(pins.counted, 15);
        pins.unpin(9);
        assert_eq!((pins.count(true, committed), pins.at_most()), (None, 0));
    }

    #[test]
    fn eviction_skips_readers_that_pin_no_old_pages() {
        let quiet = Version::from_pages(1, pages(1..101, 1).into_iter().map(|(_, page)| page));
        let busy = quiet.clone().with_number(2);
        let newer = busy.successor(3, &pages(1..51, 2), 100);
        let mut pins = PinTracker::default();
        pins.pin(1, &Bytes::from_static(b"quiet"), quiet.clone());
        pins.pin(2, &name(), busy);
        let committed = |database: &Bytes| {
            if database == "quiet" {
                Some(&quiet)
            } else {
                Some(&newer)
            }
        };
        assert_eq!(pins.count(true, committed), Some(2));
        assert_eq!(pins.counted, 50);
    }

    #[test]
    fn rewritten_pages_are_counted_once() {
        let mut current =
            Version::from_pages(1, pages(1..101, 1).into_iter().map(|(_, page)| page));
        let mut pins = PinTracker::default();
        pins.pin(1, &name(), current.clone());
        for number in 2..200 {
            let next = current.successor(number, &pages(1..5, number as u8), 100);
            pins.moved(&current, &next);
            current = next;
            if pins.is_due(20) {
                pins.count(true, |_| Some(&current));
                assert_eq!(pins.counted, 4);
            }
        }
        assert!(pins.at_most() <= 21 + 4);
    }
}
