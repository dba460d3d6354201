//! One accepted connection: its bytes, its protocol, and its open database.
//!
//! ```text
//!   handshake word ─▶ client ─▶ one request at a time ─▶ …
//!                        └─ CONNECT as the first request ─▶ peer
//! ```
//!
//! A client's next request is looked at only when the answer to the last one has left, as in C dqlite. Requests that
//! arrive earlier stay in the buffer, and reading pauses when it is full enough.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use bytes::{Buf, Bytes, BytesMut};
use dq_vfs::{InterruptHandle, TxnState};
use dq_wire::header::{BODY_SIZE_HARD_MAX, Header, PROTOCOL_LEGACY, PROTOCOL_V1};

use super::memory::Held;
use super::questions::Dump;
use super::requests::{Request, State};
use super::streams::Receiving;
use crate::exec::{Handle, TypedNull};

/// Identifies a connection; never reused in the life of a node.
pub type ConnId = u64;

/// Bytes read ahead while a request is at work.
pub const READ_AHEAD_BYTES: usize = 64 * 1024;

/// Bytes of answers up to which the node does not track whether they have left.
pub const UNASKED_BYTES: usize = 16 * 1024;

/// Bytes of answers given to the socket, and not known to have left it, above which no further request is looked at:
/// a client that never reads its answers must not fill the memory.
pub const UNSENT_BYTES: usize = 256 * 1024;

/// Bytes of SQLite's memory that each session may take uncounted: the sum is bounded by the number of connections.
pub const SQLITE_BYTES: usize = 128 * 1024;

/// The other side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The address of its socket; `None` for a process on this machine, through a unix socket.
    pub address: Option<SocketAddr>,
    /// Set if CONNECT is allowed, after which raft messages are accepted from the other side. A certificate for clients
    /// only does not allow it.
    pub may_be_node: bool,
}

impl Default for Origin {
    fn default() -> Origin {
        Origin {
            address: None,
            may_be_node: true,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => address.fmt(f),
            None => f.write_str("a local process"),
        }
    }
}

/// A connection and the state of its protocol.
#[derive(Debug, Default)]
pub struct Conn {
    /// Its id.
    pub id: ConnId,
    /// The other side.
    pub origin: Origin,
    /// Bytes received and not yet decoded.
    pub buffer: BytesMut,
    /// The protocol of the connection.
    pub stage: Stage,
    /// The client has closed its sending side.
    pub eof: bool,
    /// The socket is closed; the request at work is finished for its effect only.
    pub gone: bool,
    /// Its state is dropped, and nothing continues it any more.
    pub forgotten: bool,
    /// The shell has been told to stop reading.
    pub paused: bool,
    /// Bytes given to the socket since it was last known to be empty.
    pub unsent: usize,
    /// Bytes of answers made for this connection alone that are not known to have left its socket.
    pub owed: usize,
    /// Remaining bytes of a refused request, which are skipped as they arrive.
    pub skip: u64,
    /// The part of its memory that is counted in the node's sums.
    pub counted: Held,
    /// The session is in the run queue.
    pub runnable: bool,
    /// A request was answered on this connection.
    pub used: bool,
    /// The time at which the node checks whether to interrupt the statement at work.
    pub leaves_at: Option<u64>,
    /// Type of the last request, and the time at which it was complete, in the microseconds that durations are
    /// measured with.
    pub asked: (u8, u64),
    /// The client has asked for a short idle transaction timeout.
    pub has_short_idle_timeout: bool,
    /// The database that is being dumped.
    pub dumped: Option<Dump>,
    /// The open database.
    pub session: Option<Session>,
    /// The request at work.
    pub request: Option<Request>,
}

/// The protocol that a connection speaks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Stage {
    /// The first word has not arrived.
    #[default]
    Handshake,
    /// A client; `legacy` changes the answer to LEADER only.
    Client {
        /// Pre-1.0 protocol word.
        legacy: bool,
    },
    /// Another node, which sends raft messages.
    Peer {
        /// The id that the node has given.
        id: u64,
        /// The address that the node has given.
        address: String,
        /// A snapshot that is arriving.
        receiving: Option<Receiving>,
    },
}

/// A client's open database.
#[derive(Debug)]
pub struct Session {
    /// Tells the session from an earlier one on the same connection, whose job may still be running.
    pub serial: u64,
    /// Name of the database.
    pub database: Bytes,
    /// The SQLite connection; `None` while a job has it.
    pub handle: Option<Box<Handle>>,
    /// The form in which NULL is sent from typed columns.
    pub typed_null: TypedNull,
    /// Interrupts the statement that runs.
    pub interrupt: InterruptHandle,
    /// Bytes that SQLite holds for the session, as of the last request.
    pub sqlite: usize,
    /// Highest version that the session has pinned or published.
    pub seen: u64,
    /// The leader has been confirmed since the open transaction pinned its version. The version does not change, so
    /// no further confirmation is needed before the transaction ends.
    pub proven: bool,
    /// The session's transaction or statement was ended because it kept too many old pages, and the client has not
    /// been told.
    pub outdated: bool,
    /// The session ends before its next statement, since its SQLite connection cannot be used any more. Either a transaction
    /// that SQLite has committed was given up, and TEMP tables and counters still show it, or it is stuck in an interrupt.
    pub is_void: bool,
    /// The largest transaction that its SQLite connection allows, bytes.
    pub transaction_limit: usize,
    /// It was opened to read only, and needs no leader.
    pub read_only: bool,
    /// The text encoding that the database had when the SQLite connection was opened.
    pub encoding: u8,
    /// The beginnings of the texts of prepared statements, by id, for operators.
    pub texts: BTreeMap<u32, Box<[u8]>>,
}

/// The next message of a buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// The message is not complete.
    Incomplete,
    /// A complete message.
    Message(Header, Bytes),
    /// The header of a message of this many bytes, which are skipped.
    TooLarge(u64),
    /// Bytes that end the connection.
    Bad,
}

impl Conn {
    /// Returns the state of the request at work.
    pub fn state(&self) -> Option<&State> {
        self.request.as_ref().map(|request| &request.state)
    }

    /// Returns whether its database was opened to read only.
    pub fn is_read_only(&self) -> bool {
        self.session.as_ref().is_some_and(|s| s.read_only)
    }

    /// Takes the protocol word off the buffer, once it has arrived. Returns false if the protocol is unknown.
    pub fn handshake(&mut self) -> bool {
        let Some(word) = self.buffer.first_chunk::<8>() else {
            return true;
        };
        let legacy = match u64::from_le_bytes(*word) {
            PROTOCOL_V1 => false,
            PROTOCOL_LEGACY => true,
            _ => return false,
        };
        let _ = self.buffer.split_to(8);
        self.stage = Stage::Client { legacy };
        true
    }

    /// Takes the next message off the buffer. Empty bodies, and those that no server takes, are bad.
    pub fn next_frame(&mut self, limit: u64) -> Frame {
        let Ok(header) = Header::decode(&self.buffer) else {
            return Frame::Incomplete;
        };
        let size = header.body_size();
        if size == 0 || size > BODY_SIZE_HARD_MAX {
            return Frame::Bad;
        }
        if size > limit {
            self.skip = size;
            let arrived = self.buffer.split_off(Header::SIZE);
            self.buffer = BytesMut::from(self.take_rest(&arrived));
            return Frame::TooLarge(size);
        }
        let Ok(size) = usize::try_from(size) else {
            return Frame::Bad;
        };
        if self.buffer.len() - Header::SIZE < size {
            return Frame::Incomplete;
        }
        let mut frame = if self.buffer.len() == Header::SIZE + size {
            // The next request gets memory that another one has just used, and an idle connection keeps none.
            std::mem::take(&mut self.buffer)
        } else {
            self.buffer.split_to(Header::SIZE + size)
        };
        frame.advance(Header::SIZE);
        if size > READ_AHEAD_BYTES {
            // The rest shares the memory of the large message, and would keep it for as long as the connection lives.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Frame::Message(header, frame.freeze())
    }

    /// Returns what is behind the refused request in bytes that have arrived.
    pub fn take_rest<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        let skipped = usize::try_from(self.skip).map_or(bytes.len(), |skip| skip.min(bytes.len()));
        self.skip -= skipped as u64;
        &bytes[skipped..]
    }

    /// Notes that the leader is confirmed for the request at work.
    pub fn leader_is_confirmed(&mut self) {
        if let Some(request) = &mut self.request {
            request.ticket = None;
        }
        if let Some(session) = &mut self.session {
            // The confirmation covers only the version that is pinned by now.
            session.proven = session
                .handle
                .as_ref()
                .is_some_and(|handle| !handle.autocommit() && handle.txn_state() != TxnState::None);
        }
    }

    /// Returns whether too many answers are unsent for more requests.
    pub fn is_backed_up(&self) -> bool {
        self.unsent > UNSENT_BYTES
    }

    /// Returns the type of the message at the front of the buffer, if it is complete.
    pub fn peek_kind(&self) -> Option<u8> {
        let header = Header::decode(&self.buffer).ok()?;
        let size = usize::try_from(header.body_size()).ok()?;
        (size > 0 && self.buffer.len() - Header::SIZE >= size).then_some(header.kind)
    }
}

impl Session {
    /// Updates the size of SQLite's memory, unless a job has the connection.
    pub fn measure(&mut self) {
        if let Some(handle) = &self.handle {
            self.sqlite = handle.memory();
        }
    }
}
