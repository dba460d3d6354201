//! The bank on sqlx.

use std::path::Path;

use sqlx::migrate::Migrator;
use sqlx::{Acquire, SqlitePool, query, query_scalar};
use tokio::runtime::Runtime;

use crate::bank::{Bank, Begin, Failure, Ledger, Result, parties};

pub(crate) struct Sqlx<const GROUPED: bool> {
    pool: SqlitePool,
    migrator: Migrator,
    runtime: Runtime,
}

impl From<sqlx::Error> for Failure {
    fn from(error: sqlx::Error) -> Failure {
        let code = error.as_database_error().and_then(|error| error.code());
        match code.as_deref() {
            Some("5" | "517") => Failure::Busy,
            Some("10250") => Failure::NotCommitted,
            Some("10506") => Failure::OutcomeUnknown,
            _ => Failure::Other(error.to_string()),
        }
    }
}

impl<const GROUPED: bool> Bank for Sqlx<GROUPED> {
    const HAS_GROUP_COMMIT: bool = GROUPED;

    fn connect(vfs: &str) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let pool = runtime.block_on(SqlitePool::connect(&format!("sqlite:bank?vfs={vfs}")));
        let migrations = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/orms/sqlx-migrations");
        let migrator = runtime.block_on(Migrator::new(migrations));
        Sqlx {
            pool: pool.expect("sqlx connects"),
            migrator: migrator.expect("the migrations are readable"),
            runtime,
        }
    }

    fn migrate(&self) -> Result<()> {
        self.runtime.block_on(async {
            let mut transaction = self.pool.begin_with("BEGIN IMMEDIATE").await?;
            let applied = self.migrator.run(&mut transaction).await;
            applied.map_err(sqlx::Error::from)?;
            Ok(transaction.commit().await?)
        })
    }

    fn revert(&self) -> Result<()> {
        let reverted = self.runtime.block_on(self.migrator.undo(&self.pool, 1));
        Ok(reverted.map_err(sqlx::Error::from)?)
    }

    fn transfer(
        &self,
        id: i64,
        begin: Begin,
        before_commit: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let (payer, payee) = parties(id);
        let transaction = self.runtime.block_on(async {
            let mut transaction = match begin {
                Begin::Deferred => self.pool.begin().await?,
                Begin::Immediate => self.pool.begin_with("BEGIN IMMEDIATE").await?,
            };
            for (account, change) in [(payer, -1), (payee, 1)] {
                let select = query_scalar("SELECT balance FROM account WHERE id = ?").bind(account);
                let balance: i64 = select.fetch_one(&mut *transaction).await?;
                let update = query("UPDATE account SET balance = ? WHERE id = ?");
                let update = update.bind(balance + change).bind(account);
                update.execute(&mut *transaction).await?;
            }
            let mut nested = transaction.begin().await?;
            query("UPDATE account SET balance = 0")
                .execute(&mut *nested)
                .await?;
            nested.rollback().await?;
            let insert = query("INSERT INTO transfer VALUES (?, ?, ?)");
            let insert = insert.bind(id).bind(payer).bind(payee);
            insert.execute(&mut *transaction).await?;
            Result::Ok(transaction)
        })?;
        // Outside the runtime, because it may use this pool.
        let decision = before_commit();
        self.runtime.block_on(async move {
            // Dropping the transaction rolls it back.
            decision?;
            Ok(transaction.commit().await?)
        })
    }

    fn ledger(&self) -> Result<Ledger> {
        self.runtime.block_on(async {
            let mut transaction = self.pool.begin().await?;
            let balances = query_scalar("SELECT balance FROM account ORDER BY id");
            let balances = balances.fetch_all(&mut *transaction).await?;
            let transfers = query_scalar("SELECT id FROM transfer");
            let transfers: Vec<i64> = transfers.fetch_all(&mut *transaction).await?;
            transaction.commit().await?;
            let transfers = transfers.into_iter().collect();
            Ok(Ledger {
                balances,
                transfers,
            })
        })
    }
}
