//! Async transactions, either as a closure that is retried or as a guard value.

use std::cell::RefCell;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::exchange::Begin;
use super::{AsyncConnection, AsyncPool, clock};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::retry::{AttemptError, Attempts};
use crate::transaction::scope::{self, TransactionScope};

/// An open transaction from [`AsyncPool::begin`]. It dereferences to an [`AsyncConnection`] for executing statements.
///
/// Requires the `tokio` feature.
///
/// Dropping it without calling [`AsyncTransaction::commit`] rolls it back, even if the runtime is never driven again.
#[derive(Debug)]
pub struct AsyncTransaction {
    connection: AsyncConnection,
}

impl AsyncTransaction {
    /// Commits the transaction. On success, its changes are durable on a majority of the voters.
    ///
    /// # Errors
    /// The transaction is over even if this fails. The error's [outcome](Error::outcome) tells you whether it was
    /// committed.
    pub async fn commit(self) -> Result<()> {
        self.connection.commit().await
    }

    /// Rolls back the transaction and waits for the rollback to finish.
    pub async fn rollback(self) {
        self.connection.roll_back().await;
    }
}

impl Deref for AsyncTransaction {
    type Target = AsyncConnection;

    fn deref(&self) -> &AsyncConnection {
        &self.connection
    }
}

impl Drop for AsyncTransaction {
    fn drop(&mut self) {
        self.connection.end();
    }
}

impl AsyncPool {
    /// Begins a write transaction (`BEGIN IMMEDIATE`), for code that does not fit in a closure.
    ///
    /// While the transaction is open, all other writes to the database wait for it, including your own writes through
    /// the pool. Its statements are not retried; use [`AsyncPool::transaction`] to retry the transaction as a whole.
    ///
    /// ```no_run
    /// # async fn example(db: dq_client::AsyncPool) -> dq_client::Result<()> {
    /// let tx = db.begin().await?;
    /// tx.execute("UPDATE account SET amount = amount - 10 WHERE id = ?", (1,)).await?;
    /// tx.execute("UPDATE account SET amount = amount + 10 WHERE id = ?", (2,)).await?;
    /// tx.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if no connection is available, or another transaction holds the write lock for too long.
    pub async fn begin(&self) -> Result<AsyncTransaction> {
        scope::check(self.pool.identity(), || true)?;
        let _pass = self.pool.enter()?;
        let mut attempts = Attempts::new(self.pool.transaction_policy());
        loop {
            match self.open(&attempts).await {
                Ok(transaction) => return Ok(transaction),
                Err(failed) => clock::sleep(attempts.failed(failed)?).await,
            }
        }
    }

    /// Runs `f` in a write transaction, between `BEGIN IMMEDIATE` and `COMMIT`. If `f` returns an error, the
    /// transaction is rolled back. The error can be of any type that implements `From<Error>`.
    ///
    /// **`f` may run more than once.** An attempt is retried according to [`Config::retry`](crate::Config::retry) if
    /// one of its statements failed for a transient reason and the attempt is known to have had no effect.
    ///
    /// Write `async |tx|` without `move`, so that each attempt borrows the values that it needs. Return results from
    /// `f` instead of assigning them to captured variables.
    ///
    /// # Errors
    /// Returns the error of `f` or of the last attempt. If an [idempotent](AsyncPool::idempotent) pool retries after a
    /// commit with an unknown outcome and `f` then fails, the error of that commit is returned instead.
    ///
    /// After a rollback, errors from the transaction's statements, and from async queries that `f` awaited, report
    /// [`Outcome::NotDone`]. Other errors that `f` propagates, such as that of a write to another database, keep their
    /// own outcome.
    pub async fn transaction<T, E, F>(
        &self,
        mut f: impl FnMut(AsyncConnection) -> F,
    ) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        scope::check(self.pool.identity(), || true)?;
        let _pass = self.pool.enter()?;
        let mut attempts = Attempts::new(self.pool.transaction_policy());
        loop {
            let pause = match self.attempt_transaction(&attempts, &mut f).await {
                Ok(value) => return Ok(value),
                Err(Failure::Client(failed)) => attempts.failed(failed)?,
                Err(Failure::Closure {
                    error,
                    is_transient,
                    slow_server,
                }) => attempts.rolled_back(error, is_transient, slow_server)?,
            };
            clock::sleep(pause).await;
        }
    }

    /// Tries once to begin a transaction.
    async fn open(&self, attempts: &Attempts) -> Result<AsyncTransaction, AttemptError> {
        let (checkout, ()) = self.attempt(attempts, Begin).await?;
        let connection = AsyncConnection::new(checkout);
        Ok(AsyncTransaction { connection })
    }

    /// Runs one attempt at a transaction.
    async fn attempt_transaction<T, E, F>(
        &self,
        attempts: &Attempts,
        f: &mut impl FnMut(AsyncConnection) -> F,
    ) -> Result<T, Failure<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        let transaction = self.open(attempts).await.map_err(Failure::Client)?;
        let pool = self.pool.identity();
        let mut future = pin!(f(transaction.connection.clone()));
        let result = poll_fn(|context| {
            let _guard = TransactionScope::enter(pool);
            let _polled = PollScope::enter(transaction.rolled_back());
            future.as_mut().poll(context)
        });
        match result.await {
            Ok(value) => match transaction.connection.commit().await {
                Ok(()) => Ok(value),
                Err(error) => Err(Failure::Client(error.into())),
            },
            Err(error) => Err(match transaction.connection.roll_back().await {
                Outcome::NotDone => Failure::Closure {
                    error,
                    is_transient: transaction.has_transient_failure(),
                    slow_server: transaction.slow_server(),
                },
                outcome => Failure::Client(committed_inside(outcome).into()),
            }),
        }
    }
}

thread_local! {
    /// The rollback flag of the innermost transaction whose closure this thread is polling.
    static POLLED: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
}

/// Scope guard for one poll of a transaction's closure. Restores the enclosing transaction's flag on drop.
struct PollScope(Option<Arc<AtomicBool>>);

impl PollScope {
    fn enter(rolled_back: &Arc<AtomicBool>) -> PollScope {
        PollScope(POLLED.replace(Some(Arc::clone(rolled_back))))
    }
}

impl Drop for PollScope {
    fn drop(&mut self) {
        POLLED.set(self.0.take());
    }
}

/// Ties a read's error to the transaction whose closure awaits it, if any. The closure may propagate the error, and a
/// transaction that was rolled back must not report `Done`.
pub fn of_read(error: Error) -> Error {
    POLLED.with_borrow(|polled| match polled {
        Some(rolled_back) => error.in_transaction(rolled_back),
        None => error,
    })
}

/// Returns the error for a closure that failed after executing its own COMMIT. The closure's error cannot convey that
/// part of its work was committed.
fn committed_inside(outcome: Outcome) -> Error {
    let message = "the transaction's closure failed after executing its own COMMIT statement: remove it, the pool commits for you";
    Error::new(ErrorKind::Sql, message).with_outcome(outcome)
}

/// The error of a failed attempt at a transaction.
enum Failure<E> {
    Client(AttemptError),
    /// The application's closure failed, and the transaction was rolled back.
    Closure {
        error: E,
        is_transient: bool,
        slow_server: Option<String>,
    },
}
