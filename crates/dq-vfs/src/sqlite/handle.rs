//! The connection shared by a `Db` and its statements.
//!
//! Invariants:
//! - Every call into SQLite on this connection is made with the lock held.
//! - Statements hold a reference. So when the last reference is dropped, all statements are finalized,
//!   and `sqlite3_close` cannot fail.

use std::cell::RefMut;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};

use libsqlite3_sys as sqlite;
use log::error;

use super::authorizer::authorize;
use super::interrupt::InterruptHandle;
use crate::Error;
use crate::connection::Connection;
use crate::connection::shared::Shared;
use crate::ffi::alloc::Mark;
use crate::ffi::{self, process};
use crate::pages::reclaim;

pub(crate) struct Handle {
    db: *mut sqlite::sqlite3,
    /// The state for callbacks. Boxed, since SQLite keeps pointers to it.
    shared: Box<Shared>,
    interrupt: InterruptHandle,
    /// A spin lock, held while a thread is inside a call.
    locked: AtomicBool,
    /// Whether the `Db` has been dropped. Its remaining statements can then only be dropped.
    closed: AtomicBool,
    /// Whether a large transaction is being rolled back in the background. Statements are then finalized there too.
    is_close_deferred: AtomicBool,
}

// SAFETY: connection and shared state are only touched with the lock held, and SQLite connections
// are not bound to a thread.
unsafe impl Send for Handle {}
// SAFETY: as above.
unsafe impl Sync for Handle {}

impl Handle {
    /// Takes ownership of an open connection and its shared state.
    pub(super) fn new(db: *mut sqlite::sqlite3, shared: Box<Shared>) -> Handle {
        let interrupt = InterruptHandle::new(db, shared.interrupts.clone());
        Handle {
            db,
            shared,
            interrupt,
            locked: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            is_close_deferred: AtomicBool::new(false),
        }
    }

    /// Locks the connection for this thread. Waits only if a statement and its `Db` are used on different threads.
    #[inline]
    pub(super) fn enter(&self) -> Entered<'_> {
        let serial = process::serial();
        while self.locked.swap(true, Ordering::Acquire) {
            std::thread::yield_now();
        }
        self.shared.interrupts.call_begins();
        Entered {
            outside: ffi::set_inside(&*self.shared),
            handle: self,
            entered_at: Mark::now(),
            _serial: serial,
        }
    }

    /// Returns the actions that the authorizer saw for the statement that was just prepared.
    ///
    /// # Safety
    /// This thread has entered the connection.
    pub(super) unsafe fn actions(&self) -> crate::Actions {
        self.shared.effects.actions.get()
    }

    pub(super) fn interrupt(&self) -> &InterruptHandle {
        &self.interrupt
    }

    /// Called when the `Db` is dropped: rolls back its transaction.
    pub(super) fn close(self: &Arc<Handle>) {
        self.closed.store(true, Ordering::Relaxed);
        // If SQLite has no mutexes, the application may use it as soon as it has dropped our last connection, so
        // nothing can be left to a background thread.
        let may_wait = process::serial().is_none();
        let is_large = self.enter().connection().wal().is_large();
        if is_large && may_wait {
            self.is_close_deferred.store(true, Ordering::Relaxed);
            reclaim::free(DeferredRollback(Arc::clone(self)));
        } else {
            self.roll_back();
        }
    }

    fn roll_back(&self) {
        let entered = self.enter();
        entered.roll_back();
        entered.connection().release();
    }

    /// Finalizes a statement of this connection.
    ///
    /// # Safety
    /// The statement is not used any more.
    pub(super) unsafe fn finalize(self: &Arc<Handle>, stmt: *mut sqlite::sqlite3_stmt) {
        if self.is_close_deferred.load(Ordering::Relaxed) {
            return reclaim::free(DeferredFinalize(Arc::clone(self), stmt));
        }
        let _entered = self.enter();
        // SAFETY: the statement is open, nothing else uses it, and this thread has entered its connection. The result
        // repeats the error of the last step.
        unsafe { sqlite::sqlite3_finalize(stmt) };
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.interrupt.retire();
        let _serial = process::serial();
        // SAFETY: there are no other references to the connection, and all statements are finalized, since
        // each held a reference to this handle.
        let rc = unsafe { sqlite::sqlite3_close(self.db) };
        if rc != sqlite::SQLITE_OK {
            // SQLite may still use the state that its files point to: leak it.
            error!("SQLite refused to close a connection: result code {rc}");
            let unused = Box::new(Shared::new(false, self.shared.temp.clone()));
            Box::leak(std::mem::replace(&mut self.shared, unused));
        }
    }
}

/// Rolls back a connection's transaction when dropped.
struct DeferredRollback(Arc<Handle>);

impl Drop for DeferredRollback {
    fn drop(&mut self) {
        self.0.roll_back();
    }
}

/// Finalizes a statement when dropped.
struct DeferredFinalize(Arc<Handle>, *mut sqlite::sqlite3_stmt);

// SAFETY: the statement is only used with its connection's lock held, and SQLite statements may be used on any thread.
unsafe impl Send for DeferredFinalize {}

impl Drop for DeferredFinalize {
    fn drop(&mut self) {
        let _entered = self.0.enter();
        // SAFETY: as in `Handle::finalize`.
        unsafe { sqlite::sqlite3_finalize(self.1) };
    }
}

/// A guard that gives the current thread exclusive access to the connection.
pub(super) struct Entered<'a> {
    handle: &'a Handle,
    entered_at: Mark,
    /// The connection that the thread had entered before.
    outside: *const Shared,
    /// Released after the connection.
    _serial: Option<MutexGuard<'static, ()>>,
}

impl Entered<'_> {
    pub(super) fn db(&self) -> *mut sqlite::sqlite3 {
        self.handle.db
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.handle.shared
    }

    /// Borrows the state of the connection. The borrow has to end before the next call into SQLite.
    pub(super) fn connection(&self) -> RefMut<'_, Connection> {
        self.shared().connection.borrow_mut()
    }

    /// Converts the result code of the last call on the connection into a `Result`.
    pub(super) fn check(&self, rc: c_int) -> Result<(), Error> {
        match rc {
            sqlite::SQLITE_OK => Ok(()),
            rc => Err(self.error(rc)),
        }
    }

    /// Returns the error for the result code of the last call on the connection.
    pub(super) fn error(&self, rc: c_int) -> Error {
        // SAFETY: the connection is open, and this thread has entered it.
        let last = || unsafe { Error::last(self.db(), rc) };
        // A virtual table may turn the I/O error into one that calls the database corrupt.
        let may_be_damage = matches!(rc & 0xff, sqlite::SQLITE_IOERR | sqlite::SQLITE_CORRUPT);
        let damaged = self.connection().take_damaged().filter(|_| may_be_damage);
        damaged.map_or_else(last, Error::from)
    }

    /// Rolls back the open explicit transaction, if any.
    pub(super) fn roll_back(&self) {
        self.shared().is_aborted.set(false);
        self.shared().abort_cause.set(None);
        // SAFETY: the connection is open, and this thread has entered it.
        if unsafe { sqlite::sqlite3_get_autocommit(self.db()) } == 0 {
            // ROLLBACK fails only if there is no transaction.
            self.execute(c"ROLLBACK");
        }
    }

    /// If the cached schema may be stale, makes SQLite reload it and re-prepare all statements as soon as that is safe.
    /// Call this before each statement.
    pub(super) fn refresh_schema(&self) -> Result<(), Error> {
        let connection = &self.shared().connection;
        if self.shared().interrupts.take_unhandled() {
            connection.borrow_mut().invalidate_schema();
        }
        if !connection.borrow().is_schema_stale() {
            return Ok(());
        }
        if self.uses_schema() {
            connection.borrow_mut().invalidate_schema();
            return Ok(());
        }
        let sql = c"PRAGMA writable_schema = RESET";
        let mut stmt = null_mut();
        // SQLite drops the cached schema while it prepares this statement.
        // SAFETY: the connection is open, and this thread has entered it; the SQL is NUL-terminated.
        self.check(self.internally(|| unsafe {
            sqlite::sqlite3_prepare_v2(self.db(), sql.as_ptr(), -1, &mut stmt, null_mut())
        }))?;
        // SAFETY: the statement is new, and not used again.
        unsafe { sqlite::sqlite3_finalize(stmt) };
        connection.borrow_mut().schema_dropped();
        self.expire_statements();
        Ok(())
    }

    /// Returns whether a running statement, or a transaction on any of the connection's databases, depends on the
    /// cached schema. Dropping it would free tables that the statement is using, and keep ROLLBACK from undoing schema
    /// changes.
    fn uses_schema(&self) -> bool {
        // SAFETY: the connection is open, and this thread has entered it; null stands for all of its databases.
        unsafe {
            let next = |stmt: &_| {
                Some(sqlite::sqlite3_next_stmt(self.db(), *stmt)).filter(|it| !it.is_null())
            };
            let mut statements = std::iter::successors(next(&null_mut()), next);
            sqlite::sqlite3_txn_state(self.db(), std::ptr::null()) != sqlite::SQLITE_TXN_NONE
                || statements.any(|stmt| sqlite::sqlite3_stmt_busy(stmt) != 0)
        }
    }

    /// Makes SQLite re-prepare each statement before its next run. On its own, SQLite notices a schema change only in
    /// statements that open a table of the changed database, and would miss, for example, a query on a view of
    /// constants.
    pub(super) fn expire_statements(&self) {
        let shared = std::ptr::from_ref(self.shared()).cast_mut().cast();
        // Setting an authorizer expires all statements, since it might not allow them. It fails only for a closed connection.
        // SAFETY: the connection is open, and this thread has entered it; `shared` outlives it.
        unsafe { sqlite::sqlite3_set_authorizer(self.db(), Some(authorize), shared) };
    }

    /// Turns syncs off before the first statement, since the VFS ignores them. This loads the schema.
    pub(super) fn switch_syncs_off(&self) -> Result<(), Error> {
        if !self.shared().has_syncs.get() || self.connection().main().is_none() {
            return Ok(());
        }
        let rc = self.internally(|| self.execute(c"PRAGMA synchronous=OFF"));
        // If the schema is corrupt, statements that need it report that themselves. Others still work, so the database
        // can be deleted.
        if [sqlite::SQLITE_INTERRUPT, sqlite::SQLITE_NOMEM].contains(&rc) {
            return Err(Error::from_code(rc));
        }
        self.shared().has_syncs.set(false);
        Ok(())
    }

    /// Runs one of this crate's own statements, which the authorizer neither restricts nor records.
    pub(super) fn internally(&self, run: impl FnOnce() -> c_int) -> c_int {
        self.shared().is_internal.set(true);
        let rc = run();
        self.shared().is_internal.set(false);
        rc
    }

    /// Executes a statement that returns no rows. Returns the result code.
    pub(super) fn execute(&self, sql: &CStr) -> c_int {
        // SAFETY: the connection is open, and this thread has entered it; no callback is given.
        unsafe { sqlite::sqlite3_exec(self.db(), sql.as_ptr(), None, null_mut(), null_mut()) }
    }
}

impl Drop for Entered<'_> {
    #[inline]
    fn drop(&mut self) {
        ffi::set_inside(self.outside);
        self.shared().memory.add_since(self.entered_at);
        self.handle.locked.store(false, Ordering::Release);
    }
}

/// # Safety
/// SQLite calls this with the connection's `Shared`, within a call that was made with the lock
/// held.
pub(super) unsafe extern "C" fn on_progress(shared: *mut c_void) -> c_int {
    // SAFETY: guaranteed by the caller.
    let shared = unsafe { &*shared.cast::<Shared>() };
    c_int::from(shared.budget.spend() || shared.interrupts.is_permanent())
}

/// Returns how many free pages auto-vacuum should remove on commit: all of them, or none if the database is being
/// deleted, since vacuuming a corrupt database would fail.
///
/// # Safety
/// As for [`on_progress`].
pub(super) unsafe extern "C" fn on_autovacuum(
    shared: *mut c_void,
    _database: *const c_char,
    _pages: c_uint,
    free_pages: c_uint,
    _page_size: c_uint,
) -> c_uint {
    // SAFETY: guaranteed by the caller.
    let shared = unsafe { &*shared.cast::<Shared>() };
    if shared.connection.borrow().is_deleting() {
        0
    } else {
        free_pages
    }
}

/// # Safety
/// As for [`on_progress`].
pub(super) unsafe extern "C" fn on_commit(shared: *mut c_void) -> c_int {
    // SAFETY: guaranteed by the caller.
    let shared = unsafe { &*shared.cast::<Shared>() };
    c_int::from(!shared.connection.borrow_mut().commit_begins())
}
