//! Holds a read in this process back until the [rules for reads](crate::freshness) let it run.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;
use dq_client::{Error, ErrorKind, Result};
use dq_raft::ReadMode;

use super::TIMEOUT;
use super::mail::ReaderMail;
use super::registry::{ConfirmationReceiver, ConfirmationSender};
use super::shared::Shared;
use crate::freshness::{Asker, Need, Verdict, Wait};
use crate::in_flight::{Admission, Head};
use crate::io::sys::clock::now_micros;
use crate::node::request::read_confirmation::{NoReadIndex, ReadId};

/// How long a local read waits for what the leader has answered in this node's place, before it goes to the leader too.
const CATCH_UP: Duration = Duration::from_secs(1);

impl Shared {
    /// Decides about a read that begins now.
    pub(super) fn admit(&self, need: Need) -> Verdict {
        self.standing().admit(need, Asker::Program, now_micros)
    }

    /// Returns whether a read has to go to the leader, because this node is not kept current.
    pub(super) fn sends_away(&self, need: Need) -> bool {
        self.admit(need) == Verdict::Elsewhere
    }

    /// Blocks for as long as a read of any database has to wait. It may then still be [sent away](Shared::sends_away).
    pub(crate) fn wait(&self, need: Need, timeout: Duration) -> Result<()> {
        self.wait_to_read(None, need, timeout).map(drop)
    }

    /// Like [`Shared::wait`]. If it names its database, the read may have to use the head that this returns.
    pub(super) fn wait_to_read(
        &self,
        database: Option<&[u8]>,
        need: Need,
        timeout: Duration,
    ) -> Result<Option<Head>> {
        match self.begin_read(database, need)? {
            Admission::Guarded(head) => Ok(Some(head)),
            Admission::Verdict(Verdict::After(wait @ Wait::Index(index))) if need == Need::Any => {
                self.caught_up(index, self.block(wait, CATCH_UP))
                    .map(|()| None)
            }
            Admission::Verdict(Verdict::After(wait)) => self.block(wait, timeout).map(|()| None),
            Admission::Verdict(Verdict::Now | Verdict::Elsewhere) => Ok(None),
        }
    }

    /// Blocks until the event loop ends a wait.
    pub(super) fn block(&self, wait: Wait, timeout: Duration) -> Result<()> {
        let request = self.request(wait, timeout);
        let response = request.response.wait(request.timeout);
        request.settle(response)
    }

    /// The async version of [`Shared::wait`].
    #[cfg(feature = "tokio")]
    pub(crate) async fn wait_async(&self, need: Need, timeout: Duration) -> Result<()> {
        self.wait_to_read_async(None, need, timeout).await.map(drop)
    }

    /// The async version of [`Shared::wait_to_read`].
    #[cfg(feature = "tokio")]
    pub(super) async fn wait_to_read_async(
        &self,
        database: Option<&[u8]>,
        need: Need,
        timeout: Duration,
    ) -> Result<Option<Head>> {
        let request = match self.begin_read(database, need)? {
            Admission::Guarded(head) => return Ok(Some(head)),
            Admission::Verdict(Verdict::After(Wait::Index(_))) if need == Need::Any => {
                return self.catch_up_async().await.map(|()| None);
            }
            Admission::Verdict(Verdict::After(wait)) => self.request(wait, timeout),
            Admission::Verdict(Verdict::Now | Verdict::Elsewhere) => return Ok(None),
        };
        request.finish().await.map(|()| None)
    }

    /// Waits until this node has what the leader has answered in its place. Fails as [`Shared::caught_up`] does.
    #[cfg(feature = "tokio")]
    pub(super) async fn catch_up_async(&self) -> Result<()> {
        let Verdict::After(wait @ Wait::Index(index)) = self.admit(Need::Any) else {
            return Ok(());
        };
        self.caught_up(index, self.request(wait, CATCH_UP).finish().await)
    }

    /// Records that the leader has answered a local read.
    pub(super) fn note_forwarded(&self) {
        self.forwarded
            .fetch_max(self.progress.index(), Ordering::SeqCst);
    }

    /// Ends a local read's wait for this index. `Unsupported` means that the leader has to answer this read too.
    fn caught_up(&self, index: u64, waited: Result<()>) -> Result<()> {
        if waited.is_ok() {
            // A confirmation may have ended the wait, and the index may belong to the log before a restore. A higher one stays.
            let _ = (self.forwarded).compare_exchange(index, 0, Ordering::SeqCst, Ordering::SeqCst);
        } else if self.admit(Need::Any) != Verdict::Now {
            return Err(Error::new(
                ErrorKind::Unsupported,
                "this node is catching up",
            ));
        }
        Ok(())
    }

    /// Decides about a read that begins now, and counts it.
    fn begin_read(&self, database: Option<&[u8]>, need: Need) -> Result<Admission> {
        if need == Need::Latest && self.read_mode == ReadMode::Lease {
            self.gate.check_process()?;
            return Ok(self.begin_leased_read(database));
        }
        let verdict = self.admit(need);
        // A forked child has the versions and the standing of the moment of the fork, which are good enough for nothing else.
        if (need, verdict) != (Need::Any, Verdict::Now) {
            self.gate.check_process()?;
        }
        Ok(Admission::Verdict(verdict))
    }

    fn begin_leased_read(&self, database: Option<&[u8]>) -> Admission {
        let counts = &self.leases;
        if !counts.is_wanted.load(Ordering::Relaxed) {
            counts.is_wanted.store(true, Ordering::Relaxed);
        }
        let (standing, in_flight) = &**self.standing.load();
        let admission = match (
            standing.admit(Need::Latest, Asker::Program, now_micros),
            database,
        ) {
            (verdict @ Verdict::After(Wait::Confirmation), _) => {
                return Admission::Verdict(verdict);
            }
            (Verdict::After(wait), Some(database)) => in_flight.narrow(database, wait),
            (verdict, _) => Admission::Verdict(verdict),
        };
        counts.reads.fetch_add(1, Ordering::Relaxed);
        if let Admission::Verdict(Verdict::After(_)) = admission {
            counts.waits.fetch_add(1, Ordering::Relaxed);
        }
        admission
    }

    /// Hands a read to the event loop.
    fn request(&self, wait: Wait, timeout: Duration) -> Request<'_> {
        let (id, at) = (self.next_read(), now_micros());
        let (reply, response) = ConfirmationSender::new();
        self.mailbox.send(ReaderMail::Read(id, wait, reply));
        Request {
            shared: self,
            id,
            wait,
            at,
            timeout: if wait == Wait::Replay {
                replay_timeout(timeout)
            } else {
                timeout
            },
            response,
            has_ended: false,
        }
    }
}

/// Returns how long a local read waits after a restart. A reader's own timeout may be too short for an election.
pub(super) fn replay_timeout(timeout: Duration) -> Duration {
    timeout.max(TIMEOUT)
}

/// Returns the error of a local read that has waited so long in vain.
pub(super) fn not_replayed(timeout: Duration) -> Error {
    let message = format!(
        "this node has restarted, and has not caught up with a leader within {timeout:?}: wait until it is ready, which takes a running majority, or read on another node"
    );
    Error::new(ErrorKind::NoLeader, message)
}

/// A read that the event loop holds. Dropping it ends the wait.
struct Request<'s> {
    shared: &'s Shared,
    id: ReadId,
    wait: Wait,
    /// When it was requested, in microseconds.
    at: u64,
    timeout: Duration,
    response: ConfirmationReceiver,
    /// The node has forgotten it already.
    has_ended: bool,
}

impl Request<'_> {
    #[cfg(feature = "tokio")]
    async fn finish(mut self) -> Result<()> {
        use dq_client::internals::local::clock;

        let response = clock::timeout(self.timeout, self.response.ready()).await;
        self.settle(response.unwrap_or(Err(RecvTimeoutError::Timeout)))
    }

    fn settle(mut self, response: Result<Result<(), NoReadIndex>, RecvTimeoutError>) -> Result<()> {
        let (is_confirmation, timeout) = (self.wait == Wait::Confirmation, self.timeout);
        self.has_ended =
            is_confirmation && matches!(response, Ok(Ok(()) | Err(NoReadIndex::Unsupported)));
        let message = match response {
            Ok(Ok(())) => {
                // The other waits can end without a word from the leader.
                if is_confirmation {
                    (self.shared.confirmed_at).fetch_max(self.at, Ordering::Release);
                }
                return Ok(());
            }
            Ok(Err(NoReadIndex::Unsupported)) => {
                return Err(Error::new(
                    ErrorKind::Unsupported,
                    "the leader runs C dqlite, so only queries can be forwarded to it: SELECT, WITH, VALUES or EXPLAIN",
                ));
            }
            Err(RecvTimeoutError::Disconnected) => return Err(self.shared.stopped()),
            _ if self.wait == Wait::Replay => return Err(not_replayed(timeout)),
            Err(RecvTimeoutError::Timeout) if self.shared.is_spare() => {
                "this node is a spare, and receives no data unless it is promoted: if the cluster has all its voters and \
                 standbys, allow more standbys with NodeBuilder::roles on every node"
                    .to_owned()
            }
            Ok(Err(NoReadIndex::Later)) | Err(RecvTimeoutError::Timeout) => format!(
                "no leader has confirmed within {timeout:?} that the local data is current: check that a majority \
                 is running and that this node is still a member, or read possibly stale data with Reader::local"
            ),
        };
        Err(Error::new(ErrorKind::NoLeader, message))
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.shared.mailbox.send(ReaderMail::ReadEnded(self.id));
        }
    }
}
