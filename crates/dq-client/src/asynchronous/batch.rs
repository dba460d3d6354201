//! Async batch requests, used by the HTTP API of `dq-server`. Not part of the public API.
//!
//! Dropping a future closes its connection, which cancels the batch on the server.

use std::sync::Arc;

use dq_wire::batch::{Batch, UNSUPPORTED};

use super::connect::connect;
use super::exchange::{NONBLOCKING_SEND_MAX, Readiness};
use crate::conn::Received;
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::pool::{Connection, Pool};
use crate::session::{InterruptHandle, Session};

/// A session is not reused after a larger request or response, because its buffers would stay that large.
const REUSED_BYTES_MAX: usize = 1 << 20;

/// An encoded batch.
#[derive(Debug)]
pub struct Encoded {
    /// The body of the request.
    pub body: Vec<u8>,
    /// Whether the batch is restricted to reads.
    pub read_only: bool,
}

impl Encoded {
    fn send(&self, session: &mut Session) -> Result<()> {
        let batch = Batch::decode(&self.body, self.read_only).map_err(Error::malformed)?;
        if !self.read_only {
            session.conn().want_receipt();
        }
        session.conn().send_batch(&batch)
    }
}

/// Checks out a connection.
///
/// # Errors
/// As [`Pool::get`].
pub async fn get(pool: &Pool) -> Result<Connection> {
    Ok(connect(pool, ()).await?.0)
}

/// Executes an isolated batch, and returns the session with the encoded results. The results are `None` if the server
/// does not support batches, in which case nothing was executed.
///
/// # Errors
/// Fails if the request as a whole fails.
pub async fn run(
    mut session: Connection,
    batch: &Arc<Encoded>,
) -> Result<(Connection, Option<Vec<u8>>)> {
    if batch.body.len() <= NONBLOCKING_SEND_MAX {
        batch.send(&mut session)?;
    } else {
        let batch = batch.clone();
        session = blocking(move || batch.send(&mut session).map(|()| session)).await?;
    }
    let conn = session.conn();
    let mut received = conn.received();
    if received == Received::Partial {
        let lost = || shutting_down().with_outcome(Outcome::Unknown);
        let source = Readiness::of(conn.stream()).ok_or_else(lost)?;
        while received == Received::Partial {
            source.readable().await.map_err(|_| lost())?;
            received = conn.received();
        }
    }
    if received == Received::Complete || batch.read_only {
        return finish(session, batch);
    }
    // A write that has failed may have to wait for the next leader to tell its outcome.
    let (batch, mut close) = (batch.clone(), CloseOnDrop(Some(session.interrupt_handle())));
    let finished = blocking(move || finish(session, &batch)).await;
    close.0 = None;
    finished
}

/// Ends the wait of a thread whose task has been cancelled.
struct CloseOnDrop(Option<InterruptHandle>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(InterruptHandle::close);
    }
}

/// Receives the response for [`run`].
fn finish(mut session: Connection, batch: &Encoded) -> Result<(Connection, Option<Vec<u8>>)> {
    let results = match session.conn().receive_results() {
        Ok(results) => Some(results.as_bytes().to_vec()),
        Err(error) if error.sqlite_code() == Some(UNSUPPORTED as i32) => None,
        Err(error) => {
            session.prevent_reuse();
            return Err(error);
        }
    };
    let size = batch.body.len().max(results.as_ref().map_or(0, Vec::len));
    if size > REUSED_BYTES_MAX {
        session.prevent_reuse();
    }
    Ok((session, results))
}

async fn blocking<T: Send + 'static>(f: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(f).await;
    done.unwrap_or_else(|_| Err(shutting_down().with_outcome(Outcome::Unknown)))
}

fn shutting_down() -> Error {
    Error::new(ErrorKind::Closed, "the runtime is shutting down")
}
