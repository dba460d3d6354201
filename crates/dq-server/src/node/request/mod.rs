//! Client requests: decoding, dispatch, and the state machine that takes each request to its response.
//!
//! Requests are validated in the same order as in C dqlite: schema, body, parameter header, leadership, database,
//! statement.

use std::num::NonZeroU16;

use bytes::Bytes;
use dq_raft::{ChangeToken, ReadRequest};
use dq_wire::codes::wire::TOOBIG;
use dq_wire::header::{Header, request_type};
use dq_wire::pages::PageRequest;
use dq_wire::receipts::{Resolve, SessionId};
use dq_wire::request::Request as WireRequest;
use dq_wire::response::Response;
use dq_wire::rights::Restrict;
use dq_wire::terms::Terms;
use dq_wire::{Params, ParamsBuf};

use super::raft::membership::Needs;
use super::sessions::connection::{Conn, Frame, READ_AHEAD_BYTES, Stage, UNASKED_BYTES};
use super::{Output, Replica};
use crate::exec::{Call, Source, Text, Work};
use crate::sql::SqlText;
use batch::BatchState;
use interrupt::{DISCONNECT_GRACE_MS, RunTime};
use open::OpenRequest;
use pages::PageWait;

pub(crate) mod access;
pub(crate) mod admin;
pub(crate) mod batch;
pub(crate) mod execute;
pub(crate) mod fence;
pub(crate) mod go_client;
pub(crate) mod interrupt;
pub(crate) mod open;
pub(crate) mod pages;
pub mod read_confirmation;
pub(crate) mod receipts;
pub(crate) mod repeats;
pub(crate) mod response;
pub(crate) mod restore_only;
pub(crate) mod resume;
pub(crate) mod standing;

/// The heartbeat timeout reported in the response to CLIENT. It is not enforced.
const HEARTBEAT_MS: u64 = 15_000;

/// A request in flight.
#[derive(Debug)]
pub struct Request {
    /// The bytes of the request that stay in memory until it completes.
    pub size: usize,
    /// What the request is waiting for, and its remaining work.
    pub state: State,
    /// The first version that the request published, or 0. Once that version is proposed, the request may have partly
    /// taken effect, even if its later versions never are.
    pub published: u64,
    /// Marks the request's arrival. Cleared once the leader is confirmed for it.
    pub ticket: Option<ReadRequest>,
    /// How long the current statement has been running.
    pub time: RunTime,
    /// How many of its jobs have ended with [`Outcome::Yield`](crate::exec::Outcome::Yield).
    pub yields: u32,
    /// Rows have been sent.
    pub sent_rows: bool,
    /// When its rows first had to wait for the client to read them.
    pub unread_since: Option<u64>,
    /// The current statement is read-only, so interrupting it loses nothing.
    pub only_reads: bool,
    /// The remaining rows can be dropped between jobs. The statement is a query, but its transaction may have written,
    /// and interrupting a running step could roll that back.
    pub may_be_cut: bool,
    /// Where to find the SQL.
    pub source: Option<Source>,
    /// An operator has cancelled the request.
    pub is_cancelled: bool,
    /// Set if the request is a batch.
    pub batch: Option<Box<BatchState>>,
    /// Set if the request is RESOLVE, whose response is made when it has finished waiting.
    pub resolve: Option<Box<Resolve>>,
}

/// What a request is waiting for, and its remaining work.
///
/// ```text
///  AwaitingLeader ─▶ Ready ─▶ Running ─▶ AwaitingCommit ─▶ responded
///         │          ▲ ▲ ▲       │              │
///         ▼          │ │ │       ▼              ▼
///   AwaitingIndex ───┘ │ └─ AwaitingLock     Sending
///                      └────────────────────────┘   more rows
/// ```
///
/// Events only change the state or make the session runnable. [`Replica::serve`] is the one place that advances a request.
#[derive(Debug)]
pub enum State {
    /// Waiting for this leader to start serving. Every request that may need a leader starts here.
    AwaitingLeader(Task),
    /// A membership change, as received, waiting for another change to commit or for the voters that it needs.
    AwaitingChange(Header, Bytes, Needs),
    /// A statement of a read-only session, waiting for all earlier acknowledged writes to be applied here.
    AwaitingIndex {
        /// The work.
        work: Work,
        /// When the request times out, in milliseconds.
        until: u64,
    },
    /// Waiting to be scheduled on this executor.
    Ready(Work, Executor),
    /// Waiting for the write lock, or held back by backpressure.
    AwaitingLock(Work),
    /// Waiting for its job, which owns the work, to finish.
    Running,
    /// Holding the response until a version commits and the leader is confirmed.
    AwaitingCommit {
        /// The version.
        version: u64,
        /// The encoded response.
        response: Vec<Bytes>,
        /// The work that produces further rows. If there is none, sending the response completes the request.
        then: Option<Work>,
    },
    /// Waiting for the socket to drain the rows produced so far.
    Sending(Work),
    /// Waiting for Raft.
    AwaitingRaft(RaftRequest),
    /// A page request, waiting for a version or for the write lock.
    Pages(PageWait),
}

/// Where a job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Executor {
    /// The event loop, unless the job turns out to be long.
    EventLoop,
    /// A worker.
    Worker,
}

/// Work that may have to wait for the leader to start serving.
#[derive(Debug)]
pub enum Task {
    /// OPEN.
    Open(OpenRequest),
    /// SQL.
    Sql(Work),
    /// A membership change or transfer, as received.
    Change(Header, Bytes),
}

/// A request whose response depends on Raft.
#[derive(Debug)]
pub enum RaftRequest {
    /// LEADER, received during a leadership transfer.
    Leader {
        /// Respond in the format of the legacy protocol.
        legacy: bool,
    },
    /// A membership change in progress, or a leadership transfer (which has no token).
    Membership(Option<ChangeToken>),
    /// READ_INDEX.
    ReadIndex,
    /// HANDOVER.
    Handover,
}

impl Request {
    /// Returns a new request that occupies `size` bytes.
    pub fn new(state: State, size: usize) -> Request {
        Request {
            size,
            state,
            published: 0,
            ticket: None,
            time: RunTime::default(),
            yields: 0,
            sent_rows: false,
            unread_since: None,
            only_reads: false,
            may_be_cut: false,
            source: None,
            is_cancelled: false,
            batch: None,
            resolve: None,
        }
    }
}

impl State {
    /// Returns whether the request runs SQL.
    pub fn is_sql(&self) -> bool {
        match self {
            State::AwaitingLeader(task) => matches!(task, Task::Sql(_)),
            State::AwaitingIndex { .. }
            | State::Ready(..)
            | State::AwaitingLock(_)
            | State::Running
            | State::AwaitingCommit { .. }
            | State::Sending(_) => true,
            State::AwaitingChange(..) | State::AwaitingRaft(_) | State::Pages(_) => false,
        }
    }

    /// Takes the SQL work for a job, unless a job already has it.
    pub fn take_work(&mut self) -> Option<Work> {
        match std::mem::replace(self, State::Running) {
            State::AwaitingLeader(Task::Sql(work))
            | State::AwaitingIndex { work, .. }
            | State::Ready(work, _)
            | State::AwaitingLock(work)
            | State::AwaitingCommit {
                then: Some(work), ..
            }
            | State::Sending(work) => Some(work),
            other => {
                *self = other;
                None
            }
        }
    }

    /// Moves the SQL work on to the next state.
    pub fn advance(&mut self, next: impl FnOnce(Work) -> State) {
        if let Some(work) = self.take_work() {
            *self = next(work);
        }
    }
}

impl Replica {
    pub(crate) fn received(&mut self, conn: &mut Conn, bytes: &[u8]) {
        conn.heard_at = self.now;
        let bytes = conn.take_rest(bytes);
        conn.buffer.extend_from_slice(bytes);
        if conn.request.is_some() || conn.is_backed_up() {
            self.handle_input_while_busy(conn);
        } else {
            self.sessions.wake(conn);
        }
    }

    /// Handles bytes that arrive while a request is in flight or responses are backed up. Reading pauses once the
    /// buffer is full, and an INTERRUPT cancels a query, even before its first row.
    pub(crate) fn handle_input_while_busy(&mut self, conn: &mut Conn) {
        if conn.buffer.len() >= READ_AHEAD_BYTES && !conn.paused {
            conn.paused = true;
            self.out.push_back(Output::Pause(conn.id));
        }
        if conn.withdraws_lock_request() {
            self.sessions.schedule_check(conn, self.now);
        }
        if conn.peek_kind() != Some(request_type::INTERRUPT) {
            return;
        }
        let Some(request) = &conn.request else { return };
        match request.state {
            // The remaining rows are not sent; EMPTY ends the exchange.
            State::Sending(_) if request.may_be_cut => self.cancel_rows(conn),
            State::Running | State::AwaitingLock(_) if conn.cancels_write() => {
                self.sessions.schedule_check(conn, self.now);
            }
            State::Running if request.only_reads => self.sessions.schedule_check(conn, self.now),
            _ => {}
        }
    }

    /// Advances a session until it has to wait for an event or be rescheduled. Requests are advanced only here.
    pub(crate) fn serve(&mut self, conn: &mut Conn) {
        conn.runnable = false;
        while self.advance_request(conn) {}
    }

    /// Advances a session by one state, tolerating spurious wakeups. Returns whether to continue with the next state.
    fn advance_request(&mut self, conn: &mut Conn) -> bool {
        match conn.state() {
            None => self.take_request(conn),
            Some(State::AwaitingLeader(_)) => self.begin(conn),
            Some(State::AwaitingChange(..)) => {
                self.change_if_free(conn);
                false
            }
            Some(State::Ready(..)) => {
                self.execute(conn);
                false
            }
            Some(State::AwaitingLock(_)) => self.use_write_lock(conn),
            Some(&State::Pages(wait)) => self.advance_page_request(conn, wait),
            Some(State::AwaitingCommit { .. }) => {
                self.try_respond(conn);
                false
            }
            // These states are changed by the event they are waiting for.
            Some(
                State::AwaitingIndex { .. }
                | State::Running
                | State::Sending(_)
                | State::AwaitingRaft(_),
            ) => false,
        }
    }

    /// Handles the next message in a session's buffer. Returns whether that left a request in flight.
    fn take_request(&mut self, conn: &mut Conn) -> bool {
        if conn.gone {
            self.forget(conn);
        } else if !conn.is_backed_up() {
            self.next_message(conn);
        }
        conn.request.is_some()
    }

    fn next_message(&mut self, conn: &mut Conn) {
        let frame = match conn.stage {
            Stage::Handshake => {
                if !conn.handshake() {
                    return self.close_connection(conn);
                }
                match conn.stage {
                    Stage::Handshake => Frame::Incomplete,
                    _ => return self.sessions.wake(conn),
                }
            }
            Stage::Client { .. } => conn.next_frame(self.settings.request_bytes_max()),
            Stage::Peer { .. } => return self.peer_bytes(conn),
        };
        let ends = frame == Frame::Bad || frame == Frame::Incomplete && conn.eof;
        if ends && conn.owed > UNASKED_BYTES {
            // Many earlier responses are still unread, and closing now would drop them from the memory accounting.
            return;
        }
        match frame {
            Frame::Message(header, body) => {
                conn.has_written = false;
                conn.was_isolated = false;
                if let Some(receipts) = conn.receipts() {
                    receipts.sequence = NonZeroU16::new(header.extra);
                }
                conn.asked = (header.kind, self.sessions.stats.micros);
                if !self.continues_transaction(conn) {
                    conn.began = conn.asked.1;
                }
                self.sessions.stats.counters.request(header.kind);
                self.handle(conn, header, &body);
                if conn.request.is_none() {
                    self.sessions.wake_for_next(conn);
                } else if conn.eof {
                    self.sessions
                        .schedule_check(conn, self.now + DISCONNECT_GRACE_MS);
                }
            }
            Frame::TooLarge(size) => {
                let most = self.settings.client_memory_max >> 20;
                let message = format!(
                    "the request has {size} bytes, but the limit is {most} MiB (--client-memory-mib)"
                );
                self.refuse(conn, TOOBIG, &message);
                self.sessions.wake(conn);
            }
            Frame::Bad => self.close_connection(conn),
            Frame::Incomplete if conn.eof => self.close_connection(conn),
            Frame::Incomplete if conn.paused => {
                conn.paused = false;
                self.out.push_back(Output::Resume(conn.id));
            }
            Frame::Incomplete => {}
        }
    }

    /// Dispatches one request. It either gets an immediate response or stays in flight on the connection.
    pub(crate) fn handle(&mut self, conn: &mut Conn, header: Header, body: &Bytes) {
        if let Some(resolve) = Resolve::from_message(&header, body) {
            conn.used = true;
            return match resolve {
                Ok(resolve) => self.resolve(conn, resolve),
                Err(_) => self.close_connection(conn),
            };
        }
        if let Some(batch) = dq_wire::batch::Batch::from_message(&header, body) {
            conn.used = true;
            return match batch {
                Ok(batch) => self.batch(conn, body, &batch),
                Err(_) => self.close_connection(conn),
            };
        }
        if let Some(request) = PageRequest::from_message(&header, body) {
            conn.used = true;
            return match request {
                Ok(request) => {
                    // A commit may keep the pin or the lock for the next transaction.
                    if matches!(
                        request,
                        PageRequest::Pin { .. } | PageRequest::Commit { .. }
                    ) {
                        conn.began = conn.asked.1;
                    }
                    self.page_request(conn, request)
                }
                Err(_) => self.close_connection(conn),
            };
        }
        if let Some(restrict) = Restrict::from_message(&header, body) {
            conn.used = true;
            return match restrict {
                Ok(restrict) => self.restrict(conn, restrict),
                Err(_) => self.close_connection(conn),
            };
        }
        if let Some(terms) = Terms::from_message(&header, body) {
            conn.used = true;
            return match terms {
                Ok(terms) => self.set_terms(conn, terms),
                Err(_) => self.close_connection(conn),
            };
        }
        let request = match WireRequest::decode(&header, body) {
            Ok(request) => request,
            Err(error) => {
                return match error.failure() {
                    Some((code, message)) => self.refuse(conn, code, message),
                    None => self.close_connection(conn),
                };
            }
        };
        let is_first = !std::mem::replace(&mut conn.used, true);
        // A member that has only an old secret is left without rights, and still has to replicate.
        let is_member =
            is_first && conn.origin.may_be_node && matches!(request, WireRequest::Connect { .. });
        if !is_member && access::required(&request).is_some_and(|right| !self.require(conn, right))
        {
            return;
        }
        let size = body.len();
        match request {
            WireRequest::Leader => self.handle_leader_request(conn),
            WireRequest::Client { id } => {
                let heartbeat_ms = match id {
                    dq_wire::header::CLIENT_EXACT_REFUSALS => id,
                    _ => HEARTBEAT_MS,
                };
                self.respond(conn, &Response::Welcome { heartbeat_ms });
            }
            WireRequest::Open { name, flags, vfs } => {
                self.open(conn, name, flags, vfs, SessionId::of_open(body));
            }
            WireRequest::Prepare { schema, db, sql } => {
                let sql = SqlText::within(body, sql);
                let tail = schema == 1;
                self.statement(conn, db, None, Work::Prepare { sql, tail }, size);
            }
            WireRequest::Exec { db, stmt, params } => {
                let work = Work::Exec(Call::new(stmt, params_of(body, params)));
                self.statement(conn, db.into(), Some(stmt), work, size);
            }
            WireRequest::Query { db, stmt, params } => {
                let work = Work::Query(Call::new(stmt, params_of(body, params)));
                self.statement(conn, db.into(), Some(stmt), work, size);
            }
            WireRequest::ExecSql { db, sql, params } => {
                conn.is_restore |= sql == dq_wire::restore::MARKER.as_bytes();
                let text = Text::new(SqlText::within(body, sql), params_of(body, params));
                self.statement(conn, db, None, Work::ExecText(text), size);
            }
            WireRequest::QuerySql { db, sql, params } => {
                let text = Text::new(SqlText::within(body, sql), params_of(body, params));
                self.statement(conn, db, None, Work::QueryText(text), size);
            }
            WireRequest::Finalize { db, stmt } => self.finalize(conn, db, stmt),
            WireRequest::Interrupt { .. } => self.respond(conn, &Response::Empty),
            WireRequest::Connect { id: peer, address } => {
                self.connect(conn, is_first, peer, address, body);
            }
            WireRequest::Add { .. }
            | WireRequest::Move { .. }
            | WireRequest::Assign { .. }
            | WireRequest::Promote { .. }
            | WireRequest::Remove { .. }
            | WireRequest::Transfer { .. } => self.change_members(conn, header, body, &request),
            WireRequest::Handover { id, term } => self.handle_handover(conn, id, term),
            WireRequest::Dump { name } => self.dump(conn, name),
            WireRequest::Cluster { format } => self.send_members(conn, format),
            WireRequest::Databases => self.list_databases(conn),
            WireRequest::Status => self.send_status(conn),
            WireRequest::Statements => self.list_statements(conn),
            WireRequest::SlowStatements => self.list_slow_statements(conn),
            WireRequest::EndStatement { id } => self.end_statement(conn, id),
            WireRequest::Describe { format } => self.describe(conn, format),
            WireRequest::Identity => self.send_identity(conn),
            WireRequest::ReadIndex => self.handle_read_index_request(conn, None),
            WireRequest::FollowerReadIndex(state) => {
                self.handle_read_index_request(conn, Some(state))
            }
            WireRequest::Weight { weight } => {
                self.raft.members.weight = weight;
                self.respond(conn, &Response::Empty);
            }
        }
    }
}

/// Returns the parameters as a slice of the request's bytes.
fn params_of(body: &Bytes, params: Params<'_>) -> ParamsBuf {
    let bytes = params.as_bytes();
    if bytes.is_empty() {
        return ParamsBuf::default();
    }
    // The parameter header was validated when the request was decoded.
    ParamsBuf::decode(body.slice_ref(bytes), params.schema()).unwrap_or_default()
}
