//! rusqlite, with a pool that checks nothing.

use std::sync::Mutex;

use rusqlite::{Connection, Savepoint, Transaction};

use super::{Body, Driver, Failure, INSERT, INSERT_RETURNING, Result, Session};

super::tests!(Rusqlite);

struct Rusqlite(Mutex<Vec<Connection>>);

impl Driver for Rusqlite {
    fn connect(path: &str, size: u32) -> Self {
        let open = |_| Connection::open(format!("file:{path}")).unwrap();
        Rusqlite(Mutex::new((0..size).map(open).collect()))
    }

    fn run(&self, body: Body<'_>) -> Result {
        let mut db = self.0.lock().unwrap().pop().expect("one for each caller");
        let result = body(&mut db);
        self.0.lock().unwrap().push(db);
        result
    }

    /// Written by hand, as in many programs. Unlike rusqlite's own, it rolls back without asking whether SQLite has.
    fn immediate_transaction(&self, body: Body<'_>) -> Result {
        self.run(&mut |db| {
            db.execute("BEGIN IMMEDIATE")?;
            let result = body(db).and_then(|()| db.execute("COMMIT"));
            result
                .inspect_err(|error| assert_eq!(db.execute("ROLLBACK"), Ok(()), "after {error:?}"))
        })
    }
}

macro_rules! session {
    ($type:ty, $begin:ident) => {
        impl Session for $type {
            fn insert(&mut self, id: i64) -> Result {
                self.prepare_cached(INSERT)?.execute([id])?;
                Ok(())
            }

            fn insert_and_fetch(&mut self, id: i64) -> Result<i64> {
                let mut statement = self.prepare_cached(INSERT_RETURNING)?;
                Ok(statement.query_row([id], |row| row.get(0))?)
            }

            fn execute(&mut self, sql: &'static str) -> Result {
                self.prepare(sql)?.exists([])?;
                Ok(())
            }

            fn transaction(&mut self, body: Body<'_>) -> Result {
                let mut transaction = self.$begin()?;
                body(&mut transaction)?;
                Ok(transaction.commit()?)
            }
        }
    };
}
session!(Connection, transaction);
session!(Transaction<'_>, savepoint);
session!(Savepoint<'_>, savepoint);

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Failure {
        match error.sqlite_error() {
            // The type of the code differs between versions of rusqlite.
            Some(error) => Failure::Code(crate::extended_code(error)),
            None => Failure::Other(error.to_string()),
        }
    }
}
