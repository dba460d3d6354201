//! A connection's session, adapted to what a file system can see and report.
//!
//! SQLite takes every failed lock for a busy one. So other failures are put off until the read or the commit.
//!
//! A file system cannot see that a transaction is going to write, and a writer that pins first and locks later could
//! lose to a faster one for ever. So the retry of a writer that has lost queues for the lock before it pins. That is a
//! guess, so the wait is short, and a lock that SQLite does not claim at once is given back.

use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use dq_sqlite_vfs::{Error, NOT_COMMITTED, PAGE_SIZE, Pinned, Session, Source, VersionId};
use dq_wire::codes::is_busy;

use crate::cluster::{Cluster, Database};
use crate::lock;

/// SQLite's busy handler sleeps for at most 100 ms.
const RETRY_WITHIN: Duration = Duration::from_millis(200);
const QUEUE_FOR: Duration = Duration::from_millis(250);
const CLAIM_WITHIN: Duration = Duration::from_millis(20);

pub(crate) struct MountSource {
    cluster: Arc<Cluster>,
    database: Arc<Database>,
    slot: Arc<Mutex<Slot>>,
    pin_error: Option<Error>,
    lock_error: Option<Error>,
    failed_pins: u64,
    lost_at: Option<Instant>,
    /// The version at which queueing was in vain. Waiting again for the same holder would stretch the busy timeout.
    stuck_at: Option<VersionId>,
}

#[derive(Default)]
struct Slot {
    session: Option<Session>,
    /// Set while the session holds a lock that SQLite has not asked for.
    claim_by: Option<Instant>,
}

/// Gives back unclaimed locks.
pub(crate) struct Turns {
    unclaimed: mpsc::Sender<(Instant, Weak<Mutex<Slot>>)>,
}

impl Turns {
    pub(crate) fn start() -> io::Result<Turns> {
        let (unclaimed, receiver) = mpsc::channel();
        let turns = Turns { unclaimed };
        thread::Builder::new()
            .name("dq-mount-turns".to_owned())
            .spawn(move || {
                for (deadline, slot) in receiver {
                    thread::sleep(deadline.saturating_duration_since(Instant::now()));
                    let Some(slot) = slot.upgrade() else { continue };
                    let mut slot = lock(&slot);
                    if slot.claim_by.take_if(|at| *at == deadline).is_some()
                        && let Some(session) = &mut slot.session
                    {
                        session.unlock();
                    }
                }
            })?;
        Ok(turns)
    }
}

impl MountSource {
    pub(crate) fn new(cluster: Arc<Cluster>, database: Arc<Database>) -> MountSource {
        MountSource {
            cluster,
            database,
            slot: Arc::default(),
            pin_error: None,
            lock_error: None,
            failed_pins: 0,
            lost_at: None,
            stuck_at: None,
        }
    }

    fn with_session<T>(&self, act: impl FnOnce(&mut Session) -> T) -> T {
        act(lock(&self.slot)
            .session
            .get_or_insert_with(|| self.cluster.take_session(&self.database.name)))
    }

    /// Pins the latest version, without putting off a failure.
    pub(crate) fn try_pin(&mut self) -> Result<Pinned, Error> {
        let is_retry = self
            .lost_at
            .take()
            .is_some_and(|at| at.elapsed() < RETRY_WITHIN);
        if is_retry && let Some(pinned) = self.queue()? {
            return Ok(pinned);
        }
        let pinned = self.with_session(Session::pin)?;
        if is_retry {
            self.stuck_at = Some(pinned.version);
        }
        self.database.observe(pinned.version);
        Ok(pinned)
    }

    fn queue(&self) -> Result<Option<Pinned>, Error> {
        let turns = &self.cluster.turns;
        let granted = self.with_session(|session| session.lock(QUEUE_FOR));
        if let Ok(Some(_)) = granted {
            let deadline = Instant::now() + CLAIM_WITHIN;
            lock(&self.slot).claim_by = Some(deadline);
            // The thread runs as long as the sender exists.
            let _ = turns.unclaimed.send((deadline, Arc::downgrade(&self.slot)));
        } else {
            self.with_session(Session::unlock);
        }
        // A node that refuses writes may still serve reads.
        granted.or_else(|error| {
            if error.code == NOT_COMMITTED {
                Err(error)
            } else {
                Ok(None)
            }
        })
    }
}

impl Source for MountSource {
    fn pin(&mut self) -> Result<Pinned, Error> {
        self.try_pin().or_else(|error| {
            self.pin_error = Some(error);
            self.failed_pins += 1;
            // Real fingerprints have 56 bits. A new one makes SQLite drop its cache, so it has to read.
            let version = VersionId {
                fingerprint: u64::MAX - self.failed_pins,
                page_count: 1,
            };
            Ok(Pinned {
                version,
                is_descendant: true,
            })
        })
    }

    fn lock(&mut self, wait: Duration) -> Result<Option<Pinned>, Error> {
        self.with_session(|session| session.lock(wait))
    }

    fn upgrade(&mut self, base: VersionId) -> Result<(), Error> {
        self.lock_error = self.pin_error.clone();
        if self.lock_error.is_some() || lock(&self.slot).claim_by.take().is_some() {
            return Ok(());
        }
        match self.with_session(|session| session.upgrade(base)) {
            Err(error) if is_busy(error.code) => {
                self.lost_at = (self.stuck_at != Some(base)).then(Instant::now);
                return Err(error);
            }
            result => self.lock_error = result.err(),
        }
        Ok(())
    }

    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error> {
        match &self.pin_error {
            Some(error) => Err(error.clone()),
            None => self.with_session(|session| session.read(number, page)),
        }
    }

    fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &[(u32, &[u8; PAGE_SIZE])],
    ) -> Result<VersionId, Error> {
        if let Some(error) = self.lock_error.take() {
            return Err(error);
        }
        if !self.cluster.supervisor.may_commit() {
            self.unlock();
            return Err(Error::new(
                NOT_COMMITTED,
                "refused a commit, because this instance is no longer the active one",
            ));
        }
        let version = self.with_session(|session| session.commit(base, page_count, pages))?;
        self.database.observe(version);
        lock(&self.database.status).is_stored = true;
        Ok(version)
    }

    fn unlock(&mut self) {
        self.with_session(Session::unlock);
    }

    fn release(&mut self) {
        self.pin_error = None;
        lock(&self.slot).claim_by = None;
        self.with_session(Session::release);
    }
}

impl Drop for MountSource {
    fn drop(&mut self) {
        if let Some(session) = lock(&self.slot).session.take() {
            self.cluster.return_session(session);
        }
    }
}
