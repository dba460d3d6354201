//! Responses: encodes job outcomes and holds them back until it is safe to send them.
//!
//! The [rules of a transaction](crate::transaction) say which version has to be committed first, and whether the leader has to be
//! confirmed. Further rows also wait for the client to read the earlier ones.

use bytes::Bytes;
use dq_raft::ReadState;
use dq_wire::header::request_type;
use dq_wire::response::Response;

use super::{Executor, Request, State};
use crate::error::{ABORTED, INTERRUPTED, LEADERSHIP_LOST, NOT_LEADER, Refusal};
use crate::exec::{Outcome, Work};
use crate::node::sessions::activity::CANCELLED_BY_OPERATOR;
use crate::node::sessions::connection::{Conn, UNASKED_BYTES};
use crate::node::{Output, Replica, ruled_out};
use crate::transaction::{Circumstances, Transaction};

/// A response, or one part of a multi-part response.
struct EncodedResponse {
    bytes: Vec<u8>,
    /// This is the last part.
    is_last: bool,
    /// The code, if it is an error without any rows before it.
    failure: Option<u64>,
}

/// Returns what to append to an error message if the session's transaction is aborted.
pub(super) fn rollback_advice(conn: &Conn, code: u64) -> &'static str {
    // An isolated batch leaves no transaction to end.
    let is_isolated = conn.batch().is_some_and(|batch| batch.options.isolated);
    if code != ABORTED && !is_isolated && conn.transaction_is(Transaction::is_rolled_back) {
        dq_wire::codes::ROLLBACK_ADVICE
    } else {
        ""
    }
}

/// Encodes an error in such a way that the client's driver draws the right conclusion about its transaction.
fn encode_failure(conn: &Conn, code: u64, message: &[u8], bytes: &mut Vec<u8>) {
    let client_interrupts = conn.peek_kind() == Some(request_type::INTERRUPT);
    let (code, cause) = match &conn.session {
        Some(session) if !client_interrupts && conn.batch().is_none() => {
            session.transaction.error_for(session.driver, code)
        }
        _ => (code, String::new()),
    };
    let message = &[message, cause.as_bytes()].concat();
    Response::Failure { code, message }.encode(bytes);
}

impl Replica {
    /// Sends a held response if it is ready. Otherwise registers the session for the events it is waiting for.
    ///
    /// It waits for its version and its confirmation at the same time. The version's entry may be older than the request, and would
    /// then not confirm it.
    pub(crate) fn try_respond(&mut self, conn: &mut Conn) {
        let (Some(session), Some(request)) = (&conn.session, &conn.request) else {
            return ruled_out("a held response has a session");
        };
        let State::AwaitingCommit { version, .. } = request.state else {
            return ruled_out("only a held response is sent from here");
        };
        let database = self.databases.by_name.get(&session.database);
        let awaits_version = database.is_some_and(|it| version > it.committed.number());
        if awaits_version && let Some(head) = self.leadership.head(&session.database) {
            head.awaiting.insert((version, conn.id));
        }
        if let Some(ticket) = &request.ticket {
            if self.raft.driver.read_state(ticket) != ReadState::Confirmed {
                if let Some(leader) = &mut self.leadership.leader {
                    leader.unconfirmed.reads.insert(conn.id, *ticket);
                }
                return;
            }
            conn.leader_is_confirmed();
        }
        if awaits_version {
            return;
        }
        let state = conn.request.as_mut().map(|request| &mut request.state);
        if let Some(state) = state
            && let State::AwaitingCommit { response, then, .. } =
                std::mem::replace(state, State::Running)
        {
            let response = self.indexed_commit_response(conn).unwrap_or(response);
            let response = self.resolution(conn).unwrap_or(response);
            self.deliver(conn, response, then);
        }
    }

    /// Sends a response that is ready. `then` is the work that produces further rows.
    fn deliver(&mut self, conn: &mut Conn, chunks: Vec<Bytes>, then: Option<Work>) {
        if !conn.gone {
            self.sessions.last_response_at = self.now;
            self.send(conn, chunks, then.is_some());
        }
        let Some(work) = then else {
            return self.sessions.finish_request(&self.settings, conn);
        };
        if conn.gone {
            return self.forget(conn);
        }
        if let Some(request) = &mut conn.request {
            request.state = State::Sending(work);
        }
        self.leadership.record_unread_rows(self.now, conn);
        // An INTERRUPT may have arrived before the first row.
        self.handle_input_while_busy(conn);
    }

    /// Handles a drained socket, which can now take more rows or another response.
    pub(crate) fn drained(&mut self, conn: &mut Conn) {
        conn.heard_at = self.now;
        conn.unsent = 0;
        conn.owed = 0;
        self.continue_dump(conn);
        match conn.state() {
            Some(State::Sending(_)) => self.sessions.make_ready(conn, Executor::Worker),
            Some(_) => {}
            None => self.sessions.wake(conn),
        }
    }

    /// Cancels a query that is streaming rows, and resets its statement. Rows already sent are not affected.
    pub(crate) fn cancel_rows(&mut self, conn: &mut Conn) {
        self.cancel_request(conn);
        self.sessions.finish_request(&self.settings, conn);
    }

    /// Wakes the sessions whose responses were waiting for a version that is now committed.
    pub(crate) fn wake_committed(&mut self, name: &Bytes) {
        let database = self.databases.by_name.get(name);
        let (Some(database), Some(head)) = (database, self.leadership.head(name)) else {
            return;
        };
        let committed = database.committed.number();
        let later = head.awaiting.split_off(&(committed + 1, 0));
        let ready = std::mem::replace(&mut head.awaiting, later);
        for (_, id) in ready {
            self.sessions.wake_by_id(id);
        }
    }

    /// Returns the error for a request aborted by the loss of leadership, depending on whether it may have taken
    /// effect.
    pub(crate) fn abort_error(request: &Request, proposed: u64) -> &'static Refusal {
        let perhaps = request.published > 0 && request.published <= proposed;
        if perhaps || request.sent_rows {
            &LEADERSHIP_LOST
        } else {
            &NOT_LEADER
        }
    }

    /// Queues buffers for a connection. With `notify`, or if a lot is queued, the I/O layer reports when they have been
    /// sent.
    pub(crate) fn send(&mut self, conn: &mut Conn, mut chunks: Vec<Bytes>, notify: bool) {
        if let Some(receipts) = conn.receipts() {
            receipts.prepend_position(self.databases.applied, &mut chunks);
        }
        let owed = chunks.iter().map(Bytes::len).sum();
        self.send_shared(conn, chunks, owed, notify);
    }

    /// Like [`Replica::send`], for shared buffers: only `owed` bytes are charged to this connection.
    pub(crate) fn send_shared(
        &mut self,
        conn: &mut Conn,
        chunks: Vec<Bytes>,
        owed: usize,
        notify: bool,
    ) {
        conn.unsent += chunks.iter().map(Bytes::len).sum::<usize>();
        conn.owed += owed;
        conn.sent_at = self.now;
        let notify = notify || conn.is_backed_up() || conn.owed > UNASKED_BYTES;
        self.out.push_back(Output::Send {
            conn: conn.id,
            chunks,
            notify,
        });
    }

    pub(crate) fn respond(&mut self, conn: &mut Conn, response: &Response<'_>) {
        let mut bytes = Vec::new();
        response.encode(&mut bytes);
        self.send(conn, vec![bytes.into()], false);
    }

    /// Responds to a request that could not be handled immediately, and completes it.
    pub(crate) fn finish(&mut self, conn: &mut Conn, response: &Response<'_>) {
        self.respond(conn, response);
        self.sessions.finish_request(&self.settings, conn);
    }

    pub(crate) fn refuse(&mut self, conn: &mut Conn, code: u64, message: &str) {
        self.sessions.stats.counters.failure(code);
        let mut bytes = Vec::new();
        encode_failure(conn, code, message.as_bytes(), &mut bytes);
        self.send(conn, vec![bytes.into()], false);
    }

    pub(crate) fn refuse_with(&mut self, conn: &mut Conn, why: &Refusal) {
        self.refuse(conn, why.code, why.message);
    }

    /// Counts a statement failure. Returns the error message, with the reason added if the statement was interrupted.
    pub(crate) fn record_failure(
        &mut self,
        conn: &Conn,
        name: &Bytes,
        code: u64,
        message: Vec<u8>,
    ) -> Vec<u8> {
        self.databases
            .report_corruption(self.settings.id, name, code, &message);
        self.sessions.stats.counters.failure(code);
        match &conn.request {
            Some(request) if code == INTERRUPTED && request.time.exceeded => self.timeout_message(),
            Some(request) if code == INTERRUPTED && request.is_cancelled => {
                CANCELLED_BY_OPERATOR.into()
            }
            _ => message,
        }
    }

    /// Encodes the outcome of a job that completed the request or produced some of its rows.
    fn reply(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        outcome: Outcome,
    ) -> Option<EncodedResponse> {
        let mut last = true;
        let mut failure = None;
        let mut bytes = Vec::new();
        match outcome {
            Outcome::Executed {
                last_insert_id,
                rows_affected,
            } => {
                // The header and two words. Reserving them avoids two reallocations.
                bytes.reserve_exact(24);
                Response::Result {
                    last_insert_id,
                    rows_affected,
                }
                .encode(&mut bytes);
            }
            Outcome::Prepared { id, params, tail } => {
                Response::Stmt {
                    db: 0,
                    id,
                    params,
                    tail,
                }
                .encode(&mut bytes);
            }
            Outcome::Rows { messages, done, .. } => {
                bytes = messages;
                last = done;
            }
            Outcome::Failed {
                messages,
                mut code,
                mut message,
            } => {
                code = super::batch::failure_code(conn, code);
                let request = conn.request.as_ref();
                let begun = request.is_some_and(|request| request.published > 0);
                if code == NOT_LEADER.code && begun {
                    // Earlier statements of the script have run, so the client must not retry it.
                    code = LEADERSHIP_LOST.code;
                    message = LEADERSHIP_LOST.message.as_bytes().to_vec();
                }
                failure = messages.is_empty().then_some(code);
                bytes = messages;
                let mut message = self.record_failure(conn, name, code, message);
                message.extend(rollback_advice(conn, code).as_bytes());
                if let Some((instead, why)) = self.go_request_failed(conn, code) {
                    (code, message) = (instead, why.into());
                }
                encode_failure(conn, code, &message, &mut bytes);
            }
            Outcome::Yield
            | Outcome::NeedWriteLock
            | Outcome::ReleaseWriteLock
            | Outcome::Elsewhere => return None,
        }
        Some(EncodedResponse {
            bytes,
            is_last: last,
            failure,
        })
    }

    /// Holds a job's response back until it is safe to send.
    pub(crate) fn hold_response(&mut self, conn: &mut Conn, name: &Bytes, mut outcome: Outcome) {
        let has_failed = matches!(outcome, Outcome::Failed { .. });
        let held = match &mut outcome {
            Outcome::Rows { held, .. } => std::mem::take(held),
            _ => Default::default(),
        };
        let Some(reply) = self.reply(conn, name, outcome) else {
            return ruled_out("a job that is postponed has no response to hold");
        };
        let last = reply.is_last;
        if last {
            self.complete_receipt(conn, &reply.bytes, has_failed);
        }
        let (Some(session), Some(request)) = (&conn.session, &mut conn.request) else {
            return ruled_out("a job that has been reclaimed has a session and a request");
        };
        request.sent_rows |= !last;
        let (transaction, has_published) = (&session.transaction, request.published > 0);
        let circumstances = Circumstances {
            early_results: self.settings.early_results,
            hears_majority: self.raft.driver.hears_majority(self.now),
        };
        let wait = transaction.response_waits_for(reply.failure, has_published, circumstances);
        request.ticket.take_if(|_| !wait.confirmation);
        if wait.is_early
            && let Some(head) = self.leadership.head(name)
        {
            head.lock.record_early_result();
        }
        request.state = State::AwaitingCommit {
            version: wait.version,
            response: vec![held.attach_to(reply.bytes)],
            then: request.state.take_work().filter(|_| !last),
        };
        let is_writing = transaction.is_writing();
        if last || !is_writing {
            self.release_write_lock(conn, name, is_writing && transaction.is_open());
        }
        self.sessions.wake(conn);
    }
}
