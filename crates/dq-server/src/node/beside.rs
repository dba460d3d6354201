//! Statements that run beside the event loop: the versions that they hold, the limit on their time, and their interrupts.
//!
//! Time counts while a worker has the statement, or while it waits for one, but not while it waits for the write
//! lock or for its client to read rows. [`Settings::statement_timeout_ms`] applies to each statement of a text.
//!
//! [`Settings::statement_timeout_ms`]: crate::config::Settings::statement_timeout_ms

use dq_wire::header::request_type;

use super::Node;
use super::requests::State;
use super::session::Conn;

/// Time that a statement may run on after its client has closed its sending side, ms.
pub(super) const LEAVE_MS: u64 = 2000;

/// Time after which it is interrupted again if it still runs, ms.
const LEAVE_AGAIN_MS: u64 = 500;

/// The time that a statement has run.
#[derive(Debug, Default)]
pub struct RunTime {
    /// Time of jobs that have ended, ms.
    spent_ms: u64,
    /// The time at which the current job left the event loop.
    since: Option<u64>,
    /// The statement was interrupted because of the limit.
    pub exceeded: bool,
}

impl RunTime {
    /// Stops the time at the end of the current job.
    pub fn pause(&mut self, now: u64) {
        if let Some(since) = self.since.take() {
            self.spent_ms += now.saturating_sub(since);
        }
    }

    /// Returns the time at which the current job will have used up a limit, if there is one.
    pub fn ends_at(&self, limit_ms: u64) -> Option<u64> {
        let since = self.since.filter(|_| limit_ms > 0)?;
        Some(since.saturating_add(limit_ms.saturating_sub(self.spent_ms)))
    }
}

impl Node {
    /// Notes that the job of a connection runs on a worker, or waits for one; or that it was begun on the event loop,
    /// and other inputs come before its end.
    pub(super) fn runs_beside(&mut self, conn: &mut Conn) {
        let (Some(session), Some(request)) = (&conn.session, &mut conn.request) else {
            return;
        };
        if !self.databases.readers.has(conn.id)
            && let Some(database) = self.databases.by_name.get(&session.database)
        {
            let head = self.leadership.head(&session.database);
            let version = database.read_pin(head.as_deref(), session.seen).clone();
            let readers = &mut self.databases.readers;
            readers.hold(conn.id, &session.database, version);
        }
        request.time.since = Some(self.now);
        if let Some(at) = request.time.ends_at(self.settings.statement_timeout_ms) {
            self.sessions.look_again(conn, at);
        }
        // An INTERRUPT may have arrived with the request.
        self.seen_while_busy(conn);
    }

    /// Returns the error message for a statement that has exceeded the limit.
    pub(super) fn timeout_message(&self) -> Vec<u8> {
        let limit = self.settings.statement_timeout_ms;
        format!("interrupted: the statement has exceeded the statement timeout of {limit} ms")
            .into()
    }

    /// Interrupts the statements of sessions that are to be looked at now.
    pub(super) fn interrupt_leavers(&mut self) {
        while let Some(id) = self.sessions.next_leaver(self.now) {
            self.with(id, Node::interrupt_leaver);
        }
    }

    /// Interrupts the statement of five kinds of sessions: those whose client has closed its sending side and been
    /// silent for too long, those whose client has sent an INTERRUPT, those that have to release an old version, those
    /// that have exceeded the statement timeout, and those that an operator ends. Whether a silent client still listens is unknown: a closed socket
    /// and a half-closed one look the same until something is sent.
    fn interrupt_leaver(&mut self, conn: &mut Conn) {
        conn.leaves_at = None;
        let (has_left, next) = (conn.eof || conn.gone, conn.peek_kind());
        let Some(request) = &mut conn.request else {
            return;
        };
        if let State::AwaitingIndex { until, .. } = request.state {
            return if until <= self.now {
                self.read_is_refused(conn)
            } else {
                self.sessions.look_again(conn, until)
            };
        }
        let times_out = request.time.ends_at(self.settings.statement_timeout_ms);
        let exceeded = times_out.is_some_and(|at| at <= self.now);
        let session = conn.session.as_ref();
        let outdated = session.is_some_and(|session| session.outdated);
        let unwanted = request.only_reads && next == Some(request_type::INTERRUPT);
        let leaves = has_left || request.is_ended;
        let ends = leaves || unwanted || outdated || exceeded;
        if let (State::Running, Some(session), true) = (&request.state, session, ends) {
            request.time.exceeded |= exceeded;
            session.interrupt.interrupt();
        }
        if leaves && matches!(request.state, State::AwaitingLock(_)) && self.leave_queue(conn) {
            return;
        }
        // An interrupt does nothing to a statement that still waits for a worker.
        if ends {
            self.sessions.look_again(conn, self.now + LEAVE_AGAIN_MS);
        } else if let Some(at) = times_out {
            self.sessions.look_again(conn, at);
        }
    }
}
