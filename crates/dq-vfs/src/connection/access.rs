//! What the node grants to a connection, and what it gets back.

use crate::{Page, PageNo, Version};

/// The version that a connection reads, and its permission to write.
#[derive(Clone, Debug)]
pub struct Access {
    /// The version that the next transaction reads.
    pub pin: Version,
    /// The permission to write.
    pub write: Write,
}

/// The permission of a connection to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Writing is not allowed. SQLite's write lock and commits fail with SQLITE_BUSY (5), and
    /// [`Db::wanted_write`](crate::Db::wanted_write) then returns true.
    None,
    /// The connection has the database's write lock. SQLite can write if the connection's pinned version or
    /// its own last commit is the head; otherwise writing fails with SQLITE_BUSY_SNAPSHOT (517).
    Slot {
        /// Number of the head.
        head: u64,
    },
    /// Writing is allowed, but commits fail with this extended result code and roll back.
    Refuse {
        /// An extended result code of SQLite other than SQLITE_BUSY, such as 10250.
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
    /// The transaction is a `PRAGMA delete_database`: the only page is page 1 with size field 0, as dqlite
    /// replicates it. Nothing of the base remains.
    pub delete_database: bool,
}
