//! The transaction of a session, as far as the client knows.
//!
//! SQLite rolls back some transactions by itself, such as after `INSERT OR ROLLBACK` or `RAISE (ROLLBACK)`. The next
//! statement would then be a transaction of its own, and stay although the program's transaction fails. So after an error
//! within a transaction, the session finds out whether it is still open before anything else runs in it.
//!
//! ```text
//!             BEGIN          an error              still open
//!   None ──────────▶ Open ─────────────▶ Doubtful ────────────▶ Open
//!    ▲                │ COMMIT               │ rolled back
//!    └────────────────┴──────────────────────┴──────▶ Ended: statements are refused until the program ends it, too
//! ```

use std::sync::{Arc, OnceLock};

use crate::error::Outcome;
use crate::sql::{Effect, Kind};

/// The state of a session's transaction, and the effect that the running text has on it.
#[derive(Debug, Default)]
pub(crate) struct State {
    stage: Stage,
    /// The transaction is a [`Transaction`](super::Transaction), which ends by its methods.
    is_guarded: bool,
    /// A text in the guarded transaction has tried to end it, and to go on in another one.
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
        /// The program takes it for open.
        expected: bool,
        /// The outcome of its statements if it has ended.
        outcome: Outcome,
    },
    /// The transaction has ended with this outcome, and the program takes it for open.
    Ended(Outcome),
}

/// Whether a text may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It may.
    Granted,
    /// First, [`State::found`] has to be told whether a transaction is open.
    Ask,
    /// Its transaction has ended, with this outcome.
    Refused(Outcome),
}

impl State {
    /// Notes that a text with this effect is about to be sent, if it may.
    pub(crate) fn admit(&mut self, effect: Effect) -> Admission {
        // A program that begins or ends a transaction learns from the server's answer whether one was open.
        let asks_itself =
            !self.is_guarded && matches!(effect.first, Kind::Begin | Kind::Commit | Kind::Rollback);
        match self.stage {
            Stage::Doubtful { .. } if !asks_itself => return Admission::Ask,
            Stage::Ended(outcome) if !asks_itself => return Admission::Refused(outcome),
            Stage::Ended(_) => self.stage = Stage::None,
            Stage::None | Stage::Open | Stage::Doubtful { .. } => {}
        }
        if let Some(shared) = &self.shared_outcome
            && effect.may_persist()
            && *shared.get_or_init(|| Outcome::Unknown) == Outcome::NotDone
        {
            return Admission::Refused(Outcome::NotDone);
        }
        self.running = effect;
        self.is_split |= self.is_guarded && (effect.commits && effect.begins || effect.escapes);
        Admission::Granted
    }

    /// Returns a cell for the outcome of the guarded transaction, for an owner that may lose the session to a thread.
    /// The first to set it decides: a COMMIT statement makes it `Unknown`, and is refused after the owner's `NotDone`.
    #[cfg(feature = "tokio")]
    pub(crate) fn share_outcome(&mut self) -> Option<Arc<OnceLock<Outcome>>> {
        self.shared_outcome = self.is_guarded.then(Arc::default);
        self.shared_outcome.clone()
    }

    /// Notes whether a transaction is open.
    pub(crate) fn found(&mut self, is_open: bool) {
        self.stage = match self.stage {
            _ if is_open => Stage::Open,
            Stage::Doubtful { expected, outcome } if expected || self.is_guarded => {
                Stage::Ended(outcome)
            }
            _ => Stage::None,
        };
    }

    /// Notes that the running text has succeeded.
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
            // It has ended if the savepoint had begun it.
            self.stage = Stage::Doubtful {
                expected: false,
                outcome: Outcome::Done,
            };
        }
    }

    /// Notes that the running text has failed.
    pub(crate) fn failed(&mut self) {
        if !self.is_inside() {
            return;
        }
        // After a text that should have begun or ended the transaction, the program expects nothing.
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

    /// Notes that the program has begun a transaction that [`State::end`] ends.
    pub(crate) fn begin(&mut self) {
        (self.stage, self.is_guarded) = (Stage::Open, true);
        self.running = Effect::default();
    }

    /// Returns the outcome of the program's transaction if it is known to have ended.
    pub(crate) fn ended(&self) -> Option<Outcome> {
        match self.stage {
            Stage::Ended(Outcome::NotDone) if self.is_split => Some(Outcome::Unknown),
            Stage::Ended(outcome) => Some(outcome),
            _ => None,
        }
    }

    /// Returns the outcome of the program's transaction if it is not open any more.
    pub(crate) fn outcome(&self) -> Outcome {
        match self.stage {
            _ if self.is_split => Outcome::Unknown,
            Stage::Ended(outcome) | Stage::Doubtful { outcome, .. } => outcome,
            Stage::None | Stage::Open => Outcome::NotDone,
        }
    }

    /// Notes that no transaction is open, and that the program knows.
    pub(crate) fn end(&mut self) {
        (self.stage, self.is_guarded, self.is_split) = (Stage::None, false, false);
        self.shared_outcome = None;
    }

    /// Returns whether the program has a transaction that [`State::end`] ends.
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

    /// Returns the effect of the running text.
    pub(crate) fn running(&self) -> Effect {
        self.running
    }

    /// Returns whether a part of the running text runs in an explicit transaction.
    pub(crate) fn is_inside(&self) -> bool {
        self.stage != Stage::None || self.running.begins
    }

    /// Returns whether nothing of the running text can take effect if the connection ends before its answer: all of it
    /// belongs to a transaction that it does not commit.
    pub(crate) fn is_undone_with_connection(&self) -> bool {
        let begins = matches!(self.running.first, Kind::Begin | Kind::Savepoint);
        let inside = self.stage != Stage::None || begins;
        inside && !self.running.ends && !self.may_commit()
    }

    /// Returns whether the running text may commit the surrounding transaction.
    fn may_commit(&self) -> bool {
        self.running.commits || self.running.releases && !self.is_guarded
    }
}
