//! Diesel with r2d2, which checks its connections without being asked to.

use std::ffi::CStr;

use diesel::connection::SimpleConnection;
use diesel::prelude::*;
use diesel::r2d2::{self, ConnectionManager, CustomizeConnection, Pool};
use diesel::result::{DatabaseErrorKind, Error};
use libsqlite3_sys::{SQLITE_CONSTRAINT_PRIMARYKEY, sqlite3_errstr};

use crate::suite::{Body, Driver, Failure, Result, Session, TIMEOUT};

crate::suite::tests!(Diesel);

diesel::table! {
    entry {
        id -> BigInt,
    }
}

struct Diesel(Pool<ConnectionManager<SqliteConnection>>);

#[derive(Debug)]
struct BusyTimeout;

impl CustomizeConnection<SqliteConnection, r2d2::Error> for BusyTimeout {
    fn on_acquire(&self, db: &mut SqliteConnection) -> std::result::Result<(), r2d2::Error> {
        db.batch_execute("PRAGMA busy_timeout = 5000")
            .map_err(r2d2::Error::QueryError)
    }
}

impl Driver for Diesel {
    fn connect(path: &str, size: u32) -> Self {
        let pool = Pool::builder()
            .max_size(size)
            .connection_timeout(TIMEOUT)
            .connection_customizer(Box::new(BusyTimeout));
        Diesel(
            pool.build(ConnectionManager::new(format!("file:{path}")))
                .unwrap(),
        )
    }

    fn run(&self, body: Body<'_>) -> Result {
        body(&mut *self.0.get().unwrap())
    }

    fn immediate_transaction(&self, body: Body<'_>) -> Result {
        self.0.get().unwrap().immediate_transaction(|db| body(db))
    }

    /// Diesel passes on only SQLite's message, so its callers have to treat every I/O error as an unknown outcome.
    fn reports(&self, code: i32) -> Failure {
        if code == SQLITE_CONSTRAINT_PRIMARYKEY {
            return Failure::Code(code);
        }
        // SAFETY: SQLite returns a static string for any code.
        let message = unsafe { CStr::from_ptr(sqlite3_errstr(code)) };
        Failure::Other(message.to_string_lossy().into_owned())
    }
}

impl Session for SqliteConnection {
    fn insert(&mut self, id: i64) -> Result {
        diesel::insert_into(entry::table)
            .values(entry::id.eq(id))
            .execute(self)?;
        Ok(())
    }

    fn insert_and_fetch(&mut self, id: i64) -> Result<i64> {
        let insert = diesel::insert_into(entry::table).values(entry::id.eq(id));
        Ok(insert.returning(entry::id).get_result(self)?)
    }

    fn execute(&mut self, sql: &'static str) -> Result {
        Ok(self.batch_execute(sql)?)
    }

    fn transaction(&mut self, body: Body<'_>) -> Result {
        Connection::transaction(self, |db| body(db))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::DatabaseError(DatabaseErrorKind::UniqueViolation, _) => {
                Failure::Code(SQLITE_CONSTRAINT_PRIMARYKEY)
            }
            other => Failure::Other(other.to_string()),
        }
    }
}
