//! Passes the event loop's result to the node's handles.

use std::sync::{Mutex, OnceLock};

use dq_os::lock;

use super::LoopResult;

/// The end of an event loop. Any number of threads and tasks can wait for it.
#[derive(Debug, Default)]
pub(crate) struct Exit {
    /// Set when the loop has exited, with its error message if it failed.
    outcome: OnceLock<Result<(), String>>,
    /// The result itself, until the node's first stop takes it.
    result: Mutex<Option<LoopResult>>,
    #[cfg(feature = "tokio")]
    tasks: tokio::sync::Notify,
}

impl Exit {
    /// Records the loop's result. Only the first call counts.
    pub(super) fn set(&self, result: LoopResult) {
        self.outcome.get_or_init(|| {
            let outcome = result.as_ref().map(drop).map_err(ToString::to_string);
            *lock(&self.result) = Some(result);
            outcome
        });
        #[cfg(feature = "tokio")]
        self.tasks.notify_waiters();
    }

    /// Returns whether the loop has exited.
    pub(crate) fn is_set(&self) -> bool {
        self.outcome.get().is_some()
    }

    /// Blocks until the loop has exited. The first caller gets its result, and later ones get `Ok(None)`.
    pub(crate) fn take(&self) -> LoopResult {
        self.outcome.wait();
        lock(&self.result).take().unwrap_or(Ok(None))
    }

    /// Waits until the loop has exited, and returns its error message if it failed.
    #[cfg(feature = "tokio")]
    pub(crate) async fn outcome(&self) -> Result<(), String> {
        // Created before the check, so that it cannot miss the notification.
        let notified = self.tasks.notified();
        if !self.is_set() {
            notified.await;
        }
        self.outcome.wait().clone()
    }
}
