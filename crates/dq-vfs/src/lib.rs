//! An in-memory SQLite VFS with multi-version concurrency control (MVCC): a database is a sequence of immutable,
//! copy-on-write versions.
//!
//! ```
//! use dq_vfs::{ColumnRef, Db, Access, Step, Version, Vfs, Write};
//!
//! let vfs = Vfs::register()?;
//! let mut head = Version::empty(1);
//! let mut db = Db::open(&vfs, b"test", head.clone())?;
//!
//! db.grant(Access { pin: head.clone(), write: Write::Slot { head: 1 } });
//! let mut stmt = db.prepare(b"CREATE TABLE t (x)")?.stmt.expect("a statement");
//! assert_eq!(stmt.step()?, Step::Done);
//! drop(stmt);
//! for write_set in db.take_captures() {
//!     assert_eq!(write_set.base, head.number());
//!     head = head.successor(head.number() + 1, &write_set.pages, write_set.page_count);
//! }
//! db.published(&head);
//! db.release();
//!
//! let mut other = Db::open(&vfs, b"test", head.clone())?;
//! other.grant(Access { pin: head.clone(), write: Write::None });
//! let mut stmt = other.prepare(b"SELECT count(*) FROM t")?.stmt.expect("a statement");
//! assert_eq!(stmt.step()?, Step::Row);
//! assert_eq!(stmt.column(0), ColumnRef::Integer(0));
//! # Ok::<(), dq_vfs::Error>(())
//! ```
//!
//! dqlite replicates the pages that a transaction changes. This crate runs SQLite in such a way that the node can
//! capture those pages and decide which transactions take effect.
//!
//! ```text
//!             Access { pin, write }                       WriteSet { base, pages, .. }
//!  node ────────────────────────────▶  Db ──── SQL ────▶ ─────────────────────────────▶ node
//!                                       │                                                │
//!   committed, head: Version            │ main file: the pinned version                  │
//!   write lock                          │ WAL, WAL-index: private to the connection      │
//!       ▲                               ▼                                                │
//!       └───────────────── Version::successor(number, pages, page_count) ◀───────────────┘
//! ```
//!
//! A [`Version`] maps page numbers to shared [`Page`]s. A [`Db`] is one SQLite connection in WAL mode. It reads the
//! version that the node gives it. Its commits stay in its private WAL and are returned as [`WriteSet`]s. The node
//! decides whether a write set becomes a version, what number it gets and when readers see it. The node also decides
//! which connection may write. There are no checkpoints, no shared memory and no locks between connections.
//!
//! To run a job on a connection:
//!
//! 1. Call [`Db::grant`] with the version to read and the permission to write, if any.
//! 2. Run statements: [`Db::prepare`], [`Stmt::bind`], [`Stmt::step`], ...
//! 3. Collect the write sets with [`Db::take_captures`]. Turn each into a version, or discard it together with all
//!    later ones.
//! 4. Pass the last new version to [`Db::published`]. Otherwise the next grant discards the commits.
//! 5. Call [`Db::release`], unless another job follows immediately.
//!
//! The node must keep version numbers below 2^63 and never reuse one within a process, even after it has reset the head
//! to an earlier version. Only one connection per database may hold [`Write::Slot`].
//!
//! This crate does not choose versions or queue writers, and knows nothing about Raft or durable storage.

#[cfg(not(target_pointer_width = "64"))]
compile_error!(
    "dq needs a 64-bit target: it maps databases and their page file into the address space"
);

mod connection;
mod ffi;
mod functions;
mod pages;
mod sqlite;
pub mod sqlite_file;
pub mod sqlite_image;
mod version;

pub use connection::guard::{PageGuard, Refused};
pub use connection::shared::{Deadline, Notice};
pub use connection::temp::TempStore;
pub use connection::{Access, Write, WriteSet};
pub use ffi::alloc::{MemoryBudget, Permit, large_value_bytes};
pub use ffi::process::{
    Extension, ExtensionInit, check_sqlite, is_single_threaded, sqlite_version,
    use_sqlite_exclusively,
};
pub use ffi::vfs::{SystemWorld, Vfs, World, seed_randomness};
pub use pages::damage::{DamagedPage, DamagedSlot, page_list};
pub use pages::file::{PageFile, SlotReader};
pub use pages::mmap::FileView;
pub use pages::read_ahead::ReadAhead;
pub use pages::reclaim::free_in_background;
#[cfg(feature = "test-util")]
pub use pages::slab::pages_freed_here;
pub use pages::slab::{
    limit_page_memory, live_pages, map_large_buffers, page_file_bytes, pages_exceed_memory,
    resident_bytes, trim_heap,
};
pub use pages::spill::verify_spilled;
pub use pages::{PAGE_SIZE, PENDING_BYTE_PAGE, Page, PageNo};
pub use sqlite::authorizer::DUPLICATES_TRIGGER;
pub use sqlite::db::{Db, Prepared, SCHEMA_STEPS, TxnState};
pub use sqlite::error::Error;
pub use sqlite::interrupt::InterruptHandle;
pub use sqlite::reuse::{Actions, TableName, is_true};
pub use sqlite::stmt::{BindRef, ColumnRef, Step, Stmt};
pub use version::builder::PartialVersion;
pub use version::stored::Admit;
pub use version::{ApplyError, Version};
