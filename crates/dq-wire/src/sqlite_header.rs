//! The header at the start of page 1 of a SQLite database.
//!
//! See <https://sqlite.org/fileformat2.html#the_database_header>. Offsets are those of 32-bit big-endian fields.

use std::ops::Range;

/// The size of the header in bytes.
pub const SIZE: usize = 100;

/// The first bytes of every SQLite database.
pub const MAGIC: &[u8] = PREFIX.split_at(16).0;

/// The first bytes of a replicated database: [`MAGIC`], 4096-byte pages, WAL mode for writing and for reading, no reserved
/// bytes, and three constants.
pub const PREFIX: &[u8; 24] = b"SQLite format 3\0\x10\0\x02\x02\0\x40\x20\x20";

/// The two bytes that tell a rollback journal (1) from WAL mode (2).
pub const FORMAT: Range<usize> = 18..20;
/// The offset of the file change counter.
pub const CHANGE_COUNTER: usize = 24;
/// The offset of the database's size in pages.
pub const PAGE_COUNT: usize = 28;
/// The offset of the schema cookie.
pub const SCHEMA_COOKIE: usize = 40;
/// The offset of the schema format number.
pub const SCHEMA_FORMAT: usize = 44;
/// The offset of the text encoding.
pub const ENCODING: usize = 56;
/// The offset of the change counter for which the page count is valid.
pub const VALID_FOR: usize = 92;
/// The offset of the version of the SQLite that last wrote the header. dq stores an [`IndexedBy`] there.
pub const SQLITE_VERSION: usize = 96;

/// What a node adds to the version of its SQLite. SQLite itself never reads the field.
const OF_NODE: u32 = 1_000_000_000;

/// Whose SQLite has computed a database's indexes. As part of page 1, this reaches every member and every backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexedBy {
    /// An application's own, or that of a file which was loaded. No node rebuilds such an index.
    Application,
    /// C dqlite's, and no leader has checked them since.
    CDqlite,
    /// That of a node, with this version.
    Node(u32),
    /// One with this version that does not say whose it is: C dqlite's, or that of a node or an application with an earlier release.
    Unstated(u32),
}

impl IndexedBy {
    /// Reads the field at [`SQLITE_VERSION`].
    pub fn of(field: u32) -> IndexedBy {
        match field {
            0 => IndexedBy::Application,
            1 => IndexedBy::CDqlite,
            OF_NODE.. => IndexedBy::Node(field - OF_NODE),
            _ => IndexedBy::Unstated(field),
        }
    }

    /// Writes this into a header.
    pub fn store(self, header: &mut [u8]) {
        let field = match self {
            IndexedBy::Application => 0,
            IndexedBy::CDqlite => 1,
            IndexedBy::Node(version) => OF_NODE + version,
            IndexedBy::Unstated(version) => version,
        };
        header[SQLITE_VERSION..][..4].copy_from_slice(&field.to_be_bytes());
    }
}

/// Returns whether page 1 starts with [`PREFIX`], with any number of reserved bytes.
pub fn has_prefix(page: &[u8; crate::PAGE_SIZE]) -> bool {
    page[..20] == PREFIX[..20] && page[21..24] == PREFIX[21..]
}
