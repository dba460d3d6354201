//! SeaORM. Its `insert` uses `RETURNING` only with this package's feature `sea-orm-returning`.

use sea_orm::{
    ActiveModelTrait, ConnectOptions, ConnectionTrait, Database, DatabaseConnection,
    DatabaseTransaction, DbErr, EntityTrait, RuntimeErr, Set, SqliteTransactionMode,
    TransactionOptions, TransactionTrait,
};

use crate::suite::{Body, Driver, Failure, Result, Session, TIMEOUT};
use crate::{RUNTIME, block_on, with_sqlx};

crate::suite::tests!(SeaOrm);

mod entry {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "entry")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

struct SeaOrm<C = DatabaseConnection>(C);

impl Driver for SeaOrm {
    fn connect(path: &str, size: u32) -> Self {
        let mut options = ConnectOptions::new(format!("sqlite:{path}"));
        options.max_connections(size).acquire_timeout(TIMEOUT);
        SeaOrm(block_on(Database::connect(options)).unwrap())
    }

    fn run(&self, body: Body<'_>) -> Result {
        // A dropped transaction needs it to return its connection.
        let _runtime = RUNTIME.enter();
        body(&mut SeaOrm(self.0.clone()))
    }

    fn immediate_transaction(&self, body: Body<'_>) -> Result {
        let _runtime = RUNTIME.enter();
        let options = TransactionOptions {
            sqlite_transaction_mode: Some(SqliteTransactionMode::Immediate),
            ..TransactionOptions::default()
        };
        finish(block_on(self.0.begin_with_options(options))?, body)
    }

    fn uses_returning(&self) -> bool {
        cfg!(feature = "sea-orm-returning")
    }
}

fn finish(transaction: DatabaseTransaction, body: Body<'_>) -> Result {
    let mut session = SeaOrm(transaction);
    body(&mut session)?;
    Ok(block_on(session.0.commit())?)
}

impl<C: ConnectionTrait + TransactionTrait<Transaction = DatabaseTransaction>> Session
    for SeaOrm<C>
{
    fn insert(&mut self, id: i64) -> Result {
        let insert = entry::Entity::insert(entry::ActiveModel { id: Set(id) });
        block_on(insert.exec_without_returning(&self.0))?;
        Ok(())
    }

    fn insert_and_fetch(&mut self, id: i64) -> Result<i64> {
        Ok(block_on(entry::ActiveModel { id: Set(id) }.insert(&self.0))?.id)
    }

    fn execute(&mut self, sql: &'static str) -> Result {
        block_on(self.0.execute_unprepared(sql))?;
        Ok(())
    }

    fn transaction(&mut self, body: Body<'_>) -> Result {
        finish(block_on(self.0.begin())?, body)
    }
}

impl From<DbErr> for Failure {
    fn from(error: DbErr) -> Failure {
        match error {
            DbErr::Conn(RuntimeErr::SqlxError(error))
            | DbErr::Exec(RuntimeErr::SqlxError(error))
            | DbErr::Query(RuntimeErr::SqlxError(error)) => with_sqlx::failure(&error),
            other => Failure::Other(other.to_string()),
        }
    }
}
