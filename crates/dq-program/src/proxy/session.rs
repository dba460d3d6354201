//! A client's open database, which outlives the sessions that stand for it on one leader after another.
//!
//! | State | On the next leader |
//! |---|---|
//! | The database, the VFS name and the rights | Sent again. |
//! | Prepared statements | Prepared again when they are used. |
//! | PRAGMAs, temporary objects and counters | Restored or refused by [`Settings`]. |
//! | A transaction that has only begun | Begun again. When a leader fails, most writers are waiting for the lock. |
//! | A transaction that has done more | Lost. Only ROLLBACK succeeds, and anything else closes the connection. |
//! | A request in flight | Answered from its receipt if it has committed. Otherwise it runs again, unless it has sent rows. |

use std::rc::Rc;
use std::thread;
use std::time::Instant;

use dq_client::relay::{Commits, Relay};
use dq_client::{Attempts, Error, Outcome};
use dq_wire::codes::wire::{AUTH, CANTOPEN, ERROR};
use dq_wire::header::{CLIENT_EXACT_REFUSALS, response_type};
use dq_wire::{Header, ParamsBuf, Request, Response};

use super::exchange::{Broken, Call, decode};
use super::failure::Failure;
use super::script::{Script, Transaction};
use super::statements::Statements;
use crate::settings::{CHECK_AFTER, Settings, TOTAL_CHANGES};
use crate::sql::classify::{Effect, pragma};
use crate::sql::splitter::statements;

/// No VFS name that means anything to a node is this long.
const VFS_BYTES_MAX: usize = 64;

/// Succeeds only outside a transaction, and changes nothing. A node would take a lone BEGIN as the end of a transaction that
/// it has aborted, so the SELECT fails first in that case.
const PROBE: &[u8] = b"SELECT 1 WHERE 0; BEGIN; ROLLBACK";

const TRANSACTION_LOST: &str =
    "the transaction was lost with its connection to the leader, and nothing of it was committed";

pub(super) struct Session {
    database: Vec<u8>,
    flags: u64,
    vfs: Vec<u8>,
    /// The session on the leader, unless it has ended.
    relay: Option<Relay>,
    /// When that last responded.
    responded_at: Instant,
    statements: Statements,
    settings: Settings,
    transaction: Transaction,
    /// The statement that has begun the transaction, until another runs.
    begin: Option<Vec<u8>>,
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
        let relay = call.connect(|mut relay| relay.open(name, flags, vfs).map(|()| relay))?;
        Ok(Session {
            database: name.to_owned(),
            flags,
            vfs: vfs.to_owned(),
            relay: Some(relay),
            responded_at: Instant::now(),
            statements: Statements::new(),
            settings: Settings::default(),
            transaction: Transaction::None,
            begin: None,
        })
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction != Transaction::None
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
            let relay = session.connected(call)?;
            call.ask(relay, &request)
        });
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
                    let id = self.statements.insert(first, id);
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

    /// Handles FINALIZE, which needs no leader.
    pub(super) fn finalize(&mut self, call: &mut Call<'_, '_>, id: u32) -> Result<(), Failure> {
        if let Some(stmt) = self.statements.remove(id)? {
            self.ask_if_connected(call, &Request::Finalize { db: 0, stmt })?;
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
            Err(broken) => {
                if self.relay.is_none() {
                    // After a failed COMMIT, a pool reuses the connection for statements that it expects to commit by
                    // themselves, so the transaction must not begin again.
                    self.begin = None;
                }
                return Err(given_up(broken));
            }
        };
        let failure = failure_code(&call.client.output[last..]);
        // What follows may ask the leader, and the client need not wait for that.
        call.client.flush()?;
        let was_in_transaction = self.is_in_transaction();
        self.observe(&text, &script, failure);
        let has_begun =
            !was_in_transaction && failure.is_none() && script.only == Some(Effect::Begins);
        self.begin = has_begun.then(|| sql.to_owned());
        if self.transaction == Transaction::Unknown || failure.is_some() && self.is_in_transaction()
        {
            // An error may or may not have ended the transaction. Without an answer, it counts as lost.
            match self.ask_if_connected(call, &exec(PROBE, &ParamsBuf::default()))? {
                Some(message) if failure_code(&message).is_none() => {
                    self.transaction = Transaction::None
                }
                _ if self.transaction == Transaction::Unknown => {
                    self.transaction = Transaction::Releasable
                }
                _ => {}
            }
        }
        Ok(())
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
        if script.only == Some(Effect::RollsBack)
            && self.is_in_transaction()
            && !self.is_connected()
        {
            let start = call.client.output.len();
            call.client.respond(&Response::Result {
                last_insert_id: 0,
                rows_affected: 0,
            });
            return Ok(start);
        }
        self.connected(call)?;
        let relay = self.relay.as_mut().expect("it has just connected");
        if let Some(function) = self.settings.check_functions(relay.session(), sql) {
            let why = format!(
                "the value of {function}() was lost with an earlier connection to the leader"
            );
            return Err(Broken::Call(match function {
                // A pool would otherwise keep a connection on which this can never work again.
                TOTAL_CHANGES => Failure::RefuseAndClose(ERROR, why),
                _ => Failure::Refuse(ERROR, why),
            }));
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
        call.exchange(relay, &request, script.commits)
    }

    /// Returns the session on the leader. If the last one has ended, this opens another with the same state.
    fn connected(&mut self, call: &mut Call<'_, '_>) -> Result<&mut Relay, Broken> {
        if !self.is_connected() {
            self.reconnect(call)?;
        }
        Ok(self.relay.as_mut().expect("it has just connected"))
    }

    fn reconnect(&mut self, call: &mut Call<'_, '_>) -> Result<(), Broken> {
        if self.is_in_transaction() && self.begin.is_none() {
            return Err(Failure::start_over(TRANSACTION_LOST).into());
        }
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
        if let Some(begin) = &self.begin {
            let message = call.ask(&mut relay, &exec(begin, &ParamsBuf::default()))?;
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
        self.statements.unprepare();
        self.relay.take()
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
                transaction = transaction.after(Effect::of(statement));
                let (session, is_open) = (relay.session(), transaction != Transaction::None);
                match failure {
                    None => self.settings.observe(session, statement, is_open),
                    // Drivers try PRAGMAs that dq refuses, such as `journal_mode`, and ignore the error.
                    Some(AUTH) if script.only.is_some() => {}
                    Some(_) => self.settings.observe_possible(session, statement),
                }
            }
        }
        if failure.is_none() {
            self.transaction = script.after.clone();
        } else if script.controls_transaction {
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
        // A client that may believe in an open transaction must not go on without it.
        (self.transaction, self.begin) = (script.after.clone(), None);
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
