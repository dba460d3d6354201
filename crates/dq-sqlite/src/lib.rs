//! Runs your program's own SQLite on the replicated databases of an embedded node.
//!
//! [`register`] adds a VFS named `dq` to the SQLite that rusqlite, sqlx and diesel link. `file:NAME?vfs=dq` then opens
//! the database `NAME`, on the leader or on a follower. Reads are linearizable and come from the node's memory. COMMIT
//! returns once a quorum has the data on disk. [`Options`] registers the VFS with group commit, local reads or immediate
//! transactions, which most services want. [`import()`] loads an existing file, and [`lock()`] lets instances run their
//! migrations one at a time.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
//! let node = dq_server::Node::builder(dir.path()).address(address).start()?;
//! dq_sqlite::register(&node)?;
//!
//! let db = rusqlite::Connection::open("file:notes?vfs=dq")?;
//! db.execute("CREATE TABLE note (text TEXT)", ())?;
//! db.execute("INSERT INTO note VALUES (?)", ("first",))?;
//!
//! // Other clients share the database.
//! let text: String = node.reader("notes")?.query_one("SELECT text FROM note", ())?;
//! assert_eq!(text, "first");
//! # Ok(())
//! # }
//! ```
//!
//! Transactions continue on the next leader. A commit that does fail has the extended result code [`NOT_DONE`] or
//! [`OUTCOME_UNKNOWN`], and `PRAGMA dq_error` gives the reason. The connection remains usable.
//! `docs/DRIVERS.md` in the repository is the guide to porting a service.
//!
//! A statement with `RETURNING` has to run in a transaction: see [`Options::strict_returning`]. Every failed commit is also
//! logged as an error, through the `log` crate.
//!
//! After a failed commit or a full disk, SQLite ends the transaction by itself. The driver's own `ROLLBACK` would then fail, which leaves some
//! drivers believing for good that they are inside a transaction. So dq makes that `ROLLBACK` succeed. It uses the connection's trace
//! callback for this, and SQLite allows only one, so your own is no longer called on that connection. `ROLLBACK TO` succeeds too, but the outer
//! transaction has lost its first half, so its `COMMIT` or `RELEASE` fails.
//!
//! A database that does not exist opens as an empty one, whatever the flags. If the working directory has a file such as `notes.db`, the import
//! was probably forgotten, so opening the empty database `notes` fails with code 14. So does a URI parameter with an invalid value.
//! Do not call `dq_server::use_sqlite_exclusively`, which turns URIs off.

mod ahead;
mod import;
mod lock;
mod options;
mod source;
mod turns;
mod writers;

use std::ffi::{c_char, c_int};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

use dq_server::Node;
pub use dq_sqlite_vfs::Error;
pub use dq_sqlite_vfs::Reads;
use libsqlite3_sys as sqlite;

pub use import::{import, import_if_present};
pub use lock::{LockGuard, lock};
pub use options::Options;

/// The extended result code of a transaction that failed without any effect. It is safe to run it again.
pub const NOT_DONE: i32 = dq_sqlite_vfs::NOT_COMMITTED;

/// The extended result code of a commit that may or may not have taken effect.
pub const OUTCOME_UNKNOWN: i32 = dq_sqlite_vfs::OUTCOME_UNKNOWN;

/// Makes the node's databases available to this process's SQLite as `file:NAME?vfs=dq`, with the default [`Options`].
///
/// The node does not have to be ready. Calling this again with another node, such as a restarted one, affects the
/// connections that are opened from then on.
///
/// # Errors
/// SQLite is older than 3.39, was compiled without extension support, or fails the VFS's self-test.
pub fn register(node: &Node) -> Result<(), Error> {
    Options::new().register(node)
}

/// Like [`register`], with another name for the VFS. This lets one process use several nodes.
///
/// # Errors
/// As [`register`], or the name contains a NUL.
pub fn register_as(node: &Node, vfs: &str) -> Result<(), Error> {
    Options::new().register_as(node, vfs)
}

/// Returns the function table of the linked SQLite, which it reveals only to extensions.
fn api_routines() -> Result<*const sqlite::sqlite3_api_routines, Error> {
    static API: AtomicPtr<sqlite::sqlite3_api_routines> = AtomicPtr::new(ptr::null_mut());

    unsafe extern "C" fn remember(
        _: *mut sqlite::sqlite3,
        _: *mut *mut c_char,
        api: *const sqlite::sqlite3_api_routines,
    ) -> c_int {
        API.store(api.cast_mut(), Ordering::Release);
        sqlite::SQLITE_OK
    }

    if API.load(Ordering::Acquire).is_null() {
        let mut db = ptr::null_mut();
        // SAFETY: `remember` has the signature of an entry point. Even after an error, `db` is null or a connection that
        // has to be closed.
        unsafe {
            sqlite::sqlite3_auto_extension(Some(remember));
            sqlite::sqlite3_open(c":memory:".as_ptr(), &mut db);
            sqlite::sqlite3_close(db);
            sqlite::sqlite3_cancel_auto_extension(Some(remember));
        }
    }
    let api = API.load(Ordering::Acquire);
    if api.is_null() {
        let message =
            "SQLite was compiled with SQLITE_OMIT_LOAD_EXTENSION: use the feature bundled-sqlite";
        return Err(Error::new(sqlite::SQLITE_ERROR, message));
    }
    Ok(api)
}

fn convert(error: dq_client::internals::pages::PageError) -> Error {
    Error::new(error.code, error.message)
}
