//! Answers: made of outcomes, and held until they may leave. They wait for the commit of the versions that they depend on,
//! for a confirmed leader, or for a client that reads.

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_raft::{EntryKind, Payload, ReadRequest, ReadState};
use dq_wire::BARRIER_PAYLOAD;
use dq_wire::response::Response;

use super::listing::ENDED;
use super::requests::{Place, Request, State};
use super::session::{Conn, ConnId, UNASKED_BYTES};
use super::statements::Ran;
use super::{Node, Output};
use crate::error::{INTERRUPTED, LEADERSHIP_LOST, NOT_LEADER, Refusal};
use crate::exec::{Outcome, Work};

/// Codes of errors that may leave at once: they say nothing about data that is not committed.
const DATA_FREE_CODES: [u64; 4] = [5, 517, 10250, 10506];

/// The answer to a request, or a part of it.
struct Reply {
    bytes: Vec<u8>,
    /// Nothing follows.
    is_last: bool,
    /// It says nothing about data that may not be committed.
    is_data_free: bool,
}

/// Answers of a leader that wait until its leadership is confirmed.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    /// The reads that they belong to.
    reads: BTreeMap<ConnId, ReadRequest>,
    /// Index of the last barrier that was proposed for them.
    barrier: u64,
}

impl Unconfirmed {
    /// Returns the number of answers.
    pub(super) fn len(&self) -> usize {
        self.reads.len()
    }

    /// Removes the answer of a session.
    pub(super) fn forget(&mut self, id: ConnId) {
        self.reads.remove(&id);
    }
}

impl Node {
    /// Sends a held answer if it waits for nothing more; otherwise notes what it waits for.
    pub(super) fn settle(&mut self, conn: &mut Conn) {
        let (Some(session), Some(request)) = (&conn.session, &conn.request) else {
            return;
        };
        let State::AwaitingCommit { version, .. } = request.state else {
            return;
        };
        if let Some(database) = self.databases.by_name.get(&session.database)
            && version > database.committed.number()
        {
            if let Some(head) = self.leadership.head(&session.database) {
                head.awaiting.insert((version, conn.id));
            }
            return;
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
        let state = conn.request.as_mut().map(|request| &mut request.state);
        if let Some(state) = state
            && let State::AwaitingCommit { answer, then, .. } =
                std::mem::replace(state, State::Running)
        {
            self.deliver(conn, answer, then);
        }
    }

    /// Lets the answers leave that waited for the leader to be confirmed, if it is.
    pub(super) fn settle_reads(&mut self) {
        self.settle_other_reads();
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        leader.unconfirmed.reads.retain(|id, read| {
            let is_confirmed = self.raft.driver.read_state(read) == ReadState::Confirmed;
            if is_confirmed {
                self.sessions.leader_is_confirmed(*id, read);
            }
            !is_confirmed
        });
    }

    /// Asks the followers to confirm the leader at a turn's end, once for all reads that have arrived since the last
    /// time. If too many voters do not support such requests, a new entry takes their place: one at a time, or reads that
    /// arrive faster than slow disks commit would fill the log.
    pub(super) fn confirm_reads(&mut self) {
        let leader = self.leadership.leader.as_ref();
        let Some(leader) = leader.filter(|_| !self.raft.driver.transferring()) else {
            return;
        };
        let barrier_applied = leader.unconfirmed.barrier <= self.databases.applied;
        let (mut unasked, mut fresh) = (false, false);
        let of_sessions = leader.unconfirmed.reads.values();
        for read in of_sessions.chain(self.leadership.reads.confirming()) {
            let state = self.raft.driver.read_state(read);
            unasked |= state == ReadState::Unasked;
            fresh |= state == ReadState::NeedsEntry;
        }
        if fresh && barrier_applied {
            let barrier = Payload::from(Bytes::from_static(&BARRIER_PAYLOAD));
            let barrier = vec![(EntryKind::Barrier, barrier)];
            let proposed = self.raft.driver.propose(self.now, barrier);
            match (proposed, &mut self.leadership.leader) {
                (Ok(index), Some(leader)) => leader.unconfirmed.barrier = index,
                (Ok(_), None) => {}
                (Err(error), _) => log::debug!("node {}: no barrier: {error}", self.settings.id),
            }
        }
        if unasked {
            self.raft.driver.confirm(self.now);
        }
    }

    /// Sends an answer whose conditions are met. `then` makes more rows.
    fn deliver(&mut self, conn: &mut Conn, pieces: Vec<Bytes>, then: Option<Work>) {
        if !conn.gone {
            self.sessions.answered_at = self.now;
            self.send(conn, pieces, then.is_some());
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
        self.leadership.rows_wait(self.now, conn);
        // An INTERRUPT may have come before the first row.
        self.seen_while_busy(conn);
    }

    /// Handles a socket that has sent everything: there is room for more rows, or for another answer.
    pub(super) fn drained(&mut self, conn: &mut Conn) {
        conn.unsent = 0;
        conn.owed = 0;
        if conn.dumped.take().is_some() {
            self.databases.track(conn);
        }
        match conn.state() {
            Some(State::Sending(_)) => self.sessions.make_ready(conn, Place::Worker),
            Some(_) => {}
            None => self.sessions.wake(conn),
        }
    }

    /// Ends rows in mid-stream: sent rows stay sent, the statement is reset.
    pub(super) fn cut_rows(&mut self, conn: &mut Conn) {
        self.cancel_request(conn);
        self.sessions.finish_request(&self.settings, conn);
    }

    /// Lets the answers leave whose version is committed now.
    pub(super) fn release(&mut self, name: &Bytes) {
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

    /// Returns the error for a request that the end of a leadership has cut short.
    pub(super) fn verdict(request: &Request, proposed: u64) -> &'static Refusal {
        let perhaps = request.published > 0 && request.published <= proposed;
        if perhaps || request.sent_rows {
            &LEADERSHIP_LOST
        } else {
            &NOT_LEADER
        }
    }

    /// Sends pieces to a connection; with `notify`, or if many wait, the shell reports when they have left.
    pub(super) fn send(&mut self, conn: &mut Conn, pieces: Vec<Bytes>, notify: bool) {
        let owed = pieces.iter().map(Bytes::len).sum();
        self.send_shared(conn, pieces, owed, notify);
    }

    /// As [`Node::send`], for pieces of which only `owed` bytes are not shared with others.
    pub(super) fn send_shared(
        &mut self,
        conn: &mut Conn,
        pieces: Vec<Bytes>,
        owed: usize,
        notify: bool,
    ) {
        conn.unsent += pieces.iter().map(Bytes::len).sum::<usize>();
        conn.owed += owed;
        let notify = notify || conn.is_backed_up() || conn.owed > UNASKED_BYTES;
        self.out.push_back(Output::Send {
            conn: conn.id,
            pieces,
            notify,
        });
    }

    pub(super) fn answer(&mut self, conn: &mut Conn, response: &Response<'_>) {
        let mut bytes = Vec::new();
        response.encode(&mut bytes);
        self.send(conn, vec![bytes.into()], false);
    }

    /// Answers a request that has waited.
    pub(super) fn finish(&mut self, conn: &mut Conn, response: &Response<'_>) {
        self.answer(conn, response);
        self.sessions.finish_request(&self.settings, conn);
    }

    pub(super) fn refuse(&mut self, conn: &mut Conn, code: u64, message: &str) {
        self.sessions.measure.counters.failure(code);
        let message = message.as_bytes();
        self.answer(conn, &Response::Failure { code, message });
    }

    pub(super) fn refuse_with(&mut self, conn: &mut Conn, why: &Refusal) {
        self.refuse(conn, why.code, why.message);
    }

    /// Counts the failure of a statement. Returns its message, with the reason if it was interrupted.
    pub(super) fn note_failure(
        &mut self,
        conn: &Conn,
        name: &Bytes,
        code: u64,
        message: Vec<u8>,
    ) -> Vec<u8> {
        self.databases
            .notice_damage(self.settings.id, name, code, &message);
        self.sessions.measure.counters.failure(code);
        match &conn.request {
            Some(request) if code == INTERRUPTED && request.time.exceeded => self.timeout_message(),
            Some(request) if code == INTERRUPTED && request.is_ended => ENDED.into(),
            _ => message,
        }
    }

    /// Encodes the outcome of a job that has answered the request, or made some of its rows.
    fn reply(&mut self, conn: &Conn, name: &Bytes, outcome: Outcome) -> Option<Reply> {
        let mut last = true;
        let mut data_free = false;
        let mut bytes = Vec::new();
        match outcome {
            Outcome::Executed {
                last_insert_id,
                rows_affected,
            } => {
                // The header and two words, without growing twice.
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
            Outcome::Rows { messages, done } => {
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
                    // Earlier statements of the text are done, so the text must not be sent again.
                    code = LEADERSHIP_LOST.code;
                    message = LEADERSHIP_LOST.message.as_bytes().to_vec();
                }
                data_free = messages.is_empty() && DATA_FREE_CODES.contains(&code);
                bytes = messages;
                let message = &self.note_failure(conn, name, code, message);
                Response::Failure { code, message }.encode(&mut bytes);
            }
            Outcome::Yield
            | Outcome::NeedWriteLock
            | Outcome::ReleaseWriteLock
            | Outcome::Elsewhere => return None,
        }
        Some(Reply {
            bytes,
            is_last: last,
            is_data_free: data_free,
        })
    }

    /// Holds the answer of a job back until it may leave.
    pub(super) fn conclude(&mut self, conn: &mut Conn, name: &Bytes, ran: Ran) {
        let (in_transaction, writing) = (ran.in_transaction, ran.writes);
        let Some(reply) = self.reply(conn, name, ran.outcome) else {
            return;
        };
        let (last, data_free) = (reply.is_last, reply.is_data_free);
        let (Some(session), Some(request)) = (&conn.session, &mut conn.request) else {
            return;
        };
        request.sent_rows |= !last;
        // An entry proposed for this request, and applied, confirms the leader too.
        if data_free || request.published > 0 || (in_transaction && session.proven) {
            request.ticket = None;
        }
        let version = if data_free { 0 } else { session.seen };
        request.state = State::AwaitingCommit {
            version,
            answer: vec![reply.bytes.into()],
            then: request.state.take_work().filter(|_| !last),
        };
        if last || !writing {
            self.release_write_lock(conn, name, writing && in_transaction);
        }
        self.sessions.wake(conn);
    }
}
