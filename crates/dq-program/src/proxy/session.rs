//! A client's open database, which outlives the sessions that stand for it on one leader after another.
//!
//! | State | On the next leader |
//! |---|---|
//! | The database, the VFS name and the rights | Sent again. |
//! | Prepared statements | Prepared again when they are used. |
//! | PRAGMAs, temporary objects and counters | Restored or refused by [`Settings`]. |
//! | A transaction that has only run a deferred BEGIN | Begun again. When a leader fails, most writers are waiting for the lock. |
//! | A transaction that has the lock or a snapshot | Lost. Only ROLLBACK succeeds. Anything else closes the connection, unless it is go-dqlite's. |
//! | A request in flight | Answered from its receipt if it has committed. Otherwise it runs again, unless it has sent rows or its client has gone. |

use std::rc::Rc;
use std::thread;
use std::time::Instant;

use dq_client::relay::{Commits, Relay};
use dq_client::{Attempts, Error, Outcome};
use dq_wire::codes::wire::{
    ABORT_ROLLBACK, AUTH, BUSY_SNAPSHOT, CANTOPEN, ERROR, NOMEM, NOT_LEADER,
};
use dq_wire::driver::Driver;
use dq_wire::header::{CLIENT_EXACT_REFUSALS, response_type};
use dq_wire::sql::{Effect, Transaction, is_deferred_begin, pragma};
use dq_wire::{Header, ParamsBuf, Request, Response};

use super::exchange::{Broken, Call, decode};
use super::failure::Failure;
use super::script::Script;
use super::statements::Statements;
use crate::settings::{CHECK_AFTER, Settings, TOTAL_CHANGES};
use crate::sql::splitter::statements;

/// No VFS name that means anything to a node is this long.
const VFS_BYTES_MAX: usize = 64;

/// Succeeds only outside a transaction, and changes nothing. A node would take a lone BEGIN as the end of a transaction that
/// it has aborted, so the SELECT fails first in that case.
const PROBE: &[u8] = b"SELECT 1 WHERE 0; BEGIN; ROLLBACK";

const TRANSACTION_LOST: &str =
    "the transaction was lost with its connection to the leader, and nothing of it was committed";

const ROLLED_BACK: &str =
    "the transaction was rolled back after an earlier error: end it with ROLLBACK";

const NOT_COMMITTED: &str =
    "the transaction was rolled back after an earlier error, and nothing of it was committed";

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
    transaction: Transaction,
    /// The transaction has run nothing but a deferred BEGIN, so it has promised nothing.
    has_only_begun: bool,
    /// The client has been told that the transaction is lost.
    is_loss_reported: bool,
    /// How many requests the relay had sent after the client's last one. Any more were the proxy's own.
    forwarded: u64,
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
            relay: Some(relay),
            responded_at: Instant::now(),
            statements: Statements::new(),
            settings: Settings::default(),
            transaction: Transaction::None,
            has_only_begun: false,
            is_loss_reported: false,
            is_spent: false,
        })
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction != Transaction::None
    }

    /// Returns whether a lost transaction is refused as on a node, and not by closing the connection. Other drivers than
    /// go-dqlite get that far only after the proxy's own rollback.
    fn outlives_transaction(&self) -> bool {
        self.driver == Driver::Go || self.transaction == Transaction::Lost && self.is_loss_reported
    }

    /// Adapts a failure of the proxy's own to the transaction that it interrupts, so that both sides agree on its state.
    pub(super) fn settle(&mut self, failure: Failure) -> Failure {
        match failure {
            _ if !self.is_in_transaction() => failure,
            // As on a node.
            Failure::Refuse(NOMEM, why) => {
                let (code, cause) = self.driver.keep_transaction(NOMEM);
                Failure::Refuse(code, why + &cause)
            }
            Failure::RefuseAndClose(NOT_LEADER, why) if self.outlives_transaction() => {
                let is_news = self.transaction != Transaction::Lost || !self.is_loss_reported;
                self.abort_transaction();
                if is_news {
                    // Programs run their transaction again after this code, and some know it only by SQLite's text.
                    Failure::Refuse(BUSY_SNAPSHOT, format!("database is locked: {why}"))
                } else {
                    Failure::new(ABORT_ROLLBACK, ROLLED_BACK)
                }
            }
            Failure::RefuseAndClose(code, why) if self.driver == Driver::Go => {
                Failure::Refuse(code, why)
            }
            _ => failure,
        }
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
                if let Some(message) = session.prepare_end_of_lost_transaction(schema, sql) {
                    return Ok(message);
                }
                session.reconnect(call)?;
            }
            call.ask(session.relay.as_mut().expect("it is connected"), &request)
        });
        self.note_forwarded();
        let response = prepared
            .map_err(given_up)
            .map(|message| match decode(&message) {
                Some(Response::Stmt {
                    db,
                    id,
                    params,
                    tail,
                }) => {
                    let first = tail
                        .and_then(|tail| sql.get(..tail as usize))
                        .unwrap_or(sql);
                    let id = self
                        .statements
                        .insert(first, self.relay.is_some().then_some(id));
                    call.client.respond(&Response::Stmt {
                        db,
                        id,
                        params,
                        tail,
                    });
                    Some(first)
                }
                _ => {
                    call.client.output.extend(message);
                    None
                }
            });
        self.statements.release_unused();
        // SQLite applies most PRAGMAs while it prepares them.
        let sql = String::from_utf8_lossy(response?.unwrap_or_default());
        if let (Some(_), Some(relay)) = (pragma(&sql), &mut self.relay) {
            self.settings.observe_possible(relay.session(), &sql);
        }
        Ok(())
    }

    /// Returns the response to a PREPARE of a statement with which the client can leave a lost transaction.
    fn prepare_end_of_lost_transaction(&self, schema: u8, sql: &[u8]) -> Option<Vec<u8>> {
        let script = Script::new(&String::from_utf8_lossy(sql), &self.transaction);
        let ends = script.is_single && script.after != Transaction::Lost;
        (self.outlives_transaction() && self.transaction == Transaction::Lost && ends).then(|| {
            let mut message = Vec::new();
            let response = Response::Stmt {
                db: 0,
                id: 0,
                params: 0,
                tail: (schema > 0).then_some(sql.len() as u64),
            };
            response.encode(&mut message);
            message
        })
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
        let script = Script::new(&text, &self.transaction);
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
            Err(broken) => return Err(self.give_up(&script, broken)),
        };
        self.note_forwarded();
        let failure = failure_code(&call.client.output[last..]);
        // What follows may ask the leader, and the client need not wait for that.
        call.client.flush()?;
        self.has_only_begun = !self.is_in_transaction()
            && failure.is_none()
            && script.is_single
            && is_deferred_begin(&text);
        self.observe(&text, &script, failure);
        if self.transaction == Transaction::Unknown || failure.is_some() && self.is_in_transaction()
        {
            self.probe_transaction(call, failure)?;
        }
        Ok(())
    }

    fn note_forwarded(&mut self) {
        self.forwarded = self.relay.as_mut().map_or(0, Relay::requests_sent);
    }

    /// Asks whether the transaction is still open, which neither the SQL nor the code of its `failure` tells.
    fn probe_transaction(
        &mut self,
        call: &mut Call<'_, '_>,
        failure: Option<u64>,
    ) -> Result<(), Failure> {
        // Without an answer, it counts as lost.
        let Some(message) = self.ask_if_connected(call, &exec(PROBE, &ParamsBuf::default()))?
        else {
            return Ok(());
        };
        match failure_code(&message) {
            None => self.transaction = Transaction::None,
            // C dqlite and dq 0.8 keep the transaction of a read that has timed out, and later writes would join it.
            Some(ERROR) if failure.is_some_and(|code| self.driver.assumes_rollback(code)) => {
                self.abort_transaction();
            }
            Some(_) if self.transaction == Transaction::Unknown => {
                self.transaction = Transaction::Releasable;
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Returns the failure of a script that had no effect.
    fn give_up(&mut self, script: &Script, broken: Broken) -> Failure {
        let mut failure = given_up(broken);
        if self.relay.is_some() {
            return failure;
        }
        self.lose_transaction();
        if self.outlives_transaction()
            && self.transaction == Transaction::Lost
            && script.is_single
            && script.first == Effect::Commits
        {
            if self.is_loss_reported {
                failure = Failure::new(ABORT_ROLLBACK, NOT_COMMITTED);
            }
            // After a failed COMMIT, the pool reuses the connection without a ROLLBACK.
            self.transaction = Transaction::None;
        }
        failure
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
            match script.first {
                Effect::RollsBack if self.is_in_transaction() && script.is_single => {
                    let start = call.client.output.len();
                    call.client.respond(&Response::Result {
                        last_insert_id: 0,
                        rows_affected: 0,
                    });
                    return Ok(start);
                }
                // It gets an empty transaction to roll back, so that the rest of the script can run.
                Effect::RollsBack if self.is_in_transaction() => {
                    (self.transaction, self.has_only_begun) = (Transaction::Open(Vec::new()), true);
                }
                // As on a node, a new transaction needs no ROLLBACK first.
                Effect::Begins
                    if self.transaction == Transaction::Lost && self.is_loss_reported =>
                {
                    self.transaction = Transaction::None;
                }
                _ => {}
            }
            self.reconnect(call)?;
        }
        // Within a message, a loss could only be reported by closing the connection.
        let holds_messages = self.driver == Driver::Go && self.is_in_transaction();
        let relay = self.relay.as_mut().expect("it is connected");
        relay.hold_messages(holds_messages);
        if let Some(function) = self.settings.check_functions(relay.session(), sql) {
            let why = format!(
                "the value of {function}() was lost with an earlier connection to the leader"
            );
            // A pool would otherwise keep a connection on which this can never work again. But Go's would silently run the
            // next statement on one without the settings.
            if function == TOTAL_CHANGES && (self.driver != Driver::Go || self.settings.is_empty())
            {
                self.is_spent = true;
                return Err(Failure::RefuseAndClose(ERROR, why).into());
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
        let has_waited = relay.requests_sent() != self.forwarded;
        is_late |= has_waited && script.commits != Commits::Never && !call.client.has_input();
        // A driver closes its connection when a call times out, and its program may have written something newer since.
        if is_late && call.client.has_stopped_sending() {
            return Err(Failure::Close.into());
        }
        call.exchange(relay, &request, script.commits)
    }

    /// Opens a session on the leader with the same state as the one that has ended.
    fn reconnect(&mut self, call: &mut Call<'_, '_>) -> Result<(), Broken> {
        if self.transaction == Transaction::Lost {
            return Err(Failure::start_over(TRANSACTION_LOST).into());
        }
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
            Ok(relay)
        })?;
        if self.is_in_transaction() {
            let message = call.ask(&mut relay, &exec(b"BEGIN", &ParamsBuf::default()))?;
            if failure_code(&message).is_some() {
                return Err(Failure::start_over(TRANSACTION_LOST).into());
            }
        }
        self.relay = Some(relay);
        Ok(())
    }

    /// Returns whether the session on the leader seems to be alive, and drops it otherwise.
    fn is_connected(&mut self) -> bool {
        let is_alive = (self.relay.as_mut()).is_some_and(|relay| !relay.session().is_stale());
        if !is_alive {
            self.disconnect();
        }
        is_alive
    }

    fn disconnect(&mut self) -> Option<Relay> {
        if !self.has_only_begun {
            self.lose_transaction();
        }
        self.statements.unprepare();
        self.relay.take()
    }

    /// Notes that the transaction, if there is one, cannot go on.
    fn lose_transaction(&mut self) {
        self.has_only_begun = false;
        if !matches!(self.transaction, Transaction::None | Transaction::Lost) {
            (self.transaction, self.is_loss_reported) = (Transaction::Lost, false);
        }
    }

    /// Rolls the transaction back, for an error that tells the client so.
    fn abort_transaction(&mut self) {
        self.lose_transaction();
        self.disconnect();
        self.is_loss_reported = true;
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
            Err(Broken::Call(failure)) => Err(failure),
        }
    }

    /// Records what a script has left on the session. `failure` is its code if it has failed.
    fn observe(&mut self, sql: &str, script: &Script, failure: Option<u64>) {
        if let Some(relay) = &mut self.relay {
            let mut transaction = self.transaction.clone();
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
        if failure.is_none() {
            self.transaction = script.after.clone();
        } else if script.controls_transaction && (self.is_in_transaction() || !script.is_single) {
            self.transaction = Transaction::Unknown;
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
        // A client that may believe in an open transaction must not go on without it.
        self.transaction = script.after.clone();
        self.lose_transaction();
        Failure::in_doubt(error)
    }
}

/// Returns the failure of a request that had no effect.
fn given_up(broken: Broken) -> Failure {
    match broken {
        Broken::Leader(error) => Failure::not_run(error),
        Broken::Call(failure) => failure,
    }
}

fn exec<'a>(sql: &'a [u8], params: &'a ParamsBuf) -> Request<'a> {
    let (db, params) = (0, params.as_params());
    Request::ExecSql { db, sql, params }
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
