//! Batch requests: a list of statements that the node runs on its own, without waiting for the client in between.
//!
//! Outside a transaction, each statement is an ordinary job and an ordinary commit. The batch does not wait for
//! one commit before it runs the next statement, so its writes share log entries like those of different clients. The
//! one response is held until all of them are committed.
//!
//! - The error of a statement is its result. Only a lost leadership or session fails the whole request.
//!   [`Batch::fail`] decides whether the remaining statements run.
//! - Outside a transaction the write lock is released for queries, and for other writers after a time slice.
//! - A batch whose client has left stops at once.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use dq_vfs::Db;
use dq_wire::batch::{self, NO_LEADER, Options};

use super::{Executor, State};
use crate::error::{EXEC_FAILED, INTERRUPTED, LEADERSHIP_LOST, NOT_LEADER};
use crate::exec::{Batch, Cursor, Handle, Outcome, Source, Work};
use crate::freshness::{Need, Verdict, Wait};
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Replica, RunTime, ruled_out};
use crate::sql::until_nul;
use crate::transaction::{Transaction, refusal_rolls_back};

/// The time slice after which a batch lets waiting writers go first.
const SLICE_MS: u64 = 50;

/// One in this many jobs of a batch runs on a worker, so that the event loop ends its iteration and serves others.
const INLINE_JOBS: u32 = 64;

/// A job that has run several statements counts for this many.
const LONG_JOB: u32 = 8;

/// The node's record of a batch in flight.
#[derive(Debug)]
pub struct BatchState {
    pub(crate) options: Options,
    pub(crate) cursor: Arc<Cursor>,
    /// The size of the response so far, in bytes.
    pub(crate) response_size: usize,
    /// When the request arrived, in milliseconds. Cleared when its first job starts.
    arrived: Option<u64>,
    /// It is confirmed to see every write that was acknowledged before it arrived, by the time that it starts.
    is_confirmed: bool,
    /// What it has to wait for before it may read this node's data.
    pub(super) verdict: Verdict,
    /// When its first statement since it last released the write lock finished, in milliseconds.
    locked_at: Option<u64>,
    /// When the current statement started, in microseconds.
    statement_began: u64,
    /// The longest statement so far and its duration. It represents the request in the slow statement log.
    longest: Option<(u64, Source)>,
}

impl BatchState {
    /// Returns the longest of the finished statements, unless the current one has taken longer by `now`, in microseconds.
    pub(crate) fn longest_earlier(&self, now: u64) -> Option<&[u8]> {
        match &self.longest {
            Some((took, Source::Text(sql))) if self.statement_began + took >= now => {
                Some(until_nul(sql.rest(0)))
            }
            _ => None,
        }
    }
}

impl Conn {
    fn batch_state(&mut self) -> Option<&mut BatchState> {
        self.request.as_mut()?.batch.as_deref_mut()
    }

    /// Returns the batch in flight, if there is one.
    pub(crate) fn batch(&self) -> Option<&BatchState> {
        self.request.as_ref()?.batch.as_deref()
    }

    /// Returns the client on whose behalf the request in flight was sent. Only this process and other nodes are
    /// believed: anyone else could get more than one share of the workers.
    pub(crate) fn on_behalf_of(&self) -> Option<IpAddr> {
        let is_trusted = self.origin.may_be_node || self.origin.address.is_none();
        self.batch()?.options.client.filter(|_| is_trusted)
    }
}

impl Replica {
    /// Returns the client that a connection's request belongs to, if it is not the connection's peer.
    pub fn client_of(&self, id: ConnId) -> Option<IpAddr> {
        self.sessions.get(id)?.on_behalf_of()
    }

    /// Handles a batch request.
    pub(crate) fn batch(&mut self, conn: &mut Conn, body: &Bytes, request: &batch::Batch<'_>) {
        let options = request.options;
        let need = match options.max_age_ms {
            0 => Need::Latest,
            u32::MAX => Need::Any,
            ms => Need::Within(u64::from(ms) * 1000),
        };
        // Other sessions run on the leader, and are confirmed afterwards. To prepare a statement, any schema will do.
        let is_exempt = !conn.is_read_only() || options.prepare_only && need == Need::Any;
        let verdict = if is_exempt {
            Verdict::Now
        } else {
            self.admit_session(conn, need)
        };
        if verdict == Verdict::Elsewhere {
            return self.refuse_with(conn, self.referral());
        }
        let needs_index = verdict == Verdict::After(Wait::Confirmation);
        // A standby never stands for election, so it keeps the id of a leader that has gone.
        let is_led = self.is_serving() || self.raft.members.waiting.hears_leader();
        if needs_index && (self.raft.driver.leader_id() == 0 || !is_led) {
            return self.refuse(conn, NOT_LEADER.code, NO_LEADER);
        }
        conn.has_short_idle_timeout |= options.short_idle_timeout;
        let batch = Batch::new(body, request);
        let (cursor, work) = (batch.cursor.clone(), Work::Batch(batch));
        self.statement(conn, 0, None, work, body.len());
        if let Some(request) = &mut conn.request {
            request.batch = Some(Box::new(BatchState {
                options,
                cursor,
                response_size: 0,
                arrived: Some(self.now),
                is_confirmed: needs_index
                    || !is_exempt && self.now * 1000 < self.reads_confirmed_until(),
                verdict,
                locked_at: None,
                statement_began: self.sessions.stats.micros,
                longest: None,
            }));
        }
    }

    /// Prepares the session for the first job of a batch. Returns false if the request has ended instead.
    pub(crate) fn start_batch(&mut self, conn: &mut Conn) -> bool {
        let Some(batch) = conn.batch_state() else {
            return true;
        };
        let Some(arrived) = batch.arrived.take() else {
            return true;
        };
        if batch.is_confirmed {
            self.sessions.confirmed_at = self.sessions.confirmed_at.max(Some(arrived));
        }
        conn.was_isolated = batch.options.isolated;
        !conn.was_isolated || self.renew_session(conn, false)
    }

    /// Resets the session's SQLite connection. Replaces it if `must_replace` is set or SQLite says that it is not clean.
    /// Returns false if the client's connection had to be closed.
    pub(crate) fn renew_session(&mut self, conn: &mut Conn, must_replace: bool) -> bool {
        let renewed = self.try_renew_session(conn, must_replace);
        if let Err(error) = &renewed {
            log::warn!("node {}: cannot renew a session: {error}", self.settings.id);
            self.close_connection(conn);
        }
        renewed.is_ok()
    }

    fn try_renew_session(
        &mut self,
        conn: &mut Conn,
        must_replace: bool,
    ) -> Result<(), dq_vfs::Error> {
        let foreign_keys = !conn.batch().is_some_and(|it| it.options.foreign_keys_off);
        let Some(session) = &mut conn.session else {
            ruled_out::<()>("only a session is renewed");
            return Ok(());
        };
        let database = self.databases.by_name.get(&session.database);
        let (Some(database), Some(handle)) = (database, &mut session.handle) else {
            ruled_out::<()>("a session has its database and SQLite connection between jobs");
            return Ok(());
        };
        let head = self.leadership.head(&session.database);
        let newest = match head.filter(|_| !session.read_only) {
            Some(head) => &head.version,
            None => &database.committed,
        };
        if !must_replace && handle.db().is_clean() && session.encoding == newest.encoding() {
            // A change expires all prepared statements, so a batch does not restore the setting at its end.
            handle.db().set_foreign_keys(foreign_keys)?;
            return handle.db().reset_counters();
        }
        let mut db = Db::open(&self.databases.vfs, &session.database, newest.clone())?;
        if !foreign_keys {
            db.set_foreign_keys(false)?;
        }
        db.set_page_limit(session.transaction_limit);
        session.transaction.renewed(newest.number());
        session.encoding = newest.encoding();
        session.interrupt = db.interrupt_handle();
        session.handle = Some(Box::new(Handle::new(db)));
        session.texts.clear();
        self.databases.track(conn);
        Ok(())
    }

    /// Decides what follows a job of a batch. Returns the outcome if it is handled as in any other request.
    pub(crate) fn after_batch_job(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        outcome: Outcome,
    ) -> Option<Outcome> {
        let in_transaction = conn.transaction_is(Transaction::is_open);
        let now = self.sessions.stats.micros;
        let (has_left, request) = (conn.gone || conn.eof, conn.request.as_mut()?);
        let (Some(state), State::Ready(Work::Batch(batch), _)) =
            (&mut request.batch, &request.state)
        else {
            return Some(outcome);
        };
        state.response_size = batch.response_size();
        if let Some(sql) = state.cursor.take() {
            request.source = Some(Source::Text(sql));
            request.yields += LONG_JOB - 1;
        }
        if outcome.is_postponed() && !has_left {
            return Some(outcome);
        }
        let took = now - std::mem::replace(&mut state.statement_began, now).min(now);
        if state.longest.as_ref().is_none_or(|(most, _)| took > *most) {
            state.longest = request.source.take().map(|source| (took, source));
        }
        match outcome {
            // The client takes the results to mean that its next statement commits on its own.
            Outcome::Rows { .. } if state.options.checked && in_transaction => {
                self.close_connection(conn);
            }
            Outcome::Rows { .. } => {
                request.source = state.longest.take().map(|(_, source)| source);
                self.end_batch(conn);
                return Some(outcome);
            }
            _ if has_left => self.close_connection(conn),
            Outcome::Failed { code, .. }
                if code == NOT_LEADER.code || conn.session.as_ref()?.is_void =>
            {
                return Some(outcome);
            }
            Outcome::Failed { code, message, .. } => {
                self.fail_statement(conn, name, code, message);
            }
            _ => self.next_in_batch(conn, name),
        }
        None
    }

    /// Drops what an isolated batch has left on its connection, such as temporary tables.
    fn end_batch(&mut self, conn: &mut Conn) {
        let is_isolated = conn.batch().is_some_and(|batch| batch.options.isolated);
        let handle = conn.session.as_mut().and_then(|it| it.handle.as_mut());
        if is_isolated && handle.is_some_and(|handle| !handle.db().is_clean()) {
            // If this fails, the next batch tries again before it runs.
            let _ = self.try_renew_session(conn, false);
        }
    }

    /// Fails a statement that cannot get the write lock. In a batch the error is that statement's result.
    pub(crate) fn refuse_write(&mut self, conn: &mut Conn, code: u64, message: &str) {
        match (conn.batch(), &conn.session) {
            (Some(_), Some(session)) => {
                let name = session.database.clone();
                self.sessions.make_ready(conn, Executor::EventLoop);
                self.fail_statement(conn, &name, code, message.into());
            }
            _ if refusal_rolls_back(code) => self.finish_aborted(conn, code, message),
            _ => self.finish_failed(conn, code, message),
        }
    }

    fn fail_statement(&mut self, conn: &mut Conn, name: &Bytes, code: u64, message: Vec<u8>) {
        let message = self.record_failure(conn, name, code, message);
        if let Some(request) = &mut conn.request
            && let State::Ready(Work::Batch(batch), _) = &mut request.state
        {
            // The statement timeout only applies to one statement. Any other interrupt cancels the whole request.
            batch.fail(
                code,
                &message,
                code == INTERRUPTED && !request.time.exceeded,
            );
        }
        self.next_in_batch(conn, name);
    }

    /// Schedules the next job of a batch. An open transaction that has written keeps the write lock.
    fn next_in_batch(&mut self, conn: &mut Conn, name: &Bytes) {
        let has_written = conn.transaction_is(Transaction::is_writing);
        let is_withdrawn = conn.cancels_write();
        let handle = conn.session.as_ref().and_then(|it| it.handle.as_deref());
        let (Some(request), Some(handle)) = (&mut conn.request, handle) else {
            return ruled_out("a batch has the SQLite connection between its jobs");
        };
        let (Some(state), State::Ready(work, _)) = (&mut request.batch, &mut request.state) else {
            return ruled_out("a batch is ready between its jobs");
        };
        if let (true, Work::Batch(batch)) = (request.is_cancelled, &mut *work) {
            batch.cancel(
                INTERRUPTED,
                crate::node::sessions::activity::CANCELLED_BY_OPERATOR,
            );
        } else if let (true, Work::Batch(batch)) = (is_withdrawn, &mut *work) {
            batch.cancel(INTERRUPTED, "interrupted");
        }
        request.source = work.source();
        request.time = RunTime::default();
        request.yields += 1;
        let executor = if request.yields < INLINE_JOBS {
            Executor::EventLoop
        } else {
            request.yields = 0;
            Executor::Worker
        };
        let head = self.leadership.head(name);
        let others_wait = head.is_some_and(|head| head.lock.waiting() > 0);
        let locked_at = *state.locked_at.get_or_insert(self.now);
        let must_yield = others_wait && self.now >= locked_at + SLICE_MS;
        if !has_written && (must_yield || !work.next_writes(handle)) {
            state.locked_at = None;
            self.release_write_lock(conn, name, false);
        }
        let waits_for_capacity = self.leadership.holds_write_lock(conn.id, name)
            && self.leadership.is_backpressured(&self.settings)
            && !self.raft.driver.is_out_of_space();
        match &mut conn.request {
            Some(request) if waits_for_capacity => {
                request.state.advance(State::AwaitingLock);
                self.leadership.record_backpressure(name.clone());
            }
            _ => self.sessions.make_ready(conn, executor),
        }
    }

    /// Stops the batch of a client that has disconnected. Statements that it has already committed remain.
    pub(crate) fn abandon_batch(&mut self, conn: &mut Conn) {
        match (conn.state(), &conn.session) {
            (Some(State::AwaitingCommit { .. }), _) => {}
            (Some(State::Running), Some(session)) => session.interrupt.end(),
            _ => self.close_connection(conn),
        }
    }
}

/// Returns the code with which a whole request fails. Once a batch has committed a statement, the code must say that
/// the outcome is unknown.
pub(crate) fn failure_code(conn: &Conn, code: u64) -> u64 {
    let request = conn.request.as_ref();
    let has_committed = request.is_some_and(|it| it.batch.is_some() && it.published > 0);
    let leaves_open = [NOT_LEADER.code, LEADERSHIP_LOST.code].contains(&code);
    if has_committed && !leaves_open {
        EXEC_FAILED.code
    } else {
        code
    }
}
