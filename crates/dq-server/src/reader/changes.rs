//! Notifies a program when a database has changed on its node.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use atomic_waker::AtomicWaker;
use dq_client::Result;

use super::shared::{Database, Shared};
use super::watch::Unpark;
use crate::io::mailbox::Mail;

/// Wakes when this node has applied a change to a database; created by [`Reader::changes`](super::Reader::changes).
///
/// Changes between two calls are reported once, by the second. A change is reported when it is committed and applied
/// here, so [`Reader::local`](super::Reader::local) sees it, on whichever node it was made.
///
/// ```no_run
/// # async fn serve(node: dq_server::Node) -> dq_client::Result<()> {
/// let notes = node.reader("notes")?;
/// let mut changes = notes.changes();
/// loop {
///     let count: i64 = notes.local().query_one("SELECT count(*) FROM note", ())?;
///     println!("{count} notes");
///     changes.changed().await?; // or changes.wait(timeout)? on a thread
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Changes {
    shared: Arc<Shared>,
    database: Arc<Database>,
    waker: Arc<AtomicWaker>,
    /// The version that was reported last.
    seen: u64,
}

impl Changes {
    pub(super) fn new(shared: Arc<Shared>, database: Arc<Database>) -> Changes {
        let waker = Arc::new(AtomicWaker::new());
        shared.wake_on_stop(&waker);
        let seen = database.number();
        let watch = Mail::Changes(database.name.clone(), waker.clone());
        shared.mailbox.send(watch);
        Changes {
            shared,
            database,
            waker,
            seen,
        }
    }

    /// Waits for a change since the last one that was reported, on any executor. A future that is dropped loses none.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn changed(&mut self) -> Result<()> {
        poll_fn(|context| self.poll_changed(context)).await
    }

    /// As [`Changes::changed`], on a thread that may block. Returns false if nothing has changed in this time.
    ///
    /// # Errors
    /// The node has stopped.
    pub fn wait(&mut self, timeout: Duration) -> Result<bool> {
        let began = Instant::now();
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            if let Poll::Ready(changed) = self.poll_changed(&mut Context::from_waker(&waker)) {
                return changed.map(|()| true);
            }
            let left = timeout.saturating_sub(began.elapsed());
            if left.is_zero() {
                return Ok(false);
            }
            thread::park_timeout(left);
        }
    }

    fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        // Registered before the check, so that a later change wakes.
        self.waker.register(context.waker());
        if let Err(stopped) = self.shared.check_running() {
            return Poll::Ready(Err(stopped));
        }
        let newest = self.database.number();
        if newest == self.seen {
            return Poll::Pending;
        }
        self.seen = newest;
        Poll::Ready(Ok(()))
    }
}
