//! Receipts: tells a client what became of a write whose response it never got.
//!
//! Every log entry with pages of a numbered request has a receipt for it, and the last of them holds the response. A
//! missing receipt proves that the request has not committed, and never will, if all of this is true:
//!
//! - This leader has applied an entry of its own term, which decides the entries of all earlier leaders. The client's
//!   OPEN has waited for that.
//! - The request's session has ended, so the request cannot still arrive or run. No session outlives its leadership.
//! - The head that this leader had at that moment is committed.
//! - The client's position is in this log, and no receipt after it has been forgotten.

use std::num::NonZeroU16;

use bytes::Bytes;
use dq_raft::log::generation::Generation;
use dq_wire::DecodeError;
use dq_wire::codes::wire::NOTFOUND;
use dq_wire::pages::LogPosition;
use dq_wire::receipts::{
    RESPONSE_BYTES_MAX, Receipt, Resolution, Resolve, SessionId, WriteId, encode_position,
    fits_receipt,
};
use dq_wire::rights::Right;

use super::{Request, State};
use crate::node::sessions::connection::Conn;
use crate::node::{Output, Replica};

/// The state of a session whose client has asked for receipts.
#[derive(Debug)]
pub struct ReceiptSession {
    id: SessionId,
    /// The number of the current request, if it has one.
    pub(super) sequence: Option<NonZeroU16>,
    /// The last position that the client was sent.
    position: LogPosition,
}

impl ReceiptSession {
    pub(super) fn new(id: SessionId, term: u64) -> ReceiptSession {
        ReceiptSession {
            id,
            sequence: None,
            position: LogPosition { term, index: 0 },
        }
    }

    /// Puts the applied index before a response, unless the client already has it.
    pub(super) fn prepend_position(&mut self, applied: u64, chunks: &mut Vec<Bytes>) {
        if std::mem::replace(&mut self.position.index, applied) == applied {
            return;
        }
        let mut message = Vec::with_capacity(48);
        encode_position(&mut message, self.position);
        match chunks.first_mut() {
            // Copying a short response is cheaper than sending another buffer.
            Some(first) if first.len() <= RESPONSE_BYTES_MAX => {
                message.extend_from_slice(first);
                *first = message.into();
            }
            _ => chunks.insert(0, message.into()),
        }
    }
}

impl Conn {
    pub(super) fn receipts(&mut self) -> Option<&mut ReceiptSession> {
        self.session.as_mut()?.receipts.as_mut()
    }

    /// Returns the id of the current request, if it has asked for a receipt.
    pub(super) fn write_id(&self) -> Option<WriteId> {
        let receipts = self.session.as_ref()?.receipts.as_ref()?;
        Some(WriteId {
            session: receipts.id,
            sequence: receipts.sequence?,
        })
    }
}

impl Replica {
    /// Adds the final response of a request to its receipt, if it has one.
    pub(super) fn complete_receipt(&mut self, conn: &Conn, response: &[u8], has_failed: bool) {
        let (Some(write), Some(session), Some(request)) =
            (conn.write_id(), &conn.session, &conn.request)
        else {
            return;
        };
        let fits = !request.sent_rows && fits_receipt(response);
        // A client takes an omitted response for a success.
        if request.published > 0
            && (fits || !has_failed)
            && let Some(head) = self.leadership.head(&session.database)
        {
            head.complete_receipt(write, if fits { response } else { &[] });
        }
    }

    /// Records the receipts in the trailer of the entry that has just been applied to a database.
    pub(crate) fn record_receipts(&mut self, name: &[u8], trailer: Result<&[u8], DecodeError>) {
        let (index, outcomes) = (self.databases.applied, &mut self.databases.outcomes);
        match trailer.and_then(Receipt::decode_all) {
            Ok(receipts) => {
                for receipt in receipts {
                    outcomes.record_receipt(index, name, receipt);
                }
                outcomes.limit_receipts(self.settings.receipt_bytes_max);
            }
            // The pages are intact, so the node can go on.
            Err(_) => outcomes.forget_receipts(index),
        }
    }

    /// Handles RESOLVE.
    pub(super) fn resolve(&mut self, conn: &mut Conn, resolve: Resolve) {
        let session = conn.session.as_ref().filter(|it| it.receipts.is_some());
        let Some(name) = session.map(|session| session.database.clone()) else {
            return self.refuse(conn, NOTFOUND, "no database opened");
        };
        if !self.require(conn, Right::Write(&name)) {
            return;
        }
        self.end_former_session(&name, resolve.write.session);
        let head = self.leadership.head(&name);
        let head = head.expect("a session that may write has a head");
        let state = State::AwaitingCommit {
            version: head.version.number(),
            response: Vec::new(),
            then: None,
        };
        let mut request = Request::new(state, 0);
        request.resolve = Some(Box::new(resolve));
        // This leader has probably been deposed. It would say "unknown" where its successor knows the outcome.
        if resolve.since.term > self.raft.driver.term() {
            request.ticket = self.raft.driver.read_request(self.now);
        }
        conn.request = Some(request);
    }

    /// Closes the connection that a client has given up on. Nothing that it has not yet published takes effect.
    fn end_former_session(&mut self, name: &Bytes, id: SessionId) {
        let is_former = |_: &Replica, conn: &Conn| {
            conn.session.as_ref().is_some_and(|session| {
                session.receipts.as_ref().is_some_and(|it| it.id == id) && session.database == *name
            })
        };
        self.with_each(is_former, |node, conn| {
            node.close_session(conn);
            node.out.push_back(Output::Cut(conn.id));
            node.forget(conn);
        });
    }

    /// Returns the response to a request that has finished waiting, if it is RESOLVE.
    pub(super) fn resolution(&mut self, conn: &Conn) -> Option<Vec<Bytes>> {
        let Resolve { write, since } = **conn.request.as_ref()?.resolve.as_ref()?;
        let name = &conn.session.as_ref()?.database;
        // A recovery keeps the client's position, but may have dropped the entry after it.
        let is_same_cluster = Generation::of(since.term) == Generation::of(self.raft.driver.term());
        let is_complete = is_same_cluster && self.knows_outcomes_since(since);
        let found = (self.databases.outcomes).find_receipt(name, write, since.index);
        let resolution = match found {
            Some(resolution) => resolution,
            None if is_complete => Resolution::NotCommitted,
            None => Resolution::Unknown,
        };
        self.sessions.stats.counters.resolution(resolution);
        let mut message = Vec::new();
        resolution.encode(&mut message);
        Some(vec![message.into()])
    }
}
