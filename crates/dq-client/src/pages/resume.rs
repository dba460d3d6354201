//! Continues a transaction on a new connection. Whatever the node cannot prove safe fails.

use std::collections::BTreeSet;
use std::time::Instant;

use dq_wire::codes::BUSY;
use dq_wire::pages::{CommitId, LockMode, LockStatus, LogPosition, PageRequest, VersionId};

use super::{PageError, PageSession, incomplete_response, lock_wait_ms};
use crate::error::{Error, ErrorKind};

/// The version that a transaction reads. After a reconnection, its pages come from a newer one that shares them.
pub(super) struct Snapshot {
    version: VersionId,
    /// The version that a node has pinned last.
    pinned: VersionId,
    /// The pages in which the two may differ. `None` stands for all.
    changed: Option<BTreeSet<u32>>,
}

impl Snapshot {
    pub(super) fn new(version: VersionId) -> Snapshot {
        Snapshot {
            version,
            pinned: version,
            changed: Some(BTreeSet::new()),
        }
    }

    pub(super) fn version(&self) -> VersionId {
        self.version
    }

    /// Returns whether this page of the pinned version is also the transaction's.
    pub(super) fn has(&self, number: u32) -> bool {
        number <= self.version.page_count && self.is_unchanged(number)
    }

    /// Fails if the transaction's version of a page is gone.
    pub(super) fn require(&self, number: u32) -> crate::Result<()> {
        if self.is_unchanged(number) {
            return Ok(());
        }
        Err(cannot_resume("the data that it reads has changed since"))
    }

    fn is_unchanged(&self, number: u32) -> bool {
        self.changed
            .as_ref()
            .is_some_and(|changed| !changed.contains(&number))
    }
}

/// What a leader needs to resume a write transaction.
#[derive(Clone, Copy)]
pub(super) struct Grant {
    pub(super) id: CommitId,
    pub(super) base: VersionId,
    pub(super) position: LogPosition,
    /// False after a commit that could not keep the lock. `position` is then that of the earlier grant.
    pub(super) is_held: bool,
    /// Whether that leader has been confirmed since the request, so that `base` was really the latest version.
    pub(super) is_confirmed: bool,
}

/// What the leader has proved about a write transaction.
pub(super) enum Resumed {
    Committed(VersionId),
    /// No earlier attempt has committed, or ever will. Unless this has an error, the session holds the lock again.
    NotCommitted(crate::Result<()>),
}

impl PageSession {
    /// Makes sure that the current leader knows of this session's lock, and claims it back if necessary.
    ///
    /// # Errors
    /// The lock is lost, or no leader is found in time.
    pub fn renew_lock(&mut self) -> Result<(), PageError> {
        let renewed = self.retry(|session, until| match session.resume_write(until)? {
            Resumed::NotCommitted(locked) => locked,
            Resumed::Committed(_) => Err(cannot_resume("has committed")),
        });
        Ok(renewed?)
    }

    /// Pins the latest version in place of the transaction's.
    pub(super) fn resume_read(
        &mut self,
        snapshot: &mut Snapshot,
        until: Instant,
    ) -> crate::Result<()> {
        // The lock comes first, because other writers do not wait for long.
        if self.grant.is_some()
            && self.holder.is_none()
            && let Resumed::NotCommitted(locked) = self.resume_write(until)?
        {
            locked?;
        }
        let cached = Some(snapshot.pinned);
        self.request_pin(cached, until, |response| {
            snapshot.pinned = response.version;
            match (&mut snapshot.changed, response.outdated) {
                (Some(changed), Some(outdated)) => changed.extend(outdated),
                (changed, _) => *changed = None,
            }
        })?;
        self.has_pin = true;
        Ok(())
    }

    /// Asks the leader what has become of the transaction, and for its lock. An error leaves the outcome open.
    pub(super) fn resume_write(&mut self, until: Instant) -> crate::Result<Resumed> {
        let grant = self
            .grant
            .ok_or_else(|| cannot_resume("it no longer has the write lock"))?;
        self.start_keepalives()?;
        let (mode, id) = (LockMode::Resume(grant.base, grant.position), Some(grant.id));
        let response = loop {
            let wait_ms = lock_wait_ms(until.saturating_duration_since(Instant::now()));
            let request = PageRequest::Lock {
                mode,
                wait_ms,
                id,
                seen: None,
                follower: None,
            };
            match self.call(&request, until, |it| (it.version, it.status)) {
                Err(error) if error.sqlite_code() == Some(BUSY) => {
                    if Instant::now() >= until {
                        break Err(cannot_resume("another writer has taken the lock"));
                    }
                }
                Err(error) if self.conn.is_none() => return Err(error),
                response => break response,
            }
        };
        let not_committed = |why| Ok(Resumed::NotCommitted(Err(cannot_resume(why))));
        let ended = match response {
            Ok((_, Some(LockStatus::Granted(position)))) => {
                self.grant = Some(Grant {
                    position,
                    is_held: true,
                    is_confirmed: true,
                    ..grant
                });
                return Ok(Resumed::NotCommitted(Ok(())));
            }
            Ok((version, Some(LockStatus::Committed))) => Ok(Resumed::Committed(version)),
            Ok((_, Some(LockStatus::Overtaken))) => {
                not_committed("another writer has committed since")
            }
            Ok((_, Some(LockStatus::Evicted))) => not_committed(
                "was ended by an operator, or for being silent while others waited to write",
            ),
            Ok((_, Some(LockStatus::Unknown))) => Err(cannot_resume(
                "the leader's records do not reach back to its start",
            )),
            Ok((_, None)) => Err(incomplete_response()),
            Err(error) => Err(error),
        };
        self.unlock();
        ended
    }
}

fn cannot_resume(why: &str) -> Error {
    let message = format!("the transaction lost its connection to the node, and {why}");
    Error::new(ErrorKind::RolledBack, message)
}
