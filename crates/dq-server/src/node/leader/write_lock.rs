//! The per-database write lock and its queue of waiting writers.
//!
//! One session at a time holds the lock, either for a writing statement or for an open transaction. The busy timeout
//! only counts time spent waiting for the holder's client: while it is idle in a transaction, or is not reading its
//! statement's rows. A page client runs its transaction out of the node's sight, so it gets a grace period instead.
//! A client that would time out first limits its whole wait in its [terms](dq_wire::terms::Terms).
//!
//! C dqlite has no queue, and returns "database is locked" while another write runs. Under load, most requests then fail.

use std::collections::VecDeque;

use bytes::Bytes;
use dq_wire::batch::SHORT_IDLE_TIMEOUT_MS;
use dq_wire::codes::wire::BUSY_SNAPSHOT;
use dq_wire::pages::SILENCE_MS;

use super::head::Head;
use crate::config::Settings;
use crate::error::{BUSY, INTERRUPTED, READ_ONLY};
use crate::exec::Refresh;
use crate::node::gate::{Attempt, Reason, Verdict};
use crate::node::request::resume::is_named_lock;
use crate::node::request::{Executor, State};
use crate::node::sessions::activity::{CANCELLED_BY_OPERATOR, text};
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Leadership, Output, Replica, ruled_out};
use crate::transaction::Transaction;

/// After this long without a request, a client that blocks writers is probed, and busy errors name it.
const IDLE_HOLDER_MS: u64 = 1000;

/// How many seconds a probed holder may be unreachable. This is less than the default busy timeout.
const HOLDER_UNREACHABLE_S: u32 = 4;

/// The same for a waiter. One on the holder's machine has to be dropped first, or it would get the lock and block the
/// others again. It may have answered one more probe than the holder.
const WAITER_UNREACHABLE_S: u32 = HOLDER_UNREACHABLE_S - 1;

/// How long a writing statement's rows may go unread before the waiters' busy timeouts start to run.
const UNREAD_MS: u64 = 1000;

/// How long a page client may hold the lock before the waiters' busy timeouts start to run. This is longer than
/// [`SILENCE_MS`], so a holder that dies causes no busy errors.
const PAGE_CLIENT_GRACE_MS: u64 = 5000;

/// The last part of [`SILENCE_MS`], which only starts once a waiter is heard. The two may have been paused together, and
/// then the holder needs time for a keepalive.
const RESUME_GRACE_MS: u64 = 1000;

/// How much of the holder's SQL a busy error shows.
const SQL_CHARS_MAX: usize = 100;

/// The busy timeout of a node whose operator has not set one. Dead holders are noticed before it expires.
pub(crate) const DEFAULT_BUSY_TIMEOUT_MS: u64 = 5000;

const _: () = {
    assert!(IDLE_HOLDER_MS < DEFAULT_BUSY_TIMEOUT_MS);
    assert!(0 < WAITER_UNREACHABLE_S && WAITER_UNREACHABLE_S < HOLDER_UNREACHABLE_S);
    assert!(HOLDER_UNREACHABLE_S as u64 * 1000 < DEFAULT_BUSY_TIMEOUT_MS);
    assert!(RESUME_GRACE_MS < SILENCE_MS && SILENCE_MS < PAGE_CLIENT_GRACE_MS);
};

/// The write lock of a database.
#[derive(Debug, Default)]
pub(crate) struct WriteLock {
    holder: Option<Holder>,
    /// When a waiting page client last started [`RESUME_GRACE_MS`].
    grace_since: u64,
    /// Until this time, the lock is only granted to a client that has held it, and resumes its transaction.
    pub(crate) reserved_until: Option<u64>,
    /// The waiting requests, in FIFO order.
    waiters: VecDeque<Waiter>,
}

/// The connection that holds the write lock.
#[derive(Debug, Clone, Copy)]
struct Holder {
    conn: ConnId,
    activity: Activity,
    /// It has asked for a short idle transaction timeout.
    has_short_idle_timeout: bool,
    /// When it first kept another writer from the lock. The queue does not show this, because writers give up and retry.
    contended_since: Option<u64>,
    /// Its client knows that it has the lock, perhaps before the earlier commits are durable.
    has_early_result: bool,
}

/// What the holder is doing. Times are in milliseconds.
#[derive(Debug, Clone, Copy)]
enum Activity {
    /// The node is working on its statement or commit.
    Running,
    /// Its transaction is open between two statements.
    Idle { since: u64 },
    /// Its statement waits for the client to read rows. This counts against the waiters from `overdue_at` on.
    UnreadRows { overdue_at: u64 },
    /// It is a page client that has not sent its commit yet. The node cannot see whether such a client is working or
    /// idle, so it only requires it to be alive.
    PageClient { granted_at: u64, heard_at: u64 },
}

/// A request in the queue for the write lock.
#[derive(Debug)]
struct Waiter {
    /// The connection of the request.
    conn: ConnId,
    /// The time spent so far waiting for other clients' open transactions.
    waited_ms: u64,
    /// When the request was queued, in milliseconds.
    since: u64,
    /// The request's own busy timeout, which applies if it is longer than the node's.
    timeout_ms: u64,
    /// When its client stops waiting, whatever the holder is doing.
    gives_up_at: Option<u64>,
    /// When it was last heard, if it is a page client. These keep their place between requests, and run their own busy
    /// timeout.
    heard_at: Option<u64>,
}

impl Waiter {
    /// Returns when its wait ends. `held` is since when the holder's client has been idle, if it is.
    fn deadline(&self, held: Option<u64>, timeout_ms: u64) -> Option<u64> {
        let timeout_ms = timeout_ms.max(self.timeout_ms);
        let left = timeout_ms.saturating_sub(self.waited_ms);
        let busy_at = held.map(|held| held.max(self.since).saturating_add(left));
        busy_at.into_iter().chain(self.gives_up_at).min()
    }
}

impl WriteLock {
    /// Returns the connection that holds the lock.
    pub(crate) fn holder(&self) -> Option<ConnId> {
        self.holder.map(|holder| holder.conn)
    }

    fn activity(&self) -> Option<Activity> {
        self.holder.map(|holder| holder.activity)
    }

    fn set_activity(&mut self, activity: Activity) {
        if let Some(holder) = &mut self.holder {
            holder.activity = activity;
        }
    }

    /// Returns from when the holder's client, rather than the node, counts as keeping the others waiting.
    fn blocks_from(&self) -> Option<u64> {
        match self.activity()? {
            Activity::Running => None,
            Activity::Idle { since } => Some(since),
            Activity::UnreadRows { overdue_at } => Some(overdue_at),
            Activity::PageClient { granted_at, .. } => Some(granted_at + PAGE_CLIENT_GRACE_MS),
        }
    }

    /// Returns when the holder was last heard, if it has to send keepalives.
    fn heard_at(&self) -> Option<u64> {
        match self.activity()? {
            Activity::PageClient { heard_at, .. } => Some(heard_at),
            _ => None,
        }
    }

    fn has_short_idle_timeout(&self) -> bool {
        self.holder.is_some_and(|it| it.has_short_idle_timeout)
    }

    fn grant(&mut self, conn: ConnId) {
        self.holder = Some(Holder {
            conn,
            activity: Activity::Running,
            has_short_idle_timeout: false,
            contended_since: None,
            has_early_result: false,
        });
    }

    /// Records that the holder's statement has ended, and its transaction stays open.
    fn keep(&mut self, now: u64, has_short_idle_timeout: bool) {
        let since = self.blocks_from().unwrap_or(now);
        if let Some(holder) = &mut self.holder {
            holder.activity = Activity::Idle { since };
            holder.has_short_idle_timeout = has_short_idle_timeout;
        }
    }

    pub(crate) fn record_early_result(&mut self) {
        if let Some(holder) = &mut self.holder {
            holder.has_early_result = true;
        }
    }

    pub(crate) fn has_early_result(&self) -> bool {
        self.holder.is_some_and(|it| it.has_early_result)
    }

    /// Returns when the holder first kept another writer from the lock.
    pub(crate) fn contended_since(&self) -> Option<u64> {
        self.holder?.contended_since
    }

    fn record_contention(&mut self, now: u64) {
        if let Some(holder) = &mut self.holder {
            holder.contended_since.get_or_insert(now);
        }
    }

    /// Returns whether a connection holds the lock or waits for it.
    pub(crate) fn involves(&self, id: ConnId) -> bool {
        self.is_held_by(id) || self.waiters.iter().any(|waiter| waiter.conn == id)
    }

    pub(crate) fn first_waiter(&self) -> Option<ConnId> {
        self.waiters.front().map(|waiter| waiter.conn)
    }

    pub(crate) fn is_held_by(&self, id: ConnId) -> bool {
        self.holder() == Some(id)
    }

    /// Returns the number of waiting requests.
    pub(crate) fn waiting(&self) -> usize {
        self.waiters.len()
    }

    fn is_available(&self) -> bool {
        self.holder.is_none() && self.reserved_until.is_none()
    }

    /// Ends the reservation if its time is up. Returns whether it did.
    pub(crate) fn expire_reservation(&mut self, now: u64) -> bool {
        self.reserved_until.take_if(|until| *until <= now).is_some()
    }

    /// Makes a waiter the next holder, even if the lock is reserved.
    pub(crate) fn move_to_front(&mut self, id: ConnId) {
        let position = self.waiters.iter().position(|waiter| waiter.conn == id);
        if let Some(waiter) = position.and_then(|position| self.waiters.remove(position)) {
            self.waiters.push_front(waiter);
            self.reserved_until = None;
        }
    }

    /// Acquires the lock if it is free and has no waiters. Returns whether it did.
    fn take_if_free(&mut self, id: ConnId) -> bool {
        let is_free = self.is_available() && self.waiters.is_empty();
        if is_free {
            self.grant(id);
        }
        is_free
    }

    fn queue(&mut self, now: u64, id: ConnId, timeout_ms: u64, gives_up_at: Option<u64>) {
        self.waiters.push_back(Waiter {
            conn: id,
            waited_ms: 0,
            since: now,
            timeout_ms,
            gives_up_at,
            heard_at: None,
        });
    }

    /// Acquires the lock for a page client, or queues the client unless it is already queued. Returns whether it holds
    /// the lock.
    pub(crate) fn take_or_queue_page_client(&mut self, now: u64, id: ConnId) -> bool {
        if self.take_if_free(id) {
            self.grant_to_page_client(now, now);
        } else if self.involves(id) {
            self.heard_from(now, id);
        } else {
            self.waiters.push_back(Waiter {
                conn: id,
                waited_ms: 0,
                since: now,
                timeout_ms: u64::MAX,
                gives_up_at: None,
                heard_at: Some(now),
            });
            self.record_contention(now);
            self.start_grace(now);
        }
        self.is_held_by(id)
    }

    /// Silence in the queue counts too, or each connection of a dead machine would block the others in turn.
    pub(crate) fn grant_to_page_client(&mut self, now: u64, heard_at: u64) {
        self.set_activity(Activity::PageClient {
            granted_at: now,
            heard_at,
        });
    }

    /// Records a message from a page client, if it holds the lock or waits for it.
    pub(crate) fn heard_from(&mut self, now: u64, id: ConnId) {
        if self.is_held_by(id) {
            if let Some(Activity::PageClient { heard_at, .. }) =
                self.holder.as_mut().map(|it| &mut it.activity)
            {
                *heard_at = now;
            }
        } else if let Some(waiter) = self.waiters.iter_mut().find(|waiter| waiter.conn == id) {
            waiter.heard_at = waiter.heard_at.and(Some(now));
            self.start_grace(now);
        }
    }

    /// Starts the grace period of a silent holder, once for each silence.
    fn start_grace(&mut self, now: u64) {
        let due = self.heard_at().map(|at| at + SILENCE_MS - RESUME_GRACE_MS);
        if due.is_some_and(|due| self.grace_since < due && due <= now) {
            self.grace_since = now;
        }
    }

    /// Removes a connection from the queue. Returns whether it was there.
    pub(crate) fn leave(&mut self, id: ConnId) -> bool {
        let waited = self.waiters.len();
        self.waiters.retain(|waiter| waiter.conn != id);
        self.waiters.len() < waited
    }

    /// Empties the queue, and returns the connections that were in it.
    pub(crate) fn drain_waiters(&mut self) -> impl Iterator<Item = ConnId> {
        self.waiters.drain(..).map(|waiter| waiter.conn)
    }

    /// Hands the lock to the first waiter if it is free.
    fn grant_next(&mut self, now: u64) {
        if self.is_available()
            && let Some(waiter) = self.waiters.pop_front()
        {
            self.grant(waiter.conn);
            if !self.waiters.is_empty() {
                self.record_contention(now);
            }
            if let Some(heard_at) = waiter.heard_at {
                self.grant_to_page_client(now, heard_at);
            }
        }
    }

    /// Releases the lock if this connection holds it. Returns whether it did.
    pub(crate) fn release(&mut self, now: u64, id: ConnId) -> bool {
        let is_held = self.is_held_by(id);
        if is_held {
            self.charge_waiters(now);
            self.holder = None;
        }
        is_held
    }

    /// Returns when the waiters' busy timeouts start to run. A holder with a short idle timeout, such as a load, continues
    /// or is aborted before then, so the pauses between its requests cause no busy errors.
    fn busy_since(&self) -> Option<u64> {
        let grace = u64::from(self.has_short_idle_timeout()) * 2 * SHORT_IDLE_TIMEOUT_MS;
        Some(self.blocks_from()? + grace)
    }

    /// Records that the lock no longer depends on the holder's client, and charges the waiters for the time that it did.
    pub(crate) fn charge_waiters(&mut self, now: u64) {
        let Some(held) = self.busy_since() else {
            return;
        };
        self.set_activity(Activity::Running);
        for waiter in &mut self.waiters {
            waiter.waited_ms += now.saturating_sub(held.max(waiter.since));
        }
    }

    /// Returns when the next wait ends. For the busy timeout, only time spent waiting for another client's open transaction
    /// counts.
    pub(crate) fn busy_deadline(&self, timeout_ms: u64) -> Option<u64> {
        let (held, waiters) = (self.busy_since(), self.waiters.iter());
        waiters.filter_map(|it| it.deadline(held, timeout_ms)).min()
    }

    /// Returns the idle transaction timeout of the holder, given that of the node. 0 means no limit.
    fn idle_timeout(&self, timeout_ms: u64) -> u64 {
        match (self.has_short_idle_timeout(), timeout_ms) {
            (true, 0 | SHORT_IDLE_TIMEOUT_MS..) => SHORT_IDLE_TIMEOUT_MS,
            _ => timeout_ms,
        }
    }

    /// Returns when the holder's idle transaction may be aborted in favour of other writers. A timeout of 0 means
    /// never. It does not apply to a page client, which is aborted if it goes silent.
    pub(crate) fn idle_deadline(&self, timeout_ms: u64) -> Option<u64> {
        if let Some(heard_at) = self.heard_at() {
            return Some(heard_at + SILENCE_MS);
        }
        let timeout_ms = self.idle_timeout(timeout_ms);
        let held = self.blocks_from().filter(|_| timeout_ms > 0)?;
        Some(held.saturating_add(timeout_ms))
    }

    /// Returns when the holder is aborted in favour of the current waiters.
    pub(crate) fn eviction_deadline(&self, timeout_ms: u64) -> Option<u64> {
        let deadline = self.idle_deadline(timeout_ms)?;
        if self.heard_at().is_none() || self.waiters.iter().any(|it| it.heard_at.is_none()) {
            return Some(deadline);
        }
        Some(self.grace_since + RESUME_GRACE_MS).filter(|end| *end >= deadline)
    }

    /// Returns the holder if it has been idle for so long that its machine may have died, and then the waiters, which may be
    /// on the same machine. Each comes with the seconds that it may be unreachable. Page clients send keepalives instead.
    fn clients_to_probe(&self, now: u64) -> impl Iterator<Item = (ConnId, u32)> {
        let is_idle = self
            .blocks_from()
            .is_some_and(|from| from + IDLE_HOLDER_MS <= now);
        let holder = self
            .holder()
            .filter(|_| is_idle && self.heard_at().is_none());
        holder.into_iter().flat_map(|holder| {
            let waiters = self.waiters.iter().filter(|it| it.heard_at.is_none());
            let waiters = waiters.map(|waiter| (waiter.conn, WAITER_UNREACHABLE_S));
            std::iter::once((holder, HOLDER_UNREACHABLE_S)).chain(waiters)
        })
    }

    /// Describes what the holder is doing, if it appears to be stuck. `request` is the state of its request.
    fn why_stuck(&self, now: u64, request: Option<&State>) -> Option<String> {
        let idle_ms = now.saturating_sub(self.blocks_from()?);
        Some(match (self.activity()?, request) {
            (Activity::PageClient { .. }, _) => {
                format!("has had a transaction open for more than {PAGE_CLIENT_GRACE_MS} ms")
            }
            (Activity::UnreadRows { .. }, Some(_)) => {
                "is not reading the rows of its statement".to_owned()
            }
            _ if idle_ms < IDLE_HOLDER_MS => return None,
            (_, Some(State::AwaitingCommit { .. })) => {
                format!(
                    "has an open transaction, and has waited {idle_ms} ms for a majority of the voters"
                )
            }
            _ => format!("has an open transaction, and has been idle for {idle_ms} ms"),
        })
    }

    /// Removes and returns the waiters whose wait has ended.
    fn take_expired(&mut self, now: u64, timeout_ms: u64) -> Vec<ConnId> {
        let (held, mut expired) = (self.busy_since(), Vec::new());
        self.waiters.retain(|waiter| {
            let is_late = (waiter.deadline(held, timeout_ms)).is_some_and(|at| at <= now);
            expired.extend(is_late.then_some(waiter.conn));
            !is_late
        });
        expired
    }

    /// Returns the holder if its idle transaction has blocked others for too long, and resets the idle timer.
    fn take_idle_holder(&mut self, now: u64, timeout_ms: u64) -> Option<ConnId> {
        let deadline = self.eviction_deadline(timeout_ms);
        if deadline.is_none_or(|at| at > now) || self.waiters.is_empty() {
            return None;
        }
        // If a request has arrived in the meantime, the timer restarts when it completes.
        match (self.holder(), self.heard_at()) {
            (Some(id), Some(_)) => self.heard_from(now, id),
            _ => self.charge_waiters(now),
        }
        self.holder()
    }
}

/// Describes a holder that is not stuck, if it has taken long. Whoever may write to a database may also list its statements.
fn long_write(holder: &Conn, now_micros: u64) -> Option<String> {
    let ms = now_micros.saturating_sub(holder.began) / 1000;
    let request = text(holder).map_or(String::new(), |sql| {
        let sql = String::from_utf8_lossy(sql);
        let sql = String::from_iter(sql.trim().chars().take(SQL_CHARS_MAX));
        format!(", and is running a request that begins with: {sql}")
    });
    (ms >= IDLE_HOLDER_MS).then(|| format!("began its transaction {ms} ms ago{request}"))
}

impl Leadership {
    /// Records that a statement's rows are waiting for the client to read them. If it holds the write lock, that blocks
    /// others too.
    pub(crate) fn record_unread_rows(&mut self, now: u64, conn: &mut Conn) {
        let Some(request) = &mut conn.request else {
            return ruled_out("rows belong to a request");
        };
        let since = *request.unread_since.get_or_insert(now);
        if let Some(head) = self.head_of(conn)
            && head.lock.is_held_by(conn.id)
        {
            let overdue_at = now.max(since + UNREAD_MS);
            head.lock.set_activity(Activity::UnreadRows { overdue_at });
        }
    }

    /// Returns whether so many writes are uncommitted that backpressure applies.
    pub(crate) fn is_backpressured(&self, settings: &Settings) -> bool {
        self.uncommitted_bytes() > settings.uncommitted_bytes_max
    }
}

impl Replica {
    pub(crate) fn take_free_write_lock(&mut self, conn: &Conn) {
        if self.has_write_capacity()
            && conn.may_write()
            && self.ask_gate(conn, Attempt::Lock) == Verdict::Go
            && let Some(head) = self.leadership.head_of(conn)
        {
            head.lock.take_if_free(conn.id);
        }
    }

    pub(crate) fn has_write_capacity(&self) -> bool {
        !self.leadership.is_backpressured(&self.settings) && !self.raft.driver.is_out_of_space()
    }

    /// Acquires the write lock for a request, or queues the request.
    pub(crate) fn want_write_lock(&mut self, conn: &mut Conn) {
        if !conn.may_write() {
            return self.deny_write(conn);
        }
        if conn.is_read_only() {
            return self.refuse_write(conn, READ_ONLY.code, READ_ONLY.message);
        }
        let has_capacity = self.has_write_capacity();
        let now = self.now;
        let own_timeout_ms = conn.batch().map_or(0, |it| it.options.busy_timeout_ms);
        let busy_timeout_ms = self.settings.busy_timeout_ms.max(own_timeout_ms.into());
        let idle_timeout_ms = self.settings.idle_transaction_timeout_ms;
        let Some(head) = self.leadership.head_of(conn) else {
            return ruled_out("a session that may write has a head");
        };
        if head.lock.is_held_by(conn.id) {
            return self.sessions.make_ready(conn, Executor::EventLoop);
        }
        match self.ask_gate(conn, Attempt::Lock) {
            Verdict::Refuse(Reason::Handover) => return self.refuse_unless_done(conn),
            Verdict::Refuse(reason) => {
                let (code, message) = self.explain(reason);
                return self.refuse_write(conn, code, &message);
            }
            Verdict::Go | Verdict::Wait(_) => {}
        }
        let Some(head) = self.leadership.head_of(conn) else {
            return ruled_out("a session that may write has a head");
        };
        if conn.transaction_is(Transaction::cannot_write) {
            return self.refuse_busy(conn, BUSY.message);
        }
        let lock = &mut head.lock;
        if has_capacity && lock.take_if_free(conn.id) {
            return self.sessions.make_ready(conn, Executor::EventLoop);
        }
        lock.record_contention(now);
        let idle_holder = lock.clients_to_probe(now).next();
        self.out
            .extend(idle_holder.map(|(id, seconds)| Output::ProbeClient(id, seconds)));
        let must_yield = lock.idle_deadline(idle_timeout_ms);
        let must_yield = must_yield.is_some_and(|at| at <= now);
        let is_held = lock.busy_since().is_some_and(|since| since <= now);
        let has_left = conn.eof || conn.gone;
        if has_left || is_held && busy_timeout_ms == 0 && !must_yield {
            return self.refuse_busy(conn, BUSY.message);
        }
        let crowded = lock.holder.is_none();
        let limit_ms = conn.session.as_ref().and_then(|it| it.lock_wait_ms);
        let gives_up_at = limit_ms.map(|ms| now.saturating_add(ms.get()));
        lock.queue(now, conn.id, own_timeout_ms.into(), gives_up_at);
        if let Some(request) = &mut conn.request {
            request.state.advance(State::AwaitingLock);
        }
        if let (Some(leader), Some(session)) = (&mut self.leadership.leader, &conn.session) {
            leader.contended.insert(session.database.clone());
            if crowded {
                leader.backpressured.insert(session.database.clone());
            }
        }
    }

    /// Fails a write that does not get the lock. Its transaction stays open.
    fn refuse_busy(&mut self, conn: &mut Conn, message: &str) {
        let head = self
            .leadership
            .head_of(conn)
            .map_or(0, |it| it.version.number());
        let session = conn.session.as_mut();
        if session.is_some_and(|it| it.transaction.refuse_write(head) == BUSY_SNAPSHOT) {
            self.sessions.stats.counters.refresh(Refresh::Abandoned);
            self.refuse_write(conn, BUSY_SNAPSHOT, BUSY.message);
        } else {
            self.refuse_write(conn, BUSY.code, message);
        }
    }

    /// Releases the write lock after a request has finished or stopped writing, and hands it to the next waiter. With
    /// `keep`, the lock stays with an open transaction instead.
    pub(crate) fn release_write_lock(&mut self, conn: &Conn, name: &Bytes, keep: bool) {
        let now = self.now;
        let busy_timeout_ms = self.settings.busy_timeout_ms;
        let Some(head) = self.leadership.head(name) else {
            return;
        };
        if !head.lock.is_held_by(conn.id) {
            return;
        }
        if keep {
            head.lock.keep(now, conn.has_short_idle_timeout);
            if busy_timeout_ms == 0 {
                self.expire_waiters(Some(conn));
            }
            return;
        }
        head.lock.release(now, conn.id);
        self.next_writer(name);
    }

    /// Fails a request that is queued for the write lock. Returns false if it already holds the lock and is only
    /// waiting for capacity.
    pub(crate) fn leave_queue(&mut self, conn: &mut Conn) -> bool {
        let Some(head) = self.leadership.head_of(conn) else {
            return false;
        };
        let left = head.lock.leave(conn.id);
        if left {
            let is_cancelled = conn.request.as_ref().is_some_and(|r| r.is_cancelled);
            let why = if is_cancelled {
                CANCELLED_BY_OPERATOR
            } else {
                "interrupted"
            };
            self.refuse_write(conn, INTERRUPTED, why);
        }
        left
    }

    /// Hands the write lock to the first waiter if it is free. Otherwise wakes the holder, which may be waiting for
    /// capacity.
    pub(crate) fn next_writer(&mut self, name: &Bytes) {
        let has_capacity = self.has_write_capacity() || is_named_lock(name);
        let Some(head) = self.leadership.head(name) else {
            return;
        };
        let lock = &mut head.lock;
        if !has_capacity && lock.holder.is_none() && lock.waiting() > 0 {
            return self.leadership.record_backpressure(name.clone());
        }
        lock.grant_next(self.now);
        if let Some(id) = lock.holder() {
            self.sessions.wake_by_id(id);
        }
    }

    /// Makes a waiting request ready if it now holds the write lock and there is capacity for more writes. Returns
    /// whether it did.
    pub(crate) fn use_write_lock(&mut self, conn: &mut Conn) -> bool {
        let (Some(session), Some(request)) = (&conn.session, &mut conn.request) else {
            return ruled_out("a request that waits for the write lock has a session");
        };
        let name = &session.database;
        if !self.leadership.holds_write_lock(conn.id, name) {
            return false;
        }
        if !self.has_write_capacity() {
            self.leadership.record_backpressure(name.clone());
            return false;
        }
        let handle = session.handle.as_deref();
        request.state.advance(|work| {
            let is_slow = handle.is_some_and(|handle| work.next_is_slow(handle));
            let executor = if is_slow {
                Executor::Worker
            } else {
                Executor::EventLoop
            };
            State::Ready(work, executor)
        });
        true
    }

    /// Fails the waiters whose wait has ended. The error is C dqlite's, extended with the lock holder's address if that
    /// client appears to be stuck. dq's own clients, which do not compare the text, also learn of one that merely takes long. `served` is the connection that is currently checked out.
    pub(crate) fn expire_waiters(&mut self, served: Option<&Conn>) {
        let timeout_ms = self.settings.busy_timeout_ms;
        let now = self.now;
        let mut expired = Vec::new();
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        for name in &leader.contended {
            let Some(Head { lock, .. }) = leader.heads.get_mut(name) else {
                continue;
            };
            let late = lock.take_expired(now, timeout_ms);
            if late.is_empty() {
                continue;
            }
            let holder = lock.holder().and_then(|id| match served {
                Some(served) if served.id == id => Some(served),
                _ => self.sessions.get(id),
            });
            let name_holder = |why: Option<String>| match holder.zip(why) {
                Some((holder, why)) => format!("{}: {} {why}", BUSY.message, holder.origin),
                None => BUSY.message.to_owned(),
            };
            let stuck = holder.and_then(|holder| lock.why_stuck(now, holder.state()));
            let working = holder.and_then(|holder| long_write(holder, self.sessions.stats.micros));
            let messages = (name_holder(stuck.clone()), name_holder(stuck.or(working)));
            expired.extend(late.into_iter().map(|id| (id, messages.clone())));
        }
        for (id, (plain, detailed)) in expired {
            self.with(id, |node, conn| {
                let has_terms = (conn.session.as_ref()).is_some_and(|it| it.lock_wait_ms.is_some());
                node.refuse_busy(conn, if has_terms { &detailed } else { &plain });
            });
        }
    }

    /// Probes the idle clients that writers are waiting for. Raft's timers fire often enough that this needs no deadline.
    pub(crate) fn probe_lock_holders(&mut self) {
        if let Some(leader) = &self.leadership.leader {
            let heads = leader
                .contended
                .iter()
                .filter_map(|name| leader.heads.get(name));
            let clients = heads.flat_map(|head| head.lock.clients_to_probe(self.now));
            self.out
                .extend(clients.map(|(id, seconds)| Output::ProbeClient(id, seconds)));
        }
    }

    /// Evicts the clients that block other writers for too long by idling in a transaction or not reading their rows. A
    /// plain rollback would not be safe, because the client could mistake its later statements for part of the
    /// transaction.
    pub(crate) fn end_idle_transactions(&mut self) {
        let timeout_ms = self.settings.idle_transaction_timeout_ms;
        let now = self.now;
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        let idle = leader.contended.iter().filter_map(|name| {
            let head = leader.heads.get_mut(name)?;
            let is_silent = head.lock.heard_at().is_some();
            let holder = head.lock.take_idle_holder(now, timeout_ms)?;
            let timeout_ms = head.lock.idle_timeout(timeout_ms);
            Some((holder, timeout_ms, is_silent, is_named_lock(name)))
        });
        for (id, timeout_ms, is_silent, is_named) in idle.collect::<Vec<_>>() {
            let Some(conn) = self.sessions.get(id) else {
                continue;
            };
            let timeout_ms = if is_silent { SILENCE_MS } else { timeout_ms };
            let why = match conn.state() {
                None if is_silent => "it held the write lock and was silent",
                None => "it was idle in an open transaction",
                Some(State::Sending(_)) => "it did not read the rows of its statement",
                Some(_) => continue,
            };
            let action = if conn.request.is_none() && conn.must_stay_open() {
                "rolled back the transaction"
            } else {
                "closed the connection"
            };
            log::warn!(
                "node {}: {action} of {}: {why} for {timeout_ms} ms while others waited to write",
                self.settings.id,
                conn.origin
            );
            if is_named {
                // The lock is now reserved for it, so it must be able to resume.
                self.with(id, Replica::abort_connection);
            } else {
                self.with(id, Replica::evict);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_holder_is_probed_with_its_waiters() {
        let mut lock = WriteLock::default();
        assert!(lock.take_if_free(7));
        lock.waiters.push_back(Waiter {
            conn: 8,
            waited_ms: 0,
            since: 0,
            timeout_ms: 0,
            gives_up_at: None,
            heard_at: None,
        });
        assert_eq!(lock.clients_to_probe(5000).count(), 0, "it is working");
        lock.keep(5000, false);
        assert_eq!(lock.clients_to_probe(5999).count(), 0);
        assert!(lock.clients_to_probe(6000).eq([(7, 4), (8, 3)]));
    }

    #[test]
    fn holder_is_not_blamed_for_a_missing_majority() {
        let mut lock = WriteLock::default();
        lock.take_if_free(1);
        lock.keep(0, false);
        let request = State::AwaitingCommit {
            version: 1,
            response: Vec::new(),
            then: None,
        };
        assert_eq!(lock.why_stuck(0, Some(&request)), None);
        let why = lock.why_stuck(2000, Some(&request)).expect("it is stuck");
        assert!(
            why.ends_with("2000 ms for a majority of the voters"),
            "{why}"
        );
    }

    #[test]
    fn contention_outlasts_a_waiter_but_not_the_holder() {
        let mut lock = WriteLock::default();
        lock.take_or_queue_page_client(0, 1);
        assert_eq!(lock.contended_since(), None);
        lock.take_or_queue_page_client(10, 2);
        lock.leave(2);
        lock.take_or_queue_page_client(20, 3);
        lock.take_or_queue_page_client(20, 4);
        assert_eq!(lock.contended_since(), Some(10));
        for (holder, since) in [(1, Some(30)), (3, None)] {
            lock.release(30, holder);
            lock.grant_next(30);
            assert_eq!(lock.contended_since(), since);
        }
    }

    #[test]
    fn write_lock_is_fifo() {
        let mut lock = WriteLock::default();
        assert!(lock.take_if_free(1) && !lock.take_if_free(2));
        for id in [2, 3, 4] {
            lock.queue(0, id, 0, None);
        }
        assert!(lock.leave(3) && !lock.leave(3));
        assert!(!lock.release(0, 2), "another one holds it");
        assert!(lock.release(0, 1));
        assert!(!lock.take_if_free(5), "others wait");
        lock.grant_next(0);
        lock.grant_next(0);
        assert_eq!((lock.holder(), lock.waiting()), (Some(2), 1));
    }

    #[test]
    fn busy_timeout_counts_only_idle_holder_time() {
        let mut lock = WriteLock::default();
        lock.take_if_free(1);
        lock.queue(100, 2, 0, None);
        assert_eq!(lock.busy_deadline(50), None, "a statement is running");
        lock.keep(200, false);
        lock.queue(220, 3, 0, None);
        assert_eq!(lock.busy_deadline(50), Some(250));
        lock.charge_waiters(230);
        lock.keep(1000, false);
        assert!(lock.take_expired(1019, 50).is_empty());
        assert_eq!(lock.take_expired(1020, 50), [2]);
        assert_eq!(lock.take_expired(1040, 50), [3]);
    }

    #[test]
    fn busy_timeout_of_a_request_delays_no_other_waiter() {
        let mut lock = WriteLock::default();
        lock.take_if_free(1);
        lock.keep(0, false);
        lock.queue(0, 2, 500, None);
        lock.queue(10, 3, 0, None);
        assert_eq!(lock.busy_deadline(50), Some(60));
        assert_eq!(lock.take_expired(499, 50), [3]);
        assert_eq!(lock.take_expired(500, 50), [2]);
    }

    #[test]
    fn page_client_keeps_the_lock_while_it_is_alive() {
        let mut lock = WriteLock::default();
        assert!(lock.take_or_queue_page_client(0, 1));
        for _ in 0..2 {
            assert!(!lock.take_or_queue_page_client(10, 2));
        }
        lock.queue(20, 3, 0, None);
        assert_eq!(lock.waiting(), 2);
        assert_eq!(lock.busy_deadline(0), Some(PAGE_CLIENT_GRACE_MS));
        assert_eq!(lock.idle_deadline(0), Some(SILENCE_MS));
        lock.heard_from(9000, 1);
        lock.heard_from(9500, 2);
        assert_eq!(lock.idle_deadline(0), Some(9000 + SILENCE_MS));
        assert_eq!(lock.idle_deadline(10_000), Some(9000 + SILENCE_MS));
        lock.heard_from(9900, 1);
        assert_eq!(lock.idle_deadline(10_000), Some(9900 + SILENCE_MS));
        assert_eq!(lock.take_expired(9900, 0), [3]);

        lock.release(10_000, 1);
        lock.grant_next(10_000);
        let silent_since = 9500;
        assert_eq!(lock.idle_deadline(0), Some(silent_since + SILENCE_MS));
        lock.charge_waiters(10_001);
        assert_eq!((lock.holder(), lock.idle_deadline(50)), (Some(2), None));
    }

    #[test]
    fn silent_holder_yields_only_to_a_waiter_that_runs() {
        for (waiter, resumes) in [(2, true), (2, false), (3, true), (3, false)] {
            let mut lock = WriteLock::default();
            lock.take_or_queue_page_client(0, 1);
            lock.take_or_queue_page_client(500, 2);
            assert_eq!(lock.eviction_deadline(0), None, "both are paused");
            for now in [9000, 9500] {
                lock.take_or_queue_page_client(now, waiter);
                assert_eq!(lock.take_idle_holder(now, 0), None);
            }
            if resumes {
                lock.heard_from(9500, 1);
            }
            assert_eq!(lock.take_idle_holder(10_000, 0), (!resumes).then_some(1));
        }
    }

    #[test]
    fn reserved_lock_waits_for_its_former_holder() {
        for returns in [true, false] {
            let mut lock = WriteLock {
                reserved_until: Some(500),
                ..WriteLock::default()
            };
            assert!(!lock.take_or_queue_page_client(0, 1) && !lock.take_or_queue_page_client(0, 2));
            assert!(!lock.expire_reservation(499));
            lock.grant_next(499);
            assert_eq!((lock.holder(), lock.busy_deadline(0)), (None, None));
            if returns {
                lock.move_to_front(2);
            } else {
                assert!(lock.expire_reservation(500));
            }
            lock.grant_next(500);
            assert_eq!(lock.holder(), Some(if returns { 2 } else { 1 }));
        }
    }

    #[test]
    fn idle_transaction_times_out_only_with_waiters() {
        let mut lock = WriteLock::default();
        lock.take_if_free(1);
        lock.keep(100, false);
        assert_eq!(lock.take_idle_holder(500, 50), None);
        lock.queue(120, 2, 0, None);
        assert_eq!(lock.take_idle_holder(500, 0), None, "there is no limit");
        assert_eq!(lock.take_idle_holder(149, 50), None);
        assert_eq!(lock.take_idle_holder(150, 50), Some(1));
        assert_eq!(
            lock.take_idle_holder(500, 50),
            None,
            "the time begins again"
        );
    }
}
