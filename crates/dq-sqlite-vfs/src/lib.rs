//! A SQLite VFS that reads the pages of a replicated database and commits the changed ones.
//!
//! The pages come from a [`Source`]. The crate links no SQLite: it calls the copy that registers
//! it, which must be 3.39 or newer.
//!
//! Every connection runs in WAL mode, with a WAL and a WAL index of its own in memory. A read
//! transaction pins the latest version. A write transaction also holds the database's write lock,
//! and the write that completes its commit frame commits the pages to the source. Until then, a large
//! transaction keeps its pages in a temporary file.
//!
//! # Names
//!
//! With the VFS of [`register`], a name without a slash is a replicated database:
//! `file:notes?vfs=dq`. `ATTACH` and `VACUUM INTO` inherit the VFS, so write `./copy.db` for an
//! ordinary file. A URI that combines `vfs=dq` with a slash is refused, rather than opened as a
//! file that is not replicated. With [`register_directory`], the files directly in one directory
//! are replicated databases. Temporary files and all other paths go to the previous default VFS.
//!
//! The URI parameter `dq_reads` chooses the connection's [`Reads`].
//!
//! # Locks
//!
//! Writers queue for the lock for as long as the connection's busy handler allows, and then get
//! `SQLITE_BUSY`. As on a file, a transaction that reads and then writes does not wait: it gets
//! `SQLITE_BUSY` if the lock is held and `SQLITE_BUSY_SNAPSHOT` if its version is outdated. So that
//! a retry succeeds, a transaction that starts with the same query within 2 s takes the lock at once.
//! The URI parameter `dq_immediate=1` makes every `BEGIN` do so, at the price that read-only ones
//! queue too, unless the connection was opened read-only or has set `PRAGMA query_only`.
//!
//! # Errors
//!
//! A failed commit rolls back, and reports [`NOT_COMMITTED`] or [`OUTCOME_UNKNOWN`]. An explicit
//! transaction that is known not to have committed instead stays open until its `ROLLBACK`: `COMMIT`
//! reports `SQLITE_BUSY`, a read whose version is gone `SQLITE_BUSY_SNAPSHOT`, and a statement that
//! finds no leader `SQLITE_PROTOCOL`. A VFS cannot set SQLite's error message, so
//! `PRAGMA dq_error` returns the reason for the connection's latest failure, or an empty string,
//! and SQLite's error log receives it too.
//!
//! # Not supported
//!
//! | request | result |
//! |---|---|
//! | another `journal_mode` | the response `wal` |
//! | `locking_mode=EXCLUSIVE` | the response `normal` |
//! | either, through an ordinary main database with a replicated one attached | 3850 (`SQLITE_IOERR_LOCK`) for the pragma, the `ATTACH` or a write |
//! | `page_size`, `mmap_size` | ignored; pages have 4096 bytes |
//! | `auto_vacuum` | takes effect at the next `VACUUM`, even in a new database |
//! | `wal_checkpoint` | succeeds, with nothing to do |
//! | the URI parameters `immutable` and `nolock`, or a VFS that wraps the files of this one | 14 (`SQLITE_CANTOPEN`) |
//! | the backup API from a database with another page size | 8 (`SQLITE_READONLY`) |
//! | `VACUUM INTO` a replicated database | "output file already exists" |
//! | an atomic commit across attached databases | each commits separately, as in WAL mode |
//! | one transaction on two ordinary files in rollback mode, attached to `file:NAME?vfs=dq` | 14: their super-journal has no directory |
//!
//! `PRAGMA schema_version` may be higher on one connection than on another: when a source cannot
//! rule out that the database was replaced, the VFS raises it to make SQLite reload the schema.
//!
//! # Error codes in detail
//!
//! | Extended code | Meaning |
//! |---|---|
//! | 5, from the extension's `COMMIT` | The transaction has lost its lock, and nothing was stored. Roll back and run it again. Repeating only the `COMMIT` gives 10250. |
//! | 9, from a write through JDBC | An earlier error has ended the transaction, and the program has not rolled it back yet. |
//! | 517, inside `BEGIN` | The version that the transaction reads is outdated or gone. Roll back and run it again. |
//! | 15, inside `BEGIN` | No leader was found in time, and the statement was not run. SQLite's message is "locking protocol". |
//! | 10250 | Not done, for one of those reasons: outside `BEGIN`, from a write on a connection that has used `ATTACH`, a temporary table or `ALTER TABLE … RENAME`, or from a `COMMIT` with the crate `dq-sqlite`. It is safe to run the transaction again. |
//! | 10506 | The commit may or may not have taken effect. Check before you repeat it. |
//! | 266 | The disk has failed to return a page of the transaction's temporary file, or has changed it. Nothing was stored. |
//! | 10 | A read outside `BEGIN` kept more than `--old-pages-mib`, or SQLite has shortened a 10250, as it can during a schema reload, an FTS5 query or `VACUUM`. Repeat the read. |
//!
//! 10506 is rare. It takes a commit in flight, and then no leader within the timeout, a leader that runs C dqlite, or one
//! that has started from a snapshot newer than the transaction. It is also returned if an attached database fails to commit after
//! another may have committed.

mod cache;
mod database;
pub mod environment;
mod ffi;
mod first_page;
mod mounted;
mod names;
pub mod originals;
mod read_ahead;
mod session;
mod source;
pub mod stubs;
mod unseen;
#[cfg(target_os = "linux")]
pub mod usage;
mod wal;
mod wal_index;

pub use cache::{CACHE_MIB, Cache};
pub use dq_client::internals::pages::{CommitPages, Reads};
pub use dq_wire::PAGE_SIZE;
use dq_wire::codes;
pub use dq_wire::codes::{LEADERSHIP_LOST as OUTCOME_UNKNOWN, NOT_LEADER as NOT_COMMITTED};
pub use dq_wire::pages::VersionId;
pub use ffi::drivers::has_jdbc;
pub use ffi::{register, register_directory, register_uris};
pub use mounted::Mounted;
pub use session::Session;
pub use source::{Error, Parameters, Pinned, Provider, Source};
