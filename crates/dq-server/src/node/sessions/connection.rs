//! A single accepted connection: its buffer, protocol state and open database.
//!
//! ```text
//!   handshake word ─▶ client ─▶ one request at a time ─▶ …
//!                        └─ CONNECT as the first request ─▶ peer
//! ```
//!
//! As in C dqlite, a client's requests are handled one at a time. Pipelined requests stay in the buffer, and reading
//! pauses when it is full.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU64;

use bytes::{Buf, Bytes, BytesMut};
use dq_vfs::InterruptHandle;
use dq_wire::driver::Driver;
use dq_wire::header::{BODY_SIZE_HARD_MAX, Header, PROTOCOL_LEGACY, PROTOCOL_V1};

use super::memory::MemoryUse;
use crate::exec::{Handle, TypedNull};
use crate::node::raft::cluster_identity::PeerIdentity;
use crate::node::raft::inbound::Receiving;
use crate::node::request::access::Access;
use crate::node::request::admin::Dump;
use crate::node::request::fence::SessionFence;
use crate::node::request::go_client::GoClient;
use crate::node::request::pages::PageSession;
use crate::node::request::receipts::ReceiptSession;
use crate::node::request::{Request, State};
use crate::transaction::Transaction;

/// Identifies a connection; never reused in the life of a node.
pub type ConnId = u64;

/// How many bytes are read ahead while a request is in flight.
pub const READ_AHEAD_BYTES: usize = 64 * 1024;

/// The node does not track the delivery of responses until they add up to this many bytes.
pub const UNASKED_BYTES: usize = 16 * 1024;

/// Backpressure: no further request is handled while more than this many response bytes may be unsent, so that a client
/// that never reads cannot exhaust memory.
pub const UNSENT_BYTES: usize = 256 * 1024;

/// The SQLite memory that each session may use without being charged, in bytes. The connection limit bounds the total.
pub const SQLITE_BYTES: usize = 128 * 1024;

/// The remote end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The remote address, or `None` for a local process on a unix socket.
    pub address: Option<SocketAddr>,
    /// Whether it may send CONNECT and then Raft messages. False if it presented a client-only certificate.
    pub may_be_node: bool,
    /// It is a client in the node's own process.
    pub is_in_process: bool,
}

impl Default for Origin {
    fn default() -> Origin {
        Origin {
            address: None,
            may_be_node: true,
            is_in_process: false,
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
    /// The remote end.
    pub origin: Origin,
    /// Who the client is, and what it may do.
    pub access: Access,
    /// Bytes received and not yet decoded.
    pub buffer: BytesMut,
    /// The protocol of the connection.
    pub stage: Stage,
    /// The client has closed its sending side.
    pub eof: bool,
    /// The socket is closed. A request in flight still completes, but gets no response.
    pub gone: bool,
    /// Its state has been dropped, and it will not be put back into the table.
    pub forgotten: bool,
    /// The I/O layer has been told to stop reading.
    pub paused: bool,
    /// Bytes given to the socket since it was last known to be empty.
    pub unsent: usize,
    /// The part of the unsent responses that is charged to this connection, in bytes.
    pub owed: usize,
    /// The latest request has executed a write.
    pub has_written: bool,
    /// The remaining bytes of a rejected request, which are skipped as they arrive.
    pub skip: u64,
    /// Its contribution to the node's memory totals.
    pub counted: MemoryUse,
    /// The session is in the run queue.
    pub runnable: bool,
    /// At least one request has been received.
    pub used: bool,
    /// When the node next checks whether to interrupt the current statement.
    pub leaves_at: Option<u64>,
    /// The type of the last request, and when it was fully received, in microseconds.
    pub asked: (u8, u64),
    /// When the first request of the open transaction was received, or else the last request, in microseconds.
    pub began: u64,
    /// When the client last sent or took bytes, in milliseconds.
    pub heard_at: u64,
    /// When the node last sent it a response, in milliseconds.
    pub sent_at: u64,
    /// The latest request was an isolated batch, as those of HTTP are, so the SQLite connection has no state to lose.
    pub was_isolated: bool,
    /// The client has asked for a short idle transaction timeout.
    pub has_short_idle_timeout: bool,
    /// The client has said that it restores a backup.
    pub is_restore: bool,
    /// The database that is being dumped.
    pub dumped: Option<Dump>,
    /// The open database.
    pub session: Option<Session>,
    /// Set if go-dqlite has opened a database, unless it did so through a proxy.
    pub go: Option<GoClient>,
    /// The request in flight.
    pub request: Option<Request>,
}

/// The protocol that a connection speaks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Stage {
    /// The first word has not arrived.
    #[default]
    Handshake,
    /// A client. `legacy` only affects the response to LEADER.
    Client {
        /// Pre-1.0 protocol word.
        legacy: bool,
    },
    /// Another node, which sends Raft messages.
    Peer {
        /// The id that the node announced.
        id: u64,
        /// The address that the node announced.
        address: String,
        /// The cluster identity that the node announced.
        identity: PeerIdentity,
        /// The snapshot being received, if any.
        receiving: Option<Receiving>,
    },
}

/// A client's open database.
#[derive(Debug)]
pub struct Session {
    /// Distinguishes the session from an earlier one on the same connection, whose job may still be running.
    pub serial: u64,
    /// Name of the database.
    pub database: Bytes,
    /// The SQLite connection; `None` while a job has it, and in a page session.
    pub handle: Option<Box<Handle>>,
    /// Set if it was opened for page requests instead of SQL.
    pub pages: Option<Box<PageSession>>,
    /// The flags with which a page session was opened, or 0. They tell which two sessions serve one SQLite connection.
    pub(crate) page_flags: u64,
    /// What its commits depend on.
    pub(crate) fence: SessionFence,
    /// How long its client is willing to wait for the write lock, whatever the holder is doing.
    pub(crate) lock_wait_ms: Option<NonZeroU64>,
    /// Set if its client has asked for receipts.
    pub receipts: Option<ReceiptSession>,
    /// How NULL is encoded in boolean and date columns.
    pub typed_null: TypedNull,
    /// The client library, which decides what some error codes mean.
    pub driver: Driver,
    /// Interrupts the running statement.
    pub interrupt: InterruptHandle,
    /// Bytes that SQLite holds for the session, as of the last request.
    pub sqlite: usize,
    /// A statement has run since its caches were last freed.
    pub has_caches: bool,
    /// Its transaction. A page session does not use this.
    pub(crate) transaction: Transaction,
    /// The running job was interrupted for pinning too many old pages.
    pub outdated: bool,
    /// The SQLite connection is unusable, so the session closes before its next statement. Either a transaction that
    /// SQLite had committed was abandoned and still shows in TEMP tables and counters, or an interrupt could not be
    /// cleared.
    pub is_void: bool,
    /// The size of the largest transaction that its SQLite connection allows, in bytes.
    pub transaction_limit: usize,
    /// It is the node's own check of the indexes, to which the statement timeout does not apply.
    pub is_checker: bool,
    /// It was opened read-only and needs no leader.
    pub read_only: bool,
    /// The text encoding that the database had when the SQLite connection was opened. SQLite cannot follow a change of it.
    pub encoding: u32,
    /// The beginning of each prepared statement's SQL, by id, for the activity listing.
    pub texts: BTreeMap<u32, Box<[u8]>>,
}

/// The result of framing the next message in a buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// The message is not complete.
    Incomplete,
    /// A complete message.
    Message(Header, Bytes),
    /// An oversized message. Its body of this many bytes is skipped.
    TooLarge(u64),
    /// A protocol violation, which closes the connection.
    Bad,
}

impl Conn {
    /// Returns the state of the request in flight.
    pub fn state(&self) -> Option<&State> {
        self.request.as_ref().map(|request| &request.state)
    }

    /// Returns whether its database was opened read-only.
    pub fn is_read_only(&self) -> bool {
        self.session.as_ref().is_some_and(|s| s.read_only)
    }

    /// Returns whether it has a session whose transaction satisfies `test`.
    pub(crate) fn transaction_is(&self, test: impl FnOnce(&Transaction) -> bool) -> bool {
        self.session
            .as_ref()
            .is_some_and(|it| test(&it.transaction))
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

    /// Removes the next message from the buffer. An empty body, or one above the protocol's hard limit, is a protocol
    /// violation.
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
            // Give up the allocation, so that the next request reuses recently freed memory and idle connections hold
            // none.
            std::mem::take(&mut self.buffer)
        } else {
            self.buffer.split_to(Header::SIZE + size)
        };
        frame.advance(Header::SIZE);
        if size > READ_AHEAD_BYTES {
            // Copy the rest, which would otherwise keep the large allocation alive for the life of the connection.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Frame::Message(header, frame.freeze())
    }

    /// Skips whatever part of `bytes` belongs to a rejected request, and returns the rest.
    pub fn take_rest<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        let skipped = usize::try_from(self.skip).map_or(bytes.len(), |skip| skip.min(bytes.len()));
        self.skip -= skipped as u64;
        &bytes[skipped..]
    }

    /// Records that the leader is confirmed for the request in flight.
    pub fn leader_is_confirmed(&mut self) {
        if let Some(request) = &mut self.request {
            request.ticket = None;
        }
        // A running job may have moved on to another transaction.
        if let Some(session) = self.session.as_mut().filter(|it| it.handle.is_some()) {
            session.transaction.confirmed();
        }
    }

    /// Returns whether too many responses are unsent to accept another request.
    pub fn is_backed_up(&self) -> bool {
        self.unsent > UNSENT_BYTES || self.dumped.is_some()
    }

    /// Returns the type of the message at the front of the buffer, if it is complete.
    pub fn peek_kind(&self) -> Option<u8> {
        let header = Header::decode(&self.buffer).ok()?;
        let size = usize::try_from(header.body_size()).ok()?;
        (size > 0 && self.buffer.len() - Header::SIZE >= size).then_some(header.kind)
    }

    /// Returns whether the next request cancels the current one, even if that writes.
    pub fn cancels_write(&self) -> bool {
        self.peek_kind() == Some(dq_wire::header::request_type::INTERRUPT)
            && self.buffer[Header::SIZE..]
                .starts_with(&dq_wire::header::INTERRUPT_WRITE.to_le_bytes())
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
