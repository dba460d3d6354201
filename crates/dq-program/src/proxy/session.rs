//! A client's open database, which outlives the sessions that stand for it on one leader after another.
//!
//! | State | On the next leader |
//! |---|---|
//! | The database, the VFS name and the rights | Sent again. |
//! | Prepared statements | Prepared again when they are used. |
//! | PRAGMAs, temporary objects and counters | Restored or refused by [`Settings`]. |
//! | A transaction that has only run a deferred BEGIN | Begun again. When a leader fails, most writers are waiting for the lock. |
//! | A transaction that has the lock or a snapshot | Lost. [`transaction`] has the rules. |
//! | A request in flight | Answered from its receipt if it has committed. Otherwise it runs again, unless it has sent rows or its client has gone. |

use std::ops::Range;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::Attempts;
use dq_client::internals::relay::{Commits, Relay};
use dq_client::{Error, Outcome};
use dq_wire::codes::wire::{AUTH, CANTOPEN, ERROR};
use dq_wire::driver::Driver;
use dq_wire::header::{CLIENT_EXACT_REFUSALS, response_type};
use dq_wire::sql::{Effect, Transaction, pragma};
use dq_wire::{Header, ParamsBuf, Request, Response};

use super::exchange::{Broken, Call, decode};
use super::failure::Failure;
use super::script::Script;
use super::statements::Statements;
use super::transaction::{self, Admission, State};
use crate::settings::{CHECK_AFTER, Settings, TOTAL_CHANGES};
use crate::sql::run_ignoring_rows;
use crate::sql::splitter::statements;

/// No VFS name that means anything to a node is this long.
const VFS_BYTES_MAX: usize = 64;

/// Requests of the proxy's own that are over within this time are no wait: no driver gives up on a call that soon.
const UNNOTICED: Duration = Duration::from_millis(100);

/// Succeeds only outside a transaction, and changes nothing. A node would take a lone BEGIN as the end of a transaction that
/// it has aborted, so the SELECT fails first in that case.
const PROBE: &[u8] = b"SELECT 1 WHERE 0; BEGIN; ROLLBACK";

pub(super) struct Session {
    database: Vec<u8>,
    flags: u64,
    vfs: Vec<u8>,
    driver: Driver,
    /// The session on the leader, unless it has ended.
    relay: Option<Relay>,
    /// When that last responded.
    responded_at: Instant,
    statements: Statements,
    settings: Settings,
    transaction: State,
    /// How many requests the relay had sent after the client's last one. Any more were the proxy's own.
    forwarded: u64,
    /// When the proxy was busy following up on the client's last request, and could not read the next one.
    follow_up: Range<Instant>,
    /// The connection has to end, once go-dqlite has left its transaction.
    is_spent: bool,
}

impl Session {
    /// Opens a database on the leader.
    pub(super) fn open(
        call: &Call<'_, '_>,
        name: &[u8],
        flags: u64,
        vfs: &[u8],
    ) -> Result<Session, Failure> {
        let vfs = &vfs[..vfs.len().min(VFS_BYTES_MAX)];
        let mut relay = call.connect(|mut relay| relay.open(name, flags, vfs).map(|()| relay))?;
        Ok(Session {
            database: name.to_owned(),
            flags,
            vfs: vfs.to_owned(),
            driver: Driver::of(vfs),
            forwarded: relay.requests_sent(),
            follow_up: Instant::now()..Instant::now(),
            relay: Some(relay),
            responded_at: Instant::now(),
            statements: Statements::new(),
            settings: Settings::default(),
            transaction: State::new(Driver::of(vfs)),
            is_spent: false,
        })
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_open()
    }

    /// Returns what the client is told about a failure of the proxy's own.
    pub(super) fn settle(&mut self, failure: Failure) -> Failure {
        let failure = self.transaction.settle(failure);
        self.roll_back_if_lost();
        failure
    }

    /// Handles PREPARE.
    pub(super) fn prepare(
        &mut self,
        call: &mut Call<'_, '_>,
        schema: u8,
        sql: &[u8],
    ) -> Result<(), Failure> {
        self.statements.reserve(sql.len())?;
        let request = Request::Prepare { schema, db: 0, sql };
        let prepared = self.retry(|session| {
            if !session.is_connected() {
                let text = String::from_utf8_lossy(sql);
                let script = Script::new(&text, &session.transaction.current());
                match session.transaction.admit_prepare(&script)? {
                    Admission::AnswerHere => return Ok(prepared_here(schema, sql)),
                    admission => session.reconnect(call, admission)?,
                }
            }
            call.ask(session.relay.as_mut().expect("it is connected"), &request)
        });
        self.note_forwarded();
        let first = prepared.map_err(given_up).map(|message| {
            let mut response = decode(&message);
            let Some(Response::Stmt { id, tail, .. }) = &mut response else {
                call.client.output.extend(&message);
                return &[][..];
            };
            let first = tail.and_then(|at| sql.get(..at as usize)).unwrap_or(sql);
            *id = (self.statements).insert(first, self.relay.is_some().then_some(*id));
            call.client.respond(&response.expect("it is a STMT"));
            first
        });
        self.statements.release_unused();
        // SQLite applies most PRAGMAs while it prepares them.
        let sql = String::from_utf8_lossy(first?);
        let began = Instant::now();
        if let (Some(_), Some(relay)) = (pragma(&sql), &mut self.relay) {
            self.settings.observe_possible(relay.session(), &sql);
        }
        self.follow_up = began..Instant::now();
        Ok(())
    }

    /// Handles FINALIZE, which needs no leader.
    pub(super) fn finalize(&mut self, call: &mut Call<'_, '_>, id: u32) -> Result<(), Failure> {
        if let Some(stmt) = self.statements.remove(id)? {
            self.ask_if_connected(call, &Request::Finalize { db: 0, stmt })?;
            self.note_forwarded();
        }
        call.client.respond(&Response::Empty);
        Ok(())
    }

    /// Handles EXEC or QUERY of the statement with this id.
    pub(super) fn run_prepared(
        &mut self,
        call: &mut Call<'_, '_>,
        request: &Request<'_>,
        id: u32,
    ) -> Result<(), Failure> {
        let sql = Rc::clone(&self.statements.get(id)?.sql);
        self.run(call, request, &sql)
    }

    /// Handles a request that runs this SQL.
    pub(super) fn run(
        &mut self,
        call: &mut Call<'_, '_>,
        request: &Request<'_>,
        sql: &[u8],
    ) -> Result<(), Failure> {
        if self.is_spent && !self.is_in_transaction() {
            let why = "total_changes() needs a new connection";
            return Err(Failure::start_over(why));
        }
        let text = String::from_utf8_lossy(sql);
        let script = Script::new(&text, &self.transaction.current());
        if script.commits != Commits::Never && self.responded_at.elapsed() >= CHECK_AFTER {
            // The response also brings a recent log position, from which on the next leader knows all receipts.
            let id = CLIENT_EXACT_REFUSALS;
            self.ask_if_connected(call, &Request::Client { id })?;
        }
        let last = match self.retry(|session| session.attempt(call, request, &text, &script)) {
            Ok(last) => last,
            Err(Broken::Leader(error)) if error.outcome() != Outcome::NotDone => {
                return Err(self.lose_response(&text, &script, &error));
            }
            Err(broken) if self.relay.is_some() => return Err(given_up(broken)),
            Err(broken) => return Err(self.transaction.gave_up(&script, given_up(broken))),
        };
        self.note_forwarded();
        let failure = failure_code(&call.client.output[last..]);
        // Without a session, the response was the proxy's own.
        let row_id = result_row_id(&call.client.output[last..]).filter(|_| self.relay.is_some());
        // What follows may ask the leader, and the client need not wait for that.
        call.client.flush()?;
        let began = Instant::now();
        let followed_up = self.follow_up(call, &text, &script, failure);
        if let Some(id) = row_id {
            self.settings.observe_row_id(id);
        } else if let (false, Some(relay)) = (self.is_in_transaction(), &mut self.relay) {
            self.settings.ask_for_first_row_id(relay.session());
        }
        self.follow_up = began..Instant::now();
        followed_up
    }

    /// Finds out what a script has done to the session. `failure` is its code if it has failed.
    fn follow_up(
        &mut self,
        call: &mut Call<'_, '_>,
        text: &str,
        script: &Script,
        failure: Option<u64>,
    ) -> Result<(), Failure> {
        self.observe(text, script, failure);
        let may_defer = self.transaction.may_defer_keys(script);
        // Without an answer, the transaction counts as lost.
        if self.transaction.answered(script, failure)
            && let Some(probe) = self.ask_if_connected(call, &exec(PROBE, &ParamsBuf::default()))?
        {
            self.transaction.probed(failure_code(&probe), failure);
            self.roll_back_if_lost();
        }
        if let (true, false, Some(relay)) = (may_defer, self.is_in_transaction(), &mut self.relay) {
            // Only SQLite knows whether a statement has had a transaction of its own, which turns it off.
            let is_on = relay.session().query_one("PRAGMA defer_foreign_keys", ());
            self.transaction.probed_keys(script, is_on.ok());
        }
        Ok(())
    }

    fn note_forwarded(&mut self) {
        self.forwarded = self.relay.as_mut().map_or(0, Relay::requests_sent);
    }

    /// Repeats an attempt for as long as it loses its leader without any effect.
    fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Session) -> Result<T, Broken>,
    ) -> Result<T, Broken> {
        let mut attempts = Attempts::on_failover(false);
        loop {
            let error = match attempt(self) {
                Err(Broken::Leader(error)) => error,
                Err(Broken::Response(failure)) => {
                    self.disconnect();
                    return Err(failure.into());
                }
                done => return done.inspect(|_| self.responded_at = Instant::now()),
            };
            if error.outcome() != Outcome::NotDone {
                return Err(error.into());
            }
            match self.disconnect() {
                Some(relay) if relay.is_within_message() => return Err(Failure::Close.into()),
                Some(relay) if relay.has_rows() => {
                    let why = format!("the rest of the rows was lost: {}", error.message());
                    return Err(Failure::start_over(&why).into());
                }
                _ => {}
            }
            thread::sleep(attempts.failed(error.into())?);
        }
    }

    /// Runs a request on the current leader. Returns the offset of its last message in the client's output.
    fn attempt(
        &mut self,
        call: &mut Call<'_, '_>,
        request: &Request<'_>,
        sql: &str,
        script: &Script,
    ) -> Result<usize, Broken> {
        let mut is_late = !self.is_connected();
        if is_late {
            match self.transaction.admit(script)? {
                Admission::AnswerHere => return Ok(call.succeed(request)),
                admission => self.reconnect(call, admission)?,
            }
        }
        // Within a message, a loss could only be reported by closing the connection.
        let holds_messages = self.driver == Driver::Go && self.is_in_transaction();
        let relay = self.relay.as_mut().expect("it is connected");
        relay.hold_messages(holds_messages);
        if let Some(function) = self.settings.check_functions(relay.session(), sql) {
            let why = format!(
                "the value of {function}() was lost with an earlier connection to the leader"
            );
            // No statement sets the total again, so the pool has to replace the connection. But Go's would silently run the
            // next statement on one without the settings, so that connection stays, and counts as a new one would.
            if function == TOTAL_CHANGES {
                if self.driver != Driver::Go || self.settings.is_empty() {
                    self.is_spent = true;
                    return Err(Failure::RefuseAndClose(ERROR, why).into());
                }
                self.settings.restart_total();
            }
            return Err(Failure::Refuse(ERROR, why).into());
        }
        let mut request = request.clone();
        if let Request::Exec { stmt, .. } | Request::Query { stmt, .. } = &mut request {
            let statement = self.statements.get(*stmt)?;
            *stmt = match statement.prepared {
                Some(id) => id,
                None => {
                    let (schema, db, sql) = (0, 0, &*statement.sql);
                    let message = call.ask(relay, &Request::Prepare { schema, db, sql })?;
                    let Some(Response::Stmt { id, .. }) = decode(&message) else {
                        let start = call.client.output.len();
                        call.client.output.extend(message);
                        return Ok(start);
                    };
                    *statement.prepared.insert(id)
                }
            };
        }
        // As on a node, a half-close cancels no write that goes out at once, or that has more requests behind it.
        let has_waited = relay.requests_sent() != self.forwarded
            && waiting_time(call.began, &self.follow_up) >= UNNOTICED;
        is_late |= has_waited && script.commits != Commits::Never && !call.client.has_input();
        // A driver closes its connection when a call times out, and its program may have written something newer since.
        if is_late && call.client.has_stopped_sending() {
            return Err(Failure::Close.into());
        }
        call.exchange(relay, &request, script.commits)
    }

    /// Opens a session on the leader with the same state as the one that has ended.
    fn reconnect(&mut self, call: &mut Call<'_, '_>, admission: Admission) -> Result<(), Broken> {
        self.settings.roll_back_objects();
        if let Some(lost) = self.settings.unrestorable() {
            // After code 10250, go-dqlite would run the statement on a connection without them.
            let why = format!(
                "the statement was not run: the connection to the leader was lost, and its {lost} cannot be restored"
            );
            return Err(Failure::RefuseAndClose(CANTOPEN, why).into());
        }
        let mut relay = call.connect(|mut relay| {
            relay.open(&self.database, self.flags, &self.vfs)?;
            self.settings.restore(relay.session())?;
            if self.transaction.defers_keys() {
                run_ignoring_rows(relay.session(), "PRAGMA defer_foreign_keys = ON")?;
            }
            Ok(relay)
        })?;
        if admission == Admission::BeginAgain {
            let message = call.ask(&mut relay, &exec(b"BEGIN", &ParamsBuf::default()))?;
            if failure_code(&message).is_some() {
                return Err(Failure::start_over(transaction::LOST).into());
            }
        }
        self.relay = Some(relay);
        Ok(())
    }

    /// Returns whether the session on the leader seems to be alive and can stay, and drops it otherwise.
    fn is_connected(&mut self) -> bool {
        let may_move = !self.transaction.is_open() && self.settings.unrestorable().is_none();
        let is_alive = (self.relay.as_mut().map(Relay::session))
            .is_some_and(|it| !(it.is_stale() || may_move && it.has_old_credentials()));
        if !is_alive {
            self.disconnect();
        }
        is_alive
    }

    fn disconnect(&mut self) -> Option<Relay> {
        self.transaction.disconnected();
        self.statements.unprepare();
        self.relay.take()
    }

    /// Ends the session on the leader if the client has been told that its transaction is over.
    fn roll_back_if_lost(&mut self) {
        if self.transaction.is_lost() {
            self.disconnect();
        }
    }

    /// Sends a request of the proxy's own. Returns `None` if the session on the leader has ended.
    fn ask_if_connected(
        &mut self,
        call: &mut Call<'_, '_>,
        request: &Request<'_>,
    ) -> Result<Option<Vec<u8>>, Failure> {
        if !self.is_connected() {
            return Ok(None);
        }
        let relay = self.relay.as_mut().expect("it is connected");
        match call.ask(relay, request) {
            Ok(message) => Ok(Some(message)),
            Err(Broken::Leader(error)) => {
                log::debug!("{error}");
                self.disconnect();
                Ok(None)
            }
            Err(Broken::Call(failure) | Broken::Response(failure)) => Err(failure),
        }
    }

    /// Records what a script has left on the session. `failure` is its code if it has failed.
    fn observe(&mut self, sql: &str, script: &Script, failure: Option<u64>) {
        if let Some(relay) = &mut self.relay {
            let mut transaction = self.transaction.current();
            for statement in statements(sql) {
                transaction = Effect::of(statement).on(transaction);
                let (session, is_open) = (relay.session(), transaction != Transaction::None);
                match failure {
                    None => self.settings.observe(session, statement, is_open),
                    // Drivers try PRAGMAs that dq refuses, such as `journal_mode`, and ignore the error.
                    Some(AUTH) if script.is_single => {}
                    Some(_) => self.settings.observe_possible(session, statement),
                }
            }
        }
        if script.commits != Commits::Never {
            self.settings.commit_objects();
        }
    }

    /// Ends the session on the leader after a script that has or may have taken effect.
    fn lose_response(&mut self, sql: &str, script: &Script, error: &Error) -> Failure {
        if let Some(mut relay) = self.disconnect() {
            for statement in statements(sql) {
                self.settings.observe_possible(relay.session(), statement);
            }
        }
        self.settings.commit_objects();
        self.transaction.unanswered(script);
        Failure::in_doubt(error)
    }
}

/// Returns the failure of a request that had no effect.
fn given_up(broken: Broken) -> Failure {
    match broken {
        Broken::Leader(error) => Failure::not_run(error),
        Broken::Call(failure) | Broken::Response(failure) => failure,
    }
}

/// Returns how long a request that was read at `read_at` may have waited. Unless the session was idle in between, it may have
/// arrived during the follow-up on the previous one.
fn waiting_time(read_at: Instant, follow_up: &Range<Instant>) -> Duration {
    if read_at - follow_up.end >= CHECK_AFTER {
        return read_at.elapsed();
    }
    read_at.elapsed() + (follow_up.end - follow_up.start)
}

/// Returns the response to a PREPARE of one statement without parameters.
fn prepared_here(schema: u8, sql: &[u8]) -> Vec<u8> {
    let mut message = Vec::new();
    let response = Response::Stmt {
        db: 0,
        id: 0,
        params: 0,
        tail: (schema > 0).then_some(sql.len() as u64),
    };
    response.encode(&mut message);
    message
}

fn exec<'a>(sql: &'a [u8], params: &'a ParamsBuf) -> Request<'a> {
    let (db, params) = (0, params.as_params());
    Request::ExecSql { db, sql, params }
}

/// Returns `last_insert_rowid()` from a message that is a RESULT.
fn result_row_id(message: &[u8]) -> Option<i64> {
    Header::decode(message)
        .ok()
        .filter(|it| it.kind == response_type::RESULT)?;
    match decode(message)? {
        Response::Result { last_insert_id, .. } => Some(last_insert_id.cast_signed()),
        _ => None,
    }
}

/// Returns the code of a message that is a FAILURE.
fn failure_code(message: &[u8]) -> Option<u64> {
    let header = Header::decode(message).ok()?;
    if header.kind != response_type::FAILURE {
        return None;
    }
    // C dqlite garbles the errors of running queries.
    match decode(message) {
        Some(Response::Failure { code, .. }) => Some(code),
        _ => Some(ERROR),
    }
}
