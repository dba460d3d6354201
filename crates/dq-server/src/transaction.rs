//! The rules of a SQL client's transaction: which version a statement reads, what its response waits for, and what an error does to it.
//!
//! SQLite runs the transaction. A session's [`Transaction`] follows it from one job to the next, and each job has a [`Report`] that
//! follows it from one statement to the next. Both are pure, and know a version only by its number.
//!
//! ```text
//!          BEGIN            first read             first write
//!   None ─────────▶ Begun ────────────▶ Reading ───────────────▶ Writing ─ COMMIT ─▶ None
//!    ▲                                   │  ▲ code 517              │
//!    │                                   └──┘ if it is stale        │ SQLite or the node rolls back
//!    └───── ROLLBACK, COMMIT or BEGIN ────── RolledBack ◀───────────┘
//! ```
//!
//! A response needs a confirmation of the leader only if it [tells about](Disclosure) the data. Every row, count and error needs one that began after
//! its statement arrived, or belongs to a snapshot that has one. The statements around them tell nothing, so a transaction is confirmed once.
//!
//! A transaction is *stale* if it reads a version that is no longer the head, so that SQLite would refuse its writes. Two
//! settings let transactions overlap more:
//!
//! - With the *refresh*, a stale transaction waits for the write lock, and [moves to the head](crate::exec) if its queries yield the
//!   same there. So it can begin on the committed version, whose rows wait for nobody.
//! - With *early results*, a write transaction is told of its own progress without waiting for the commits that it builds on. It would
//!   wait with the write lock held, so no two transactions could share a sync. Whatever ends the transaction does wait, and fails
//!   if those commits are lost.
//!
//! go-dqlite needs [further rules](Pooled) if no proxy looks after it.

use dq_wire::codes::wire::{
    ABORT_ROLLBACK, BUSY, BUSY_SNAPSHOT, CONSTRAINT, FULL, INTERRUPT, IOERR, LEADERSHIP_LOST,
    NOT_LEADER,
};
use dq_wire::driver::Driver;
use dq_wire::header::request_type::{EXEC, EXEC_SQL, PREPARE};
use dq_wire::sql::{Effect, Outline};

use crate::error::Refusal;

mod invariants;
#[cfg(test)]
mod tests;

/// Where a session's transaction stands between two jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Each statement commits on its own.
    #[default]
    None,
    /// It is open, and has not used the database yet.
    Begun,
    /// It has only read.
    Reading { version: u64, can_refresh: bool },
    /// It has written, and keeps the write lock. Without `BEGIN`, this is a statement whose rows are still being sent.
    Writing { is_explicit: bool },
    /// Its statements fail with code 516 until the client ends it too.
    RolledBack,
}

/// How much a response tells about the data that its statements ran on, from least to most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Disclosure {
    /// No statement has run. Such a request can only be a probe for the leader, so it waits like any other.
    #[default]
    Nothing,
    /// A transaction without the write lock has ended or used a savepoint, which any leader would say. Or a statement has been
    /// prepared, which promises nothing about the latest schema, since SQLite prepares against the one that it has cached.
    Control,
    /// A transaction has begun without the write lock. Any leader would say that too.
    Beginning,
    /// Only that a transaction has taken the write lock or has changed rows, with their count and the last row id.
    Progress,
    /// Anything else: rows, an error, a count of zero, or the end of a transaction that has had the write lock.
    Data,
}

/// What the rules for responses have to know about the node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Circumstances {
    pub(crate) early_results: bool,
    /// A majority has answered this leader within the last two heartbeats.
    pub(crate) hears_majority: bool,
}

/// What a session knows about its open transaction, and has kept from earlier ones.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    stage: Stage,
    /// It was stale when the last job ended.
    is_stale: bool,
    /// The highest version that the session has read or written.
    seen: u64,
    /// The leader has been confirmed since the transaction pinned its version, which covers all its reads.
    is_proven: bool,
    /// What the last job has reported.
    last: Report,
}

/// What a job has done so far. It starts with what the session's earlier jobs have left.
#[derive(Debug, Clone, Copy, Default)]
pub struct Report {
    /// The highest version that the job's response depends on.
    pinned: u64,
    /// A statement has started outside a transaction, so one that is open now is a new one.
    has_begun_anew: bool,
    /// The session's last write has found its transaction stale, so what follows is probably a retry.
    has_conflicted: bool,
    /// What the request's response tells.
    disclosure: Disclosure,
}

/// A statement that is about to pin a version, unless its transaction has one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Statement {
    pub(crate) writes: bool,
    pub(crate) is_in_transaction: bool,
    /// Its transaction can move to the head later.
    pub(crate) can_refresh: bool,
    /// It is not the last one of its request.
    pub(crate) is_followed: bool,
}

/// What a response waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Wait {
    /// This version has to be committed.
    pub(crate) version: u64,
    /// A majority has to confirm that this node still leads.
    pub(crate) confirmation: bool,
    /// The response is an early result, which the write lock has to remember for [`Transaction::query_reads_head`].
    pub(crate) is_early: bool,
}

/// What is left to do about a transaction whose statement has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rollback {
    /// Nothing: it goes on, or has ended as its client expects.
    None,
    /// SQLite has rolled it back, so its remaining statements must not commit on their own.
    Done,
    /// The node rolls it back.
    Due,
}

impl Transaction {
    /// Returns whether a query that has no version yet reads the head, although that is not committed.
    ///
    /// A client never goes back behind what it has seen. And a program that has been told early of its write lock may read through
    /// its pool, where it must see what the previous holder wrote.
    pub(crate) fn query_reads_head(&self, committed: u64, has_early_result: bool) -> bool {
        has_early_result || self.seen > committed
    }

    /// Returns what a response waits for. `failure` is its code if it is nothing but an error, and `has_published` means that its
    /// request has committed a write.
    pub(crate) fn response_waits_for(
        &self,
        failure: Option<u64>,
        has_published: bool,
        node: Circumstances,
    ) -> Wait {
        let tells_nothing = matches!(
            failure,
            Some(BUSY | BUSY_SNAPSHOT | NOT_LEADER | LEADERSHIP_LOST)
        );
        let is_early = node.early_results
            && self.is_writing()
            && !has_published
            && self.last.disclosure == Disclosure::Progress;
        let needs_leader = match self.last.disclosure {
            _ if tells_nothing => false,
            Disclosure::Control => false,
            // `database/sql` repeats a BEGIN that fails, but not a query. So a leader that is probably cut off has to fail here.
            Disclosure::Beginning => !node.hears_majority,
            Disclosure::Nothing | Disclosure::Progress | Disclosure::Data => true,
        };
        Wait {
            // Even a ROLLBACK waits for this. After code 517, its program expects to find the other write on any connection.
            version: if tells_nothing || is_early {
                0
            } else {
                self.seen
            },
            // Applying the request's own entry confirms the leader too.
            confirmation: needs_leader && !has_published && !self.is_proven,
            is_early,
        }
    }

    /// Returns whether a write is refused without waiting for the lock, because SQLite would reject it even then.
    pub(crate) fn cannot_write(&self) -> bool {
        self.is_stale
            && matches!(
                self.stage,
                Stage::Reading {
                    can_refresh: false,
                    ..
                }
            )
    }

    /// Refuses a write that does not get the lock, and returns its code. A stale transaction is told to start over rather than
    /// try the statement again. Its ROLLBACK waits for the head, or the retry would read the same stale version.
    pub(crate) fn refuse_write(&mut self, head: u64) -> u64 {
        if !self.is_stale {
            return BUSY;
        }
        self.saw(head);
        BUSY_SNAPSHOT
    }

    /// Returns the code that a driver gets for an error, and what to append to the message.
    pub(crate) fn error_for(&self, driver: Driver, code: u64) -> (u64, String) {
        // If the transaction goes on, the program's COMMIT has to store it. If it was rolled back, that COMMIT has to fail.
        if self.is_open() {
            driver.keep_transaction(code)
        } else {
            (code, String::new())
        }
    }

    /// Returns whether the client has begun a transaction, and has not ended it.
    pub(crate) fn is_open(&self) -> bool {
        !matches!(
            self.stage,
            Stage::None | Stage::Writing { is_explicit: false }
        )
    }

    /// Returns whether it has written, and so keeps the write lock.
    pub(crate) fn is_writing(&self) -> bool {
        matches!(self.stage, Stage::Writing { .. })
    }

    pub(crate) fn is_rolled_back(&self) -> bool {
        self.stage == Stage::RolledBack
    }

    /// Records that the session depends on this version.
    pub(crate) fn saw(&mut self, version: u64) {
        self.seen = self.seen.max(version);
    }

    /// Returns the report for the session's next job.
    pub(crate) fn begin_job(&self) -> Report {
        Report {
            pinned: 0,
            has_begun_anew: false,
            ..self.last
        }
    }

    /// Takes a job's report, and the stage that it has left. `head` is `None` on a follower.
    pub(crate) fn end_job(&mut self, report: Report, stage: Stage, head: Option<u64>) {
        self.saw(report.pinned);
        (self.last, self.stage) = (report, stage);
        self.is_proven &= self.is_open() && !report.has_begun_anew;
        self.is_stale = matches!(stage, Stage::Reading { version, .. } if head.is_some_and(|head| head != version));
    }

    pub(crate) fn end_request(&mut self) {
        self.last.disclosure = Disclosure::Nothing;
    }

    /// Records that the leader is confirmed. That only covers a version that is already pinned.
    pub(crate) fn confirmed(&mut self) {
        self.is_proven = self.is_open() && !matches!(self.stage, Stage::Begun | Stage::RolledBack);
    }

    /// Records that the node has rolled back the transaction, if one is open.
    pub(crate) fn rolled_back(&mut self) {
        self.stage = if self.is_open() {
            Stage::RolledBack
        } else {
            Stage::None
        };
        (self.is_proven, self.is_stale) = (false, false);
    }

    /// Records that the session has got a new SQLite connection, which has read the schema of this version.
    pub(crate) fn renewed(&mut self, version: u64) {
        self.saw(version);
        (self.stage, self.is_stale, self.is_proven) = (Stage::None, false, false);
        self.last.has_conflicted = false;
    }
}

impl Report {
    /// Returns whether a statement pins the head, where it may write, instead of `query_pin`, the version for a lone query.
    pub(crate) fn reads_head(&self, statement: Statement, query_pin: u64) -> bool {
        // Rows from the head have to wait for its commit. If the request goes on, nobody waits for them, and the head is less
        // likely to conflict. A retry has to wait, or it would never get past a row that is always being changed.
        let moves_later = statement.can_refresh && !statement.is_followed && !self.has_conflicted;
        // A statement never goes back behind the one before it, which may have found on the head that its table exists.
        let has_seen_head = self.pinned > query_pin;
        statement.writes || has_seen_head || statement.is_in_transaction && !moves_later
    }

    /// Records that the response depends on this version.
    pub(crate) fn pin(&mut self, version: u64) {
        self.pinned = self.pinned.max(version);
    }

    /// Records that a statement wants to write. Even if it is refused, a stale transaction then depends on the head, so that its
    /// ROLLBACK waits until the client's next attempt can read that.
    pub(crate) fn wants_to_write(&mut self, is_stale: bool, head: u64) {
        self.has_conflicted = is_stale;
        if is_stale {
            self.pin(head);
        }
    }

    /// Records that a statement starts outside a transaction.
    pub(crate) fn begins_anew(&mut self) {
        self.has_begun_anew = true;
    }

    pub(crate) fn disclose(&mut self, disclosure: Disclosure) {
        self.disclosure = self.disclosure.max(disclosure);
    }
}

/// Decides what a statement's error does to its transaction. `is_open` tells whether SQLite still has that.
pub(crate) fn after_error(code: u64, is_open: bool) -> Rollback {
    match code {
        // A client expects a rollback only where its own SQL asks for one, with OR ROLLBACK or RAISE(ROLLBACK).
        _ if !is_open && code & 0xff != CONSTRAINT => Rollback::Done,
        // SQLite undoes only the statement if that happens to have a journal, which the client cannot tell.
        FULL => Rollback::Due,
        _ => Rollback::None,
    }
}

/// Returns whether refusing a write with this code rolls its transaction back, as it would if the write had started.
pub(crate) fn refusal_rolls_back(code: u64) -> bool {
    matches!(code, INTERRUPT | FULL)
}

/// A connection of go-dqlite, as its `database/sql` pool sees it.
///
/// After code 10250 or 10506, or if the connection closes, the pool sends the statement again on another connection. It does not know
/// of a transaction that was begun in SQL, and it reuses a connection without a ROLLBACK after its COMMIT has failed. So:
///
/// - A write that may have been stored gets a code that nobody retries.
/// - A transaction that has lost its session keeps its connection, and its statements fail until the program ends it. The proxy
///   answers in the same way.
/// - A failed COMMIT rolls its transaction back, as does any script that was to end it.
///   Unless the program then sends ROLLBACK or BEGIN, its next request gets code 10250.
///   The pool takes another connection, and a program that meant to go on with this one gets an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pooled {
    state: PoolState,
    /// The current request has begun inside a transaction.
    was_open: bool,
    /// A lost transaction gets code 10250, which the programs that were written for C dqlite retry.
    follows_c_dqlite: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PoolState {
    Usable,
    /// Its transaction has ended with its session, and the program has not been told.
    Lost,
    /// The program has been told, and has not ended the transaction yet.
    Reported,
    CommitFailed,
}

/// What becomes of a request of go-dqlite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Run,
    /// It succeeds without a session.
    Succeed,
    Refuse(&'static Refusal),
}

/// Programs run their transaction again after this code, and some know it only by SQLite's text.
const LOST: Refusal = Refusal {
    code: BUSY_SNAPSHOT,
    message: "database is locked: the node has stopped leading or has ended the transaction, and nothing of it was committed. \
        Roll it back, and run it again",
};

const STILL_LOST: Refusal = Refusal {
    code: ABORT_ROLLBACK,
    message: "the transaction was rolled back after an earlier error: end it with ROLLBACK",
};

const NOT_COMMITTED: Refusal = Refusal {
    code: ABORT_ROLLBACK,
    message: "cannot commit: the transaction was rolled back after an earlier error",
};

const START_OVER: Refusal = Refusal {
    code: NOT_LEADER,
    message: "the transaction of this connection was rolled back: use another connection",
};

const IN_DOUBT: Refusal = Refusal {
    code: IOERR,
    message: "the statement may have been carried out: leadership lost; check whether it was stored before you repeat it",
};

/// For a request that matches a write which the former leader may not have answered.
pub(crate) const MAY_BE_REPEATED: Refusal = Refusal {
    code: IOERR,
    message: "the statement may have been carried out: the former leader stored the same one just before it failed, so it was \
        not run again; check whether it was stored before you repeat it",
};

impl Pooled {
    pub(crate) fn new(follows_c_dqlite: bool) -> Pooled {
        Pooled {
            state: PoolState::Usable,
            was_open: false,
            follows_c_dqlite,
        }
    }

    /// Decides about a request of this type. `is_open` tells whether the session has a transaction.
    pub(crate) fn admit(
        &mut self,
        is_open: bool,
        kind: u8,
        outline: impl FnOnce() -> Outline,
    ) -> Admission {
        self.was_open = is_open && self.state == PoolState::Usable;
        if self.state == PoolState::Usable {
            return Admission::Run;
        }
        let sql = outline();
        let (next, admission) = match (self.state, &sql.first) {
            (PoolState::CommitFailed, Effect::Begins | Effect::RollsBack) if kind == PREPARE => {
                (self.state, Admission::Run)
            }
            (PoolState::CommitFailed, Effect::Begins | Effect::RollsBack) => {
                (PoolState::Usable, Admission::Run)
            }
            (_, Effect::RollsBack) if sql.is_single && [EXEC, EXEC_SQL].contains(&kind) => {
                (PoolState::Usable, Admission::Succeed)
            }
            // None of these continues the transaction on another connection.
            (PoolState::CommitFailed, _)
            | (_, Effect::RollsBack)
            | (PoolState::Reported, Effect::Begins) => (self.state, Admission::Refuse(&START_OVER)),
            (PoolState::Lost, Effect::Commits) if sql.is_single => {
                (self.state, Admission::Refuse(&START_OVER))
            }
            (PoolState::Reported, _) if sql.ends_with_commit => {
                (PoolState::Usable, Admission::Refuse(&NOT_COMMITTED))
            }
            (PoolState::Reported, _) => (self.state, Admission::Refuse(&STILL_LOST)),
            _ => (PoolState::told(&sql), Admission::Refuse(&LOST)),
        };
        self.state = next;
        admission
    }

    /// Decides about a request that has been admitted and has failed. Returns the error that it gets instead, if any, and whether
    /// the node rolls its transaction back. `has_written` means that it has committed something on this node.
    pub(crate) fn failed(
        &mut self,
        code: u64,
        has_written: bool,
        is_open: bool,
        outline: impl FnOnce() -> Outline,
    ) -> (Option<&'static Refusal>, bool) {
        let is_retried = code == NOT_LEADER || code == LEADERSHIP_LOST;
        if !is_retried && !is_open {
            return (None, false);
        }
        let sql = outline();
        // On another connection, these fail.
        let only_ends = sql.is_single && matches!(sql.first, Effect::Commits | Effect::RollsBack);
        let instead = match code {
            _ if !is_retried || only_ends => None,
            LEADERSHIP_LOST if has_written => Some(&IN_DOUBT),
            _ => (self.was_open && !self.follows_c_dqlite).then_some(&LOST),
        };
        if self.state == PoolState::Lost {
            self.state = PoolState::told(&sql);
        }
        let was_to_end = sql.ends_with_commit || sql.is_balanced && !self.was_open;
        let rolls_back = is_open && was_to_end;
        if rolls_back {
            self.state = PoolState::CommitFailed;
        }
        (instead, rolls_back)
    }

    /// Records that the session has ended, with or without an open transaction.
    pub(crate) fn session_ended(&mut self, was_open: bool) {
        if self.state == PoolState::Usable && self.must_stay_open(was_open) {
            self.state = PoolState::Lost;
        }
    }

    /// Returns whether the program may believe in a transaction, whose statements would commit one by one on another connection.
    pub(crate) fn must_stay_open(&self, is_open: bool) -> bool {
        match self.state {
            PoolState::Usable => is_open && !self.follows_c_dqlite,
            PoolState::Lost | PoolState::Reported => true,
            PoolState::CommitFailed => false,
        }
    }
}

impl PoolState {
    /// Returns the state after a script has been told of the loss. No ROLLBACK follows one that was to commit.
    fn told(sql: &Outline) -> PoolState {
        if sql.ends_with_commit {
            PoolState::Usable
        } else {
            PoolState::Reported
        }
    }
}
