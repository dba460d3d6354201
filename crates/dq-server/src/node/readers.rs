//! Clients that read old versions, and the bound on the pages that are kept for them.
//!
//! A statement in mid-stream, an open transaction, a dump that is not read: each keeps the version that it began
//! with, and so every page that was replaced since. The bound on these old pages is [`Settings::old_pages_max`];
//! above it the oldest reader that keeps any is ended, until the bound holds.
//!
//! An exact count compares the page tables of neighbouring versions, which takes time in proportion to their
//! differences. So it is not done each time: old pages grow by no more than the pages that are replaced, a number
//! that each version knows, and they are counted only when that could be too many.
//!
//! Versions that are in flight or wait to be replicated are not old, and snapshots that are being
//! written are not readers: neither is counted.
//!
//! [`Settings::old_pages_max`]: crate::config::Settings::old_pages_max

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_vfs::{PAGE_SIZE, Version};

use super::questions::Dump;
use super::reads::PROGRAM_READS;
use super::requests::State;
use super::session::{Conn, ConnId};
use super::{Databases, Node, Output};
use crate::error::OUTDATED;

/// The readers, and the versions that they keep.
#[derive(Debug, Default)]
pub(super) struct Readers {
    /// By number of the version, and so by age.
    pins: BTreeMap<(u64, ConnId), Pin>,
    numbers: BTreeMap<ConnId, u64>,
    /// Pages replaced since the last count.
    replaced: u64,
    /// Old pages at the last count.
    counted: u64,
}

#[derive(Debug)]
struct Pin {
    database: Bytes,
    version: Version,
}

impl Readers {
    /// Records that this connection keeps this version, and no other one.
    pub(super) fn hold(&mut self, id: ConnId, database: &Bytes, version: Version) {
        let number = version.number();
        if self.numbers.get(&id) == Some(&number) {
            return;
        }
        self.let_go(id);
        self.numbers.insert(id, number);
        let pin = Pin {
            database: database.clone(),
            version,
        };
        self.pins.insert((number, id), pin);
    }

    /// As [`Readers::hold`], for a version that had been replaced by `newest` before it was recorded.
    pub(super) fn hold_old(&mut self, id: ConnId, name: &Bytes, old: Version, newest: &Version) {
        let replaced = newest.replaced_since(&old);
        self.hold(id, name, old);
        self.replaced += replaced;
    }

    /// Records that a connection keeps no version.
    pub(super) fn let_go(&mut self, id: ConnId) {
        if let Some(number) = self.numbers.remove(&id) {
            self.pins.remove(&(number, id));
        }
        if self.pins.is_empty() {
            self.replaced = 0;
            self.counted = 0;
        }
    }

    /// Returns whether a connection keeps a version.
    pub(super) fn has(&self, id: ConnId) -> bool {
        self.numbers.contains_key(&id)
    }

    /// Records that a database has moved on to `newer`.
    pub(super) fn moved(&mut self, older: &Version, newer: &Version) {
        if !self.pins.is_empty() {
            self.replaced += newer.replaced_since(older);
        }
    }

    /// Returns an upper bound of the old pages now.
    pub(super) fn at_most(&self) -> u64 {
        self.counted + self.replaced
    }

    /// Returns whether old pages have to be counted, for this limit. Each count takes up to as many steps as there
    /// are pages, so a part of the limit has to be replaced in between.
    fn is_due(&self, limit: u64) -> bool {
        self.at_most() > limit && self.replaced > limit / 16
    }

    /// Counts the pages that are in versions kept here and in no newer one, and returns the oldest reader that keeps
    /// any.
    fn count<'a>(&mut self, committed: impl Fn(&Bytes) -> Option<&'a Version>) -> Option<ConnId> {
        let mut newer: BTreeMap<&Bytes, &Version> = BTreeMap::new();
        let mut oldest = None;
        self.counted = 0;
        self.replaced = 0;
        for ((number, id), pin) in self.pins.iter().rev() {
            let Some(current) = committed(&pin.database) else {
                continue;
            };
            if *number >= current.number() {
                continue;
            }
            let next = newer.insert(&pin.database, &pin.version);
            let pages = pin.version.pages_not_in(next.unwrap_or(current));
            self.counted += pages;
            // If several readers keep the same version, the last one to end frees it, and all are equally old.
            if pages > 0 || oldest.is_some_and(|(other, _)| other == *number) {
                oldest = Some((*number, *id));
            }
        }
        oldest.map(|(_, id)| id)
    }
}

impl Databases {
    /// Records the version that a connection keeps, after a statement has ended or stopped.
    pub(super) fn track(&mut self, conn: &mut Conn) {
        let (id, readers) = (conn.id, &mut self.readers);
        if let Some(Dump { database, version }) = &conn.dumped {
            return readers.hold(id, database, version.clone());
        }
        let Some(session) = &mut conn.session else {
            return readers.let_go(id);
        };
        let Some(handle) = &mut session.handle else {
            return; // a job has it
        };
        handle.db().release();
        session.sqlite = handle.memory();
        match handle.db().pinned_version() {
            Some(version) => readers.hold(id, &session.database, version),
            None => readers.let_go(id),
        }
    }
}

impl Node {
    /// Ends the oldest readers while too many old pages are kept.
    pub(super) fn bound_readers(&mut self) {
        let limit = (self.settings.old_pages_max / PAGE_SIZE) as u64;
        if !self.databases.readers.is_due(limit) {
            return;
        }
        loop {
            let databases = &self.databases.by_name;
            let committed = |name: &Bytes| databases.get(name).map(|database| &database.committed);
            let oldest = self.databases.readers.count(committed);
            if self.databases.readers.counted <= limit {
                return;
            }
            let Some(id) = oldest else { return };
            let reader = if id >= PROGRAM_READS {
                "a read of this program".to_owned()
            } else {
                format!("the read of {}", self.sessions.origin(id))
            };
            log::warn!(
                "node {}: aborted {reader}, the oldest: reads hold {} MiB of old pages; see --old-pages-mib",
                self.settings.id,
                (self.databases.readers.counted * PAGE_SIZE as u64) >> 20
            );
            if id >= PROGRAM_READS {
                self.out.push_back(Output::EndRead(id))
            } else {
                self.with(id, Node::end_reader)
            }
            // Even if a job still has it: the interrupt is under way.
            self.databases.readers.let_go(id);
        }
    }

    /// Makes a connection release its version. Its statement fails, or its next request does.
    fn end_reader(&mut self, conn: &mut Conn) {
        if conn.dumped.is_some() {
            // The response to a dump cannot report a failure.
            return self.cut_off(conn);
        }
        let Some(session) = &mut conn.session else {
            return;
        };
        let name = session.database.clone();
        match conn.request.as_ref().map(|request| &request.state) {
            Some(State::Running) => {
                session.outdated = true;
                session.interrupt.interrupt();
                // An interrupt does nothing to a statement that still waits for a worker.
                self.sessions.look_again(conn, self.now);
            }
            // Its answer is made already; only its transaction is rolled back.
            None | Some(State::AwaitingCommit { then: None, .. }) => {
                session.outdated = true;
                self.roll_back(conn);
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

    /// Fails the request at work, and rolls its transaction back.
    pub(super) fn end_outdated(&mut self, conn: &mut Conn) {
        if let Some(session) = &mut conn.session {
            session.outdated = false;
        }
        self.cancel_request(conn);
        self.roll_back(conn);
        self.finish_refused(conn, &OUTDATED);
    }

    fn roll_back(&mut self, conn: &mut Conn) {
        if let Some(session) = &mut conn.session {
            session.proven = false;
            if let Some(handle) = &mut session.handle {
                handle.db().rollback();
            }
        }
        self.databases.track(conn);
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
    fn only_what_newer_versions_lack_counts_and_each_page_once() {
        let first = Version::from_pages(1, pages(1..101, 1).into_iter().map(|(_, page)| page));
        let second = first.successor(2, &pages(1..11, 2), 100);
        let third = second.successor(3, &pages(6..21, 3), 100);
        let mut readers = Readers::default();
        readers.moved(&first, &second);
        assert_eq!(readers.at_most(), 0, "nobody reads");
        readers.hold(7, &name(), first.clone());
        readers.hold(8, &name(), first.clone());
        readers.hold(9, &name(), second.clone());
        readers.moved(&first, &second);
        readers.moved(&second, &third);
        assert_eq!(readers.at_most(), 25);
        assert!(readers.is_due(24) && !readers.is_due(25));
        let committed = |_: &Bytes| Some(&third);
        assert_eq!(readers.count(committed), Some(7), "the oldest");
        assert_eq!(readers.counted, 10 + 15);
        readers.let_go(7);
        assert_eq!(readers.count(committed), Some(8));
        assert_eq!(readers.counted, 10 + 15);
        readers.let_go(8);
        assert_eq!(readers.count(committed), Some(9));
        assert_eq!(readers.counted, 15);
        readers.let_go(9);
        assert_eq!((readers.count(committed), readers.at_most()), (None, 0));
    }

    #[test]
    fn who_holds_nothing_that_is_gone_elsewhere_is_not_the_oldest() {
        let quiet = Version::from_pages(1, pages(1..101, 1).into_iter().map(|(_, page)| page));
        let busy = quiet.clone().with_number(2);
        let newer = busy.successor(3, &pages(1..51, 2), 100);
        let mut readers = Readers::default();
        readers.hold(1, &Bytes::from_static(b"quiet"), quiet.clone());
        readers.hold(2, &name(), busy);
        let committed = |database: &Bytes| {
            if database == "quiet" {
                Some(&quiet)
            } else {
                Some(&newer)
            }
        };
        assert_eq!(readers.count(committed), Some(2));
        assert_eq!(readers.counted, 50);
    }

    #[test]
    fn pages_that_are_replaced_again_and_again_count_once() {
        let mut current =
            Version::from_pages(1, pages(1..101, 1).into_iter().map(|(_, page)| page));
        let mut readers = Readers::default();
        readers.hold(1, &name(), current.clone());
        for number in 2..200 {
            let next = current.successor(number, &pages(1..5, number as u8), 100);
            readers.moved(&current, &next);
            current = next;
            if readers.is_due(20) {
                readers.count(|_| Some(&current));
                assert_eq!(readers.counted, 4);
            }
        }
        assert!(readers.at_most() <= 21 + 4);
    }
}
