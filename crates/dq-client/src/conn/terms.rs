//! Tells the leader the [terms](Terms) of a session's writes.

use std::num::NonZeroU64;

use dq_wire::lease::Fence;
use dq_wire::terms::Terms;

use super::Conn;
use crate::error::{Error, ErrorKind, Outcome, Result};

impl Conn {
    /// Has the leader end a wait for the write lock before this connection's timeout, after which the outcome would be unknown.
    ///
    /// The request goes out with the next one. Older leaders refuse it, which does no harm.
    pub(crate) fn limit_lock_waits(&mut self) {
        self.owes_terms = self.has_exact_refusals;
    }

    /// Makes the commits of the open session depend on a lease.
    pub(crate) fn set_fence(&mut self, fence: &Fence) -> Result<()> {
        self.fence = Some(Box::new(fence.clone()));
        let message = format!(
            "the leader at {} cannot refuse the writes of a lease's former holder: it needs dq 0.11 or later",
            self.address
        );
        let unsupported = Error::new(ErrorKind::Unsupported, message);
        if !self.has_exact_refusals {
            return Err(unsupported);
        }
        let terms = self.terms();
        let sent = self.send_with(|protocol, out| protocol.send_terms(&terms, true, out));
        let received = sent.and_then(|()| self.receive().map(drop));
        received.map_err(|error| match error.kind() {
            ErrorKind::Protocol => unsupported,
            _ => error.with_outcome(Outcome::NotDone),
        })
    }

    pub(super) fn terms(&self) -> Terms {
        let limit = self.timeout.map(|timeout| timeout - timeout / 10);
        let ms = limit.and_then(|limit| u64::try_from(limit.as_millis()).ok());
        Terms {
            lock_wait_ms: ms.and_then(NonZeroU64::new),
            fence: self.fence.as_deref().cloned(),
        }
    }
}
