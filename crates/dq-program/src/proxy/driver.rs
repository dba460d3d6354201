//! The clients whose reactions to an error the proxy has to allow for.

use dq_server::internals::node::connection::suggests_rollback;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Driver {
    /// go-dqlite. `database/sql` does not know of a transaction that was begun in SQL, so it repeats a statement of one on
    /// a new connection as readily as any other. There the statement would commit on its own.
    Go,
    /// dqlite-client, on which the other Python packages build.
    Python,
    Other,
}

impl Driver {
    /// Recognises a driver by the VFS name in its OPEN, which is all that the protocol reveals.
    pub(super) fn of(vfs: &[u8]) -> Driver {
        match vfs {
            b"volatile" => Driver::Go,
            b"" => Driver::Python,
            _ => Driver::Other,
        }
    }

    /// Returns whether it concludes from this code that its transaction has ended, and so sends no ROLLBACK or COMMIT.
    pub(super) fn assumes_rollback(self, code: u64) -> bool {
        self == Driver::Python && suggests_rollback(code)
    }
}
