//! A reader's SQLite connection with its statement cache. One read uses it at a time.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use dq_client::internals::local::{self, LocalRow};
use dq_client::{Bindings, Error, ErrorKind, Result};
use dq_vfs::{Access, Db, InterruptHandle, PageNo, Refused, Step, Stmt, Version, Write};
use dq_wire::ValueRef;
use dq_wire::codes::wire::{ERROR, READONLY};

use super::guarded::GuardedRead;
use super::invalidation::PAGES_MAX;
use super::mail::ReaderMail;
use super::point_read::is_point_read;
use super::shared::{Database, ReaderPin, Shared};
use super::{Outcome, Take, warm_up};
use crate::error::{INTERRUPTED, SNAPSHOT_TOO_OLD};
use crate::exec::{Classes, TypedNull, bindable};
use crate::in_flight::Head;
use crate::sql;
use crate::statement_lru::{Cached, StatementLru};

/// The capacity of a connection's statement cache, in bytes: about a thousand simple statements.
const STATEMENTS_BYTES: usize = 4 << 20;

/// The same while the node's readers exceed their memory limit. A cache that is this full also takes a statement only at
/// its second use, since SQL with inline values may never recur.
const STATEMENTS_BYTES_MIN: usize = 128 << 10;

/// What a cached statement keeps of the buffer for its rows, in bytes.
const ROW_BYTES: usize = 1024;

/// A connection frees its page cache when that may have grown by this many bytes.
const PAGE_CACHE_BYTES: usize = 1 << 20;

/// The error message for trailing SQL after the first statement.
const TAIL: &str = "nonempty statement tail";

/// A read faster than this may run on a task's thread. Tokio recommends 10 to 100 µs between yield points.
const SHORT: Duration = Duration::from_micros(100);

/// How long a read may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "tokio"), allow(dead_code))]
pub(super) enum Pace {
    /// No limit.
    Free,
    /// No limit, but the run is timed to decide whether the statement can be [`Pace::Short`] next time.
    Timed,
    /// On a task's thread, only point reads that were fast last time are started. Any other read fails as [`too_long`].
    Short,
}

/// One connection. The field order makes its statements drop first.
pub(super) struct Connection {
    statements: StatementLru<Box<Prepared>>,
    db: Db,
    reader_pin: Arc<ReaderPin>,
    shared: Arc<Shared>,
    /// Its contribution to the readers' memory total, in bytes.
    counted: usize,
    /// Its memory without statements and page cache, which is mostly the schema.
    base_memory: usize,
    /// How many sweeps have found it idle since its last read.
    pub(super) idle_sweeps: u32,
    /// A statement may have changed the connection's state in a way that the next read would notice.
    is_dirty: bool,
    /// The [schema](Version::schema_id) of the version that was read last.
    schema: (u64, u32),
}

/// A query's read set.
#[derive(Debug)]
pub(super) struct ReadSet {
    pub(super) version: Version,
    /// Sorted, or `None` if there are more than [`PAGES_MAX`].
    pub(super) pages: Option<Vec<PageNo>>,
}

struct Prepared {
    sql: Box<str>,
    stmt: Stmt,
    /// The highest parameter index.
    params: usize,
    classes: Classes,
    row: LocalRow,
    /// The statement is a point read, and its last timed run took less than [`SHORT`].
    is_short: bool,
    /// `None` until a run was fast enough for it to matter.
    is_point_read: Option<bool>,
}

impl Cached for Box<Prepared> {
    fn sql(&self) -> &[u8] {
        self.sql.as_bytes()
    }
}

impl Connection {
    /// Opens a connection to a database.
    pub(super) fn open(shared: &Arc<Shared>, database: &Database) -> Result<Connection> {
        let version = database.newest();
        let schema = version.schema_id();
        let db = Db::open(&shared.vfs, &database.name, version).map_err(of_sqlite)?;
        let reader_pin = Arc::new(ReaderPin::new(database.name.clone(), db.interrupt_handle()));
        shared
            .mailbox
            .send(ReaderMail::ReaderPin(reader_pin.clone()));
        let mut connection = Connection {
            statements: StatementLru::default(),
            db,
            reader_pin,
            shared: shared.clone(),
            counted: 0,
            base_memory: 0,
            idle_sweeps: 0,
            is_dirty: false,
            schema,
        };
        for pragma in &shared.pragmas {
            connection.begin(database);
            let configured = connection.configure(pragma);
            connection.end();
            match configured {
                // It may name something that only the pool's connections have, such as an attached database. If it is
                // simply wrong, the pool reports that.
                Err(error) if u64::try_from(error.code) == Ok(ERROR) => {
                    log::warn!("a reader skips `{pragma}` of Config::setup: {error}");
                }
                Err(error) => {
                    let cause = String::from_utf8_lossy(&error.message);
                    let message = format!("`{pragma}` of Config::setup: {cause}");
                    let code = u64::from(error.code.unsigned_abs());
                    return Err(Error::failure(code, message.as_bytes()));
                }
                Ok(()) => {}
            }
        }
        Ok(connection)
    }

    /// Runs a PRAGMA, unless it writes. The effect of such a PRAGMA is in the database, and arrives by replication.
    fn configure(&mut self, pragma: &str) -> Result<(), dq_vfs::Error> {
        let prepared = self.db.prepare(pragma.as_bytes())?;
        let Some(mut stmt) = prepared.stmt.filter(Stmt::readonly) else {
            return Ok(());
        };
        let stepped = stmt.step();
        // `PRAGMA optimize` only decides while it runs.
        if self.db.wanted_write() {
            return Ok(());
        }
        stepped.map(drop)
    }

    /// Runs a statement on the newest version.
    pub(super) fn read(
        &mut self,
        database: &Database,
        sql: &str,
        params: &Bindings<'_>,
        pace: Pace,
        take: Take<'_>,
    ) -> Outcome {
        self.begin(database);
        self.finish(sql, params, pace, take)
    }

    /// Runs a statement on the version of a snapshot.
    pub(super) fn read_version(
        &mut self,
        pin: Version,
        sql: &str,
        params: &Bindings<'_>,
        pace: Pace,
        take: Take<'_>,
    ) -> Outcome {
        self.reader_pin.begin_at(pin.clone());
        self.see_schema(&pin);
        let write = Write::None;
        self.db.grant(Access { pin, write });
        self.finish(sql, params, pace, take)
    }

    /// Runs a statement on a head, whose pages may each wait for this long.
    pub(super) fn read_head(
        &mut self,
        (head, timeout): (&Head, Option<Duration>),
        sql: &str,
        params: &Bindings<'_>,
        pace: Pace,
        take: Take<'_>,
    ) -> Outcome {
        let mut read = GuardedRead::new(&self.shared, head, timeout);
        let failure = Arc::new(OnceLock::new());
        let report = failure.clone();
        let guard = move |number| match report.get() {
            Some(_) => Err(Refused),
            None => read.page(number).map_err(|error| {
                report.get_or_init(|| error);
                Refused
            }),
        };
        self.reader_pin.begin_at(head.version().clone());
        self.see_schema(head.version());
        self.db
            .grant_guarded(head.version().clone(), Box::new(guard));
        // SQLite ignores a failed read in places, and goes on without the page.
        let outcome = self.finish(sql, params, pace, &mut |row| match failure.get() {
            Some(_) => Err(too_long()),
            None => take(row),
        });
        match Arc::into_inner(failure).and_then(OnceLock::into_inner) {
            Some(error) => {
                // A point read has no state that the failure could have left incomplete.
                self.is_dirty |= pace != Pace::Short;
                Err(error)
            }
            None => outcome,
        }
    }

    /// Like [`Connection::read`], and also returns the read set.
    pub(super) fn read_with_read_set(
        &mut self,
        database: &Database,
        sql: &str,
        params: &Bindings<'_>,
        pace: Pace,
        take: Take<'_>,
    ) -> (Outcome, ReadSet) {
        let version = self.pin(database);
        self.db.grant_noted(version.clone(), PAGES_MAX);
        let outcome = self.finish(sql, params, pace, take);
        let pages = self.db.take_noted();
        (outcome, ReadSet { version, pages })
    }

    fn finish(&mut self, sql: &str, params: &Bindings<'_>, pace: Pace, take: Take<'_>) -> Outcome {
        let began = self.shared.slow_log.as_ref().map(|_| Instant::now());
        let outcome = self.run(sql, params, pace, take);
        let has_run = pace != Pace::Short || !outcome.as_ref().is_err_and(is_too_long);
        if let (Some(log), Some(began), true) = (&self.shared.slow_log, began, has_run) {
            log.record(self.reader_pin.database(), sql, began.elapsed());
        }
        let in_transaction = self.is_dirty && !self.db.autocommit();
        if in_transaction {
            self.db.rollback();
        }
        self.end();
        match outcome {
            Err(_) if self.reader_pin.is_outdated() => Err(too_old()),
            Ok(_) if in_transaction => Err(Error::failure(
                ERROR,
                b"a reader has no transactions: for several queries on one version of the database, take a `snapshot`",
            )),
            outcome => outcome,
        }
    }

    /// Returns whether a statement can be forwarded to the leader, meaning that it is read-only and leaves no state on
    /// the connection.
    ///
    /// # Errors
    /// It writes, or cannot be prepared.
    pub(super) fn is_query(&mut self, database: &Database, sql: &str) -> Result<bool> {
        if !sql::leaves_no_trace(sql.as_bytes()) {
            return Ok(false);
        }
        self.begin(database);
        let prepared = self.prepare(sql).map(drop);
        self.end();
        match prepared {
            // The leader may have tables that have not been replicated here yet.
            Err(error) if error.message().starts_with("no such") && sql::is_one_select(sql) => {
                Ok(true)
            }
            prepared => prepared.map(|()| true),
        }
    }

    /// Rejects a statement that could never return rows, however the database changes.
    pub(super) fn check_watchable(&mut self, database: &Database, sql: &str) -> Result<()> {
        self.begin(database);
        let prepared = self.prepare(sql).map(|one| one.stmt.column_count());
        self.end();
        let text = sql.as_bytes();
        let is_query = sql::leaves_no_trace(text) || sql::is_query(text);
        match prepared {
            Ok(0) => Err(Error::failure(ERROR, b"only a query can be watched")),
            Err(error) if !is_query || is_permanent(&error) => Err(error),
            _ => Ok(()),
        }
    }

    fn begin(&mut self, database: &Database) {
        let (pin, write) = (self.pin(database), Write::None);
        self.db.grant(Access { pin, write });
    }

    /// Pins the newest version for a read.
    fn pin(&mut self, database: &Database) -> Version {
        let version = self.reader_pin.begin(database);
        self.see_schema(&version);
        version
    }

    /// Clears the statement cache if the schema has changed, since its timings no longer apply.
    fn see_schema(&mut self, version: &Version) {
        let schema = version.schema_id();
        if std::mem::replace(&mut self.schema, schema) != schema {
            self.statements = StatementLru::default();
        }
    }

    fn end(&mut self) {
        self.db.release();
        self.reader_pin.end(&self.shared);
    }

    fn run(&mut self, sql: &str, params: &Bindings<'_>, pace: Pace, take: Take<'_>) -> Outcome {
        let cached = self.statements.take(sql.as_bytes());
        let is_repeated = cached.is_some();
        let (mut prepared, bytes) = match cached {
            Some(cached) => cached,
            None if pace == Pace::Short => return Err(too_long()),
            None => {
                // The first statement since the connection was opened, or the schema changed, loads the schema.
                let prepared = Box::new(match self.statements.bytes() {
                    0 => warm_up(&self.reader_pin.database().clone(), || self.prepare(sql))?,
                    _ => self.prepare(sql)?,
                });
                if self.is_dirty {
                    local::check_settings(sql)?;
                }
                let bytes = prepared.stmt.memory() + sql.len() + ROW_BYTES;
                (prepared, bytes)
            }
        };
        let outcome = match pace {
            Pace::Short if !prepared.is_short => Err(too_long()),
            // Recognising a point read means preparing it again, which is wasted on SQL that never recurs.
            _ if !is_repeated => self.execute(&mut prepared, params, Pace::Free, take),
            _ => self.execute(&mut prepared, params, pace, take),
        };
        let bytes_max = if self.shared.has_spare_memory() {
            STATEMENTS_BYTES
        } else {
            STATEMENTS_BYTES_MIN
        };
        let is_wanted = is_repeated
            || self.statements.bytes() + bytes <= STATEMENTS_BYTES_MIN
            || self.statements.was_seen(sql.as_bytes());
        if is_wanted && !self.is_dirty {
            self.statements.put(prepared, bytes, bytes_max);
        }
        outcome
    }

    fn execute(
        &mut self,
        prepared: &mut Prepared,
        params: &Bindings<'_>,
        pace: Pace,
        take: Take<'_>,
    ) -> Outcome {
        let began = (pace != Pace::Free).then(Instant::now);
        let outcome = local::bind(&prepared.sql, prepared.params, params)
            .and_then(|values| bind(&mut prepared.stmt, &values))
            .and_then(|()| rows(prepared, take))
            .map_err(|error| {
                if self.db.wanted_write() {
                    read_only()
                } else {
                    error
                }
            });
        prepared.stmt.reset();
        prepared.stmt.clear_bindings();
        prepared.row.shrink_to(ROW_BYTES);
        if let Some(began) = began {
            // An extension's functions may block.
            prepared.is_short = outcome.is_ok()
                && began.elapsed() < SHORT
                && !self.is_dirty
                && !self.db.is_extended()
                && *(prepared.is_point_read)
                    .get_or_insert_with(|| is_point_read(&mut self.db, &prepared.sql));
        }
        outcome
    }

    fn prepare(&mut self, sql: &str) -> Result<Prepared> {
        let text = sql.as_bytes();
        if text.contains(&0) {
            return Err(Error::new(ErrorKind::Type, "text contains a NUL"));
        }
        if reads_data_version(sql) {
            let message = "data_version needs one connection, and a reader has several: use Reader::changes or Reader::watch";
            return Err(Error::failure(ERROR, message.as_bytes()));
        }
        // Set this even if the SQL is rejected, because SQLite executes some PRAGMAs while preparing them.
        self.is_dirty |= !sql::leaves_no_trace(text);
        let prepared = self.db.prepare(text).map_err(of_sqlite)?;
        let Some(stmt) = prepared.stmt else {
            return Err(Error::failure(0, b"empty statement"));
        };
        if !sql::is_blank(&text[prepared.tail..]) {
            return Err(Error::failure(ERROR, TAIL.as_bytes()));
        }
        if !stmt.readonly() {
            return Err(read_only());
        }
        Ok(Prepared {
            sql: sql.into(),
            params: stmt.param_count(),
            stmt,
            classes: Classes::default(),
            row: LocalRow::default(),
            is_short: false,
            is_point_read: None,
        })
    }

    /// Returns a handle that interrupts this connection's reads.
    pub(super) fn interrupt_handle(&self) -> InterruptHandle {
        self.db.interrupt_handle()
    }

    /// Prepares the connection for the next read. Returns false if it cannot be reused.
    pub(super) fn settle(&mut self) -> bool {
        let mut memory = self.db.memory();
        let statements = self.statements.bytes();
        if memory > self.base_memory + statements + PAGE_CACHE_BYTES {
            self.db.shrink();
            memory = self.db.memory();
            self.base_memory = memory.saturating_sub(statements);
        }
        self.count(memory);
        !self.is_dirty && !self.reader_pin.is_outdated()
    }

    fn count(&mut self, memory: usize) {
        if memory != self.counted {
            let total = &self.shared.memory;
            total.fetch_add(memory, Ordering::Relaxed);
            total.fetch_sub(self.counted, Ordering::Relaxed);
            self.counted = memory;
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // After a panic, a read may still be in progress.
        self.reader_pin.end(&self.shared);
        self.count(0);
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

fn bind(stmt: &mut Stmt, values: &[ValueRef<'_>]) -> Result<()> {
    for (index, value) in values.iter().enumerate() {
        let value = bindable(*value)
            .ok_or_else(|| Error::new(ErrorKind::Type, "a parameter cannot be a UNIXTIME"))?;
        stmt.bind(index + 1, value).map_err(of_sqlite)?;
    }
    Ok(())
}

fn rows(prepared: &mut Prepared, take: Take<'_>) -> Outcome {
    let Prepared {
        stmt, row, classes, ..
    } = prepared;
    let mut step = stmt.step().map_err(of_sqlite)?;
    if classes.refresh(stmt) {
        row.set_columns((0..stmt.column_count()).map(|column| stmt.column_name(column)));
    }
    while step == Step::Row {
        row.clear();
        (classes.values(stmt, TypedNull::Exact, false)).for_each(|value| row.push(value));
        take(&row.row())?;
        step = stmt.step().map_err(of_sqlite)?;
    }
    Ok(row.columns())
}

/// Returns the error for a read that has to move from a task's thread to a blocking thread.
pub(super) fn too_long() -> Error {
    Error::failure(INTERRUPTED, b"interrupted")
}

/// Returns the error for a read whose version the event loop has taken away.
pub(super) fn too_old() -> Error {
    let message = format!(
        "{}: the pages that writes have replaced since exceed NodeBuilder::old_pages_memory",
        SNAPSHOT_TOO_OLD.message
    );
    Error::failure(SNAPSHOT_TOO_OLD.code, message.as_bytes())
}

/// Returns whether a read failed with [`too_long`].
pub(crate) fn is_too_long(error: &Error) -> bool {
    error.sqlite_code().map(i64::from) == Some(INTERRUPTED.cast_signed())
}

/// Returns whether a prepare error would occur with any schema. SQLite has no separate code for syntax errors.
fn is_permanent(error: &Error) -> bool {
    let message = error.message();
    error.sqlite_code() == read_only().sqlite_code()
        || error.kind() == ErrorKind::Type
        || [TAIL, "incomplete input"].contains(&message)
        || message.ends_with(": syntax error")
        || message.starts_with("unrecognized token")
}

fn read_only() -> Error {
    let message = b"a reader cannot write: use Node::pool, or Database::execute";
    Error::failure(READONLY, message)
}

fn of_sqlite(error: dq_vfs::Error) -> Error {
    Error::failure(u64::from(error.code.unsigned_abs()), &error.message)
}

/// The authorizer cannot refuse the PRAGMA, because FTS5 runs it too.
fn reads_data_version(sql: &str) -> bool {
    use dq_wire::sql::{pragma, words};

    pragma(sql).is_some_and(|(name, _)| name == "data_version")
        || words(sql).any(|word| word.eq_ignore_ascii_case("pragma_data_version"))
}
