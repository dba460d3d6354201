//! Runs a batch: the statements of its scripts in order, with all results in one message.
//!
//! A job runs one statement or, within a write transaction, as many as start in its time slice. So a slow statement is
//! always the last of its job, and the node can treat the job's time as that statement's.
//!
//! A statement that fails ends its job with [`Outcome::Failed`], as in any other request. The node decides whether that
//! ends the request, or reports it with [`Batch::fail`] and runs the next job.
//!
//! The client cannot react to an error before the next statement runs. So a batch ends at an error inside a transaction,
//! and at one that keeps a transaction from beginning.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bytes::{Buf, Bytes};
use dq_vfs::{Actions, ColumnRef, Db, MemoryBudget, Stmt, TxnState};
use dq_wire::batch::{
    self, Counted, Expectation, Expectations, Options, Parameters, Results, ResultsEncoder,
    ScriptResult, Scripts,
};
use dq_wire::codes::wire::{ERROR, NOMEM};
use dq_wire::sql::{Lexeme, lexemes};
use dq_wire::{ParamsBuf, ValueRef};

use super::{Run, Stepped, UNEXPECTED_ROWS, end_statement, undo};
use crate::error::{INTERRUPTED, READ_ONLY};
use crate::exec::handle::{Handle, Prepared};
use crate::exec::parameters::check_numbers;
use crate::exec::transcript::Transcript;
use crate::exec::{INLINE_TEXT_BYTES, Outcome, Rows, Text, TypedNull, bindable};
use crate::sql::{self, SqlText};

/// Bytes of rows after which a job returns, so that the node can account for their memory.
const JOB_BYTES: usize = 1 << 20;

/// Extra bytes beyond the row limit that are reserved for error messages. When these run out too, the batch stops.
const ERRORS_BYTES: usize = 1 << 20;

/// Characters of an error message that the results of the statements undone by it repeat.
const CAUSE_CHARS: usize = 200;

const NESTED: &str = "BEGIN, COMMIT and ROLLBACK are not allowed in a request that is a \
    transaction already: use either them or `transaction`";

const FOREIGN_KEYS_AFTER_BEGIN: &str =
    "PRAGMA foreign_keys has no effect inside a transaction: put it before BEGIN";

const UNCOMMITTED: &str = "rolled back: a transaction has to end in the request that begins it";

/// A batch request and its progress.
#[derive(Debug)]
pub struct Batch {
    /// How it runs.
    pub options: Options,
    stage: Stage,
    /// The scripts that have not begun.
    scripts: Bytes,
    /// Their expectations, in a checked batch.
    expectations: Bytes,
    /// The SQL of the current script, or the batch's own BEGIN or COMMIT.
    pub(in crate::exec) text: Box<Text>,
    script: Progress,
    pub(crate) cursor: Arc<Cursor>,
    results: Response,
    /// The last point at which no transaction was open.
    committed: Mark,
    /// A transaction was open before the current statement.
    in_transaction: bool,
    /// The batch's own BEGIN has succeeded.
    has_begun: bool,
    /// The beginning of the error message that has ended the batch.
    ended_by: Option<String>,
    /// One of the client's statements so far may write.
    has_writes: bool,
    /// Whether foreign keys are on, in an isolated batch.
    has_foreign_keys: bool,
}

/// Tells the node which script a job has moved on to, even while the job is running.
#[derive(Debug)]
pub(crate) struct Cursor {
    scripts: Bytes,
    /// The size of that script and all later ones, or 0 while the job is at its first statement.
    left: AtomicUsize,
}

impl Cursor {
    /// Returns the SQL of the script, unless the job is at its first statement.
    pub(crate) fn sql(&self) -> Option<&[u8]> {
        let start = self.scripts.len() - self.left.load(Ordering::Relaxed);
        Some(Scripts(&self.scripts[start..]).next()?.sql)
    }

    /// Like [`Cursor::sql`], and resets the cursor for the next job.
    pub(crate) fn take(&self) -> Option<SqlText> {
        let sql = SqlText::within(&self.scripts, self.sql()?);
        self.left.store(0, Ordering::Relaxed);
        Some(sql)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Begin,
    Scripts,
    Commit,
    End,
}

/// The progress of the current script.
#[derive(Debug, Default)]
struct Progress {
    /// The size of this script and all later ones.
    left: usize,
    parameters: Bindings,
    expectation: Option<Expectation>,
    /// The number of its statements that have succeeded.
    completed: u32,
    /// The offset of the statement after them.
    offset: usize,
    began: Option<Instant>,
}

#[derive(Debug, Default)]
struct Response {
    encoder: ResultsEncoder,
    count: usize,
    /// The content of finished rows and messages, as counted against the limit.
    used: usize,
    /// The same for the rows of the running statement.
    pending: usize,
    /// What each of these rows counts in addition to its values.
    row_overhead: usize,
    /// The number of these rows.
    row_count: u64,
}

/// A point in a batch.
#[derive(Debug, Default, Clone, Copy)]
struct Mark {
    size: usize,
    results: usize,
    completed: u32,
}

impl Batch {
    /// Returns a batch that has not started. `request` is borrowed from `body`.
    pub fn new(body: &Bytes, request: &batch::Batch<'_>) -> Box<Batch> {
        let options = request.options;
        let results = Response::default();
        let scripts = body.slice_ref(request.scripts().0);
        let mut batch = Box::new(Batch {
            options,
            stage: Stage::Begin,
            cursor: Arc::new(Cursor {
                scripts: scripts.clone(),
                left: AtomicUsize::new(0),
            }),
            scripts,
            expectations: body.slice_ref(request.expectations().0),
            text: own_text(if options.read_only {
                b"BEGIN\0"
            } else {
                b"BEGIN IMMEDIATE\0"
            }),
            script: Progress::default(),
            committed: Mark {
                size: results.encoder.size(),
                ..Mark::default()
            },
            results,
            in_transaction: false,
            has_begun: false,
            ended_by: None,
            has_writes: false,
            has_foreign_keys: !options.foreign_keys_off,
        });
        if !options.transaction {
            batch.next_script();
        }
        batch
    }

    /// Returns the size of the response so far, in bytes.
    pub fn response_size(&self) -> usize {
        self.results.encoder.size()
    }

    /// Returns whether the next statement needs the write lock, as far as is known.
    pub(in crate::exec) fn may_write(&self) -> bool {
        !self.options.read_only && self.stage != Stage::End
    }

    /// Returns the size of the SQL and the parameters that the next job may have to parse.
    pub(in crate::exec) fn unparsed_bytes(&self) -> usize {
        let Text { sql, offset, .. } = &*self.text;
        let sql_bytes = match (&self.text.current, offset) {
            (Some(_), _) => return 0,
            // The first job searches the whole script for a NUL.
            (None, 0) => sql.left(0),
            (None, _) => statement_size_max(sql.rest(*offset)),
        };
        sql_bytes + self.script.parameters.rest.len()
    }

    /// Makes an error the result of the current script. Nothing else runs with `stop`, if the options say so, or if the
    /// error concerns a transaction.
    pub fn fail(&mut self, code: u64, message: &[u8], stop: bool) {
        self.text.current = None;
        let is_transaction = self.options.transaction;
        if self.stage == Stage::Commit || self.options.checked {
            self.results.encoder.truncate(self.committed.size);
        }
        let detail = if self.options.checked && self.stage == Stage::Scripts {
            u32::try_from(self.results.count + 1).unwrap_or(u32::MAX)
        } else if is_transaction {
            0
        } else {
            self.script.completed
        };
        self.results.fail(code, message, detail);
        self.end_script();
        if stop || is_transaction || self.options.stop_on_error || self.breaks_transaction() {
            let cause = String::from_utf8_lossy(message);
            self.ended_by = Some(cause.chars().take(CAUSE_CHARS).collect());
            self.stage = Stage::End;
        } else if self.results.is_exhausted(&self.options) && !self.scripts.is_empty() {
            let message = "the answer is too large: this statement and the rest have not run";
            self.results.fail(ERROR, message.as_bytes(), 0);
            self.stage = Stage::End;
        } else {
            self.next_script();
        }
    }

    /// Returns whether skipping the rest of the current script could let a part of a transaction commit.
    fn breaks_transaction(&self) -> bool {
        let skipped = self.text.sql.rest(self.script.offset);
        self.in_transaction || !self.scripts.is_empty() && sql::may_begin_transaction(skipped)
    }

    /// Ends the batch before its next statement, which gets this error.
    pub fn cancel(&mut self, code: u64, message: &str) {
        if self.stage != Stage::End {
            self.fail(code, message.as_bytes(), true);
        }
    }

    fn end_script(&mut self) {
        self.results.count += 1;
        if let Some(began) = self.script.began {
            let micros = u64::try_from(began.elapsed().as_micros());
            self.results.encoder.set_duration(micros.unwrap_or(0));
        }
    }

    fn next_script(&mut self) {
        let mut scripts = Scripts(&self.scripts);
        self.script = Progress::default();
        if let Some(script) = scripts.next() {
            let sql = SqlText::within(&self.scripts, script.sql);
            self.text.restart(sql);
            self.script.left = self.scripts.len();
            self.script.parameters.rest = self.scripts.slice_ref(script.parameters.0);
            let left = scripts.0.len();
            keep_last(&mut self.scripts, left);
            let mut expectations = Expectations(&self.expectations);
            self.script.expectation = expectations.next();
            let left = expectations.0.len();
            keep_last(&mut self.expectations, left);
            self.stage = Stage::Scripts;
        } else if self.options.transaction {
            self.text = own_text(b"COMMIT\0");
            self.stage = Stage::Commit;
        } else {
            self.stage = Stage::End;
        }
    }

    /// Advances after a successful statement.
    fn advance(&mut self) {
        self.text.rows = Rows::default();
        match self.stage {
            Stage::Begin => {
                self.has_begun = true;
                self.next_script();
            }
            Stage::Scripts if self.is_at_end_of_script() => {
                self.end_script();
                self.next_script();
            }
            Stage::Scripts => {
                self.script.completed += 1;
                self.script.offset = self.text.offset;
            }
            Stage::Commit | Stage::End => self.stage = Stage::End,
        }
    }

    /// Stops counting the statements of the current script that SQLite has rolled back after an error.
    fn note_rollback(&mut self) {
        let began_here = self.committed.results == self.results.count;
        self.script.completed = if began_here {
            self.committed.completed
        } else {
            0
        };
    }

    fn is_at_end_of_script(&self) -> bool {
        sql::is_blank(self.text.sql.rest(self.text.offset))
    }

    /// Applies a `PRAGMA foreign_keys` that SQLite would ignore because of the batch's options. Refuses one that
    /// cannot take effect.
    fn apply_foreign_keys(&mut self, db: &mut Db, actions: Actions) -> Result<(), Outcome> {
        let on = actions.enables_foreign_keys;
        let is_set = on || actions.disables_foreign_keys;
        if !is_set || !self.options.isolated || self.options.prepare_only {
            return Ok(());
        }
        let is_last = self.is_at_end_of_script() && self.scripts.is_empty();
        let is_default = on != self.options.foreign_keys_off;
        if is_last && !is_default && !self.has_writes {
            return Err(Outcome::failed(ERROR, batch::LONE_FOREIGN_KEYS));
        }
        if !self.options.transaction {
            if db.autocommit() {
                self.has_foreign_keys = on;
            } else if !on && self.has_foreign_keys {
                return Err(Outcome::failed(ERROR, FOREIGN_KEYS_AFTER_BEGIN));
            }
            return Ok(());
        }
        // Scripts commonly restore the default at their end, which is harmless.
        if on == self.has_foreign_keys || is_last && (on || is_default) {
            return Ok(());
        }
        if self.has_writes {
            return Err(Outcome::failed(ERROR, batch::LATE_FOREIGN_KEYS));
        }
        self.has_foreign_keys = on;
        db.set_foreign_keys(on).map_err(Outcome::sqlite)
    }

    /// Returns the response. Rolls back a transaction that has failed or is left open, unless it is the session's.
    fn finish(&mut self, db: &mut Db) -> Outcome {
        let options = self.options;
        if (options.isolated || self.has_begun) && self.in_transaction {
            db.rollback();
            if !options.transaction {
                self.report_rollback();
            }
        }
        // Without these options, the client expects a result for every script.
        let may_stop = options.transaction || options.stop_on_error || options.prepare_only;
        if self.ended_by.is_some() && !may_stop {
            for _ in Scripts(&self.scripts) {
                if self.results.is_exhausted(&options) {
                    break;
                }
                self.results.fail(ERROR, batch::NOT_RUN.as_bytes(), 0);
            }
        }
        let messages = std::mem::take(&mut self.results.encoder).finish();
        let done = true;
        Outcome::Rows {
            messages,
            done,
            held: Default::default(),
        }
    }

    /// Replaces the results of the last transaction with errors.
    fn report_rollback(&mut self) {
        // Many clients show only the first error, so each one names the cause.
        let note = match &self.ended_by {
            Some(cause) => &format!("rolled back after a later error: {cause}"),
            None => UNCOMMITTED,
        };
        let mut mark = self.committed;
        let undone = self.results.encoder.split_off(mark.size);
        for (result, _) in Results::from_bytes(&undone).flatten() {
            let completed = std::mem::take(&mut mark.completed);
            match result {
                ScriptResult::Failed { code, message, .. } => {
                    self.results.used -= message.len().min(self.results.used);
                    let message = [message, b"; rolled back with its transaction"].concat();
                    self.results.fail(code, &message, completed);
                }
                _ => self.results.fail(ERROR, note.as_bytes(), completed),
            }
            if self.results.is_exhausted(&self.options) {
                break;
            }
        }
    }
}

impl Progress {
    /// Checks the row count of the script's last statement.
    fn check(&self, count: u64) -> Result<(), Outcome> {
        let checked = self.expectation.map_or(Ok(()), |it| it.check(count));
        checked.map_err(|message| Outcome::failed(batch::ROW_COUNT, &message))
    }
}

impl Response {
    fn fail(&mut self, code: u64, message: &[u8], completed: u32) {
        self.pending = 0;
        self.used += message.len();
        self.encoder.failed(code, message, completed);
    }

    fn is_exhausted(&self, options: &Options) -> bool {
        self.used > options.rows_limit as usize + ERRORS_BYTES
    }

    /// Counts more content for the running statement. Returns false, from then on, if it exceeds the limit.
    fn reserve(&mut self, bytes: usize, options: &Options) -> bool {
        self.pending = self.pending.saturating_add(bytes);
        self.used.saturating_add(self.pending) <= options.rows_limit as usize
    }
}

impl Run<'_> {
    /// Runs the next statements of a batch. Returns the response after the last one.
    pub(in crate::exec) fn batch(&mut self, handle: &mut Handle, batch: &mut Batch) -> Outcome {
        // Without the lock the VFS refuses every write, whatever the settings of the connection are.
        self.rights.has_write_lock &= !batch.options.read_only;
        self.rights.read_only |= batch.options.read_only;
        let slice = self.rights.time_slice;
        let slice_end =
            (self.rights.has_write_lock && !slice.is_zero()).then(|| Instant::now() + slice);
        if batch.stage != Stage::End {
            batch.in_transaction = !handle.db.autocommit();
        }
        while batch.stage != Stage::End {
            if !batch.in_transaction && !batch.text.rows.streaming {
                batch.committed = Mark {
                    size: batch.response_size(),
                    results: batch.results.count,
                    completed: batch.script.completed,
                };
            }
            match self.batch_statement(handle, batch) {
                // The node may cancel the batch before its next job.
                Ok(()) => batch.in_transaction = !handle.db.autocommit(),
                Err(Outcome::NeedWriteLock) if batch.options.read_only => {
                    return Outcome::failed(READ_ONLY.code, READ_ONLY.message);
                }
                Err(outcome) => {
                    if matches!(outcome, Outcome::Failed { .. }) && handle.db.autocommit() {
                        batch.note_rollback();
                    }
                    return outcome;
                }
            }
            // The batch's COMMIT gets a job of its own, so that the node can still cancel it.
            self.is_continuing = batch.stage == Stage::Scripts
                && batch.in_transaction
                && slice_end.is_some_and(|end| Instant::now() < end)
                && batch.unparsed_bytes() <= INLINE_TEXT_BYTES
                && (self.is_continuing || handle.db.txn_state() == TxnState::Write);
            if !self.is_continuing {
                break;
            }
            batch
                .cursor
                .left
                .store(batch.script.left, Ordering::Relaxed);
        }
        match batch.stage {
            Stage::End => batch.finish(&mut handle.db),
            _ => Outcome::Yield,
        }
    }

    fn batch_statement(&mut self, handle: &mut Handle, batch: &mut Batch) -> Result<(), Outcome> {
        if batch.options.timings {
            batch.script.began.get_or_insert_with(Instant::now);
        }
        if batch.text.current.is_none() {
            self.prepare_in_batch(handle, batch)?;
        }
        let has_result = batch.stage == Stage::Scripts && batch.is_at_end_of_script();
        self.batch_continues = !has_result || !batch.scripts.is_empty();
        let Some(prepared) = &mut batch.text.current else {
            batch.script.check(0)?;
            batch.results.encoder.done(0, 0);
            batch.advance();
            return Ok(());
        };
        if batch.options.prepare_only || batch.options.stop_at_rows {
            self.transcript.add_preparation(prepared.stmt.sql());
        }
        if batch.options.prepare_only && batch.stage == Stage::Scripts {
            if prepared.writes() {
                batch.fail(READ_ONLY.code, READ_ONLY.message.as_bytes(), true);
                return Ok(());
            }
            if has_result {
                batch.results.encoder.done(0, 0);
            }
            end_statement(handle, &mut batch.text);
            batch.advance();
            return Ok(());
        }
        let db = &mut handle.db;
        if prepared.has_columns && batch.options.stop_at_rows {
            batch.text.current = None;
            batch.stage = Stage::End;
            return Ok(());
        }
        if self.rights.has_write_lock && !prepared.needs_write_lock() && db.autocommit() {
            // The node takes the lock back first: other writers must not wait for a query.
            return Err(Outcome::Yield);
        }
        let rows = &mut batch.text.rows;
        let counts_changes = batch
            .script
            .expectation
            .is_some_and(|it| it.counted == Counted::Changed);
        if has_result && prepared.has_columns && !counts_changes {
            self.collect_rows(db, prepared, rows, &mut batch.results, &batch.options)?;
            batch.script.check(batch.results.row_count)?;
        } else {
            let mut stepped = self.first_step(db, prepared, rows);
            while has_row(stepped, rows)? {
                if counts_changes {
                    prepared.end();
                    return Err(Outcome::failed(ERROR, UNEXPECTED_ROWS));
                }
                stepped = self.step(db, prepared);
            }
            prepared.end();
            if has_result && batch.options.checked {
                let changes = db.changes().unsigned_abs().into();
                batch
                    .script
                    .check(if counts_changes { changes } else { 0 })?;
                batch.results.encoder.done(db.last_insert_rowid(), changes);
            } else if has_result {
                let actions = prepared.stmt.actions();
                let is_dml = actions.changes_rows && !actions.configures;
                let changes = if is_dml { db.changes() } else { 0 };
                let inserted = (actions.inserts && changes != 0).then(|| db.last_insert_rowid());
                let encoder = &mut batch.results.encoder;
                encoder.done(inserted.unwrap_or(0), changes.unsigned_abs().into());
            }
        }
        end_statement(handle, &mut batch.text);
        batch.advance();
        Ok(())
    }

    /// Prepares and binds the next statement of the current script, if it has one.
    fn prepare_in_batch(&mut self, handle: &mut Handle, batch: &mut Batch) -> Result<(), Outcome> {
        let text = &mut batch.text;
        if text.offset == 0 && sql::until_nul(text.sql.rest(0)).len() + 1 < text.sql.left(0) {
            // SQLite would ignore what follows, which may be a WHERE clause.
            return Err(Outcome::failed(ERROR, "the SQL contains a NUL character"));
        }
        let is_first = text.offset == 0;
        let prepared = self.next_statement(handle, text);
        prepared.map_err(Outcome::sqlite)?;
        let is_last = batch.is_at_end_of_script();
        if let (Stage::Scripts, Some(current)) = (batch.stage, &batch.text.current) {
            let actions = current.stmt.actions();
            if batch.options.transaction && actions.controls_transaction {
                return Err(Outcome::failed(ERROR, NESTED));
            }
            batch.has_writes |= current.writes();
            batch.apply_foreign_keys(&mut handle.db, actions)?;
        }
        let stmt = batch.text.current.as_mut().map(|current| &mut current.stmt);
        let bound = batch
            .script
            .parameters
            .bind(stmt, is_last, &mut self.transcript);
        bound.map_err(|error| Outcome::failed(ERROR, &error.to_string()))?;
        // A checked batch comes from dq's own client, which may have ordered the values by their names.
        if is_first && batch.script.parameters.named.is_empty() && !batch.options.checked {
            check_numbers(batch.text.sql.rest(0))?;
        }
        Ok(())
    }

    /// Runs a statement to its end, and adds its rows to the response.
    fn collect_rows(
        &mut self,
        db: &mut Db,
        prepared: &mut Prepared,
        rows: &mut Rows,
        results: &mut Response,
        options: &Options,
    ) -> Result<(), Outcome> {
        if options.qualify_columns && !Stmt::knows_tables() {
            let message = "qualify_columns needs an SQLite with SQLITE_ENABLE_COLUMN_METADATA: name the columns with AS";
            return Err(Outcome::failed(ERROR, message));
        }
        let (writes, is_new) = (prepared.writes(), !rows.streaming);
        let mut stepped = self.first_step(db, prepared, rows);
        if is_new {
            let stmt = &prepared.stmt;
            let declared = |at| stmt.column_decltype(at).unwrap_or_default();
            let qualified = options.qualify_columns.then(|| qualified_names(stmt));
            let name = |at: usize| match &qualified {
                Some(names) => &names[at][..],
                None => stmt.column_name(at),
            };
            let columns = (0..stmt.column_count()).map(|at| (name(at), declared(at)));
            let sizes = columns
                .clone()
                .map(|(name, kind)| name.len() + kind.len() + 4);
            let names = columns.clone().filter(|_| options.names_in_rows);
            results.row_overhead = names.map(|(name, _)| name.len()).sum();
            (results.pending, results.row_count) = (0, 0);
            if results.reserve(sizes.sum(), options) {
                results.encoder.begin_rows(writes, columns);
            }
        }
        let enough = results.encoder.size() + JOB_BYTES;
        // A write runs to its end even if its rows are lost, unless the error rolls it back anyway.
        let must_finish = writes && !options.transaction && (!options.isolated || db.autocommit());
        let counts_json = options.transaction && !options.read_only && !options.checked;
        while has_row(stepped, rows).inspect_err(|_| results.encoder.discard_rows())? {
            let mut size = content_size(&prepared.stmt).saturating_add(results.row_overhead);
            if counts_json && size <= options.rows_limit as usize {
                size += json_growth(&prepared.stmt);
            }
            if results.reserve(size, options) {
                let values = prepared
                    .classes
                    .values(&prepared.stmt, TypedNull::Exact, false);
                results.encoder.push_row(values);
                results.row_count += 1;
                // A value that SQLite had no memory to expand reads as empty.
                if MemoryBudget::was_exceeded() {
                    undo(db, &mut prepared.stmt);
                    return Err(Outcome::failed(NOMEM, "out of memory"));
                }
            } else if !must_finish {
                break;
            }
            if results.encoder.size() > enough {
                rows.streaming = true;
                return Err(Outcome::Elsewhere);
            }
            stepped = self.step(db, prepared);
        }
        prepared.end();
        if !results.reserve(0, options) {
            let message = batch::too_large(options.rows_limit as usize, must_finish);
            return Err(Outcome::failed(ERROR, &message));
        }
        results.used += std::mem::take(&mut results.pending);
        results.encoder.end_rows();
        Ok(())
    }
}

/// Returns the names of the result columns, each preceded by that of its table if it has one.
fn qualified_names(stmt: &Stmt) -> Vec<Vec<u8>> {
    let name = |at| match stmt.column_table(at) {
        Some(table) => [table, b".", stmt.column_name(at)].concat(),
        None => stmt.column_name(at).to_vec(),
    };
    (0..stmt.column_count()).map(name).collect()
}

/// Returns whether a step has produced a row, or the outcome that ends the job.
fn has_row(stepped: Stepped, rows: &Rows) -> Result<bool, Outcome> {
    match stepped {
        Stepped::Row => Ok(true),
        Stepped::Done => Ok(false),
        // The statement was reset, and its rows from earlier jobs are gone.
        Stepped::Stop(Outcome::NeedWriteLock) if rows.streaming => {
            Err(Outcome::failed(INTERRUPTED, "interrupted"))
        }
        Stepped::Stop(outcome) => Err(outcome),
    }
}

/// Returns what the current row counts against the limit, which is never more than its size in JSON.
fn content_size(stmt: &Stmt) -> usize {
    let size = |at| match stmt.column_size(at) {
        8 if matches!(stmt.column(at), ColumnRef::Integer(_) | ColumnRef::Float(_)) => 2,
        size => size + 3,
    };
    let sizes = (0..stmt.column_count()).map(size);
    sizes.fold(2, usize::saturating_add)
}

/// Returns how much the current row may exceed its [`content_size`] as JSON. A write transaction counts this too, because its
/// results cannot be refused once it has committed.
fn json_growth(stmt: &Stmt) -> usize {
    let escapes = |chunk: std::str::Utf8Chunk<'_>| {
        let extra = chunk.valid().bytes().map(|byte| match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
            ..b' ' => 5,
            _ => 0,
        });
        extra.sum::<usize>() + 2 * chunk.invalid().len()
    };
    let growth = |at| match stmt.column(at) {
        ColumnRef::Null => 2,
        ColumnRef::Integer(number) => {
            number.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1
        }
        ColumnRef::Float(number) if number.is_infinite() => "1e999".len(),
        ColumnRef::Float(number) => format!("{number:?}").len() - 1,
        ColumnRef::Text(text) => text.utf8_chunks().map(escapes).sum(),
        ColumnRef::Blob(blob) => blob.len() / 3 + 3,
    };
    (0..stmt.column_count()).map(growth).sum()
}

/// Returns an upper bound for the size of the first statement, so that the short statements of a long script need not go
/// to a worker one by one.
fn statement_size_max(sql: &[u8]) -> usize {
    let Some(head) = sql.get(..INLINE_TEXT_BYTES) else {
        return sql.len();
    };
    let is_empty = |lexeme: &Lexeme| lexeme.is_blank() || *lexeme == Lexeme::Other(b';');
    for (lexeme, span) in lexemes(head).skip_while(|(lexeme, _)| is_empty(lexeme)) {
        match lexeme {
            Lexeme::Other(b';') => return span.end,
            // Only the body of a trigger continues after a semicolon.
            Lexeme::Word if head[span].eq_ignore_ascii_case(b"TRIGGER") => break,
            _ => {}
        }
    }
    sql.len()
}

fn keep_last(bytes: &mut Bytes, count: usize) {
    bytes.advance(bytes.len() - count);
}

fn own_text(sql: &'static [u8]) -> Box<Text> {
    let sql = SqlText::within(&Bytes::from_static(sql), &sql[..sql.len() - 1]);
    Text::new(sql, ParamsBuf::default())
}

/// Why the parameters of a script could not be bound.
#[derive(Debug)]
enum BindError {
    /// The script has more or fewer positional parameters than there are values.
    Count { expected: usize, given: usize },
    /// No value was given for the parameter with this name.
    MissingValue(Vec<u8>),
    /// A value was given for this name, which no statement uses.
    UnknownName(Vec<u8>),
    /// A value has a type that cannot be bound.
    InvalidType,
    /// SQLite rejected a value.
    Sqlite(dq_vfs::Error),
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        match self {
            BindError::Count { expected, given } => {
                let plural = if *expected == 1 { "" } else { "s" };
                write!(f, "{expected} parameter{plural} in the SQL, {given} given")
            }
            BindError::MissingValue(name) => write!(f, "no value for parameter {}", text(name)),
            BindError::UnknownName(name) => write!(f, "no parameter {} in the SQL", text(name)),
            BindError::InvalidType => f.write_str("a parameter has an invalid type"),
            BindError::Sqlite(error) => f.write_str(&text(&error.message)),
        }
    }
}

/// The parameters of a script. Its statements take positional values from left to right, and share named ones.
#[derive(Debug, Default)]
struct Bindings {
    /// The encoded parameters that have not been read.
    rest: Bytes,
    /// The number of positional values that have been bound.
    taken: usize,
    /// The encoded parameter for each name, and whether it has been bound.
    named: BTreeMap<Bytes, (Bytes, bool)>,
}

impl Bindings {
    /// Binds every parameter of a statement. The last statement of a script must leave no value unused.
    fn bind(
        &mut self,
        mut stmt: Option<&mut Stmt>,
        is_last: bool,
        transcript: &mut Transcript,
    ) -> Result<(), BindError> {
        while let mut parameters = Parameters(&self.rest)
            && let Some((Some(name), _)) = parameters.next()
        {
            let (name, rest) = (self.rest.slice_ref(name), self.rest.slice_ref(parameters.0));
            let parameter = std::mem::replace(&mut self.rest, rest);
            self.named.entry(name).or_insert((parameter, false));
        }
        let count = stmt.as_ref().map_or(0, |stmt| stmt.param_count());
        let mut positional = Parameters(&self.rest);
        let miscounted = || BindError::Count {
            expected: self.taken + count,
            given: self.taken + Parameters(&self.rest).count(),
        };
        let mut record = stmt.as_deref().map(|stmt| transcript.parameters_of(stmt));
        for index in 1..=count {
            let (Some(stmt), Some(record)) = (stmt.as_deref_mut(), &mut record) else {
                break;
            };
            let value = if self.named.is_empty() {
                positional.next().ok_or_else(miscounted)?.1
            } else {
                value_of(&mut self.named, stmt.param_name(index).unwrap_or(b"?"))?
            };
            record(value);
            let value = bindable(value).ok_or(BindError::InvalidType)?;
            stmt.bind(index, value).map_err(BindError::Sqlite)?;
        }
        if is_last && !positional.0.is_empty() {
            return Err(miscounted());
        }
        if is_last && let Some((name, _)) = self.named.iter().find(|(_, (_, is_used))| !is_used) {
            return Err(BindError::UnknownName(name.to_vec()));
        }
        self.taken += count;
        let left = positional.0.len();
        keep_last(&mut self.rest, left);
        Ok(())
    }
}

/// Returns the value that was given for a parameter, under its name with or without the `:`, `@` or `$`.
fn value_of<'v>(
    named: &'v mut BTreeMap<Bytes, (Bytes, bool)>,
    name: &[u8],
) -> Result<ValueRef<'v>, BindError> {
    let key = match name {
        [b':' | b'@' | b'$', bare @ ..] if !named.contains_key(name) => bare,
        _ => name,
    };
    let value = named.get_mut(key).and_then(|(parameter, is_used)| {
        *is_used = true;
        Parameters(parameter).next()
    });
    let missing = || BindError::MissingValue(name.to_vec());
    value.map(|(_, value)| value).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exec::Work;

    /// Returns whether a statement in the middle of a long script is parsed on a worker.
    fn needs_worker(statement: &str) -> bool {
        let (first, rest) = ("SELECT 1;", "SELECT 2;".repeat(INLINE_TEXT_BYTES));
        let mut body = Options::default().begin();
        batch::put_script(&mut body, [first, statement, &rest].concat().as_bytes(), []);
        let body = Bytes::from(body);
        let mut batch = Batch::new(&body, &batch::Batch::decode(&body, false).unwrap());
        batch.text.offset = first.len();
        Work::Batch(batch).is_large()
    }

    #[test]
    fn long_script_needs_a_worker_only_for_long_statements() {
        let long = "x".repeat(INLINE_TEXT_BYTES);
        assert!(!needs_worker("\nINSERT INTO t VALUES ('a');"));
        assert!(needs_worker(&format!("; SELECT ';{long}';")));
        assert!(needs_worker(&format!(
            "CREATE TRIGGER a DELETE ON t BEGIN SELECT 1; SELECT '{long}'; END;"
        )));
    }
}
