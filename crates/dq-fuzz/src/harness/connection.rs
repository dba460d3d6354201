//! The remote end of a connection to the node.

use std::collections::VecDeque;

use bytes::Bytes;
use dq_wire::batch::Results;
use dq_wire::header::{Header, response_type};
use dq_wire::pages::PageResponse;
use dq_wire::pages::message_type::PAGES;
use dq_wire::response::Response;

use crate::coverage::Coverage;

#[derive(Debug, Default)]
pub(super) struct Connection {
    /// Bytes buffered while the node has paused reading.
    pub(super) inbox: VecDeque<Bytes>,
    pub(super) paused: bool,
    /// An incomplete response.
    partial: Vec<u8>,
    /// Complete responses: the type, and the error code or number of changed rows.
    pub(super) responses: Vec<(u8, u64)>,
    /// The same responses in full, if the test has asked for them.
    pub(super) messages: Option<Vec<(Header, Vec<u8>)>>,
    /// Whether the node wants to be notified when the client reads.
    pub(super) notify: bool,
    pub(super) reading: bool,
    /// The peer's id if this is a peer connection, whose output is not decoded.
    pub(super) peer: Option<u64>,
}

impl Connection {
    /// Returns a connection whose remote end is reading.
    pub(super) fn new(peer: Option<u64>) -> Connection {
        Connection {
            reading: true,
            peer,
            ..Connection::default()
        }
    }

    /// Receives response bytes, and checks that each complete message decodes.
    pub(super) fn take(&mut self, chunks: &[Bytes], coverage: &mut Coverage) {
        if self.peer.is_some() {
            return;
        }
        for chunk in chunks {
            self.partial.extend_from_slice(chunk);
        }
        let mut at = 0;
        while let Ok(header) = Header::decode(&self.partial[at..]) {
            let size = usize::try_from(header.body_size()).expect("responses fit in memory");
            let start = at + Header::SIZE;
            let Some(body) = self.partial.get(start..start + size) else {
                break;
            };
            // These two can only be decoded if the request is known.
            let plain = !matches!(header.kind, response_type::SERVER | response_type::SERVERS);
            let kind = header.kind;
            let response = match Response::decode(&header, body) {
                Err(error) if kind == response_type::RESULTS => {
                    let mut results = Results::decode(body).expect("results have a body");
                    assert!(results.all(|result| result.is_ok()), "they can be decoded");
                    Err(error)
                }
                Err(error) if kind == PAGES => {
                    PageResponse::decode(body).expect("a page response can be decoded");
                    coverage.note("response: pages");
                    Err(error)
                }
                Err(error) if plain => {
                    panic!("a response of type {kind} cannot be decoded: {error}")
                }
                response => response.inspect(|response| coverage.note(name(response))),
            };
            let value = match response {
                Ok(Response::Failure { code, .. }) => code,
                Ok(Response::Result { rows_affected, .. }) => rows_affected,
                _ => 0,
            };
            self.responses.push((kind, value));
            if let Some(messages) = &mut self.messages {
                messages.push((header, body.to_vec()));
            }
            at = start + size;
        }
        self.partial.drain(..at);
    }
}

/// Returns the event name of a response, for [`Coverage`].
fn name(response: &Response<'_>) -> &'static str {
    match response {
        Response::Failure { code, .. } => match code {
            1 => "response: SQL error",
            5 => "response: busy",
            7 => "response: no memory",
            9 => "response: interrupted",
            12 => "response: not found",
            13 => "response: disk full",
            19 | 787 | 1555 | 2067 => "response: constraint",
            10250 => "response: not leader",
            10506 => "response: leadership lost",
            _ => "response: other failure",
        },
        Response::Db { .. } => "response: database",
        Response::Stmt { .. } => "response: statement",
        Response::Result { .. } => "response: result",
        Response::Rows(_) => "response: rows",
        Response::Files { .. } => "response: files",
        _ => "response: other",
    }
}
