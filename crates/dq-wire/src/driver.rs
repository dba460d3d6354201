//! The client libraries whose reactions to an error a node and the proxy have to allow for.

use crate::codes::wire::{
    ABORT_ROLLBACK, CORRUPT, ERROR, FULL, INTERRUPT, IOERR, LEADERSHIP_LOST, NOMEM, NOT_LEADER,
};

/// The client library at the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// go-dqlite. `database/sql` does not know of a transaction that was begun in SQL, so it repeats a statement of one on
    /// a new connection as readily as any other. There the statement would commit on its own.
    Go,
    /// dqlite-client, on which the other Python packages build.
    Python,
    /// Any other, including dq's own.
    Other,
}

impl Driver {
    /// Recognises a driver by the VFS name in its OPEN, which is all that the protocol reveals.
    pub fn of(vfs: &[u8]) -> Driver {
        match vfs {
            b"volatile" => Driver::Go,
            b"" => Driver::Python,
            _ => Driver::Other,
        }
    }

    /// Returns whether it concludes from this code that its transaction has ended, and so sends no ROLLBACK or COMMIT. These are
    /// the codes with which SQLite may have rolled back.
    pub fn assumes_rollback(self, code: u64) -> bool {
        let codes = [ABORT_ROLLBACK, CORRUPT, FULL, INTERRUPT, IOERR, NOMEM];
        self == Driver::Python && codes.iter().any(|other| other & 0xff == code & 0xff)
    }

    /// Returns the code to send for an error after which the driver has to end its transaction itself, and what to append to
    /// the message. With a code that it takes for a rollback, the program's `commit()` would succeed and store nothing.
    pub fn keep_transaction(self, code: u64) -> (u64, String) {
        // After these the driver closes its connection, so that `commit()` fails.
        let is_final = [NOT_LEADER, LEADERSHIP_LOST].contains(&code);
        if self.assumes_rollback(code) && !is_final {
            (ERROR, format!(" (code {code})"))
        } else {
            (code, String::new())
        }
    }
}
