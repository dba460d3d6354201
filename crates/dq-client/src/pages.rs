//! Page sessions, on which `dq-sqlite` and its loadable extension run an application's own SQLite. Not a stable API.
//!
//! A reader pins versions on any node. A writer talks to the leader itself, so a write lock belongs to one connection,
//! and the leader checks the rights of the client that really writes. Both connect lazily.
//!
//! A transaction outlives its connection, so a session keeps what the transaction has (its snapshot and its grant) apart
//! from what the connection has (a pin and the lock). `resume` restores the latter from the former.

mod client;
mod commit;
mod commit_pages;
mod confirm;
mod fences;
mod health;
mod keepalive;
mod local;
mod locking;
mod nearest;
mod neighbour;
mod observer;
mod owner;
mod resume;

use std::fmt;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use dq_wire::codes::{BUSY, CANTOPEN, NOT_LEADER};
use dq_wire::pages::{CommitId, Notification, PageRequest, PageResponse};
pub use dq_wire::pages::{NumberedPage, READ_PAGES_MAX, VersionId};
use dq_wire::{PAGE_SIZE, Request};

pub use self::client::PageClient;
pub use self::commit_pages::{CommitPages, Content};
pub use self::confirm::{OwnNode, Unconfirmed};
pub use self::fences::Fenced;
use self::keepalive::Holder;
pub use self::local::{Reads, Watermark};
use self::locking::PendingLock;
pub use self::observer::Observer;
pub use self::owner::LockOwner;
use self::resume::{Grant, Snapshot};
use crate::conn::Conn;
use crate::error::{Error, ErrorKind};
use crate::leader::deadline;
use crate::leader::watchdog::Watched;
use crate::retry::RetryOn;

/// The longest wait of one LOCK request, whose response also shows that the leader is alive.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long an unlock waits for the leader, before it closes the connection instead.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// After the leader has been unreachable for this long, a new connection is faster than TCP's next retransmission.
const PATIENCE: Duration = Duration::from_secs(1);

/// A commit can itself hold up the heartbeats on a slow link. So each page adds the time that it takes at 1 Mbit/s.
const PATIENCE_PER_PAGE: Duration = Duration::from_millis(32);

/// The codes with which a node rejects a page request and stays in step with the client: busy, read-only, snapshot too
/// old, corrupt, full, not authorized and stale snapshot.
const REJECTIONS: [i32; 7] = [BUSY, 8, 10, 11, 13, 23, 517];

/// Why a page request failed, in SQLite's terms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageError {
    /// The extended result code. 10250 means that nothing was done, and 10506 that a commit may have taken effect.
    pub code: i32,
    /// The reason in words.
    pub message: String,
}

impl fmt::Display for PageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for PageError {}

impl From<Error> for PageError {
    /// Converts the error of a request that cannot have changed anything.
    fn from(error: Error) -> PageError {
        let (code, message) = match error.sqlite_code() {
            Some(code) if code == CANTOPEN || REJECTIONS.contains(&code) => {
                (code, error.message().to_owned())
            }
            _ if error.kind() == ErrorKind::Unsupported => {
                let message = "a node, or its leader, runs C dqlite, which cannot serve pages: \
                               upgrade it, or transfer the leadership";
                (CANTOPEN, message.to_owned())
            }
            // Trying again cannot help if the node demands TLS (code 1), or if this process's node has stopped.
            code if code == Some(1) || is_final(&error) => (CANTOPEN, error.to_string()),
            _ => (NOT_LEADER, error.to_string()),
        };
        PageError { code, message }
    }
}

/// An outdated page of a cache, with its new content if the node has sent it.
pub type Change = (u32, Option<Box<[u8; PAGE_SIZE]>>);

/// A newly pinned version.
#[derive(Debug)]
pub struct Update {
    /// The version.
    pub version: VersionId,
    /// How it differs from the cached version. `None` if that is unknown, or if the two are unrelated.
    pub changes: Option<Vec<Change>>,
}

impl Update {
    fn new(response: PageResponse<'_>) -> Update {
        let content = |number| {
            let found = response.pages.iter().find(|(other, _)| *other == number);
            found.map(|(_, page)| Box::new(**page))
        };
        let change = |number: &u32| (*number, content(*number));
        Update {
            version: response.version,
            changes: (response.outdated.as_ref()).map(|all| all.iter().map(change).collect()),
        }
    }
}

/// A session for page requests on one database.
pub struct PageSession {
    client: PageClient,
    database: String,
    is_writer: bool,
    /// The flags of OPEN that it shares with the other session of its SQLite connection.
    pair: u64,
    reads: Reads,
    timeout: Duration,
    own_node: Option<Arc<dyn OwnNode>>,
    /// Whether the lock waits for the leader's confirmation even with local reads.
    confirms_locks: bool,
    conn: Option<Conn>,
    /// The watchdog's view of a writer's connection.
    watched: Weak<Watched>,
    /// The watchdog has ended an attempt of the current call. The next is left alone, since it may only be slow.
    was_shut_down: bool,
    /// The first node of the store, if the connection leads to another.
    nearer_node: Option<String>,
    /// The connection leads to the neighbour, which has turned out to lag.
    is_lagging: bool,
    pending: Option<PendingLock>,
    /// Set while the session holds the lock or a place in its queue.
    holder: Option<Arc<Holder>>,
    owner: Option<Arc<LockOwner>>,
    /// Whether the connection has a pin, and whether it ever had one.
    has_pin: bool,
    has_pinned_before: bool,
    /// The version that the transaction reads.
    snapshot: Option<Snapshot>,
    /// Set from the grant of the lock to the end of the write, if the leader lets transactions resume.
    grant: Option<Grant>,
}

impl PageSession {
    fn new(client: PageClient, database: &str, is_writer: bool) -> PageSession {
        PageSession {
            timeout: client.config().acquire_timeout,
            own_node: None,
            confirms_locks: false,
            client,
            database: database.to_owned(),
            is_writer,
            pair: 0,
            reads: Reads::default(),
            conn: None,
            watched: Weak::new(),
            was_shut_down: false,
            nearer_node: None,
            is_lagging: false,
            pending: None,
            holder: None,
            owner: None,
            has_pin: false,
            has_pinned_before: false,
            snapshot: None,
            grant: None,
        }
    }

    /// Sets the read mode of the following transactions.
    pub fn set_reads(&mut self, reads: Reads) {
        self.reads = reads;
    }

    /// Sets how long the session waits for the cluster, in place of its client's acquire timeout.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Sets for whom the following locks are taken.
    pub fn set_owner(&mut self, owner: Arc<LockOwner>) {
        self.owner = Some(owner);
    }

    /// Returns whether the session has local reads.
    pub fn is_local(&self) -> bool {
        self.reads == Reads::Local
    }

    /// Returns its client's [watermark](PageClient::watermark).
    pub fn watermark(&self) -> &Watermark {
        self.client.watermark()
    }

    /// Pins the latest committed version, or with local reads that of the nearest node.
    ///
    /// # Errors
    /// No leader confirms the version within the acquire timeout, or the node rejects the request.
    pub fn pin(&mut self, cached: Option<VersionId>) -> Result<Update, PageError> {
        if self.should_move() {
            self.disconnect();
        }
        let mut waited = Duration::ZERO;
        let update = self.retry(|session, until| {
            let began = Instant::now();
            let update = session.request_pin(cached, until, Update::new);
            waited = began.elapsed();
            update
        })?;
        if waited >= neighbour::LAGGING {
            self.note_lag();
        }
        self.set_snapshot(update.version);
        Ok(update)
    }

    fn request_pin<T>(
        &mut self,
        cached: Option<VersionId>,
        until: Instant,
        take: impl FnOnce(PageResponse<'_>) -> T,
    ) -> crate::Result<T> {
        let pin = |seen| PageRequest::Pin { cached, seen };
        if !self.is_local() {
            return self.call(&pin(None), until, take);
        }
        self.client.clone().watermark().read(|seen| {
            self.call(&pin(Some(seen)), until, |it| Some((it.applied?, take(it))))?
                .ok_or_else(incomplete_response)
        })
    }

    /// With local reads, waits until this reader's node has applied what the client has seen, and raises the watermark to
    /// what that node has applied. A pin stays as it is.
    ///
    /// # Errors
    /// As [`PageSession::pin`].
    pub fn catch_up(&mut self) -> Result<(), PageError> {
        if !self.is_local() {
            return Ok(());
        }
        if self.snapshot.is_some() {
            let mut other = self.client.reader(&self.database);
            other.set_reads(Reads::Local);
            return other.catch_up();
        }
        self.pin(None)?;
        self.release();
        Ok(())
    }

    fn record_seen(&self, index: u64) {
        if self.is_local() {
            self.watermark().raise(index);
        }
    }

    fn set_snapshot(&mut self, version: VersionId) {
        (self.has_pin, self.snapshot) = (true, Some(Snapshot::new(version)));
        self.has_pinned_before = true;
    }

    /// Returns the version that [`PageSession::read`] reads, if any.
    pub fn pinned(&self) -> Option<VersionId> {
        self.snapshot.as_ref().map(Snapshot::version)
    }

    /// Reads page `first` of the pinned version, and any of the `count - 1` pages after it.
    ///
    /// # Errors
    /// The node has taken the pin away. Or the connection was lost, and so was the lock or that version of the page.
    pub fn read(
        &mut self,
        first: u32,
        count: u32,
        take: &mut dyn FnMut(u32, &[u8; PAGE_SIZE]),
    ) -> Result<(), PageError> {
        self.read_around(first, first, count, take)
    }

    /// Like [`PageSession::read`], but the one page that must not be left out is `needed`.
    ///
    /// # Errors
    /// As [`PageSession::read`].
    pub fn read_around(
        &mut self,
        needed: u32,
        first: u32,
        count: u32,
        take: &mut dyn FnMut(u32, &[u8; PAGE_SIZE]),
    ) -> Result<(), PageError> {
        let mut snapshot = self.snapshot.take().ok_or_else(lost_connection)?;
        let result = self.retry(|session, until| {
            if !session.has_pin {
                session.resume_read(&mut snapshot, until)?;
            }
            snapshot.require(needed)?;
            session.call(&PageRequest::Read { first, count }, until, |response| {
                for (number, page) in response.pages {
                    if snapshot.has(number) {
                        take(number, page);
                    }
                }
            })
        });
        self.snapshot = Some(snapshot);
        result.map_err(within_transaction)
    }

    /// Reads pages of the pinned version in one round trip. It does not resume on another connection.
    ///
    /// # Errors
    /// The pin or the connection is lost.
    pub fn read_each(
        &mut self,
        numbers: &[u32],
        take: &mut dyn FnMut(u32, &[u8; PAGE_SIZE]),
    ) -> Result<(), PageError> {
        let runs = numbers.chunk_by(|a, b| a.checked_add(1) == Some(*b));
        let runs = runs.flat_map(|run| run.chunks(READ_PAGES_MAX as usize));
        let requests = Vec::from_iter(runs.map(|run| PageRequest::Read {
            first: run[0],
            count: run.len() as u32,
        }));
        if requests.is_empty() {
            return Ok(());
        }
        let timeout = self.timeout.max(client::GRACE);
        let result = self.on_connection(|client, conn| {
            conn.set_timeout(Some(timeout))?;
            conn.send_pipelined(&requests)?;
            requests.iter().try_for_each(|_| {
                conn.expect_another();
                client.receive(conn, false, |response| {
                    for (number, page) in response.pages {
                        take(number, page);
                    }
                })
            })
        });
        // Even after a rejection, the other responses are still to come.
        result
            .inspect_err(|_| self.disconnect())
            .map_err(within_transaction)
    }

    /// Gives up the lock or the place in its queue, if any, and waits until the leader has done so.
    pub fn unlock(&mut self) {
        self.grant = None;
        if self.holder.is_some() {
            // A LOCK in flight may just have been granted, with a pin.
            self.give_up(if self.pending.is_some() && !self.has_pin {
                Notification::Release
            } else {
                Notification::Unlock
            });
        }
    }

    /// Gives up the pin as well.
    pub fn release(&mut self) {
        self.snapshot = None;
        if std::mem::take(&mut self.has_pin) {
            self.give_up(Notification::Release);
        }
        self.unlock();
    }

    fn give_up(&mut self, notification: Notification) {
        let had_lock = self.holder.take().is_some();
        let Some(conn) = &mut self.conn else { return };
        let mut is_done = if self.is_writer {
            conn.interrupt().notify(notification).is_ok()
        } else {
            conn.interrupt().notify_lazily(notification).is_ok()
        };
        if is_done && had_lock {
            // The program's next LOCK, on another connection, must not overtake the notification. A node of any release
            // handles a connection's messages in order, so the response to any request confirms it.
            is_done = conn.set_timeout(Some(UNLOCK_TIMEOUT)).is_ok()
                && (self.pending.take().is_none()
                    || conn
                        .receive_pages()
                        .err()
                        .is_none_or(|error| is_rejection(&error)))
                && conn.call(&Request::Client { id: 0 }).is_ok();
        }
        if !is_done {
            self.disconnect();
        }
    }

    /// Closes the connection, which makes the node release everything.
    fn disconnect(&mut self) {
        (self.conn, self.holder, self.has_pin) = (None, None, false);
        (self.pending, self.has_pinned_before, self.is_lagging) = (None, false, false);
    }

    fn deadline(&self) -> Instant {
        deadline(self.timeout)
    }

    /// Connects if necessary and makes an attempt, again and again through a failover, up to the timeout.
    fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut PageSession, Instant) -> crate::Result<T>,
    ) -> crate::Result<T> {
        let until = self.deadline();
        loop {
            let is_new = self.conn.is_none();
            match self.connect(until).and_then(|()| attempt(self, until)) {
                Err(error) if is_transient(&error) && Instant::now() < until => {
                    if is_new {
                        thread::sleep(self.client.config().backoff_min);
                    }
                }
                result => {
                    self.was_shut_down = false;
                    return result;
                }
            }
        }
    }

    fn connect(&mut self, until: Instant) -> crate::Result<()> {
        if self.conn.is_none() {
            self.conn = Some(if self.is_writer {
                let conn = self.client.open_writer(&self.database, self.pair, until)?;
                self.watched = self.client.watched(&conn);
                conn
            } else {
                let conn = self
                    .client
                    .open_reader(&self.database, self.pair, self.reads, until)?;
                let first = self.client.nearest(Reads::Local);
                self.nearer_node = first.filter(|it| it != conn.address());
                conn
            });
        }
        Ok(())
    }

    fn start_keepalives(&mut self) -> crate::Result<()> {
        if let (Some(conn), None) = (&self.conn, &self.holder) {
            self.holder = Some(
                self.client
                    .keepalives
                    .add(conn.interrupt(), self.owner.clone())?,
            );
        }
        Ok(())
    }

    fn call<T>(
        &mut self,
        request: &PageRequest<'_>,
        until: Instant,
        take: impl FnOnce(PageResponse<'_>) -> T,
    ) -> crate::Result<T> {
        self.on_connection(|client, conn| {
            client.send(conn, request, until)?;
            client.receive(conn, !matches!(request, PageRequest::Read { .. }), take)
        })
    }

    /// Uses the connection, and closes it after any failure but a rejection.
    fn on_connection<T>(
        &mut self,
        exchange: impl FnOnce(&PageClient, &mut Conn) -> crate::Result<T>,
    ) -> crate::Result<T> {
        self.on_connection_with(Some(PATIENCE), exchange)
    }

    /// Like [`PageSession::on_connection`], with the argument of [`Watched::set_patience`].
    fn on_connection_with<T>(
        &mut self,
        patience: Option<Duration>,
        exchange: impl FnOnce(&PageClient, &mut Conn) -> crate::Result<T>,
    ) -> crate::Result<T> {
        let conn = self.conn.as_mut().ok_or_else(lost_connection)?;
        if let Some(watched) = self.watched.upgrade() {
            watched.set_patience(patience.filter(|_| !self.was_shut_down));
        }
        let result = exchange(&self.client, conn);
        if let Err(error) = &result
            && !is_rejection(error)
        {
            self.was_shut_down |= conn.is_deposed();
            // A node that has handed over still serves readers. So does one that restarted while the session was idle.
            let was_closed = error.sqlite_code().is_none() && error.kind() != ErrorKind::Timeout;
            let may_serve = self.is_writer || was_closed && self.has_pinned_before && !self.has_pin;
            self.client.record_failure(conn.address(), !may_serve);
            self.disconnect();
        }
        result
    }
}

impl fmt::Debug for PageSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PageSession")
            .field("database", &self.database)
            .finish_non_exhaustive()
    }
}

fn new_commit_id() -> CommitId {
    CommitId::from_random(dq_os::random())
}

fn lock_wait_ms(left: Duration) -> u32 {
    left.min(LOCK_WAIT_MAX).as_micros().div_ceil(1000) as u32
}

fn is_rejection(error: &Error) -> bool {
    REJECTIONS.contains(&error.sqlite_code().unwrap_or(0))
}

/// Returns whether another connection may do better. A commit is idempotent, because the leader recognizes its id.
fn is_transient(error: &Error) -> bool {
    RetryOn::FailoverUnlessClosed.allows(error, true)
}

fn incomplete_response() -> Error {
    Error::new(
        ErrorKind::Protocol,
        "the node has sent an incomplete response to a page request",
    )
}

/// Converts the error of a transaction that has begun and has not committed. It is too late for "cannot open".
fn within_transaction(error: Error) -> PageError {
    match PageError::from(error) {
        PageError {
            code: CANTOPEN,
            message,
        } => PageError {
            code: NOT_LEADER,
            message,
        },
        error => error,
    }
}

fn is_final(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Protocol | ErrorKind::Closed)
}

fn lost_connection() -> Error {
    let message =
        "the connection to the node was lost during the transaction: run the transaction again";
    Error::new(ErrorKind::Io, message)
}
