//! Requests for whose answers a task waits without a thread.
//!
//! ```text
//!   send ── the task waits for the socket ── finish, on the task's thread
//!     │                │ dropped               └── on one that may block, if more than one message follows, or an error
//!     │                └── a thread interrupts the request, and returns the connection (`Held`)
//!     └── on a thread that may block, if sending may have to wait
//! ```

use std::os::fd::{AsRawFd, RawFd};
use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{future, io};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::work::{self, Held};
use crate::conn::Arrived;
use crate::error::{Outcome, Result};
use crate::params::{self, Params};
use crate::pipe::ClientEnd;
use crate::session::{Call, Done, Session};
use crate::stream::Stream;
use crate::transaction::TxMode;
use crate::value::Value;

/// Bytes of a request up to which a socket without data to send takes it at once.
pub(super) const SENT_AT_ONCE: usize = 16 * 1024;

/// A request and what follows its answer.
pub(super) trait Exchange: Send + 'static {
    /// The result.
    type Output: Send + 'static;

    /// Returns whether [`Exchange::send`] neither waits for the server nor for the socket.
    fn is_short(&self, session: &Session) -> bool;

    /// Sends the request.
    fn send(&self, session: &mut Session) -> Result<()>;

    /// Takes the answer.
    fn finish(&self, session: &mut Session) -> Result<Self::Output>;

    /// Does all of it, and may block.
    fn run(&self, session: &mut Session) -> Result<Self::Output> {
        self.send(session)?;
        self.finish(session)
    }
}

/// Statements of the program with their values. Clones share them.
#[derive(Debug)]
pub(super) struct Text<T> {
    text: Arc<(String, Vec<Value>)>,
    call: for<'a> fn(&'a [u8]) -> Call<'a>,
    finish: fn(&mut Session) -> Result<T>,
}

impl Text<Done> {
    /// Statements that return no rows.
    pub(super) fn statements(sql: &str, params: impl Params) -> Result<Text<Done>> {
        let text = (sql.to_owned(), params::owned(sql, &params)?);
        Ok(Text {
            text: Arc::new(text),
            call: |text| Call::ExecSql(text),
            finish: Session::finish_execute,
        })
    }
}

impl<T> Text<T> {
    /// A statement of which `finish` receives the rows.
    pub(super) fn query(
        sql: &str,
        params: impl Params,
        finish: fn(&mut Session) -> Result<T>,
    ) -> Result<Text<T>> {
        let text = (sql.to_owned(), params::owned(sql, &params)?);
        Ok(Text {
            text: Arc::new(text),
            call: |text| Call::QuerySql(text),
            finish,
        })
    }

    pub(super) fn sql(&self) -> &str {
        &self.text.0
    }
}

impl<T> Clone for Text<T> {
    fn clone(&self) -> Text<T> {
        Text {
            text: Arc::clone(&self.text),
            ..*self
        }
    }
}

impl<T: Send + 'static> Exchange for Text<T> {
    type Output = T;

    fn is_short(&self, session: &Session) -> bool {
        let (sql, values) = &*self.text;
        let size = |value: &Value| match value {
            Value::Text(text) | Value::Iso8601(text) => text.len(),
            Value::Blob(blob) => blob.len(),
            _ => 8,
        };
        let size = sql.len() + values.iter().map(size).sum::<usize>();
        size <= SENT_AT_ONCE && !session.is_in_doubt()
    }

    fn send(&self, session: &mut Session) -> Result<()> {
        session.send_text(&self.text.0, &self.text.1, self.call)
    }

    fn finish(&self, session: &mut Session) -> Result<T> {
        (self.finish)(session)
    }
}

/// The begin of a write transaction.
pub(super) struct Begin;

impl Exchange for Begin {
    type Output = ();

    fn is_short(&self, _: &Session) -> bool {
        true
    }

    fn send(&self, session: &mut Session) -> Result<()> {
        session.send_begin(TxMode::Immediate)
    }

    fn finish(&self, session: &mut Session) -> Result<()> {
        session.finish_begin()
    }
}

/// The end of a transaction.
pub(super) struct Commit;

impl Exchange for Commit {
    type Output = ();

    fn is_short(&self, session: &Session) -> bool {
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

/// The end of a transaction without effect.
pub(super) struct RollBack;

impl Exchange for RollBack {
    type Output = ();

    fn is_short(&self, _: &Session) -> bool {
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

/// Carries out a request. Dropping the future cancels it.
///
/// # Errors
/// The runtime is shutting down.
pub(super) async fn exchange<X: Exchange>(
    mut held: Held,
    request: X,
) -> Result<(Held, Result<X::Output>)> {
    if !request.is_short(held.session()) {
        return work::run(move || Ok(held), move |session| request.run(session)).await;
    }
    if let Err(error) = request.send(held.session()) {
        return Ok((held, Err(error)));
    }
    if !wait_for_response(&mut held).await {
        let finished = work::run(move || Ok(held), move |session| request.finish(session)).await;
        // The request has been sent.
        return finished.map_err(|error| error.with_outcome(Outcome::Unknown));
    }
    let result = request.finish(held.session());
    Ok((held, result))
}

/// Waits for the first message of the response. Returns whether taking the response cannot block.
async fn wait_for_response(held: &mut Held) -> bool {
    let limit = held.session().request_timeout();
    let conn = held.session().conn();
    match conn.arrived() {
        Arrived::Part => {}
        arrived => return arrived == Arrived::Whole,
    }
    let Some(source) = Source::of(conn.stream()) else {
        return false;
    };
    loop {
        match tokio::time::timeout(limit.unwrap_or(Duration::MAX), source.readable()).await {
            Ok(Ok(())) => {}
            // The runtime is shutting down.
            Ok(Err(_)) => return false,
            Err(_) => {
                conn.lose(io::ErrorKind::TimedOut.into());
                return false;
            }
        }
        match conn.arrived() {
            Arrived::Part => {}
            arrived => return arrived == Arrived::Whole,
        }
    }
}

/// A stream that a task can wait for.
pub(super) enum Source {
    Socket(AsyncFd<Socket>),
    Pipe(ClientEnd),
}

impl Source {
    pub(super) fn of(stream: &Stream) -> Option<Source> {
        match stream {
            Stream::Network(network) => watch(network.socket().as_raw_fd()).map(Source::Socket),
            Stream::Pipe(pipe) => Some(Source::Pipe(pipe.clone())),
        }
    }

    /// Waits for new data. The caller reads all that there is before it waits again.
    pub(super) async fn readable(&self) -> io::Result<()> {
        match self {
            Source::Socket(socket) => socket.readable().await?.clear_ready(),
            Source::Pipe(pipe) => future::poll_fn(|context| pipe.poll_readable(context)).await,
        }
        Ok(())
    }
}

/// A socket that its connection closes.
pub(super) struct Socket(RawFd);

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.0
    }
}

/// Registers a socket with the runtime. Returns `None` if the runtime has no I/O.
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
    // That is the only way to find out.
    match panic::catch_unwind(watch) {
        Ok(Ok(watched)) => Some(watched),
        Ok(Err(error)) => {
            log::debug!("cannot wait for a socket: {error}");
            None
        }
        Err(_) => {
            HAS_FAILED.store(true, Ordering::Relaxed);
            log::warn!("the runtime has no I/O (`enable_io`), so each request takes a thread");
            None
        }
    }
}
