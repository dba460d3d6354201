//! A connection that tasks can share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Mutex;

use super::exchange::{Text, exchange};
use super::work::{self, Held};
use crate::error::{Error, ErrorKind, Result};
use crate::params::Params;
use crate::row::FromRow;
use crate::rows::Rows;
use crate::session::{Done, Session, no_row};

/// A connection of an [`AsyncPool`](crate::AsyncPool), or the transaction that
/// [`AsyncPool::transaction`](crate::AsyncPool::transaction) runs on one.
///
/// Clones share the connection, and their statements run one after the other. It goes back to the pool
/// when the last clone is dropped. After the future of a statement has been dropped, or the transaction
/// has ended, further calls fail with [`ErrorKind::Closed`].
#[derive(Debug, Clone)]
pub struct AsyncConnection {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// `None` while a statement runs, and after the connection has ended.
    held: Mutex<Option<Held>>,
    /// A statement has failed for a transient reason.
    has_transient_failure: AtomicBool,
}

impl AsyncConnection {
    pub(super) fn new(held: Held) -> AsyncConnection {
        let shared = Shared {
            held: Mutex::new(Some(held)),
            has_transient_failure: AtomicBool::new(false),
        };
        AsyncConnection {
            shared: Arc::new(shared),
        }
    }

    /// Runs one or more statements that return no rows; see [`Session::execute`].
    ///
    /// # Errors
    /// As [`Session::execute`].
    pub fn execute(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Done>> + Send {
        self.text(Text::statements(sql, params))
    }

    /// Runs one statement and returns all its rows.
    ///
    /// # Errors
    /// As [`Session::query`], or a row cannot be converted to `T`.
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
    /// As [`Session::query_one`].
    pub fn query_one<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<T>> + Send {
        let row = self.query_optional(sql, params);
        async { row.await?.ok_or_else(no_row) }
    }

    /// Runs one statement that returns at most one row.
    ///
    /// # Errors
    /// As [`Session::query_optional`].
    pub fn query_optional<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Option<T>>> + Send {
        self.text(Text::query(sql, params, |session| {
            Rows::begin(session)?.only()
        }))
    }

    /// Runs a function on a thread that may block; see [`AsyncPool::call`](crate::AsyncPool::call).
    ///
    /// # Errors
    /// The connection has ended, or `f` failed.
    pub async fn call<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Session) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.keep(|held| work::run(move || Ok(held), f)).await
    }

    /// Passes the connection to `f`, which returns it.
    async fn keep<T, F>(&self, f: impl FnOnce(Held) -> F) -> Result<T>
    where
        F: Future<Output = Result<(Held, Result<T>)>>,
    {
        let mut slot = self.shared.held.lock().await;
        let held = slot.take().ok_or_else(gone)?;
        let result = f(held).await.and_then(|(held, result)| {
            *slot = Some(held);
            result
        });
        if result.as_ref().is_err_and(Error::is_transient) {
            self.shared
                .has_transient_failure
                .store(true, Ordering::Relaxed);
        }
        result
    }

    /// Takes the connection away from all clones.
    pub(super) async fn take(&self) -> Result<Held> {
        self.shared.held.lock().await.take().ok_or_else(gone)
    }

    /// Returns whether a statement has failed for a transient reason.
    pub(super) fn has_transient_failure(&self) -> bool {
        self.shared.has_transient_failure.load(Ordering::Relaxed)
    }

    async fn text<T: Send + 'static>(&self, text: Result<Text<T>>) -> Result<T> {
        let text = text?;
        self.keep(|held| exchange(held, text)).await
    }
}

fn gone() -> Error {
    let message = "the connection or its transaction has ended";
    Error::new(ErrorKind::Closed, message)
}
