//! Transactions of asynchronous programs: as a function that is repeated, or as a value.

use std::cell::RefCell;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::exchange::Begin;
use super::{AsyncConnection, AsyncPool};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::retry::{Attempts, Failed};
use crate::transaction::inside::{self, Inside};

/// An open transaction of an [`AsyncPool`]. It dereferences to its connection, which runs its statements.
///
/// Dropping it without [`AsyncTransaction::commit`] rolls it back, whether or not the runtime runs again.
#[derive(Debug)]
pub struct AsyncTransaction {
    connection: AsyncConnection,
}

impl AsyncTransaction {
    /// Commits the transaction: its changes become durable on a majority of the voters.
    ///
    /// # Errors
    /// The transaction has ended in any case. The error's [outcome](Error::outcome) says whether it was committed.
    pub async fn commit(self) -> Result<()> {
        self.connection.commit().await
    }

    /// Rolls the transaction back, and returns when that is done.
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
    /// Begins a write transaction (`BEGIN IMMEDIATE`), for code that a function does not suit.
    ///
    /// While it is open, other writes to the database wait for it, also those of this program through the pool. Its
    /// statements are not retried; [`AsyncPool::transaction`] repeats the whole.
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
    /// No connection is available, or another transaction does not end in time.
    pub async fn begin(&self) -> Result<AsyncTransaction> {
        inside::check(self.pool.identity(), || true)?;
        let mut attempts = Attempts::new(self.pool.transaction_policy());
        loop {
            match self.open().await {
                Ok(transaction) => return Ok(transaction),
                Err(failed) => tokio::time::sleep(attempts.failed(failed)?).await,
            }
        }
    }

    /// Runs a write transaction: `BEGIN IMMEDIATE`, the statements of `f`, `COMMIT`. An error of `f` rolls
    /// it back; its type may be any that implements `From<Error>`.
    ///
    /// A failed attempt is retried as [`Config::retry`](crate::Config::retry) says, if it was certainly not carried
    /// out and one of its statements failed for a transient reason. So `f` may run more than once.
    ///
    /// # Errors
    /// The error of `f`, or that of the last attempt. If an [idempotent](AsyncPool::idempotent) pool has retried after
    /// a commit with an unknown outcome and `f` then fails, it is the error of that commit.
    ///
    /// After a rollback, the errors of the transaction's statements, and of asynchronous queries that `f` has awaited, have
    /// the outcome [`Outcome::NotDone`]. Other errors that `f` passes on, such as that of a write to another database,
    /// keep the outcome of their own call.
    pub async fn transaction<T, E, F>(
        &self,
        mut f: impl FnMut(AsyncConnection) -> F,
    ) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        inside::check(self.pool.identity(), || true)?;
        let mut attempts = Attempts::new(self.pool.transaction_policy());
        loop {
            let pause = match self.attempt_transaction(&mut f).await {
                Ok(value) => return Ok(value),
                Err(Failure::Client(failed)) => attempts.failed(failed)?,
                Err(Failure::Function {
                    error,
                    is_transient,
                }) => attempts.rolled_back(error, is_transient)?,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Tries once to begin a transaction.
    async fn open(&self) -> Result<AsyncTransaction, Failed> {
        let (held, ()) = self.attempt(Begin).await?;
        let connection = AsyncConnection::new(held);
        Ok(AsyncTransaction { connection })
    }

    /// Runs one attempt at a transaction.
    async fn attempt_transaction<T, E, F>(
        &self,
        f: &mut impl FnMut(AsyncConnection) -> F,
    ) -> Result<T, Failure<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        let transaction = self.open().await.map_err(Failure::Client)?;
        let pool = self.pool.identity();
        let mut future = pin!(f(transaction.connection.clone()));
        let result = poll_fn(|context| {
            let _inside = Inside::enter(pool);
            let _polled = Polled::enter(transaction.rolled_back());
            future.as_mut().poll(context)
        });
        match result.await {
            Ok(value) => match transaction.connection.commit().await {
                Ok(()) => Ok(value),
                Err(error) => Err(Failure::Client(error.into())),
            },
            Err(error) => Err(match transaction.connection.roll_back().await {
                Outcome::NotDone => Failure::Function {
                    error,
                    is_transient: transaction.has_transient_failure(),
                },
                outcome => Failure::Client(committed_inside(outcome).into()),
            }),
        }
    }
}

thread_local! {
    /// The rollback flag of the innermost transaction whose function this thread is polling.
    static POLLED: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
}

/// One poll of a transaction's function. It has the flag of the surrounding transaction, to restore it.
struct Polled(Option<Arc<AtomicBool>>);

impl Polled {
    fn enter(rolled_back: &Arc<AtomicBool>) -> Polled {
        Polled(POLLED.replace(Some(Arc::clone(rolled_back))))
    }
}

impl Drop for Polled {
    fn drop(&mut self) {
        POLLED.set(self.0.take());
    }
}

/// Ties the error of a read to the transaction whose function awaits it, if any. The function may return it, and a
/// transaction that is rolled back is not `Done`.
pub fn of_read(error: Error) -> Error {
    POLLED.with_borrow(|polled| match polled {
        Some(rolled_back) => error.in_transaction(rolled_back),
        None => error,
    })
}

/// Returns the error of a function that has failed after a COMMIT statement of its own. The function's error cannot say
/// that its first part is there.
fn committed_inside(outcome: Outcome) -> Error {
    let message = "the transaction's function has failed after a COMMIT statement: leave that out, the pool commits";
    Error::new(ErrorKind::Sql, message).with_outcome(outcome)
}

/// The error of a failed attempt at a transaction.
enum Failure<E> {
    Client(Failed),
    /// The application's function has failed, and the transaction is rolled back.
    Function {
        error: E,
        is_transient: bool,
    },
}
