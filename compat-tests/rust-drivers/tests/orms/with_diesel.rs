//! The bank on diesel.

use diesel::connection::SimpleConnection;
use diesel::prelude::*;
use diesel::r2d2::{self, ConnectionManager, CustomizeConnection, Pool, PooledConnection};
use diesel_migrations::{EmbeddedMigrations, MigrationHarness, embed_migrations};

use crate::bank::{Bank, Begin, Failure, Ledger, Result, parties};

const MIGRATIONS: EmbeddedMigrations = embed_migrations!("tests/orms/diesel-migrations");

diesel::table! {
    account {
        id -> BigInt,
        balance -> BigInt,
    }
}

diesel::table! {
    transfer {
        id -> BigInt,
        payer -> BigInt,
        payee -> BigInt,
    }
}

/// By default diesel sets nothing, not even a busy timeout. With `TUNED`, connections get [`RecommendedPragmas`]
/// and group commit.
pub(crate) struct Diesel<const TUNED: bool>(Pool<ConnectionManager<SqliteConnection>>);

/// The settings that diesel's documentation recommends for concurrent writers.
#[derive(Debug)]
struct RecommendedPragmas;

impl CustomizeConnection<SqliteConnection, r2d2::Error> for RecommendedPragmas {
    fn on_acquire(
        &self,
        connection: &mut SqliteConnection,
    ) -> std::result::Result<(), r2d2::Error> {
        let pragmas = "PRAGMA busy_timeout = 2000; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
            PRAGMA wal_autocheckpoint = 1000; PRAGMA wal_checkpoint(TRUNCATE); PRAGMA foreign_keys = ON";
        connection
            .batch_execute(pragmas)
            .map_err(r2d2::Error::QueryError)
    }
}

/// diesel reports SQLite's message without its code.
fn failure(error: impl ToString) -> Failure {
    match error.to_string() {
        message if message.ends_with("database is locked") => Failure::Busy,
        message if message.ends_with("disk I/O error") => Failure::OutcomeUnknown,
        message => Failure::Other(message),
    }
}

impl From<diesel::result::Error> for Failure {
    fn from(error: diesel::result::Error) -> Failure {
        failure(error)
    }
}

impl<const TUNED: bool> Diesel<TUNED> {
    fn connection(&self) -> Result<PooledConnection<ConnectionManager<SqliteConnection>>> {
        self.0.get().map_err(failure)
    }
}

impl<const TUNED: bool> Bank for Diesel<TUNED> {
    const HAS_GROUP_COMMIT: bool = TUNED;

    fn connect(vfs: &str) -> Self {
        let mut builder = Pool::builder();
        if TUNED {
            builder = builder.connection_customizer(Box::new(RecommendedPragmas));
        }
        let manager = ConnectionManager::new(format!("file:bank?vfs={vfs}"));
        Diesel(builder.build(manager).expect("diesel connects"))
    }

    fn migrate(&self) -> Result<()> {
        self.connection()?.immediate_transaction(|connection| {
            connection
                .run_pending_migrations(MIGRATIONS)
                .map_err(failure)?;
            Ok(())
        })
    }

    fn revert(&self) -> Result<()> {
        self.connection()?
            .revert_last_migration(MIGRATIONS)
            .map_err(failure)?;
        Ok(())
    }

    fn transfer(
        &self,
        id: i64,
        begin: Begin,
        before_commit: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let (payer, payee) = parties(id);
        let body = |connection: &mut SqliteConnection| {
            for (account, change) in [(payer, -1), (payee, 1)] {
                let row = account::table.find(account);
                let balance: i64 = row.select(account::balance).first(connection)?;
                let update = diesel::update(row).set(account::balance.eq(balance + change));
                update.execute(connection)?;
            }
            let nested: Result<()> = connection.transaction(|connection| {
                diesel::update(account::table)
                    .set(account::balance.eq(0))
                    .execute(connection)?;
                Err(Failure::Cancelled)
            });
            if nested != Err(Failure::Cancelled) {
                return nested;
            }
            let row = (
                transfer::id.eq(id),
                transfer::payer.eq(payer),
                transfer::payee.eq(payee),
            );
            diesel::insert_into(transfer::table)
                .values(row)
                .execute(connection)?;
            before_commit()
        };
        let connection: &mut SqliteConnection = &mut *self.connection()?;
        match begin {
            Begin::Deferred => connection.transaction(body),
            Begin::Immediate => connection.immediate_transaction(body),
        }
    }

    fn ledger(&self) -> Result<Ledger> {
        self.connection()?.transaction(|connection| {
            let balances = account::table.select(account::balance).order(account::id);
            let balances = balances.load(connection)?;
            let transfers: Vec<i64> = transfer::table.select(transfer::id).load(connection)?;
            let transfers = transfers.into_iter().collect();
            Ok(Ledger {
                balances,
                transfers,
            })
        })
    }
}
