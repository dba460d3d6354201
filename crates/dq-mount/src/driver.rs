//! Decides whether a connection's driver can be trusted after a failure. If not, the program has to end.
//!
//! The mount sees no SQL. So it cannot tell whether a failed commit follows a row from `RETURNING`, after which drivers
//! ignore the error. And SQLite ends a transaction at any I/O error, which JDBC does not notice: it goes on without one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use dq_client::internals::pages::LockOwner;
use dq_sqlite_vfs::{Error, NOT_COMMITTED, has_jdbc};
use dq_wire::codes::{FULL, is_busy};

#[derive(Default)]
pub(crate) struct Driver {
    /// The thread that made the latest lock call.
    pub(crate) caller: Arc<LockOwner>,
    has_had_error: AtomicBool,
    has_lost_commit: AtomicBool,
}

impl Driver {
    /// Notes an error that SQLite is about to get.
    pub(crate) fn note_error(&self, error: &Error) {
        self.has_had_error.fetch_or(!is_busy(error.code), Relaxed);
    }

    /// Fails if a commit, which would otherwise succeed, may be a part of what the program takes for one transaction.
    pub(crate) fn check_in_step(&self) -> Result<(), Error> {
        if self.has_had_error.swap(false, Relaxed) && has_jdbc(self.caller.thread()) {
            let message = "after this connection's earlier error, JDBC would commit each statement on its own";
            return Err(Error::new(NOT_COMMITTED, message));
        }
        Ok(())
    }

    pub(crate) fn note_failed_commit(&self, error: &Error) {
        // A restart does not cure a full disk, and the program can still read.
        self.has_lost_commit.store(error.code != FULL, Relaxed);
    }

    /// Returns whether a commit since the last call has failed in a way that ends the program.
    pub(crate) fn take_lost_commit(&self) -> bool {
        self.has_lost_commit.swap(false, Relaxed)
    }
}
