//! The rules of a client's transaction: what a request may do after a failover, and what its client is told.
//!
//! The protocol does not say whether a transaction is open, so the proxy follows the SQL, and asks the leader after an
//! error. [`Session`](super::session::Session) does the I/O, and reports here what has happened.
//!
//! ```text
//!         a deferred BEGIN          any statement        its session ends        code 517
//!   None ─────────────────▶ Begun ───────────────▶ Live ─────────────────▶ Lost ─────────▶ Reported
//!    ▲                                               │ COMMIT               │ COMMIT        │ COMMIT, BEGIN
//!    └───────────────────────────────────────────────┴──────────────────────┴───────────────┘ or, from any, ROLLBACK
//! ```
//!
//! # Invariants
//!
//! - Only `None` and `Begun` go on in another session on the leader, and `Begun` is lost if the proxy gives up on finding one.
//! - `Lost` and `Reported` have no session, so none of their statements runs, and their COMMIT fails.
//! - A transaction is [`Transaction::Unknown`] only until the probe that [`State::answered`] asks for.
//! - go-dqlite keeps its connection while it is in a transaction, since `database/sql` would repeat the statement on
//!   another one, where it would commit on its own.
//! - go-dqlite has no transaction after a failed script that was to end it, since its pool reuses the connection without a ROLLBACK.

#[cfg(test)]
mod tests;

use dq_wire::codes::wire::{ABORT_ROLLBACK, BUSY_SNAPSHOT, ERROR, NOMEM, NOT_LEADER};
use dq_wire::driver::Driver;
use dq_wire::sql::{Effect, Transaction};

use super::failure::Failure;
use super::script::Script;

pub(super) const LOST: &str =
    "the transaction was lost with its connection to the leader, and nothing of it was committed";

const ROLLED_BACK: &str =
    "the transaction was rolled back after an earlier error: end it with ROLLBACK";

const COMMIT_FAILED: &str = "the transaction was rolled back when its COMMIT failed";

const NOT_COMMITTED: &str =
    "the transaction was rolled back after an earlier error, and nothing of it was committed";

/// The state of a client's transaction.
#[derive(Debug, Clone)]
pub(super) struct State {
    driver: Driver,
    stage: Stage,
    /// `PRAGMA defer_foreign_keys` is on for a transaction that has done nothing yet. It ends with that transaction.
    defers_keys: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    None,
    /// It has run nothing but a deferred BEGIN, so it has promised nothing, and can begin again.
    Begun,
    /// It may have the lock or a snapshot. This holds `Open`, `Releasable` or `Unknown`.
    Live(Transaction),
    /// It has been rolled back, and the client has not been told.
    Lost,
    /// The client has been told, and has not ended it yet.
    Reported,
    /// It was rolled back because go-dqlite's COMMIT has failed. Any request but ROLLBACK or BEGIN gets code 10250, so that the
    /// pool takes another connection, and a program that meant to go on with this one gets an error.
    CommitFailed,
}

/// What becomes of a request that finds no session on the leader, unless it is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// It is sent to a new session.
    Forward,
    /// The same, after a BEGIN.
    BeginAgain,
    /// It succeeds without a leader.
    AnswerHere,
}

impl State {
    pub(super) fn new(driver: Driver) -> State {
        State {
            driver,
            stage: Stage::None,
            defers_keys: false,
        }
    }

    /// Returns whether the client may believe that it is in a transaction.
    pub(super) fn is_open(&self) -> bool {
        !matches!(self.stage, Stage::None | Stage::CommitFailed)
    }

    /// Returns whether the transaction cannot go on. If there is a session on the leader, it has to end.
    pub(super) fn is_lost(&self) -> bool {
        matches!(
            self.stage,
            Stage::Lost | Stage::Reported | Stage::CommitFailed
        )
    }

    /// Returns the transaction on which the next statement acts.
    pub(super) fn current(&self) -> Transaction {
        match &self.stage {
            Stage::None => Transaction::None,
            Stage::Begun => Transaction::Open(Vec::new()),
            Stage::Live(transaction) => transaction.clone(),
            Stage::Lost | Stage::Reported | Stage::CommitFailed => Transaction::Lost,
        }
    }

    /// Returns whether a new session needs `PRAGMA defer_foreign_keys`.
    pub(super) fn defers_keys(&self) -> bool {
        self.defers_keys
    }

    /// Returns whether that PRAGMA may be on after a script that has not been answered yet.
    pub(super) fn may_defer_keys(&self, script: &Script) -> bool {
        script.defers_keys.unwrap_or(self.defers_keys)
    }

    /// Records its value outside a transaction, or `None` if the leader has not told.
    pub(super) fn probed_keys(&mut self, script: &Script, is_on: Option<bool>) {
        debug_assert!(!self.is_open(), "{self:?}");
        self.defers_keys = is_on.unwrap_or(script.is_single && script.defers_keys.is_some());
    }

    /// Decides about a script that finds no session on the leader.
    pub(super) fn admit(&mut self, script: &Script) -> Result<Admission, Failure> {
        match script.first {
            _ if self.stage == Stage::None => {}
            Effect::RollsBack if script.is_single => return Ok(Admission::AnswerHere),
            // It gets an empty transaction to roll back, so that the rest of the script can run.
            Effect::RollsBack => self.stage = Stage::Begun,
            // As on a node, a new transaction needs no ROLLBACK first.
            Effect::Begins if matches!(self.stage, Stage::Reported | Stage::CommitFailed) => {
                self.stage = Stage::None
            }
            _ => {}
        }
        self.resume()
    }

    /// The same for a PREPARE. The client can prepare the statements with which it leaves a lost transaction.
    pub(super) fn admit_prepare(&self, script: &Script) -> Result<Admission, Failure> {
        let is_over = self.refuses_as_a_node() || self.stage == Stage::CommitFailed;
        if is_over && script.is_single && script.after != Transaction::Lost {
            return Ok(Admission::AnswerHere);
        }
        self.resume()
    }

    fn resume(&self) -> Result<Admission, Failure> {
        debug_assert!(!(self.is_lost() && self.defers_keys));
        match self.stage {
            Stage::None => Ok(Admission::Forward),
            Stage::Begun => Ok(Admission::BeginAgain),
            Stage::Lost | Stage::Reported => Err(Failure::start_over(LOST)),
            Stage::CommitFailed => Err(Failure::start_over(COMMIT_FAILED)),
            Stage::Live(_) => unreachable!("a transaction is lost with its session"),
        }
    }

    /// Records the response to a script, with its code if it has failed. Returns whether the leader has to be asked if the
    /// transaction is still open, which neither the SQL nor the code tells.
    pub(super) fn answered(&mut self, script: &Script, failure: Option<u64>) -> bool {
        debug_assert!(!self.is_lost() || script.first == Effect::RollsBack);
        match failure {
            None if script.only_begins && !self.is_open() => self.stage = Stage::Begun,
            None => self.enter(script.after.clone()),
            Some(_) if script.controls_transaction && (self.is_open() || !script.is_single) => {
                let was_to_commit = script.after == Transaction::None
                    && !(script.is_single && script.first == Effect::RollsBack);
                if self.driver == Driver::Go && was_to_commit {
                    self.abort(Stage::CommitFailed);
                    return true;
                }
                self.enter(Transaction::Unknown);
            }
            Some(_) => self.enter(self.current()),
        }
        self.stage == Stage::Live(Transaction::Unknown) || failure.is_some() && self.is_open()
    }

    /// Records the code with which a BEGIN has failed, if it has, after the script whose code was `failure`.
    pub(super) fn probed(&mut self, refusal: Option<u64>, failure: Option<u64>) {
        debug_assert!(
            matches!(self.stage, Stage::Live(_) | Stage::CommitFailed),
            "{self:?}"
        );
        match refusal {
            None => self.stage = Stage::None,
            // C dqlite keeps the transaction of a read that has timed out, and later writes would join it.
            Some(ERROR) if failure.is_some_and(|code| self.driver.assumes_rollback(code)) => {
                self.abort(Stage::Reported);
            }
            Some(_) if self.current() == Transaction::Unknown => {
                self.enter(Transaction::Releasable);
            }
            Some(_) => {}
        }
    }

    /// Records that the session on the leader has ended.
    pub(super) fn disconnected(&mut self) {
        if let Stage::Live(_) = self.stage {
            self.stage = Stage::Lost;
        }
    }

    /// Records that the session has ended after a script that has or may have taken effect.
    pub(super) fn unanswered(&mut self, script: &Script) {
        // A client that may believe in an open transaction must not go on without it.
        self.enter(script.after.clone());
        self.disconnected();
    }

    /// Records that a script had no effect, and that there is no session on the leader. Returns what its client is told.
    pub(super) fn gave_up(&mut self, script: &Script, mut failure: Failure) -> Failure {
        debug_assert!(!matches!(self.stage, Stage::Live(_)), "{self:?}");
        if self.stage == Stage::Begun {
            self.abort(Stage::Lost);
        }
        // After `COMMIT; BEGIN`, the program may believe in the new transaction, whose statements must not commit on their own.
        let ends_it = script.first == Effect::Commits && script.after == Transaction::None;
        if self.refuses_as_a_node() && ends_it {
            if self.stage == Stage::Reported {
                failure = Failure::new(ABORT_ROLLBACK, NOT_COMMITTED);
            } else if !script.is_single {
                // Only a lone COMMIT may be repeated on another connection.
                failure = self.settle(failure);
            }
            // After a failed COMMIT, the pool reuses the connection without a ROLLBACK.
            self.stage = Stage::None;
        }
        failure
    }

    /// Adapts a failure of the proxy's own to the transaction that it interrupts, so that both sides agree on its state.
    pub(super) fn settle(&mut self, failure: Failure) -> Failure {
        match failure {
            _ if !self.is_open() => failure,
            // As on a node.
            Failure::Refuse(NOMEM, why) => {
                let (code, cause) = self.driver.keep_transaction(NOMEM);
                Failure::Refuse(code, why + &cause)
            }
            Failure::RefuseAndClose(NOT_LEADER, _) if self.stage == Stage::Reported => {
                Failure::new(ABORT_ROLLBACK, ROLLED_BACK)
            }
            _ if self.driver != Driver::Go => failure,
            Failure::RefuseAndClose(NOT_LEADER, why) => {
                self.abort(Stage::Reported);
                // Programs run their transaction again after this code, and some know it only by SQLite's text.
                Failure::Refuse(BUSY_SNAPSHOT, format!("database is locked: {why}"))
            }
            Failure::RefuseAndClose(code, why) => Failure::Refuse(code, why),
            Failure::Refuse(..) | Failure::Close => failure,
        }
    }

    /// Returns whether the transaction is lost, and its statements are refused without closing the connection. Other drivers
    /// than go-dqlite get that far only after the proxy's own rollback.
    fn refuses_as_a_node(&self) -> bool {
        self.stage == Stage::Reported || self.stage == Stage::Lost && self.driver == Driver::Go
    }

    fn abort(&mut self, stage: Stage) {
        (self.stage, self.defers_keys) = (stage, false);
    }

    fn enter(&mut self, transaction: Transaction) {
        self.defers_keys = false;
        self.stage = match transaction {
            Transaction::None => Stage::None,
            Transaction::Lost => unreachable!("no statement of a lost transaction runs"),
            live => Stage::Live(live),
        };
    }
}
