//! Transactions that roll back when dropped, unless they are committed.

pub(crate) mod batch;
pub(crate) mod scope;
mod state;

use std::ops::{Deref, DerefMut};

use crate::error::{Outcome, Result};
use crate::session::Session;
pub(crate) use state::{Admission, State};

/// The point at which a transaction takes the database's write lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TxMode {
    /// At the first write. Until then, the transaction reads from a snapshot. If another client has committed in the
    /// meantime, that write fails with `SQLITE_BUSY_SNAPSHOT` (code 517), unless the nodes refresh transactions.
    #[default]
    Deferred,
    /// At the start, so that other clients cannot make its writes fail. Use this for transactions that write.
    Immediate,
}

impl TxMode {
    pub(crate) fn sql(self) -> &'static str {
        match self {
            TxMode::Deferred => "BEGIN",
            TxMode::Immediate => "BEGIN IMMEDIATE",
        }
    }
}

/// An open transaction. It dereferences to its [`Session`] for executing statements.
///
/// Dropping it without calling [`Transaction::commit`] rolls it back. Do not execute COMMIT or ROLLBACK statements in
/// it.
///
/// Some errors make SQLite roll back the transaction automatically, such as those from `INSERT OR ROLLBACK`,
/// `RAISE (ROLLBACK)` or a full disk. All further statements and the commit then fail, without effect, with
/// [`ErrorKind::RolledBack`](crate::ErrorKind::RolledBack) or [`ErrorKind::Closed`](crate::ErrorKind::Closed).
#[derive(Debug)]
pub struct Transaction<'s> {
    session: &'s mut Session,
    ended: bool,
}

impl<'s> Transaction<'s> {
    pub(crate) fn new(session: &'s mut Session) -> Transaction<'s> {
        Transaction {
            session,
            ended: false,
        }
    }

    /// Commits the transaction. On success, its changes are durable on a majority of the voters.
    ///
    /// # Errors
    /// The transaction is over even if this fails. The error's [outcome](crate::Error::outcome) tells you whether it
    /// was committed.
    pub fn commit(mut self) -> Result<()> {
        self.ended = true;
        self.session.commit()
    }

    /// Rolls the transaction back, and returns its outcome; see [`Session::roll_back`].
    pub(crate) fn abandon(mut self) -> Outcome {
        self.ended = true;
        self.session.roll_back()
    }

    /// Rolls back the transaction. Equivalent to dropping it.
    pub fn rollback(self) {
        drop(self);
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.session.roll_back();
        }
    }
}

impl Deref for Transaction<'_> {
    type Target = Session;

    fn deref(&self) -> &Session {
        self.session
    }
}

impl DerefMut for Transaction<'_> {
    fn deref_mut(&mut self) -> &mut Session {
        self.session
    }
}
