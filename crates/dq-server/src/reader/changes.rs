//! Notifies the host application when its node applies a change to a database.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use atomic_waker::AtomicWaker;
use dq_client::Result;

use super::mail::ReaderMail;
use super::shared::{Database, Shared};
use super::watch::Unpark;

/// A subscription to the changes that this node applies to a database. Created by
/// [`Reader::changes`](super::Reader::changes).
///
/// All changes between two calls are coalesced into one notification. A change made through any node is reported once
/// it is committed and applied here, so [`Reader::local`](super::Reader::local) sees it.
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
        let watch = ReaderMail::Changes(database.name.clone(), waker.clone());
        shared.mailbox.send(watch);
        Changes {
            shared,
            database,
            waker,
            seen,
        }
    }

    /// Waits for a change since the last notification. Works on any executor, and is cancel safe.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn changed(&mut self) -> Result<()> {
        #[cfg(feature = "tokio")]
        drop(self.shared.hold_paused_clock().await);
        poll_fn(|context| self.poll_changed(context)).await
    }

    /// The blocking version of [`Changes::changed`]. Returns false if nothing changed within `timeout`.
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
        // Register before checking, so that no wakeup is lost.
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
