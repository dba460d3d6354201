//! How a page client continues its transaction after it has lost its connection.

use dq_wire::pages::{CommitId, LockMode, LockStatus, LogPosition, PageRequest, VersionId};

use super::{BUSY, PageClient};
use crate::client::{Failure, Phase};
use crate::plan::MS;

/// The latest grant of a write transaction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Grant {
    pub(super) id: CommitId,
    pub(super) position: LogPosition,
}

impl PageClient {
    /// Returns an id for a LOCK, or sometimes none, like a client that never resumes.
    pub(super) fn new_id(&self) -> Option<CommitId> {
        (self.client.below(8) > 0).then(|| CommitId::from_random(self.client.below(1 << 48)))
    }

    /// Decides whether the connection breaks at this point.
    pub(super) fn drops_connection(&self) -> bool {
        self.client.phase() == Phase::Chaos && self.client.below(1000) < self.drops
    }

    /// Asks the leader for the outcome of a transaction, and for its lock.
    pub(super) async fn resume_write(
        &mut self,
        base: VersionId,
        Grant { id, position }: Grant,
    ) -> Result<(VersionId, LockStatus), Failure> {
        if self.client.phase() == Phase::Chaos && self.client.below(3) == 0 {
            // Leave time for other commits, snapshots and elections.
            self.client.sleep(self.client.below(1500 * MS) + 1).await;
        }
        let request = PageRequest::Lock {
            mode: LockMode::Resume(base, position),
            wait_ms: (self.client.timeout / MS / 4) as u32,
            id: Some(id),
            seen: None,
            follower: None,
        };
        while self.client.should_continue() {
            self.connect(true).await?;
            match self
                .client
                .call_pages(&request, |it| (it.version, it.status))
                .await
            {
                Ok((version, Some(status))) => {
                    self.count(match status {
                        LockStatus::Granted(new) if new.term > position.term => {
                            "page-resume-on-new-leader"
                        }
                        LockStatus::Granted(_) => "page-resume-granted",
                        LockStatus::Committed if self.is_latest(base) => {
                            "page-resume-committed-and-undone"
                        }
                        LockStatus::Committed => "page-resume-committed",
                        LockStatus::Overtaken => "page-resume-overtaken",
                        LockStatus::Evicted => "page-resume-evicted",
                        LockStatus::Unknown => "page-resume-unknown",
                    });
                    return Ok((version, status));
                }
                Ok(_) => return Err(self.violation(format!("{request:?} got no status"))),
                Err(Failure::Refused(BUSY, _)) => {}
                Err(_) if !self.client.is_open() => self.client.sleep(10 * MS).await,
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::Unknown)
    }

    fn is_latest(&self, version: VersionId) -> bool {
        let latest = &self.client.shared.borrow().pages.latest;
        latest.get(self.client.database.as_bytes()) == Some(&version)
    }

    /// Pins a version on any node, and returns it if it shares all pages of `id` that the cache lacks.
    pub(super) async fn resume_read(&mut self, id: VersionId) -> Result<VersionId, Failure> {
        self.client.close();
        self.connect(false).await?;
        let request = PageRequest::Pin {
            cached: Some(id),
            seen: None,
        };
        let (pinned, outdated) = self
            .client
            .call_pages(&request, |it| (it.version, it.outdated))
            .await?;
        let is_lost = |no: &u32| *no <= id.page_count && !self.cache.pages.contains_key(no);
        if outdated.is_none_or(|outdated| outdated.iter().any(is_lost)) {
            return Err(Failure::Unknown);
        }
        if pinned != id {
            self.count("page-read-resumed-on-newer-version");
        }
        Ok(pinned)
    }
}
