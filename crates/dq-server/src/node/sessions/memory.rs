//! Memory accounting and limits for connections.
//!
//! Three totals over all client connections are each limited by [`Settings::client_memory_max`]: requests, from their
//! first byte until the response; responses, until they are sent; and SQLite's memory for prepared statements, schemas
//! and caches. Per-connection limits would not be enough, because thousands of connections can each hold one partially
//! received large request. Messages from other nodes have a separate total, limited by [`Settings::peer_memory_max`],
//! because an entry can be as large as a transaction and must get through whatever clients do.
//!
//! When a limit is exceeded, the connections that hold the most are shed first, so small requests keep working. A
//! request that is still arriving is rejected and its remaining bytes are skipped, which keeps the connection usable.
//! SQLite's memory is reduced by closing the SQLite connections of spare sessions, which their clients do not notice, and
//! then by freeing caches. Connections are closed only as a last resort. A single response or message is always allowed,
//! however large.
//!
//! A connection is never closed between executing a write and sending its result, because go-dqlite would repeat the
//! write. Such results have a total of their own, which is limited by refusing further writes.
//!
//! Not counted: database pages (which are shared), temporary files, and the memory of running statements, which has its
//! own [`MemoryBudget`](dq_vfs::MemoryBudget). Each connection also gets two allowances: 16 KiB of responses, for which
//! the node does not track delivery, and [`SQLITE_BYTES`](crate::node::sessions::connection::SQLITE_BYTES) of SQLite memory.
//!
//! [`Settings::client_memory_max`]: crate::config::Settings::client_memory_max
//! [`Settings::peer_memory_max`]: crate::config::Settings::peer_memory_max

use std::ops::{AddAssign, SubAssign};

use bytes::{Bytes, BytesMut};
use dq_wire::header::Header;

use super::connection::{Conn, ConnId, SQLITE_BYTES, Stage, UNASKED_BYTES, UNSENT_BYTES};
use crate::config::Settings;
use crate::error::REQUEST_MEMORY_FULL;
use crate::exec::Handle;
use crate::node::request::State;
use crate::node::{Output, Replica, Sessions};

/// A connection's memory use, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemoryUse {
    /// Requests, both buffered and in flight.
    pub requests: usize,
    /// Responses to requests that have not written, both held back and being sent.
    pub responses: usize,
    /// Responses to requests that have written.
    pub results: usize,
    /// Partially received messages from another node.
    pub peers: usize,
    /// SQLite: statements, schema and cache, beyond [`SQLITE_BYTES`].
    pub sqlite: usize,
}

impl AddAssign for MemoryUse {
    fn add_assign(&mut self, more: MemoryUse) {
        self.requests += more.requests;
        self.responses += more.responses;
        self.results += more.results;
        self.peers += more.peers;
        self.sqlite += more.sqlite;
    }
}

impl SubAssign for MemoryUse {
    fn sub_assign(&mut self, less: MemoryUse) {
        self.requests -= less.requests;
        self.responses -= less.responses;
        self.results -= less.results;
        self.peers -= less.peers;
        self.sqlite -= less.sqlite;
    }
}

impl Conn {
    /// Returns the connection's memory use.
    pub fn held(&self) -> MemoryUse {
        let in_flight = self.request.as_ref();
        let response = match self.state() {
            Some(State::AwaitingCommit { response, .. }) => response.iter().map(Bytes::len).sum(),
            _ if self.gone => 0,
            _ => self.batch().map_or(0, |batch| batch.response_size),
        };
        let owed = match self.owed {
            0..=UNASKED_BYTES => 0,
            owed => owed,
        };
        let mut held = MemoryUse {
            requests: self.sheddable_input() + in_flight.map_or(0, |request| request.size),
            ..MemoryUse::default()
        };
        if let Stage::Peer { .. } = self.stage {
            held.peers = self.buffer.len();
        } else if self.awaits_result() {
            held.results = owed + response;
        } else {
            held.responses = owed + response;
        }
        // One that awaits a result cannot be closed, so it only counts while it has caches to free.
        let idle = self.session.as_ref().filter(|it| it.handle.is_some());
        let idle = idle.filter(|it| it.has_caches || !self.awaits_result());
        held.sqlite = idle.map_or(0, |it| it.sqlite.saturating_sub(SQLITE_BYTES));
        held
    }

    /// Returns whether it has executed a write whose result is held back, or is large and not sent yet.
    fn awaits_result(&self) -> bool {
        self.has_written && (self.request.is_some() || self.owed > UNASKED_BYTES)
    }

    /// Returns whether buffered input has to wait. Little of it is read ahead then.
    fn is_busy(&self) -> bool {
        self.request.is_some() || self.is_backed_up()
    }

    /// Returns its SQLite connection, if no request and no transaction is using it.
    fn idle_handle(&self) -> Option<&Handle> {
        let handle = self.session.as_ref()?.handle.as_deref()?;
        let is_idle = self.request.is_none() && self.buffer.is_empty() && handle.autocommit();
        is_idle.then_some(handle)
    }

    /// Returns whether its SQLite connection is only kept for reuse, and a new one would do as well.
    fn is_spare(&self) -> bool {
        self.was_isolated && self.idle_handle().is_some_and(|it| !it.has_statements())
    }

    fn has_caches(&self) -> bool {
        self.session.as_ref().is_some_and(|it| it.has_caches)
    }

    fn free_caches(&mut self) {
        if let Some(session) = &mut self.session {
            if let Some(handle) = &mut session.handle {
                handle.free_caches();
            }
            session.has_caches = false;
            session.measure();
        }
    }

    /// Returns how many buffered bytes of requests can be dropped.
    fn sheddable_input(&self) -> usize {
        match self.stage {
            Stage::Peer { .. } => 0,
            _ if self.awaits_result() && self.is_busy() => 0,
            Stage::Handshake | Stage::Client { .. } => self.buffer.len(),
        }
    }
}

impl Sessions {
    /// Returns the connection that holds the most, unless it is the only large one and the rest fit within `max`.
    pub(crate) fn too_large(&self, max: usize, of: impl Fn(&MemoryUse) -> usize) -> Option<ConnId> {
        let largest = self.iter().max_by_key(|conn| of(&conn.counted))?;
        let sizes = || self.iter().map(|conn| of(&conn.counted));
        let rest = sizes().sum::<usize>() - of(&largest.counted);
        let others = sizes().filter(|size| *size > UNSENT_BYTES).nth(1).is_some();
        (others || rest > max).then_some(largest.id)
    }

    /// Returns whether new writes have to be refused until clients have read the results of earlier ones.
    pub(crate) fn has_too_many_results(&self, settings: &Settings) -> bool {
        let max = settings.client_memory_max;
        self.held.results > max && self.too_large(max, |held| held.results).is_some()
    }
}

impl Replica {
    /// Returns the total accounted memory of all connections, in bytes.
    pub fn held_bytes(&self) -> usize {
        let MemoryUse {
            requests,
            responses,
            results,
            peers,
            sqlite,
        } = self.sessions.held;
        requests + responses + results + peers + sqlite
    }

    /// Sheds the connections that hold the most until every total is within its limit.
    pub(crate) fn shed_connections(&mut self) {
        let max = self.settings.client_memory_max;
        while self.sessions.held.requests > max {
            let largest = self
                .sessions
                .iter()
                .max_by_key(|conn| conn.sheddable_input());
            let Some(conn) = largest.filter(|conn| conn.sheddable_input() > 0) else {
                // Only in-flight requests remain. They will finish on their own, and no large one is admitted
                // meanwhile.
                break;
            };
            self.with(conn.id, |node, conn| {
                let sending = !conn.is_busy();
                match (&conn.stage, Header::decode(&conn.buffer)) {
                    (Stage::Client { .. }, Ok(header)) if sending => node.skip(conn, &header),
                    _ => node.shed(conn, "unread requests"),
                }
            });
        }
        while self.sessions.held.responses > max {
            let Some(id) = self.sessions.too_large(max, |held| held.responses) else {
                break;
            };
            self.with(id, |node, conn| node.shed(conn, "unread responses"));
        }
        while self.sessions.held.peers > self.settings.peer_memory_max {
            let Some(id) = self
                .sessions
                .too_large(self.settings.peer_memory_max, |held| held.peers)
            else {
                break;
            };
            self.with(id, |node, conn| {
                node.shed(conn, "messages from other nodes")
            });
        }
        while self.sessions.held.sqlite > max && self.reduce_sqlite_memory(max) {}
    }

    /// Takes the least disruptive step that frees some of SQLite's memory. Returns false if there is none.
    fn reduce_sqlite_memory(&mut self, max: usize) -> bool {
        let holders = || self.sessions.iter().filter(|conn| conn.counted.sqlite > 0);
        let spares = holders().filter(|conn| conn.is_spare());
        if let Some(oldest) = spares.min_by_key(|conn| conn.asked.1) {
            self.with(oldest.id, Replica::shrink_spare);
            return true;
        }
        let Some(largest) = holders().max_by_key(|conn| (conn.has_caches(), conn.counted.sqlite))
        else {
            return false;
        };
        if largest.has_caches() {
            self.with(largest.id, |_, conn| conn.free_caches());
            return true;
        }
        if largest.request.is_some() && self.sessions.too_large(max, |held| held.sqlite).is_none() {
            // A statement's current row can be as large as a response.
            return false;
        }
        // A pool reopens an idle connection, but a small one must not pay for a greedy client.
        let is_alike = |conn: &&Conn| conn.counted.sqlite >= largest.counted.sqlite / 2;
        let idle = holders()
            .filter(is_alike)
            .filter(|conn| conn.idle_handle().is_some());
        let closed = idle
            .max_by_key(|conn| conn.counted.sqlite)
            .unwrap_or(largest);
        self.with(closed.id, |node, conn| {
            let of = "prepared statements and schemas";
            if node.end_go_transaction(conn) {
                node.log_shedding(conn, "rolled back the transaction", of);
            } else {
                node.shed(conn, of);
            }
        });
        true
    }

    /// Frees a spare session's caches, or else its schema. The client's connection stays open, because a write may already
    /// be on its way.
    fn shrink_spare(&mut self, conn: &mut Conn) {
        if conn.has_caches() {
            conn.free_caches();
        } else {
            conn.was_isolated = false;
            self.renew_session(conn, true);
        }
    }

    /// Rejects a partially received request and skips the rest of its body.
    fn skip(&mut self, conn: &mut Conn, header: &Header) {
        log::warn!(
            "node {}: request of {} bytes refused: the requests of all clients have reached --client-memory-mib",
            self.settings.id,
            header.body_size()
        );
        let here = conn.buffer.len().saturating_sub(Header::SIZE) as u64;
        conn.skip = header.body_size().saturating_sub(here);
        conn.buffer = BytesMut::new();
        self.refuse_with(conn, &REQUEST_MEMORY_FULL);
    }

    fn log_shedding(&self, conn: &Conn, action: &str, of: &str) {
        log::warn!(
            "node {}: {action} of {}: {of} have reached --client-memory-mib",
            self.settings.id,
            conn.origin
        );
    }

    /// Closes a connection. Its request in flight has not written anything, and is cancelled.
    fn shed(&mut self, conn: &mut Conn, of: &str) {
        self.log_shedding(conn, "closed the connection", of);
        self.close_session(conn);
        if conn.has_written {
            // The result may still be in the send queue.
            self.close_connection(conn);
        } else {
            self.out.push_back(Output::Cut(conn.id));
            self.forget(conn);
        }
    }
}
