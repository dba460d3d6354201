//! Runs a watch's query on one of the node's threads for watches.
//!
//! The run belongs to the watch rather than to the future that awaits it. An application that uses `select!` drops that
//! future repeatedly, and a query that restarted each time might never finish.

use std::any::Any;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::thread;
use std::time::Duration;

use dq_client::Result;
use dq_os::lock;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::Reader;
use super::interrupter::CancelOnDrop;

/// How long an uncollected result is kept. It goes stale meanwhile, and pins a version of the database.
const KEPT: Duration = Duration::from_secs(10);

/// A query's result or panic, or an error if it could not run.
type Finished = Result<thread::Result<Box<dyn Any + Send>>>;

type Slot = Mutex<Option<Finished>>;

/// A query in progress, or its result. Dropping it cancels the query.
pub(super) struct LongRun {
    done: oneshot::Receiver<Weak<Slot>>,
    task: AbortHandle,
}

impl LongRun {
    pub(super) fn start<R: Send + 'static>(
        reader: &Reader,
        sql: String,
        query: impl FnOnce(&Reader) -> R + Send + 'static,
    ) -> LongRun {
        let ending = CancelOnDrop::default();
        let reader = reader.timed().or_interrupter(&ending.0);
        let (sender, done) = oneshot::channel();
        let task = tokio::spawn(async move {
            let _ending = ending;
            let threads = Arc::clone(&reader.shared.watch_threads);
            let database = reader.database.name.clone();
            let result = threads.run(&database, &sql, move || {
                Box::new(query(&reader)) as Box<dyn Any + Send>
            });
            let slot = Arc::new(Mutex::new(Some(result.await)));
            if sender.send(Arc::downgrade(&slot)).is_ok() {
                tokio::time::sleep(KEPT).await;
            }
        });
        let task = task.abort_handle();
        LongRun { done, task }
    }

    /// Polls for the query's result or panic, which is returned once. Returns `None` if it has expired.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Finished>> {
        let slot = ready!(Pin::new(&mut self.done).poll(context)).ok();
        Poll::Ready(slot.and_then(|slot| lock(&*slot.upgrade()?).take()))
    }
}

impl Drop for LongRun {
    fn drop(&mut self) {
        self.task.abort();
    }
}
