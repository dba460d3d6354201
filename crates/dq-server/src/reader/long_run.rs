//! The run of a watch on a thread that may block.
//!
//! It belongs to the watch, and not to the future that waits for it. A program that waits for other things as well drops
//! that future again and again, and a query that restarted each time might never end.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::thread;
use std::time::Duration;

use dq_client::{Result, local};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::Reader;
use super::interrupter::EndOnDrop;
use crate::io::threads::lock;

/// Time for which a result waits to be taken. It grows old meanwhile, and keeps a version of the database alive.
const KEPT: Duration = Duration::from_secs(10);

/// The result of a query or its panic; an error if the runtime has not run it.
type Finished = Result<thread::Result<Box<dyn Any + Send>>>;

type Slot = Mutex<Option<Finished>>;

/// A query under way, or its result. Dropping it ends the query.
pub(super) struct LongRun {
    done: oneshot::Receiver<Weak<Slot>>,
    task: AbortHandle,
}

impl LongRun {
    pub(super) fn start<R: Send + 'static>(
        reader: &Reader,
        query: impl FnOnce(&Reader) -> R + Send + 'static,
    ) -> LongRun {
        let ending = EndOnDrop::default();
        let reader = reader.timed().or_interrupter(&ending.0);
        let (sender, done) = oneshot::channel();
        let task = tokio::spawn(async move {
            let _ending = ending;
            let result = local::blocking(move || {
                // A panic is for the task that waits for the result, not for this one.
                catch_unwind(AssertUnwindSafe(|| {
                    Box::new(query(&reader)) as Box<dyn Any + Send>
                }))
            });
            let slot = Arc::new(Mutex::new(Some(result.await)));
            if sender.send(Arc::downgrade(&slot)).is_ok() {
                tokio::time::sleep(KEPT).await;
            }
        });
        let task = task.abort_handle();
        LongRun { done, task }
    }

    /// Polls for the result or panic of the query, which is returned once. `None` if it is gone.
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
