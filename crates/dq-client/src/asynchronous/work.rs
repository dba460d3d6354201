//! Running blocking work for a task, and cancelling it.
//!
//! ```text
//!   run().await ── thread: connection, function ── result, and the connection
//!        │ dropped
//!        └── INTERRUPT; after a second, the connection is closed
//! ```
//!
//! The thread owns the connection until the closure returns, even if the future is gone. Wherever it is dropped,
//! [`Checkout`] resets the connection before the next user gets it.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use dq_os::lock;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinError;

use crate::error::{Error, ErrorKind, Result};
use crate::pool::Connection;
use crate::session::{InterruptHandle, Session};

/// How long interrupted work may continue before its connection is closed. Some statements cannot be interrupted, but
/// the server aborts a read when its connection closes.
const GRACE: Duration = Duration::from_secs(1);

/// INTERRUPT is retried at this interval, because it has no effect before the request has been sent.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(20);

/// A checked-out connection and its permit.
///
/// Dropping it is the only way a task releases a connection, whether it finished or was cancelled. If a response is
/// outstanding or a transaction is open, cleanup happens on a new thread, so it does not depend on the runtime being
/// driven.
#[derive(Debug)]
pub(super) struct Checkout(Option<CheckoutInner>);

/// The connection is dropped first, so that it is back in the pool when the next task gets the permit.
#[derive(Debug)]
struct CheckoutInner {
    connection: Connection,
    _permit: OwnedSemaphorePermit,
}

impl Checkout {
    pub(super) fn new(connection: Connection, permit: OwnedSemaphorePermit) -> Checkout {
        Checkout(Some(CheckoutInner {
            connection,
            _permit: permit,
        }))
    }

    pub(super) fn session(&mut self) -> &mut Connection {
        let inner = self.0.as_mut().expect("only taken on drop");
        &mut inner.connection
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let Some(inner) = self.0.take_if(|inner| inner.connection.needs_reset()) {
            // If the thread cannot be spawned, the connection is dropped as is and the pool closes it.
            spawn_cancel(move || inner.reset());
        }
    }
}

impl CheckoutInner {
    /// Abandons outstanding requests, rolls back, and returns the connection to its pool. It is closed instead if the
    /// server does not respond within [`GRACE`].
    fn reset(mut self) {
        if self.connection.needs_reset() {
            let limit = self.connection.request_timeout();
            self.connection.reset(GRACE, limit);
        }
        if self.connection.is_closed() {
            // We closed it deliberately, so the pool should keep its other sessions.
            self.connection.close();
        }
    }
}

/// Runs `work` with a connection. Dropping the future cancels the work.
///
/// # Errors
/// The runtime is shutting down.
pub(super) async fn run<T: Send + 'static>(
    mut checkout: Checkout,
    work: impl FnOnce(&mut Session) -> Result<T> + Send + 'static,
) -> Result<(Checkout, Result<T>)> {
    let progress = Arc::new(Progress::default());
    let mut cancel = CancelOnDrop(Some(Arc::clone(&progress)));
    let thread = blocking(move || {
        if let Some(running) = progress.begin(checkout.session().interrupt_handle()) {
            let result = work(checkout.session());
            drop(running);
            if !lock(&progress.state).is_cancelled {
                return Ok((checkout, result));
            }
        }
        checkout.0.take().into_iter().for_each(CheckoutInner::reset);
        Err(Error::new(ErrorKind::Closed, "the call was cancelled"))
    });
    let result = thread.await;
    cancel.0 = None;
    result?
}

/// Runs a closure on the blocking thread pool. A panic propagates to the task.
///
/// # Errors
/// Fails if the runtime is shutting down.
pub async fn blocking<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(f).await.map_err(shutting_down)
}

/// Returns the error for work that the runtime never ran, or resumes the work's panic.
fn shutting_down(error: JoinError) -> Error {
    match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Error::new(ErrorKind::Closed, "the runtime is shutting down"),
    }
}

/// State shared between the work and the caller that cancels it.
#[derive(Debug, Default)]
struct Progress {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The handle that interrupts the running work.
    running: Option<InterruptHandle>,
    is_cancelled: bool,
}

impl Progress {
    /// Registers the work as running. Returns `None` if it has been cancelled.
    fn begin(&self, handle: InterruptHandle) -> Option<Running<'_>> {
        let mut state = lock(&self.state);
        if state.is_cancelled {
            return None;
        }
        state.running = Some(handle);
        Some(Running(self))
    }

    /// Keeps interrupting the work until it ends, and closes its connection after the grace period.
    fn interrupt(&self) {
        let deadline = Instant::now() + GRACE;
        let mut state = lock(&self.state);
        // While this lock is held, the connection cannot go to another task.
        while let Some(handle) = &state.running {
            if let Err(error) = handle.interrupt() {
                log::debug!("{error}");
            }
            if Instant::now() >= deadline {
                handle.give_up();
            }
            let waited = self.ended.wait_timeout(state, INTERRUPT_INTERVAL);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Marks work as running until dropped, including during a panic.
struct Running<'p>(&'p Progress);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).running = None;
        self.0.ended.notify_one();
    }
}

/// Cancels work whose future is dropped.
struct CancelOnDrop(Option<Arc<Progress>>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Some(progress) = self.0.take() else {
            return;
        };
        let mut state = lock(&progress.state);
        state.is_cancelled = true;
        let is_running = state.running.is_some();
        drop(state);
        if is_running {
            spawn_cancel(move || progress.interrupt());
        }
    }
}

/// Cancels on a dedicated thread, because sending may block and the blocking pool may be full of the very work to
/// cancel.
fn spawn_cancel(cancel: impl FnOnce() + Send + 'static) {
    let thread = thread::Builder::new().name("dq-client-cancel".to_owned());
    if let Err(error) = thread.spawn(cancel) {
        log::warn!("cannot start a thread to interrupt a cancelled statement: {error}");
    }
}
