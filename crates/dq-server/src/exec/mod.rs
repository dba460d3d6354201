//! Statement execution: one [`Job`] in, one [`Outcome`] out.
//!
//! A job owns everything it touches, including the client's SQLite connection and statements. It needs no lock and can
//! run on whichever thread is cheapest:
//!
//! ```text
//!           statements                  run                    finished
//!   node ───────────────▶ Job ───────────────────▶ Outcome ─────────────▶ node
//!          versions,           inline, on the loop           write sets,
//!          write lock          or on an SQL worker           rows, an error
//! ```
//!
//! Invariants:
//!
//! - The node chooses the versions to pin before the job runs. Execution depends only on those versions, the handle,
//!   the SQL and the parameters.
//! - A job never publishes a version. It returns its commits as write sets, and the node decides what to do with them.
//! - A statement that may write is only stepped under the write lock. Without the lock the job does nothing, returns
//!   [`Outcome::NeedWriteLock`], and is rerun when the lock is free.
//! - A statement runs exactly once. If it turns out to be slow on the event loop, or has to wait for the disk, it keeps
//!   its thread and the event loop moves to another one (see [`run_with_notice`]). Aborting and restarting it would be
//!   observable, because SQLite swallows the error in places and functions may have side effects. Only a statement that
//!   was slow before starts on a worker. The exception is a query without effects, which a [refresh](run::refresh) repeats.
//! - At most one statement per job commits. The job then returns [`Outcome::Yield`], so that the node can create a
//!   version before the next statement runs on top of it.
//!
//! Queueing, timeouts, replication and holding back responses are the node's responsibility.

use std::time::Duration;

use dq_vfs::{MemoryBudget, Notice, Permit, Version, WriteSet};
use dq_wire::ParamsBuf;
use dq_wire::codes::wire::NOMEM;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::sql::{self, SqlText};
use crate::transaction::{Disclosure, Report, Rollback, after_error};
use handle::{Prepared, RunLength, lookup};
use run::Run;

pub(crate) use handle::Handle;
pub(crate) use run::batch::{Batch, Cursor};
pub(crate) use values::{Classes, bindable};

mod handle;
pub(crate) mod held_rows;
mod parameters;
mod run;
mod statement_cache;
mod transcript;
mod values;

/// A ROWS message ends once it reaches this size. C dqlite does the same, using the OS page size.
const ROWS_MESSAGE_BYTES: usize = 4096;

/// A job returns after producing this many bytes of ROWS messages, so that a slow reader holds little memory.
const ROWS_JOB_BYTES: usize = 64 * 1024;

/// From this size on, a query takes its next step before its messages are sent, because SQLite retains the last row
/// until then.
const HUGE_ROWS_BYTES: usize = 4 << 20;

/// The rows of a write are buffered up to this size at least, so that it rarely keeps the write lock while its client reads.
const RETURNING_BYTES: usize = 1024 * 1024;

/// How many bytes of rows the C library holds back until their commit. It has no limit on a client's memory, and must not refuse what
/// C dqlite runs, so it streams a larger result.
const LIBRARY_RETURNING_BYTES: usize = 16 << 20;

/// The maximum number of a script's statements per job. Each has its own step budget.
const STATEMENTS_PER_JOB: u32 = 16;

/// The maximum total size of a row's values, in bytes. SQLite limits single values, but a row can have thousands.
const ROW_BYTES_MAX: usize = 1 << 31;

/// SQL above this size is parsed on a worker, because parsing has no step budget.
const INLINE_TEXT_BYTES: usize = 64 * 1024;

/// The step budget of a statement on the event loop, in SQLite VM steps. It amounts to well under a millisecond.
pub(crate) const INLINE_STEPS: u64 = 20_000;

/// The SQL work of a request, including its progress. The same value is rerun until the request completes. The progress
/// is boxed because the value moves on every state change of the request.
#[derive(Debug)]
pub enum Work {
    /// PREPARE of a statement.
    Prepare {
        /// The SQL.
        sql: SqlText,
        /// Report the offset of any trailing SQL (schema 1) instead of rejecting it.
        tail: bool,
    },
    /// EXEC_SQL: a script whose statements run in order.
    ExecText(Box<Text>),
    /// EXEC of a prepared statement.
    Exec(Box<Call>),
    /// QUERY_SQL: a single statement.
    QueryText(Box<Text>),
    /// QUERY of a prepared statement.
    Query(Box<Call>),
    /// A list of statements.
    Batch(Box<Batch>),
}

impl Work {
    /// Returns the next statement, if it is prepared.
    fn next<'a>(&'a self, handle: &'a Handle) -> Option<&'a Prepared> {
        match self {
            Work::Prepare { .. } => None,
            Work::ExecText(text) | Work::QueryText(text) => text.current.as_deref(),
            Work::Batch(batch) => batch.text.current.as_deref(),
            Work::Exec(call) | Work::Query(call) => handle.statement(call.id),
        }
    }

    /// Returns whether the next statement is known to be too slow for the event loop.
    pub fn next_is_slow(&self, handle: &Handle) -> bool {
        self.next(handle).is_some_and(Prepared::is_slow)
    }

    /// Returns whether the next statement needs the write lock. Before it is prepared, this is a guess from its first
    /// keyword.
    pub fn next_writes(&self, handle: &Handle) -> bool {
        match (self.next(handle), self) {
            (None, Work::ExecText(text) | Work::QueryText(text)) => {
                !sql::is_query(text.sql.rest(text.offset))
            }
            (_, Work::Batch(batch)) if !batch.may_write() => false,
            (None, Work::Batch(batch)) => !sql::is_query(batch.text.sql.rest(batch.text.offset)),
            (next, _) => next.is_some_and(Prepared::needs_write_lock),
        }
    }

    /// Returns whether the next statement is believed to write nothing, not even to a TEMP table.
    pub fn next_only_reads(&self, handle: &Handle) -> bool {
        !self.next_writes(handle) && !self.next(handle).is_some_and(Prepared::writes)
    }

    /// Returns whether the remaining SQL would take too long to parse on the event loop.
    pub fn is_large(&self) -> bool {
        let left = match self {
            Work::Prepare { sql, .. } => sql.left(0),
            Work::ExecText(text) | Work::QueryText(text) if text.current.is_none() => {
                text.sql.left(text.offset)
            }
            Work::Batch(batch) => batch.unparsed_bytes(),
            _ => 0,
        };
        left > INLINE_TEXT_BYTES
    }

    /// Returns where to find the SQL of an EXEC or QUERY.
    pub fn source(&self) -> Option<Source> {
        match self {
            Work::Prepare { .. } => None,
            Work::ExecText(text) | Work::QueryText(text) => Some(Source::Text(text.sql.clone())),
            Work::Batch(batch) => Some(Source::Text(batch.text.sql.clone())),
            Work::Exec(call) | Work::Query(call) => Some(Source::Prepared(call.id)),
        }
    }

    /// Returns a hash of an EXEC or QUERY, which is the same if its client sends it again on another connection.
    pub(crate) fn hash(&self, database: &[u8], handle: &Handle) -> Option<u64> {
        let (sql, params) = match self {
            Work::ExecText(text) | Work::QueryText(text) => (text.sql.rest(0), &text.params),
            Work::Exec(call) | Work::Query(call) => (handle.sql(call.id)?, &call.params),
            Work::Prepare { .. } | Work::Batch(_) => return None,
        };
        let [types, values] = params.content();
        let parts = [database, sql, types, values].into_iter();
        Some(parts.fold(0, |seed, part| xxh3_64_with_seed(part, seed)))
    }

    /// Cancels the work, resetting a statement that is still streaming rows.
    pub fn cancel(self, handle: &mut Handle) {
        if let Work::Exec(call) | Work::Query(call) = self
            && let Some(prepared) = lookup(&mut handle.statements, call.id)
        {
            prepared.stmt.reset();
            prepared.stmt.clear_bindings();
        }
    }
}

/// Where to find a request's SQL.
#[derive(Debug)]
pub enum Source {
    /// In the request itself.
    Text(SqlText),
    /// In the prepared statement with this id.
    Prepared(u32),
}

/// Progress through the script of an EXEC_SQL or QUERY_SQL.
#[derive(Debug)]
pub struct Text {
    sql: SqlText,
    offset: usize,
    params: ParamsBuf,
    current: Option<Box<Prepared>>,
    /// The current statement's size in bytes, if it is the whole script and should be cached.
    kept: Option<usize>,
    rows: Rows,
}

impl Text {
    /// Returns a script that has not started.
    pub fn new(sql: SqlText, params: ParamsBuf) -> Box<Text> {
        Box::new(Text {
            sql,
            offset: 0,
            params,
            current: None,
            kept: None,
            rows: Rows::default(),
        })
    }

    /// Moves on to another script.
    fn restart(&mut self, sql: SqlText) {
        (self.sql, self.offset, self.rows) = (sql, 0, Rows::default());
        (self.current, self.kept) = (None, None);
    }
}

/// Progress of an EXEC or QUERY of a prepared statement.
#[derive(Debug)]
pub struct Call {
    id: u32,
    params: ParamsBuf,
    bound: bool,
    rows: Rows,
}

impl Call {
    /// Returns a call that has not started.
    pub fn new(id: u32, params: ParamsBuf) -> Box<Call> {
        Box::new(Call {
            id,
            params,
            bound: false,
            rows: Rows::default(),
        })
    }
}

#[derive(Debug, Default)]
struct Rows {
    /// The statement has more rows, and the next job continues it.
    streaming: bool,
    /// The statement is positioned on a row that has not been encoded yet.
    is_ahead: bool,
}

/// A unit of SQL execution: the work, the connection to run it on, and what the node allows it to do.
#[derive(Debug)]
pub struct Job {
    /// Serial number of the client's session.
    pub session: u64,
    /// The connection and its statements.
    pub handle: Box<Handle>,
    /// The work and its progress.
    pub work: Work,
    /// What the job may read and write.
    pub rights: Rights,
    /// What the session's earlier jobs have left.
    pub report: Report,
}

/// The versions a job may read, whether it may write, and its limits.
#[derive(Debug)]
pub struct Rights {
    /// The version for a lone query.
    pub read_pin: Version,
    /// The version for a write. [`Report::reads_head`] chooses between the two.
    pub head: Version,
    /// The session holds the write lock, at least until the job returns.
    pub has_write_lock: bool,
    /// The request has not written yet, so it may release the lock before a statement that does not need it.
    pub may_release_lock: bool,
    /// The session may not write at all, not even to TEMP tables.
    pub read_only: bool,
    /// A deferred transaction that may write keeps a transcript, so that it can be refreshed.
    pub may_refresh: bool,
    /// If set, commits fail with this code. Used during a leadership transfer and while the disk is full.
    pub refuse: Option<i32>,
    /// Start on the event loop unless the statement is known to be slow. If false, start on a worker.
    pub inline: bool,
    /// How NULL is encoded in boolean and date columns.
    pub typed_null: TypedNull,
    /// See [`Settings::follows_c_dqlite`](crate::config::Settings::follows_c_dqlite).
    pub follows_c_dqlite: bool,
    /// The size of its [`MemoryBudget`], in bytes.
    pub values_max: usize,
    /// For how long a batch may start further statements of its transaction. With zero, no clock is read.
    pub time_slice: Duration,
    /// Returns the thread's CPU time in microseconds. Without it, only its steps limit a refresh.
    pub cpu_clock: Option<fn() -> u64>,
}

/// How NULL is encoded in a column declared BOOLEAN, DATE, DATETIME or TIMESTAMP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TypedNull {
    /// As false or as an empty date, as C dqlite 1.18.6 does.
    Default,
    /// As NULL.
    Null,
    /// As NULL. In addition, even the C library sends a text that contains a NUL as a blob. Rust clients use this.
    Exact,
}

/// The outcome of a job.
#[derive(Debug)]
pub enum Outcome {
    /// The next statement may write: run the job again with the write lock.
    NeedWriteLock,
    /// The write lock was taken speculatively and the next statement does not need it: run the job again without it.
    ReleaseWriteLock,
    /// The next statement is known to be slow and has not started: run the job again on a worker.
    Elsewhere,
    /// One statement of the script has finished and more follow.
    Yield,
    /// EXEC or EXEC_SQL has finished. The values come from the connection.
    Executed {
        /// `sqlite3_last_insert_rowid`.
        last_insert_id: u64,
        /// `sqlite3_changes`.
        rows_affected: u64,
    },
    /// PREPARE is done.
    Prepared {
        /// The statement's id.
        id: u32,
        /// Highest parameter index.
        params: u64,
        /// The offset of the trailing SQL, if requested.
        tail: Option<u64>,
    },
    /// Complete ROWS messages.
    Rows {
        /// The messages.
        messages: Vec<u8>,
        /// These are the last rows, and the final message is marked accordingly.
        done: bool,
        /// What they count for, if a write has held many back.
        held: held_rows::HeldRows,
    },
    /// The request failed.
    Failed {
        /// Complete ROWS messages that come before the failure.
        messages: Vec<u8>,
        /// The extended result code.
        code: u64,
        /// The error message for the client.
        message: Vec<u8>,
    },
}

impl Outcome {
    /// Returns whether the next statement has not started and remains prepared and bound for the next job.
    pub(crate) fn is_postponed(&self) -> bool {
        matches!(
            self,
            Outcome::NeedWriteLock | Outcome::ReleaseWriteLock | Outcome::Elsewhere
        )
    }

    pub(crate) fn failed(code: u64, message: &str) -> Outcome {
        Outcome::Failed {
            messages: Vec::new(),
            code,
            message: message.as_bytes().to_vec(),
        }
    }

    fn sqlite(error: dq_vfs::Error) -> Outcome {
        Outcome::Failed {
            messages: Vec::new(),
            code: u64::from(error.code.unsigned_abs()),
            message: error.message,
        }
    }
}

/// What has become of a stale transaction that wanted to write. Unless it is `Done`, the write gets code 517.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refresh {
    /// It has moved to the head.
    Done,
    /// Its queries have other results there.
    Conflict,
    /// Its queries cannot be repeated safely or within the limits, or it has not got the write lock.
    Abandoned,
}

/// A completed job.
#[derive(Debug)]
pub struct Finished {
    /// Serial number of the client's session.
    pub session: u64,
    /// The connection and its statements, handed back to the session.
    pub handle: Box<Handle>,
    /// The work with its progress.
    pub work: Work,
    /// The outcome.
    pub outcome: Outcome,
    /// The transactions that the job committed locally, in order.
    pub write_sets: Vec<WriteSet>,
    /// What the job has done to the client's transaction.
    pub report: Report,
    /// Set if the job has met a stale transaction.
    pub refresh: Option<Refresh>,
    /// The permit that allowed the job to exceed the memory budget.
    pub permit: Option<Permit>,
}

impl Finished {
    /// Records that a single step of the statement blocked the event loop, so that it starts on a worker from now on.
    /// Does nothing if its step count already sends it to a worker, since that lasts only until a run is short again.
    pub fn mark_slow(&mut self) {
        let prepared = match &self.work {
            Work::Exec(call) | Work::Query(call) => lookup(&mut self.handle.statements, call.id),
            Work::ExecText(text) | Work::QueryText(text) => {
                let ran = sql::cache_key(text.sql.rest(0));
                let last = self.handle.cache.last();
                last.filter(|last| last.stmt.sql() == ran)
            }
            Work::Prepare { .. } | Work::Batch(_) => None,
        };
        if let Some(prepared) = prepared {
            prepared.is_heavy |= prepared.last != Some(RunLength::Long);
        }
    }
}

/// Runs a job on the calling thread.
pub fn run(job: Job) -> Finished {
    run_with(job, None)
}

/// Runs a job that is expected to be short. If a statement turns out to be slow or is about to wait for the disk, it
/// calls `on_slow` and continues when that returns.
pub fn run_with_notice(job: Job, on_slow: &Notice) -> Finished {
    run_with(job, Some(on_slow))
}

fn run_with(job: Job, on_slow: Option<&Notice>) -> Finished {
    let Job {
        session,
        mut handle,
        mut work,
        rights,
        report,
    } = job;
    let budget = MemoryBudget {
        bytes_max: rights.values_max,
        is_writer: rights.has_write_lock,
    };
    let mut run = Run {
        rights,
        on_slow,
        report,
        in_transaction: false,
        more_follow: false,
        batch_continues: false,
        is_continuing: false,
        write_sets: Vec::new(),
        transcript: std::mem::take(&mut handle.transcript),
        drops: handle.drops.take(),
        timed_since: None,
        wants_refresh: false,
        refresh: None,
    };
    let (mut outcome, permit) = budget.apply(|| {
        loop {
            let outcome = match &mut work {
                Work::Prepare { sql, tail } => run.prepare(&mut handle, sql, *tail),
                Work::ExecText(text) => run.exec_text(&mut handle, text),
                Work::Exec(call) => run.exec(&mut handle, call),
                Work::QueryText(text) => run.query_text(&mut handle, text),
                Work::Query(call) => run.query(&mut handle, call),
                Work::Batch(batch) => run.batch(&mut handle, batch),
            };
            if !std::mem::take(&mut run.wants_refresh) {
                break outcome;
            }
            run.refresh = Some(run.refresh(&mut handle));
        }
    });
    if let Work::Batch(_) = work {
        // Its results have a count and a row id, whatever the statements are.
        run.report.disclose(Disclosure::Progress);
    }
    if let Outcome::Failed { code, message, .. } = &mut outcome {
        run.report.disclose(Disclosure::Data);
        if *code == NOMEM && MemoryBudget::was_exceeded() {
            *message = b"out of memory: the values in running statements have reached --client-memory-mib; try again later".to_vec();
        }
        if run.in_transaction {
            match after_error(*code, !handle.db.autocommit()) {
                Rollback::None => {}
                Rollback::Done => _ = handle.db.abort_transaction(),
                Rollback::Due => handle.db.revoke_transaction(None),
            }
        }
    }
    handle.db.set_budget(None);
    run.stop_timing();
    if run.transcript.record().is_some() && !handle.autocommit() {
        handle.transcript = run.transcript;
    }
    handle.drops = run.drops.filter(|_| !handle.autocommit());
    let mut write_sets = run.write_sets;
    write_sets.append(&mut handle.db.take_captures());
    run.report.pin(handle.db.pinned().unwrap_or(0));
    Finished {
        session,
        handle,
        work,
        outcome,
        write_sets,
        report: run.report,
        refresh: run.refresh,
        permit,
    }
}
