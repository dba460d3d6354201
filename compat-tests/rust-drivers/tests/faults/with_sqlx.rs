// sqlx. This file is compiled a second time, with that name for sqlx 0.8.

use sqlx::sqlite::{Sqlite, SqlitePool, SqlitePoolOptions};
use sqlx::{Acquire, Transaction};

use crate::suite::{Body, Driver, Failure, INSERT, INSERT_RETURNING, Result, Session, TIMEOUT};
use crate::{RUNTIME, block_on};

crate::suite::tests!(Sqlx);

struct Sqlx(SqlitePool);

impl Driver for Sqlx {
    fn connect(path: &str, size: u32) -> Self {
        let _runtime = RUNTIME.enter();
        let pool = SqlitePoolOptions::new()
            .max_connections(size)
            .acquire_timeout(TIMEOUT);
        Sqlx(pool.connect_lazy(&format!("sqlite:{path}")).unwrap())
    }

    fn run(&self, body: Body<'_>) -> Result {
        // A dropped transaction needs it to return its connection.
        let _runtime = RUNTIME.enter();
        body(&mut self.0.clone())
    }

    fn immediate_transaction(&self, body: Body<'_>) -> Result {
        let _runtime = RUNTIME.enter();
        finish(block_on(self.0.begin_with("BEGIN IMMEDIATE"))?, body)
    }
}

fn finish(mut transaction: Transaction<'_, Sqlite>, body: Body<'_>) -> Result {
    body(&mut transaction)?;
    Ok(block_on(transaction.commit())?)
}

macro_rules! session {
    ($type:ty, $self:ident => $executor:expr) => {
        impl Session for $type {
            fn insert(&mut $self, id: i64) -> Result {
                block_on(sqlx::query(INSERT).bind(id).execute($executor))?;
                Ok(())
            }

            fn insert_and_fetch(&mut $self, id: i64) -> Result<i64> {
                let query = sqlx::query_scalar(INSERT_RETURNING).bind(id);
                Ok(block_on(query.fetch_one($executor))?)
            }

            fn execute(&mut $self, sql: &'static str) -> Result {
                block_on(sqlx::query(sql).execute($executor))?;
                Ok(())
            }

            fn transaction(&mut $self, body: Body<'_>) -> Result {
                finish(block_on(Acquire::begin($executor))?, body)
            }
        }
    };
}
session!(SqlitePool, self => &*self);
session!(Transaction<'_, Sqlite>, self => &mut **self);

pub(crate) fn failure(error: &sqlx::Error) -> Failure {
    match error.as_database_error().and_then(|error| error.code()) {
        Some(code) => Failure::Code(code.parse().unwrap()),
        None => Failure::Other(error.to_string()),
    }
}

impl From<sqlx::Error> for Failure {
    fn from(error: sqlx::Error) -> Failure {
        failure(&error)
    }
}
