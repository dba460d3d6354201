//! A connection's session, adapted to what a file system can see and report.
//!
//! SQLite takes every failed lock for a busy one. So other failures are put off until the read or the commit.
//!
//! A write that changes no page has no commit, and SQLite ignores the result of its unlock. With local reads, the lock
//! therefore has to confirm the leader, and counts as busy if there is none.
//!
//! A file system cannot see that a transaction is going to write, and a writer that pins first and locks later could
//! lose to a faster one for ever. So the retry of a writer that has lost queues for the lock before it pins. That is a
//! guess, so the first wait is short, and whatever SQLite does not claim soon is given back.
//!
//! Nor can it see the busy timeout, which only runs while SQLite sleeps between retries. So a writer waits here while
//! the queue moves, lest its turn come while it sleeps, and otherwise returns to SQLite without losing its place.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dq_os::lock;
use dq_sqlite_vfs::{
    CommitPages, Error, NOT_COMMITTED, PAGE_SIZE, Pinned, Reads, Session, Source, VersionId,
};
use dq_wire::codes::{BUSY, is_busy};

use crate::cluster::{Cluster, Database};
use crate::driver::Driver;
use crate::lock_reaper::{RETRY_WITHIN, Slot};

/// How long a writer waits in one call without seeing a commit.
const QUEUE_FOR: Duration = Duration::from_millis(250);
/// The wait behind a holder that has outlasted [`QUEUE_FOR`]. It is added to each of SQLite's sleeps.
const POLL_FOR: Duration = Duration::from_millis(2);
/// How long one call follows a moving queue. The caller may have given up its write, and only want to read.
const FOLLOW_FOR: Duration = Duration::from_millis(750);

pub(crate) struct MountSource {
    cluster: Arc<Cluster>,
    database: Arc<Database>,
    pub(crate) driver: Arc<Driver>,
    slot: Arc<Mutex<Slot>>,
    pin_error: Option<Error>,
    lock_error: Option<Error>,
    no_leader: Option<NoLeader>,
    failed_pins: u64,
    /// When the last transaction could not get the lock, and which version it had read.
    lost: Option<(Instant, VersionId)>,
    /// The version at which the last lock wait timed out.
    stuck_at: Option<VersionId>,
    reserved: Reserved,
    /// Whether a pin that SQLite has not seen found that the database may have been replaced.
    may_be_replaced: bool,
}

/// A lock that was reported as busy for want of a leader.
struct NoLeader {
    at: Instant,
    error: Error,
    /// SQLite has asked again. The next pin then fails, or each of its attempts would wait for a leader.
    is_retried: bool,
}

/// What the slot's reservation stands for, while there is one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reserved {
    Lock,
    /// A place in the queue, for a transaction that may turn out to only read.
    Place,
    /// The same after SQLite has asked for the lock. It outlasts the transaction.
    PlaceForRetry,
}

impl MountSource {
    pub(crate) fn new(cluster: Arc<Cluster>, database: Arc<Database>) -> MountSource {
        cluster.is_used.store(true, Relaxed);
        MountSource {
            cluster,
            database,
            driver: Arc::default(),
            slot: Arc::default(),
            pin_error: None,
            lock_error: None,
            no_leader: None,
            failed_pins: 0,
            lost: None,
            stuck_at: None,
            reserved: Reserved::Lock,
            may_be_replaced: false,
        }
    }

    fn with_session<T>(&self, act: impl FnOnce(&mut Session) -> T) -> T {
        act(lock(&self.slot).session.get_or_insert_with(|| {
            self.cluster
                .take_session(&self.database.name)
                .with_owner(self.driver.caller.clone())
        }))
    }

    /// Pins the latest version, without putting off a failure.
    pub(crate) fn try_pin(&mut self) -> Result<Pinned, Error> {
        self.no_leader.take_if(|it| it.at.elapsed() >= RETRY_WITHIN);
        if let Some(failed) = self.no_leader.take_if(|it| it.is_retried) {
            return Err(failed.error);
        }
        let has_place = self.claim().is_some();
        let mut pinned = match self.lost.take() {
            Some((at, base)) if has_place || at.elapsed() < RETRY_WITHIN => {
                self.queue(base, has_place).inspect_err(|_| self.unlock())?
            }
            _ => self.with_session(Session::pin)?,
        };
        pinned.is_descendant &= !std::mem::take(&mut self.may_be_replaced);
        self.database.observe(pinned.version);
        Ok(pinned)
    }

    /// Waits for the lock, and pins the latest version with or without it.
    fn queue(&mut self, mut seen: VersionId, has_place: bool) -> Result<Pinned, Error> {
        let began = Instant::now();
        loop {
            let wait = if self.stuck_at == Some(seen) {
                POLL_FOR
            } else {
                QUEUE_FOR
            };
            // The second call leaves a request in flight, so that a grant is already here at the next retry.
            let granted = self.with_session(|session| match session.lock(wait)? {
                None => session.lock(Duration::ZERO),
                granted => Ok(granted),
            });
            match granted {
                Ok(Some(pinned)) => {
                    self.reserve(Reserved::Lock);
                    return Ok(pinned);
                }
                Ok(None) => {}
                Err(error) if error.code == NOT_COMMITTED => return Err(error),
                // A node that refuses writes may still serve reads.
                Err(_) => return self.with_session(Session::pin),
            }
            let pinned = self.with_session(Session::pin)?;
            self.stuck_at = (pinned.version == seen).then_some(seen);
            if self.stuck_at.is_some() || !has_place || began.elapsed() >= FOLLOW_FOR {
                self.reserve(Reserved::Place);
                return Ok(pinned);
            }
            seen = pinned.version;
            self.may_be_replaced |= !pinned.is_descendant;
            self.with_session(Session::unpin);
        }
    }

    fn reserve(&mut self, what: Reserved) {
        self.reserved = what;
        self.cluster
            .reaper
            .reserve(self.database.number, &self.slot);
    }

    /// Takes the reservation back from the reaper, unless it has expired.
    fn claim(&self) -> Option<Reserved> {
        lock(&self.slot).reservation.take().map(|_| self.reserved)
    }

    fn try_upgrade(&mut self, base: VersionId) -> Result<(), Error> {
        match self.claim() {
            Some(Reserved::Lock) => return Ok(()),
            Some(Reserved::Place) => {
                self.reserve(Reserved::PlaceForRetry);
                return Err(Error::new(BUSY, "database is locked"));
            }
            // The program retries within its transaction, which the queue cannot help.
            Some(Reserved::PlaceForRetry) => self.unlock(),
            None => {}
        }
        let upgrade = || self.with_session(|session| session.upgrade(base));
        let reservations = self.cluster.reaper.reservations(self.database.number);
        match upgrade() {
            // The lock may have gone to a connection that has given up, which must not fail one without a busy timeout.
            Err(error) if error.code == BUSY && reservations.wait() => upgrade(),
            result => result,
        }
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
        if self.lock_error.is_some() {
            return Ok(());
        }
        if let Some(failed) = self
            .no_leader
            .as_mut()
            .filter(|it| it.at.elapsed() < RETRY_WITHIN)
        {
            failed.is_retried = true;
            return Err(Error::new(BUSY, &failed.error.message));
        }
        match self.try_upgrade(base) {
            Err(error) if error.code == NOT_COMMITTED && self.cluster.reads == Reads::Local => {
                let busy = Error::new(BUSY, &error.message);
                self.cluster
                    .report(format!("{}: {}", self.database.name, error.message));
                self.no_leader = Some(NoLeader {
                    at: Instant::now(),
                    error,
                    is_retried: false,
                });
                return Err(busy);
            }
            Err(error) if is_busy(error.code) => {
                self.lost = Some((Instant::now(), base));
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
        pages: &dyn CommitPages,
    ) -> Result<VersionId, Error> {
        let lock_error = self.lock_error.take();
        let allowed = lock_error.map_or_else(|| self.driver.check_in_step(), Err);
        let version = allowed
            .and_then(|()| self.with_session(|session| session.commit(base, page_count, pages)))
            .inspect_err(|error| self.driver.note_failed_commit(error))?;
        self.database.observe(version);
        lock(&self.database.status).is_stored = true;
        Ok(version)
    }

    fn unlock(&mut self) {
        self.with_session(Session::unlock);
    }

    fn release(&mut self) {
        self.pin_error = None;
        if self.reserved == Reserved::PlaceForRetry && lock(&self.slot).reservation.is_some() {
            return self.with_session(Session::unpin);
        }
        self.with_session(Session::release);
        self.claim();
    }
}

impl Drop for MountSource {
    fn drop(&mut self) {
        if let Some(session) = lock(&self.slot).session.take() {
            self.cluster.return_session(session);
        }
    }
}
