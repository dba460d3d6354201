//! Transactions that delete or replace the whole database.

use super::{CacheState, Chain, Connection, WriteSet, unnamed_number};
use crate::replacement::{Refusal, Replacement, all_pages};
use crate::version::deleted_page_one;
use crate::{PAGE_SIZE, Page, PageNo, Version};

impl Connection {
    /// Returns whether SQLite has only corrected the header: if page 1 states a wrong size, SQLite writes it in
    /// every transaction.
    pub(super) fn corrects_header(&self, pages: &[(PageNo, Page)]) -> bool {
        let [(PageNo(1), new)] = pages else {
            return false;
        };
        // All bytes except change counter, size, and the fields that SQLite updates at each change.
        let rest = |page: &Page| {
            let bytes = *page.bytes();
            [&bytes[..24], &bytes[32..92], &bytes[100..]].concat()
        };
        let old = self.pin.as_ref().and_then(|pin| pin.page(PageNo(1)));
        old.is_some_and(|old| rest(old) == rest(new))
    }

    /// Creates the write set that deletes the database.
    pub(super) fn delete_database(&mut self, base: u64) {
        let Some(old) = self.page_one() else { return };
        let version = Version::from_pages(unnamed_number(), [deleted_page_one(old)]);
        self.continue_with(base, version, true);
    }

    /// Creates the write set that replaces all pages.
    pub(super) fn replace_database(&mut self, base: u64, replacement: Replacement) {
        let version = replacement.into_version(unnamed_number(), self.page_one());
        self.continue_with(base, version, false);
    }

    /// Returns the newest page 1: that of the frames, or of the pinned version.
    fn page_one(&self) -> Option<&Page> {
        let pinned = || self.pin.as_ref()?.page(PageNo(1));
        self.wal.page_one().or_else(pinned)
    }

    /// Creates a write set of all pages of `version`, which the next transaction reads.
    fn continue_with(&mut self, base: u64, version: Version, delete_database: bool) {
        self.write_sets.push(WriteSet {
            base,
            pages: all_pages(&version),
            page_count: version.page_count(),
            delete_database,
        });
        // A running statement can continue to read the pinned version, but cannot write.
        let replaced_by = Some(version);
        self.chain = Some(Chain { base, replaced_by });
        self.shown = CacheState::Nothing;
    }

    /// Takes pages of the database that is to replace this one when the open transaction commits.
    pub(crate) fn put_pages(&mut self, first: i64, bytes: &[u8]) -> Result<(), Refusal> {
        if self.writing.is_none() {
            return Err(Refusal::Misuse(
                "pages are taken in a write transaction only: use BEGIN IMMEDIATE",
            ));
        }
        if self.wal.has_uncommitted() || self.delete_asked {
            return Err(Refusal::Misuse(
                "a transaction that takes pages must do nothing else",
            ));
        }
        if self.replacement.len() + bytes.len() / PAGE_SIZE > self.page_limit {
            self.over_page_limit = true;
            return Err(Refusal::Full);
        }
        self.replacement.put(first, bytes)
    }

    /// Returns the number of pages that are to replace the database.
    pub(crate) fn replacement_pages(&self) -> usize {
        self.replacement.len()
    }

    /// Records that the open transaction deletes the database. Returns an error message if it cannot.
    pub(crate) fn ask_delete_database(&mut self) -> Result<(), &'static str> {
        if self.writing.is_none() {
            return Err(
                "PRAGMA delete_database must be run in a write transaction. \
                        Use BEGIN IMMEDIATE to start one.",
            );
        }
        if self.wal.has_uncommitted() {
            return Err(
                "PRAGMA delete_database must be the only statement run in the transaction.",
            );
        }
        self.delete_asked = true;
        Ok(())
    }

    /// Returns whether the open transaction deletes or replaces the database.
    pub(crate) fn is_deleting(&self) -> bool {
        self.delete_asked || !self.replacement.is_empty()
    }
}
