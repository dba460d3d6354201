//! Executes statements: one [`Job`] in, one [`Outcome`] out.
//!
//! A job owns everything that it touches, the client's SQLite connection and statements included, so it runs on
//! whatever thread is cheapest and needs no lock:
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
//! - The node chooses the versions to pin before the job runs; execution is a function of those,
//!   the handle, the SQL and the parameters.
//! - A job never publishes. Its commits come back as write sets; the node decides.
//! - A statement that may write steps only with the write lock. Without it the job returns
//!   [`Outcome::NeedWriteLock`] with nothing done, and runs again when the lock is free.
//! - A statement runs once. If it takes long on the event loop, or has to wait for a disk, it keeps its thread and the event
//!   loop moves to another one: see [`run_with_notice`]. Aborting it instead would leave traces, since SQLite swallows the
//!   error in places, and functions may have side effects. Only a statement that was slow before starts on a worker.
//! - At most one statement per job commits: after it the job returns [`Outcome::Yield`], so that the
//!   node can make a version of it before the next one runs on top.
//!
//! Left out: queueing, timeouts, replication, and when an answer may leave.

use dq_vfs::{MemoryBudget, Notice, Permit, Version, WriteSet};
use dq_wire::ParamsBuf;

use crate::sql::{self, SqlText};
pub(crate) use handle::Handle;
use handle::{Length, Prepared, lookup};
use run::Run;
pub(crate) use run::batch::Batch;
pub(crate) use values::{Classes, bindable};

mod handle;
mod recent;
mod run;
mod values;

/// Rows are sent in messages that end once they have reached this many bytes, as C dqlite does
/// (the operating system's page size there).
const ROWS_MESSAGE_BYTES: usize = 4096;

/// Size of the ROWS messages that one job makes before it returns them, so that a slow reader holds little memory.
const ROWS_JOB_BYTES: usize = 64 * 1024;

/// Size of a query's messages from which it makes its next step before they leave: SQLite keeps the last row until then.
const HUGE_ROWS_BYTES: usize = 4 << 20;

/// Rows of a statement that also writes are kept back up to this size, so that nothing is sent
/// before the change is committed.
const RETURNING_BYTES: usize = 1024 * 1024;

/// SQLITE_NOMEM.
const NO_MEMORY: u64 = 7;

/// SQLITE_IOERR_SHMLOCK: the database was replaced while a transaction used only TEMP tables, and so the old schema.
const DATABASE_REPLACED: u64 = 5130;

/// Statements of a text that one job runs, at most: each has a budget of its own.
const STATEMENTS_PER_JOB: u32 = 16;

/// Longest row that is sent, in bytes of its values. Single values are bounded by SQLite, but a row
/// may have thousands of them.
const ROW_BYTES_MAX: usize = 1 << 31;

/// SQL texts above this size are parsed by a worker: parsing has no step budget.
const INLINE_TEXT_BYTES: usize = 64 * 1024;

/// SQLite virtual machine steps that a statement may take on the event loop: well under a
/// millisecond.
pub(crate) const INLINE_STEPS: u64 = 20_000;

/// The SQL work of a request. It carries the progress made so far, so that the same value is run again until the
/// request is done. The progress is boxed, since the work moves at each change of the request's state.
#[derive(Debug)]
pub enum Work {
    /// PREPARE of a statement.
    Prepare {
        /// The text.
        sql: SqlText,
        /// Report the offset of text after the statement (schema 1) instead of refusing it.
        tail: bool,
    },
    /// EXEC_SQL: statements are run one after the other.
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
            Work::ExecText(text) | Work::QueryText(text) => text.current.as_ref(),
            Work::Batch(batch) => batch.text.current.as_ref(),
            Work::Exec(call) | Work::Query(call) => handle.statement(call.id),
        }
    }

    /// Returns whether the next statement is known to be too long for the event loop.
    pub fn next_is_slow(&self, handle: &Handle) -> bool {
        self.next(handle).is_some_and(Prepared::is_slow)
    }

    /// Returns whether the next statement needs the write lock. Until it is prepared, this is a guess from its first word.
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

    /// Returns whether the next statement writes nothing, not even to a TEMP table, as far as is known.
    pub fn next_only_reads(&self, handle: &Handle) -> bool {
        !self.next_writes(handle) && !self.next(handle).is_some_and(Prepared::writes)
    }

    /// Returns whether the text that is left would take too long to parse on the event loop.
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

    /// Returns the place of the SQL text of an EXEC or QUERY.
    pub fn source(&self) -> Option<Source> {
        match self {
            Work::Prepare { .. } => None,
            Work::ExecText(text) | Work::QueryText(text) => Some(Source::Text(text.sql.clone())),
            Work::Batch(batch) => Some(Source::Text(batch.text.sql.clone())),
            Work::Exec(call) | Work::Query(call) => Some(Source::Prepared(call.id)),
        }
    }

    /// Cancels the work: a statement in mid-stream is reset.
    pub fn cancel(self, handle: &mut Handle) {
        if let Work::Exec(call) | Work::Query(call) = self
            && let Some(prepared) = lookup(&mut handle.statements, call.id)
        {
            prepared.stmt.reset();
            prepared.stmt.clear_bindings();
        }
    }
}

/// The place of a request's SQL text.
#[derive(Debug)]
pub enum Source {
    /// The request.
    Text(SqlText),
    /// The prepared statement with this id.
    Prepared(u32),
}

/// Progress through the text of an EXEC_SQL or QUERY_SQL.
#[derive(Debug)]
pub struct Text {
    sql: SqlText,
    offset: usize,
    params: ParamsBuf,
    current: Option<Prepared>,
    /// Size of the current statement in bytes, if it is the whole text and is to be kept.
    kept: Option<usize>,
    rows: Rows,
}

impl Text {
    /// Returns a text of which nothing has run.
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
    /// Returns a call that has not begun.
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
    /// The statement is in mid-stream: the next job continues it.
    streaming: bool,
    /// It stands at a row that is in no message yet.
    is_ahead: bool,
}

/// A job: the work, the connection that it runs on, and the versions and rights that the node grants it.
#[derive(Debug)]
pub struct Job {
    /// Serial number of the client's session.
    pub session: u64,
    /// The connection and its statements.
    pub handle: Box<Handle>,
    /// The work, with the progress made.
    pub work: Work,
    /// The versions and rights.
    pub rights: Rights,
}

/// The versions that a job may read, its right to write, and its bounds.
#[derive(Debug)]
pub struct Rights {
    /// The version that a read outside an explicit transaction pins.
    pub read_pin: Version,
    /// The version that a write, or the first read of an explicit transaction, pins.
    pub head: Version,
    /// The session holds the write lock, at least until the job is back.
    pub has_write_lock: bool,
    /// The request has written nothing so far, so it may give the lock up before a statement that does not need it.
    pub may_release_lock: bool,
    /// The session may not write at all, not even to TEMP tables.
    pub read_only: bool,
    /// Code with which commits are refused, during a transfer of leadership or while the disk is full.
    pub refuse: Option<i32>,
    /// Start on the event loop, unless the statement is known to be slow; otherwise on a worker.
    pub inline: bool,
    /// The form in which NULL is sent from a column whose declared type gives its values types of their own.
    pub typed_null: TypedNull,
    /// The size of its [`MemoryBudget`], in bytes.
    pub values_max: usize,
}

/// The form in which NULL is sent from a column declared BOOLEAN, DATE, DATETIME or TIMESTAMP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TypedNull {
    /// As false or as an empty date, as C dqlite 1.18.6 does.
    Default,
    /// As NULL.
    Null,
    /// As NULL, and a text that contains a NUL as a blob of all its bytes: the protocol would end it there. This is what
    /// clients in Rust want.
    Exact,
}

/// The outcome of a job.
#[derive(Debug)]
pub enum Outcome {
    /// The next statement may write: run the job again with the write lock.
    NeedWriteLock,
    /// The next statement does not need the write lock, which was taken on a guess: run the job again without it.
    ReleaseWriteLock,
    /// The next statement is known to be slow, and has not started: run the job again on a worker.
    Elsewhere,
    /// A statement of the text is done and more follow.
    Yield,
    /// EXEC or EXEC_SQL is done; the values are the connection's.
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
        /// Offset of the text after the statement, if requested.
        tail: Option<u64>,
    },
    /// Complete ROWS messages.
    Rows {
        /// The messages.
        messages: Vec<u8>,
        /// No rows follow, and the last message says so.
        done: bool,
    },
    /// The request failed.
    Failed {
        /// Complete ROWS messages that come before the failure.
        messages: Vec<u8>,
        /// Result code, extended.
        code: u64,
        /// Text for the client.
        message: Vec<u8>,
    },
}

impl Outcome {
    /// Returns whether the next statement has not started, and stays prepared and bound for the next job.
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

/// A job that has run.
#[derive(Debug)]
pub struct Finished {
    /// Serial number of the client's session.
    pub session: u64,
    /// The connection and its statements, back.
    pub handle: Box<Handle>,
    /// The work with its progress.
    pub work: Work,
    /// The outcome.
    pub outcome: Outcome,
    /// The transactions that the job committed locally, in order.
    pub write_sets: Vec<WriteSet>,
    /// Highest version number that the job pinned; 0 if it pinned none.
    pub pinned: u64,
    /// The permit that it took to exceed the memory budget.
    pub permit: Option<Permit>,
}

impl Finished {
    /// Makes the statement start on a worker from now on, since a single step of it has blocked the event loop; unless the
    /// number of its steps sends it there anyway, until it is short again.
    pub fn mark_slow(&mut self) {
        let prepared = match &self.work {
            Work::Exec(call) | Work::Query(call) => lookup(&mut self.handle.statements, call.id),
            Work::ExecText(text) | Work::QueryText(text) => {
                let ran = sql::until_nul(text.sql.rest(0));
                let last = self.handle.recent.last();
                last.filter(|last| last.stmt.sql() == ran)
            }
            Work::Prepare { .. } | Work::Batch(_) => None,
        };
        if let Some(prepared) = prepared {
            prepared.is_heavy |= prepared.last != Some(Length::Long);
        }
    }
}

/// Runs a job on the calling thread.
pub fn run(job: Job) -> Finished {
    run_with(job, None)
}

/// Runs a job that is expected to be short. `on_slow` is called from within a statement that turns out to be long, or is about
/// to wait for a disk. The statement continues when it returns.
pub fn run_with_notice(job: Job, on_slow: &Notice) -> Finished {
    run_with(job, Some(on_slow))
}

fn run_with(job: Job, on_slow: Option<&Notice>) -> Finished {
    let Job {
        session,
        mut handle,
        mut work,
        rights,
    } = job;
    let budget = MemoryBudget {
        bytes_max: rights.values_max,
        is_writer: rights.has_write_lock,
    };
    let mut run = Run {
        rights,
        on_slow,
        pinned: 0,
        in_transaction: false,
        more_follow: false,
        write_sets: Vec::new(),
    };
    let (mut outcome, permit) = budget.apply(|| match &mut work {
        Work::Prepare { sql, tail } => run.prepare(&mut handle, sql, *tail),
        Work::ExecText(text) => run.exec_text(&mut handle, text),
        Work::Exec(call) => run.exec(&mut handle, call),
        Work::QueryText(text) => run.query_text(&mut handle, text),
        Work::Query(call) => run.query(&mut handle, call),
        Work::Batch(batch) => run.batch(&mut handle, batch),
    });
    if let Outcome::Failed { code, message, .. } = &mut outcome {
        let is_over_budget = *code == NO_MEMORY && MemoryBudget::was_exceeded();
        if is_over_budget {
            *message = b"out of memory: the values of running statements fill --client-memory-mib; try again later".to_vec();
        }
        // Other clients have caused these errors, so the client may not expect SQLite to have ended its transaction.
        if (is_over_budget || *code == DATABASE_REPLACED)
            && run.in_transaction
            && handle.db.autocommit()
        {
            handle.db.abort_transaction();
            message.extend(b"; the transaction was rolled back");
        }
    }
    handle.db.set_budget(None);
    let mut write_sets = run.write_sets;
    write_sets.append(&mut handle.db.take_captures());
    let pinned = handle.db.pinned().unwrap_or(0).max(run.pinned);
    Finished {
        session,
        handle,
        work,
        outcome,
        write_sets,
        pinned,
        permit,
    }
}
