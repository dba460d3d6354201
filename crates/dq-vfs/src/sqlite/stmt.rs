//! A prepared statement.

use std::ffi::{CStr, c_char, c_int};
use std::fmt;
use std::sync::Arc;

use libsqlite3_sys::{self as sqlite, SQLITE_STMTSTATUS_REPREPARE};

use super::bound::Bound;
use super::handle::{Entered, Handle};
use crate::{Actions, Error};

/// A prepared statement of a [`Db`](crate::Db).
///
/// After the `Db` has been dropped, the statement can only be dropped: its methods fail with
/// SQLITE_MISUSE (21), and columns read as NULL.
pub struct Stmt {
    handle: Arc<Handle>,
    stmt: *mut sqlite::sqlite3_stmt,
    bound: Bound,
    shape: Shape,
    actions: Actions,
    /// SQLite's copy of the SQL, which does not move until the statement is finalized.
    sql: *const [u8],
}

/// Cached properties of a statement. They change only when a step re-prepares it.
#[derive(Clone, Copy)]
struct Shape {
    reprepared: i32,
    readonly: bool,
    params: usize,
    columns: usize,
}

impl Shape {
    /// # Safety
    /// The statement is open, and this thread has entered its connection.
    unsafe fn of(stmt: *mut sqlite::sqlite3_stmt) -> Shape {
        // SAFETY: guaranteed by the caller.
        unsafe {
            Shape {
                reprepared: sqlite::sqlite3_stmt_status(stmt, SQLITE_STMTSTATUS_REPREPARE, 0),
                // SQLite reports on the explained statement, although that never runs.
                readonly: sqlite::sqlite3_stmt_readonly(stmt) != 0
                    || sqlite::sqlite3_stmt_isexplain(stmt) != 0,
                params: sqlite::sqlite3_bind_parameter_count(stmt) as usize,
                columns: sqlite::sqlite3_column_count(stmt) as usize,
            }
        }
    }
}

// SAFETY: the statement is only used with its connection's lock held, and SQLite statements may be
// used on any thread.
unsafe impl Send for Stmt {}

type ColumnName = unsafe extern "C" fn(*mut sqlite::sqlite3_stmt, c_int) -> *const c_char;

#[cfg(feature = "bundled-sqlite")]
fn column_table_name() -> Option<ColumnName> {
    Some(sqlite::sqlite3_column_table_name)
}

/// The system's SQLite may be built without this function, so dq must not link to it.
#[cfg(not(feature = "bundled-sqlite"))]
fn column_table_name() -> Option<ColumnName> {
    // SAFETY: both names below belong to functions of this type, and null becomes `None`.
    let find = |name: &CStr| unsafe {
        let symbol = libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr());
        std::mem::transmute::<*mut libc::c_void, Option<ColumnName>>(symbol)
    };
    // The process may contain a second SQLite.
    let is_ours = std::ptr::fn_addr_eq(
        find(c"sqlite3_column_name")?,
        sqlite::sqlite3_column_name as ColumnName,
    );
    find(c"sqlite3_column_table_name").filter(|_| is_ours)
}

/// Returns whether this is the query with which pools check a connection. No transaction affects its result.
fn is_ping(sql: &[u8]) -> bool {
    let sql = sql.strip_suffix(b";").unwrap_or(sql);
    sql.trim_ascii().eq_ignore_ascii_case(b"SELECT 1")
}

/// The result of [`Stmt::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A row. Its columns can be read until the next call that changes the statement.
    Row,
    /// The end of the statement. The next step runs it again.
    Done,
}

/// A value for a parameter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum BindRef<'a> {
    /// NULL.
    Null,
    /// An integer.
    Integer(i64),
    /// A float; NaN becomes NULL.
    Float(f64),
    /// Text. It should be UTF-8, but SQLite accepts any bytes.
    Text(&'a [u8]),
    /// A blob.
    Blob(&'a [u8]),
}

/// The value of a column.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ColumnRef<'a> {
    /// NULL.
    Null,
    /// An integer.
    Integer(i64),
    /// A float.
    Float(f64),
    /// Text. It may not be UTF-8, since SQLite stores any bytes.
    Text(&'a [u8]),
    /// A blob.
    Blob(&'a [u8]),
}

impl Stmt {
    /// Takes ownership of a statement.
    ///
    /// # Safety
    /// It is an open statement of the handle's connection, which this thread has entered.
    pub(super) unsafe fn new(handle: Arc<Handle>, stmt: *mut sqlite::sqlite3_stmt) -> Stmt {
        // SAFETY: guaranteed by the caller.
        let (shape, sql) = unsafe { (Shape::of(stmt), string(sqlite::sqlite3_sql(stmt))) };
        Stmt {
            // SAFETY: guaranteed by the caller.
            actions: unsafe { handle.actions() },
            handle,
            stmt,
            bound: Bound::default(),
            shape,
            sql: sql.unwrap_or_default(),
        }
    }

    /// Returns the number of parameters, which is the highest number that can be bound.
    pub fn param_count(&self) -> usize {
        self.shape.params
    }

    /// Returns the name of a parameter with its prefix, counted from 1; `None` for a plain `?`.
    pub fn param_name(&self, index: usize) -> Option<&[u8]> {
        let _entered = self.handle.enter();
        let index = c_int::try_from(index).ok()?;
        // SAFETY: as for `column_name`.
        unsafe { string(sqlite::sqlite3_bind_parameter_name(self.stmt, index)) }
    }

    /// Returns what kind of statement this is, according to SQLite's authorizer.
    pub fn actions(&self) -> Actions {
        self.actions
    }

    /// Returns how many times SQLite has re-prepared the statement after a schema change. The columns may differ each
    /// time.
    pub fn reprepared(&self) -> i32 {
        self.shape.reprepared
    }

    /// Returns whether SQLite reports that the statement does not write to the database. This is only a
    /// hint: `PRAGMA optimize` is reported as read-only, but may write.
    pub fn readonly(&self) -> bool {
        self.shape.readonly
    }

    /// Returns whether the statement writes only to TEMP tables or attached temporary databases, which are private to
    /// its connection. This too is a hint, since it reflects the schema when the statement was first prepared.
    pub fn writes_only_temp(&self) -> bool {
        self.actions.writes_temp && !self.actions.writes_main
    }

    /// Returns the number of columns; 0 if the statement returns no rows.
    pub fn column_count(&self) -> usize {
        self.shape.columns
    }

    /// Returns the name of a column, counted from 0; empty if there is no such column.
    pub fn column_name(&self, index: usize) -> &[u8] {
        let _entered = self.handle.enter();
        let Ok(index) = c_int::try_from(index) else {
            return &[];
        };
        // SAFETY: the statement is open, and this thread has entered its connection. The string lives until the statement
        // is stepped or finalized, which takes a mutable borrow.
        unsafe { string(sqlite::sqlite3_column_name(self.stmt, index)) }.unwrap_or_default()
    }

    /// Returns whether SQLite was built with the column metadata that [`Stmt::column_table`] needs.
    pub fn knows_tables() -> bool {
        column_table_name().is_some()
    }

    /// Returns the table that a column comes from, or `None` for an expression.
    pub fn column_table(&self, index: usize) -> Option<&[u8]> {
        let _entered = self.handle.enter();
        let index = c_int::try_from(index).ok()?;
        // SAFETY: as for `column_name`.
        unsafe { string(column_table_name()?(self.stmt, index)) }
    }

    /// Returns the declared type of a column, or `None` for an expression.
    pub fn column_decltype(&self, index: usize) -> Option<&[u8]> {
        let _entered = self.handle.enter();
        let index = c_int::try_from(index).ok()?;
        // SAFETY: as for `column_name`.
        unsafe { string(sqlite::sqlite3_column_decltype(self.stmt, index)) }
    }

    /// Returns the SQL of the statement.
    pub fn sql(&self) -> &[u8] {
        // SAFETY: the text lives as long as the statement, and does not change.
        unsafe { &*self.sql }
    }

    /// Binds a value to a parameter, counted from 1. Text and blobs are copied.
    pub fn bind(&mut self, index: usize, value: BindRef<'_>) -> Result<(), Error> {
        let entered = enter(&self.handle)?;
        if self.bound.has(index, &value) {
            return Ok(());
        }
        let Ok(number) = c_int::try_from(index) else {
            return Err(Error::from_code(sqlite::SQLITE_RANGE));
        };
        // SAFETY: the statement is open, and this thread has entered its connection; SQLite copies the bytes.
        let rc = unsafe {
            match value {
                BindRef::Null => sqlite::sqlite3_bind_null(self.stmt, number),
                BindRef::Integer(value) => sqlite::sqlite3_bind_int64(self.stmt, number, value),
                BindRef::Float(value) => sqlite::sqlite3_bind_double(self.stmt, number, value),
                BindRef::Text(text) => sqlite::sqlite3_bind_text64(
                    self.stmt,
                    number,
                    text.as_ptr().cast(),
                    text.len() as u64,
                    sqlite::SQLITE_TRANSIENT(),
                    sqlite::SQLITE_UTF8 as u8,
                ),
                BindRef::Blob(bytes) => sqlite::sqlite3_bind_blob64(
                    self.stmt,
                    number,
                    bytes.as_ptr().cast(),
                    bytes.len() as u64,
                    sqlite::SQLITE_TRANSIENT(),
                ),
            }
        };
        entered.check(rc)?;
        self.bound.note(index, &value);
        Ok(())
    }

    /// Sets all parameters to NULL.
    pub fn clear_bindings(&mut self) {
        let _entered = self.handle.enter();
        // Clear them one by one: `sqlite3_clear_bindings` forces a re-prepare if the query plan depends on any
        // parameter.
        // SAFETY: the statement is open, and this thread has entered its connection.
        unsafe {
            for (number, index) in (1..=sqlite::sqlite3_bind_parameter_count(self.stmt)).zip(1..) {
                if self.bound.clear(index) {
                    sqlite::sqlite3_bind_null(self.stmt, number);
                    self.bound.note(index, &BindRef::Null);
                }
            }
        }
    }

    /// Returns the number of steps that SQLite's virtual machine has taken for the statement since the last call.
    pub fn take_steps(&mut self) -> u32 {
        let _entered = self.handle.enter();
        // SAFETY: as above.
        let steps =
            unsafe { sqlite::sqlite3_stmt_status(self.stmt, sqlite::SQLITE_STMTSTATUS_VM_STEP, 1) };
        steps.cast_unsigned()
    }

    /// Returns the bytes that SQLite holds for the statement. The schema does not count.
    pub fn memory(&self) -> usize {
        let _entered = self.handle.enter();
        // SAFETY: as above.
        let bytes =
            unsafe { sqlite::sqlite3_stmt_status(self.stmt, sqlite::SQLITE_STMTSTATUS_MEMUSED, 0) };
        usize::try_from(bytes).unwrap_or(0)
    }

    /// Runs the statement to its next row or to its end.
    ///
    /// After an error or the end, the next step runs the statement again. [`Stmt::reset`] ends it in any
    /// state.
    pub fn step(&mut self) -> Result<Step, Error> {
        let entered = enter(&self.handle)?;
        for index in self.bound.take_stale() {
            // SAFETY: as below.
            unsafe { sqlite::sqlite3_bind_null(self.stmt, index as c_int) };
        }
        if entered.shared().interrupts.is_permanent() {
            return Err(Error::from_code(sqlite::SQLITE_INTERRUPT));
        }
        if entered.shared().is_aborted.get() && !is_ping(self.sql()) {
            return self.step_in_aborted_transaction(&entered);
        }
        entered.connection().take_damaged();
        entered.refresh_schema()?;
        entered.check_after_delete(self.actions, self.shape.readonly)?;
        let noted = &entered.shared().effects.actions;
        noted.take();
        // SAFETY: the statement is open, and this thread has entered its connection.
        let rc = unsafe { sqlite::sqlite3_step(self.stmt) };
        // SQLite may have prepared it again, for a view that has changed.
        self.actions.calls_extension |= noted.get().calls_extension;
        // SAFETY: as above.
        self.shape = unsafe { Shape::of(self.stmt) };
        if self.actions.changes_schema && !self.shape.readonly {
            entered.expire_statements();
        }
        match rc {
            // FTS5 may swallow the error of a nested query, and return a wrong result.
            sqlite::SQLITE_ROW | sqlite::SQLITE_DONE
                if self.shape.readonly
                    && self.shape.columns > 0
                    && entered.shared().budget.is_over() =>
            {
                // SAFETY: as above.
                unsafe { sqlite::sqlite3_reset(self.stmt) };
                Err(Error::from_code(sqlite::SQLITE_INTERRUPT))
            }
            // `PRAGMA integrity_check` would report a damaged page as a corrupt database.
            sqlite::SQLITE_ROW | sqlite::SQLITE_DONE
                if self.shape.readonly
                    && self.shape.columns > 0
                    && entered.connection().has_met_damage() =>
            {
                // SAFETY: as above.
                unsafe { sqlite::sqlite3_reset(self.stmt) };
                Err(entered.error(sqlite::SQLITE_IOERR))
            }
            sqlite::SQLITE_DONE if self.actions.deletes_database => {
                (entered.request_delete(self.shape.columns)).map(|()| Step::Done)
            }
            sqlite::SQLITE_ROW => Ok(Step::Row),
            sqlite::SQLITE_DONE => {
                // SAFETY: as above; `Shared` outlives the connection.
                unsafe { crate::functions::row_id::guard(entered.db(), entered.shared()) };
                Ok(Step::Done)
            }
            rc => Err(entered.error(rc)),
        }
    }

    /// Allows only COMMIT and ROLLBACK, either of which ends an [aborted](crate::Db::abort_transaction) transaction.
    fn step_in_aborted_transaction(&self, entered: &Entered<'_>) -> Result<Step, Error> {
        let error = |code, message: &str| Error {
            code,
            message: message.into(),
        };
        // EXPLAIN has columns, and executes nothing.
        let controls_transaction = self.actions.controls_transaction && self.shape.columns == 0;
        if controls_transaction && self.actions.begins {
            // The same error as in any open transaction, because clients use BEGIN to probe for one.
            let message = "cannot start a transaction within a transaction";
            return Err(error(sqlite::SQLITE_ERROR, message));
        }
        let cause = entered.shared().abort_cause.take();
        let message = if controls_transaction {
            entered.roll_back();
            if self.actions.rolls_back {
                return Ok(Step::Done);
            }
            "cannot commit: the transaction was rolled back after an earlier error"
        } else {
            "the transaction was rolled back after an earlier error: end it with ROLLBACK"
        };
        Err(cause.unwrap_or_else(|| error(sqlite::SQLITE_ABORT_ROLLBACK, message)))
    }

    /// Returns the value of a column in the current row, counted from 0; NULL if there is no such column
    /// or no row.
    pub fn column(&self, index: usize) -> ColumnRef<'_> {
        self.entered_column(&self.handle.enter(), index)
    }

    /// Returns the values of the current row. The connection is locked until the iterator is dropped, so the caller must
    /// not use SQLite meanwhile.
    pub fn row(&self) -> impl ExactSizeIterator<Item = ColumnRef<'_>> {
        let entered = self.handle.enter();
        (0..self.shape.columns).map(move |index| self.entered_column(&entered, index))
    }

    #[inline]
    fn entered_column(&self, _entered: &Entered<'_>, index: usize) -> ColumnRef<'_> {
        let Ok(index) = c_int::try_from(index) else {
            return ColumnRef::Null;
        };
        if self.handle.is_closed() {
            return ColumnRef::Null;
        }
        // SAFETY: the statement is open, and this thread has entered its connection. The data that the pointers refer
        // to lives until the statement is stepped, reset or finalized, which takes a mutable borrow.
        // Reading a value again returns the same bytes.
        unsafe {
            match sqlite::sqlite3_column_type(self.stmt, index) {
                sqlite::SQLITE_INTEGER => {
                    ColumnRef::Integer(sqlite::sqlite3_column_int64(self.stmt, index))
                }
                sqlite::SQLITE_FLOAT => {
                    ColumnRef::Float(sqlite::sqlite3_column_double(self.stmt, index))
                }
                sqlite::SQLITE_TEXT => {
                    let text = sqlite::sqlite3_column_text(self.stmt, index);
                    let length = sqlite::sqlite3_column_bytes(self.stmt, index);
                    ColumnRef::Text(bytes(text.cast(), length))
                }
                sqlite::SQLITE_BLOB => {
                    let blob = sqlite::sqlite3_column_blob(self.stmt, index);
                    let length = sqlite::sqlite3_column_bytes(self.stmt, index);
                    ColumnRef::Blob(bytes(blob.cast(), length))
                }
                _ => ColumnRef::Null,
            }
        }
    }

    /// Returns the size of a column's value in the current row, in bytes; 8 for a number. Does not expand a
    /// `zeroblob`, so it can be used before reading a value that may be too large.
    pub fn column_size(&self, index: usize) -> usize {
        self.entered_column_size(&self.handle.enter(), index)
    }

    /// Returns the sum of [`Stmt::column_size`] over the current row.
    pub fn row_size(&self) -> usize {
        let entered = self.handle.enter();
        let sizes = (0..self.shape.columns).map(|index| self.entered_column_size(&entered, index));
        sizes.fold(0, usize::saturating_add)
    }

    #[inline]
    fn entered_column_size(&self, _entered: &Entered<'_>, index: usize) -> usize {
        let Ok(index) = c_int::try_from(index) else {
            return 0;
        };
        if self.handle.is_closed() {
            return 0;
        }
        // SAFETY: the statement is open, and this thread has entered its connection.
        let size = unsafe {
            match sqlite::sqlite3_column_type(self.stmt, index) {
                sqlite::SQLITE_INTEGER | sqlite::SQLITE_FLOAT => 8,
                sqlite::SQLITE_NULL => 0,
                _ => sqlite::sqlite3_column_bytes(self.stmt, index),
            }
        };
        usize::try_from(size).unwrap_or(0)
    }

    /// Ends the current run, so that the statement can be bound and stepped again. In autocommit mode,
    /// this also ends the transaction if no other statement is running.
    pub fn reset(&mut self) {
        let _entered = self.handle.enter();
        // SAFETY: the statement is open, and this thread has entered its connection. The result repeats the
        // error of the last step.
        unsafe { sqlite::sqlite3_reset(self.stmt) };
    }
}

fn enter(handle: &Handle) -> Result<Entered<'_>, Error> {
    if handle.is_closed() {
        return Err(Error::from_code(sqlite::SQLITE_MISUSE));
    }
    Ok(handle.enter())
}

impl Drop for Stmt {
    fn drop(&mut self) {
        // SAFETY: this was the last use of the statement.
        unsafe { self.handle.finalize(self.stmt) };
    }
}

impl fmt::Debug for Stmt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Stmt({})", String::from_utf8_lossy(self.sql()))
    }
}

/// # Safety
/// `string` is null or a string that lives as long as the result.
pub(super) unsafe fn string<'a>(string: *const c_char) -> Option<&'a [u8]> {
    // SAFETY: guaranteed by the caller.
    (!string.is_null()).then(|| unsafe { CStr::from_ptr(string) }.to_bytes())
}

/// # Safety
/// `start` is null, or `length` bytes from it live as long as the result.
unsafe fn bytes<'a>(start: *const u8, length: c_int) -> &'a [u8] {
    match usize::try_from(length) {
        // SAFETY: guaranteed by the caller.
        Ok(length) if !start.is_null() => unsafe { std::slice::from_raw_parts(start, length) },
        _ => &[],
    }
}
