//! Result codes: [SQLite's](https://sqlite.org/rescode.html), without the prefix `SQLITE_`, and those that dqlite adds.

#![allow(missing_docs, reason = "SQLite documents its codes")]

/// The message with which a node refuses a plaintext connection. That failure has no code of its own, so these exact
/// bytes are part of the protocol.
pub const TLS_ONLY: &str = "this node takes connections with TLS only";

/// What a node appends to the message of an error that has aborted the client's transaction.
pub const ROLLBACK_ADVICE: &str = "; the transaction was rolled back: end it with ROLLBACK";

// Patterns cannot contain casts, so each code is a constant of both types.
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $value:expr,)*) => {
        $($(#[$doc])* pub const $name: i32 = $value;)*

        /// The same codes with the type that they have in a FAILURE response.
        pub mod wire {
            $($(#[$doc])* pub const $name: u64 = $value;)*
        }
    };
}

codes! {
    OK = 0,
    ERROR = 1,
    BUSY = 5,
    NOMEM = 7,
    READONLY = 8,
    INTERRUPT = 9,
    IOERR = 10,
    CORRUPT = 11,
    NOTFOUND = 12,
    FULL = 13,
    CANTOPEN = 14,
    PROTOCOL = 15,
    TOOBIG = 18,
    CONSTRAINT = 19,
    MISMATCH = 20,
    MISUSE = 21,
    AUTH = 23,
    RANGE = 25,
    OK_LOAD_PERMANENTLY = 256,
    ABORT_ROLLBACK = 516,
    BUSY_SNAPSHOT = BUSY | 2 << 8,
    CONSTRAINT_FOREIGNKEY = CONSTRAINT | 3 << 8,
    IOERR_READ = IOERR | 1 << 8,
    IOERR_SHORT_READ = IOERR | 2 << 8,
    IOERR_WRITE = IOERR | 3 << 8,
    IOERR_NOMEM = IOERR | 12 << 8,
    IOERR_LOCK = IOERR | 15 << 8,
    /// The request had no effect: dqlite's `SQLITE_IOERR_NOT_LEADER`.
    NOT_LEADER = 10250,
    /// The request may have taken effect: dqlite's `SQLITE_IOERR_LEADERSHIP_LOST`.
    LEADERSHIP_LOST = 10506,
    // The same two, as reported by C dqlite before 1.0.
    LEGACY_NOT_LEADER = 8202,
    LEGACY_LEADERSHIP_LOST = 8458,
    NO_SUCH_DATABASE = 1002,
    /// The server cannot parse the request.
    PARSE = 1005,
}

/// Returns whether `code` is [`BUSY`] or one of its extended codes.
pub fn is_busy(code: i32) -> bool {
    code & 0xff == BUSY
}
