//! The state of one connection: its locks, the pinned version, and the private WAL.
//!
//! SQLite assumes that its connections share a database file, a WAL and a WAL-index. Here, each connection
//! has its own: the main file is the pinned version, and the WAL and the WAL-index are private. Only two
//! locks have an effect.
//!
//! *The read lock* (a shared lock on a read slot). Taking it pins the granted version. If the header and
//! the frames are of another version, the frames are retired and the header is rewritten to "all frames are
//! in the main file, N pages". SQLite notices the change, drops its cache and tries again, as if another
//! process had committed and made a checkpoint. Releasing the lock unpins the version.
//!
//! *The write lock.* The grant says whether it may be taken. When it is released, the header shows whether
//! SQLite has committed, and the changed pages become a [`WriteSet`]. The node makes a version of it, or
//! discards it.
//!
//! ```text
//!            grant                 read lock              commit
//!   idle  ──────────▶  granted  ─────────────▶  pinned  ─────────▶  chain  (shown: Chain)
//!    ▲                    ▲                        │                   │ published(version)
//!    │ release            └── read lock released ──┘                   ▼
//!    └──────────────────────────────────────────────────  shown: Version(number), frames kept
//! ```
//!
//! Frames of the connection's own commits are kept until another connection writes: header, frames and
//! cache still match the head, so retiring them would only take time. The WAL begins again only after some
//! transactions, since SQLite then clears 32 KiB of its index.
//!
//! *The schema.* SQLite keeps the schema in memory until it finds another schema cookie in a version. That is not enough
//! if a version does not continue those that the connection has seen: its own commits were discarded, or the database is
//! another one of the same name. Nor does SQLite check the cookie for a statement that opens no table, and if it is interrupted
//! while it loads the statistics of ANALYZE, it silently continues without them. In all these cases [`Db`](crate::Db) makes
//! SQLite forget the schema before the next statement.
//!
//! Invariants:
//! - The pinned version does not change while a read slot or the write lock is held.
//! - This module writes the header only when the first region is mapped, and when the read lock is taken
//!   with no other lock held: never within a transaction.
//! - Frames are only read on top of the version that they were written on, or of one that equals it with
//!   the frames applied.
//! - With no lock, no unpublished commit and no grant, no version is held.
//! - A version is only pinned if SQLite has no schema in memory, or has one of the same [history](Version::history).
//!
//! The node, not this module, knows which version is the head, and which connection may write.

mod access;
mod files;
mod whole;

pub use access::{Access, Write, WriteSet};

use log::error;

use crate::Version;
use crate::region::Region;
use crate::replacement::Replacement;
use crate::wal::Wal;
use crate::wal_index::{self, HEADER_SIZE};

use libsqlite3_sys as sqlite;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of frames above which the WAL begins again at the next pin. Each may hold a page.
const KEPT_FRAMES: usize = 32;

/// Indexes of the locks in a WAL-index.
const WRITE_SLOT: usize = 0;
const CHECKPOINT_SLOT: usize = 1;
const FIRST_READ_SLOT: usize = 3;
const SLOTS: usize = 8;

/// The content that header, frames and SQLite's cache represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CacheState {
    /// None that can be used again: the next pin retires the frames.
    Nothing,
    /// The version with this number.
    Version(u64),
    /// Unpublished commits on top of the chain's base.
    Chain,
}

/// The connection's commits that have not become versions yet.
struct Chain {
    /// Number of the version before the first of them.
    base: u64,
    /// After a transaction that has deleted or replaced the database: the version that the next read lock pins.
    replaced_by: Option<Version>,
}

/// A result code of SQLite other than SQLITE_OK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Code(pub(crate) i32);

pub(crate) struct Connection {
    grant: Option<Access>,
    pin: Option<Version>,
    shown: CacheState,
    /// The frames are the connection's own commits, so publishing them gives the cached content its number.
    own_frames: bool,
    chain: Option<Chain>,
    /// The [history](Version::history) of the schema that SQLite has in memory; `None` if it has none.
    history: Option<u64>,
    /// The schema cookie of the version that SQLite has that schema from.
    schema_cookie: Option<u32>,
    /// SQLite was interrupted, perhaps while it loaded the schema.
    schema_is_suspect: bool,
    wal: Wal,
    regions: Vec<Region>,
    /// Bit set of the read slots that are held.
    read_slots: u8,
    /// While the write lock is held: number of the version that the transaction started from.
    writing: Option<u64>,
    /// Number of pointers into pages of the pinned version that SQLite has not returned.
    fetched: usize,
    /// Unpinned versions that SQLite still had pointers into; see `unpin_if_idle`.
    overdue: Vec<Version>,
    write_sets: Vec<WriteSet>,
    wanted_write: bool,
    page_limit: usize,
    /// A transaction has exceeded that limit.
    over_page_limit: bool,
    /// The open transaction has run `PRAGMA delete_database`.
    delete_asked: bool,
    /// The database that replaces this one when the open transaction commits.
    replacement: Replacement,
    /// SQLite has begun to commit the open transaction.
    committing: bool,
    mmap_size: i64,
}

impl Connection {
    pub(crate) fn new() -> Connection {
        Connection {
            grant: None,
            pin: None,
            shown: CacheState::Nothing,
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
            overdue: Vec::new(),
            write_sets: Vec::new(),
            wanted_write: false,
            page_limit: usize::MAX,
            over_page_limit: false,
            delete_asked: false,
            replacement: Replacement::default(),
            committing: false,
            mmap_size: i64::MAX,
        }
    }

    // Calls of the node.

    pub(crate) fn grant(&mut self, grant: Access) {
        if self.write_sets.is_empty() && self.chain.take().is_some() {
            // The node has taken the write sets and made no version of them: discard these commits.
            self.shown = CacheState::Nothing;
            self.history = Some(unnamed_number());
            // An open transaction on top of them has no valid base any more.
            self.writing = self.writing.map(|_| unnamed_number());
            self.unpin_if_idle();
        }
        self.grant = Some(grant);
    }

    /// Returns whether SQLite must forget the schema before its next statement.
    pub(crate) fn has_other_schema(&self) -> bool {
        let (Some(Access { pin, .. }), Some(history)) = (&self.grant, self.history) else {
            return false;
        };
        self.is_settled()
            && (self.schema_is_suspect
                || history != pin.history()
                || self.schema_cookie != Some(pin.schema_cookie()))
    }

    /// Makes SQLite forget the schema before the next statement that runs outside of a transaction.
    pub(crate) fn distrust_schema(&mut self) {
        self.schema_is_suspect = true;
    }

    /// Records that SQLite has forgotten the schema.
    pub(crate) fn schema_forgotten(&mut self) {
        self.history = None;
        self.schema_cookie = None;
        self.schema_is_suspect = false;
    }

    /// Ends a job. Returns whether SQLite should drop its cache, since the last transactions were large.
    pub(crate) fn release(&mut self) -> bool {
        self.grant = None;
        self.unpin_if_idle();
        let large = self.is_settled() && self.wal.frame_count() > KEPT_FRAMES;
        if large {
            self.wal.restart();
            self.shown = CacheState::Nothing;
        }
        large
    }

    /// Frees memory that is only kept for speed. Returns whether SQLite may drop its cache too.
    pub(crate) fn shrink(&mut self) -> bool {
        if !self.is_settled() {
            return false;
        }
        self.wal.restart();
        self.shown = CacheState::Nothing;
        for (i, region) in self.regions.iter_mut().enumerate() {
            // Only the first region has a header. Its number matches no version, so the next pin rewrites it.
            let header = if i == 0 {
                wal_index::checkpointed(unnamed_number(), 0, 0)
            } else {
                [0; HEADER_SIZE]
            };
            region.discard(&header);
        }
        true
    }

    pub(crate) fn published(&mut self, version: &Version) {
        if self.chain.is_none() && (!self.own_frames || self.shown == CacheState::Nothing) {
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
        self.shown = match self.shown {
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

    pub(crate) fn set_page_limit(&mut self, pages: usize) {
        self.page_limit = pages;
    }

    pub(crate) fn take_over_page_limit(&mut self) -> bool {
        std::mem::take(&mut self.over_page_limit)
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
            // Region 0 is created even for a reader; without its header, SQLite would run a recovery.
            if !extend && index != 0 {
                return Ok(None);
            }
            let mut region = Region::map().ok_or(Code(sqlite::SQLITE_NOMEM))?;
            if self.regions.is_empty() {
                let main = self
                    .main()
                    .map(|version| (version.number(), version.page_count()));
                let (number, page_count) = main.unwrap_or((unnamed_number(), 0));
                region.set_header(&wal_index::checkpointed(number, page_count, 0));
                self.shown = CacheState::Version(number);
            }
            self.regions.push(region);
        }
        Ok(NonNull::new(self.regions[index].as_ptr()))
    }

    pub(crate) fn unmap_regions(&mut self) {
        self.regions.clear();
        self.wal.restart();
        self.shown = CacheState::Nothing;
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
            // SQLite would begin the WAL again, which only a pin may do. It appends instead, as beside a reader.
            return Err(Code(sqlite::SQLITE_BUSY));
        }
        if !slots.contains(&WRITE_SLOT) {
            // The read marks are private to this connection.
            return Ok(());
        }
        let shown = match (self.shown, &self.chain) {
            (CacheState::Version(number), _) => Some(number),
            (CacheState::Chain, Some(chain)) => Some(chain.base),
            _ => None,
        };
        let base = match self.grant.as_ref().map_or(Write::None, |grant| grant.write) {
            Write::None => {
                self.wanted_write = true;
                return Err(Code(sqlite::SQLITE_BUSY));
            }
            Write::Slot { head } if shown != Some(head) => {
                return Err(Code(sqlite::SQLITE_BUSY_SNAPSHOT));
            }
            // A commit under this grant will fail. Under a later one it succeeds if the transaction's base is
            // still the head.
            Write::Slot { .. } | Write::Refuse { .. } => shown.unwrap_or_else(unnamed_number),
        };
        self.writing = Some(base);
        self.delete_asked = false;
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
        let deletes = self.delete_asked && self.committing;
        let replacement = std::mem::take(&mut self.replacement);
        let written = self.wal.end_write(mx_frame, page_count);
        if self.committing && !replacement.is_empty() {
            self.replace_database(base, replacement);
        } else if let Some(pages) = written.filter(|pages| !deletes || !self.corrects_header(pages))
        {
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
            self.shown = CacheState::Chain;
            self.own_frames = true;
        } else if deletes {
            self.delete_database(base);
        }
        self.delete_asked = false;
        self.committing = false;
        self.unpin_if_idle();
    }

    /// Pins the version for the next transaction, and makes the header match it.
    fn pin_granted(&mut self) -> Result<(), Code> {
        if let Some(chain) = &mut self.chain {
            // Later transactions of the job read its own commits.
            if let Some(version) = chain.replaced_by.take() {
                self.show(&version);
                self.pin = Some(version);
                self.shown = CacheState::Chain;
            }
            return Ok(());
        }
        let Some(grant) = &self.grant else {
            error!("a statement ran without a grant");
            return Err(Code(sqlite::SQLITE_IOERR_SHMLOCK));
        };
        let version = grant.pin.clone();
        if self.schema_cookie == Some(0) && self.history != Some(version.history()) {
            // The first table of a database begins a new history. SQLite has no schema that it could mistake for the new one.
            (self.history, self.schema_cookie) = (None, None);
            self.schema_is_suspect = true;
        }
        if *self.history.get_or_insert(version.history()) != version.history() {
            // SQLite could not forget the schema, because a transaction or statement on TEMP tables still uses it.
            return Err(Code(sqlite::SQLITE_IOERR_SHMLOCK));
        }
        self.schema_cookie
            .get_or_insert_with(|| version.schema_cookie());
        if self.shown != CacheState::Version(version.number())
            || self.wal.frame_count() > KEPT_FRAMES
        {
            self.show(&version);
        }
        self.pin = Some(version);
        Ok(())
    }

    /// Makes the header match `version`, with no frame to read.
    fn show(&mut self, version: &Version) {
        if self.wal.frame_count() > KEPT_FRAMES {
            self.wal.restart();
        }
        let frames = self.wal.retire();
        self.own_frames = false;
        if let Some(region) = self.regions.first_mut() {
            let header = wal_index::checkpointed(version.number(), version.page_count(), frames);
            region.set_header(&header);
        }
        self.shown = CacheState::Version(version.number());
    }

    /// Returns whether no lock is held that needs the pinned version.
    fn is_idle(&self) -> bool {
        self.read_slots == 0 && self.writing.is_none()
    }

    /// Returns whether the frames can be dropped: nothing is being read, and nothing waits to be published.
    fn is_settled(&self) -> bool {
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
            // SQLite should return every pointer before it releases its lock. If it has not, the pages must
            // stay in memory.
            error!(
                "{} pages were not returned with the read lock",
                self.fetched
            );
            self.overdue.push(version);
        }
    }

    /// Records that SQLite begins to commit, so that releasing the write lock is no rollback. Returns false if
    /// the commit must fail now, because there will be no commit frame to fail at.
    pub(crate) fn commit_begins(&mut self) -> bool {
        let replaces = !self.replacement.is_empty();
        self.committing = !replaces && !self.delete_asked
            || self.may_commit().is_ok() && (!replaces || self.replacement.is_complete());
        self.committing
    }

    fn may_commit(&mut self) -> Result<(), Code> {
        match self.grant.as_ref().map_or(Write::None, |grant| grant.write) {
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

/// Returns a number that no version of the node has: those are below 2^63.
pub(crate) fn unnamed_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1 << 63);
    NEXT.fetch_add(1, Ordering::Relaxed)
}
