//! Decoding responses for the simulated clients.

use bytes::{Bytes, BytesMut};
use dq_wire::pages::LogPosition;
use dq_wire::pages::message_type::PAGES;
use dq_wire::receipts::{POSITION, RESOLUTION, decode_position};
use dq_wire::{Header, Response, Role, RowsEnd, Value, ValueRef};

/// The reason why a request has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The node's error code and message.
    Refused(u64, String),
    /// The request may have been executed.
    Unknown,
}

impl Failure {
    /// Returns whether the request definitely had no effect and can be retried. Code 12 means that a leadership change
    /// closed the database between two requests, 7 and 10 that the request or its result needs too much memory, and 13
    /// that the disk is full.
    pub(crate) fn had_no_effect(&self) -> bool {
        matches!(
            self,
            Failure::Refused(5 | 7 | 10 | 12 | 13 | 517 | 10250, _)
        ) && !self.is_unknown()
    }

    /// Returns whether the node has lost leadership and closed the database.
    pub(crate) fn ends_session(&self) -> bool {
        matches!(self, Failure::Refused(12 | 10250 | 10506, _))
    }

    /// Returns true if the request may have been executed.
    pub(crate) fn is_unknown(&self) -> bool {
        match self {
            // The entry waits in the log for a majority that has disk space.
            Failure::Refused(10, message) => message.contains("may still commit"),
            _ => matches!(self, Failure::Refused(10506, _) | Failure::Unknown),
        }
    }
}

/// A successful response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Reply {
    /// Rows affected, and the last row's id.
    Done(u64, u64),
    Rows(Vec<Vec<Value>>),
    /// The leader's address; empty if none is known.
    Leader(String),
    Statement(u32),
    Members(Vec<(u64, Role)>),
    /// The body of a response to a page request.
    Pages(Bytes),
    /// The message that precedes a response in a session with receipts.
    Position(LogPosition),
    /// The body of a response to RESOLVE.
    Resolution(Bytes),
    /// A response with no content of interest.
    Empty,
}

#[derive(Debug)]
pub(super) enum Frame {
    /// Rows, and whether they are the last.
    Rows(Vec<Vec<Value>>, bool),
    /// A single-message response.
    Reply(Result<Reply, Failure>),
}

/// Takes a complete response from the buffer, accumulating rows until the last batch.
pub(crate) fn take_reply(
    buffer: &mut BytesMut,
    rows: &mut Vec<Vec<Value>>,
) -> Option<Result<Reply, Failure>> {
    loop {
        match take_frame(buffer)? {
            Frame::Rows(mut more, done) => {
                rows.append(&mut more);
                if done {
                    return Some(Ok(Reply::Rows(std::mem::take(rows))));
                }
            }
            Frame::Reply(reply) => return Some(reply),
        }
    }
}

pub(super) fn take_frame(buffer: &mut BytesMut) -> Option<Frame> {
    let header = Header::decode(buffer).ok()?;
    let size = Header::SIZE + usize::try_from(header.body_size()).ok()?;
    if buffer.len() < size {
        return None;
    }
    let message = buffer.split_to(size).freeze();
    let body = message.slice(Header::SIZE..);
    match header.kind {
        PAGES => return Some(Frame::Reply(Ok(Reply::Pages(body)))),
        RESOLUTION => return Some(Frame::Reply(Ok(Reply::Resolution(body)))),
        POSITION => {
            let position = decode_position(&body).expect("a node's response is valid");
            return Some(Frame::Reply(Ok(Reply::Position(position))));
        }
        _ => {}
    }
    let Ok(response) = Response::decode(&header, &body) else {
        return Some(Frame::Reply(Err(Failure::Unknown)));
    };
    Some(Frame::Reply(match response {
        Response::Failure { code, message } => {
            let text = String::from_utf8_lossy(message).into_owned();
            // The clients name no VFS, so inside a transaction they find some codes only in the message.
            let real = || {
                text.strip_suffix(')')?
                    .rsplit_once(" (code ")?
                    .1
                    .parse()
                    .ok()
            };
            let code = real().filter(|_| code == 1).unwrap_or(code);
            Err(Failure::Refused(code, text))
        }
        Response::Server { address, .. } => {
            Ok(Reply::Leader(String::from_utf8_lossy(address).into_owned()))
        }
        Response::Result {
            rows_affected,
            last_insert_id,
        } => Ok(Reply::Done(rows_affected, last_insert_id)),
        Response::Stmt { id, .. } => Ok(Reply::Statement(id)),
        Response::Servers { list } => Ok(Reply::Members(
            list.iter().map(|server| (server.id, server.role)).collect(),
        )),
        Response::Rows(mut batch) => {
            let (mut row, mut rows) = (Vec::new(), Vec::new());
            while let Ok(true) = batch.next_row(&mut row) {
                rows.push(row.iter().map(ValueRef::to_value).collect());
            }
            match batch.end() {
                Some(end) => return Some(Frame::Rows(rows, end == RowsEnd::Done)),
                None => Err(Failure::Unknown),
            }
        }
        _ => Ok(Reply::Empty),
    }))
}
