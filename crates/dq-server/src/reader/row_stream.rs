//! The rows of a query as a [`Stream`].
//!
//! A thread of its own runs the query, since a consumer that stalls must not take a read thread from others. It passes the rows on
//! in batches, and the task converts them.

use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::mem::{replace, take};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use atomic_waker::AtomicWaker;
use crossbeam_channel::{Receiver, SendTimeoutError, Sender, TryRecvError, bounded, unbounded};
use dq_client::internals::local::{LocalRows, Owned, clock};
use dq_client::{Error, ErrorKind, FromRow, Result};
use futures_core::{FusedStream, Stream};

use super::Reader;
use super::interrupter::CancelOnDrop;
use super::registry::WakeOnDrop;
use crate::io::sys::threads::named_thread;

/// The size of a full batch. They grow up to it, so that the first rows of a slow query do not wait for many others.
const BATCH_BYTES: usize = 512 << 10;

/// How many batches may wait for the task.
const QUEUED: usize = 2;

/// How often a query that waits for the task checks that it may keep its version.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The rows of a query; created by [`AsyncReader::stream`](crate::AsyncReader::stream).
///
/// Requires the `tokio` feature.
///
/// An error is the last item. Dropping the stream ends the query.
#[must_use = "dropping the stream ends its query"]
pub struct RowStream<T> {
    /// `None` after the last item.
    query: Option<Query>,
    batch: LocalRows,
    taken: usize,
    rows: PhantomData<fn() -> T>,
}

/// The task's end of a running query.
struct Query {
    batches: Receiver<LocalRows>,
    /// Returns the memory of batches.
    used: Sender<LocalRows>,
    /// How it has ended. This is sent before `batches` is closed.
    outcome: Receiver<Result<()>>,
    waker: Arc<AtomicWaker>,
    held: Option<clock::Hold>,
    _cancel: CancelOnDrop,
}

/// The thread's end.
struct Producer {
    batches: Sender<LocalRows>,
    used: Receiver<LocalRows>,
    /// Declared last, so that the task finds the channel closed.
    waker: WakeOnDrop,
}

impl<T: FromRow> RowStream<T> {
    pub(crate) fn start(reader: &Reader, sql: &str, values: Result<Owned>) -> RowStream<T> {
        let ((sender, batches), (used, unused)) = (bounded(QUEUED), unbounded());
        let ((report, outcome), cancel) = (bounded(1), CancelOnDrop::default());
        let waker = Arc::<AtomicWaker>::default();
        let producer = Producer {
            batches: sender,
            used: unused,
            waker: WakeOnDrop(waker.clone()),
        };
        let (reader, sql) = (reader.or_interrupter(&cancel.0), sql.to_owned());
        let started = reader
            .shared
            .check_running()
            .and(values)
            .and_then(|values| {
                let report = report.clone();
                // The stream may be gone.
                let run = move || drop(report.send(producer.run(&reader, &sql, &values)));
                named_thread("dq-stream").spawn(run).map_err(|error| {
                    let message = format!("cannot start a thread for a stream: {error}");
                    Error::new(ErrorKind::Io, message)
                })
            });
        if let Err(error) = started {
            report.send(Err(error)).expect("the receiver is here");
        }
        let query = Query {
            batches,
            used,
            outcome,
            waker,
            held: None,
            _cancel: cancel,
        };
        RowStream {
            query: Some(query),
            batch: LocalRows::default(),
            taken: 0,
            rows: PhantomData,
        }
    }

    /// Returns the next row, or `None` after the last. It is cancel-safe.
    ///
    /// # Errors
    /// As [`Reader::query`].
    pub async fn next(&mut self) -> Option<Result<T>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    fn end(&mut self, outcome: Result<()>) -> Option<Result<T>> {
        (self.query, self.batch) = (None, LocalRows::default());
        outcome.err().map(Err)
    }
}

impl<T: FromRow> Stream for RowStream<T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        let this = self.get_mut();
        if let Some(row) = this.batch.get(this.taken) {
            this.taken += 1;
            return Poll::Ready(match T::from_row(&row) {
                Ok(row) => Some(Ok(row)),
                Err(error) => this.end(Err(error)),
            });
        }
        let Some(query) = &mut this.query else {
            return Poll::Ready(None);
        };
        match ready!(query.poll(context)) {
            Ok(batch) => {
                let used = replace(&mut this.batch, batch);
                if used.bytes() <= 2 * BATCH_BYTES {
                    // The query may have ended.
                    let _ = query.used.send(used);
                }
                this.taken = 0;
                // A task that is slower than the query would otherwise never yield.
                context.waker().wake_by_ref();
                Poll::Pending
            }
            Err(outcome) => Poll::Ready(this.end(outcome)),
        }
    }
}

impl Query {
    /// Polls for the next batch, or for how the query has ended.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<LocalRows, Result<()>>> {
        // Register before checking, so that no wakeup is lost.
        self.waker.register(context.waker());
        let polled = match self.batches.try_recv() {
            Ok(batch) => Ok(batch),
            Err(TryRecvError::Empty) => {
                self.held = self.held.take().or_else(clock::hold);
                return Poll::Pending;
            }
            Err(TryRecvError::Disconnected) => Err(self.outcome.try_recv().unwrap_or_else(|_| {
                Err(Error::new(
                    ErrorKind::Io,
                    "the stream's thread has panicked",
                ))
            })),
        };
        self.held = None;
        Poll::Ready(polled)
    }
}

impl Producer {
    fn run(&self, reader: &Reader, sql: &str, values: &Owned) -> Result<()> {
        let reader = match reader.snapshot() {
            // The query is forwarded to the leader.
            Err(error) if error.kind() == ErrorKind::Unsupported => reader.clone(),
            snapshot => snapshot?,
        };
        let (mut batch, mut bytes) = (LocalRows::default(), 1);
        let outcome = reader.for_each(sql, values, |row| {
            batch.push(row);
            if batch.bytes() >= bytes {
                bytes = BATCH_BYTES.min(2 * batch.bytes());
                self.send(&reader, take(&mut batch))?;
                batch = self.used.try_recv().unwrap_or_default();
                batch.clear();
            }
            Ok(())
        });
        // The rows before an error are valid.
        self.send(&reader, batch).and(outcome.map(drop))
    }

    /// Waits until the task has room for a batch.
    fn send(&self, reader: &Reader, mut batch: LocalRows) -> Result<()> {
        loop {
            match self.batches.send_timeout(batch, CHECK_INTERVAL) {
                Ok(()) => break,
                Err(SendTimeoutError::Timeout(unsent)) => batch = unsent,
                Err(SendTimeoutError::Disconnected(_)) => {
                    return Err(Error::new(ErrorKind::Closed, "the stream was dropped"));
                }
            }
            reader.shared.check_not_stopped()?;
            reader
                .snapshot
                .as_ref()
                .map(|it| it.version())
                .transpose()?;
        }
        self.waker.0.wake();
        Ok(())
    }
}

impl<T: FromRow> FusedStream for RowStream<T> {
    fn is_terminated(&self) -> bool {
        self.query.is_none()
    }
}

impl<T> fmt::Debug for RowStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowStream").finish_non_exhaustive()
    }
}
