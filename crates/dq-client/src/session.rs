//! A database opened on one connection, and the statements executed on it.
//!
//! A [`Session`] is tied to the server that was the leader when it was opened. When leadership changes, the server
//! discards the session's transaction, prepared statements and database handle. The next call fails with an outcome
//! that says whether its statement took effect, and the session is then unusable. [`Pool`](crate::Pool) provides a new
//! one.
//!
//! ```text
//!   Session ── begin() ──> Transaction ── commit() / rollback() / drop: ROLLBACK
//!      │  (the transaction derefs to the session: it runs the same statements)
//!      ├── prepare() ──> Statement ── drop: FINALIZE, sent along with the next request
//!      └── query() ──> Rows ── drop: INTERRUPT, the rest is skipped
//! ```
//!
//! Each of these borrows the session, since the protocol allows one request at a time.
//!
//! A statement that belongs to a transaction must never run outside it, but some errors make SQLite roll back
//! automatically. After errors that always do (disk full, out of memory, I/O, interrupt), the connection is closed.
//! After other errors, the session checks with the server before the next statement (see `transaction/state.rs`).

mod batch;
mod transactions;

use std::sync::Arc;

use dq_wire::codes::ERROR;
use dq_wire::{Params as WireParams, Request, Response, ValueRef, encode_params, params_schema};

use crate::conn::{Conn, Interrupt};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::params::Params;
use crate::row::{FromRow, Row};
use crate::rows::Rows;
use crate::sql::{Kind, Script, pragma};
use crate::statement::{CachedStatements, Statement};
use crate::transaction::{Admission, State, Transaction, TxMode};
use crate::value::without_nul;
use transactions::rolled_back;

/// The result of a statement that returns no rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Done {
    /// The rowid of the most recent INSERT on this session. Other statements do not reset it.
    pub last_insert_id: i64,
    /// Number of rows changed by the last INSERT, UPDATE or DELETE on this session. Other statements do
    /// not reset it.
    pub rows_affected: u64,
}

/// A database opened on one connection to one server. Get one from [`Pool::get`](crate::Pool::get).
///
/// A session does not retry or fail over. Once it [is closed](Session::is_closed), for example by a leader change, get
/// a new one from the pool.
///
/// If a write loses its connection or leader, the call waits for a leader that knows its outcome. It then returns the
/// write's result, or an error with [`Outcome::NotDone`]. The wait is limited by the shorter of
/// [`Config::acquire_timeout`](crate::Config::acquire_timeout) and [`Config::request_timeout`](crate::Config::request_timeout).
#[derive(Debug)]
pub struct Session {
    conn: Conn,
    transaction: State,
    /// A deferred error from a statement in this transaction whose rows were dropped early.
    deferred_error: Option<Error>,
    /// The session's settings have changed or its state is unknown, so it must not return to the pool.
    must_discard: bool,
    /// The server is dq, and has not rejected a checked batch as unsupported.
    pub(crate) may_check_batches: bool,
    pub(crate) cached: CachedStatements,
    /// Buffer for encoded parameters, kept to save allocations.
    scratch: Vec<u8>,
}

/// Interrupts the running statement of a session from another thread.
///
/// It has no effect any more once the session is back in its pool.
#[derive(Debug, Clone)]
pub struct InterruptHandle {
    interrupt: Arc<Interrupt>,
    generation: u64,
}

impl InterruptHandle {
    /// Asks the server to interrupt the running statement. Does nothing if the session is idle.
    ///
    /// A query that returns rows fails, whereas other statements run to completion. On C dqlite all statements run to
    /// completion, because it only reads the request afterwards.
    ///
    /// # Errors
    /// Fails if the request cannot be sent.
    pub fn interrupt(&self) -> Result<()> {
        self.interrupt
            .interrupt(self.generation, 0)
            .map(drop)
            .map_err(|error| Error::io("interrupt", error))
    }

    /// Like [`InterruptHandle::interrupt`], but also stops a write, which is rolled back with its transaction. Returns
    /// whether a statement was running.
    #[doc(hidden)]
    pub fn cancel(&self) -> bool {
        // If it cannot be sent, the statement is about to fail.
        (self
            .interrupt
            .interrupt(self.generation, dq_wire::header::INTERRUPT_WRITE))
        .unwrap_or(true)
    }

    /// Closes the session's connection if the interrupted statement is still running. The waiting call fails with
    /// [`Outcome::Unknown`]: the server aborts a read, but may still commit a write.
    #[doc(hidden)]
    pub fn give_up(&self) {
        self.interrupt.give_up(self.generation);
    }

    /// Closes the session's connection, whether or not a statement is running. Later statements fail too.
    pub fn close(&self) {
        self.interrupt.close(self.generation);
    }
}

impl Session {
    /// Opens a database on a connection to the leader, or to any node if `read_only` is set.
    pub(crate) fn open(mut conn: Conn, database: &[u8], read_only: bool) -> Result<Session> {
        conn.open_database(without_nul(database)?, read_only)?;
        Ok(Session::on(conn))
    }

    /// Wraps a connection, on which the caller opens the database.
    pub(crate) fn on(conn: Conn) -> Session {
        Session {
            may_check_batches: conn.has_exact_refusals,
            conn,
            transaction: State::default(),
            deferred_error: None,
            must_discard: false,
            cached: CachedStatements::default(),
            scratch: Vec::new(),
        }
    }

    /// Runs the SQL of [`Config::setup`](crate::Config::setup).
    pub(crate) fn set_up(&mut self, sql: &str) -> Result<()> {
        for statement in Script::new(sql).statements() {
            let sql = statement.text.trim_end();
            let done = match pragma(sql).map(|_| self.query(sql, ())?.each(|_| Ok(()))) {
                // C dqlite refuses a query that has no result columns.
                Some(Err(error)) if error.sqlite_code() == Some(ERROR) => self.execute_batch(sql),
                Some(done) => done,
                None => self.execute_batch(sql),
            };
            done.map_err(|error| error.in_setup(sql))?;
        }
        // These settings are the pool's own.
        self.allow_reuse();
        Ok(())
    }

    /// Returns the address of the server.
    pub fn address(&self) -> &str {
        self.conn.address()
    }

    /// Returns whether the session is unusable, because its connection broke or the server closed its database.
    pub fn is_closed(&self) -> bool {
        self.conn.is_broken()
    }

    /// Executes one or more statements, none of which may return rows.
    ///
    /// The statements consume the parameters from left to right. Outside an explicit transaction, each statement
    /// commits on its own, so if one fails, the earlier ones stay committed.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Type`] if the values do not match the parameters, and [`ErrorKind::RolledBack`] if an
    /// earlier error has rolled back the transaction. In both cases, nothing is executed.
    ///
    /// Otherwise returns the error of the first statement that fails. With several statements, the earlier ones may
    /// have taken effect, so the outcome is [`Outcome::Unknown`], unless a dq node that no longer leads has rejected
    /// all of them.
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<Done> {
        self.send_text(sql, params, Call::ExecSql)?;
        self.finish_execute()
    }

    /// Receives the response for [`Session::execute`].
    pub(crate) fn finish_execute(&mut self) -> Result<Done> {
        self.receive_done().map_err(Error::or_use_query)
    }

    /// Executes one or more statements without parameters.
    ///
    /// # Errors
    /// See [`Session::execute`].
    pub fn execute_batch(&mut self, sql: &str) -> Result<()> {
        self.execute(sql, ()).map(|_| ())
    }

    /// Executes a query and streams its rows.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Type`] if the values do not match the parameters, or the statement's error if it fails
    /// before its first row. [`Rows::next`] reports later failures.
    pub fn query(&mut self, sql: &str, params: impl Params) -> Result<Rows<'_>> {
        self.send_text(sql, params, Call::QuerySql)?;
        Rows::begin(self)
    }

    /// Sends the application's SQL without preparing it.
    pub(crate) fn send_text<'a>(
        &mut self,
        sql: &'a str,
        params: impl Params,
        call: fn(&'a [u8]) -> Call<'a>,
    ) -> Result<()> {
        let text = without_nul(sql)?;
        let script = Script::new(sql);
        let bindings = params.bindings()?;
        let values = script.bind(&bindings)?;
        self.start(&script, call(text), &values)
    }

    /// Executes a query and maps its first row with `f`, ignoring any others. Returns `None` if there are no rows.
    ///
    /// # Errors
    /// Returns the error of the statement or of `f`. If `f` fails, the statement has still been executed.
    pub fn query_row<T>(
        &mut self,
        sql: &str,
        params: impl Params,
        f: impl FnOnce(&Row<'_>) -> Result<T>,
    ) -> Result<Option<T>> {
        let mut rows = self.query(sql, params)?;
        let first = rows.next()?.map(|row| f(&row)).transpose();
        rows.conclude(first)
    }

    /// Executes a query that must return exactly one row.
    ///
    /// ```no_run
    /// # fn example(session: &mut dq_client::Session) -> dq_client::Result<()> {
    /// let count: i64 = session.query_one("SELECT count(*) FROM note", ())?;
    /// let sql = "INSERT INTO note (text) VALUES (?) RETURNING id, created";
    /// let (id, created): (i64, String) = session.query_one(sql, ("new",))?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Session::query`]. Returns [`ErrorKind::RowCount`] if there is no row or more than one.
    pub fn query_one<T: FromRow>(&mut self, sql: &str, params: impl Params) -> Result<T> {
        self.query_optional(sql, params)?.ok_or_else(no_row)
    }

    /// Executes a query that must return at most one row.
    ///
    /// # Errors
    /// See [`Session::query`]. Returns [`ErrorKind::RowCount`] if there is more than one row.
    pub fn query_optional<T: FromRow>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>> {
        self.query(sql, params)?.only()
    }

    /// Prepares a statement for repeated execution.
    ///
    /// # Errors
    /// Fails unless `sql` is exactly one valid statement.
    pub fn prepare(&mut self, sql: &str) -> Result<Statement<'_>> {
        Statement::prepare(self, sql, false)
    }

    /// Prepares a statement, or reuses it from the session's LRU statement cache.
    ///
    /// # Errors
    /// See [`Session::prepare`].
    pub fn prepare_cached(&mut self, sql: &str) -> Result<Statement<'_>> {
        Statement::prepare(self, sql, true)
    }

    /// Begins a transaction.
    ///
    /// # Errors
    /// Fails if a transaction is already open, or the server reports an error.
    pub fn begin(&mut self, mode: TxMode) -> Result<Transaction<'_>> {
        self.send_begin(mode)?;
        self.finish_begin()?;
        Ok(Transaction::new(self))
    }

    /// Returns a handle that interrupts this session's statements from other threads.
    pub fn interrupt_handle(&self) -> InterruptHandle {
        InterruptHandle {
            interrupt: self.conn.interrupt(),
            generation: self.conn.interrupt().generation(),
        }
    }

    pub(crate) fn conn(&mut self) -> &mut Conn {
        &mut self.conn
    }

    pub(crate) fn into_conn(self) -> Conn {
        self.conn
    }

    /// Returns whether the session can go back to the pool: it expects no response, no transaction is open, and its
    /// settings are the pool's.
    pub(crate) fn is_reusable(&self) -> bool {
        self.conn.is_idle() && self.transaction.is_none() && !self.must_discard
    }

    /// Keeps the session from going back to the pool.
    pub(crate) fn prevent_reuse(&mut self) {
        self.must_discard = true;
    }

    /// Reverts [`Session::prevent_reuse`].
    pub(crate) fn allow_reuse(&mut self) {
        self.must_discard = false;
    }

    /// Returns whether the server has closed the idle connection, as far as the socket's state shows.
    #[doc(hidden)]
    pub fn is_stale(&self) -> bool {
        self.conn.is_stale()
    }

    /// Returns whether the secret has been rotated since the connection was made. The server will soon close it, perhaps in the
    /// middle of a transaction.
    #[doc(hidden)]
    pub fn has_old_credentials(&self) -> bool {
        self.conn.has_old_credentials()
    }

    /// Sends an application statement, unless the transaction it belongs to has ended.
    pub(crate) fn start(
        &mut self,
        script: &Script<'_>,
        call: Call<'_>,
        values: &[ValueRef<'_>],
    ) -> Result<()> {
        let effect = script.effect();
        if let Some(error) = self.deferred_error.take()
            && effect.first != Kind::Rollback
        {
            return Err(error);
        }
        let mut admission = self.transaction.admit(effect);
        if admission == Admission::NeedsProbe {
            self.probe_transaction()?;
            admission = self.transaction.admit(effect);
        }
        if let Admission::Rejected(outcome) = admission {
            return Err(match outcome {
                Outcome::Done => {
                    let message = "this statement was not run: a COMMIT statement has committed the transaction before it";
                    Error::new(ErrorKind::Sql, message)
                }
                _ => rolled_back(),
            });
        }
        self.must_discard |= script.settings().outlast_call();
        let only_rolls_back = effect.first == Kind::Rollback && !effect.is_several;
        if effect.writes && !only_rolls_back && !self.transaction.is_undone_with_connection() {
            self.conn.want_receipt();
        }
        let sent = self.send(call, values);
        sent.map_err(|error| self.fail(error))
    }

    /// Sends a statement with its parameters.
    fn send(&mut self, call: Call<'_>, values: &[ValueRef<'_>]) -> Result<()> {
        let schema = params_schema(values.len());
        self.scratch.clear();
        encode_params(&mut self.scratch, values, schema);
        let params = WireParams::decode(&self.scratch, schema).map_err(Error::malformed)?;
        self.conn.send(&match call {
            Call::ExecSql(sql) => Request::ExecSql { db: 0, sql, params },
            Call::QuerySql(sql) => Request::QuerySql { db: 0, sql, params },
            Call::Batch(batch) => return self.conn.send_batch(batch),
            Call::Exec(stmt) => Request::Exec {
                db: 0,
                stmt,
                params,
            },
            Call::Query(stmt) => Request::Query {
                db: 0,
                stmt,
                params,
            },
        })
    }

    /// Receives the response to an application statement that returns no rows.
    pub(crate) fn receive_done(&mut self) -> Result<Done> {
        let done = self.receive_result().map_err(|error| self.fail(error))?;
        self.succeed();
        Ok(done)
    }

    /// Waits for the response to an EXEC or EXEC_SQL.
    fn receive_result(&mut self) -> Result<Done> {
        let response = self.conn.receive()?.response;
        if let Response::Result {
            last_insert_id,
            rows_affected,
        } = response
        {
            return Ok(Done {
                // The server sends SQLite's signed integers as unsigned ones with the same bits.
                last_insert_id: last_insert_id as i64,
                rows_affected,
            });
        }
        self.conn.mark_broken();
        Err(
            Error::new(ErrorKind::Protocol, "expected a RESULT response")
                .with_outcome(Outcome::Unknown),
        )
    }

    /// Records that the running script succeeded.
    pub(crate) fn succeed(&mut self) {
        self.transaction.succeeded();
    }

    /// Returns whether the running script may change the database.
    pub(crate) fn writes(&self) -> bool {
        self.transaction.running().writes
    }

    /// Executes one of the client's internal statements.
    fn exchange(&mut self, sql: &str) -> Result<Done> {
        self.send_own(sql)?;
        self.receive_result()
    }

    /// Sends one of the client's internal statements.
    fn send_own(&mut self, sql: &str) -> Result<()> {
        self.send(Call::ExecSql(sql.as_bytes()), &[])
    }
}

/// Returns the error of a query that returned no row instead of one.
pub fn no_row() -> Error {
    Error::new(ErrorKind::RowCount, "the query returned no row").with_outcome(Outcome::Done)
}

/// What a request executes: SQL, a batch or a prepared statement's ID.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Call<'a> {
    ExecSql(&'a [u8]),
    QuerySql(&'a [u8]),
    Batch(&'a dq_wire::batch::Batch<'a>),
    Exec(u32),
    Query(u32),
}
