//! The state of one connection: its locks, its pinned version and its private WAL.
//!
//! SQLite assumes that connections share a database file, a WAL and a WAL-index. Here each connection has its own: the
//! main file is the pinned version, and the WAL and the WAL-index are private. Only two locks matter.
//!
//! *The read lock* (a shared lock on a read slot). Taking it pins the granted version. If the WAL-index header and the
//! frames belong to another version, the frames are retired and the header is rewritten to say "fully checkpointed, N
//! pages". SQLite notices the change, drops its cache and retries, as if another process had committed and
//! checkpointed. Releasing the lock unpins the version.
//!
//! *The write lock.* The grant says whether it may be taken. When it is released, the header shows whether SQLite
//! committed, and the changed pages become a [`WriteSet`]. The node turns that into a version or discards it.
//!
//! ```text
//!            grant                 read lock              commit
//!   idle  ──────────▶  granted  ─────────────▶  pinned  ─────────▶  chain  (cached: Chain)
//!    ▲                    ▲                        │                   │ published(version)
//!    │ release            └── read lock released ──┘                   ▼
//!    └──────────────────────────────────────────────────  cached: Version(number), frames kept
//! ```
//!
//! The frames of a connection's own commits are kept until another connection writes: the header, frames and cache
//! still match the head, so retiring them would be wasted work. The WAL is restarted only every few transactions,
//! because a restart makes SQLite clear 32 KiB of its index.
//!
//! *The schema.* SQLite caches the schema until it sees a different schema cookie. That is not enough when a version
//! does not descend from those the connection has seen, because its own commits were discarded or the database was
//! replaced by another of the same name. SQLite also skips the cookie check for a statement that opens no table, and if
//! it is interrupted while loading ANALYZE statistics, it silently continues without them. In all these cases
//! [`Db`](crate::Db) makes SQLite reload the schema before the next statement.
//!
//! Invariants:
//! - The pinned version does not change while a read slot or the write lock is held.
//! - This module writes the header only when the first region is mapped, and when the read lock is taken with no other
//!   lock held: never within a transaction.
//! - Frames are only read on top of the version they were written on, or of that version with the frames applied.
//! - A connection with no lock, no unpublished commit and no grant holds no version.
//! - A version is only pinned if SQLite has no cached schema, or has one from the same [history](Version::history).
//!
//! Only the node knows which version is the head and which connection may write.

mod copies;
pub(crate) mod guard;
pub(crate) mod shared;
pub(crate) mod temp;
pub(crate) mod wal;
pub(crate) mod wal_index;

use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};

use libsqlite3_sys as sqlite;
use log::error;

use crate::version::builder::{Replacement, ReplacementError, all_pages};
use crate::version::stored::matches;
use crate::version::{corrupt_page_one, deleted_page_one};
use crate::{DamagedPage, PAGE_SIZE, Page, PageNo, ReadAhead, Version};
use copies::Copies;
use shared::StepBudget;
use wal::{Part, WAL_HEADER_SIZE, Wal, commit_size, frame_page_no};
use wal_index::{HEADER_SIZE, Region};

/// The version that a connection reads, and its permission to write.
#[derive(Clone, Debug)]
pub struct Access {
    /// The version that the next transaction reads.
    pub pin: Version,
    /// The permission to write.
    pub write: Write,
}

/// A connection's permission to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Writing is not allowed. SQLite's write lock and commits fail with SQLITE_BUSY (5), and
    /// [`Db::wanted_write`](crate::Db::wanted_write) then returns true.
    None,
    /// The connection holds the database's write lock. SQLite can write if the connection's pinned version or its own
    /// last commit is the head; otherwise writes fail with SQLITE_BUSY_SNAPSHOT (517).
    Slot {
        /// Number of the head.
        head: u64,
    },
    /// Writing is allowed, but commits fail with this extended result code and roll back.
    Refuse {
        /// An SQLite extended result code other than SQLITE_BUSY, such as 10250.
        code: i32,
    },
}

/// The pages that one transaction has changed.
#[derive(Clone, Debug)]
pub struct WriteSet {
    /// Number of the version that the transaction started from. The write sets of one job have the same
    /// base: each applies on top of the ones before it.
    pub base: u64,
    /// The changed pages in their final state, sorted by number, without duplicates or pages beyond
    /// `page_count`.
    pub pages: Vec<(PageNo, Page)>,
    /// Size of the database in pages after the transaction.
    pub page_count: u32,
    /// Whether the transaction ran `PRAGMA delete_database`. As in dqlite, its only page is then page 1 with a size
    /// field of 0. Nothing of the base remains.
    pub delete_database: bool,
}

/// The WAL is restarted at the next pin once it has more frames than this. Each frame may keep a page alive.
const RETAINED_FRAMES_MAX: usize = 32;

/// Indexes of the locks in a WAL-index.
const WRITE_SLOT: usize = 0;
const CHECKPOINT_SLOT: usize = 1;
const FIRST_READ_SLOT: usize = 3;
const SLOTS: usize = 8;

/// What the WAL-index header, the frames and SQLite's page cache currently represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CacheState {
    /// Nothing reusable: the next pin retires the frames.
    Nothing,
    /// The version with this number.
    Version(u64),
    /// Unpublished commits on top of the chain's base.
    Chain,
}

/// The connection's commits that have not been published as versions yet.
struct Chain {
    /// Number of the version that the first of them was based on.
    base: u64,
    /// If a transaction has deleted or replaced the database, the version that the next read lock pins.
    replaced_by: Option<Version>,
}

/// An SQLite result code other than SQLITE_OK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Code(pub(crate) i32);

pub(crate) struct Connection {
    grant: Option<Access>,
    pin: Option<Version>,
    cached: CacheState,
    /// Whether the frames are this connection's own commits, so that the cache stays valid when they are published.
    own_frames: bool,
    chain: Option<Chain>,
    /// The [history](Version::history) of SQLite's cached schema, if it has one.
    history: Option<u64>,
    /// The schema cookie of the version that the cached schema was read from.
    schema_cookie: Option<u32>,
    /// Whether the cached schema may be wrong, for example because SQLite was interrupted while loading it.
    schema_is_suspect: bool,
    wal: Wal,
    regions: Vec<Region>,
    /// Bitmap of the read slots that are held.
    read_slots: u8,
    /// While the write lock is held, the number of the version that the transaction started from.
    writing: Option<u64>,
    /// Number of outstanding xFetch pointers into the pinned version.
    fetched: usize,
    /// Those of them that point to copies, and the last page that was copied.
    copies: Copies,
    last_copied: PageNo,
    /// Unpinned versions that are kept alive because SQLite still had pointers into them; see `unpin_if_idle`.
    still_fetched: Vec<Version>,
    write_sets: Vec<WriteSet>,
    wanted_write: bool,
    page_limit: usize,
    /// Whether a transaction has exceeded `page_limit`.
    over_page_limit: bool,
    /// Whether a commit fails if it lowers the number of pages, and whether one has.
    forbids_shrinking: bool,
    wanted_to_shrink: bool,
    /// Whether the open transaction has run `PRAGMA delete_database`.
    delete_requested: bool,
    /// The database that replaces this one when the open transaction commits.
    replacement: Replacement,
    /// Whether SQLite has started to commit the open transaction.
    committing: bool,
    mmap_size: i64,
    read_ahead: ReadAhead,
    /// The name under which damaged pages are reported for repair.
    database: Option<Box<[u8]>>,
    /// The last damaged page that SQLite has been refused.
    damaged: Option<DamagedPage>,
}

impl Connection {
    pub(crate) fn new() -> Connection {
        Connection {
            grant: None,
            pin: None,
            cached: CacheState::Nothing,
            own_frames: false,
            chain: None,
            history: None,
            schema_cookie: None,
            schema_is_suspect: false,
            wal: Wal::default(),
            regions: Vec::new(),
            read_slots: 0,
            writing: None,
            fetched: 0,
            copies: Copies::default(),
            last_copied: PageNo(0),
            still_fetched: Vec::new(),
            write_sets: Vec::new(),
            wanted_write: false,
            page_limit: usize::MAX,
            over_page_limit: false,
            forbids_shrinking: false,
            wanted_to_shrink: false,
            delete_requested: false,
            replacement: Replacement::default(),
            committing: false,
            mmap_size: i64::MAX,
            read_ahead: ReadAhead::default(),
            database: None,
            damaged: None,
        }
    }

    // Called by the node.

    pub(crate) fn grant(&mut self, grant: Access) {
        if self.write_sets.is_empty() && self.chain.take().is_some() {
            // The node took the write sets but did not publish them, so discard these commits.
            self.cached = CacheState::Nothing;
            self.history = Some(internal_number());
            // An open transaction on top of them has no valid base any more.
            self.writing = self.writing.map(|_| internal_number());
            self.unpin_if_idle();
        }
        self.grant = Some(grant);
    }

    /// Returns whether SQLite must drop its cached schema before the next statement.
    pub(crate) fn is_schema_stale(&self) -> bool {
        let (Some(Access { pin, .. }), Some(history)) = (&self.grant, self.history) else {
            return false;
        };
        self.is_quiescent()
            && (self.schema_is_suspect
                || history != pin.history()
                || self.schema_cookie != Some(pin.schema_cookie()))
    }

    /// Makes SQLite reload the schema before the next statement that runs outside a transaction.
    pub(crate) fn invalidate_schema(&mut self) {
        self.schema_is_suspect = true;
    }

    /// Records that SQLite has dropped its cached schema.
    pub(crate) fn schema_dropped(&mut self) {
        self.history = None;
        self.schema_cookie = None;
        self.schema_is_suspect = false;
    }

    /// Ends a job. Returns whether SQLite should drop its page cache because the last transactions were large.
    pub(crate) fn release(&mut self) -> bool {
        self.grant = None;
        self.unpin_if_idle();
        let large = self.is_quiescent() && self.wal.frame_count() > RETAINED_FRAMES_MAX;
        if large {
            self.wal.restart();
            self.cached = CacheState::Nothing;
        }
        large
    }

    /// Frees memory that only serves as a cache.
    pub(crate) fn shrink(&mut self) {
        if !self.is_quiescent() {
            return;
        }
        self.wal.restart();
        self.cached = CacheState::Nothing;
        for (i, region) in self.regions.iter_mut().enumerate() {
            // Only the first region has a header. Its number matches no version, so the next pin rewrites it.
            let header = if i == 0 {
                wal_index::checkpointed(internal_number(), 0, 0)
            } else {
                [0; HEADER_SIZE]
            };
            region.discard(&header);
        }
    }

    pub(crate) fn published(&mut self, version: &Version) {
        if self.chain.is_none() && (!self.own_frames || self.cached == CacheState::Nothing) {
            return;
        }
        let chain = self.chain.take();
        if let (Some(writing), Some(chain)) = (&mut self.writing, &chain)
            && *writing == chain.base
        {
            // The next transaction has already begun on top of the chain.
            *writing = version.number();
        }
        let replaced = chain.is_some_and(|chain| chain.replaced_by.is_some());
        self.cached = match self.cached {
            CacheState::Chain | CacheState::Version(_) if self.own_frames && !replaced => {
                CacheState::Version(version.number())
            }
            _ => CacheState::Nothing,
        };
        self.history = Some(version.history());
        self.schema_cookie = Some(version.schema_cookie());
        if let Some(grant) = &mut self.grant {
            grant.pin = version.clone();
            if let Write::Slot { head } = &mut grant.write {
                *head = version.number();
            }
        }
        self.unpin_if_idle();
    }

    pub(crate) fn take_captures(&mut self) -> Vec<WriteSet> {
        std::mem::take(&mut self.write_sets)
    }

    pub(crate) fn take_wanted_write(&mut self) -> bool {
        std::mem::take(&mut self.wanted_write)
    }

    pub(crate) fn set_database(&mut self, name: Option<&[u8]>) {
        self.database = name.map(Box::from);
    }

    pub(crate) fn has_met_damage(&self) -> bool {
        self.damaged.is_some()
    }

    pub(crate) fn take_damaged(&mut self) -> Option<DamagedPage> {
        self.damaged.take()
    }

    pub(crate) fn set_page_limit(&mut self, pages: usize) {
        self.page_limit = pages;
    }

    pub(crate) fn take_over_page_limit(&mut self) -> bool {
        std::mem::take(&mut self.over_page_limit)
    }

    pub(crate) fn forbid_shrinking(&mut self, on: bool) {
        self.forbids_shrinking = on;
    }

    pub(crate) fn take_wanted_to_shrink(&mut self) -> bool {
        std::mem::take(&mut self.wanted_to_shrink)
    }

    pub(crate) fn pinned(&self) -> Option<u64> {
        self.pin.as_ref().map(Version::number)
    }

    pub(crate) fn pinned_version(&self) -> Option<&Version> {
        self.pin.as_ref()
    }

    // The WAL-index.

    pub(crate) fn map_region(
        &mut self,
        index: usize,
        extend: bool,
    ) -> Result<Option<NonNull<u8>>, Code> {
        while self.regions.len() <= index {
            // Region 0 is created even for a reader, because SQLite would run WAL recovery if it found no header.
            if !extend && index != 0 {
                return Ok(None);
            }
            let mut region = Region::map().ok_or(Code(sqlite::SQLITE_NOMEM))?;
            if self.regions.is_empty() {
                let main = self
                    .main()
                    .map(|version| (version.number(), version.page_count()));
                let (number, page_count) = main.unwrap_or((internal_number(), 0));
                region.set_header(&wal_index::checkpointed(number, page_count, 0));
                self.cached = CacheState::Version(number);
            }
            self.regions.push(region);
        }
        Ok(NonNull::new(self.regions[index].as_ptr()))
    }

    pub(crate) fn unmap_regions(&mut self) {
        self.regions.clear();
        self.wal.restart();
        self.cached = CacheState::Nothing;
    }

    pub(crate) fn lock_shared(&mut self, slot: usize) -> Result<(), Code> {
        if (FIRST_READ_SLOT..SLOTS).contains(&slot) {
            if self.is_idle() {
                self.pin_granted()?;
            }
            self.read_slots |= 1 << slot;
        }
        Ok(())
    }

    pub(crate) fn unlock_shared(&mut self, slot: usize) {
        if (FIRST_READ_SLOT..SLOTS).contains(&slot) {
            self.read_slots &= !(1 << slot);
            self.unpin_if_idle();
        }
    }

    pub(crate) fn lock_exclusive(&mut self, first: usize, count: usize) -> Result<(), Code> {
        let slots = first..first.saturating_add(count);
        if slots.contains(&CHECKPOINT_SLOT) {
            // There are no checkpoints, since there is no file to write to.
            return Err(Code(sqlite::SQLITE_BUSY));
        }
        if first >= FIRST_READ_SLOT && count > 1 {
            // SQLite wants to restart the WAL, which may only happen at a pin. On SQLITE_BUSY it appends instead, as it
            // does when there are active readers.
            return Err(Code(sqlite::SQLITE_BUSY));
        }
        if !slots.contains(&WRITE_SLOT) {
            // The read marks are private to this connection.
            return Ok(());
        }
        let cached_base = match (self.cached, &self.chain) {
            (CacheState::Version(number), _) => Some(number),
            (CacheState::Chain, Some(chain)) => Some(chain.base),
            _ => None,
        };
        let base = match self.grant.as_ref().map_or(Write::None, |grant| grant.write) {
            Write::None => {
                self.wanted_write = true;
                return Err(Code(sqlite::SQLITE_BUSY));
            }
            Write::Slot { head } if cached_base != Some(head) => {
                return Err(Code(sqlite::SQLITE_BUSY_SNAPSHOT));
            }
            // A commit under this grant will fail. Under a later one it succeeds if the transaction's base is
            // still the head.
            Write::Slot { .. } | Write::Refuse { .. } => {
                cached_base.unwrap_or_else(internal_number)
            }
        };
        self.writing = Some(base);
        self.delete_requested = false;
        self.replacement = Replacement::default();
        self.committing = false;
        Ok(())
    }

    pub(crate) fn unlock_exclusive(&mut self, first: usize) {
        if first != WRITE_SLOT {
            return;
        }
        let Some(base) = self.writing.take() else {
            return;
        };
        let summary = self
            .regions
            .first()
            .map(|region| wal_index::summary(&region.header()));
        let (mx_frame, page_count) = summary.map_or((0, 0), |summary| {
            (summary.mx_frame as usize, summary.page_count)
        });
        let deletes = self.delete_requested && self.committing;
        let replacement = std::mem::take(&mut self.replacement);
        let written = self.wal.end_write(mx_frame, page_count);
        if self.committing && !replacement.is_empty() {
            self.replace_database(base, replacement);
        } else if deletes {
            // SQLite may have written page 1, to update its header.
            self.delete_database(base);
        } else if let Some(pages) = written {
            self.write_sets.push(WriteSet {
                base,
                pages,
                page_count,
                delete_database: false,
            });
            self.chain.get_or_insert(Chain {
                base,
                replaced_by: None,
            });
            self.cached = CacheState::Chain;
            self.own_frames = true;
        }
        self.delete_requested = false;
        self.committing = false;
        self.unpin_if_idle();
    }

    /// Pins the version for the next transaction, and makes the header match it.
    fn pin_granted(&mut self) -> Result<(), Code> {
        if let Some(chain) = &mut self.chain {
            // Later transactions of the job read its own commits.
            if let Some(version) = chain.replaced_by.take() {
                self.switch_to(&version);
                self.pin = Some(version);
                self.cached = CacheState::Chain;
            }
            return Ok(());
        }
        let Some(grant) = &self.grant else {
            error!("a statement ran without a grant");
            return Err(Code(sqlite::SQLITE_IOERR_SHMLOCK));
        };
        let version = grant.pin.clone();
        if self.schema_cookie == Some(0) && self.history != Some(version.history()) {
            // Creating the first table starts a new history. SQLite has no cached schema to mistake for the new one.
            (self.history, self.schema_cookie) = (None, None);
            self.schema_is_suspect = true;
        }
        if *self.history.get_or_insert(version.history()) != version.history() {
            // SQLite could not drop the cached schema, because a transaction or statement on TEMP tables still uses it.
            return Err(Code(sqlite::SQLITE_IOERR_SHMLOCK));
        }
        self.schema_cookie
            .get_or_insert_with(|| version.schema_cookie());
        if self.cached != CacheState::Version(version.number())
            || self.wal.frame_count() > RETAINED_FRAMES_MAX
        {
            self.switch_to(&version);
        }
        self.pin = Some(version);
        Ok(())
    }

    /// Rewrites the WAL-index header so that SQLite reads all of `version` from the main file.
    fn switch_to(&mut self, version: &Version) {
        if self.wal.frame_count() > RETAINED_FRAMES_MAX {
            self.wal.restart();
        }
        let frames = self.wal.retire();
        self.own_frames = false;
        if let Some(region) = self.regions.first_mut() {
            let header = wal_index::checkpointed(version.number(), version.page_count(), frames);
            region.set_header(&header);
        }
        self.cached = CacheState::Version(version.number());
    }

    /// Returns whether no lock is held that needs the pinned version.
    fn is_idle(&self) -> bool {
        self.read_slots == 0 && self.writing.is_none()
    }

    /// Returns whether the frames can be dropped: nothing is being read, and no commit awaits publication.
    fn is_quiescent(&self) -> bool {
        self.is_idle() && self.chain.is_none()
    }

    fn unpin_if_idle(&mut self) {
        // Unpublished frames need the pinned version, unless the database was deleted or replaced.
        let needed = self
            .chain
            .as_ref()
            .is_some_and(|chain| chain.replaced_by.is_none());
        if !self.is_idle() || needed {
            return;
        }
        let Some(version) = self.pin.take() else {
            return;
        };
        if self.fetched > 0 {
            // SQLite should unfetch every page before it releases its lock. If it has not, the pages must stay alive.
            error!(
                "SQLite released its read lock while it still held {} pages",
                self.fetched
            );
            self.still_fetched.push(version);
        }
    }

    /// The commit hook: records that the coming release of the write lock is a commit, not a rollback. Returns false if
    /// the commit must fail now, because it will write no commit frame at which it could be rejected.
    pub(crate) fn commit_begins(&mut self) -> bool {
        let replaces = !self.replacement.is_empty();
        self.committing = !replaces && !self.delete_requested
            || self.may_commit(self.replacement.len()).is_ok()
                && (!replaces || self.replacement.is_complete());
        self.committing
    }

    /// Checks a commit after which the database has `page_count` pages.
    fn may_commit(&mut self, page_count: usize) -> Result<(), Code> {
        let shrinks = |pin: &Version| page_count.max(1) < pin.page_count() as usize;
        match self.grant.as_ref().map_or(Write::None, |grant| grant.write) {
            Write::Slot { .. } if self.forbids_shrinking && self.main().is_some_and(shrinks) => {
                self.wanted_to_shrink = true;
                Err(Code(sqlite::SQLITE_FULL))
            }
            Write::Slot { .. } => Ok(()),
            Write::Refuse { code } => Err(Code(code)),
            Write::None => {
                self.wanted_write = true;
                Err(Code(sqlite::SQLITE_BUSY))
            }
        }
    }

    /// Returns whether the write lock is held.
    pub(crate) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }
}

/// Returns a fresh version number for internal use. It cannot collide with the node's numbers, which are below 2^63.
pub(crate) fn internal_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1 << 63);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Connection {
    /// Returns the version that backs the main file.
    pub(crate) fn main(&self) -> Option<&Version> {
        self.pin
            .as_ref()
            .or_else(|| self.grant.as_ref().map(|grant| &grant.pin))
    }

    /// Checks a page of the main file against its hash. If it is damaged, this waits for a repair if the budget allows it.
    pub(crate) fn check(&mut self, page_no: PageNo, budget: &StepBudget) -> Result<(), Code> {
        let Some(version) = self.main().filter(|it| !it.is_intact(page_no)) else {
            return Ok(());
        };
        if let Some(database) = &self.database {
            let read = match version.try_read(database, page_no) {
                Err(page) if page.is_being_repaired && budget.may_wait() => {
                    version.read(database, page_no)
                }
                read => read,
            };
            let Err(page) = read else { return Ok(()) };
            self.damaged = Some(page);
        }
        Err(Code(sqlite::SQLITE_IOERR))
    }

    /// Calls `copy` for a page that is in a page file, and returns whether the copy that it returns is intact.
    pub(crate) fn copy_stored<'c>(
        &self,
        page_no: PageNo,
        copy: impl FnOnce(&[u8; PAGE_SIZE]) -> &'c [u8; PAGE_SIZE],
    ) -> bool {
        let (Some(version), Some(page)) = (self.main(), self.main_page(page_no)) else {
            return false;
        };
        page.is_stored()
            && matches(
                page_no,
                page.try_bytes(true).map(copy),
                version.page_hash(page_no),
            )
    }

    /// Returns a page of the main file as SQLite sees it, which the caller has [checked](Connection::check).
    pub(crate) fn main_page(&self, page_no: PageNo) -> Option<&Page> {
        let version = self.main()?;
        if page_no == PageNo(1) && !version.has_valid_header() {
            Some(corrupt_page_one())
        } else {
            version.unread_page(page_no)
        }
    }

    /// Records that SQLite reads this page of the main file.
    pub(crate) fn read_ahead(&mut self, page_no: PageNo) {
        let granted = self.grant.as_ref().map(|grant| &grant.pin);
        if let Some(version) = self.pin.as_ref().or(granted) {
            self.read_ahead.record(version, page_no);
        }
    }

    /// Records that SQLite reads the WAL at this offset.
    pub(crate) fn read_ahead_in_wal(&mut self, offset: u64) {
        self.wal.read_ahead(offset);
    }

    /// Returns a pointer to the page at `offset`. SQLite releases it with `unfetch` before the version is unpinned.
    ///
    /// A page in a file is [copied](copies). If it is damaged, there is no pointer, so that xRead deals with it.
    ///
    /// # Errors
    /// `refuses` has returned true for the page, which has not been read.
    pub(crate) fn fetch(
        &mut self,
        offset: u64,
        amount: usize,
        refuses: impl FnOnce(&Page) -> bool,
    ) -> Result<Option<NonNull<u8>>, Code> {
        let is_page = amount <= PAGE_SIZE && offset.is_multiple_of(PAGE_SIZE as u64);
        let number = u32::try_from(offset / PAGE_SIZE as u64 + 1);
        let (true, Some(pin), Ok(page_no)) = (is_page, &self.pin, number.map(PageNo)) else {
            return Ok(None);
        };
        let Some((page, hash)) = pin.unread_page_and_hash(page_no) else {
            return Ok(None);
        };
        if refuses(page) {
            return Err(Code(sqlite::SQLITE_INTERRUPT));
        }
        let address = if page.is_in_file() {
            let last = std::mem::replace(&mut self.last_copied, page_no);
            let next = (last.0 == page_no.0 - 1).then(|| PageNo(page_no.0.wrapping_add(1)));
            let next = next.and_then(|it| pin.unread_page(it)).map(Page::address);
            // A spilled page is verified by being read.
            let is_intact = |copy: &_| page.is_spilled() || matches(page_no, Some(copy), hash);
            (page.try_bytes(true)).and_then(|content| self.copies.lend(content, next, is_intact))
        } else {
            Some(page.address())
        };
        self.fetched += usize::from(address.is_some());
        Ok(address)
    }

    pub(crate) fn unfetch(&mut self, address: *const u8) {
        self.copies.take_back(address);
        self.fetched = self.fetched.saturating_sub(1);
        if self.fetched == 0 {
            self.still_fetched.clear();
        }
    }

    /// `PRAGMA mmap_size`: sets the limit unless it is negative, and returns the previous one.
    pub(crate) fn set_mmap_size(&mut self, bytes: i64) -> i64 {
        let before = self.mmap_size;
        if bytes >= 0 {
            self.mmap_size = bytes;
        }
        before
    }

    pub(crate) fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Writes the WAL's header or the header of a frame.
    pub(crate) fn write_wal_header(&mut self, part: Part, bytes: &[u8]) -> Result<(), Code> {
        let written = self.write_header(part, bytes);
        // SQLite rolls the transaction back.
        self.committing &= written.is_ok();
        written
    }

    fn write_header(&mut self, part: Part, bytes: &[u8]) -> Result<(), Code> {
        let failed = Code(sqlite::SQLITE_IOERR_WRITE);
        match part {
            Part::WalHeader => {
                let header: [u8; WAL_HEADER_SIZE] = bytes.try_into().map_err(|_| failed)?;
                self.wal.set_header(header);
            }
            Part::FrameHeader(index) => {
                let header = bytes.try_into().map_err(|_| failed)?;
                // SQLite may fix up the old database's header. Any other change would be lost in the replacement.
                if !self.replacement.is_empty() && frame_page_no(&header) != 1 {
                    return Err(failed);
                }
                // This is the only place where a commit can fail and roll back cleanly.
                if commit_size(&header) != 0 {
                    self.may_commit(commit_size(&header) as usize)?;
                }
                if !self
                    .wal
                    .stays_within(index, frame_page_no(&header), self.page_limit)
                {
                    self.over_page_limit = true;
                    return Err(Code(sqlite::SQLITE_FULL));
                }
                if self.writing.is_none() || !self.wal.set_frame_header(index, header) {
                    return Err(failed);
                }
            }
            Part::FramePage(_) => return Err(failed),
        }
        Ok(())
    }

    /// Writes the page of a frame.
    pub(crate) fn write_wal_page(&mut self, index: usize, page: Page) -> Result<(), Code> {
        if self.writing.is_some() && self.wal.set_frame_page(index, page) {
            Ok(())
        } else {
            Err(Code(sqlite::SQLITE_IOERR_WRITE))
        }
    }
}

impl Connection {
    /// Creates the write set that deletes the database.
    fn delete_database(&mut self, base: u64) {
        let Some(old) = self.page_one() else { return };
        let version = Version::from_pages(internal_number(), [deleted_page_one(old)]);
        self.capture_whole(base, version, true);
    }

    /// Creates the write set that replaces all pages.
    fn replace_database(&mut self, base: u64, replacement: Replacement) {
        let version = replacement.into_version(internal_number(), self.page_one());
        self.capture_whole(base, version, false);
    }

    /// Returns the latest page 1, from the WAL or else from the pinned version.
    fn page_one(&self) -> Option<&Page> {
        // The transaction has read page 1, but the disk may have damaged it since.
        let pinned = || (self.pin.as_ref()?.page_one()).or_else(|| Some(corrupt_page_one()));
        self.wal.page_one().or_else(pinned)
    }

    /// Emits a write set with all pages of `version`, and makes the next transaction read that version.
    fn capture_whole(&mut self, base: u64, version: Version, delete_database: bool) {
        self.write_sets.push(WriteSet {
            base,
            pages: all_pages(&version),
            page_count: version.page_count(),
            delete_database,
        });
        // A running statement can continue to read the pinned version, but cannot write.
        let replaced_by = Some(version);
        self.chain = Some(Chain { base, replaced_by });
        self.cached = CacheState::Nothing;
    }

    /// Adds pages of the database that will replace this one when the open transaction commits.
    pub(crate) fn put_pages(&mut self, first: i64, bytes: &[u8]) -> Result<(), ReplacementError> {
        if self.writing.is_none() {
            return Err(ReplacementError::Misuse(
                "dq_put_pages must run in a write transaction: use BEGIN IMMEDIATE",
            ));
        }
        if self.wal.has_uncommitted() || self.delete_requested {
            return Err(ReplacementError::Misuse(
                "a transaction that calls dq_put_pages must make no other changes",
            ));
        }
        if self.replacement.len() + bytes.len() / PAGE_SIZE > self.page_limit {
            self.over_page_limit = true;
            return Err(ReplacementError::Full);
        }
        self.replacement.put(first, bytes)
    }

    /// Returns the number of replacement pages received so far.
    pub(crate) fn replacement_pages(&self) -> usize {
        self.replacement.len()
    }

    /// Records that the open transaction deletes the database. Returns an error message if it cannot.
    pub(crate) fn request_delete(&mut self) -> Result<(), &'static str> {
        self.may_delete()?;
        self.delete_requested = true;
        Ok(())
    }

    pub(crate) fn is_delete_requested(&self) -> bool {
        self.delete_requested
    }

    /// Checks that the open transaction can delete the database.
    pub(crate) fn may_delete(&self) -> Result<(), &'static str> {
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
        Ok(())
    }

    /// Returns whether the open transaction deletes or replaces the database.
    pub(crate) fn is_deleting(&self) -> bool {
        self.delete_requested || !self.replacement.is_empty()
    }
}
