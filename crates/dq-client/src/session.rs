//! A database opened on one connection, and its statements.
//!
//! A [`Session`] is bound to the server that led when it was opened. When leadership moves, the
//! server drops the session's transaction, statements and database handle. The next call fails, with
//! an outcome that says whether its statement was carried out, and the session cannot be used any
//! more. [`Pool`](crate::Pool) provides a new one.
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
//! A statement of a transaction must never run outside of it. Some errors make SQLite roll back on its
//! own. After those that always do (disk full, out of memory, I/O, interrupt), the connection is closed;
//! after others the session asks the server before the next statement (see `transaction/state.rs`).

mod batch;
mod transactions;

use std::sync::Arc;

use dq_wire::header::VFS_PLAIN_NULL;
use dq_wire::{Params as WireParams, Request, Response, ValueRef, encode_params, params_schema};

use crate::conn::{Conn, Interrupt};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::params::Params;
use crate::row::{FromRow, Row};
use crate::rows::Rows;
use crate::sql::{Kind, Script};
use crate::statement::{CachedStatements, Statement};
use crate::transaction::{Admission, State, Transaction, TxMode};
use crate::value::without_nul;
use transactions::rolled_back;

/// The result of a statement that returns no rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Done {
    /// Row id of the last INSERT on this session. Other statements do not reset it.
    pub last_insert_id: i64,
    /// Number of rows changed by the last INSERT, UPDATE or DELETE on this session. Other statements do
    /// not reset it.
    pub rows_affected: u64,
}

/// A database opened on one connection.
#[derive(Debug)]
pub struct Session {
    conn: Conn,
    transaction: State,
    /// The error of a statement in the transaction, of which the program has not read all rows.
    unseen: Option<Error>,
    /// Its settings are not for other users.
    is_private: bool,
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
    user: u64,
}

impl InterruptHandle {
    /// Asks the server to interrupt the running statement. Does nothing while the session is idle.
    ///
    /// A query that returns rows fails. Other statements run to their end, and on C dqlite all
    /// statements do, since it reads the request only afterwards.
    ///
    /// # Errors
    /// The request cannot be sent.
    pub fn interrupt(&self) -> Result<()> {
        self.interrupt
            .interrupt(self.user)
            .map_err(|error| Error::io("interrupt", error))
    }

    /// Closes the session's connection if the interrupted statement is still running. The call that waits for
    /// it fails with [`Outcome::Unknown`]: the server stops a read, but may still carry out a write.
    pub fn give_up(&self) {
        self.interrupt.give_up(self.user);
    }

    /// Closes the session's connection, whether a statement is running or not: the next one fails, too.
    pub fn close(&self) {
        self.interrupt.close(self.user);
    }
}

impl Session {
    /// Opens a database on a connection to the leader, or to any node if it is only read.
    pub(crate) fn open(mut conn: Conn, database: &[u8], read_only: bool) -> Result<Session> {
        let request = Request::Open {
            name: without_nul(database)?,
            flags: u64::from(read_only),
            vfs: VFS_PLAIN_NULL,
        };
        conn.call(&request)?;
        Ok(Session {
            conn,
            transaction: State::default(),
            unseen: None,
            is_private: false,
            cached: CachedStatements::default(),
            scratch: Vec::new(),
        })
    }

    /// Returns the address of the server.
    pub fn address(&self) -> &str {
        self.conn.address()
    }

    /// Returns whether the session has ended: its connection is broken, or the server has closed its
    /// database.
    pub fn is_closed(&self) -> bool {
        self.conn.is_broken()
    }

    /// Runs one or more statements, none of which may return rows.
    ///
    /// Parameters are assigned to the statements from left to right. Unless `sql` begins a transaction,
    /// each statement is a transaction of its own: if one fails, the ones before it stay committed.
    ///
    /// # Errors
    /// [`ErrorKind::Type`]: the values do not match the parameters, and nothing is run.
    /// [`ErrorKind::RolledBack`]: an earlier error has ended the transaction, and nothing is run.
    ///
    /// Otherwise the error of the first statement that fails. If there are several statements, the ones before it may
    /// have been carried out, so the outcome is [`Outcome::Unknown`].
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<Done> {
        self.send_text(sql, params, Call::ExecSql)?;
        self.finish_execute()
    }

    /// Waits for the end of [`Session::execute`].
    pub(crate) fn finish_execute(&mut self) -> Result<Done> {
        self.receive_done().map_err(Error::or_use_query)
    }

    /// Runs one or more statements without parameters.
    ///
    /// # Errors
    /// As [`Session::execute`].
    pub fn execute_batch(&mut self, sql: &str) -> Result<()> {
        self.execute(sql, ()).map(|_| ())
    }

    /// Runs one statement and returns its rows, which are received as they are read.
    ///
    /// # Errors
    /// The statement fails before its first row; see [`Rows::next`] for later failures.
    /// [`ErrorKind::Type`]: the values do not match the parameters.
    pub fn query(&mut self, sql: &str, params: impl Params) -> Result<Rows<'_>> {
        self.send_text(sql, params, Call::QuerySql)?;
        Rows::begin(self)
    }

    /// Sends one or more statements of the program as text.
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

    /// Runs one statement and converts its first row. Further rows are ignored.
    ///
    /// # Errors
    /// The statement or `f` fails. A result without rows is `None`, not an error. If `f` fails, the statement has been
    /// carried out.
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

    /// Runs one statement that returns exactly one row.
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
    /// As [`Session::query`]. [`ErrorKind::RowCount`]: there is no row, or more than one.
    pub fn query_one<T: FromRow>(&mut self, sql: &str, params: impl Params) -> Result<T> {
        self.query_optional(sql, params)?.ok_or_else(no_row)
    }

    /// Runs one statement that returns at most one row.
    ///
    /// # Errors
    /// As [`Session::query`]. [`ErrorKind::RowCount`]: there is more than one row.
    pub fn query_optional<T: FromRow>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>> {
        self.query(sql, params)?.only()
    }

    /// Prepares a statement.
    ///
    /// # Errors
    /// The text has no statement or more than one, or the statement is invalid.
    pub fn prepare(&mut self, sql: &str) -> Result<Statement<'_>> {
        Statement::prepare(self, sql, false)
    }

    /// Prepares a statement, or reuses it from this session's cache of recently used statements.
    ///
    /// # Errors
    /// As [`Session::prepare`].
    pub fn prepare_cached(&mut self, sql: &str) -> Result<Statement<'_>> {
        Statement::prepare(self, sql, true)
    }

    /// Begins a transaction.
    ///
    /// # Errors
    /// A transaction is open already, or the server reports an error.
    pub fn begin(&mut self, mode: TxMode) -> Result<Transaction<'_>> {
        self.send_begin(mode)?;
        self.finish_begin()?;
        Ok(Transaction::new(self))
    }

    /// Returns a handle that interrupts this session's statements from other threads.
    pub fn interrupt_handle(&self) -> InterruptHandle {
        InterruptHandle {
            interrupt: self.conn.interrupt(),
            user: self.conn.interrupt().user(),
        }
    }

    pub(crate) fn conn(&mut self) -> &mut Conn {
        &mut self.conn
    }

    /// Returns whether the session can go back to the pool: it expects no response, no transaction is open, and its
    /// settings are the pool's.
    pub(crate) fn is_reusable(&self) -> bool {
        self.conn.is_idle() && self.transaction.is_none() && !self.is_private
    }

    /// Keeps the session from going back to the pool, since its settings will differ.
    pub(crate) fn make_private(&mut self) {
        self.is_private = true;
    }

    /// Returns whether the server has closed the idle connection, as far as the socket's state shows.
    pub fn is_stale(&self) -> bool {
        self.conn.is_stale()
    }

    /// Sends a statement of the program, if its transaction is still open.
    pub(crate) fn start(
        &mut self,
        script: &Script<'_>,
        call: Call<'_>,
        values: &[ValueRef<'_>],
    ) -> Result<()> {
        let effect = script.effect();
        if let Some(error) = self.unseen.take()
            && effect.first != Kind::Rollback
        {
            return Err(error);
        }
        let mut admission = self.transaction.admit(effect);
        if admission == Admission::Ask {
            self.ask()?;
            admission = self.transaction.admit(effect);
        }
        if let Admission::Refused(outcome) = admission {
            return Err(match outcome {
                Outcome::Done => {
                    let message = "this statement was not run: a COMMIT statement has committed the transaction before it";
                    Error::new(ErrorKind::Sql, message)
                }
                _ => rolled_back(),
            });
        }
        let sent = self.send(call, values);
        sent.map_err(|error| self.fail(error))
    }

    /// Sends a statement with its parameters.
    fn send(&mut self, call: Call<'_>, values: &[ValueRef<'_>]) -> Result<()> {
        let schema = params_schema(values.len());
        self.scratch.clear();
        encode_params(&mut self.scratch, values, schema);
        let params = WireParams::decode(&self.scratch, schema)?;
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

    /// Waits for the end of a statement of the program that returns no rows.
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
        Err(Error::new(ErrorKind::Protocol, "no RESULT").with_outcome(Outcome::Unknown))
    }

    /// Notes that the running text of the program has succeeded.
    pub(crate) fn succeed(&mut self) {
        self.transaction.succeeded();
    }

    /// Returns whether the running text may change the database.
    pub(crate) fn writes(&self) -> bool {
        self.transaction.running().writes
    }

    /// Executes a statement of the client itself.
    fn exchange(&mut self, sql: &str) -> Result<Done> {
        self.send_own(sql)?;
        self.receive_result()
    }

    /// Sends a statement of the client itself.
    fn send_own(&mut self, sql: &str) -> Result<()> {
        self.send(Call::ExecSql(sql.as_bytes()), &[])
    }
}

/// Returns the error of a query that returned no row instead of one.
pub fn no_row() -> Error {
    Error::new(ErrorKind::RowCount, "the query returned no row").with_outcome(Outcome::Done)
}

/// A statement in a request: its text or its id.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Call<'a> {
    ExecSql(&'a [u8]),
    QuerySql(&'a [u8]),
    Batch(&'a dq_wire::batch::Batch<'a>),
    Exec(u32),
    Query(u32),
}
