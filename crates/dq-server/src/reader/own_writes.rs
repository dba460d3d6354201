//! Holds a [watch](super::Watch) back until its node has applied the writes that its process has been told about.

use std::sync::Arc;
use std::time::Duration;

use atomic_waker::AtomicWaker;
use crossbeam_channel::RecvTimeoutError;
use dq_client::{Error, ErrorKind, Result};

use super::mail::ReaderMail;
use super::registry::{ConfirmationReceiver, ConfirmationSender};
use super::shared::Shared;
use crate::freshness::Need;
use crate::node::request::read_confirmation::ReadId;

/// A watch's state. Times are in microseconds.
#[derive(Default)]
pub(super) struct OwnWrites {
    /// The number of page commits that are known to be applied.
    page_commits: u64,
    pending: Option<Pending>,
    /// The index and the number of page commits that the latest call has to include.
    pub(super) included: (u64, u64),
}

/// A wait that the event loop holds. Dropping it ends the wait.
struct Pending {
    shared: Arc<Shared>,
    id: ReadId,
    response: ConfirmationReceiver,
    /// The index and the number of page commits that it covers.
    covers: (u64, u64),
    until: u64,
}

impl OwnWrites {
    /// Begins a call, for which a wait that an earlier call has left may no longer be enough.
    pub(super) fn begin(&mut self) {
        if let Some(stale) = &mut self.pending
            && stale.covers != written(&stale.shared)
        {
            self.pending = None;
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns `None` if the query may run now, or else the time by which to ask again. `waker` is woken if it is earlier.
    ///
    /// # Errors
    /// The watch is not local, and the node has not caught up within `timeout`.
    pub(super) fn poll(
        &mut self,
        shared: &Arc<Shared>,
        waker: &Arc<AtomicWaker>,
        (is_local, timeout): (bool, Duration),
        now: u64,
    ) -> Result<Option<u64>> {
        let Some(pending) = &self.pending else {
            let covers = written(shared);
            self.included = covers;
            let need = if covers.1 > self.page_commits {
                Need::Latest
            } else {
                Need::Seen(covers.0)
            };
            let Some(wait) = shared.standing().watch_waits_for(need, is_local, now) else {
                return Ok(None);
            };
            let (id, (reply, response)) = (
                shared.next_read(),
                ConfirmationSender::waking(waker.clone()),
            );
            shared.mailbox.send(ReaderMail::Read(id, wait, reply));
            let until = now.saturating_add(u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX));
            self.pending = Some(Pending {
                shared: shared.clone(),
                id,
                response,
                covers,
                until,
            });
            return Ok(Some(until));
        };
        let result = match pending.response.wait(Duration::ZERO) {
            Err(RecvTimeoutError::Timeout) if now < pending.until => {
                return Ok(Some(pending.until));
            }
            Ok(Ok(())) => {
                self.page_commits = pending.covers.1;
                Ok(None)
            }
            _ if is_local => Ok(None),
            _ => {
                let message = format!(
                    "this node has not caught up with its own writes within {timeout:?}: wait, or watch on another node"
                );
                Err(Error::new(ErrorKind::NoLeader, message))
            }
        };
        self.pending = None;
        result
    }
}

fn written(shared: &Shared) -> (u64, u64) {
    (shared.progress.index(), shared.progress.page_commits())
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.shared.mailbox.send(ReaderMail::ReadEnded(self.id));
    }
}
