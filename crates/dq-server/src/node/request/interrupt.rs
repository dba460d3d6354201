//! Statement timeouts and interrupts, for statements that run off the event loop.
//!
//! The clock runs while a statement is on a worker or queued for one. It stops while the statement waits for the write
//! lock, or for its client to read rows. [`Settings::statement_timeout_ms`] applies to each statement of a script
//! separately.
//!
//! [`Settings::statement_timeout_ms`]: crate::config::Settings::statement_timeout_ms
//!
//! SQLite checks for interrupts only between steps. Bounding `LIKE`, JSON or FTS5 from outside would need its private structures
//! or copies of its functions, and every ordinary query would pay in speed and in the risk of different results. Instead, a
//! runaway call occupies one worker.

use dq_wire::header::request_type;

use super::State;
use crate::node::Replica;
use crate::node::sessions::connection::Conn;

/// How long a statement may keep running after its client has shut down its sending side.
pub(crate) const DISCONNECT_GRACE_MS: u64 = 2000;

/// How long to wait before interrupting a statement again if it is still running.
const INTERRUPT_RETRY_MS: u64 = 500;

/// How long a statement has been running.
#[derive(Debug, Default)]
pub struct RunTime {
    /// The total time of its completed jobs.
    spent_ms: u64,
    /// When the current job left the event loop.
    since: Option<u64>,
    /// The statement was interrupted by the timeout.
    pub exceeded: bool,
}

impl RunTime {
    /// Stops the clock at the end of the current job.
    pub fn pause(&mut self, now: u64) {
        if let Some(since) = self.since.take() {
            self.spent_ms += now.saturating_sub(since);
        }
    }

    /// Returns when the current job will reach `limit_ms`. A limit of 0 means none.
    pub fn ends_at(&self, limit_ms: u64) -> Option<u64> {
        let since = self.since.filter(|_| limit_ms > 0)?;
        Some(since.saturating_add(limit_ms.saturating_sub(self.spent_ms)))
    }
}

impl Replica {
    /// Records that a connection's job is running off the event loop, so other inputs may arrive before it finishes. It
    /// is either on a worker, queued for one, or was left behind when the event loop changed threads.
    pub(crate) fn job_left_loop(&mut self, conn: &mut Conn) {
        let (Some(session), Some(request)) = (&conn.session, &mut conn.request) else {
            return;
        };
        if !self.databases.pins.has(conn.id)
            && let Some(database) = self.databases.by_name.get(&session.database)
        {
            let head = self.leadership.head(&session.database);
            let version = database
                .read_pin(head.as_deref(), &session.transaction)
                .clone();
            let pins = &mut self.databases.pins;
            pins.pin(conn.id, &session.database, version);
        }
        request.time.since = Some(self.now);
        if let Some(at) = request.time.ends_at(self.settings.statement_timeout_ms) {
            self.sessions.schedule_check(conn, at);
        }
        // An INTERRUPT may have arrived with the request.
        self.handle_input_while_busy(conn);
    }

    /// Returns the error message for a statement that timed out.
    pub(crate) fn timeout_message(&self) -> Vec<u8> {
        let limit = self.settings.statement_timeout_ms;
        format!("interrupted: the statement has exceeded the statement timeout of {limit} ms")
            .into()
    }

    /// Runs the interrupt checks that are due.
    pub(crate) fn run_interrupt_checks(&mut self) {
        while let Some(id) = self.sessions.pop_due_check(self.now) {
            self.with(id, Replica::check_interrupt);
        }
    }

    /// Interrupts a session's statement if any of the following is true:
    ///
    /// - its client shut down its sending side and the grace period is over (we cannot tell whether it is still
    ///   listening, because a closed and a half-closed socket look the same until something is sent);
    /// - its client sent an INTERRUPT, which for a write has to be marked;
    /// - it has to release an old version;
    /// - it has exceeded the statement timeout;
    /// - an operator cancelled it.
    fn check_interrupt(&mut self, conn: &mut Conn) {
        conn.leaves_at = None;
        if conn.dumped.is_some() {
            return self.check_dump(conn);
        }
        let is_abandoned = conn.eof || conn.gone || conn.cancels_write();
        let next = conn.peek_kind();
        let Some(request) = &mut conn.request else {
            return;
        };
        if let State::Pages(wait) = request.state {
            return self.check_page_request(conn, wait);
        }
        if let State::AwaitingIndex { until, .. } = request.state {
            return if until <= self.now {
                self.read_is_refused(conn)
            } else {
                self.sessions.schedule_check(conn, until)
            };
        }
        let times_out = request.time.ends_at(self.settings.statement_timeout_ms);
        let session = conn.session.as_ref();
        let times_out = times_out.filter(|_| session.is_none_or(|it| !it.is_checker));
        let exceeded = times_out.is_some_and(|at| at <= self.now);
        let outdated = session.is_some_and(|session| session.outdated);
        let unwanted = request.only_reads && next == Some(request_type::INTERRUPT);
        let leaves = is_abandoned || request.is_cancelled;
        let ends = leaves || unwanted || outdated || exceeded;
        if let (State::Running, Some(session), true) = (&request.state, session, ends) {
            request.time.exceeded |= exceeded;
            session.interrupt.interrupt();
        }
        if leaves && matches!(request.state, State::AwaitingLock(_)) && self.leave_queue(conn) {
            return;
        }
        // Check again later, because an interrupt has no effect on a statement that is still queued for a worker.
        if ends {
            self.sessions
                .schedule_check(conn, self.now + INTERRUPT_RETRY_MS);
        } else if let Some(at) = times_out {
            self.sessions.schedule_check(conn, at);
        }
    }
}
