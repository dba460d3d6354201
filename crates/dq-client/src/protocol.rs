//! The client's side of the protocol, without I/O: encodes requests and decodes responses.
//!
//! ```text
//!             send(request, out)                     spare() / filled(n)
//!   caller ─────────────────────────> bytes ... bytes ─────────────────> caller
//!                    │                                      │
//!                    └── expected: queue of responses <─────┘  is_ready(), reply()
//! ```
//!
//! The server answers requests in order, so the expected responses are a queue, with one element per
//! request that has not been answered completely. If a response does not match the front of the queue,
//! the connection cannot be used any more.
//!
//! Two responses have more than one message. A query is answered with ROWS messages, of which the last
//! is marked. An INTERRUPT, which may be sent before a response is complete, is answered with EMPTY:
//! after the rest of that response, or instead of it. [`Protocol::interrupted`] allows for that;
//! [`Protocol::drain`] skips everything up to the EMPTY.
//!
//! The receive buffer grows with the data received, not by the size in a header. A message above the
//! size limit is refused as soon as its header has been received.

use std::collections::VecDeque;
use std::ops::Range;

use dq_wire::header::response_type;
use dq_wire::{DecodeError, Header, PROTOCOL_V1, Request, Response, WORD};

/// Maximum size of a response body in bytes: the largest that C dqlite can send.
pub const RESPONSE_SIZE_MAX: u64 = dq_wire::header::BODY_SIZE_HARD_MAX;

/// Minimum free space in the receive buffer for a read.
const READ_SIZE: usize = 16 * 1024;

/// Maximum size of a receive buffer that is kept for the next response.
const BUFFER_KEPT_MAX: usize = 1 << 20;

/// A response that the server has yet to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    /// One message of this type, or FAILURE.
    One(u8),
    /// ROWS up to the last batch, or FAILURE.
    Rows,
    /// One message of any type, which is skipped.
    Ignored,
    /// All messages up to an EMPTY, which are skipped.
    Interrupted,
}

/// A response, and whether more of them follow.
#[derive(Debug, PartialEq)]
pub struct Reply<'a> {
    /// The message.
    pub response: Response<'a>,
    /// True for the last message of the response; false only for ROWS messages before it.
    pub is_last: bool,
}

/// The protocol state of one connection.
#[derive(Debug, Default)]
pub struct Protocol {
    expected: VecDeque<Expected>,
    /// Received bytes are `buffer[start..end]`; the rest is free.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// An INTERRUPT was sent while the response at the front of `expected` was incomplete.
    interrupted: bool,
}

impl Protocol {
    /// Creates the state of a new connection. Appends the protocol version to `out`, which the server does
    /// not answer.
    pub fn new(out: &mut Vec<u8>) -> Protocol {
        out.extend_from_slice(&PROTOCOL_V1.to_le_bytes());
        Protocol::default()
    }

    /// Appends a request to `out`, and expects its response.
    ///
    /// # Panics
    /// For INTERRUPT, which is not queued ([`Protocol::interrupted`]), and for CONNECT, which ends the
    /// protocol.
    pub fn send(&mut self, request: &Request<'_>, out: &mut Vec<u8>) {
        self.expected.push_back(expected(request));
        request.encode(out);
    }

    /// Appends a request to `out`, and skips its response.
    ///
    /// # Panics
    /// As [`Protocol::send`], and for queries, whose responses may have several messages.
    pub fn send_ignored(&mut self, request: &Request<'_>, out: &mut Vec<u8>) {
        assert!(
            matches!(expected(request), Expected::One(_)),
            "answered with one message"
        );
        self.expected.push_back(Expected::Ignored);
        request.encode(out);
    }

    /// Records that an INTERRUPT was sent after the last request. An EMPTY then follows the response to that
    /// request, or ends it early.
    pub fn interrupted(&mut self) {
        self.interrupted = true;
    }

    /// Records that an INTERRUPT was sent, and skips all messages up to the EMPTY that answers it. After that,
    /// [`Protocol::is_idle`] returns true.
    pub fn drain(&mut self) {
        self.interrupted = false;
        self.expected.clear();
        self.expected.push_back(Expected::Interrupted);
    }

    /// Returns whether no response is expected.
    pub fn is_idle(&self) -> bool {
        self.expected.is_empty()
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
                // Unlike `resize`, this is fast in a program that is not optimised.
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
    /// If `n` exceeds the free space.
    pub fn filled(&mut self, n: usize) {
        assert!(
            n <= self.buffer.len() - self.end,
            "no more than there was room for"
        );
        self.end += n;
    }

    /// Returns the received bytes that are not decoded yet.
    pub fn unread(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Returns whether a complete response has been received. Skips the ones to be ignored.
    ///
    /// # Errors
    /// The server sent an unexpected message, or one above the size limit.
    pub fn is_ready(&mut self) -> Result<bool, DecodeError> {
        while let Some((header, size)) = self.message()? {
            match self.expected.front() {
                Some(Expected::Ignored) => {
                    self.expected.pop_front();
                }
                Some(Expected::Interrupted) => {
                    if header.kind == response_type::EMPTY {
                        self.expected.pop_front();
                    }
                }
                Some(Expected::One(_) | Expected::Rows) => return Ok(true),
                None => return Err(unexpected("unsolicited response")),
            }
            self.start += Header::SIZE + size;
        }
        Ok(false)
    }

    /// Returns whether the next response is a success of which all has been received; `None` if not even its first
    /// message has.
    #[cfg(feature = "tokio")]
    pub(crate) fn is_whole(&mut self) -> Result<Option<bool>, DecodeError> {
        let Some((header, range, expected)) = self.next()? else {
            return Ok(None);
        };
        let body = &self.buffer[range];
        Ok(Some(match expected {
            Expected::One(kind) => header.kind == kind,
            Expected::Rows => header.kind == response_type::ROWS && !ends_in_part(body),
            Expected::Ignored | Expected::Interrupted => false,
        }))
    }

    /// Returns the next response, or `None` if it is not complete yet.
    ///
    /// # Errors
    /// As [`Protocol::is_ready`]. Also if the response does not match the request, or cannot be decoded.
    pub fn reply(&mut self) -> Result<Option<Reply<'_>>, DecodeError> {
        let Some((header, range, expected)) = self.next()? else {
            return Ok(None);
        };
        let body = &self.buffer[range.clone()];
        let is_last = match expected {
            _ if header.kind == response_type::FAILURE => true,
            Expected::Rows if self.interrupted && header.kind == response_type::EMPTY => {
                self.interrupted = false;
                true
            }
            Expected::One(kind) if header.kind == kind => true,
            Expected::Rows if header.kind == response_type::ROWS => !ends_in_part(body),
            _ => return Err(unexpected("response type")),
        };
        let response = Response::decode(&header, body)?;
        if is_last {
            self.expected.pop_front();
            if std::mem::take(&mut self.interrupted) {
                self.expected.push_front(Expected::Interrupted);
            }
        }
        self.start = range.end;
        Ok(Some(Reply { response, is_last }))
    }

    /// Returns the header of the next response, the place of its body, and what is expected of it; `None` if it is not
    /// complete.
    fn next(&mut self) -> Result<Option<(Header, Range<usize>, Expected)>, DecodeError> {
        if !self.is_ready()? {
            return Ok(None);
        }
        let start = self.start + Header::SIZE;
        let next = self.message()?.zip(self.expected.front());
        Ok(next.map(|((header, size), expected)| (header, start..start + size, *expected)))
    }

    /// Returns the header and body size of the first message, if it is complete.
    fn message(&self) -> Result<Option<(Header, usize)>, DecodeError> {
        let received = &self.buffer[self.start..self.end];
        if received.len() < Header::SIZE {
            return Ok(None);
        }
        let header = Header::decode(received)?;
        let size = header.checked_body_size(RESPONSE_SIZE_MAX)?;
        Ok((received.len() - Header::SIZE >= size).then_some((header, size)))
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
        | Request::Statements => {
            return Expected::Rows;
        }
        Request::Leader => response_type::SERVER,
        Request::Client { .. } => response_type::WELCOME,
        Request::Open { .. } => response_type::DB,
        Request::Prepare { .. } => response_type::STMT,
        Request::Exec { .. } | Request::ExecSql { .. } => response_type::RESULT,
        Request::Dump { .. } => response_type::FILES,
        Request::Cluster { .. } => response_type::SERVERS,
        Request::Describe { .. } | Request::Identity | Request::ReadIndex => {
            response_type::METADATA
        }
        Request::Finalize { .. }
        | Request::EndStatement { .. }
        | Request::Add { .. }
        | Request::Assign { .. }
        | Request::Move { .. }
        | Request::Promote { .. }
        | Request::Remove { .. }
        | Request::Transfer { .. }
        | Request::Weight { .. } => response_type::EMPTY,
        Request::Interrupt { .. } | Request::Connect { .. } => {
            unreachable!("not sent through send()")
        }
    })
}

#[cfg(test)]
mod tests;
