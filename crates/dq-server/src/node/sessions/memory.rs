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
//! Other connections are closed. A single response or message is always allowed, however large.
//!
//! Not counted: database pages (which are shared), temporary files, and the memory of running statements, which has its
//! own [`MemoryBudget`](dq_vfs::MemoryBudget). Each connection also gets two allowances: 16 KiB of responses, for which
//! the node does not track delivery, and [`SQLITE_BYTES`](crate::node::sessions::connection::SQLITE_BYTES) of SQLite memory.
//!
//! [`Settings::client_memory_max`]: crate::config::Settings::client_memory_max
//! [`Settings::peer_memory_max`]: crate::config::Settings::peer_memory_max

use std::ops::{AddAssign, SubAssign};

use bytes::{Bytes, BytesMut};
use dq_raft::Usage;
use dq_vfs::PAGE_SIZE;
use dq_wire::header::Header;

use super::connection::{Conn, ConnId, SQLITE_BYTES, Stage, UNASKED_BYTES, UNSENT_BYTES};
use crate::config::Settings;
use crate::error::REQUEST_MEMORY_FULL;
use crate::node::databases::Database;
use crate::node::leader::Leader;
use crate::node::leader::head::Head;
use crate::node::raft::inbound::INCOMING_SNAPSHOTS_MAX;
use crate::node::request::State;
use crate::node::{Replica, Sessions};

/// A connection's memory use, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemoryUse {
    /// Requests, both buffered and in flight.
    pub requests: usize,
    /// Responses, both held back and being sent.
    pub responses: usize,
    /// Partially received messages from another node.
    pub peers: usize,
    /// SQLite: statements, schema and cache, beyond [`SQLITE_BYTES`].
    pub sqlite: usize,
}

impl AddAssign for MemoryUse {
    fn add_assign(&mut self, more: MemoryUse) {
        self.requests += more.requests;
        self.responses += more.responses;
        self.peers += more.peers;
        self.sqlite += more.sqlite;
    }
}

impl SubAssign for MemoryUse {
    fn sub_assign(&mut self, less: MemoryUse) {
        self.requests -= less.requests;
        self.responses -= less.responses;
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
        let (arriving, peers) = match self.stage {
            Stage::Peer { .. } => (0, self.buffer.len()),
            Stage::Handshake | Stage::Client { .. } => (self.buffer.len(), 0),
        };
        MemoryUse {
            requests: arriving + in_flight.map_or(0, |request| request.size),
            responses: owed + response,
            peers,
            sqlite: self
                .session
                .as_ref()
                .map_or(0, |session| session.sqlite.saturating_sub(SQLITE_BYTES)),
        }
    }
}

/// Pairs an amount in use with its limit.
fn usage(what: &'static str, held: usize, bound: usize) -> Usage {
    Usage {
        what,
        held: held as u64,
        bound: bound as u64,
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

    fn usage(&self, settings: &Settings, see: &mut impl FnMut(Usage)) {
        let clients = settings.client_memory_max;
        let in_flight = |conn: &Conn| conn.request.as_ref().map_or(0, |request| request.size);
        // The largest connection is only looked up when the total is over the limit.
        let with_largest = |of: fn(&MemoryUse) -> usize, max: usize| {
            if of(&self.held) > max {
                max + self.iter().map(|conn| of(&conn.counted)).max().unwrap_or(0)
            } else {
                max
            }
        };
        let with_work = |max: usize| {
            if self.held.requests > max {
                max.max(self.iter().map(in_flight).sum())
            } else {
                max
            }
        };
        let held = &self.held;
        see(usage(
            "bytes of requests",
            held.requests,
            with_work(clients),
        ));
        let bound = with_largest(|held| held.responses, clients);
        see(usage("bytes of responses", held.responses, bound));
        let bound = with_largest(|held| held.sqlite, clients);
        see(usage(
            "bytes that SQLite holds for clients",
            held.sqlite,
            bound,
        ));
        let bound = with_largest(|held| held.peers, settings.peer_memory_max);
        see(usage("bytes of messages of peers", held.peers, bound));
        see(usage(
            "snapshots that arrive",
            self.receivers.len(),
            INCOMING_SNAPSHOTS_MAX,
        ));
        see(usage(
            "clients that leave",
            self.scheduled_checks(),
            self.len(),
        ));
    }
}

impl Leader {
    fn usage(&self, settings: &Settings, connections: usize, see: &mut impl FnMut(Usage)) {
        let sum = |of: fn(&Head) -> usize| self.heads.values().map(of).sum::<usize>();
        // Each database may have started one transaction just before the limit was reached.
        let bound = settings.uncommitted_bytes_max + sum(|head| head.largest);
        let held = self.pipeline.bytes();
        see(usage("bytes executed and not applied", held, bound));
        for (what, held) in [
            ("requests before the start", self.awaiting_start.len()),
            ("reads to be confirmed", self.unconfirmed.len()),
            ("writers that wait", sum(|head| head.lock.waiting())),
            ("responses awaiting commit", sum(|head| head.awaiting.len())),
        ] {
            see(usage(what, held, connections));
        }
    }
}

impl Replica {
    /// Returns the total accounted memory of all connections, in bytes.
    pub fn held_bytes(&self) -> usize {
        let MemoryUse {
            requests,
            responses,
            peers,
            sqlite,
        } = self.sessions.held;
        requests + responses + peers + sqlite
    }

    /// Sheds the connections that hold the most until every total is within its limit.
    pub(crate) fn shed_connections(&mut self) {
        let max = self.settings.client_memory_max;
        while self.sessions.held.requests > max {
            let waiting = |conn: &Conn| match conn.stage {
                Stage::Peer { .. } => 0,
                Stage::Handshake | Stage::Client { .. } => conn.buffer.len(),
            };
            let largest = self.sessions.iter().max_by_key(|conn| waiting(conn));
            let Some(conn) = largest.filter(|conn| waiting(conn) > 0) else {
                // Only in-flight requests remain. They will finish on their own, and no large one is admitted
                // meanwhile.
                break;
            };
            self.with(conn.id, |node, conn| {
                let sending = conn.request.is_none() && !conn.is_backed_up();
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
        while self.sessions.held.sqlite > max {
            let held = |conn: &&Conn| conn.counted.sqlite;
            let Some(id) = self.sessions.iter().max_by_key(held).map(|conn| conn.id) else {
                break;
            };
            // A statement's current row can be as large as a response.
            let is_alone = self.sessions.too_large(max, |held| held.sqlite).is_none();
            let mut is_freed = true;
            self.with(id, |node, conn| is_freed = node.free_sqlite(conn, is_alone));
            if !is_freed {
                break;
            }
        }
    }

    /// Frees a connection's SQLite memory by clearing its statement cache or, failing that, closing it. Returns false
    /// if it is spared because it has a request in flight and is the only large one (`is_alone`).
    fn free_sqlite(&mut self, conn: &mut Conn, is_alone: bool) -> bool {
        if let Some(session) = &mut conn.session
            && (session.handle.as_mut()).is_some_and(|handle| handle.clear_statement_cache())
        {
            session.measure();
            return true;
        }
        if conn.request.is_some() && is_alone {
            return false;
        }
        self.shed(conn, "prepared statements and schemas");
        true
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

    /// Closes a connection immediately, dropping queued responses. A request in flight still takes effect.
    fn shed(&mut self, conn: &mut Conn, of: &str) {
        log::warn!(
            "node {}: closed the connection of {}: {of} have reached --client-memory-mib",
            self.settings.id,
            conn.origin
        );
        conn.buffer = BytesMut::new();
        conn.owed = 0;
        if let Some(session) = &mut conn.session {
            // The memory is freed with the session, which a request in flight may still need.
            session.sqlite = 0;
        }
        let state = conn.request.as_mut().map(|request| &mut request.state);
        if let Some(State::AwaitingCommit { response, .. }) = state {
            response.clear();
        }
        self.abort_connection(conn);
    }

    /// Reports each resource in use along with its limit. Meant for tests, since it may visit every connection.
    pub fn usage(&self, mut see: impl FnMut(Usage)) {
        self.sessions.usage(&self.settings, &mut see);
        let leader = self.leadership.leader.as_ref();
        if let Some(leader) = leader {
            leader.usage(&self.settings, self.sessions.len(), &mut see);
        }
        let old_pages_max = self.settings.old_pages_max / PAGE_SIZE;
        see(usage(
            "old pages for readers",
            usize::try_from(self.databases.pins.at_most()).unwrap_or(usize::MAX),
            old_pages_max + old_pages_max / 16,
        ));
        let is_unused = |(name, database): &(&Bytes, &Database)| {
            database.is_unused(leader.and_then(|leader| leader.heads.get(*name)))
        };
        let unused = self.databases.by_name.iter().filter(is_unused).count();
        see(usage("databases without content and user", unused, 0));
        for usage in &self.raft.driver.usage() {
            see(*usage);
        }
    }
}
