//! Request/response exchanges that a task awaits without occupying a thread.
//!
//! ```text
//!   send ── the task awaits the socket ── finish, on the task's thread
//!     │                │ dropped             └── on a blocking thread, for an error or a multi-message response
//!     │                └── a thread interrupts the request and returns the connection (`Checkout`)
//!     └── on a blocking thread, if sending might block
//! ```
//!
//! A request that waits for the write lock must not keep a blocking thread. The pool of those is limited, and the lock's
//! holder may need one to finish.

use std::os::fd::{AsRawFd, RawFd};
use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{future, io};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::clock;
use super::work::{self, Checkout};
use crate::conn::Received;
use crate::error::{Outcome, Result};
use crate::params::{self, Params};
use crate::pipe::ClientEnd;
use crate::row::FromRow;
use crate::rows::Rows;
use crate::session::{Call, Done, Session, no_row};
use crate::stream::Stream;
use crate::transaction::TxMode;
use crate::transaction::batch::{BatchRequest, BatchResults};
use crate::value::Value;

/// A request up to this size fits in an empty socket buffer, so sending it does not block.
pub(super) const NONBLOCKING_SEND_MAX: usize = 16 * 1024;

/// A request, together with the handling of its response.
pub(super) trait Exchange: Send + 'static {
    type Output: Send + 'static;

    /// Returns whether [`Exchange::send`] can complete without waiting for the server or the socket.
    fn sends_without_blocking(&self, session: &Session) -> bool;

    /// Returns whether the exchange is [`Exchange::send`] followed by [`Exchange::finish`]. If not, it takes
    /// [`Exchange::run`].
    fn is_one_request(&self, _: &Session) -> bool {
        true
    }

    /// Sends the request.
    fn send(&self, session: &mut Session) -> Result<()>;

    /// Receives the response.
    fn finish(&self, session: &mut Session) -> Result<Self::Output>;

    /// Performs the whole exchange. May block.
    fn run(&self, session: &mut Session) -> Result<Self::Output> {
        self.send(session)?;
        self.finish(session)
    }
}

/// The application's SQL and its parameter values. Cheap to clone.
#[derive(Debug)]
pub(super) struct SqlRequest<T> {
    text: Arc<(String, params::Owned)>,
    call: for<'a> fn(&'a [u8]) -> Call<'a>,
    finish: fn(&mut Session) -> Result<T>,
}

impl SqlRequest<Done> {
    /// Statements that return no rows.
    pub(super) fn statements(sql: &str, params: impl Params) -> Result<SqlRequest<Done>> {
        let text = (sql.to_owned(), params::owned(sql, &params)?);
        Ok(SqlRequest {
            text: Arc::new(text),
            call: |text| Call::ExecSql(text),
            finish: Session::finish_execute,
        })
    }
}

impl<T: FromRow> SqlRequest<T> {
    pub(super) fn all_rows(sql: &str, params: impl Params) -> Result<SqlRequest<Vec<T>>> {
        SqlRequest::query(sql, params, |session| Rows::begin(session)?.collect())
    }

    pub(super) fn one_row(sql: &str, params: impl Params) -> Result<SqlRequest<T>> {
        SqlRequest::query(sql, params, |session| {
            Rows::begin(session)?.only()?.ok_or_else(no_row)
        })
    }

    pub(super) fn optional_row(sql: &str, params: impl Params) -> Result<SqlRequest<Option<T>>> {
        SqlRequest::query(sql, params, |session| Rows::begin(session)?.only())
    }
}

impl<T> SqlRequest<T> {
    /// A query whose rows `finish` receives.
    fn query(
        sql: &str,
        params: impl Params,
        finish: fn(&mut Session) -> Result<T>,
    ) -> Result<SqlRequest<T>> {
        let text = (sql.to_owned(), params::owned(sql, &params)?);
        Ok(SqlRequest {
            text: Arc::new(text),
            call: |text| Call::QuerySql(text),
            finish,
        })
    }

    pub(super) fn sql(&self) -> &str {
        &self.text.0
    }
}

impl<T> Clone for SqlRequest<T> {
    fn clone(&self) -> SqlRequest<T> {
        SqlRequest {
            text: Arc::clone(&self.text),
            ..*self
        }
    }
}

impl<T: Send + 'static> Exchange for SqlRequest<T> {
    type Output = T;

    fn sends_without_blocking(&self, session: &Session) -> bool {
        let (sql, values) = &*self.text;
        let size = |value: &Value| match value {
            Value::Text(text) | Value::Iso8601(text) => text.len(),
            Value::Blob(blob) => blob.len(),
            _ => 8,
        };
        let size = sql.len() + values.values().iter().map(size).sum::<usize>();
        size <= NONBLOCKING_SEND_MAX && !session.is_in_doubt()
    }

    fn send(&self, session: &mut Session) -> Result<()> {
        session.send_text(&self.text.0, &self.text.1, self.call)
    }

    fn finish(&self, session: &mut Session) -> Result<T> {
        (self.finish)(session)
    }
}

impl Exchange for Arc<BatchRequest> {
    type Output = BatchResults;

    fn sends_without_blocking(&self, session: &Session) -> bool {
        session.may_check_batches && self.body.len() <= NONBLOCKING_SEND_MAX
    }

    fn is_one_request(&self, session: &Session) -> bool {
        session.may_check_batches
    }

    fn send(&self, session: &mut Session) -> Result<()> {
        BatchRequest::send(self, session)
    }

    fn finish(&self, session: &mut Session) -> Result<BatchResults> {
        BatchRequest::finish(self, session)
    }

    fn run(&self, session: &mut Session) -> Result<BatchResults> {
        BatchRequest::run(self, session)
    }
}

/// Begins a write transaction.
pub(super) struct Begin;

impl Exchange for Begin {
    type Output = ();

    fn sends_without_blocking(&self, _: &Session) -> bool {
        true
    }

    fn send(&self, session: &mut Session) -> Result<()> {
        session.send_begin(TxMode::Immediate)
    }

    fn finish(&self, session: &mut Session) -> Result<()> {
        session.finish_begin()
    }
}

/// Commits the transaction.
pub(super) struct Commit;

impl Exchange for Commit {
    type Output = ();

    fn sends_without_blocking(&self, session: &Session) -> bool {
        session.can_commit()
    }

    fn is_one_request(&self, session: &Session) -> bool {
        session.can_commit()
    }

    fn send(&self, session: &mut Session) -> Result<()> {
        session.send_commit()
    }

    fn finish(&self, session: &mut Session) -> Result<()> {
        session.finish_commit(Ok(()))
    }

    fn run(&self, session: &mut Session) -> Result<()> {
        session.commit()
    }
}

/// Rolls back the transaction.
pub(super) struct RollBack;

impl Exchange for RollBack {
    type Output = ();

    fn sends_without_blocking(&self, _: &Session) -> bool {
        false
    }

    fn is_one_request(&self, _: &Session) -> bool {
        false
    }

    fn send(&self, _: &mut Session) -> Result<()> {
        Ok(())
    }

    fn finish(&self, session: &mut Session) -> Result<()> {
        session.roll_back();
        Ok(())
    }
}

/// Performs an exchange. Dropping the future cancels it.
///
/// # Errors
/// Fails if the runtime is shutting down.
pub(super) async fn exchange<X: Exchange>(
    mut checkout: Checkout,
    mut request: X,
) -> Result<(Checkout, Result<X::Output>)> {
    if request.sends_without_blocking(checkout.session()) {
        if let Err(error) = request.send(checkout.session()) {
            return Ok((checkout, Err(error)));
        }
    } else if request.is_one_request(checkout.session()) {
        let send = move |session: &mut Session| request.send(session).map(|()| request);
        (checkout, request) = match work::run(checkout, send).await? {
            (checkout, Ok(request)) => (checkout, request),
            (checkout, Err(error)) => return Ok((checkout, Err(error))),
        };
    } else {
        return work::run(checkout, move |session| request.run(session)).await;
    }
    if !wait_for_response(&mut checkout).await {
        let finished = work::run(checkout, move |session| request.finish(session)).await;
        // The request has been sent.
        return finished.map_err(|error| error.with_outcome(Outcome::Unknown));
    }
    let result = request.finish(checkout.session());
    Ok((checkout, result))
}

/// Waits for the first message of the response. Returns true if the response can then be received without blocking.
async fn wait_for_response(checkout: &mut Checkout) -> bool {
    let limit = checkout.session().request_timeout();
    let conn = checkout.session().conn();
    match conn.received() {
        Received::Partial => {}
        received => return received == Received::Complete,
    }
    let Some(source) = Readiness::of(conn.stream()) else {
        return false;
    };
    loop {
        match clock::timeout(limit.unwrap_or(Duration::MAX), source.readable()).await {
            Some(Ok(())) => {}
            // The runtime is shutting down.
            Some(Err(_)) => return false,
            None => {
                conn.defer_error(io::ErrorKind::TimedOut.into());
                return false;
            }
        }
        match conn.received() {
            Received::Partial => {}
            received => return received == Received::Complete,
        }
    }
}

/// A stream that a task can wait for.
pub(super) enum Readiness {
    Socket(AsyncFd<Socket>),
    Pipe(ClientEnd),
}

impl Readiness {
    pub(super) fn of(stream: &Stream) -> Option<Readiness> {
        match stream {
            Stream::Network(network) => watch(network.socket().as_raw_fd()).map(Readiness::Socket),
            Stream::Pipe(pipe) => Some(Readiness::Pipe(pipe.clone())),
        }
    }

    /// Waits for new data. Edge-triggered: the caller must drain the stream before waiting again.
    pub(super) async fn readable(&self) -> io::Result<()> {
        match self {
            Readiness::Socket(socket) => socket.readable().await?.clear_ready(),
            Readiness::Pipe(pipe) => future::poll_fn(|context| pipe.poll_readable(context)).await,
        }
        Ok(())
    }
}

/// A borrowed file descriptor. The connection owns and closes it.
pub(super) struct Socket(RawFd);

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.0
    }
}

/// Registers a socket with the runtime. Returns `None` if the runtime has no I/O driver.
fn watch(socket: RawFd) -> Option<AsyncFd<Socket>> {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    if HAS_FAILED.load(Ordering::Relaxed) {
        return None;
    }
    #[allow(
        deprecated,
        reason = "later versions have an unsafe function instead; the socket stays open"
    )]
    let watch = || AsyncFd::with_interest(Socket(socket), Interest::READABLE);
    // tokio reports a missing I/O driver only by panicking.
    match panic::catch_unwind(watch) {
        Ok(Ok(watched)) => Some(watched),
        Ok(Err(error)) => {
            log::debug!("cannot wait for a socket: {error}");
            None
        }
        Err(_) => {
            HAS_FAILED.store(true, Ordering::Relaxed);
            log::warn!(
                "the runtime has no I/O driver, so each request blocks a thread: call `enable_io`"
            );
            None
        }
    }
}
