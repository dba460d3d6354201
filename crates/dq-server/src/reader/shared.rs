//! State shared between readers and the event loop.
//!
//! ```text
//!   event loop ── newest version of a database ─────────────▶ readers
//!              ── the node's standing ──────────────────────▶
//!              ◀─ version that a connection pins, if old ───
//! ```
//!
//! The event loop never blocks on a reader. It swaps values atomically, and only uses `try_lock` on locks that a reader
//! may hold.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, TryLockError, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use atomic_waker::AtomicWaker;
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use dq_client::internals::Progress;
use dq_client::internals::gate::Gate;
use dq_client::internals::pages::OwnNode;
use dq_client::{Error, ErrorKind, Result};
use dq_os::{lock, push_live};
use dq_raft::ReadMode;
use dq_vfs::{InterruptHandle, Version, Vfs};

use super::allowance::Allowance;
use super::connection::Connection;
use super::mail::ReaderMail;
use super::pages::follower::PublishedState;
use super::pools::ClusterView;
#[cfg(feature = "tokio")]
use super::threads::ReadThreads;
use crate::config::Settings;
use crate::freshness::Standing;
use crate::in_flight::InFlight;
use crate::io::mailbox::{Mail, Mailbox};
use crate::node::request::read_confirmation::{NoReadIndex, PROGRAM_READS, ReadId};
use crate::node::sessions::stats::log_slow_statement;

/// State that all readers of a node share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(super) mailbox: Mailbox<ReaderMail>,
    pub(super) vfs: Arc<Vfs>,
    /// The PRAGMA statements that configure each new connection.
    pub(super) pragmas: Vec<String>,
    pub(crate) read_mode: ReadMode,
    /// What the node can promise about the versions that readers see. It lacks `confirmed_at` and `forwarded`, which readers set
    /// themselves.
    pub(super) standing: ArcSwap<(Standing, InFlight)>,
    pub(super) leases: LeaseCounts,
    /// Every write acknowledged before this time (in microseconds) is applied here. 0 until the first confirmation.
    pub(super) confirmed_at: AtomicU64,
    /// See [`Standing::forwarded`].
    pub(super) forwarded: AtomicU64,
    pub(super) progress: Arc<Progress>,
    pub(super) is_spare: AtomicBool,
    /// Set when the node has stopped, to its fatal error or an empty string.
    stopped: OnceLock<String>,
    /// A channel whose sender is dropped then.
    stop_signal: (Mutex<Option<Sender<()>>>, Receiver<()>),
    /// Called then, to release what is kept for the node elsewhere in the process.
    pub(super) on_stop: OnceLock<fn(&dyn OwnNode)>,
    pub(super) follower: PublishedState,
    pub(super) cluster: ArcSwap<ClusterView>,
    pub(super) slow_log: Option<SlowLog>,
    /// Admits the calls of the node's pools.
    pub(crate) gate: Arc<Gate>,
    #[cfg(feature = "tokio")]
    pub(crate) keepers: crate::single::Keepers,
    /// The wakers of all watches and `Changes`, whatever they are waiting for.
    woken_by_stop: Mutex<Vec<Weak<AtomicWaker>>>,
    next_read: AtomicU64,
    /// Bytes that SQLite holds for readers' connections.
    pub(crate) memory: AtomicUsize,
    /// Beyond this, readers keep fewer connections and statements.
    memory_max: usize,
    /// The time (in microseconds) of the last confirmation request that failed because the leader runs C dqlite.
    unsupported_at: AtomicU64,
    pub(crate) watches: WatchCounts,
    pub(super) watch_allowance: Allowance,
    #[cfg(feature = "tokio")]
    pub(super) watch_threads: Arc<ReadThreads>,
    #[cfg(feature = "tokio")]
    pub(super) read_threads: Arc<ReadThreads>,
}

/// The readers' end of the slow statement log.
#[derive(Debug)]
pub(super) struct SlowLog {
    from: Duration,
    node: Mailbox,
}

impl SlowLog {
    /// Logs a read if it was slow.
    pub(super) fn record(&self, database: &[u8], sql: &str, took: Duration) {
        if took >= self.from {
            let slow = log_slow_statement(database, sql.as_bytes(), took.as_micros() as u64);
            self.node.send(Mail::SlowRead(slow));
        }
    }
}

/// Counters for a node's [watches](super::Watch).
#[derive(Debug, Default)]
pub(crate) struct WatchCounts {
    /// How many watches exist.
    pub open: AtomicUsize,
    /// How often their queries have run.
    pub runs: AtomicU64,
    /// How many results have been delivered.
    pub results: AtomicU64,
}

/// What the node learns about reads in [`ReadMode::Lease`].
#[derive(Debug, Default)]
pub(crate) struct LeaseCounts {
    /// There has been a linearizable read since the event loop last looked.
    pub is_wanted: AtomicBool,
    /// How many have begun under a lease.
    pub reads: AtomicU64,
    /// How many of those have waited for an entry in flight.
    pub waits: AtomicU64,
}

/// A watch's pending check that its rows are current. Times are in microseconds.
#[derive(Debug)]
pub(super) struct FreshnessCheck {
    /// When the check started.
    pub(super) asked_at: u64,
    /// Every write acknowledged before this time must be applied here.
    pub(super) since: u64,
    /// The deadline for the confirmation.
    pub(super) until: u64,
    /// The timeout as configured, for the error message.
    pub(super) limit: Duration,
}

/// A database that readers have opened.
#[derive(Debug)]
pub(crate) struct Database {
    pub(super) name: Bytes,
    newest: ArcSwap<Version>,
    /// Idle connections, the most recently used one last.
    pub(super) idle: Mutex<Vec<Connection>>,
}

/// Publishes which version a connection has pinned, so that the event loop can find old ones.
#[derive(Debug)]
pub(crate) struct ReaderPin {
    database: Bytes,
    reading: Mutex<Option<Reading>>,
    /// `None` for a [`PageReader`](super::pages::PageReader), whose SQLite is not ours.
    interrupt: Option<InterruptHandle>,
    /// The last read that the event loop has aborted, or 0.
    aborted: AtomicU64,
    outdated: AtomicBool,
}

#[derive(Debug)]
struct Reading {
    version: Version,
    /// The id under which the event loop tracks the read, once its version is old.
    known: Option<ReadId>,
}

/// The result of inspecting a connection's pin.
#[derive(Debug)]
pub(crate) enum PinState {
    /// There is no untracked read of an old version.
    Nothing,
    /// A read of an old version.
    Old(ReadId, Version),
    /// A read is starting or finishing, so try again later.
    Contended,
}

impl Shared {
    /// Returns the state for readers of the node behind these mailboxes.
    pub(crate) fn new(
        node: &Mailbox,
        mailbox: Mailbox<ReaderMail>,
        vfs: Arc<Vfs>,
        pragmas: Vec<String>,
        settings: &Settings,
        read_mode: ReadMode,
    ) -> Shared {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let (running, stopped) = bounded(0);
        Shared {
            mailbox,
            vfs,
            pragmas,
            read_mode,
            standing: ArcSwap::from_pointee((Standing::UNKNOWN, InFlight::default())),
            leases: LeaseCounts::default(),
            confirmed_at: AtomicU64::new(0),
            forwarded: AtomicU64::new(0),
            progress: Arc::default(),
            is_spare: AtomicBool::new(false),
            stopped: OnceLock::new(),
            stop_signal: (Mutex::new(Some(running)), stopped),
            on_stop: OnceLock::new(),
            follower: PublishedState::default(),
            cluster: ArcSwap::default(),
            slow_log: settings.slow_statement_ms.map(|ms| SlowLog {
                from: Duration::from_millis(ms),
                node: node.clone(),
            }),
            gate: Arc::new(Gate::of_this_process()),
            #[cfg(feature = "tokio")]
            keepers: crate::single::Keepers::new(),
            woken_by_stop: Mutex::default(),
            next_read: AtomicU64::new(PROGRAM_READS),
            memory: AtomicUsize::new(0),
            memory_max: settings.client_memory_max,
            unsupported_at: AtomicU64::new(0),
            watches: WatchCounts::default(),
            watch_allowance: Allowance::new(cpus),
            #[cfg(feature = "tokio")]
            watch_threads: ReadThreads::for_watches(cpus),
            #[cfg(feature = "tokio")]
            read_threads: ReadThreads::for_reads(cpus),
        }
    }

    pub(super) fn has_spare_memory(&self) -> bool {
        self.memory.load(Ordering::Relaxed) <= self.memory_max
    }

    /// Returns a channel that is disconnected when the node stops.
    pub(super) fn stop_signal(&self) -> Receiver<()> {
        self.stop_signal.1.clone()
    }

    /// Returns what the node can promise now.
    pub(super) fn standing(&self) -> Standing {
        Standing {
            confirmed_at: Some(self.confirmed_at.load(Ordering::Acquire)).filter(|at| *at != 0),
            forwarded: self.forwarded.load(Ordering::SeqCst),
            ..self.standing.load().0
        }
    }

    /// Replaces the standing. Readers must be able to see everything that it promises.
    pub(super) fn publish(&self, standing: Standing, in_flight: InFlight) {
        let before = self.standing.swap(Arc::new((standing, in_flight))).0;
        if (before.supply, before.awaits_replay) != (standing.supply, standing.awaits_replay) {
            self.wake_all();
        }
    }

    /// Records that the node has stopped, with its fatal error or an empty string. Only the first call counts.
    pub(crate) fn stop(&self, why: &str) {
        let _ = self.stopped.set(why.to_owned());
        self.gate.close(self.stopped().message());
        *lock(&self.stop_signal.0) = None;
        #[cfg(feature = "tokio")]
        self.keepers.close(self.stopped().message());
        #[cfg(feature = "tokio")]
        for threads in [&self.read_threads, &self.watch_threads] {
            threads.close();
        }
        self.on_stop.get().inspect(|release| release(self));
        self.wake_all();
    }

    /// Returns whether the node knows that it is a spare.
    pub(crate) fn is_spare(&self) -> bool {
        self.is_spare.load(Ordering::Relaxed)
    }

    fn wake_all(&self) {
        let wakers = lock(&self.woken_by_stop).clone();
        for waker in wakers.iter().filter_map(Weak::upgrade) {
            waker.wake();
        }
    }

    /// Registers a waker to be woken when the node stops, is left behind or has replayed its log, if it still exists by then.
    pub(super) fn wake_on_stop(&self, waker: &Arc<AtomicWaker>) {
        let is_live = |waker: &Weak<AtomicWaker>| waker.strong_count() > 0;
        push_live(
            &mut lock(&self.woken_by_stop),
            Arc::downgrade(waker),
            is_live,
        );
    }

    /// Returns the error for a node whose event loop does not respond, because it has stopped or is in another process.
    pub(crate) fn stopped(&self) -> Error {
        if let Err(forked) = self.gate.check_process() {
            return forked;
        }
        let message = match self.stopped.get().map_or("", String::as_str) {
            "" => "the node has stopped".to_owned(),
            why => format!("the node has stopped: {why}"),
        };
        Error::new(ErrorKind::Closed, message)
    }

    /// Records the result of a confirmation for watches that was requested at `at`, in microseconds.
    pub(crate) fn watches_confirmed(
        &self,
        at: u64,
        response: std::result::Result<(), NoReadIndex>,
    ) {
        let timestamp = match response {
            Ok(()) => &self.confirmed_at,
            Err(NoReadIndex::Unsupported) => &self.unsupported_at,
            Err(NoReadIndex::Later) => return,
        };
        timestamp.fetch_max(at, Ordering::Release);
    }

    /// Fails a pending check if it has timed out or the leader does not support it.
    pub(super) fn check_expired(&self, check: &FreshnessCheck, now: u64) -> Result<()> {
        if self.unsupported_at.load(Ordering::Acquire) >= check.asked_at {
            let message =
                "a leader that runs C dqlite cannot confirm the rows: watch with Reader::local";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        if now >= check.until {
            let message = format!(
                "no leader has confirmed the rows for {:?}: wait, or watch on another node",
                check.limit
            );
            return Err(Error::new(ErrorKind::NoLeader, message));
        }
        Ok(())
    }

    pub(crate) fn check_running(&self) -> Result<()> {
        self.gate.check_process()?;
        self.check_not_stopped()
    }

    /// Like [`Shared::check_running`], for work that needs none of the node's threads, and so works in a forked child.
    pub(super) fn check_not_stopped(&self) -> Result<()> {
        match self.stopped.get() {
            Some(_) => Err(self.stopped()),
            None => Ok(()),
        }
    }

    /// If tokio's clock is paused, holds it, and waits until every acknowledged write is applied here. It would otherwise jump
    /// to the caller's timeout while such a write is on its way.
    #[cfg(feature = "tokio")]
    pub(super) async fn hold_paused_clock(
        &self,
    ) -> Option<dq_client::internals::local::clock::Hold> {
        let held = dq_client::internals::local::clock::hold()?;
        // Without a leader there is nothing to wait for.
        let _ = self
            .wait_async(crate::freshness::Need::Latest, Duration::from_secs(1))
            .await;
        Some(held)
    }

    /// Returns an id for a read.
    pub(crate) fn next_read(&self) -> ReadId {
        self.next_read.fetch_add(1, Ordering::Relaxed)
    }
}

impl Database {
    /// Returns a database that is at this version.
    pub(crate) fn new(name: Bytes, newest: Version) -> Database {
        Database {
            name,
            newest: ArcSwap::from_pointee(newest),
            idle: Mutex::default(),
        }
    }

    /// Returns whether anything other than the event loop references the database.
    pub(crate) fn is_in_use(self: &Arc<Database>) -> bool {
        Arc::strong_count(self) > 1
    }

    /// Returns the number of the newest version.
    pub(crate) fn number(&self) -> u64 {
        self.newest.load().number()
    }

    /// Returns the newest version that is committed and applied here.
    pub(crate) fn newest(&self) -> Version {
        Version::clone(&self.newest.load())
    }

    /// Sets the newest version.
    pub(crate) fn set_newest(&self, version: Version) {
        self.newest.store(Arc::new(version));
    }
}

impl ReaderPin {
    pub(super) fn new(database: Bytes, interrupt: InterruptHandle) -> ReaderPin {
        ReaderPin {
            interrupt: Some(interrupt),
            ..ReaderPin::without_sqlite(database)
        }
    }

    pub(super) fn without_sqlite(database: Bytes) -> ReaderPin {
        ReaderPin {
            database,
            reading: Mutex::default(),
            interrupt: None,
            aborted: AtomicU64::new(0),
            outdated: AtomicBool::new(false),
        }
    }

    /// Returns the pinned version, unless the read has been aborted.
    pub(super) fn version(&self) -> Option<Version> {
        let mut reading = lock(&self.reading);
        reading.take_if(|it| it.known == Some(self.aborted.load(Ordering::Acquire)));
        reading.as_ref().map(|reading| reading.version.clone())
    }

    /// Returns the name of the connection's database.
    pub(crate) fn database(&self) -> &Bytes {
        &self.database
    }

    /// Starts a read by pinning the database's newest version.
    pub(super) fn begin(&self, database: &Database) -> Version {
        let mut reading = lock(&self.reading);
        // Load it under the lock, so that a thread that replaces this version is sure to find the read.
        let version = database.newest();
        *reading = Some(Reading {
            version: version.clone(),
            known: None,
        });
        version
    }

    /// Starts a read of a given version. If that is old already, the event loop finds it at the database's next change.
    pub(super) fn begin_at(&self, version: Version) {
        let known = None;
        *lock(&self.reading) = Some(Reading { version, known });
    }

    /// Moves the read to the database's newest version, if `accept` agrees.
    pub(super) fn advance(
        &self,
        shared: &Shared,
        database: &Database,
        accept: impl FnOnce(&Version) -> bool,
    ) {
        let mut reading = lock(&self.reading);
        let (version, known) = (database.newest(), None);
        if !accept(&version) {
            return;
        }
        let former = reading.replace(Reading { version, known });
        drop(reading);
        if let Some(id) = former.and_then(|former| former.known) {
            shared.mailbox.send(ReaderMail::ReadEnded(id));
        }
    }

    /// Ends the read.
    pub(super) fn end(&self, shared: &Shared) {
        let reading = lock(&self.reading).take();
        if let Some(id) = reading.and_then(|reading| reading.known) {
            shared.mailbox.send(ReaderMail::ReadEnded(id));
        }
    }

    /// Returns whether a read was aborted for pinning too many old pages. If so, the connection cannot be reused.
    pub(super) fn is_outdated(&self) -> bool {
        self.outdated.load(Ordering::Relaxed)
    }

    /// Checks for a read of a version other than the newest. From then on the event loop tracks the read, and is told
    /// when it finishes.
    pub(crate) fn inspect(&self, shared: &Shared, newest: u64) -> PinState {
        let mut reading = match self.reading.try_lock() {
            Ok(reading) => reading,
            Err(TryLockError::Poisoned(error)) => error.into_inner(),
            Err(TryLockError::WouldBlock) => return PinState::Contended,
        };
        match &mut *reading {
            Some(reading) if reading.known.is_none() && reading.version.number() != newest => {
                let id = shared.next_read();
                reading.known = Some(id);
                PinState::Old(id, reading.version.clone())
            }
            _ => PinState::Nothing,
        }
    }

    /// Aborts this read if it is still in progress.
    pub(crate) fn interrupt(&self, id: ReadId) {
        self.aborted.store(id, Ordering::Release);
        // If the lock is held, a read is starting or finishing, so this one is already over or about to be. Or a page is
        // being read, and the next one fails.
        if let Ok(mut reading) = self.reading.try_lock()
            && (reading.as_ref()).is_some_and(|reading| reading.known == Some(id))
        {
            self.outdated.store(true, Ordering::Relaxed);
            match &self.interrupt {
                // Interrupt permanently, because a plain interrupt is lost on a statement that is about to start.
                Some(interrupt) => interrupt.end(),
                None => *reading = None,
            }
        }
    }
}
