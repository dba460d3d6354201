//! The run of a watch on a thread that may block.
//!
//! It belongs to the watch, and not to the future that waits for it. A program that waits for other things as well drops
//! that future again and again, and a query that restarted each time might never end.

use std::any::Any;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use dq_client::{Result, local};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::Reader;
use super::interrupter::EndOnDrop;
use crate::io::threads::lock;

/// Time for which a result waits to be taken. It grows old meanwhile, and keeps a version of the database alive.
const KEPT: Duration = Duration::from_secs(10);

type Slot = Mutex<Option<Result<Box<dyn Any + Send>>>>;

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
            let result = local::blocking(move || Box::new(query(&reader)) as Box<dyn Any + Send>);
            let slot = Arc::new(Mutex::new(Some(result.await)));
            if sender.send(Arc::downgrade(&slot)).is_ok() {
                tokio::time::sleep(KEPT).await;
            }
        });
        let task = task.abort_handle();
        LongRun { done, task }
    }

    /// Waits for the result, which is returned once. `None` if it is gone, or of another type.
    pub(super) async fn result<R: 'static>(&mut self) -> Option<Result<R>> {
        let slot = (&mut self.done).await.ok()?.upgrade()?;
        let result = lock(&slot).take()?;
        let result = result.map(|any| any.downcast().ok().map(|result| *result));
        result.transpose()
    }
}

impl Drop for LongRun {
    fn drop(&mut self) {
        self.task.abort();
    }
}
