//! Runs a request's statements: waits for the leader, dispatches jobs, and publishes their writes as versions.
//! [`State`] shows the sequence.
//!
//! A connection holds the write lock from the moment its request may write until the request ends, or for as long as
//! its transaction is open. Writes are pipelined: the lock is released before the response is sent, so the next writer
//! runs on top of versions that are still being replicated.

use std::time::Duration;

use bytes::Bytes;
use dq_vfs::{Version, WriteSet};
use dq_wire::rights::{NOT_AUTHORIZED, Right};

use super::{Executor, Request, State, Task};
use crate::error::{EXEC_FAILED, FULL, INTERRUPTED, NOT_LEADER, Refusal};
use crate::exec::{Finished, Handle, Job, Outcome, Rights, Work};
use crate::node::gate::{Attempt, Reason, Verdict};
use crate::node::leader::head::PublishError;
use crate::node::sessions::activity;
use crate::node::sessions::connection::{Conn, Session};
use crate::node::{Leadership, Output, Replica, RunTime, ruled_out};
use crate::transaction::Report;
use dq_wire::receipts::WriteHash;

/// How many jobs of one script may run on the event loop. The rest go through a worker, for fairness.
const INLINE_YIELDS: u32 = 256;

impl Leadership {
    /// Records that a connection's request published version `number`, which changed `pages` pages. `goes_on` means that it
    /// has more statements.
    pub(crate) fn record_published(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        pages: usize,
        number: u64,
        goes_on: bool,
    ) {
        if let Some(leader) = &mut self.leader {
            leader.pipeline.executed(name, pages);
            if let Some(hash) = conn.go.as_ref().and_then(|go| go.hash)
                && let Some(head) = leader.heads.get_mut(name)
            {
                if goes_on {
                    leader.scripts.insert(conn.id, hash);
                } else {
                    leader.scripts.remove(&conn.id);
                }
                head.add_hash(
                    leader.answered,
                    WriteHash {
                        connection: conn.id,
                        hash,
                        goes_on,
                    },
                );
            }
        }
        if let Some(write) = conn.write_id()
            && let Some(head) = self.head(name)
        {
            head.add_receipt(write);
        }
        conn.has_written = true;
        if let Some(session) = &mut conn.session {
            session.transaction.saw(number);
        }
        if let Some(request) = &mut conn.request
            && request.published == 0
        {
            request.published = number;
        }
    }
}

impl Replica {
    /// Starts a request, unless it has to wait for the leader to start serving. Returns whether its first job is ready.
    pub(crate) fn begin(&mut self, conn: &mut Conn) -> bool {
        let reads_here = conn.is_read_only();
        let (needs_leader, attempt) = match conn.state() {
            Some(State::AwaitingLeader(Task::Open(opening))) => {
                (!opening.read_only, Some(Attempt::Open(opening)))
            }
            Some(State::AwaitingLeader(Task::Sql(_))) => {
                (!reads_here, (!reads_here).then_some(Attempt::Run))
            }
            _ => (true, None),
        };
        let is_held_back = attempt.is_some_and(|it| self.ask_gate(conn, it) != Verdict::Go);
        if needs_leader || is_held_back {
            let Some(leader) = &mut self.leadership.leader else {
                self.finish_refused(conn, &NOT_LEADER);
                return false;
            };
            if !leader.serving || is_held_back {
                leader.awaiting_start.insert(conn.id);
                return false;
            }
        }
        let Some(request) = &mut conn.request else {
            return ruled_out("only a request begins");
        };
        match std::mem::replace(&mut request.state, State::Running) {
            State::AwaitingLeader(Task::Open(opening)) => self.open_database(conn, opening),
            State::AwaitingLeader(Task::Sql(work)) => {
                request.state = State::Ready(work, Executor::EventLoop);
                return !reads_here || self.begin_read_only_statement(conn);
            }
            State::AwaitingLeader(Task::Change(header, body)) => {
                self.change_again(conn, header, &body);
            }
            other => {
                request.state = other;
                return ruled_out("a request begins only once");
            }
        }
        false
    }

    /// Dispatches a request's next job to its executor.
    pub(crate) fn execute(&mut self, conn: &mut Conn) {
        if !self.start_batch(conn) {
            return;
        }
        let (Some(session), Some(request)) = (&conn.session, &conn.request) else {
            return ruled_out("a request that is ready has a session");
        };
        let (State::Ready(work, executor), Some(handle)) = (&request.state, &session.handle) else {
            return ruled_out("a request that is ready has its work and the SQLite connection");
        };
        let inline = *executor == Executor::EventLoop && !work.is_large();
        // Take the lock speculatively, which saves a writing statement a second job.
        if inline && !session.read_only && work.next_writes(handle) {
            self.take_free_write_lock(conn);
        }
        self.send_job(conn, inline);
        // An inline job finishes before any other input arrives, so it needs no tracking.
        if !inline {
            self.job_left_loop(conn);
        }
    }

    /// Emits the request's work as a job, along with the SQLite connection and the versions it needs.
    fn send_job(&mut self, conn: &mut Conn, inline: bool) {
        let may_write = conn.may_write();
        // SQLite decides when the job commits, so the VFS gets the verdict in advance.
        let refuse = match self.ask_gate(conn, Attempt::Commit { shrinks: false }) {
            Verdict::Refuse(reason) => Some(self.explain(reason).0 as i32),
            _ => None,
        };
        let (Some(session), Some(request)) = (&mut conn.session, &mut conn.request) else {
            return ruled_out("a job has a session and a request");
        };
        let Some((read_pin, head)) = self.versions_for_job(session) else {
            return ruled_out("a session's database exists");
        };
        let Some(work) = request.state.take_work() else {
            return ruled_out("a request that is ready has its work");
        };
        let Some(mut handle) = session.handle.take() else {
            return ruled_out("a session runs one job at a time");
        };
        if !conn.access.allows(Right::Admin) {
            handle.db().forbid_replacement();
        } else if session.is_checker {
            handle.db().allow_writable_schema();
        }
        let locked = self.leadership.head(&session.database);
        let locked = locked.filter(|head| head.lock.is_held_by(conn.id));
        let has_write_lock = locked.is_some();
        request.only_reads = !has_write_lock && work.next_only_reads(&handle);
        if let Some(locked) = locked {
            locked.lock.charge_waiters(self.now);
            let limit = self.transaction_limit();
            if std::mem::replace(&mut session.transaction_limit, limit) != limit {
                handle.db().set_page_limit(limit);
            }
            handle
                .db()
                .forbid_shrinking(self.raft.driver.peer_on_c_dqlite().is_some());
        }
        let rights = Rights {
            head,
            read_pin,
            has_write_lock,
            // If another client's transaction got in between two writes, the script could be left half done.
            may_release_lock: has_write_lock && request.published == 0,
            read_only: session.read_only || !may_write,
            may_refresh: self.settings.refresh_transactions,
            refuse,
            inline,
            typed_null: session.typed_null,
            follows_c_dqlite: self.settings.follows_c_dqlite,
            values_max: usize::MAX,
            time_slice: Duration::ZERO,
            cpu_clock: None,
        };
        let job = Job {
            session: session.serial,
            handle,
            work,
            rights,
            report: session.transaction.begin_job(),
        };
        self.out.push_back(Output::Execute(conn.id, Box::new(job)));
    }

    /// Returns the versions that a job may pin: one for reads that need not see the head, and the head.
    fn versions_for_job(&self, session: &Session) -> Option<(Version, Version)> {
        let name = &session.database;
        let database = self.databases.by_name.get(name)?;
        // A read-only session's transaction can outlive the leadership, so it must not see uncommitted versions.
        let leader = self.leadership.leader.as_ref();
        let leader = leader.filter(|_| !session.read_only);
        let head = leader.and_then(|leader| leader.heads.get(name));
        let mut read_pin = database.read_pin(head, &session.transaction);
        let committed = self.raft.driver.commit_index();
        let shown =
            leader.and_then(|l| l.visible_on_followers(name, self.databases.applied, committed));
        if let Some(shown) = shown
            && shown.number() > read_pin.number()
        {
            read_pin = shown;
        }
        let head = head.map_or(read_pin, |head| &head.version);
        Some((read_pin.clone(), head.clone()))
    }

    /// Handles the outcome of a job.
    pub(crate) fn finished(&mut self, conn: &mut Conn, mut finished: Finished) {
        for write_set in &mut finished.write_sets {
            self.record_own_sqlite(write_set);
        }
        let Some(finished) = self.take_large(conn, finished) else {
            return;
        };
        let Finished {
            session: serial,
            mut handle,
            work,
            mut outcome,
            write_sets,
            report,
            refresh,
            permit: _,
        } = finished;
        if let Some(refresh) = refresh {
            self.sessions.stats.counters.refresh(refresh);
        }
        // Ignore a job from an earlier session. Leadership ended while it ran, and the client already has its response.
        let Some(session) = conn
            .session
            .as_mut()
            .filter(|session| session.serial == serial)
        else {
            return;
        };
        let name = session.database.clone();
        let pages = write_sets.iter().map(|it| it.pages.len()).sum();
        if !write_sets.is_empty()
            && let Verdict::Refuse(reason) = self.ask_gate(conn, Attempt::Publish { pages })
        {
            // SQLite believes it has committed.
            self.close_session(conn);
            let (code, message) = self.explain(reason);
            return self.finish_failed(conn, code, &message);
        }
        let goes_on = matches!(outcome, Outcome::Yield);
        if let Err(why) = self.publish(conn, &name, &mut handle, &write_sets, goes_on) {
            log::error!("node {}: a commit was refused: {why}", self.settings.id);
            // The head has not changed, but SQLite believes it has committed.
            self.close_session(conn);
            return self.finish_refused(conn, &EXEC_FAILED);
        }
        if let Outcome::Failed { code, message, .. } = &mut outcome
            && *code == FULL.code
        {
            if handle.db().take_over_page_limit() {
                *message = self.too_large_message();
            } else if self.raft.driver.is_out_of_space() {
                *message = self.raft.no_space_message().into();
            }
        }
        if let Outcome::Failed { code, message, .. } = &mut outcome
            && handle.db().wanted_to_shrink()
        {
            let (refusal, why) = self.explain(Reason::Shrinks);
            (*code, *message) = (refusal, why.into_owned().into_bytes());
        }
        let has_ended = !write_sets.is_empty() || matches!(outcome, Outcome::Failed { .. });
        if has_ended && handle.db().has_met_duplicates_trigger() {
            self.watch_duplicates(&name);
        }
        if let Outcome::Failed {
            code: NOT_AUTHORIZED,
            message,
            ..
        } = &mut outcome
            && handle.db().wanted_replacement()
        {
            *message = self.deny(conn, Right::Admin).into();
        }
        if self
            .reclaim_job(conn, handle, work, &outcome, report)
            .is_none()
        {
            return ruled_out("a request lasts as long as its job, unless the session is closed");
        }
        let session = conn.session.as_mut();
        let outdated = session.is_some_and(|session| std::mem::take(&mut session.outdated));
        if outdated && write_sets.is_empty() {
            self.release_write_lock(conn, &name, false);
            return self.end_outdated(conn);
        }
        if let Some(outcome) = self.after_batch_job(conn, &name, outcome) {
            self.after_job(conn, &name, outcome);
        }
    }

    /// Returns the SQLite connection and the work to the session after a job.
    fn reclaim_job(
        &mut self,
        conn: &mut Conn,
        mut handle: Box<Handle>,
        work: Work,
        outcome: &Outcome,
        report: Report,
    ) -> Option<()> {
        let (session, request) = (conn.session.as_mut()?, conn.request.as_mut()?);
        request.time.pause(self.now);
        let was_interrupted = matches!(
            outcome,
            Outcome::Failed {
                code: INTERRUPTED,
                ..
            }
        );
        session.is_void |= was_interrupted && !handle.db().clear_interrupt();
        let head = self
            .leadership
            .head(&session.database)
            .map(|it| it.version.number());
        session.transaction.end_job(report, handle.stage(), head);
        if session.is_void {
            // It cannot run another statement, so it cannot commit, and must not keep the write lock.
            session.transaction.rolled_back();
        }
        // SQL that has not been prepared yet may still write.
        let has_more_rows = matches!(outcome, Outcome::Rows { done: false, .. });
        request.may_be_cut = has_more_rows && work.next_only_reads(&handle);
        session.handle = Some(handle);
        if let (Outcome::Prepared { id, .. }, Work::Prepare { sql, .. }) = (outcome, &work) {
            session
                .texts
                .insert(*id, activity::beginning(sql.rest(0)).into());
        }
        request.state = State::Ready(work, Executor::Worker);
        // From here on, any version that the session pins belongs to its transaction.
        self.databases.track(conn);
        Some(())
    }

    /// Decides what comes after a job: the request's next job, a wait for the write lock, or a response.
    fn after_job(&mut self, conn: &mut Conn, name: &Bytes, outcome: Outcome) {
        let waits = self.leadership.is_backpressured(&self.settings)
            && !self.raft.driver.is_out_of_space()
            && self.leadership.holds_write_lock(conn.id, name);
        let Some(request) = &mut conn.request else {
            return ruled_out("a job that has been reclaimed has a request");
        };
        match outcome {
            Outcome::Yield if waits => {
                // Backpressure: it keeps the write lock and resumes when there is capacity.
                request.state.advance(State::AwaitingLock);
                self.leadership.record_backpressure(name.clone());
            }
            Outcome::Yield => {
                // A very long script shares time with other clients.
                request.yields = request.yields.saturating_add(1);
                request.time = RunTime::default();
                let executor = if request.yields < INLINE_YIELDS {
                    Executor::EventLoop
                } else {
                    Executor::Worker
                };
                self.sessions.make_ready(conn, executor);
            }
            Outcome::NeedWriteLock => self.want_write_lock(conn),
            Outcome::ReleaseWriteLock => {
                self.release_write_lock(conn, name, false);
                self.sessions.make_ready(conn, Executor::EventLoop);
            }
            Outcome::Elsewhere => self.sessions.make_ready(conn, Executor::Worker),
            _ => self.hold_response(conn, name, outcome),
        }
    }

    /// Fails a request that did not run, or whose outcome is unknown.
    pub(crate) fn finish_refused(&mut self, conn: &mut Conn, why: &Refusal) {
        self.finish_failed(conn, why.code, why.message);
    }

    pub(crate) fn finish_failed(&mut self, conn: &mut Conn, code: u64, message: &str) {
        self.cancel_request(conn);
        if !conn.gone {
            let message = [message, super::response::rollback_advice(conn, code)].concat();
            let instead = self.go_request_failed(conn, code);
            let (code, message) = instead.unwrap_or((code, &message));
            self.refuse(conn, super::batch::failure_code(conn, code), message);
        }
        self.sessions.finish_request(&self.settings, conn);
    }

    /// Fails the current request and aborts its transaction.
    pub(crate) fn finish_aborted(&mut self, conn: &mut Conn, code: u64, message: &str) {
        self.cancel_request(conn);
        self.abort_transaction(conn, None);
        self.finish_failed(conn, code, message);
    }

    /// Rolls back a session's transaction, if it has one. Its statements then fail until the client ends it, the first
    /// of them with `cause`.
    pub(crate) fn abort_transaction(&mut self, conn: &mut Conn, cause: Option<&Refusal>) {
        if let Some(session) = &mut conn.session
            && let Some(handle) = &mut session.handle
        {
            session.transaction.rolled_back();
            let cause = cause.map(|cause| dq_vfs::Error {
                code: cause.code as i32,
                message: cause.message.into(),
            });
            handle.db().revoke_transaction(cause);
        }
        self.databases.track(conn);
    }

    /// Cancels the current request's statement, unless a job owns it.
    pub(crate) fn cancel_request(&mut self, conn: &mut Conn) {
        let session = conn.session.as_mut();
        let handle = session.and_then(|session| session.handle.as_mut());
        if let (Some(request), Some(handle)) = (&mut conn.request, handle)
            && let Some(work) = request.state.take_work()
        {
            work.cancel(handle);
            self.databases.track(conn);
        }
    }

    /// Publishes a job's write sets as new versions.
    fn publish(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        handle: &mut Handle,
        write_sets: &[WriteSet],
        goes_on: bool,
    ) -> Result<(), PublishError> {
        // All write sets of a job name the same base, but each applies on top of the previous one.
        let Some(first) = write_sets.first() else {
            return Ok(());
        };
        let base = self.leadership.head(name).map(|head| head.version.number());
        if base != Some(first.base)
            || write_sets
                .iter()
                .any(|write_set| write_set.base != first.base)
        {
            return Err(PublishError::StaleBase {
                base: first.base,
                head: base,
            });
        }
        let sizes = write_sets.iter().map(|write_set| write_set.pages.len());
        let size = sizes.sum::<usize>() * dq_vfs::PAGE_SIZE;
        if let Some(head) = self.leadership.head(name) {
            head.largest = head.largest.max(size);
        }
        for write_set in write_sets {
            let number = self.databases.next_version();
            let head = self.leadership.head(name);
            let head = head.expect("the write sets are based on it");
            if !head.lock.is_held_by(conn.id) {
                return Err(PublishError::NotLocked);
            }
            let version = head.publish(write_set, number)?;
            handle.db().published(&version);
            self.leadership
                .record_published(conn, name, write_set.pages.len(), number, goes_on);
        }
        Ok(())
    }

    /// Validates any form of EXEC, QUERY or PREPARE, and puts it in flight.
    pub(crate) fn statement(
        &mut self,
        conn: &mut Conn,
        db: u64,
        stmt: Option<u32>,
        work: Work,
        size: usize,
    ) {
        let read_only = conn.is_read_only();
        if conn.session.as_ref().is_some_and(|session| session.is_void) {
            self.close_session(conn);
        }
        if conn.go.is_some() && !self.admit_go_request(conn, &work) {
            return;
        }
        if self.leadership.leader.is_none() && !read_only || self.leadership.is_stopping() {
            return self.refuse_with(conn, &NOT_LEADER);
        }
        let session = match &conn.session {
            Some(session) if db == 0 && session.pages.is_none() => session,
            _ => return self.refuse(conn, 12, "no database opened"),
        };
        if let (Some(stmt), Some(handle)) = (stmt, &session.handle)
            && !handle.has_statement(stmt)
        {
            return self.refuse(conn, 12, "no statement with the given id");
        }
        let source = work.source();
        let mut request = Request::new(State::AwaitingLeader(Task::Sql(work)), size);
        request.source = source;
        if !read_only {
            request.ticket = self.raft.driver.read_request(self.now);
        }
        conn.request = Some(request);
    }
}
