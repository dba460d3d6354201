//! The client side of the wire protocol as a sans-I/O state machine, which encodes requests and decodes responses.
//!
//! ```text
//!             send(request, out)                     spare() / filled(n)
//!   caller ─────────────────────────> bytes ... bytes ─────────────────> caller
//!                    │                                      │
//!                    └── queue of outstanding requests <────┘  is_ready(), reply()
//! ```
//!
//! Requests can be pipelined. The server responds in order, so the protocol keeps a queue with one entry per
//! outstanding request. A response that does not match the front of the queue makes the connection unusable.
//!
//! Every request has an entry, including INTERRUPT and requests whose responses are ignored, and only its own response
//! removes it. The response to a query is a series of ROWS messages, the last of which is marked. The response to
//! INTERRUPT is EMPTY, which either follows the previous response or replaces its remaining rows.
//!
//! The receive buffer grows with the data actually received, not with the size claimed in a header. An oversized
//! message is rejected as soon as its header arrives.

use std::collections::VecDeque;
use std::ops::Range;

use dq_wire::batch::Batch;
use dq_wire::header::response_type;
use dq_wire::pages::{LogPosition, PageRequest, message_type};
use dq_wire::receipts::{self, Resolve};
use dq_wire::rights::Restrict;
use dq_wire::terms::Terms;
use dq_wire::{DecodeError, Header, PROTOCOL_V1, Request, Response, WORD};

/// Maximum size of a response body in bytes: the largest that C dqlite can send.
pub const RESPONSE_SIZE_MAX: u64 = dq_wire::header::BODY_SIZE_HARD_MAX;

/// Minimum free space in the receive buffer for a read.
const READ_SIZE: usize = 16 * 1024;

/// Maximum size of a receive buffer that is kept for the next response.
const BUFFER_KEPT_MAX: usize = 1 << 20;

/// Maximum size of a body that [`Protocol::take_part`] leaves whole.
const WHOLE_MAX: u64 = 64 * 1024;

/// A request whose response is not complete yet.
#[derive(Debug, Clone, Copy)]
struct Outstanding {
    expected: Expected,
    /// The response is returned to the caller. Otherwise it is checked and skipped.
    is_wanted: bool,
}

/// The messages that answer a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    /// One message of this type, or FAILURE.
    One(u8),
    /// ROWS up to the last batch, or FAILURE.
    Rows,
    /// The EMPTY that answers an INTERRUPT.
    Interrupt,
}

/// A complete message at the front of the buffer, matched to the front of the queue.
struct Message {
    header: Header,
    body: Range<usize>,
    is_wanted: bool,
    /// The number of requests whose responses end with it.
    completes: usize,
}

/// One message of a response.
#[derive(Debug, PartialEq)]
pub struct Reply<'a> {
    /// The message.
    pub response: Response<'a>,
    /// True for the last message of the response; false only for ROWS messages before it.
    pub is_last: bool,
}

/// A [`Reply`] that is not decoded yet.
pub(crate) struct RawReply<'a> {
    pub(crate) header: Header,
    pub(crate) body: &'a [u8],
    pub(crate) is_last: bool,
}

impl<'a> RawReply<'a> {
    pub(crate) fn decode(self) -> Result<Reply<'a>, DecodeError> {
        Ok(Reply {
            response: Response::decode(&self.header, self.body)?,
            is_last: self.is_last,
        })
    }
}

/// The protocol state of one connection.
#[derive(Debug, Default)]
pub struct Protocol {
    outstanding: VecDeque<Outstanding>,
    /// Received bytes are `buffer[start..end]`; the rest is free.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// The last log position that the server has sent. Only one that keeps receipts does.
    position: Option<LogPosition>,
}

impl Protocol {
    /// Creates the state of a new connection. Appends the protocol version to `out`, which the server does
    /// not answer.
    pub fn new(out: &mut Vec<u8>) -> Protocol {
        out.extend_from_slice(&PROTOCOL_V1.to_le_bytes());
        Protocol::default()
    }

    /// Encodes a request into `out`, and records that its response is expected.
    ///
    /// # Panics
    /// Panics for INTERRUPT, which the caller must send itself (see [`Protocol::interrupted`]), and for CONNECT, which
    /// switches to a different protocol.
    pub fn send(&mut self, request: &Request<'_>, out: &mut Vec<u8>) {
        self.expect(expected(request), true);
        request.encode(out);
    }

    /// Like [`Protocol::send`], for a batch.
    pub(crate) fn send_batch(&mut self, batch: &Batch<'_>, out: &mut Vec<u8>) {
        self.expect(Expected::One(response_type::RESULTS), true);
        batch.encode(out);
    }

    /// Like [`Protocol::send`], for a page request that has a response.
    pub(crate) fn send_pages(&mut self, request: &PageRequest<'_>, out: &mut Vec<u8>) {
        self.expect(Expected::One(message_type::PAGES), true);
        request.encode(out);
    }

    /// Like [`Protocol::send`], for RESTRICT.
    pub(crate) fn send_restrict(&mut self, request: &Restrict, out: &mut Vec<u8>) {
        self.expect(Expected::One(response_type::EMPTY), true);
        request.encode(out);
    }

    /// Like [`Protocol::send`], for TERMS. The response is skipped unless it `is_wanted`.
    pub(crate) fn send_terms(&mut self, request: &Terms, is_wanted: bool, out: &mut Vec<u8>) {
        self.expect(Expected::One(response_type::EMPTY), is_wanted);
        request.encode(out);
    }

    /// Like [`Protocol::send`], for RESOLVE.
    pub(crate) fn send_resolve(&mut self, request: &Resolve, out: &mut Vec<u8>) {
        self.expect(Expected::One(receipts::RESOLUTION), true);
        request.encode(out);
    }

    pub(crate) fn position(&self) -> Option<LogPosition> {
        self.position
    }

    /// Discards the received bytes, and makes `response` the next message for the caller.
    pub(crate) fn replace_response(&mut self, response: &[u8]) {
        self.outstanding.retain(|request| request.is_wanted);
        (self.buffer, self.start, self.end) = (response.to_vec(), 0, response.len());
    }

    /// Returns the code and the message of the next response if it is a FAILURE, without consuming it.
    pub(crate) fn peek_failure(&mut self) -> Option<(u64, &[u8])> {
        let next = self.next().ok()?;
        let next = next.filter(|it| it.header.kind == response_type::FAILURE)?;
        match Response::decode(&next.header, &self.buffer[next.body]) {
            Ok(Response::Failure { code, message }) => Some((code, message)),
            _ => None,
        }
    }

    /// Encodes a request into `out`. Its response will be discarded.
    ///
    /// # Panics
    /// See [`Protocol::send`].
    pub fn send_ignored(&mut self, request: &Request<'_>, out: &mut Vec<u8>) {
        self.expect(expected(request), false);
        request.encode(out);
    }

    /// Records that one INTERRUPT was sent after the last request. An EMPTY then follows the response to that
    /// request, or ends it early.
    pub fn interrupted(&mut self) {
        if self.outstanding.back().map(|last| last.expected) != Some(Expected::Interrupt) {
            self.expect(Expected::Interrupt, false);
        }
    }

    /// Like [`Protocol::interrupted`], but also discards the responses to all outstanding requests. Once the last one
    /// has been discarded, [`Protocol::is_idle`] returns true.
    pub fn drain(&mut self) {
        self.interrupted();
        for request in &mut self.outstanding {
            request.is_wanted = false;
        }
    }

    fn expect(&mut self, expected: Expected, is_wanted: bool) {
        self.outstanding.push_back(Outstanding {
            expected,
            is_wanted,
        });
    }

    /// Returns whether no response is expected.
    pub fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Returns whether [`Protocol::reply`] has yet to return the end of a response.
    pub(crate) fn owes_reply(&self) -> bool {
        self.outstanding.iter().any(|request| request.is_wanted)
    }

    /// Returns free space for received bytes, never empty. Call [`Protocol::filled`] with the number of bytes
    /// read into it.
    pub fn spare(&mut self) -> &mut [u8] {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            if self.buffer.len() > BUFFER_KEPT_MAX {
                // Do not keep the memory of a large response while the connection is idle.
                self.buffer = Vec::new();
            }
        }
        if self.buffer.len() - self.end < READ_SIZE {
            // Move the bytes to the front if that frees enough space, otherwise double the buffer.
            if self.start > 0 {
                self.buffer.copy_within(self.start..self.end, 0);
                (self.start, self.end) = (0, self.end - self.start);
            }
            if self.buffer.len() - self.end < READ_SIZE {
                // Unlike `resize`, this is also fast in debug builds.
                let mut larger = vec![0; (self.buffer.len() * 2).max(2 * READ_SIZE)];
                larger[..self.end].copy_from_slice(&self.buffer[..self.end]);
                self.buffer = larger;
            }
        }
        &mut self.buffer[self.end..]
    }

    /// Records that `n` bytes were read into [`Protocol::spare`].
    ///
    /// # Panics
    /// Panics if `n` exceeds the free space.
    pub fn filled(&mut self, n: usize) {
        assert!(
            n <= self.buffer.len() - self.end,
            "`n` exceeds the free space"
        );
        self.end += n;
    }

    /// Returns the received bytes that are not decoded yet.
    pub fn unread(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Returns whether a complete message is available, after discarding ignored responses.
    ///
    /// # Errors
    /// Fails if the server sent an unexpected or oversized message.
    pub fn is_ready(&mut self) -> Result<bool, DecodeError> {
        Ok(self.next()?.is_some())
    }

    /// Returns whether the next response is both complete and successful, or `None` if its first message has not
    /// arrived yet.
    #[cfg(feature = "tokio")]
    pub(crate) fn is_whole(&mut self) -> Result<Option<bool>, DecodeError> {
        let is_whole =
            |next: Message| next.completes > 0 && next.header.kind != response_type::FAILURE;
        Ok(self.next()?.map(is_whole))
    }

    /// Returns the next message, or `None` if it has not fully arrived.
    ///
    /// # Errors
    /// See [`Protocol::is_ready`]. Also fails if the message cannot be decoded.
    pub fn reply(&mut self) -> Result<Option<Reply<'_>>, DecodeError> {
        self.raw_reply()?.map(RawReply::decode).transpose()
    }

    /// Like [`Protocol::reply`], without decoding the body.
    pub(crate) fn raw_reply(&mut self) -> Result<Option<RawReply<'_>>, DecodeError> {
        let Some(message) = self.next()? else {
            return Ok(None);
        };
        self.consume(&message);
        Ok(Some(RawReply {
            header: message.header,
            body: &self.buffer[message.body],
            is_last: message.completes > 0,
        }))
    }

    /// Moves what has arrived of a large ROWS message to `out`, so that it need not be held whole. Call this only after
    /// [`Protocol::is_ready`] has returned false. Returns whether anything was moved.
    ///
    /// The rest takes the place of the message, under a header of its own. From then on `is_continued` has to be set,
    /// which leaves that header out.
    pub(crate) fn take_part(&mut self, out: &mut Vec<u8>, is_continued: bool) -> bool {
        let Ok(mut header) = Header::decode(self.unread()) else {
            return false;
        };
        // The last word, which says whether more rows follow, has not arrived completely.
        let words = self.unread().len() / WORD - 1;
        let is_large = is_continued || header.body_size() > WHOLE_MAX;
        if header.kind != response_type::ROWS || !is_large || words == 0 {
            return false;
        }
        let skipped = if is_continued { Header::SIZE } else { 0 };
        out.extend_from_slice(&self.unread()[skipped..Header::SIZE + words * WORD]);
        self.start += words * WORD;
        header.words -= u32::try_from(words).expect("they are fewer than the message has");
        self.buffer[self.start..][..Header::SIZE].copy_from_slice(&header.encode());
        true
    }

    /// Discards ignored messages and returns the next one, or `None` if it is incomplete.
    fn next(&mut self) -> Result<Option<Message>, DecodeError> {
        loop {
            match self.message()? {
                Some(message) if message.header.kind == receipts::POSITION => {
                    self.consume(&message);
                    self.position = Some(receipts::decode_position(&self.buffer[message.body])?);
                }
                Some(message) if !message.is_wanted => self.consume(&message),
                next => return Ok(next),
            }
        }
    }

    fn consume(&mut self, message: &Message) {
        self.outstanding.drain(..message.completes);
        self.start = message.body.end;
    }

    /// Returns the first message, if it is complete.
    fn message(&self) -> Result<Option<Message>, DecodeError> {
        let received = self.unread();
        if received.len() < Header::SIZE {
            return Ok(None);
        }
        let header = Header::decode(received)?;
        let size = header.checked_body_size(RESPONSE_SIZE_MAX)?;
        let Some(body) = received[Header::SIZE..].get(..size) else {
            return Ok(None);
        };
        let Some(request) = self.outstanding.front() else {
            return Err(unexpected("unsolicited response"));
        };
        let following = self.outstanding.get(1).map(|next| next.expected);
        let completes = match (request.expected, header.kind) {
            (_, receipts::POSITION) => 0,
            (Expected::Interrupt, response_type::EMPTY) => 1,
            (Expected::One(_) | Expected::Rows, response_type::FAILURE) => 1,
            (Expected::One(expected), kind) if kind == expected => 1,
            (Expected::Rows, response_type::ROWS) => usize::from(!ends_in_part(body)),
            (Expected::Rows, response_type::EMPTY) if following == Some(Expected::Interrupt) => 2,
            _ => return Err(unexpected("response type")),
        };
        let start = self.start + Header::SIZE;
        Ok(Some(Message {
            header,
            body: start..start + size,
            is_wanted: request.is_wanted,
            completes,
        }))
    }
}

/// Returns whether another ROWS message follows. The last word of the body should be the end marker, which
/// decoding the rows verifies.
fn ends_in_part(body: &[u8]) -> bool {
    const PART: [u8; WORD] = [0xee; WORD];
    body.ends_with(&PART)
}

fn unexpected(field: &'static str) -> DecodeError {
    DecodeError::Malformed { field, offset: 0 }
}

fn expected(request: &Request<'_>) -> Expected {
    Expected::One(match request {
        Request::Query { .. }
        | Request::QuerySql { .. }
        | Request::Databases
        | Request::Status
        | Request::Statements
        | Request::SlowStatements => {
            return Expected::Rows;
        }
        Request::Leader => response_type::SERVER,
        Request::Client { .. } => response_type::WELCOME,
        Request::Open { .. } => response_type::DB,
        Request::Prepare { .. } => response_type::STMT,
        Request::Exec { .. } | Request::ExecSql { .. } => response_type::RESULT,
        Request::Dump { .. } => response_type::FILES,
        Request::Cluster { .. } => response_type::SERVERS,
        Request::Describe { .. }
        | Request::Identity
        | Request::ReadIndex
        | Request::FollowerReadIndex(_) => response_type::METADATA,
        Request::Finalize { .. }
        | Request::EndStatement { .. }
        | Request::Add { .. }
        | Request::Assign { .. }
        | Request::Move { .. }
        | Request::Promote { .. }
        | Request::Remove { .. }
        | Request::Transfer { .. }
        | Request::Handover { .. }
        | Request::Weight { .. } => response_type::EMPTY,
        Request::Interrupt { .. } | Request::Connect { .. } => {
            unreachable!("not sent through send()")
        }
    })
}

#[cfg(test)]
mod tests;
