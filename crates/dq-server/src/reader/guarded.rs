//! Runs the [guard](crate::in_flight::Guard) of a read that has pinned a head, and does its waiting.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dq_client::{Error, ErrorKind, Result};
use dq_vfs::{Page, PageNo};

use super::connection::too_long;
use super::shared::Shared;
use crate::freshness::Wait;
use crate::in_flight::{self, Guard, Head, UnknownFate};

/// One read of a head.
#[derive(Debug)]
pub(super) struct GuardedRead {
    shared: Arc<Shared>,
    guard: Guard,
    /// How long a page may wait. A read on a task's thread may not, and fails as [`too_long`].
    timeout: Option<Duration>,
    has_waited: bool,
}

impl GuardedRead {
    pub(super) fn new(shared: &Arc<Shared>, head: &Head, timeout: Option<Duration>) -> GuardedRead {
        GuardedRead {
            shared: shared.clone(),
            guard: head.guard(),
            timeout,
            has_waited: false,
        }
    }

    /// Blocks until a page may be read. Returns its content, unless that is the head's.
    pub(super) fn page(&mut self, number: PageNo) -> Result<Option<Page>> {
        loop {
            match self.guard.page(number) {
                in_flight::Page::OfHead => return Ok(None),
                in_flight::Page::Earlier(page) => return Ok(Some(page)),
                in_flight::Page::After(index) => self.wait(index)?,
            }
        }
    }

    /// Blocks until the whole head is committed, or the read has fallen back.
    pub(super) fn decide(&mut self) -> Result<()> {
        (self.guard.undecided()).map_or(Ok(()), |index| self.wait(index))
    }

    /// See [`Guard::has_fallen_back`].
    pub(super) fn has_fallen_back(&self) -> bool {
        self.guard.has_fallen_back()
    }

    fn wait(&mut self, index: u64) -> Result<()> {
        let timeout = self.timeout.ok_or_else(too_long)?;
        self.shared.gate.check_process()?;
        if !std::mem::replace(&mut self.has_waited, true) {
            self.shared.leases.waits.fetch_add(1, Ordering::Relaxed);
        }
        self.shared.block(Wait::Index(index), timeout)?;
        self.guard.waited(index).map_err(|UnknownFate| {
            let message = "this node has fallen behind the leader during the read: repeat it";
            Error::new(ErrorKind::NoLeader, message)
        })
    }
}
