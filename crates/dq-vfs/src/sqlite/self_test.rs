//! A startup self-test that checks that the linked SQLite works with this VFS.
//!
//! The VFS relies on how SQLite locks and writes its WAL, which is stable but not a public interface. With a system
//! library, a distribution upgrade can bring in a release that dq has never been tested with.

use std::sync::Arc;

use libsqlite3_sys as sqlite;

use crate::connection::internal_number;
use crate::{Access, ColumnRef, Db, Error, Step, Version, Vfs, Write};

/// A transaction that spills pages to the WAL, rewrites them, and rolls some back.
const TRANSACTION: &std::ffi::CStr = c"PRAGMA cache_size = 1; BEGIN;
    CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(20000)), (1);
    SAVEPOINT s; INSERT INTO t VALUES (zeroblob(20000)); ROLLBACK TO s;
    UPDATE t SET a = printf('%20000d', rowid); COMMIT";

const CHECK: &[u8] = b"SELECT count(*) = 2 AND sum(a) = 3 AND sum(length(a)) = 40000 FROM t";

/// Commits one transaction, applies its pages as a follower would, and reads them back on another connection.
///
/// # Errors
/// The result is wrong. The message names SQLite's version.
pub(crate) fn run(vfs: &Arc<Vfs>) -> Result<(), Error> {
    commit_and_read(vfs).map_err(|error| {
        // SAFETY: SQLite returns a static string.
        let version = unsafe { std::ffi::CStr::from_ptr(sqlite::sqlite3_libversion()) };
        let version = version.to_string_lossy();
        let message = format!(
            "SQLite {version} does not work with this release of dq: a test transaction failed: {error}; \
             update dq, or use a build with its own SQLite"
        );
        Error {
            code: error.code,
            message: message.into_bytes(),
        }
    })
}

fn commit_and_read(vfs: &Arc<Vfs>) -> Result<(), Error> {
    let wrong = || Error::from_code(sqlite::SQLITE_CORRUPT);
    let empty = Version::empty(internal_number());
    let mut writer = Db::open(vfs, b"self-test", empty.clone())?;
    writer.grant(Access {
        pin: empty.clone(),
        write: Write::Slot {
            head: empty.number(),
        },
    });
    writer.execute(TRANSACTION)?;
    let [write_set] = &writer.take_captures()[..] else {
        return Err(wrong());
    };
    let applied = empty.apply(internal_number(), &write_set.pages);
    let applied = applied.map_err(|_| wrong())?;
    applied.quick_check(vfs)?;
    let mut reader = applied.open_to_read(vfs, b"self-test")?;
    let mut stmt = reader.prepare(CHECK)?.stmt.ok_or_else(wrong)?;
    let is_right = stmt.step()? == Step::Row && stmt.column(0) == ColumnRef::Integer(1);
    is_right.then_some(()).ok_or_else(wrong)
}
