//! A connection that tasks can share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use dq_os::lock;

use super::exchange::{Commit, RollBack, SqlRequest, exchange};
use super::work::{self, Checkout};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::params::Params;
use crate::retry::RetryOn;
use crate::row::FromRow;
use crate::session::{Done, InterruptHandle, Session};
use crate::sql::Script;

/// A connection from an [`AsyncPool`](crate::AsyncPool), or the handle to the transaction in
/// [`AsyncPool::transaction`](crate::AsyncPool::transaction).
///
/// Requires the `tokio` feature.
///
/// Clones share the connection, and their statements run one at a time. The connection returns to the pool when the
/// last clone is dropped. Once a statement has been cancelled by dropping its future, or the transaction has ended,
/// further calls fail with [`ErrorKind::Closed`].
#[derive(Debug, Clone)]
pub struct AsyncConnection {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// Held while a statement runs.
    statement_lock: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    handle: InterruptHandle,
    /// Shared with the errors of the transaction's statements; see [`Error::in_transaction`].
    rolled_back: Arc<AtomicBool>,
}

#[derive(Debug)]
struct State {
    /// `None` while a statement runs, and after the connection has ended.
    checkout: Option<Checkout>,
    has_ended: bool,
    /// The outcome of the transaction if it ends now.
    outcome: Outcome,
    /// Set while a `call` closure owns the transaction. The closure keeps running if its future is dropped, and may
    /// commit.
    outcome_of_call: Option<Arc<OnceLock<Outcome>>>,
    /// A statement has failed for a transient reason.
    has_transient_failure: bool,
    /// The server, if a statement has timed out.
    slow_server: Option<String>,
}

impl State {
    /// Fixes and returns the outcome of the transaction, which is ending.
    fn settle(&mut self) -> Outcome {
        if let Some(of_call) = self.outcome_of_call.take()
            && self.outcome == Outcome::NotDone
        {
            self.outcome = *of_call.get_or_init(|| Outcome::NotDone);
        }
        self.outcome
    }
}

impl AsyncConnection {
    pub(super) fn new(mut checkout: Checkout) -> AsyncConnection {
        let shared = Shared {
            statement_lock: tokio::sync::Mutex::default(),
            handle: checkout.session().interrupt_handle(),
            state: Mutex::new(State {
                checkout: Some(checkout),
                has_ended: false,
                outcome: Outcome::NotDone,
                outcome_of_call: None,
                has_transient_failure: false,
                slow_server: None,
            }),
            rolled_back: Arc::default(),
        };
        AsyncConnection {
            shared: Arc::new(shared),
        }
    }

    /// Executes one or more statements that return no rows; see [`Session::execute`].
    ///
    /// # Errors
    /// See [`Session::execute`].
    pub fn execute(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Done>> + Send {
        self.run_sql(SqlRequest::statements(sql, params))
    }

    /// Executes a query and returns all its rows.
    ///
    /// # Errors
    /// See [`Session::query`]. Also fails if a row cannot be converted to `T`.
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
    /// See [`Session::query_one`].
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
    /// See [`Session::query_optional`].
    pub fn query_optional<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Option<T>>> + Send {
        self.run_sql(SqlRequest::optional_row(sql, params))
    }

    /// Runs a closure on tokio's blocking thread pool; see [`AsyncPool::call`](crate::AsyncPool::call).
    ///
    /// # Errors
    /// Returns the error of `f`, or [`ErrorKind::Closed`] if the connection is no longer usable.
    pub async fn call<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Session) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let run = |mut checkout: Checkout| {
            lock(&self.shared.state).outcome_of_call = checkout.session().share_outcome();
            work::run(checkout, f)
        };
        self.with_checkout(false, run).await
    }

    async fn run_sql<T: Send + 'static>(&self, text: Result<SqlRequest<T>>) -> Result<T> {
        let text = text?;
        let commits = Script::new(text.sql()).effect().may_persist();
        self.with_checkout(commits, |checkout| exchange(checkout, text))
            .await
    }

    /// Lends the connection to `f`, which must hand it back. `commits` says whether `f` may commit changes.
    async fn with_checkout<T, F>(&self, commits: bool, f: impl FnOnce(Checkout) -> F) -> Result<T>
    where
        F: Future<Output = Result<(Checkout, Result<T>)>>,
    {
        let _guard = self.shared.statement_lock.lock().await;
        let (mut checkout, result) = f(self.take(commits)?).await?;
        let mut state = lock(&self.shared.state);
        state.outcome = checkout.session().outcome_of_rollback();
        state.outcome_of_call = None;
        // Whether a retry is safe depends on the outcome of the whole transaction, which is checked after its rollback.
        let is_transient = |error| RetryOn::Transient.allows(error, true);
        state.has_transient_failure |= result.as_ref().is_err_and(is_transient);
        if let Some(server) = result.as_ref().err().and_then(Error::slow_server) {
            state.slow_server = Some(server.to_owned());
        }
        if !state.has_ended {
            state.checkout = Some(checkout);
        }
        result.map_err(|error| error.in_transaction(&self.shared.rolled_back))
    }

    /// Takes the connection for a request. The caller must hold the statement lock.
    fn take(&self, commits: bool) -> Result<Checkout> {
        let mut state = lock(&self.shared.state);
        let checkout = state.checkout.take().ok_or_else(closed_error)?;
        if commits && state.outcome == Outcome::NotDone {
            // The future may be dropped before the response arrives.
            state.outcome = Outcome::Unknown;
        }
        Ok(checkout)
    }

    /// Commits the transaction, and releases the connection.
    pub(super) async fn commit(&self) -> Result<()> {
        let _guard = self.shared.statement_lock.lock().await;
        let checkout = self.take(true);
        let checkout =
            checkout.map_err(|error| error.with_outcome(lock(&self.shared.state).settle()))?;
        let (_, result) = exchange(checkout, Commit).await?;
        lock(&self.shared.state).outcome = match &result {
            Ok(()) => Outcome::Done,
            Err(error) => error.outcome(),
        };
        result
    }

    /// Rolls the transaction back, and releases the connection. Returns the transaction's outcome.
    pub(super) async fn roll_back(&self) -> Outcome {
        let _guard = self.shared.statement_lock.lock().await;
        if let Ok(checkout) = self.take(false) {
            // If this fails, the connection is closed, which rolls back as well.
            let _ = exchange(checkout, RollBack).await;
        }
        lock(&self.shared.state).settle()
    }

    /// Revokes the connection from all clones without waiting. An open transaction is rolled back.
    pub(super) fn end(&self) {
        let mut state = lock(&self.shared.state);
        state.has_ended = true;
        if state.settle() == Outcome::NotDone {
            self.shared.rolled_back.store(true, Ordering::Relaxed);
        }
        if state.checkout.take().is_none() && self.shared.statement_lock.try_lock().is_err() {
            // A clone's statement owns the connection, and its future may never be polled again.
            self.shared.handle.close();
        }
    }

    /// Returns the flag that is set when the transaction has been rolled back.
    pub(super) fn rolled_back(&self) -> &Arc<AtomicBool> {
        &self.shared.rolled_back
    }

    /// Returns the server if a statement has timed out.
    pub(super) fn slow_server(&self) -> Option<String> {
        lock(&self.shared.state).slow_server.clone()
    }

    /// Returns whether a statement has failed for a transient reason.
    pub(super) fn has_transient_failure(&self) -> bool {
        lock(&self.shared.state).has_transient_failure
    }
}

fn closed_error() -> Error {
    let message = "the connection or its transaction has ended";
    Error::new(ErrorKind::Closed, message)
}
