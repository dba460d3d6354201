//! State that readers and the event loop share.
//!
//! ```text
//!   event loop ── newest version of a database ─────────────▶ readers
//!              ── until when they need not ask ─────────────▶
//!              ◀─ version that a connection reads, if old ──
//! ```
//!
//! The event loop never waits for a reader: it replaces values, and of locks that a reader may hold it only tries
//! whether they are free.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, TryLockError, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use atomic_waker::AtomicWaker;
use bytes::Bytes;
use crossbeam_channel::RecvTimeoutError;
use dq_client::{Error, ErrorKind, Result};
use dq_vfs::{InterruptHandle, Version, Vfs};

use super::connection::Connection;
use crate::io::clock::now_micros;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::reads::{Answer, Reply};
use crate::io::threads::lock;
use crate::node::reads::{NoReadIndex, PROGRAM_READS, ReadId};

/// State that all readers of a node share.
#[derive(Debug)]
pub struct Shared {
    pub(super) mailbox: Mailbox,
    pub(super) vfs: Arc<Vfs>,
    /// Reads that begin before this time are confirmed at once, as the node leads; ms.
    confirmed_until: AtomicU64,
    /// Everything that was acknowledged before this time is applied here; µs. 0 until the first confirmation.
    confirmed_at: AtomicU64,
    /// Set when the node has stopped: the error that ended it, or an empty text.
    stopped: OnceLock<String>,
    /// The wakers of all watches and `Changes`, whatever they are waiting for.
    woken_by_stop: Mutex<Vec<Weak<AtomicWaker>>>,
    next_read: AtomicU64,
    /// Bytes that SQLite holds for connections of readers.
    pub(crate) memory: AtomicUsize,
    /// Time of the last request that the leader could not answer, as it runs C dqlite; µs.
    unsupported_at: AtomicU64,
    pub(crate) watches: WatchCounts,
}

/// Numbers of the [watches](super::Watch) of a node.
#[derive(Debug, Default)]
pub(crate) struct WatchCounts {
    /// Those that exist.
    pub open: AtomicUsize,
    /// Runs of their queries.
    pub runs: AtomicU64,
    /// Results that programs have got.
    pub results: AtomicU64,
}

/// A watch's question whether its rows are the newest.
#[derive(Debug)]
pub(super) struct Question {
    /// The time of the question, µs.
    pub(super) asked_at: u64,
    /// Everything that was acknowledged before this time has to be here, µs.
    pub(super) since: u64,
    /// Until when there has to be an answer, µs.
    pub(super) until: u64,
    /// The same as the program has set it.
    pub(super) limit: Duration,
}

/// A database that readers have opened.
#[derive(Debug)]
pub struct Database {
    pub(super) name: Bytes,
    newest: ArcSwap<Version>,
    /// Connections that no read uses.
    pub(super) idle: Mutex<Vec<Connection>>,
}

/// The version that a connection reads, for the event loop to look at.
#[derive(Debug)]
pub struct Seat {
    database: Bytes,
    reading: Mutex<Option<Reading>>,
    interrupt: InterruptHandle,
    outdated: AtomicBool,
}

#[derive(Debug)]
struct Reading {
    version: Version,
    /// The id under which the event loop counts the read among those of old versions.
    known: Option<ReadId>,
}

/// The result of looking at a seat.
#[derive(Debug)]
pub enum Found {
    /// No read of an old version that is not known yet.
    Nothing,
    /// A read of an old version.
    Old(ReadId, Version),
    /// A read begins or ends: look again later.
    Unclear,
}

impl Shared {
    /// Returns the state for readers of the node behind this mailbox.
    pub fn new(mailbox: Mailbox, vfs: Arc<Vfs>) -> Shared {
        Shared {
            mailbox,
            vfs,
            confirmed_until: AtomicU64::new(0),
            confirmed_at: AtomicU64::new(0),
            stopped: OnceLock::new(),
            woken_by_stop: Mutex::default(),
            next_read: AtomicU64::new(PROGRAM_READS),
            memory: AtomicUsize::new(0),
            unsupported_at: AtomicU64::new(0),
            watches: WatchCounts::default(),
        }
    }

    /// Sets the time until which reads are confirmed at once, ms. Everything that the node has applied is visible to
    /// readers.
    pub fn confirm_until(&self, time: u64) {
        self.confirmed_until.store(time, Ordering::Release);
    }

    /// As [`Shared::confirm_until`], while some changes that the node has applied may not be visible to readers yet:
    /// the time is never raised.
    pub fn confirm_no_later_than(&self, time: u64) {
        if time < self.confirmed_until.load(Ordering::Relaxed) {
            self.confirm_until(time);
        }
    }

    /// Notes that the node has stopped, with the error that ended it, or an empty text. The first call counts.
    pub fn stop(&self, why: &str) {
        let _ = self.stopped.set(why.to_owned());
        let wakers = std::mem::take(&mut *lock(&self.woken_by_stop));
        for waker in wakers.iter().filter_map(Weak::upgrade) {
            waker.wake();
        }
    }

    /// Wakes this when the node stops, as long as the program keeps it.
    pub(super) fn wake_on_stop(&self, waker: &Arc<AtomicWaker>) {
        let is_live = |waker: &Weak<AtomicWaker>| waker.strong_count() > 0;
        push_live(
            &mut lock(&self.woken_by_stop),
            Arc::downgrade(waker),
            is_live,
        );
    }

    /// Returns the error of a node that has stopped.
    pub(crate) fn stopped(&self) -> Error {
        let message = match self.stopped.get().map_or("", String::as_str) {
            "" => "the node has stopped".to_owned(),
            why => format!("the node has stopped: {why}"),
        };
        Error::new(ErrorKind::Closed, message)
    }

    /// Notes the answer to a request of this time for watches, µs.
    pub fn watches_confirmed(&self, at: u64, answer: std::result::Result<(), NoReadIndex>) {
        let place = match answer {
            Ok(()) => &self.confirmed_at,
            Err(NoReadIndex::Unsupported) => &self.unsupported_at,
            Err(NoReadIndex::Later) => return,
        };
        place.fetch_max(at, Ordering::Release);
    }

    /// Returns a time before which everything that was acknowledged is applied here, µs. `None` if no leader has ever
    /// confirmed one.
    pub(super) fn confirmed_at(&self, now: u64) -> Option<u64> {
        if self.confirmed_until.load(Ordering::Acquire) > now / 1000 {
            Some(now)
        } else {
            Some(self.confirmed_at.load(Ordering::Acquire)).filter(|at| *at != 0)
        }
    }

    /// Returns the error for a question that can wait no longer.
    pub(super) fn check_question(&self, question: &Question, now: u64) -> Result<()> {
        if self.unsupported_at.load(Ordering::Acquire) >= question.asked_at {
            let message = "a leader of C dqlite cannot confirm the rows: watch with Reader::local";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        if now >= question.until {
            let message = format!(
                "no leader has confirmed the rows for {:?}: wait, or watch on another node",
                question.limit
            );
            return Err(Error::new(ErrorKind::NoLeader, message));
        }
        Ok(())
    }

    pub(super) fn check_running(&self) -> Result<()> {
        match self.stopped.get() {
            Some(_) => Err(self.stopped()),
            None => Ok(()),
        }
    }

    /// Returns when everything is applied here that was acknowledged `age` before now.
    pub(crate) fn confirm(&self, age: Duration, timeout: Duration) -> Result<()> {
        match self.request(age) {
            None => Ok(()),
            Some(request) => {
                let answer = request.answer.wait(timeout);
                request.settle(answer, timeout)
            }
        }
    }

    /// As [`Shared::confirm`], for a task on tokio.
    #[cfg(feature = "tokio")]
    pub(crate) async fn confirmed(&self, age: Duration, timeout: Duration) -> Result<()> {
        let Some(mut request) = self.request(age) else {
            return Ok(());
        };
        let answer = tokio::time::timeout(timeout, request.answer.ready()).await;
        request.settle(answer.unwrap_or(Err(RecvTimeoutError::Timeout)), timeout)
    }

    /// Asks the event loop whether everything is applied here that was acknowledged `age` before now. `None`: it is.
    fn request(&self, age: Duration) -> Option<Request<'_>> {
        let now = now_micros();
        let age = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        // Both are checked before the version is taken: it can only be newer then.
        let leads = self.confirmed_until.load(Ordering::Acquire) > now / 1000;
        let oldest = now.saturating_sub(age);
        if leads || age > 0 && self.confirmed_at(now) >= Some(oldest) {
            return None;
        }
        let id = self.next_read();
        let (reply, answer) = Reply::new();
        self.mailbox.send(Mail::Read(id, reply));
        Some(Request {
            shared: self,
            id,
            at: now,
            answer,
            is_settled: false,
        })
    }

    /// Returns an id for a read.
    pub fn next_read(&self) -> ReadId {
        self.next_read.fetch_add(1, Ordering::Relaxed)
    }
}

/// Appends to a list whose elements die without notice. Dead ones are removed before the list grows, in amortized constant
/// time.
pub(crate) fn push_live<T>(list: &mut Vec<T>, new: T, is_live: impl FnMut(&T) -> bool) {
    if list.len() == list.capacity() {
        list.retain(is_live);
        list.reserve(list.len());
    }
    list.push(new);
}

/// A request to confirm that the data here are new enough. Dropping it withdraws the request.
struct Request<'s> {
    shared: &'s Shared,
    id: ReadId,
    /// Time of the request, µs.
    at: u64,
    answer: Answer,
    is_settled: bool,
}

impl Request<'_> {
    fn settle(
        mut self,
        answer: Result<Result<(), NoReadIndex>, RecvTimeoutError>,
        timeout: Duration,
    ) -> Result<()> {
        self.is_settled = matches!(answer, Ok(Ok(()) | Err(NoReadIndex::Unsupported)));
        match answer {
            Ok(Ok(())) => {
                self.shared
                    .confirmed_at
                    .fetch_max(self.at, Ordering::Release);
                Ok(())
            }
            Ok(Err(NoReadIndex::Unsupported)) => Err(Error::new(
                ErrorKind::Unsupported,
                "the leader is a node of C dqlite, which runs only queries for others: SELECT, WITH, VALUES or EXPLAIN",
            )),
            Ok(Err(NoReadIndex::Later)) | Err(RecvTimeoutError::Timeout) => {
                let message = format!(
                    "no leader has confirmed within {timeout:?} that the data here are the newest: try again, or read \
                     what is here with Reader::local"
                );
                Err(Error::new(ErrorKind::NoLeader, message))
            }
            Err(RecvTimeoutError::Disconnected) => Err(self.shared.stopped()),
        }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        if !self.is_settled {
            self.shared.mailbox.send(Mail::ReadEnded(self.id));
        }
    }
}

impl Database {
    /// Returns a database that is at this version.
    pub fn new(name: Bytes, newest: Version) -> Database {
        Database {
            name,
            newest: ArcSwap::from_pointee(newest),
            idle: Mutex::default(),
        }
    }

    /// Returns whether any reader uses the database, beside the event loop.
    pub fn is_in_use(self: &Arc<Database>) -> bool {
        Arc::strong_count(self) > 1
    }

    /// Returns the number of the newest version.
    pub fn number(&self) -> u64 {
        self.newest.load().number()
    }

    /// Returns the newest version that is committed and applied here.
    pub fn newest(&self) -> Version {
        Version::clone(&self.newest.load())
    }

    /// Sets the newest version.
    pub fn set_newest(&self, version: Version) {
        self.newest.store(Arc::new(version));
    }
}

impl Seat {
    pub(super) fn new(database: Bytes, interrupt: InterruptHandle) -> Seat {
        Seat {
            database,
            reading: Mutex::default(),
            interrupt,
            outdated: AtomicBool::new(false),
        }
    }

    /// Returns the name of the connection's database.
    pub fn database(&self) -> &Bytes {
        &self.database
    }

    /// Begins a read, and returns its version, the newest of the database.
    pub(super) fn begin(&self, database: &Database) -> Version {
        let mut reading = lock(&self.reading);
        // With the lock held: a thread that replaces this version finds the read here.
        let version = database.newest();
        *reading = Some(Reading {
            version: version.clone(),
            known: None,
        });
        version
    }

    /// Ends the read.
    pub(super) fn end(&self, shared: &Shared) {
        let reading = lock(&self.reading).take();
        if let Some(id) = reading.and_then(|reading| reading.known) {
            shared.mailbox.send(Mail::ReadEnded(id));
        }
    }

    /// Returns whether a read was ended because too many old pages were kept for it. The connection cannot be used
    /// again.
    pub(super) fn is_outdated(&self) -> bool {
        self.outdated.load(Ordering::Relaxed)
    }

    /// Looks for a read of a version other than the newest. The event loop knows it from then on, and gets a report
    /// of its end.
    pub fn look(&self, shared: &Shared, newest: u64) -> Found {
        let mut reading = match self.reading.try_lock() {
            Ok(reading) => reading,
            Err(TryLockError::Poisoned(error)) => error.into_inner(),
            Err(TryLockError::WouldBlock) => return Found::Unclear,
        };
        match &mut *reading {
            Some(reading) if reading.known.is_none() && reading.version.number() != newest => {
                let id = shared.next_read();
                reading.known = Some(id);
                Found::Old(id, reading.version.clone())
            }
            _ => Found::Nothing,
        }
    }

    /// Ends this read, if it is still under way.
    pub fn interrupt(&self, id: ReadId) {
        // While the lock is held a read begins or ends, so this one has ended, or is about to.
        if let Ok(reading) = self.reading.try_lock()
            && (reading.as_ref()).is_some_and(|reading| reading.known == Some(id))
        {
            self.outdated.store(true, Ordering::Relaxed);
            // Permanently: a plain interrupt is lost on a statement that is about to start.
            self.interrupt.end();
        }
    }
}
