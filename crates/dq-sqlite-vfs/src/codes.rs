//! The SQLite result codes that the VFS uses.

pub(crate) const OK: i32 = 0;
pub(crate) const ERROR: i32 = 1;
pub(crate) const BUSY: i32 = 5;
pub(crate) const NOMEM: i32 = 7;
pub(crate) const IOERR: i32 = 10;
pub(crate) const NOTFOUND: i32 = 12;
pub(crate) const CANTOPEN: i32 = 14;
pub(crate) const MISUSE: i32 = 21;
pub(crate) const BUSY_SNAPSHOT: i32 = BUSY | 2 << 8;
pub(crate) const IOERR_READ: i32 = IOERR | 1 << 8;
pub(crate) const IOERR_SHORT_READ: i32 = IOERR | 2 << 8;
pub(crate) const IOERR_WRITE: i32 = IOERR | 3 << 8;
pub(crate) const IOERR_NOMEM: i32 = IOERR | 12 << 8;
pub(crate) const IOERR_LOCK: i32 = IOERR | 15 << 8;

/// The result code of a request that had no effect: dqlite's `SQLITE_IOERR_NOT_LEADER`.
pub const NOT_COMMITTED: i32 = 10250;
/// The result code of a commit that may have taken effect: dqlite's `SQLITE_IOERR_LEADERSHIP_LOST`.
pub const OUTCOME_UNKNOWN: i32 = 10506;

/// Whether `code` is `SQLITE_BUSY` or one of its extended codes.
pub(crate) fn is_busy(code: i32) -> bool {
    code & 0xff == BUSY
}
