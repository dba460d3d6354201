//! A connection to a database, configured as in dqlite.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::fmt;
use std::sync::Arc;

use libsqlite3_sys as sqlite;

use super::authorizer::authorize;
use super::handle::{Handle, on_autovacuum, on_commit, on_progress};
use super::stmt::Stmt;
use crate::connection::guard::PageGuard;
use crate::connection::shared::{Deadline, Notice, Shared};
use crate::connection::{Access, Write, WriteSet};
use crate::ffi;
use crate::ffi::alloc::{self, Mark};
use crate::ffi::process;
use crate::ffi::vfs::PATHNAME_MAX;
use crate::functions::{Registered, admin, math, random};
use crate::{Error, InterruptHandle, PAGE_SIZE, PageNo, TableName, Version, Vfs};

/// The number of steps (see [`Db::set_notice`]) in which SQLite loads a schema of about 500 tables and indexes, which
/// takes a few milliseconds. Each object costs about as much time as a thousand steps of a query.
pub const SCHEMA_STEPS: u64 = 4000;

/// A connection to a database.
///
/// Its [`Access`] says which version it reads and whether it may write; see the crate documentation for the order of
/// calls. Dropping it rolls back any open transaction. Its statements may be dropped after it, but not used.
pub struct Db {
    pub(super) handle: Arc<Handle>,
}

/// The result of [`Db::prepare`].
#[derive(Debug)]
pub struct Prepared {
    /// The first statement in the SQL, or `None` if there is only whitespace and comments before `tail`.
    pub stmt: Option<Stmt>,
    /// Offset of the remaining SQL.
    pub tail: usize,
}

/// The state of the transaction on the database. Temporary databases do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnState {
    /// No transaction: the next read pins a version.
    None,
    /// The transaction reads a pinned version.
    Read,
    /// The transaction holds SQLite's write lock.
    Write,
}

impl Db {
    /// Opens a connection to a database in the state `initial`.
    ///
    /// `name` is the database's key, 1 to 504 bytes long. It appears in `PRAGMA database_list`, and in the error for a
    /// [damaged page](crate::DamagedPage), which is SQLITE_IOERR (10). Names that are
    /// special to SQLite (`:memory:`, or ending in `-wal` or `-journal`) and names containing a NUL fail with
    /// SQLITE_CANTOPEN (14).
    ///
    /// As in dqlite, foreign keys and extended result codes are on, and syncs are off. There is no busy handler and
    /// there are no checkpoints. The statements listed in `vfsAuthorizer` in dqlite's `src/vfs.c` fail with SQLITE_AUTH
    /// (23). The connection needs a grant before its first statement.
    ///
    /// The schema is loaded lazily by the first statement, so opening is equally fast for any database.
    ///
    /// A corrupt database can be opened too. Statements that read corrupt pages fail, often with SQLITE_CORRUPT (11),
    /// but `PRAGMA delete_database` works.
    pub fn open(vfs: &Arc<Vfs>, name: &[u8], initial: Version) -> Result<Db, Error> {
        let cannot_open = || Error::from_code(sqlite::SQLITE_CANTOPEN);
        let special = name == b":memory:" || name.ends_with(b"-wal") || name.ends_with(b"-journal");
        let is_too_long = name.len() > PATHNAME_MAX as usize - 8;
        if name.is_empty() || is_too_long || special || name.contains(&0) {
            return Err(cannot_open());
        }
        let database = name;
        // Where SQLite would parse the name as a URI, pass a URI whose path is the name.
        let (name, uri_flag) = if !vfs.names_are_plain && name.starts_with(b"file:") {
            let path: String = name.iter().map(|byte| format!("%{byte:02X}")).collect();
            (
                CString::new(format!("file:{path}")),
                sqlite::SQLITE_OPEN_URI,
            )
        } else {
            (CString::new(name), 0)
        };
        let name = name.map_err(|_| cannot_open())?;
        if initial.page_count() == 0 {
            return Err(Error::from_code(sqlite::SQLITE_NOTADB));
        }

        crate::pages::sigbus::stay_in_front();
        let mut shared = Box::new(Shared::new(vfs.names_are_plain, vfs.temp.clone()));
        shared.is_extended = !vfs.extensions.is_empty();
        shared.connection.borrow_mut().set_database(Some(database));
        shared.connection.borrow_mut().grant(Access {
            pin: initial,
            write: Write::None,
        });
        let mut db = std::ptr::null_mut();
        // Only one thread at a time uses a connection, so it needs no mutex.
        let flags = sqlite::SQLITE_OPEN_READWRITE
            | sqlite::SQLITE_OPEN_NOMUTEX
            | sqlite::SQLITE_OPEN_PRIVATECACHE
            | sqlite::SQLITE_OPEN_EXRESCODE
            | uri_flag;
        let serial = process::serial();
        let before = Mark::now();
        let open = || {
            // SAFETY: all pointers are valid; the name is copied; `shared` lives until the
            // connection is closed.
            unsafe { sqlite::sqlite3_open_v2(name.as_ptr(), &mut db, flags, vfs.name().as_ptr()) }
        };
        let rc = ffi::opening(&shared, || process::extended(&vfs.extensions, open));
        if rc != sqlite::SQLITE_OK {
            // SAFETY: SQLite may return a connection together with an error, to be closed.
            unsafe {
                let error = Error::last(db, rc);
                sqlite::sqlite3_close(db);
                return Err(error);
            }
        }
        drop(serial);
        shared.memory.add_since(before);
        let mut db = Db::of(Handle::new(db, shared));
        db.set_up()?;
        db.set_budget(None);
        db.handle.enter().connection().release();
        Ok(db)
    }

    /// Creates a connection with this handle.
    pub(super) fn of(handle: Handle) -> Db {
        Db {
            handle: Arc::new(handle),
        }
    }

    /// Executes a statement that returns no rows.
    pub(super) fn execute(&self, sql: &CStr) -> Result<(), Error> {
        let entered = self.handle.enter();
        entered.check(entered.execute(sql))
    }

    fn set_up(&self) -> Result<(), Error> {
        let entered = self.handle.enter();
        let db = entered.db();
        let shared = std::ptr::from_ref(entered.shared())
            .cast_mut()
            .cast::<c_void>();
        let none = std::ptr::null_mut::<c_int>();
        let check = |rc| entered.check(rc);
        entered.shared().has_syncs.set(true);
        // SAFETY: the connection is open, and this thread has entered it; each option is followed by arguments
        // of the types that it asks for; `shared` outlives the connection.
        unsafe {
            // Lookaside would preallocate 48 KiB for each connection. It stays if an extension already uses it.
            let (no_buffer, zero) = (std::ptr::null_mut::<c_void>(), 0 as c_int);
            sqlite::sqlite3_db_config(db, sqlite::SQLITE_DBCONFIG_LOOKASIDE, no_buffer, zero, zero);
            // Let SQLite read pages in place through xFetch.
            check(entered.execute(c"PRAGMA mmap_size=9223372036854775807"))?;
            let mut registered = Registered::on(db).map_err(Error::from_code)?;
            check(math::complete(db, &registered))?;
            check(random::add(db, &registered))?;
            check(crate::functions::row_id::register(db, shared))?;
            check(admin::register_put_pages(db, shared))?;
            check(admin::register_declared_types(db))?;
            if entered.shared().is_extended {
                registered.add_modules(db).map_err(Error::from_code)?;
            }
            (entered.shared().effects.registered).get_or_init(|| registered);
            for option in [
                sqlite::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE,
                sqlite::SQLITE_DBCONFIG_ENABLE_FKEY,
            ] {
                check(sqlite::sqlite3_db_config(db, option, 1 as c_int, none))?;
            }
            check(sqlite::sqlite3_set_authorizer(db, Some(authorize), shared))?;
            sqlite::sqlite3_commit_hook(db, Some(on_commit), shared);
            let rc = sqlite::sqlite3_autovacuum_pages(db, Some(on_autovacuum), shared, None);
            check(rc)?;
        }
        Ok(())
    }

    /// Sets the version that the next statements read, and whether they may write.
    ///
    /// Discards commits of this connection whose write sets were taken but not
    /// [published](Db::published). Within an open transaction the pinned version does not change, but
    /// `grant.write` takes effect at once.
    pub fn grant(&mut self, grant: Access) {
        self.handle.enter().connection().grant(grant);
    }

    /// Grants read access to `pin` and starts recording the read set: the pages that the next statements read, up to
    /// `most` of them.
    pub fn grant_noted(&mut self, pin: Version, most: usize) {
        // Virtual tables such as FTS5 cache content for as long as SQLite sees the same version. A new number makes
        // them read it again.
        self.grant(Access {
            pin: pin.renumbered(),
            write: Write::None,
        });
        self.handle.enter().shared().reads.begin(most);
    }

    /// Grants read access to `pin` until [`Db::release`], and asks `guard` before SQLite sees any of its pages.
    pub fn grant_guarded(&mut self, pin: Version, guard: PageGuard) {
        // With a new number, SQLite takes nothing from an earlier read's cache, and leaves nothing for the next.
        let (pin, write) = (pin.renumbered(), Write::None);
        self.grant(Access { pin, write });
        self.handle.enter().shared().guard.set(Some(guard));
    }

    /// Returns the pages read since [`Db::grant_noted`], in order, or `None` if there were too many.
    ///
    /// Rerunning a query on a later version gives the same rows if [none of these pages has
    /// changed](Version::changes_to), unless it depends on the time, random numbers, `PRAGMA page_count` or the like.
    pub fn take_noted(&mut self) -> Option<Vec<PageNo>> {
        self.handle.enter().shared().reads.end()
    }

    /// Ends the grant. Outside a transaction, the connection then holds no version. Until the next grant, statements
    /// that need a version fail with SQLITE_IOERR_SHMLOCK.
    ///
    /// Call this after each job, so that idle connections do not keep old pages alive. After a large transaction it
    /// also frees SQLite's page cache.
    pub fn release(&mut self) {
        let entered = self.handle.enter();
        entered.shared().guard.set(None);
        let drops_cache = entered.connection().release();
        if drops_cache {
            // SAFETY: the connection is open, and this thread has entered it.
            unsafe { sqlite::sqlite3_db_release_memory(entered.db()) };
        }
    }

    /// Frees memory that only serves as a cache: SQLite's page cache, the private WAL and most of the WAL-index. Call
    /// this on idle connections. Within a transaction, it frees only the cached pages that are neither changed nor in use.
    pub fn shrink(&mut self) {
        let entered = self.handle.enter();
        entered.connection().shrink();
        // SAFETY: the connection is open, and this thread has entered it.
        unsafe { sqlite::sqlite3_db_release_memory(entered.db()) };
        entered.shared().memory.invalidate();
    }

    /// Returns the bytes that SQLite has allocated for this connection: statements, schema, cache, and the
    /// values of a running statement. Pages of the database and temporary files do not count.
    pub fn memory(&self) -> usize {
        let entered = self.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it.
        unsafe { entered.shared().memory.bytes(entered.db()) }
    }

    /// Prepares the first statement of `sql`, which ends at its first NUL if it has one.
    ///
    /// If the last byte is NUL, SQLite parses the SQL in place. Otherwise it copies all of it first, so running a
    /// script of many statements takes quadratic time.
    pub fn prepare(&mut self, sql: &[u8]) -> Result<Prepared, Error> {
        let Ok(length) = c_int::try_from(sql.len()) else {
            return Err(Error::from_code(sqlite::SQLITE_TOOBIG));
        };
        let entered = self.handle.enter();
        entered.connection().take_damaged();
        entered.refresh_schema()?;
        entered.switch_syncs_off()?;
        entered.shared().effects.actions.take();
        let mut stmt = std::ptr::null_mut();
        let mut tail: *const c_char = std::ptr::null();
        let start = sql.as_ptr().cast::<c_char>();
        // SAFETY: the connection is open, and this thread has entered it; `start` is valid for `length` bytes.
        let (rc, is_too_large) = alloc::limit_prepare(sql.len(), || unsafe {
            sqlite::sqlite3_prepare_v3(entered.db(), start, length, 0, &mut stmt, &mut tail)
        });
        entered.check(rc).map_err(|mut error| {
            if error.message.starts_with(b"foreign key mismatch") {
                entered.explain_mismatch(&mut error);
            }
            if is_too_large {
                error.message = b"out of memory: preparing this statement takes more than --client-memory-mib; split it, or \
                    pass a long list as one JSON parameter for json_each".to_vec();
            }
            error
        })?;
        let tail = if tail.is_null() {
            sql.len()
        } else {
            tail.addr() - start.addr()
        };
        // SAFETY: the statement is new, and this thread has entered its connection.
        let stmt = (!stmt.is_null()).then(|| unsafe { Stmt::new(Arc::clone(&self.handle), stmt) });
        Ok(Prepared { stmt, tail })
    }

    /// Returns the table that a DROP TABLE drops, or that an INSERT inserts into, in the current schema. This prepares the
    /// statement again.
    pub fn target_table(&mut self, sql: &[u8]) -> Result<Option<TableName>, Error> {
        (self.handle.enter().shared().effects.target).replace(Some(None));
        let prepared = self.prepare(sql);
        let target = self.handle.enter().shared().effects.target.take();
        prepared.map(|_| target.flatten())
    }

    /// Returns the state of the transaction on the database.
    pub fn txn_state(&self) -> TxnState {
        let entered = self.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it.
        let state = |schema| unsafe { sqlite::sqlite3_txn_state(entered.db(), schema) };
        // Checking all schemas is faster than looking one up by name.
        if state(std::ptr::null()) == sqlite::SQLITE_TXN_NONE {
            return TxnState::None;
        }
        match state(c"main".as_ptr()) {
            sqlite::SQLITE_TXN_WRITE => TxnState::Write,
            sqlite::SQLITE_TXN_READ => TxnState::Read,
            _ => TxnState::None,
        }
    }

    /// Returns whether no explicit transaction is open. An aborted one counts as open.
    pub fn autocommit(&self) -> bool {
        let entered = self.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it.
        let autocommit = unsafe { sqlite::sqlite3_get_autocommit(entered.db()) != 0 };
        autocommit && !entered.shared().is_aborted.get()
    }

    /// Switches foreign keys on or off. Unlike the PRAGMA, this works inside a transaction, whose count of deferred
    /// violations then misses what is changed while they are off.
    pub fn set_foreign_keys(&mut self, on: bool) -> Result<(), Error> {
        self.configure_foreign_keys(on.into()).map(drop)
    }

    /// Returns whether foreign keys are on.
    pub fn has_foreign_keys(&self) -> bool {
        self.configure_foreign_keys(-1) == Ok(true)
    }

    /// Returns whether the open transaction violates a deferred foreign key, by SQLite's count.
    pub fn has_deferred_violations(&self) -> bool {
        let (entered, option) = (self.handle.enter(), sqlite::SQLITE_DBSTATUS_DEFERRED_FKS);
        let (mut found, mut highest) = (0, 0);
        // SAFETY: the connection is open, and this thread has entered it; both results are valid for a write.
        unsafe { sqlite::sqlite3_db_status(entered.db(), option, &mut found, &mut highest, 0) };
        found != 0
    }

    /// Sets them unless `value` is negative, and returns whether they are on.
    fn configure_foreign_keys(&self, value: c_int) -> Result<bool, Error> {
        let entered = self.handle.enter();
        let (option, mut is_on): (_, c_int) = (sqlite::SQLITE_DBCONFIG_ENABLE_FKEY, 0);
        // SAFETY: the connection is open, and this thread has entered it; the option takes arguments of these types.
        let rc = unsafe { sqlite::sqlite3_db_config(entered.db(), option, value, &raw mut is_on) };
        entered.check(rc).map(|()| is_on != 0)
    }

    /// Returns whether there may be an attached database.
    pub fn has_attached(&self) -> bool {
        self.handle.enter().shared().has_attached.get()
    }

    /// Returns the write sets of the transactions committed since the last call, in order.
    pub fn take_captures(&mut self) -> Vec<WriteSet> {
        self.handle.enter().connection().take_captures()
    }

    /// Tells the connection that all write sets taken so far have become versions, the last of them
    /// `version`. The next statements read that version.
    ///
    /// Call this before the next grant.
    pub fn published(&mut self, version: &Version) {
        self.handle.enter().connection().published(version);
    }

    /// Returns whether, since the last call, a statement could not write because the grant was
    /// [`Write::None`].
    pub fn wanted_write(&mut self) -> bool {
        self.handle.enter().connection().take_wanted_write()
    }

    /// Makes `PRAGMA delete_database` and `dq_put_pages` fail with SQLITE_AUTH (23) from now on.
    pub fn forbid_replacement(&mut self) {
        self.handle.enter().shared().forbids_replacement.set(true);
    }

    /// Allows `PRAGMA writable_schema = ON` from now on, with which a statement can make the database unreadable.
    pub fn allow_writable_schema(&mut self) {
        self.handle
            .enter()
            .shared()
            .allows_writable_schema
            .set(true);
    }

    /// Returns whether, since the last call, a statement has failed because of [`Db::forbid_replacement`].
    pub fn wanted_replacement(&mut self) -> bool {
        self.handle.enter().shared().wanted_replacement.take()
    }

    /// Sets whether a commit fails if the database would have fewer pages.
    pub fn forbid_shrinking(&mut self, on: bool) {
        self.handle.enter().connection().forbid_shrinking(on);
    }

    /// Returns whether, since the last call, a commit has failed because of [`Db::forbid_shrinking`].
    pub fn wanted_to_shrink(&mut self) -> bool {
        self.handle.enter().connection().take_wanted_to_shrink()
    }

    /// Returns whether, since the last call, a statement has been prepared that runs a trigger whose name begins with
    /// [`DUPLICATES_TRIGGER`](crate::DUPLICATES_TRIGGER).
    pub fn has_met_duplicates_trigger(&mut self) -> bool {
        self.handle
            .enter()
            .shared()
            .has_met_duplicates_trigger
            .take()
    }

    /// Returns whether the connection can be reused for another client: it has no open transaction, and no statement
    /// that [configures](crate::Actions::configures) it has been prepared. Always false with an extension, whose
    /// effects are unknown.
    pub fn is_clean(&self) -> bool {
        !self.is_aborted() && self.handle.enter().is_clean()
    }

    /// Makes `last_insert_rowid()`, `changes()` and `total_changes()` in SQL start from 0, as on a new connection.
    pub fn reset_counters(&mut self) -> Result<(), Error> {
        self.handle.enter().reset_counters()
    }

    /// Returns the rowid of the last insert of this connection.
    pub fn last_insert_rowid(&self) -> i64 {
        let entered = self.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it.
        unsafe { sqlite::sqlite3_last_insert_rowid(entered.db()) }
    }

    /// Returns the number of rows changed by the last INSERT, UPDATE or DELETE.
    pub fn changes(&self) -> i32 {
        let entered = self.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it.
        unsafe { sqlite::sqlite3_changes(entered.db()) }
    }

    /// Returns a handle that interrupts this connection from other threads.
    pub fn interrupt_handle(&self) -> InterruptHandle {
        self.handle.interrupt().clone()
    }

    /// Makes the connection usable again after a statement has failed with SQLITE_INTERRUPT. Returns false if that is
    /// impossible, in which case the connection can only be dropped.
    ///
    /// SQLite clears an interrupt only when no statement is active, and an R-tree keeps one active until the
    /// transaction that wrote to it ends, so even ROLLBACK fails. Such a transaction is rolled back and marked as
    /// [aborted](Db::abort_transaction).
    pub fn clear_interrupt(&mut self) -> bool {
        let is_in_transaction = !self.autocommit();
        let run = |sql| {
            let entered = self.handle.enter();
            entered.internally(|| entered.execute(sql))
        };
        if !is_in_transaction || run(c"SELECT 1") != sqlite::SQLITE_INTERRUPT {
            return true;
        }
        // An interrupted write rolls its transaction back. This statement has no whitespace, which is where the parser
        // would notice the interrupt, and it could do nothing within a transaction even if it ran.
        run(c"VACUUM;");
        self.abort_transaction()
    }

    /// Call this when SQLite has rolled back a transaction that the client still believes to be open. Instead of
    /// autocommitting one by one, statements then fail with SQLITE_ABORT_ROLLBACK (516) until the client sends COMMIT
    /// or ROLLBACK. Returns false if SQLite is still interrupted.
    pub fn abort_transaction(&mut self) -> bool {
        let entered = self.handle.enter();
        // Set even if another interrupt hits the BEGIN, so that no statement can autocommit.
        entered.shared().is_aborted.set(true);
        entered.internally(|| entered.execute(c"BEGIN")) == sqlite::SQLITE_OK
    }

    /// Rolls back the open transaction, if any, and marks it as [aborted](Db::abort_transaction). If the client does
    /// not know yet, the first statement that is refused reports `cause`.
    pub fn revoke_transaction(&mut self, cause: Option<Error>) {
        if !self.autocommit() {
            self.rollback();
            self.abort_transaction();
            self.handle.enter().shared().abort_cause.set(cause);
        }
    }

    /// Returns whether the transaction is [aborted](Db::abort_transaction).
    pub fn is_aborted(&self) -> bool {
        self.handle.enter().shared().is_aborted.get()
    }

    /// Sets a budget of virtual machine steps shared by all following statements; `None` removes it. A statement that
    /// exceeds it fails with SQLITE_INTERRUPT (9). The limit is accurate to within an eighth.
    ///
    /// With a budget, a statement also fails if it would block on disk I/O, either to read a non-resident page or to
    /// spill a sort. Write transactions do block for pages.
    pub fn set_budget(&mut self, steps: Option<u64>) {
        self.limit_steps(steps, None);
    }

    /// Makes the current budget end at a deadline too, since a step can take any time. That is checked every thousand steps.
    pub fn set_deadline(&mut self, deadline: Option<Deadline>) {
        self.handle.enter().shared().budget.deadline.set(deadline);
    }

    /// Like [`Db::set_budget`], but a statement that exceeds the budget or is about to block on disk I/O continues.
    /// `notice` is then called once, from within the statement.
    pub fn set_notice(&mut self, steps: u64, notice: Notice) {
        self.limit_steps(Some(steps), Some(notice));
    }

    fn limit_steps(&mut self, steps: Option<u64>, notice: Option<Notice>) {
        let entered = self.handle.enter();
        let shared = entered.shared();
        if shared.budget.is_over() {
            entered.connection().invalidate_schema();
        }
        let period = shared.budget.set(steps, notice);
        let context = std::ptr::from_ref(shared).cast_mut().cast::<c_void>();
        // SAFETY: the connection is open, and this thread has entered it; `shared` outlives it.
        unsafe {
            sqlite::sqlite3_progress_handler(entered.db(), period, Some(on_progress), context);
        }
    }

    /// Returns whether an extension may have added functions, whose calls can have any effect.
    pub fn is_extended(&self) -> bool {
        self.handle.enter().shared().is_extended
    }

    /// Returns whether a statement has exceeded the budget since it was set.
    pub fn over_budget(&self) -> bool {
        self.handle.enter().shared().budget.is_over()
    }

    /// Returns whether a statement has exceeded the budget only because it would have blocked on disk I/O.
    pub fn would_wait(&self) -> bool {
        self.handle.enter().shared().budget.has_refused()
    }

    /// Limits the total size of the distinct pages that a transaction may change. The limit is in bytes and at least
    /// one page. A transaction that exceeds it fails with SQLITE_FULL (13) and is rolled back.
    pub fn set_page_limit(&mut self, bytes: usize) {
        let pages = (bytes / PAGE_SIZE).max(1);
        self.handle.enter().connection().set_page_limit(pages);
    }

    /// Returns whether a transaction has exceeded the page limit since the last call.
    pub fn take_over_page_limit(&mut self) -> bool {
        self.handle.enter().connection().take_over_page_limit()
    }

    /// Rolls back the open explicit transaction, if any.
    pub fn rollback(&mut self) {
        self.handle.enter().roll_back();
    }

    /// Returns the number of the version that an open transaction or running statement has pinned.
    pub fn pinned(&self) -> Option<u64> {
        self.handle.enter().connection().pinned()
    }

    /// Returns the pinned version. The clone keeps its pages in memory.
    pub fn pinned_version(&self) -> Option<Version> {
        self.handle.enter().connection().pinned_version().cloned()
    }
}

#[cfg(all(test, feature = "bundled-sqlite"))]
impl Db {
    /// Returns the raw SQLite handle, for tests that have the connection to themselves.
    pub(crate) fn raw(&mut self) -> *mut sqlite::sqlite3 {
        self.handle.enter().db()
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        self.handle.close();
    }
}

impl fmt::Debug for Db {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Db(..)")
    }
}

#[cfg(all(test, feature = "bundled-sqlite"))]
mod tests {
    use super::*;
    use crate::ffi::alloc;

    #[test]
    fn memory_matches_what_sqlite_reports() {
        let vfs = Vfs::register().unwrap();
        let mut db = Version::empty(1).open_to_read(&vfs, b"counted").unwrap();
        db.prepare(b"SELECT 1").unwrap();
        let opened = db.memory();
        let sql = format!("SELECT {}", vec!["?"; 200].join("+"));
        let prepare = |db: &mut Db| db.prepare(sql.as_bytes()).unwrap().stmt.unwrap();
        let statements: Vec<_> = (0..1000).map(|_| prepare(&mut db)).collect();
        let counted = db.memory() - opened;
        // SAFETY: the connection is open, and used by this thread alone.
        let reported = unsafe { alloc::ask(db.handle.enter().db()) };
        assert!(counted > 1000 * sql.len());
        assert!(
            counted.abs_diff(reported) < counted / 10,
            "{counted} counted, {reported} reported"
        );
        drop(statements);
        assert!(db.memory() < opened + 10_000, "{opened}, {}", db.memory());
    }
}
