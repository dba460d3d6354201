//! Steps a job's statements until the job has to return to the node.

use std::sync::LazyLock;

use dq_vfs::{
    Access, Db, MemoryBudget, Notice, SCHEMA_STEPS, Step, Stmt, TxnState, Write, WriteSet,
};
use dq_wire::codes::wire::TOOBIG;
use dq_wire::{RowsEncoder, RowsEnd};

use super::handle::{Handle, Prepared, lookup};
use super::held_rows::HeldRows;
use super::parameters::may_be_script;
use super::transcript::{Transcript, is_control};
use super::{
    Call, HUGE_ROWS_BYTES, INLINE_STEPS, LIBRARY_RETURNING_BYTES, NOMEM, Outcome, RETURNING_BYTES,
    ROW_BYTES_MAX, ROWS_JOB_BYTES, ROWS_MESSAGE_BYTES, Refresh, Rights, Rows, STATEMENTS_PER_JOB,
    Text, TypedNull,
};
use crate::sql::{self, SqlText};
use crate::transaction::{Disclosure, Report, Statement};
use drops::Drops;

/// What the machine can spare for the rows that one write holds back.
static BULK_BYTES: LazyLock<usize> = LazyLock::new(dq_os::memory::for_bulk_work);

pub(super) mod batch;
pub(super) mod drops;
pub(super) mod refresh;

const UNEXPECTED_ROWS: &str = "rows yielded when none expected for EXEC request";

/// A running job: what the node allows it to do, and what it has committed so far.
pub(super) struct Run<'l> {
    pub(super) rights: Rights,
    /// Called when a statement turns out to be slow.
    pub(super) on_slow: Option<&'l Notice>,
    pub(super) report: Report,
    /// The client expects a transaction to be open after the current statement.
    pub(super) in_transaction: bool,
    /// The current statement is not the last one of its script.
    pub(super) more_follow: bool,
    /// The current statement is not the last one of its batch.
    pub(super) batch_continues: bool,
    /// An earlier statement of this job has left a write transaction open, so its grant still applies.
    pub(super) is_continuing: bool,
    pub(super) write_sets: Vec<WriteSet>,
    /// The connection's transcript, for the duration of the job.
    pub(super) transcript: Transcript,
    /// What the open transaction has dropped, for the duration of the job.
    pub(super) drops: Option<Box<Drops>>,
    /// The thread's CPU time when a query of the transcript started or resumed.
    pub(super) timed_since: Option<u64>,
    /// The next statement has been postponed until the transaction is refreshed.
    pub(super) wants_refresh: bool,
    pub(super) refresh: Option<Refresh>,
}

/// The result of [`Run::step`].
enum Stepped {
    Row,
    Done,
    Stop(Outcome),
}

impl Run<'_> {
    /// Tells the VFS which version to pin and whether writes are allowed. An open transaction keeps its pin.
    fn grant(&mut self, db: &mut Db, writes: bool) {
        if self.is_continuing {
            return;
        }
        let statement = Statement {
            writes,
            is_in_transaction: !db.autocommit(),
            can_refresh: self.transcript.record().is_some(),
            is_followed: self.more_follow || self.batch_continues,
        };
        let on_head = (self.report).reads_head(statement, self.rights.read_pin.number());
        let pin = if on_head {
            self.rights.head.clone()
        } else {
            self.rights.read_pin.clone()
        };
        // The response depends on the version that is read, however far the head has moved on since it was pinned.
        self.report.pin(db.pinned().unwrap_or(pin.number()));
        let write = match (self.rights.has_write_lock && on_head, self.rights.refuse) {
            (true, Some(code)) => Write::Refuse { code },
            (true, None) => Write::Slot {
                head: self.rights.head.number(),
            },
            (false, _) => Write::None,
        };
        db.grant(Access { pin, write });
    }

    pub(super) fn prepare(
        &mut self,
        handle: &mut Handle,
        sql: &SqlText,
        want_tail: bool,
    ) -> Outcome {
        if !want_tail && sql::is_pragma_with_tail(sql.rest(0)) {
            return Outcome::failed(1, "nonempty statement tail");
        }
        self.transcript.add_preparation(sql.rest(0));
        self.admit_text(&mut handle.db);
        let prepared = match handle.db.prepare(sql.rest(0)) {
            Ok(prepared) => prepared,
            Err(error) => return Outcome::sqlite(error),
        };
        let Some(stmt) = prepared.stmt else {
            return Outcome::failed(0, "empty statement");
        };
        if !want_tail && !sql::is_blank(sql.rest(prepared.tail)) {
            return Outcome::failed(1, "nonempty statement tail");
        }
        self.report.disclose(Disclosure::Control);
        let params = stmt.param_count() as u64;
        let id = handle.insert(Prepared::new(stmt));
        Outcome::Prepared {
            id,
            params,
            tail: want_tail.then_some(prepared.tail as u64),
        }
    }

    pub(super) fn exec_text(&mut self, handle: &mut Handle, text: &mut Text) -> Outcome {
        let mut statements = 0;
        loop {
            if text.current.is_none() {
                let rest = text.sql.rest(text.offset);
                if sql::is_blank(rest) {
                    return executed(&handle.db);
                }
                let is_single = text.offset == 0 && !may_be_script(rest);
                if text.offset == 0
                    && !is_single
                    && let Err(outcome) = self.check_script(rest, &text.params)
                {
                    return outcome;
                }
                match self.next_statement(handle, text) {
                    Ok(true) => {}
                    Ok(false) => return executed(&handle.db),
                    Err(error) => return Outcome::sqlite(error),
                }
                if is_single
                    && let Some(only) = &mut text.current
                    && let Err(outcome) = self.check_parameters(only, &text.params)
                {
                    return outcome;
                }
                if let Some(current) = &mut text.current
                    && let Err(outcome) = self.bind(current, &mut text.params, false)
                {
                    return outcome;
                }
            }
            let Some(current) = &mut text.current else {
                return executed(&handle.db);
            };
            self.more_follow = !sql::is_blank(text.sql.rest(text.offset));
            match self.run_to_end(&mut handle.db, current) {
                Stepped::Stop(outcome) if outcome.is_postponed() => {
                    return outcome;
                }
                Stepped::Stop(outcome) => {
                    text.current = None;
                    return outcome;
                }
                Stepped::Row | Stepped::Done => end_statement(handle, text),
            }
            if sql::is_blank(text.sql.rest(text.offset)) {
                return executed(&handle.db);
            }
            self.write_sets.append(&mut handle.db.take_captures());
            statements += 1;
            if !self.write_sets.is_empty()
                || !self.rights.inline
                || statements >= STATEMENTS_PER_JOB
            {
                return Outcome::Yield;
            }
        }
    }

    pub(super) fn exec(&mut self, handle: &mut Handle, call: &mut Call) -> Outcome {
        let Handle { db, statements, .. } = handle;
        let Some(prepared) = lookup(statements, call.id) else {
            return Outcome::failed(12, "no statement with the given id");
        };
        if !call.bound {
            let checked = self.check_parameters(prepared, &call.params);
            if let Err(outcome) =
                checked.and_then(|()| self.bind(prepared, &mut call.params, false))
            {
                prepared.stmt.clear_bindings();
                return outcome;
            }
            call.bound = true;
        }
        match self.run_to_end(db, prepared) {
            Stepped::Stop(outcome) => {
                if !outcome.is_postponed() {
                    prepared.stmt.clear_bindings();
                }
                outcome
            }
            Stepped::Row | Stepped::Done => {
                prepared.stmt.clear_bindings();
                executed(db)
            }
        }
    }

    pub(super) fn query_text(&mut self, handle: &mut Handle, text: &mut Text) -> Outcome {
        if text.current.is_none() {
            if sql::is_pragma_with_tail(text.sql.rest(text.offset)) {
                return Outcome::failed(1, "nonempty statement tail");
            }
            match self.next_statement(handle, text) {
                Ok(true) => {}
                Ok(false) => return Outcome::failed(0, "empty statement"),
                Err(error) => return Outcome::sqlite(error),
            }
            if !sql::is_blank(text.sql.rest(text.offset)) {
                return Outcome::failed(1, "nonempty statement tail");
            }
            if let Some(current) = &mut text.current
                && let Err(outcome) = (self.check_parameters(current, &text.params))
                    .and_then(|()| self.bind(current, &mut text.params, true))
            {
                return outcome;
            }
        }
        let Some(current) = &mut text.current else {
            return Outcome::failed(0, "empty statement");
        };
        let outcome = self.fetch(&mut handle.db, current, &mut text.rows);
        match outcome {
            Outcome::Rows { done: true, .. } => end_statement(handle, text),
            Outcome::Failed { .. } => text.current = None,
            _ => {}
        }
        outcome
    }

    pub(super) fn query(&mut self, handle: &mut Handle, call: &mut Call) -> Outcome {
        let Handle { db, statements, .. } = handle;
        let Some(prepared) = lookup(statements, call.id) else {
            return Outcome::failed(12, "no statement with the given id");
        };
        if !call.bound {
            let checked = self.check_parameters(prepared, &call.params);
            if let Err(outcome) = checked.and_then(|()| self.bind(prepared, &mut call.params, true))
            {
                prepared.stmt.clear_bindings();
                return outcome;
            }
            call.bound = true;
        }
        let outcome = self.fetch(db, prepared, &mut call.rows);
        if ends_query(&outcome) {
            prepared.stmt.clear_bindings();
        }
        outcome
    }

    /// Prepares the script's next statement, or takes it from the cache. Returns false if there is none.
    fn next_statement(
        &mut self,
        handle: &mut Handle,
        text: &mut Text,
    ) -> Result<bool, dq_vfs::Error> {
        let rest = text.sql.rest(text.offset);
        // Check the cache only once per script, which may have a hundred thousand statements.
        let all = (text.offset == 0).then(|| sql::cache_key(rest));
        if let Some(all) = all
            && let Some((prepared, bytes)) = handle.cache.take(all)
        {
            text.offset = all.len();
            (text.current, text.kept) = (Some(prepared), Some(bytes));
            return Ok(true);
        }
        self.admit_text(&mut handle.db);
        let prepared = handle.db.prepare(rest);
        let prepared = prepared.inspect_err(|_| self.transcript.add_preparation(rest))?;
        let all = all.filter(|all| prepared.tail == all.len());
        let is_kept = all.is_some_and(|all| handle.cache.is_repeated(all));
        text.offset += prepared.tail;
        text.current = prepared.stmt.map(|stmt| Box::new(Prepared::new(stmt)));
        let kept = text.current.as_ref().filter(|_| is_kept);
        text.kept = kept.map(|it| it.stmt.memory());
        Ok(text.current.is_some())
    }

    /// Readies the connection for parsing, which may have to load the schema.
    fn admit_text(&mut self, db: &mut Db) {
        self.in_transaction = !db.autocommit();
        self.grant(db, false);
        self.notice_after(db, SCHEMA_STEPS);
    }

    fn notice_after(&self, db: &mut Db, steps: u64) {
        if let Some(on_slow) = self.on_slow {
            db.set_notice(steps, on_slow.clone());
        }
    }

    /// Decides whether the statement may start now on this thread, and if so grants it the version and access it needs.
    fn admit(&mut self, db: &mut Db, prepared: &Prepared) -> Result<(), Outcome> {
        // Drivers that expect SQLite's own rollback, such as Python's, send no ROLLBACK before their next BEGIN. The
        // Rust client, which alone asks for exact values, uses a plain BEGIN to probe for a transaction.
        let may_be_probe = self.rights.typed_null == TypedNull::Exact && !prepared.writes();
        let begins = prepared.stmt.actions().begins && !prepared.has_columns;
        if begins && !may_be_probe && db.is_aborted() {
            db.rollback();
        }
        self.stop_timing();
        let rights = &self.rights;
        // A later statement of the script may write back what this one stages in a TEMP table.
        let locks_temp = rights.read_only || self.more_follow;
        let needs_lock = prepared.needs_write_lock() || locks_temp && prepared.writes();
        let is_stale = prepared.needs_write_lock() && self.is_stale(db);
        if prepared.needs_write_lock() {
            self.report.wants_to_write(is_stale, rights.head.number());
        }
        // In an aborted transaction the statement fails anyway, and a busy error would invite a retry.
        if needs_lock && !rights.has_write_lock && !db.is_aborted() {
            return Err(Outcome::NeedWriteLock);
        }
        // BEGIN, COMMIT and the like are short, and not worth another job.
        let may_be_long = prepared.has_columns || prepared.writes();
        if rights.may_release_lock
            && !needs_lock
            && may_be_long
            && db.txn_state() != TxnState::Write
        {
            return Err(Outcome::ReleaseWriteLock);
        }
        if rights.inline && prepared.is_slow() {
            return Err(Outcome::Elsewhere);
        }
        if is_stale {
            self.admit_stale_write()?;
        }
        let is_open = self.is_continuing || !db.autocommit();
        if !is_open {
            self.report.begins_anew();
            self.drops = None;
            let may_refresh = self.rights.may_refresh && !self.rights.read_only;
            self.transcript.restart(prepared, may_refresh);
        }
        self.transcript.add_statement(prepared);
        self.start_timing(prepared);
        self.in_transaction = is_open && !prepared.stmt.actions().controls_transaction;
        self.notice_after(db, INLINE_STEPS);
        self.grant(db, prepared.writes() && self.rights.has_write_lock);
        if Drops::concern(prepared, db) {
            self.drops.get_or_insert_default();
        }
        match &mut self.drops {
            // The C library needs only the savepoints of its transactions.
            Some(_) if prepared.is_drop && self.rights.follows_c_dqlite => Ok(()),
            Some(drops) => drops.before(db, prepared).map_err(Outcome::sqlite),
            None => Ok(()),
        }
    }

    /// Starts to measure a query of the transcript.
    fn start_timing(&mut self, prepared: &Prepared) {
        if prepared.has_columns && self.transcript.record().is_some() {
            self.timed_since = self.rights.cpu_clock.map(|now| now());
        }
    }

    pub(super) fn stop_timing(&mut self) {
        if let (Some(since), Some(now)) = (self.timed_since.take(), self.rights.cpu_clock) {
            self.transcript.add_time(now().saturating_sub(since));
        }
    }

    /// Steps the statement once. If SQLite needed the write lock to start it, the statement is reset.
    fn step(&mut self, db: &mut Db, prepared: &mut Prepared) -> Stepped {
        let lock_free_control = lock_free_control(db, prepared);
        let mut stepped = prepared.stmt.step();
        while !prepared.has_columns && stepped == Ok(Step::Row) {
            stepped = prepared.stmt.step();
        }
        self.transcript.add_step(prepared, &stepped);
        if let Some(drops) = &mut self.drops {
            drops.after(db, prepared, stepped.is_ok());
        }
        self.report.disclose(match lock_free_control {
            _ if stepped.is_err() => Disclosure::Data,
            Some(disclosure) => disclosure,
            None if has_made_progress(db, prepared) => Disclosure::Progress,
            None => Disclosure::Data,
        });
        match stepped {
            Ok(Step::Row) => Stepped::Row,
            Ok(Step::Done) => Stepped::Done,
            Err(error) => {
                let wanted_write = db.wanted_write();
                prepared.stmt.reset();
                if wanted_write && !prepared.wrote {
                    // Its version and access depend on whether it writes, so it has to start over.
                    prepared.wrote = true;
                    self.transcript.take();
                    Stepped::Stop(Outcome::NeedWriteLock)
                } else {
                    Stepped::Stop(Outcome::sqlite(error))
                }
            }
        }
    }

    /// Runs a statement that must not return rows. If it does, all its changes are rolled back.
    fn run_to_end(&mut self, db: &mut Db, prepared: &mut Prepared) -> Stepped {
        if let Err(outcome) = self.admit(db, prepared) {
            return Stepped::Stop(outcome);
        }
        // With a RETURNING clause all changes happen in the first step, so by the time we see a row it is too late to
        // reject them. Inside a client's transaction only a savepoint can undo them. In autocommit mode a savepoint is
        // unnecessary, and releasing it could fail and leave a transaction open.
        let guarded =
            !db.autocommit() && !prepared.stmt.readonly() && prepared.stmt.column_count() > 0;
        if guarded && let Err(error) = run_plain(db, b"SAVEPOINT \"dq guard\"") {
            return Stepped::Stop(Outcome::sqlite(error));
        }
        let stepped = self.step(db, prepared);
        let yields_rows = matches!(stepped, Stepped::Row);
        if matches!(stepped, Stepped::Done) {
            prepared.end();
        } else if yields_rows && guarded {
            prepared.stmt.reset();
        } else if yields_rows {
            undo(db, &mut prepared.stmt);
        }
        if guarded {
            if yields_rows {
                let _ = run_plain(db, b"ROLLBACK TO \"dq guard\"");
            }
            // Some errors roll back the whole transaction, which leaves no savepoint to release.
            let _ = run_plain(db, b"RELEASE \"dq guard\"");
        }
        match stepped {
            Stepped::Row => Stepped::Stop(Outcome::failed(1, UNEXPECTED_ROWS)),
            other => other,
        }
    }

    /// Starts a query, or resumes it where its last job stopped.
    fn first_step(&mut self, db: &mut Db, prepared: &mut Prepared, rows: &mut Rows) -> Stepped {
        if rows.streaming {
            self.in_transaction = !db.autocommit();
            self.grant(db, prepared.needs_write_lock());
            self.start_timing(prepared);
            if std::mem::take(&mut rows.is_ahead) {
                return Stepped::Row;
            }
            return self.step(db, prepared);
        }
        if let Err(outcome) = self.admit(db, prepared) {
            return Stepped::Stop(outcome);
        }
        let first = self.step(db, prepared);
        if !matches!(first, Stepped::Stop(_)) {
            prepared.classes.refresh(&prepared.stmt);
        }
        first
    }

    /// Encodes rows into complete messages until the statement ends or the job has produced enough.
    fn fetch(&mut self, db: &mut Db, prepared: &mut Prepared, rows: &mut Rows) -> Outcome {
        let writes = prepared.writes();
        // Enough for a short response, which would otherwise reallocate four times.
        let mut messages = Vec::with_capacity(256);
        let mut stepped = self.first_step(db, prepared, rows);
        let is_streaming = rows.streaming;
        // No row of a write is sent if it fails, because go-dqlite's `QueryRow` skips whatever follows the first row.
        let holds_rows = writes && !is_streaming;
        // Outside a transaction, it can fail after its last row.
        let commits = holds_rows && db.autocommit();
        let enough = match (commits, holds_rows) {
            (true, _) if self.rights.follows_c_dqlite => LIBRARY_RETURNING_BYTES,
            (true, _) => RETURNING_BYTES
                .max(self.rights.values_max / 4)
                .min(*BULK_BYTES),
            (false, true) => RETURNING_BYTES,
            (false, false) => ROWS_JOB_BYTES,
        };
        let mut held = HeldRows::default();
        let stopped = |outcome, messages| {
            let messages = if holds_rows { Vec::new() } else { messages };
            stopped(outcome, messages, is_streaming)
        };
        loop {
            let stmt = &prepared.stmt;
            let names = (0..stmt.column_count()).map(|i| stmt.column_name(i));
            let mut batch = RowsEncoder::begin(messages, names);
            loop {
                match stepped {
                    Stepped::Row if prepared.stmt.row_size() > ROW_BYTES_MAX => {
                        undo(db, &mut prepared.stmt);
                        let outcome = Outcome::failed(18, "string or blob too big");
                        return stopped(outcome, batch.discard());
                    }
                    Stepped::Row => {
                        batch.push_values(prepared.classes.values(
                            &prepared.stmt,
                            self.rights.typed_null,
                            self.rights.follows_c_dqlite
                                && self.rights.typed_null != TypedNull::Exact,
                        ));
                        // A value that SQLite had no memory to expand reads as empty.
                        if MemoryBudget::was_exceeded() {
                            undo(db, &mut prepared.stmt);
                            let outcome = Outcome::failed(NOMEM, "out of memory");
                            return stopped(outcome, batch.discard());
                        }
                    }
                    Stepped::Done => {
                        prepared.end();
                        return Outcome::Rows {
                            messages: batch.finish(RowsEnd::Done),
                            done: true,
                            held,
                        };
                    }
                    Stepped::Stop(outcome) => {
                        return stopped(outcome, batch.discard());
                    }
                }
                if batch.len() >= ROWS_MESSAGE_BYTES {
                    break;
                }
                stepped = self.step(db, prepared);
            }
            messages = batch.finish(RowsEnd::Part);
            let is_enough = messages.len() >= enough;
            if is_enough && commits && !self.rights.follows_c_dqlite {
                undo(db, &mut prepared.stmt);
                let message = format!(
                    "outside a transaction, a write can return up to {} MiB of rows: run it between BEGIN and COMMIT",
                    enough >> 20
                );
                return Outcome::failed(TOOBIG, &message);
            }
            if commits
                && messages.len() > RETURNING_BYTES
                && !self.rights.follows_c_dqlite
                && !held.grow_to(messages.len(), self.rights.values_max)
            {
                undo(db, &mut prepared.stmt);
                let message = "out of memory: the rows that writes return have reached --client-memory-mib; try again later, or \
                    run it between BEGIN and COMMIT";
                return Outcome::failed(NOMEM, message);
            }
            if is_enough && (writes || messages.len() < HUGE_ROWS_BYTES) {
                break;
            }
            stepped = self.step(db, prepared);
            if is_enough && matches!(stepped, Stepped::Row) {
                rows.is_ahead = true;
                break;
            }
        }
        rows.streaming = true;
        let done = false;
        Outcome::Rows {
            messages,
            done,
            held,
        }
    }
}

/// Returns what a statement that is about to run tells if it succeeds, provided that it only controls a transaction without the write lock.
fn lock_free_control(db: &Db, prepared: &Prepared) -> Option<Disclosure> {
    // A transaction that the node has rolled back may have had the lock, and early results.
    if !is_control(prepared) || db.txn_state() == TxnState::Write || db.is_aborted() {
        return None;
    }
    Some(if db.autocommit() {
        Disclosure::Beginning
    } else {
        Disclosure::Control
    })
}

/// Returns whether a statement that has succeeded tells its client only of [progress](Disclosure::Progress).
fn has_made_progress(db: &Db, prepared: &Prepared) -> bool {
    if prepared.has_columns || db.autocommit() {
        return false;
    }
    let actions = prepared.stmt.actions();
    // After any other statement, SQLite's count is still that of an earlier one.
    let is_dml = actions.changes_rows && !actions.configures && prepared.writes();
    actions.begins || is_dml && db.changes() != 0
}

/// Finishes the script's current statement, and caches it if it is likely to be used again.
fn end_statement(handle: &mut Handle, text: &mut Text) {
    if let (Some(prepared), Some(bytes)) = (text.current.take(), text.kept.take()) {
        handle.cache.keep(prepared, bytes);
    }
}

/// Returns the outcome of a query that stopped early. A statement that will start over drops its rows, while a failed
/// one keeps them.
fn stopped(outcome: Outcome, messages: Vec<u8>, streaming: bool) -> Outcome {
    match outcome {
        Outcome::Failed { code, message, .. } => Outcome::Failed {
            messages,
            code,
            message,
        },
        Outcome::NeedWriteLock if streaming => Outcome::Failed {
            messages,
            code: 9,
            message: b"interrupted".to_vec(),
        },
        other => other,
    }
}

/// Aborts a partly stepped statement and rolls it back. A plain reset would commit the changes of a RETURNING
/// statement.
fn undo(db: &Db, stmt: &mut Stmt) {
    if !stmt.readonly() {
        db.interrupt_handle().interrupt();
        // The interrupt makes this step fail, which rolls the statement back.
        let _ = stmt.step();
    }
    stmt.reset();
}

/// Runs an internal statement that yields no rows.
fn run_plain(db: &mut Db, sql: &[u8]) -> Result<(), dq_vfs::Error> {
    if let Some(mut stmt) = db.prepare(sql)?.stmt {
        while matches!(stmt.step()?, Step::Row) {}
    }
    Ok(())
}

fn ends_query(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Rows { done: true, .. } | Outcome::Failed { .. }
    )
}

fn executed(db: &Db) -> Outcome {
    Outcome::Executed {
        last_insert_id: db.last_insert_rowid().cast_unsigned(),
        rows_affected: i64::from(db.changes()).cast_unsigned(),
    }
}
