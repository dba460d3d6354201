//! Refreshes a stale transaction: moves it to the head at its first write, if its client cannot tell the difference.
//!
//! SQLite lets a transaction write only on the version that it has read, so any other commit would doom it, whichever rows that
//! changed. The client nearest to the leader would then always win. Instead, the transaction waits for the write lock like any
//! writer, and is begun again on the head, where the queries in its [transcript](crate::exec::transcript) are repeated:
//!
//! ```text
//!   stale ─▶ write lock ─▶ begin on the head ─▶ repeat the queries ─┬─ the same results ─▶ write
//!                                                                   └─ others ─▶ begin on the old version ─▶ code 517
//! ```
//!
//! With the same results, the client would have sent the same requests had it begun on the head, so histories stay serializable.
//! But a program may have read on another connection too, and rely on code 517 to protect that, so the refresh is a setting.
//! The queries are repeated on the client's own connection, which has its TEMP tables and settings, and without the right to write.

use dq_vfs::{Access, ColumnRef, Db, Deadline, Step, TxnState, Version, Write};
use dq_wire::codes::BUSY_SNAPSHOT;

use super::{Run, run_plain};
use crate::error::BUSY;
use crate::exec::handle::{Handle, Prepared};
use crate::exec::statement_cache::StatementCache;
use crate::exec::transcript::{Query, Record, Results, is_repeatable};
use crate::exec::{Outcome, Refresh, bindable};

/// The budget of the repeated queries, which may have far more to do on the head: steps, and CPU time in microseconds. With a
/// budget, they do not wait for the disk either.
const STEPS_MAX: u64 = 2_000_000;
const CPU_MICROS_MAX: u64 = 100_000;

/// Queries that have taken more CPU time than this, in microseconds, are repeated on a worker.
const INLINE_MICROS: u64 = 500;

impl Run<'_> {
    /// Postpones the write of a stale transaction until that is refreshed, if it can be. The job has the write lock.
    pub(super) fn admit_stale_write(&mut self) -> Result<(), Outcome> {
        let Some(record) = self.transcript.record() else {
            // SQLite refuses the write.
            self.refresh.get_or_insert(Refresh::Abandoned);
            return Ok(());
        };
        if self.rights.inline && record.cpu_micros > INLINE_MICROS {
            return Err(Outcome::Elsewhere);
        }
        self.wants_refresh = true;
        Err(Outcome::NeedWriteLock)
    }

    pub(super) fn is_stale(&self, db: &Db) -> bool {
        // Only the second condition rules out a write transaction, but the first is cheaper.
        db.pinned()
            .is_some_and(|pin| pin != self.rights.head.number())
            && db.txn_state() == TxnState::Read
    }

    /// Moves the transaction to the head, or else leaves it on its version. Either way, its transcript is used up.
    pub(in crate::exec) fn refresh(&mut self, handle: &mut Handle) -> Refresh {
        let Handle { db, cache, .. } = handle;
        let (Some(record), Some(old)) = (self.transcript.take(), db.pinned_version()) else {
            return Refresh::Abandoned;
        };
        let head = &self.rights.head;
        let ((history, cookie), (old_history, old_cookie)) = (head.schema_id(), old.schema_id());
        let has_same_schema = cookie == old_cookie;
        // In another history, the database has been deleted or replaced.
        if history != old_history || !has_same_schema && record.depends_on_schema {
            return Refresh::Abandoned;
        }
        db.set_budget(None);
        let Ok(defers) = defers_foreign_keys(db) else {
            return Refresh::Abandoned;
        };
        let mut refresh = Refresh::Abandoned;
        if begin_again(db, head, &record, defers).is_ok() {
            db.set_budget(Some(STEPS_MAX));
            let deadline = self.rights.cpu_clock.map(|clock| Deadline {
                clock,
                at: clock() + CPU_MICROS_MAX,
            });
            db.set_deadline(deadline);
            // Only a newly prepared statement tells what it calls under another schema.
            let cache = has_same_schema.then_some(cache);
            refresh = match repeat_all(db, cache, &record, deadline) {
                _ if db.over_budget() => Refresh::Abandoned,
                Some(results) if results.is_same_as(&record.results) => Refresh::Done,
                None if deadline.is_some_and(|it| it.has_passed()) => Refresh::Abandoned,
                _ => Refresh::Conflict,
            };
            db.set_budget(None);
        }
        if refresh != Refresh::Done
            && let Err(error) = begin_again(db, &old, &record, defers)
        {
            // An interrupt or a lack of memory has cost the snapshot.
            db.abort_transaction();
            db.revoke_transaction(Some(error));
        }
        refresh
    }
}

/// Returns the one setting that a rollback resets. The client may have made it before the transaction.
fn defers_foreign_keys(db: &mut Db) -> Result<bool, dq_vfs::Error> {
    let Some(mut stmt) = db.prepare(b"PRAGMA defer_foreign_keys\0")?.stmt else {
        return Ok(false);
    };
    Ok(stmt.step()? == Step::Row && stmt.column(0) != ColumnRef::Integer(0))
}

/// Replaces the transaction by one with the same savepoints that reads `version`.
fn begin_again(
    db: &mut Db,
    version: &Version,
    record: &Record,
    defers_foreign_keys: bool,
) -> Result<(), dq_vfs::Error> {
    if !db.autocommit() {
        run_plain(db, b"ROLLBACK\0")?;
    }
    db.grant(Access {
        pin: version.clone(),
        write: Write::None,
    });
    for sql in &record.controls {
        run_plain(db, sql)?;
    }
    if defers_foreign_keys {
        run_plain(db, b"PRAGMA defer_foreign_keys = ON\0")?;
    }
    // The cheapest statement that pins the version.
    run_plain(db, b"PRAGMA schema_version\0")?;
    if db.pinned() == Some(version.number()) {
        Ok(())
    } else {
        Err(dq_vfs::Error {
            code: BUSY_SNAPSHOT,
            message: BUSY.message.into(),
        })
    }
}

/// Runs the queries again. Returns `None` if one of them cannot have had the same result, or the time is up.
fn repeat_all(
    db: &mut Db,
    mut cache: Option<&mut StatementCache>,
    record: &Record,
    deadline: Option<Deadline>,
) -> Option<Results> {
    let mut results = Results::default();
    for query in &record.queries {
        // SQLite does not look at the budget in a query of few steps.
        if deadline.is_some_and(|it| it.has_passed()) {
            return None;
        }
        let kept = cache.as_mut().and_then(|cache| cache.take(&query.sql));
        let (mut prepared, bytes) = match kept {
            Some((prepared, bytes)) => (prepared, Some(bytes)),
            None => {
                let stmt = db.prepare(&query.sql).ok()?.stmt?;
                let is_kept = cache.as_mut().is_some_and(|it| it.is_repeated(&query.sql));
                let bytes = is_kept.then(|| stmt.memory());
                (Box::new(Prepared::new(stmt)), bytes)
            }
        };
        let repeated = repeat(&mut prepared, query, &mut results);
        prepared.end();
        if let (Some(cache), Some(bytes)) = (&mut cache, bytes) {
            cache.keep(prepared, bytes);
        }
        repeated?;
    }
    Some(results)
}

/// Steps a query as often as before, and adds what it yields to `results`.
fn repeat(prepared: &mut Prepared, query: &Query, results: &mut Results) -> Option<()> {
    is_repeatable(prepared).then_some(())?;
    let stmt = &mut prepared.stmt;
    for (value, index) in query.parameters.iter().zip(1..) {
        stmt.bind(index, bindable(value.as_value_ref())?).ok()?;
    }
    for count in 1..=query.steps {
        let stepped = stmt.step();
        let ends_early = stepped != Ok(Step::Row) && count < query.steps;
        (results.add(stmt, count == 1, &stepped) && !ends_early).then_some(())?;
    }
    Some(())
}
