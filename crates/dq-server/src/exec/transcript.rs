//! What a transaction has read before its first write, so that it can be [refreshed](super::run::refresh).
//!
//! A transcript starts with a deferred `BEGIN` or a `SAVEPOINT`. It holds the statements that shape the transaction, each query
//! with its parameters, and one hash of everything that the queries have yielded. It is taken where statements are stepped, so it is
//! the same for every kind of request, and covers at least what the client was told: also of a query that has failed or was left
//! unfinished.
//!
//! It is discarded as soon as the transaction runs anything else, or exceeds a limit. That only costs the refresh.

use std::fmt;

use dq_vfs::{ColumnRef, MemoryBudget, Step, Stmt};
use dq_wire::{Value, ValueRef};
use xxhash_rust::xxh3::Xxh3;

use super::handle::Prepared;
use crate::sql;

/// The maximum number of statements.
const STATEMENTS_MAX: usize = 1000;

/// The maximum memory for their SQL and parameters, in bytes.
const MEMORY_MAX: usize = 512 << 10;

/// The maximum size of their results, in bytes. Longer reads are spared the hashing.
const RESULTS_MAX: usize = 4 << 20;

/// The maximum CPU time of the queries, in microseconds. A refresh takes about as long again, under the write lock.
const CPU_MICROS_MAX: u64 = 50_000;

/// The transcript of a connection's open transaction, if it has one.
#[derive(Debug, Default)]
pub(super) struct Transcript(Option<Box<Record>>);

/// The content of a transcript.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// `BEGIN` and the savepoint statements that have succeeded. Nothing is written yet, so no query depends on them.
    pub(super) controls: Vec<Box<[u8]>>,
    pub(super) queries: Vec<Query>,
    pub(super) results: Results,
    /// The client knows of a statement that is not listed whether it can be prepared.
    pub(super) depends_on_schema: bool,
    pub(super) cpu_micros: u64,
    /// The parameters of the statement that is about to start.
    bound: Vec<Value>,
    memory: usize,
}

/// A query that a transaction has run.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) sql: Box<[u8]>,
    pub(super) parameters: Vec<Value>,
    /// How often it was stepped.
    pub(super) steps: u32,
}

/// The hash of a sequence of steps.
#[derive(Default)]
pub(super) struct Results {
    hash: Xxh3,
    size: usize,
}

impl Transcript {
    /// Returns the content, unless there is no transcript.
    pub(super) fn record(&self) -> Option<&Record> {
        self.0.as_deref()
    }

    /// Ends the transcript, and returns its content.
    pub(super) fn take(&mut self) -> Option<Box<Record>> {
        self.0.take()
    }

    /// Returns its size in bytes.
    pub(super) fn memory(&self) -> usize {
        self.record().map_or(0, |record| record.memory)
    }

    /// Starts a transcript if this statement, which runs outside a transaction, begins a deferred one that may be refreshed.
    pub(super) fn restart(&mut self, prepared: &Prepared, may_refresh: bool) {
        self.0 = (may_refresh && is_control(prepared)).then(Box::default);
    }

    /// Records that the client learns whether this SQL can be prepared, without the statement being run.
    pub(super) fn add_preparation(&mut self, sql: &[u8]) {
        self.update(|record| {
            record.depends_on_schema = true;
            // Preparing a PRAGMA may execute it.
            !sql::is_pragma(sql)
        });
    }

    /// Returns a function that takes the parameters of the next statement, in order.
    pub(super) fn parameters_of(&mut self, stmt: &Stmt) -> impl FnMut(ValueRef<'_>) + use<'_> {
        if let Some(record) = &mut self.0 {
            record.bound.clear();
        }
        let is_query = stmt.readonly();
        move |value| {
            if is_query {
                self.update(|record| record.add_parameter(value));
            }
        }
    }

    /// Records that a statement starts.
    pub(super) fn add_statement(&mut self, prepared: &Prepared) {
        self.update(|record| {
            let sql = prepared.stmt.sql();
            let has_room = record.controls.len() + record.queries.len() < STATEMENTS_MAX
                && record.reserve(size_of::<Query>() + sql.len());
            if !has_room || is_control(prepared) {
                return has_room;
            }
            record.queries.push(Query {
                sql: sql.into(),
                parameters: std::mem::take(&mut record.bound),
                steps: 0,
            });
            is_repeatable(prepared)
        });
    }

    /// Records a step of the statement that has started last.
    pub(super) fn add_step(&mut self, prepared: &Prepared, stepped: &Result<Step, dq_vfs::Error>) {
        self.update(|record| {
            if is_control(prepared) {
                let sql = stepped.is_ok().then(|| prepared.stmt.sql().into());
                record.controls.extend(sql);
                return true;
            }
            let Some(query) = record.queries.last_mut() else {
                return false;
            };
            query.steps += 1;
            // The step may have prepared the statement again, for another schema.
            !prepared.stmt.actions().calls_extension
                && (record.results).add(&prepared.stmt, query.steps == 1, stepped)
        });
    }

    /// Records CPU time that the queries have taken.
    pub(super) fn add_time(&mut self, micros: u64) {
        self.update(|record| {
            record.cpu_micros += micros;
            record.cpu_micros <= CPU_MICROS_MAX
        });
    }

    /// Changes the content, if there is any. Discards it if `change` returns false.
    fn update(&mut self, change: impl FnOnce(&mut Record) -> bool) {
        self.0.take_if(|record| !change(record));
    }
}

impl Record {
    fn reserve(&mut self, bytes: usize) -> bool {
        self.memory = self.memory.saturating_add(bytes);
        self.memory <= MEMORY_MAX
    }

    fn add_parameter(&mut self, value: ValueRef<'_>) -> bool {
        let size = match value {
            ValueRef::Text(bytes) | ValueRef::Iso8601(bytes) | ValueRef::Blob(bytes) => bytes.len(),
            _ => 0,
        };
        let has_room = self.reserve(size_of::<Value>() + size);
        self.bound.extend(has_room.then(|| value.to_value()));
        has_room
    }
}

impl Results {
    /// Adds what a step has yielded, and with the first one the statement's columns. Returns false if that is impossible, or
    /// the results have become too large.
    pub(super) fn add(
        &mut self,
        stmt: &Stmt,
        is_first: bool,
        stepped: &Result<Step, dq_vfs::Error>,
    ) -> bool {
        for at in (0..stmt.column_count()).take_while(|_| is_first) {
            self.put(b'c', stmt.column_name(at));
            self.put(b'd', stmt.column_decltype(at).unwrap_or_default());
            self.put(b'o', stmt.column_table(at).unwrap_or_default());
        }
        match stepped {
            // Reading a `zeroblob` would expand it.
            Ok(Step::Row) if stmt.row_size() > RESULTS_MAX => return false,
            Ok(Step::Row) => stmt.row().for_each(|value| match value {
                ColumnRef::Null => self.put(b'n', b""),
                ColumnRef::Integer(number) => self.put(b'i', &number.to_le_bytes()),
                ColumnRef::Float(number) => self.put(b'f', &number.to_le_bytes()),
                ColumnRef::Text(text) => self.put(b't', text),
                ColumnRef::Blob(blob) => self.put(b'x', blob),
            }),
            Ok(Step::Done) => self.put(b'.', b""),
            Err(error) => {
                self.put(b'e', &error.code.to_le_bytes());
                self.put(b'm', &error.message);
            }
        }
        // A value that SQLite had no memory for reads as empty.
        self.size <= RESULTS_MAX && !MemoryBudget::was_exceeded()
    }

    fn put(&mut self, kind: u8, bytes: &[u8]) {
        let mut head = [kind; 5];
        // SQLite's values are smaller than 2 GiB.
        head[1..].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
        self.hash.update(&head);
        self.hash.update(bytes);
        self.size += head.len() + bytes.len();
    }

    pub(super) fn is_same_as(&self, other: &Results) -> bool {
        self.hash.digest128() == other.hash.digest128()
    }
}

impl fmt::Debug for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Results({} bytes)", self.size)
    }
}

/// Returns whether a statement only begins, ends or nests a transaction, and takes no lock.
pub(super) fn is_control(prepared: &Prepared) -> bool {
    let actions = prepared.stmt.actions();
    // EXPLAIN has columns, and executes nothing.
    (actions.controls_transaction || actions.controls_savepoint)
        && !prepared.has_columns
        && !prepared.writes()
}

/// Returns whether a statement is a query that certainly has no effect, however often it runs.
pub(super) fn is_repeatable(prepared: &Prepared) -> bool {
    prepared.has_columns
        && !prepared.writes()
        && !prepared.stmt.actions().calls_extension
        && !sql::is_pragma(prepared.stmt.sql())
}
