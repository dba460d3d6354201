//! The async connection pool, built on tokio.
//!
//! Tasks wait for connections and responses without occupying a thread (see `exchange.rs`), and can be cancelled at any
//! point. Connecting, sending large requests and application closures run on the blocking thread pool (see `work.rs`).
//!
//! The client is blocking inside, so that leader discovery, retries and open transactions are implemented only once.

pub mod batch;
pub mod clock;
mod connect;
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
use crate::retry::{AttemptError, Attempts};
use crate::row::FromRow;
use crate::session::{Done, Session};
use crate::sql::Script;
use crate::store::NodeStore;
use crate::transaction::batch::{Batch, BatchResults};
pub use connection::AsyncConnection;
use exchange::{Exchange, SqlRequest, exchange};
pub use transaction::{AsyncTransaction, of_read};
use work::{Checkout, blocking};

/// An async [`Pool`] for tokio. Clones share the same connections.
///
/// Requires the `tokio` feature.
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
/// Dropping a future interrupts its statement, but the statement may still take effect. Dropping the future of
/// [`AsyncPool::transaction`] rolls the transaction back. The connection returns to the pool, or is closed if the
/// server does not respond within a second.
///
/// # Panics
///
/// The futures panic if they are polled outside a tokio runtime, or in a runtime without timers.
#[derive(Debug, Clone)]
pub struct AsyncPool {
    pool: Pool,
    /// One permit per pooled connection. Tasks queue here so that no thread has to block in the pool.
    permits: Arc<Semaphore>,
}

impl Config {
    /// Creates an async pool with these settings; see [`AsyncPool::connect`].
    ///
    /// # Errors
    /// See [`Pool::connect`].
    pub async fn connect_async(
        self,
        store: impl NodeStore + 'static,
        database: &str,
    ) -> Result<AsyncPool> {
        let pool = AsyncPool::from(self.connect_lazy(store, database));
        pool.checkout().await?;
        Ok(pool)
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
    /// Creates a pool with the default settings, finds the leader and opens the database. Use [`Config::connect_async`]
    /// for other settings.
    ///
    /// # Errors
    /// See [`Pool::connect`].
    pub async fn connect(store: impl NodeStore + 'static, database: &str) -> Result<AsyncPool> {
        Config::new().connect_async(store, database).await
    }

    /// Executes one or more statements that return no rows; see [`Pool::execute`].
    ///
    /// # Errors
    /// See [`Pool::execute`].
    pub fn execute(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Done>> + Send {
        self.run_sql(SqlRequest::statements(sql, params))
    }

    /// Executes a query and returns all its rows. To stream a result that does not fit in memory, use
    /// [`AsyncPool::call`].
    ///
    /// # Errors
    /// See [`Pool::query`].
    pub fn query<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Vec<T>>> + Send {
        self.run_sql(SqlRequest::all_rows(sql, params))
    }

    /// Executes a query that must return exactly one row.
    ///
    /// # Errors
    /// See [`Pool::query_one`].
    pub fn query_one<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<T>> + Send {
        self.run_sql(SqlRequest::one_row(sql, params))
    }

    /// Executes a query that must return at most one row.
    ///
    /// # Errors
    /// See [`Pool::query_optional`].
    pub fn query_optional<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Option<T>>> + Send {
        self.run_sql(SqlRequest::optional_row(sql, params))
    }

    /// Runs a [`Batch`] as one write transaction, in a single request; see [`Pool::batch`]. If you drop the future, the
    /// batch may still commit, but only as a whole.
    ///
    /// # Errors
    /// See [`Pool::batch`].
    pub async fn batch(&self, batch: Batch) -> Result<BatchResults> {
        let _pass = self.pool.enter()?;
        let (request, policy) = self.pool.admit_batch(batch)?;
        let (request, mut attempts) = (Arc::new(request), Attempts::new(policy));
        loop {
            let pause = match self.attempt(&attempts, Arc::clone(&request)).await {
                Ok((_, results)) => return Ok(results),
                Err(failed) => attempts.failed(failed)?,
            };
            clock::sleep(pause).await;
        }
    }

    /// Returns a handle to this pool for calls that are safe to execute twice; see [`Pool::idempotent`].
    #[must_use = "this returns a new handle and does not modify the pool"]
    pub fn idempotent(&self) -> AsyncPool {
        AsyncPool {
            pool: self.pool.idempotent(),
            permits: Arc::clone(&self.permits),
        }
    }

    /// Applies pending migrations; see [`Pool::migrate`]. Dropping the future does not cancel them.
    ///
    /// # Errors
    /// See [`Pool::migrate`].
    pub async fn migrate(&self, migrations: &[Migration]) -> Result<usize, MigrateError> {
        // A forked child may wait for ever for a blocking thread.
        drop(self.pool.enter().map_err(MigrateError::Unreadable)?);
        let (pool, migrations) = (self.pool.clone(), migrations.to_vec());
        let permit = self.permit().await.map_err(MigrateError::Unreadable)?;
        let migrated = blocking(move || {
            // The migrations use one connection at a time.
            let _permit = permit;
            pool.migrate(&migrations)
        });
        migrated.await.map_err(MigrateError::Unreadable)?
    }

    /// Checks out a connection, for several calls that must share a session.
    ///
    /// # Errors
    /// See [`Pool::get`].
    pub async fn get(&self) -> Result<AsyncConnection> {
        let _pass = self.pool.enter()?;
        Ok(AsyncConnection::new(self.checkout().await?))
    }

    /// Runs a closure with a blocking [`Session`] on tokio's blocking thread pool. Use this for features that only the
    /// blocking API has: prepared statements, streaming rows and other transaction modes.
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
    /// Returns the error of `f`, or fails if no connection is available.
    pub async fn call<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Session) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let _pass = self.pool.enter()?;
        let (_, result) = work::run(self.checkout().await?, f).await?;
        result
    }

    /// Returns the underlying blocking pool, for use on threads that are allowed to block.
    pub fn blocking(&self) -> &Pool {
        &self.pool
    }

    /// Waits for permission to use a connection.
    async fn permit(&self) -> Result<OwnedSemaphorePermit> {
        // Tasks that are already waiting get a returned permit first, so this does not jump the queue.
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Ok(permit);
        }
        let config = self.pool.config();
        let permit = Arc::clone(&self.permits).acquire_owned();
        match clock::timeout(config.acquire_timeout, permit).await {
            Some(permit) => Ok(permit.expect("the semaphore is never closed")),
            None => Err(all_in_use(config.pool_size)),
        }
    }

    /// Checks out a connection.
    async fn checkout(&self) -> Result<Checkout> {
        let (connection, permit) = connect::connect(&self.pool, self.permit().await?).await?;
        Ok(Checkout::new(connection, permit))
    }

    /// Executes the SQL, with the same retries as the blocking pool.
    async fn run_sql<T: Send + 'static>(&self, text: Result<SqlRequest<T>>) -> Result<T> {
        let _pass = self.pool.enter()?;
        let text = text?;
        let mut attempts = Attempts::new(self.pool.admit(text.sql())?);
        loop {
            let pause = match self.attempt(&attempts, text.clone()).await {
                Ok((_, value)) => return Ok(value),
                Err(failed) => attempts.failed(failed),
            };
            match pause {
                Ok(pause) => clock::sleep(pause).await,
                Err(error) if Script::new(text.sql()).is_read_only() => return Err(of_read(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Makes a single attempt on a pooled connection.
    async fn attempt<X: Exchange>(
        &self,
        attempts: &Attempts,
        request: X,
    ) -> Result<(Checkout, X::Output), AttemptError> {
        // Not retried: the pool has already kept trying to connect until its timeout.
        let mut checkout = self.checkout().await.map_err(AttemptError::Permanent)?;
        attempts.check_server(checkout.session().address())?;
        let (checkout, result) = exchange(checkout, request)
            .await
            .map_err(AttemptError::Permanent)?;
        Ok((checkout, result?))
    }
}
