//! The client's view of a session's transaction state.
//!
//! SQLite sometimes rolls back a transaction automatically, for example after `INSERT OR ROLLBACK` or
//! `RAISE (ROLLBACK)`. The next statement would then run in autocommit mode, and persist even though the application's
//! transaction fails. So after an error in a transaction, the session checks whether it is still open before executing
//! anything else.
//!
//! ```text
//!             BEGIN          an error              still open
//!   None ──────────▶ Open ─────────────▶ Doubtful ────────────▶ Open
//!    ▲                │ COMMIT               │ rolled back
//!    └────────────────┴──────────────────────┴──────▶ Ended: statements are rejected until the application ends it too
//! ```

use std::sync::{Arc, OnceLock};

use crate::error::Outcome;
use crate::sql::{Effect, Kind};

/// The state of a session's transaction, and the running script's effect on it.
#[derive(Debug, Default)]
pub(crate) struct State {
    stage: Stage,
    /// The transaction is owned by a [`Transaction`](super::Transaction) guard, whose methods end it.
    is_guarded: bool,
    /// A script in the guarded transaction has tried to end it and continue outside it.
    is_split: bool,
    /// See [`State::share_outcome`].
    shared_outcome: Option<Arc<OnceLock<Outcome>>>,
    running: Effect,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No transaction is open.
    #[default]
    None,
    Open,
    /// A transaction may be open.
    Doubtful {
        /// The application believes that it is open.
        expected: bool,
        /// The outcome of its statements if it has ended.
        outcome: Outcome,
    },
    /// The transaction has ended with this outcome, but the application believes that it is open.
    Ended(Outcome),
}

/// Whether a script may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It may be sent.
    Granted,
    /// First check whether a transaction is open, and pass the result to [`State::found`].
    NeedsProbe,
    /// Its transaction has ended, with this outcome.
    Rejected(Outcome),
}

impl State {
    /// Decides whether a script with this effect may be sent, and if so records it as running.
    pub(crate) fn admit(&mut self, effect: Effect) -> Admission {
        // No check is needed before BEGIN, COMMIT or ROLLBACK: the response tells the application whether one was open.
        let is_control_statement =
            !self.is_guarded && matches!(effect.first, Kind::Begin | Kind::Commit | Kind::Rollback);
        match self.stage {
            Stage::Doubtful { .. } if !is_control_statement => return Admission::NeedsProbe,
            Stage::Ended(outcome) if !is_control_statement => return Admission::Rejected(outcome),
            Stage::Ended(_) => self.stage = Stage::None,
            Stage::None | Stage::Open | Stage::Doubtful { .. } => {}
        }
        if let Some(shared) = &self.shared_outcome
            && effect.may_persist()
            && *shared.get_or_init(|| Outcome::Unknown) == Outcome::NotDone
        {
            return Admission::Rejected(Outcome::NotDone);
        }
        self.running = effect;
        self.is_split |= self.is_guarded && (effect.commits && effect.begins || effect.escapes);
        Admission::Granted
    }

    /// Returns a cell for the guarded transaction's outcome, for a task that may be cancelled while a thread has the
    /// session. The first writer wins: a COMMIT statement sets it to `Unknown`, but is rejected once the task has set
    /// `NotDone`.
    #[cfg(feature = "tokio")]
    pub(crate) fn share_outcome(&mut self) -> Option<Arc<OnceLock<Outcome>>> {
        self.shared_outcome = self.is_guarded.then(Arc::default);
        self.shared_outcome.clone()
    }

    /// Records whether the server has a transaction open.
    pub(crate) fn found(&mut self, is_open: bool) {
        self.stage = match self.stage {
            _ if is_open => Stage::Open,
            Stage::Doubtful { expected, outcome } if expected || self.is_guarded => {
                Stage::Ended(outcome)
            }
            _ => Stage::None,
        };
    }

    /// Records that the running script succeeded.
    pub(crate) fn succeeded(&mut self) {
        match self.running.leaves_open {
            Some(true) => self.stage = Stage::Open,
            Some(false) if self.is_guarded && self.running.commits => {
                self.stage = Stage::Ended(Outcome::Done)
            }
            Some(false) if self.is_guarded => self.stage = Stage::Ended(Outcome::NotDone),
            Some(false) => self.stage = Stage::None,
            None => {}
        }
        if self.running.releases && self.stage == Stage::Open && !self.is_guarded {
            // RELEASE ends the transaction if its savepoint began it.
            self.stage = Stage::Doubtful {
                expected: false,
                outcome: Outcome::Done,
            };
        }
    }

    /// Records that the running script failed.
    pub(crate) fn failed(&mut self) {
        if !self.is_inside() {
            return;
        }
        // After a failed script that begins or ends a transaction, the application cannot assume that one is open.
        let expected = match self.stage {
            Stage::Doubtful { expected, .. } => expected,
            stage => stage == Stage::Open,
        };
        self.stage = Stage::Doubtful {
            expected: expected && self.running.leaves_open.is_none(),
            outcome: if self.may_commit() {
                Outcome::Unknown
            } else {
                Outcome::NotDone
            },
        };
    }

    /// Records the start of a guarded transaction, which lasts until [`State::end`].
    pub(crate) fn begin(&mut self) {
        (self.stage, self.is_guarded) = (Stage::Open, true);
        self.running = Effect::default();
    }

    /// Returns the outcome of the application's transaction if it is known to have ended.
    pub(crate) fn ended(&self) -> Option<Outcome> {
        match self.stage {
            Stage::Ended(Outcome::NotDone) if self.is_split => Some(Outcome::Unknown),
            Stage::Ended(outcome) => Some(outcome),
            _ => None,
        }
    }

    /// Returns the outcome that the application's transaction has if it ends without a further commit.
    pub(crate) fn outcome(&self) -> Outcome {
        match self.stage {
            _ if self.is_split => Outcome::Unknown,
            Stage::Ended(outcome) | Stage::Doubtful { outcome, .. } => outcome,
            Stage::None | Stage::Open => Outcome::NotDone,
        }
    }

    /// Records that no transaction is open, and that the application knows it.
    pub(crate) fn end(&mut self) {
        (self.stage, self.is_guarded, self.is_split) = (Stage::None, false, false);
        self.shared_outcome = None;
    }

    /// Returns whether a guard owns the transaction.
    pub(crate) fn is_guarded(&self) -> bool {
        self.is_guarded
    }

    /// Returns whether an error may have ended the transaction.
    pub(crate) fn is_doubtful(&self) -> bool {
        matches!(self.stage, Stage::Doubtful { .. })
    }

    /// Returns whether no transaction can be open.
    pub(crate) fn is_none(&self) -> bool {
        self.stage == Stage::None && !self.is_guarded
    }

    /// Returns the effect of the running script.
    pub(crate) fn running(&self) -> Effect {
        self.running
    }

    /// Returns whether any part of the running script is in an explicit transaction.
    pub(crate) fn is_inside(&self) -> bool {
        self.stage != Stage::None || self.running.begins
    }

    /// Returns whether losing the connection undoes the whole running script, because all of it belongs to a
    /// transaction that it does not commit.
    pub(crate) fn is_undone_with_connection(&self) -> bool {
        let begins = matches!(self.running.first, Kind::Begin | Kind::Savepoint);
        let inside = self.stage != Stage::None || begins;
        inside && !self.running.ends && !self.may_commit()
    }

    /// Returns whether the running script may commit the surrounding transaction.
    fn may_commit(&self) -> bool {
        self.running.commits || self.running.releases && !self.is_guarded
    }
}
