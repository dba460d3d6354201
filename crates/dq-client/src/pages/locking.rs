//! Waits for the write lock.
//!
//! SQLite's busy handler allows a few milliseconds at a time. So that this does not become polling, a queued session
//! leaves its LOCK in flight between calls, and waits on its socket.

use std::time::{Duration, Instant};

use dq_wire::codes::{BUSY, BUSY_SNAPSHOT};
use dq_wire::pages::{CommitId, LockMode, LockStatus, PageRequest, SEEN_UNKNOWN, VersionId};

use super::resume::Grant;
use super::{
    LOCK_WAIT_MAX, PageError, PageSession, Update, incomplete_response, lock_wait_ms,
    lost_connection, new_commit_id,
};
use crate::leader::deadline;

/// A LOCK whose response has not been read.
#[derive(Clone, Copy)]
pub(super) struct PendingLock {
    mode: LockMode,
    id: CommitId,
    sent: Instant,
}

impl PageSession {
    /// Takes the write lock and returns the latest version. Returns `None` if the lock was not granted within `wait`,
    /// in which case the session keeps its place in the queue.
    ///
    /// # Errors
    /// No leader is found within the acquire timeout, or it rejects the request.
    pub fn lock(&mut self, wait: Duration) -> Result<Option<VersionId>, PageError> {
        let granted = self.queue(LockMode::Plain, wait)?;
        Ok(granted.map(|update| update.version))
    }

    /// Like [`PageSession::lock`], and also pins the version.
    ///
    /// # Errors
    /// As [`PageSession::lock`].
    pub fn lock_and_pin(
        &mut self,
        cached: Option<VersionId>,
        wait: Duration,
    ) -> Result<Option<Update>, PageError> {
        self.queue_and_pin(LockMode::Pin(cached), wait)
    }

    /// Like [`PageSession::lock_and_pin`], for a caller that has all of `cached`. The changes may include new pages.
    ///
    /// # Errors
    /// As [`PageSession::lock`].
    pub fn lock_and_complete(
        &mut self,
        cached: VersionId,
        wait: Duration,
    ) -> Result<Option<Update>, PageError> {
        self.queue_and_pin(LockMode::Complete(cached), wait)
    }

    fn queue_and_pin(
        &mut self,
        mode: LockMode,
        wait: Duration,
    ) -> Result<Option<Update>, PageError> {
        let granted = self.queue(mode, wait)?;
        if let Some(update) = &granted {
            self.set_snapshot(update.version);
        }
        Ok(granted)
    }

    /// Takes the write lock for a transaction that has already read `base`.
    ///
    /// # Errors
    /// Code 5 if the lock is taken, 517 if `base` is not the latest version, and otherwise as [`PageSession::lock`].
    pub fn upgrade(&mut self, base: VersionId) -> Result<(), PageError> {
        let mode = LockMode::Upgrade(base);
        let granted =
            self.retry(|session, until| session.request_lock(mode, Instant::now(), until));
        granted.map(drop).map_err(|error| {
            self.holder = None;
            if self.is_local() && error.sqlite_code() == Some(BUSY_SNAPSHOT) {
                self.watermark().mark_outdated();
            }
            error.into()
        })
    }

    /// Returns whether the session has the lock or a place in its queue.
    pub fn is_queued(&self) -> bool {
        self.holder.is_some()
    }

    /// Returns whether the session has the lock, which [`PageSession::commit_and_keep`] can then keep.
    pub fn can_keep_lock(&self) -> bool {
        self.grant.is_some_and(|grant| grant.is_held)
    }

    /// Returns a log index that includes the version on which the session holds the lock, or [`SEEN_UNKNOWN`].
    pub fn granted_index(&self) -> u64 {
        let grant = self.grant.filter(|grant| grant.is_held);
        grant.map_or(SEEN_UNKNOWN, |grant| grant.position.index)
    }

    fn queue(&mut self, mode: LockMode, wait: Duration) -> Result<Option<Update>, PageError> {
        let end = deadline(wait);
        loop {
            match self.retry(|session, until| session.await_lock(mode, end, until)) {
                Ok(granted) => return Ok(granted),
                Err(error) if error.sqlite_code() != Some(BUSY) => {
                    self.unlock();
                    return Err(error.into());
                }
                Err(_) if Instant::now() >= end => return Ok(None),
                Err(_) => {}
            }
        }
    }

    /// Waits for the lock until `end`, and for a silent leader until `until`.
    fn await_lock(
        &mut self,
        mode: LockMode,
        end: Instant,
        until: Instant,
    ) -> crate::Result<Option<Update>> {
        // Only the leader can tell that the lock is taken, however long that takes.
        if !self.is_queued() {
            return self.request_lock(mode, end, until).map(Some);
        }
        let pending = match self.pending {
            Some(pending) => pending,
            None => self.send_lock(mode, LOCK_WAIT_MAX, until)?,
        };
        let conn = self.conn.as_ref().ok_or_else(lost_connection)?;
        let is_overdue = end > pending.sent + 2 * LOCK_WAIT_MAX;
        if !is_overdue && !conn.is_readable_by(end) {
            return Ok(None);
        }
        let update = self.receive_grant(pending)?;
        if pending.mode != mode {
            // The changes are relative to a version that the caller no longer has.
            return self.request_lock(mode, end, until).map(Some);
        }
        Ok(Some(update))
    }

    fn request_lock(
        &mut self,
        mode: LockMode,
        end: Instant,
        until: Instant,
    ) -> crate::Result<Update> {
        let wait = end.saturating_duration_since(Instant::now());
        let pending = self.send_lock(mode, wait, until)?;
        self.receive_grant(pending)
    }

    fn send_lock(
        &mut self,
        mode: LockMode,
        wait: Duration,
        until: Instant,
    ) -> crate::Result<PendingLock> {
        // An abandoned attempt may still be granted the lock, so it must not share its id with this one.
        let id = new_commit_id();
        let follower = self
            .own_node
            .as_ref()
            .and_then(|node| node.follower_state());
        let seen = match (self.is_local(), mode) {
            (true, _) if self.confirms_locks => Some(SEEN_UNKNOWN),
            (true, _) => Some(self.watermark().get()),
            // The node's state comes after this field. These values mean the same as leaving it out.
            (false, LockMode::Upgrade(_)) => follower.and(Some(0)),
            (false, _) => follower.and(Some(SEEN_UNKNOWN)),
        };
        let request = PageRequest::Lock {
            mode,
            wait_ms: lock_wait_ms(wait),
            id: Some(id),
            seen,
            follower,
        };
        self.start_keepalives()?;
        self.on_connection(|client, conn| client.send(conn, &request, until))?;
        let sent = Instant::now();
        Ok(*self.pending.insert(PendingLock { mode, id, sent }))
    }

    fn receive_grant(&mut self, PendingLock { id, .. }: PendingLock) -> crate::Result<Update> {
        self.pending = None;
        let (status, is_confirmed, update) = self.on_connection(|client, conn| {
            client.receive(conn, true, |it| {
                (it.status, it.is_confirmed, Update::new(it))
            })
        })?;
        let Some(LockStatus::Granted(position)) = status else {
            self.disconnect();
            return Err(incomplete_response());
        };
        self.grant = Some(Grant {
            id,
            base: update.version,
            position,
            is_held: true,
            // With linearizable reads, the leader confirms the grant, or has confirmed the pin before an upgrade.
            is_confirmed: is_confirmed || !self.is_local(),
        });
        self.record_seen(position.index);
        Ok(update)
    }
}
