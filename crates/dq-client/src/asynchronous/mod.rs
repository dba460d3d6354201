//! The pool for asynchronous programs on tokio.
//!
//! Tasks wait for connections and for answers without occupying a thread (see `exchange.rs`), and can be cancelled at any
//! time. Connecting, long requests and functions of the program run on threads that may block (see `work.rs`).

pub mod batch;
mod connection;
mod exchange;
mod transaction;
pub(crate) mod work;

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::Config;
use crate::error::Result;
use crate::migrate::{MigrateError, Migration};
use crate::params::Params;
use crate::pool::{Pool, all_in_use};
use crate::retry::{Attempts, Failed};
use crate::row::FromRow;
use crate::rows::Rows;
use crate::session::{Done, Session, no_row};
use crate::sql::Script;
use crate::store::NodeStore;
pub use connection::AsyncConnection;
use exchange::{Exchange, Text, exchange};
pub use transaction::{AsyncTransaction, of_read};
use work::{Held, blocking};

/// A [`Pool`] for tasks on tokio. Clones share its connections.
///
/// ```no_run
/// use dq_client::{AsyncPool, Error, MemStore, named};
///
/// enum AppError {
///     Poor,
///     Database(Error),
/// }
///
/// impl From<Error> for AppError {
///     fn from(error: Error) -> AppError {
///         AppError::Database(error)
///     }
/// }
///
/// # async fn example() -> Result<(), AppError> {
/// let store = MemStore::new(["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"]);
/// let db = AsyncPool::connect(store, "app.db").await?;
/// let id = 7;
/// let left = db
///     .transaction(async |tx| {
///         let sql = "SELECT amount FROM account WHERE id = :id";
///         let left: i64 = tx.query_one(sql, named! { id }).await?;
///         if left < 10 {
///             return Err(AppError::Poor);
///         }
///         tx.execute("UPDATE account SET amount = amount - 10 WHERE id = ?", (id,)).await?;
///         Ok(left - 10)
///     })
///     .await?;
/// # Ok(())
/// # }
/// ```
///
/// # Cancellation
///
/// Dropping a future interrupts its statement, which may still be carried out. Dropping the future of
/// [`AsyncPool::transaction`] rolls the transaction back. The connection goes back to the pool, or is
/// closed if the server does not respond within a second.
///
/// # Panics
///
/// Futures of this type panic outside of a tokio runtime, and in a runtime without timers.
#[derive(Debug, Clone)]
pub struct AsyncPool {
    pool: Pool,
    /// One permit per connection of the pool. Tasks wait here, so that no thread waits in the pool.
    permits: Arc<Semaphore>,
}

impl Config {
    /// Creates a pool for asynchronous programs with these settings; see [`AsyncPool::connect`].
    ///
    /// # Errors
    /// As [`Pool::connect`].
    pub async fn connect_async(
        self,
        store: impl NodeStore + 'static,
        database: &str,
    ) -> Result<AsyncPool> {
        let database = database.to_owned();
        let pool = blocking(move || self.connect(store, &database)).await??;
        Ok(pool.into())
    }
}

impl From<Pool> for AsyncPool {
    fn from(pool: Pool) -> AsyncPool {
        let size = pool.config().pool_size.min(Semaphore::MAX_PERMITS);
        AsyncPool {
            pool,
            permits: Arc::new(Semaphore::new(size)),
        }
    }
}

impl AsyncPool {
    /// Creates a pool with default settings; [`Config::connect_async`] takes others. Finds the leader and
    /// opens the database.
    ///
    /// # Errors
    /// As [`Pool::connect`].
    pub async fn connect(store: impl NodeStore + 'static, database: &str) -> Result<AsyncPool> {
        Config::new().connect_async(store, database).await
    }

    /// Runs one or more statements that return no rows; see [`Pool::execute`].
    ///
    /// # Errors
    /// As [`Pool::execute`].
    pub fn execute(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Done>> + Send {
        self.text(Text::statements(sql, params))
    }

    /// Runs one statement and returns all its rows. For results that do not fit into memory, see
    /// [`AsyncPool::call`].
    ///
    /// # Errors
    /// As [`Pool::query`].
    pub fn query<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Vec<T>>> + Send {
        self.text(Text::query(sql, params, |session| {
            Rows::begin(session)?.collect()
        }))
    }

    /// Runs one statement that returns exactly one row.
    ///
    /// # Errors
    /// As [`Pool::query_one`].
    pub fn query_one<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<T>> + Send {
        self.text(Text::query(sql, params, |session| {
            Rows::begin(session)?.only()?.ok_or_else(no_row)
        }))
    }

    /// Runs one statement that returns at most one row.
    ///
    /// # Errors
    /// As [`Pool::query_optional`].
    pub fn query_optional<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Option<T>>> + Send {
        self.text(Text::query(sql, params, |session| {
            Rows::begin(session)?.only()
        }))
    }

    /// Returns this pool for calls that may be carried out twice; see [`Pool::idempotent`].
    #[must_use = "this pool stays as it is"]
    pub fn idempotent(&self) -> AsyncPool {
        AsyncPool {
            pool: self.pool.idempotent(),
            permits: Arc::clone(&self.permits),
        }
    }

    /// Applies migrations; see [`Pool::migrate`]. Dropping the future does not stop it.
    ///
    /// # Errors
    /// As [`Pool::migrate`].
    pub async fn migrate(&self, migrations: &[Migration]) -> Result<usize, MigrateError> {
        let (pool, migrations) = (self.pool.clone(), migrations.to_vec());
        let permit = self.permit().await.map_err(MigrateError::Unreadable)?;
        let migrated = blocking(move || {
            // The migrations use one connection at a time.
            let _permit = permit;
            pool.migrate(&migrations)
        });
        migrated.await.map_err(MigrateError::Unreadable)?
    }

    /// Returns a connection for several calls.
    ///
    /// # Errors
    /// As [`Pool::get`].
    pub async fn get(&self) -> Result<AsyncConnection> {
        Ok(AsyncConnection::new(self.held().await?))
    }

    /// Runs a function with a connection, on a thread that may block. Gives access to features that only the
    /// blocking client has: prepared statements, rows in batches, other transaction modes.
    ///
    /// ```no_run
    /// # async fn example(db: dq_client::AsyncPool) -> dq_client::Result<()> {
    /// let longest = db
    ///     .call(|session| {
    ///         let mut rows = session.query("SELECT text FROM note", ())?;
    ///         let mut longest = 0;
    ///         while let Some(row) = rows.next()? {
    ///             longest = longest.max(row.get::<String>(0)?.len());
    ///         }
    ///         Ok(longest)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// No connection is available, or `f` failed.
    pub async fn call<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Session) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (pool, permit) = (self.pool.clone(), self.permit().await?);
        let get = move || Ok(Held::new(pool.get()?, permit));
        let (_, result) = work::run(get, f).await?;
        result
    }

    /// Returns the blocking pool that this one uses, for threads that may block.
    pub fn blocking(&self) -> &Pool {
        &self.pool
    }

    /// Waits for permission to use a connection.
    async fn permit(&self) -> Result<OwnedSemaphorePermit> {
        let config = self.pool.config();
        let permit = Arc::clone(&self.permits).acquire_owned();
        match tokio::time::timeout(config.acquire_timeout, permit).await {
            Ok(permit) => Ok(permit.expect("the semaphore is never closed")),
            Err(_) => Err(all_in_use(config.pool_size)),
        }
    }

    /// Returns a connection of the pool.
    async fn held(&self) -> Result<Held> {
        let permit = self.permit().await?;
        if let Some(connection) = self.pool.get_now() {
            return Ok(Held::new(connection, permit));
        }
        let pool = self.pool.clone();
        let get = move || Ok(Held::new(pool.get()?, permit));
        let (held, _) = work::run(get, |_| Ok(())).await?;
        Ok(held)
    }

    /// Runs a function with `sql` and its values, and retries it as the blocking pool does.
    async fn text<T: Send + 'static>(&self, text: Result<Text<T>>) -> Result<T> {
        let text = text?;
        let mut attempts = Attempts::new(self.pool.admit(text.sql())?);
        loop {
            let pause = match self.attempt(text.clone()).await {
                Ok((_, value)) => return Ok(value),
                Err(failed) => attempts.failed(failed),
            };
            match pause {
                Ok(pause) => tokio::time::sleep(pause).await,
                Err(error) if Script::new(text.sql()).is_read_only() => return Err(of_read(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs a request once, on a connection of the pool.
    async fn attempt<X: Exchange>(&self, request: X) -> Result<(Held, X::Output), Failed> {
        // The pool has already tried to connect until its time limit.
        let held = self.held().await.map_err(Failed::ForGood)?;
        let (held, result) = exchange(held, request).await.map_err(Failed::ForGood)?;
        Ok((held, result?))
    }
}
