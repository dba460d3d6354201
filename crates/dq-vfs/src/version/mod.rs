//! Immutable, copy-on-write versions of a database (MVCC).
//!
//! A database is a sequence of versions. Cloning a version is O(1). A new version copies only the paths of the page
//! table that lead to changed pages, and shares everything else. A reader pins a version by holding a clone. Dropping
//! the last reference frees the pages that no other version shares.
//!
//! Invariants:
//! - The page table has no page beyond the page count.
//! - `fingerprint` depends only on the content, not on the transactions that produced it.
//! - Each new version has a number that no database in the process has used before. SQLite keeps its page cache as long
//!   as the number stays the same.
//! - Versions with the same `history` descend from one another, so the schema cookie identifies a schema among them.
//!   SQLite keeps its cached schema as long as the cookie stays the same.
//!
//! Only the node knows which version is committed and which is the head.

pub(crate) mod builder;
mod hash;
mod radix;
pub(crate) mod read_set;
pub(crate) mod stored;

use std::fmt;
use std::ops::Range;

use dq_wire::sqlite_header::{
    self, ENCODING, FORMAT, PAGE_COUNT, PREFIX, SCHEMA_COOKIE, SCHEMA_FORMAT, SQLITE_VERSION,
};

use crate::connection::internal_number;
use crate::pages::mmap::PREFETCH_PAGES;
use crate::{PAGE_SIZE, PENDING_BYTE_PAGE, Page, PageNo};
use radix::{Entry, Tree};

/// An immutable state of a database. Clones share its pages.
#[derive(Clone)]
pub struct Version {
    number: u64,
    page_count: u32,
    /// Number of the version that started this history.
    history: u64,
    /// Number of pages that this version and its predecessors have replaced or removed.
    replaced: u64,
    tree: Tree,
    /// Almost every request needs these fields, and reading them from a stored page would mean hashing it. `None` if there
    /// is no page 1, or if it was damaged when the version was loaded.
    header: Option<Header>,
}

/// The fields of page 1 that this crate looks at.
#[derive(Clone, Copy)]
struct Header {
    schema_cookie: u32,
    encoding: u32,
    sqlite_version: u32,
    page_count: u32,
    object_count: Option<u16>,
    has_schema_format: bool,
    has_valid_prefix: bool,
}

/// The page type of a table that fits into its root page.
const TABLE_LEAF: u8 = 13;

impl Header {
    fn of(page_one: &Page) -> Header {
        // The B-tree's header follows the file's. It begins with the page type, and has the number of cells at offset 3.
        let [kind, _, _, high, low] = std::array::from_fn(|at| page_one.bytes()[100 + at]);
        Header {
            object_count: (kind == TABLE_LEAF).then_some(u16::from_be_bytes([high, low])),
            schema_cookie: page_one.be32(SCHEMA_COOKIE),
            encoding: page_one.be32(ENCODING),
            sqlite_version: page_one.be32(SQLITE_VERSION),
            page_count: size_field(page_one),
            has_schema_format: page_one.be32(SCHEMA_FORMAT) != 0,
            has_valid_prefix: has_valid_header_prefix(page_one),
        }
    }
}

/// The reason why pages cannot be applied to a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyError {
    /// A page has the number 0.
    PageZero,
    /// The database grows to `page_count` pages, but its last page is missing.
    LastPageMissing {
        /// Number of pages according to the new page 1.
        page_count: u32,
    },
}

impl Version {
    /// Creates an empty database: the page that SQLite writes when a new file with 4096-byte pages is switched to WAL
    /// mode.
    ///
    /// The header's SQLite version field is a constant, so that nodes with different builds of SQLite start from the
    /// same bytes.
    pub fn empty(number: u64) -> Version {
        Version::from_pages(number, [Page::copy_from(&empty_page_one())])
    }

    /// Creates a version with these pages, numbered from 1 in order.
    pub fn from_pages(number: u64, pages: impl IntoIterator<Item = Page>) -> Version {
        let mut tree = Tree::default();
        let mut page_count = 0;
        let mut pages = pages.into_iter().fuse().peekable();
        let header = pages.peek().map(Header::of);
        while pages.peek().is_some() {
            let batch = Vec::from_iter(pages.by_ref().take(PREFETCH_PAGES as usize));
            Page::prefetch(&batch);
            for page in &batch {
                page_count += 1;
                put(&mut tree, PageNo(page_count), page);
            }
        }
        Version {
            number,
            page_count,
            history: number,
            replaced: 0,
            tree,
            header,
        }
    }

    /// Creates the next version by writing `pages` and setting the size to `page_count`. Ignores pages
    /// numbered 0 or beyond the new size.
    pub fn successor(&self, number: u64, pages: &[(PageNo, Page)], page_count: u32) -> Version {
        let mut next = self.clone();
        next.advance(number, pages, page_count);
        next
    }

    /// Turns this version into its [successor](Version::successor). Only the parts of the page table that another version
    /// shares are copied.
    fn advance(&mut self, number: u64, pages: &[(PageNo, Page)], page_count: u32) {
        if page_count < self.page_count {
            self.tree.truncate(page_count);
            self.replaced += u64::from(self.page_count - page_count);
            self.header = self.header.filter(|_| page_count > 0);
        }
        for batch in pages.chunks(PREFETCH_PAGES as usize) {
            // Hashing reads the pages, and those of a large transaction may have been evicted since they were written.
            if batch.len() < pages.len() {
                Page::prefetch(batch.iter().map(|(_, page)| page));
            }
            for (page_no, page) in batch {
                if page_no.0 >= 1 && page_no.0 <= page_count {
                    self.replaced += u64::from(put(&mut self.tree, *page_no, page));
                    if page_no.0 == 1 {
                        self.header = Some(Header::of(page));
                    }
                }
            }
        }
        // A single-page database may be followed by an unrelated one: each node creates and deletes databases
        // locally, so their schema cookies can differ.
        if self.page_count <= 1 {
            self.history = number;
        }
        (self.number, self.page_count) = (number, page_count);
    }

    /// Like [`Version::successor`], for a program's own SQLite that is ahead of its node. The result keeps this version's
    /// number and count of replaced pages, so a pin of it ages like a pin of this one.
    pub fn overlaid(&self, pages: &[(PageNo, Page)], page_count: u32) -> Version {
        (self.successor(internal_number(), pages, page_count)).aged_like(self)
    }

    /// Returns this version with the number and the count of replaced pages of an ancestor.
    #[must_use]
    pub fn aged_like(self, ancestor: &Version) -> Version {
        Version {
            number: ancestor.number,
            replaced: ancestor.replaced,
            ..self
        }
    }

    /// Creates the next version by applying a FRAMES log entry written by dq or C dqlite.
    ///
    /// As in dqlite since 1.18.2, the new size comes from page 1 of the entry. A size of 0, which
    /// `PRAGMA delete_database` writes, means 1. If the entry has no page 1, the size does not change.
    pub fn apply(&self, number: u64, pages: &[(PageNo, Page)]) -> Result<Version, ApplyError> {
        let mut next = self.clone();
        next.apply_in_place(number, pages).map(|()| next)
    }

    /// Like [`Version::apply`], but replaces this version, which is much faster if it has no clone. An error leaves it
    /// unchanged.
    pub fn apply_in_place(
        &mut self,
        number: u64,
        pages: &[(PageNo, Page)],
    ) -> Result<(), ApplyError> {
        let page_count = self.size_after(pages)?;
        self.advance(number, pages, page_count);
        Ok(())
    }

    /// Returns the size after applying `pages`.
    fn size_after(&self, pages: &[(PageNo, Page)]) -> Result<u32, ApplyError> {
        if pages.iter().any(|(page_no, _)| page_no.0 == 0) {
            return Err(ApplyError::PageZero);
        }
        let page_one = pages.iter().rfind(|(page_no, _)| page_no.0 == 1);
        let page_count = size_after(self.page_count, page_one.map(|(_, page)| size_field(page)));
        if page_count > self.page_count && !pages.iter().any(|(page_no, _)| page_no.0 == page_count)
        {
            return Err(ApplyError::LastPageMissing { page_count });
        }
        Ok(page_count)
    }

    /// Returns whether every node that applies `pages` to this version ends up with `page_count` pages.
    ///
    /// Page 1 must state that size (0 counts as 1), and may be missing only if the size does not change. If the
    /// database grows, its last page must be included. SQLite's transactions always meet these conditions; any that do
    /// not must not be replicated.
    pub fn check_size(&self, pages: &[(PageNo, Page)], page_count: u32) -> bool {
        // Avoids creating the version, which would hash every page.
        self.size_after(pages) == Ok(page_count)
    }

    /// Returns the number of this version.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the same content under another number, which must not have been used before.
    pub fn with_number(mut self, number: u64) -> Version {
        self.number = number;
        self.history = number;
        self
    }

    /// Returns this version under a number that SQLite has not seen, which invalidates its page cache but not its
    /// cached schema.
    pub(crate) fn renumbered(mut self) -> Version {
        self.number = internal_number();
        self
    }

    /// Returns this version as the start of a history distinct from that of `void`, a successor whose transactions have
    /// been discarded. Connections that have read `void` then reload the schema.
    #[must_use]
    pub fn instead_of(&self, void: &Version) -> Version {
        let mut version = self.clone();
        if void.number != self.number {
            version.history = void.number;
        }
        version
    }

    /// Returns a value that two versions of a database share only if they have the same schema.
    pub fn schema_id(&self) -> (u64, u32) {
        (self.history, self.schema_cookie())
    }

    /// Returns a number that two versions share only if one descends from the other through valid transactions.
    ///
    /// SQLite identifies a schema by its cookie, a change counter. Different schemas in different histories can have
    /// the same cookie.
    pub fn history(&self) -> u64 {
        self.history
    }

    /// Returns the counter that SQLite increments on every schema change.
    pub(crate) fn schema_cookie(&self) -> u32 {
        self.header().map_or(0, |header| header.schema_cookie)
    }

    /// Returns the number of tables and other objects, if the schema fits into page 1.
    pub fn object_count(&self) -> Option<u16> {
        self.header()?.object_count
    }

    /// Returns the text encoding in the header. It is 0 until the first table is created, and outlasts the last one.
    pub fn encoding(&self) -> u32 {
        self.header().map_or(0, |header| header.encoding)
    }

    /// Returns the version of the SQLite that last wrote the header, or 0 if that is unknown.
    pub fn sqlite_version(&self) -> u32 {
        self.header().map_or(0, |header| header.sqlite_version)
    }

    /// Returns whether a new table leaves the header's encoding as it is. SQLite writes that field only together with the
    /// schema format, which is 0 in a new database, and after a VACUUM without tables.
    pub(crate) fn is_encoding_fixed(&self) -> bool {
        self.header().is_some_and(|header| header.has_schema_format)
    }

    /// Returns the size of the database in pages.
    pub fn page_count(&self) -> u32 {
        self.page_count
    }

    /// Returns the page with this number, or `None` for 0 and beyond the end.
    ///
    /// The lock-byte page, which SQLite never writes, is all zeros.
    ///
    /// # Panics
    /// If the page is damaged. Use [`Version::read`] for a version that may have pages in a [`PageFile`](crate::PageFile).
    pub fn page(&self, page_no: PageNo) -> Option<&Page> {
        assert!(self.is_intact(page_no), "page {page_no} is damaged");
        self.unread_page(page_no)
    }

    /// Like [`Version::page`], but neither reads nor checks the page.
    pub(crate) fn unread_page(&self, page_no: PageNo) -> Option<&Page> {
        Some(self.unread_page_and_hash(page_no)?.0)
    }

    #[inline]
    pub(crate) fn unread_page_and_hash(&self, page_no: PageNo) -> Option<(&Page, u64)> {
        match self.entry(page_no) {
            Some((page, hash)) => Some((page, *hash)),
            None if (1..=self.page_count).contains(&page_no.0) => Some((zero_page(), 0)),
            None => None,
        }
    }

    fn entry(&self, page_no: PageNo) -> Option<&Entry> {
        self.tree.with_hash(page_no.0.checked_sub(1)?)
    }

    /// Returns page 1, unless it is missing or damaged.
    pub(crate) fn page_one(&self) -> Option<&Page> {
        (self.unread_page(PageNo(1))).filter(|_| self.is_intact(PageNo(1)))
    }

    fn header(&self) -> Option<Header> {
        self.header.or_else(|| self.read_header())
    }

    fn read_header(&self) -> Option<Header> {
        self.page_one().map(Header::of)
    }

    /// [Prefetches](Page::prefetch) the pages with these numbers. Ignores numbers that the version does not have.
    pub fn prefetch(&self, numbers: impl IntoIterator<Item = PageNo>) {
        Page::prefetch(
            numbers
                .into_iter()
                .filter_map(|page_no| self.unread_page(page_no)),
        );
    }

    /// Returns whether reading any of these pages may block on the disk.
    pub fn is_any_on_disk(&self, numbers: impl IntoIterator<Item = PageNo>) -> bool {
        let mut pages = numbers.into_iter().filter_map(|no| self.unread_page(no));
        pages.any(Page::is_on_disk)
    }

    /// Brings these pages into the kernel's cache, and waits for that. Prefetching alone is only advice, which some file
    /// systems, such as ZFS, do not follow.
    pub fn load(&self, numbers: impl IntoIterator<Item = PageNo>) {
        let pages = numbers.into_iter().filter_map(|no| self.unread_page(no));
        let pages = Vec::from_iter(pages.filter(|page| page.is_in_file()));
        Page::prefetch(pages.iter().copied());
        for page in pages {
            // Whoever needs a page that cannot be read reports it.
            std::hint::black_box(page.try_bytes(false).map(|bytes| bytes[0]));
        }
    }

    /// Returns whether any of these pages is in a page file.
    pub fn is_any_stored(&self, numbers: impl IntoIterator<Item = PageNo>) -> bool {
        let mut pages = numbers.into_iter().filter_map(|no| self.unread_page(no));
        pages.any(Page::is_stored)
    }

    /// Returns how many pages the versions after `older`, up to and including this one, have replaced or removed. This
    /// is an O(1) upper bound for [`Version::pages_not_in`].
    pub fn replaced_since(&self, older: &Version) -> u64 {
        match self.replaced.checked_sub(older.replaced) {
            Some(replaced) => replaced,
            // `older` is not a predecessor.
            None => u64::from(older.page_count),
        }
    }

    /// Returns how many pages of this version `newer` does not share. They are freed with this version unless a third
    /// one shares them. Runs in time proportional to the result.
    pub fn pages_not_in(&self, newer: &Version) -> u64 {
        let mut count = 0;
        self.tree
            .difference(&newer.tree, is_unchanged, &mut |_| count += 1);
        count
    }

    /// Like [`Version::pages_not_in`], but counts the pages in memory and those in a file separately.
    pub fn placed_pages_not_in(&self, newer: &Version) -> (u64, u64) {
        let (mut in_memory, mut in_file) = (0, 0);
        let mut count = |position| match self.entry(PageNo(position + 1)) {
            Some((page, _)) if page.is_in_file() => in_file += 1,
            _ => in_memory += 1,
        };
        self.tree.difference(&newer.tree, is_unchanged, &mut count);
        (in_memory, in_file)
    }

    /// Returns the pages of this version that `newer` has replaced or removed, in order. Runs in time proportional to
    /// the result.
    ///
    /// Any transaction may update the counters on page 1, so that page is included only if a query could observe the
    /// change.
    pub fn changes_to(&self, newer: &Version) -> Vec<PageNo> {
        let mut pages = Vec::new();
        let mut found = |position| pages.push(PageNo(position + 1));
        self.tree.difference(&newer.tree, is_unchanged, &mut found);
        if pages.first() == Some(&PageNo(1)) && self.has_schema_of(newer) {
            pages.remove(0);
        }
        pages
    }

    /// Returns whether page 1 is the same, ignoring the fields that any transaction may update: the change counter, the
    /// size, the freelist and the SQLite version.
    fn has_schema_of(&self, other: &Version) -> bool {
        let (Some(here), Some(there)) = (self.page_one(), other.page_one()) else {
            return false;
        };
        let (here, there) = (here.bytes(), there.bytes());
        let same = |range: Range<usize>| here[range.clone()] == there[range];
        same(0..24)
            && same(40..92)
            && same(100..PAGE_SIZE)
            && self.has_valid_header() == other.has_valid_header()
    }

    /// Returns all pages in order, from page 1. Like [`Version::page`], it panics at a damaged one.
    pub fn pages(&self) -> impl Iterator<Item = &Page> {
        (1..=self.page_count).filter_map(|page_no| self.page(PageNo(page_no)))
    }

    /// Returns a 56-bit fingerprint of the content: the sum, modulo 2^56, of each page's XXH3-64 hash seeded with its
    /// page number. All-zero pages count as 0.
    pub fn fingerprint(&self) -> u64 {
        self.tree.sum() & ((1 << 56) - 1)
    }

    /// Returns what a page with this number and content would add to the [fingerprint](Version::fingerprint).
    pub fn hash_of(page_no: PageNo, content: &[u8]) -> u64 {
        if page_no == PENDING_BYTE_PAGE || content == [0; PAGE_SIZE] {
            0
        } else {
            hash::xxh3(page_no, content)
        }
    }

    /// Returns what a page adds to the [fingerprint](Version::fingerprint), without reading the page.
    pub fn page_hash(&self, page_no: PageNo) -> u64 {
        self.entry(page_no).map_or(0, |(_, hash)| *hash)
    }

    /// Returns whether the database is as `PRAGMA delete_database` leaves it: one page whose header states
    /// the size 0. SQLite itself never writes that, and the next write to the database changes it.
    pub fn is_empty_database(&self) -> bool {
        self.page_count == 0
            || self.page_count == 1 && self.header().is_some_and(|header| header.page_count == 0)
    }

    /// Returns whether page 1 has the header of a replicated database. With another page size or journal mode,
    /// SQLite would use its files in ways that the VFS does not support.
    pub(crate) fn has_valid_header(&self) -> bool {
        (self.header()).is_some_and(|it| it.has_valid_prefix && it.page_count <= self.page_count)
    }

    /// Returns whether the database has no content because it was deleted or never written to.
    pub fn holds_nothing(&self) -> bool {
        let as_opened = |page: &Page| *page.bytes() == empty_page_one();
        self.is_empty_database() || self.page_count == 1 && self.page_one().is_some_and(as_opened)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Version")
            .field("number", &self.number)
            .field("page_count", &self.page_count)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for ApplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ApplyError::PageZero => f.write_str("a page has the number 0"),
            ApplyError::LastPageMissing { page_count } => {
                write!(f, "grows to {page_count} pages without page {page_count}")
            }
        }
    }
}

impl std::error::Error for ApplyError {}

/// Returns whether a page has at most been [relocated](Version::relocate).
fn is_unchanged((page, hash): &Entry, (other, other_hash): &Entry) -> bool {
    page.is_same(other) || hash == other_hash && (page.is_stored() || other.is_stored())
}

/// Inserts a page and its hash into the page table. Returns whether it replaced another page.
fn put(tree: &mut Tree, page_no: PageNo, page: &Page) -> bool {
    // SQLite never writes the lock-byte page, so it always counts as zeros. An entry that includes it must produce the
    // same version as one that does not.
    if page_no == PENDING_BYTE_PAGE {
        return false;
    }
    let hash = Version::hash_of(page_no, page.bytes());
    tree.set(page_no.0 - 1, page.clone(), hash)
}

/// Returns the size of a database after a transaction. `stated` is the size field of the new page 1, if there is one.
pub(crate) fn size_after(before: u32, stated: Option<u32>) -> u32 {
    stated.map_or(before, |size| size.max(1))
}

/// Returns whether page 1 starts with the header of a replicated database.
pub(crate) fn has_valid_header_prefix(page_one: &Page) -> bool {
    sqlite_header::has_prefix(page_one.bytes())
}

pub(crate) fn size_field(page_one: &Page) -> u32 {
    page_one.be32(PAGE_COUNT)
}

fn zero_page() -> &'static Page {
    static ZERO: std::sync::LazyLock<Page> = std::sync::LazyLock::new(|| Page::copy_from(&[]));
    &ZERO
}

/// Returns the page that SQLite is shown in place of a page 1 with an invalid header. It has a valid header and a
/// corrupt schema, so statements fail but the database can still be deleted.
pub(crate) fn corrupt_page_one() -> &'static Page {
    static CORRUPT: std::sync::LazyLock<Page> = std::sync::LazyLock::new(|| {
        let mut bytes = empty_page_one();
        bytes[100] = 0; // not a valid type of B-tree page
        Page::copy_from(&bytes)
    });
    &CORRUPT
}

/// See <https://sqlite.org/fileformat2.html#the_database_header>.
fn empty_page_one() -> [u8; PAGE_SIZE] {
    let mut page = [0; PAGE_SIZE];
    page[..24].copy_from_slice(PREFIX);
    page[27] = 1; // change counter
    page[31] = 1; // size
    page[95] = 1; // the size is valid for this change counter
    page[96..100].copy_from_slice(&3_046_001u32.to_be_bytes());
    page[100] = 0x0d; // an empty leaf of a table
    page[105..107].copy_from_slice(&4096u16.to_be_bytes());
    page
}

/// Returns page 1 after `PRAGMA delete_database`, the only page that is replicated.
///
/// As in dqlite since 1.18.3 (`src/vfs.c`), it keeps the old 100-byte header with the fields reset to those of a new
/// database, a size of 0 to mark the deletion, and an empty schema. The schema cookie is incremented so that statements
/// are re-prepared. The version-valid-for number is a constant, so that SQLite ignores the size field. A corrupt header
/// is replaced entirely.
pub(crate) fn deleted_page_one(old: &Page) -> Page {
    let mut bytes = empty_page_one();
    let (schema_format, encoding) = (old.be32(SCHEMA_FORMAT), old.be32(ENCODING));
    if old.bytes()[..24] == *PREFIX && schema_format <= 4 && encoding <= 3 {
        bytes[..100].copy_from_slice(&old.bytes()[..100]);
    }
    let cookie = old.be32(SCHEMA_COOKIE).wrapping_add(1);
    bytes[SCHEMA_COOKIE..][..4].copy_from_slice(&cookie.to_be_bytes());
    // Size; first free page, number of free pages; default cache size, largest root page
    // (auto-vacuum); user version, incremental vacuum, application id.
    for field in [PAGE_COUNT, 32, 36, 48, 52, 60, 64, 68] {
        bytes[field..field + 4].fill(0);
    }
    bytes[92..96].copy_from_slice(&[1, 0, 0, 0]);
    Page::copy_from(&bytes)
}

/// Adapts page 1 of a restored file so that it can replace a database whose page 1 was `old`.
///
/// The result is in WAL mode, like every replica, and its size field is marked valid. Its schema cookie is one above
/// the old one, so that statements are re-prepared.
pub(crate) fn restored_page_one(new: &Page, old: Option<&Page>) -> Page {
    let mut bytes = *new.bytes();
    bytes[FORMAT].copy_from_slice(&PREFIX[FORMAT]);
    let cookie = old.map_or(0, |old| old.be32(SCHEMA_COOKIE)).wrapping_add(1);
    bytes[SCHEMA_COOKIE..][..4].copy_from_slice(&cookie.to_be_bytes());
    bytes.copy_within(24..28, 92);
    Page::copy_from(&bytes)
}
