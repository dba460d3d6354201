//! Queries about the connection that is calling the VFS, and its busy handler.

use super::abi::{self, Api, Db, Text};
use super::{drivers, file, rollback, stepping};
use crate::database::{Connection, Statement};
use dq_wire::sql::{begins_with, pattern, words};
use std::cell::Cell;
use std::ffi::{CStr, c_int, c_void};
use std::hash::{DefaultHasher, Hasher};
use std::ptr;
use std::time::Duration;

/// A statement that starts with one of these, and is not read-only, always takes a write lock.
const LOCKING_KEYWORDS: [&str; 6] = ["BEGIN", "DELETE", "INSERT", "REPLACE", "UPDATE", "WITH"];

thread_local! {
    /// While the VFS runs a busy handler: how long that handler has asked to sleep.
    static DEFERRED_SLEEP: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Records the sleep of a busy handler that the VFS is running, so that it can wait for the lock
/// instead and wake up at the grant. Returns false for any other sleep.
pub(super) fn defer_sleep(duration: Duration) -> bool {
    let total = DEFERRED_SLEEP
        .get()
        .map(|total| total.saturating_add(duration));
    DEFERRED_SLEEP.set(total);
    total.is_some()
}

/// The argument of `SQLITE_FCNTL_BUSYHANDLER`.
#[repr(C)]
pub(super) struct BusyHandler {
    call: Option<unsafe extern "C" fn(*mut c_void) -> c_int>,
    argument: *mut c_void,
}

/// Pointers that SQLite provides when it opens a database file. They stay valid until it closes the
/// file, and it holds the connection's mutex, which is recursive, whenever it calls the VFS.
pub(super) struct Caller {
    pub(super) api: &'static Api,
    /// The pointer that `sqlite3_db_filename` returns for this file.
    path: Text,
    /// Indirect because connections with a shared cache take turns at one file.
    pub(super) db: Cell<*const Db>,
    pub(super) busy_handler: Cell<*const BusyHandler>,
}

impl Caller {
    pub(super) fn new(api: &'static Api, path: Text) -> Caller {
        Caller {
            api,
            path,
            db: Cell::new(ptr::null()),
            busy_handler: Cell::new(ptr::null()),
        }
    }

    fn db(&self) -> Option<Db> {
        // SAFETY: null, or valid as described at the type.
        unsafe { self.db.get().as_ref() }
            .copied()
            .filter(|db| !db.is_null())
    }

    /// The pointer that SQLite passes to `xOpen` for this file's WAL.
    pub(super) fn wal_name(&self) -> Text {
        // SAFETY: the path is the one that `xOpen` received.
        unsafe { (self.api.filename_wal)(self.path) }
    }

    /// Returns the first result of `inspect` for a running statement.
    fn find_running<T>(&self, inspect: impl Fn(Running<'_>) -> Option<T>) -> Option<T> {
        let (db, mut statement) = (self.db()?, ptr::null_mut());
        loop {
            // SAFETY: the connection is valid, and no statement is finalized during the loop.
            let running = unsafe {
                statement = (self.api.next_stmt)(db, statement);
                if statement.is_null() {
                    return None;
                }
                if (self.api.stmt_busy)(statement) == 0 {
                    continue;
                }
                let sql = (self.api.sql)(statement);
                Running {
                    sql: if sql.is_null() {
                        &[]
                    } else {
                        CStr::from_ptr(sql).to_bytes()
                    },
                    is_read_only: (self.api.stmt_readonly)(statement) != 0,
                    has_columns: (self.api.column_count)(statement) != 0,
                }
            };
            if let Some(found) = inspect(running) {
                return Some(found);
            }
        }
    }
}

struct Running<'a> {
    sql: &'a [u8],
    is_read_only: bool,
    has_columns: bool,
}

impl Running<'_> {
    fn sql_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        hasher.write(self.sql);
        hasher.finish()
    }

    fn starts_with(&self, keyword: &str) -> bool {
        let start = self.sql.trim_ascii_start().get(..keyword.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(keyword.as_bytes()))
    }
}

impl Connection for Caller {
    fn running_returning(&self) -> Option<String> {
        self.find_running(|it| {
            let sql =
                (!it.is_read_only && it.has_columns).then(|| String::from_utf8_lossy(it.sql))?;
            // PRAGMA, EXPLAIN and some forms of ALTER TABLE have columns too.
            let returns = begins_with(&sql, &LOCKING_KEYWORDS)
                && words(&sql).any(|word| word.eq_ignore_ascii_case("RETURNING"));
            returns.then(|| pattern(&sql))
        })
    }

    fn drops_commit_error(&self) -> bool {
        // SAFETY: the connection is valid.
        let is_stepping = |db| unsafe { stepping::is_stepping(self.api, db) };
        self.running_returning().is_some()
            && (drivers::has_pdo() || !self.db().is_some_and(is_stepping))
    }

    fn is_query_only(&self) -> bool {
        // SAFETY: the connection is valid.
        self.db()
            .is_some_and(|db| unsafe { file::is_query_only(self.api, db) })
    }

    fn let_rollback_succeed(&self) {
        if let Some(db) = self.db() {
            // SAFETY: the connection is valid.
            unsafe { rollback::expect(self.api, db) }
        }
    }

    fn running_write(&self) -> Option<Statement> {
        self.find_running(|it| {
            (!it.is_read_only).then(|| Statement {
                sql_hash: it.sql_hash(),
                always_locks: LOCKING_KEYWORDS.iter().any(|word| it.starts_with(word)),
            })
        })
    }

    fn is_running(&self, keywords: &[&str]) -> bool {
        let matches = |it: Running<'_>| begins_with(&String::from_utf8_lossy(it.sql), keywords);
        self.find_running(|it| matches(it).then_some(())).is_some()
    }

    fn running_query(&self) -> Option<u64> {
        self.find_running(|it| Some(it.sql_hash()))
    }

    fn is_ending_transaction(&self) -> bool {
        self.running_write().is_none()
            && self
                .find_running(|it| (!it.has_columns).then_some(()))
                .is_some()
    }

    fn may_have_committed_another(&self) -> bool {
        // SAFETY: the connection is valid, and so are the names and paths that it returns.
        self.db().is_some_and(|db| unsafe {
            (0..)
                .map(|index| (self.api.db_name)(db, index))
                .take_while(|name| !name.is_null())
                .map(|name| (name, (self.api.db_filename)(db, name)))
                .take_while(|&(_, path)| path != self.path)
                // Temporary and in-memory databases have no path, and can still roll back.
                .filter(|&(_, path)| !path.is_null() && *path != 0)
                .any(|(name, _)| (self.api.txn_state)(db, name) == abi::TXN_WRITE)
        })
    }

    fn has_attached_database(&self) -> bool {
        // SAFETY: the connection is valid. Databases 0 and 1 are `main` and `temp`.
        self.db()
            .is_none_or(|db| unsafe { !(self.api.db_name)(db, 2).is_null() })
    }

    fn has_several_databases(&self) -> bool {
        // SAFETY: the connection is valid.
        let has_temp = |db| unsafe { !(self.api.db_filename)(db, c"temp".as_ptr()).is_null() };
        self.has_attached_database() || self.db().is_some_and(has_temp)
    }

    fn is_in_explicit_transaction(&self) -> bool {
        // SAFETY: the connection is valid.
        self.db()
            .is_some_and(|db| unsafe { (self.api.get_autocommit)(db) == 0 })
    }

    fn has_read(&self) -> bool {
        // SAFETY: the connection is valid, and so are the names that it returns.
        self.db().is_some_and(|db| unsafe {
            (0..)
                .map(|index| (self.api.db_name)(db, index))
                .take_while(|name| !name.is_null())
                .find(|&name| (self.api.db_filename)(db, name) == self.path)
                .is_some_and(|name| (self.api.txn_state)(db, name) != 0)
        })
    }

    fn busy_wait(&self) -> Option<Duration> {
        // SAFETY: null, or valid as described at the type.
        let handler = unsafe { self.busy_handler.get().as_ref() }?;
        let call = handler.call?;
        let outer = DEFERRED_SLEEP.replace(Some(Duration::ZERO));
        // SAFETY: SQLite provides the handler so that a VFS can call it while it waits for a lock.
        let keeps_waiting = unsafe { call(handler.argument) } != 0;
        // A handler that sleeps by other means has done its waiting, and leaves zero here.
        DEFERRED_SLEEP.replace(outer).filter(|_| keeps_waiting)
    }
}
