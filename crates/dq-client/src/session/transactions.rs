//! Transaction control for a session, whether through the client's API or the application's own SQL.

#[cfg(feature = "tokio")]
use std::sync::{Arc, OnceLock};
#[cfg(feature = "tokio")]
use std::time::Duration;

use dq_wire::codes::{ERROR, FULL, INTERRUPT, IOERR, NOMEM};

use super::Session;
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::rows::SKIP_MAX;
use crate::transaction::TxMode;

/// Returns whether SQLite always rolls back the transaction of a statement that fails with this error.
fn rolls_back(error: &Error, writes: bool) -> bool {
    match error.sqlite_code().map(|code| code & 0xff) {
        Some(NOMEM | IOERR | FULL) => true,
        Some(INTERRUPT) => writes,
        _ => false,
    }
}

/// Returns the error of statements in a transaction that SQLite has ended.
pub(super) fn rolled_back() -> Error {
    let message = "an earlier error has rolled back the transaction: end it, and begin it again";
    Error::new(ErrorKind::RolledBack, message)
}

impl Session {
    /// Finds out whether a transaction is open by trying BEGIN, which SQLite rejects only inside one.
    pub(super) fn probe_transaction(&mut self) -> Result<()> {
        let is_open = match self.exchange("BEGIN") {
            Ok(_) => self.exchange("ROLLBACK").map(|_| false),
            Err(error) if error.sqlite_code() == Some(ERROR) => Ok(true),
            Err(error) => Err(error),
        };
        let is_open = is_open.map_err(|error| {
            self.conn.mark_broken();
            error.with_outcome(Outcome::NotDone)
        })?;
        self.transaction.found(is_open);
        Ok(())
    }

    /// Records that the running script failed, and corrects the error's outcome for the transaction state.
    pub(crate) fn fail(&mut self, error: Error) -> Error {
        let running = self.transaction.running();
        if self.transaction.is_inside() && rolls_back(&error, running.writes) {
            self.conn.mark_broken();
        }
        let is_undone = self.conn.is_broken() && self.transaction.is_undone_with_connection();
        self.transaction.failed();
        // A node that has lost and regained its leadership has closed the database.
        let is_refused_whole = match error.kind() {
            ErrorKind::NotLeader => self.conn.has_exact_refusals,
            ErrorKind::Closed => error.message() == "no database opened",
            _ => false,
        };
        match error.outcome() {
            _ if is_undone => error.with_outcome(Outcome::NotDone),
            _ if is_refused_whole => error,
            // The server has run the statements before the one that it refused.
            Outcome::NotDone if running.is_several && error.sqlite_code().is_some() => {
                error.with_outcome(Outcome::Unknown)
            }
            _ => error,
        }
    }

    /// Defers the error of a statement whose rows were dropped early. Outside a transaction, a write has committed before its
    /// first row.
    pub(crate) fn defer_error(&mut self, error: Error) {
        if self.transaction.is_none() {
            return;
        }
        self.deferred_error = Some(error);
    }

    /// Sends the BEGIN of a transaction that the caller ends, by [`Session::commit`] or [`Session::roll_back`].
    pub(crate) fn send_begin(&mut self, mode: TxMode) -> Result<()> {
        if self.transaction.is_guarded() {
            return Err(Error::new(ErrorKind::Sql, "transactions cannot be nested"));
        }
        // Whatever happens to BEGIN, a transaction without COMMIT has no effect.
        let sent = self.send_own(mode.sql());
        sent.map_err(|error| error.with_outcome(Outcome::NotDone))?;
        self.transaction.begin();
        Ok(())
    }

    /// Receives the response for [`Session::send_begin`].
    pub(crate) fn finish_begin(&mut self) -> Result<()> {
        self.deferred_error = None;
        self.receive_result().map(drop).map_err(|error| {
            self.transaction.end();
            // "cannot start a transaction within a transaction": a statement has begun one, and it stays open.
            self.transaction.found(error.sqlite_code() == Some(ERROR));
            error.with_outcome(Outcome::NotDone)
        })
    }

    /// Returns whether the server must be asked if a transaction is open before the next statement.
    #[cfg(feature = "tokio")]
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.transaction.is_doubtful()
    }

    /// Abandons the outstanding requests, and skips their responses.
    pub(crate) fn abandon_requests(&mut self) {
        if !self.conn.is_idle() {
            self.conn.abandon_requests(SKIP_MAX);
            // A skipped response may have been a failure that ended the transaction.
            self.transaction.failed();
        }
    }

    /// Returns whether [`Session::reset`] has work to do.
    #[cfg(feature = "tokio")]
    pub(crate) fn needs_reset(&self) -> bool {
        !self.is_closed() && (!self.conn.is_idle() || self.transaction.is_guarded())
    }

    /// Cleans up after a cancelled user: abandons its requests and rolls back its transaction. The inactivity timeout
    /// is `grace` during the cleanup, and `limit` afterwards.
    #[cfg(feature = "tokio")]
    pub(crate) fn reset(&mut self, grace: Duration, limit: Option<Duration>) {
        if self.conn.set_timeout(Some(grace)).is_err() {
            self.conn.mark_broken();
        }
        self.abandon_requests();
        if self.transaction.is_guarded() {
            self.roll_back();
        }
        if self.conn.set_timeout(limit).is_err() {
            self.conn.mark_broken();
        }
    }

    /// Returns the outcome that the open transaction has if it is rolled back now.
    #[cfg(feature = "tokio")]
    pub(crate) fn outcome_of_rollback(&self) -> Outcome {
        self.transaction.outcome()
    }

    /// See [`State::share_outcome`](crate::transaction::State::share_outcome).
    #[cfg(feature = "tokio")]
    pub(crate) fn share_outcome(&mut self) -> Option<Arc<OnceLock<Outcome>>> {
        self.transaction.share_outcome()
    }

    /// Commits the transaction that [`Session::begin`] has begun.
    pub(crate) fn commit(&mut self) -> Result<()> {
        if let Some(outcome) = self.transaction.ended() {
            self.transaction.end();
            return match outcome {
                Outcome::Done => Ok(()),
                outcome => Err(rolled_back().with_outcome(outcome)),
            };
        }
        if let Some(error) = self.deferred_error.take() {
            return Err(error.with_outcome(self.roll_back()));
        }
        let sent = self.send_commit();
        self.finish_commit(sent)
    }

    /// Returns whether, as far as we know, sending COMMIT is all that remains and its response alone decides the
    /// outcome.
    #[cfg(feature = "tokio")]
    pub(crate) fn can_commit(&self) -> bool {
        self.transaction.ended().is_none()
            && self.transaction.outcome() == Outcome::NotDone
            && self.deferred_error.is_none()
    }

    /// Sends the COMMIT of [`Session::commit`].
    pub(crate) fn send_commit(&mut self) -> Result<()> {
        self.conn.want_receipt();
        self.send_own("COMMIT")
    }

    /// Receives the response for [`Session::commit`].
    pub(crate) fn finish_commit(&mut self, sent: Result<()>) -> Result<()> {
        let Err(error) = sent.and_then(|()| self.receive_result()) else {
            self.transaction.end();
            return Ok(());
        };
        if rolls_back(&error, true) {
            self.conn.mark_broken();
        }
        // "cannot commit - no transaction is active".
        let is_gone = error.sqlite_code() == Some(ERROR) && self.transaction.is_doubtful();
        // The transaction may still be open (BUSY).
        match self.roll_back() {
            Outcome::NotDone if is_gone => Err(rolled_back()),
            Outcome::NotDone => Err(error),
            // The application has already tried to commit with its own COMMIT statement.
            outcome => Err(error.with_outcome(outcome)),
        }
    }

    /// Rolls back the open transaction, and closes the connection if that fails. Returns the transaction's outcome,
    /// which is [`Outcome::NotDone`] unless the application executed its own COMMIT or ROLLBACK in it.
    pub(crate) fn roll_back(&mut self) -> Outcome {
        self.deferred_error = None;
        let outcome = self.transaction.outcome();
        if self.transaction.ended().is_none() {
            match self.exchange("ROLLBACK") {
                Ok(_) => {}
                // "cannot rollback - no transaction is active": SQLite has already rolled back.
                Err(error) if error.sqlite_code() == Some(ERROR) => {}
                Err(_) => self.conn.mark_broken(),
            }
        }
        self.transaction.end();
        outcome
    }
}
