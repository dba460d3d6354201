//! Inbound Raft traffic: messages and snapshots from other nodes.
//!
//! A thread in the I/O layer stores and loads an incoming snapshot in one pass. Raft sees the snapshot once it is on
//! disk under a temporary name and its databases are in memory. When Raft installs it, those databases atomically
//! replace all others.

use std::{fmt, io};

use dq_raft::{Message, PeerId, ReceiveError, SnapshotError, SnapshotMeta};
use dq_wire::raft_rpc::Greeting;

use super::cluster_identity::PeerIdentity;
use super::codec::{self, BadMessage, Received};
use crate::node::databases::apply::Databases;
use crate::node::sessions::connection::{Conn, ConnId, Stage};
use crate::node::{Output, Replica};

/// The maximum length of a node's address, in bytes.
const ADDRESS_BYTES_MAX: usize = 4096;

/// Backpressure: reading pauses when this many bytes of an incoming snapshot are waiting to be stored.
pub(crate) const SNAPSHOT_PENDING_BYTES: usize = 4 << 20;

/// The maximum number of concurrent incoming snapshots. Each needs a thread and a file.
pub(crate) const INCOMING_SNAPSHOTS_MAX: usize = 4;

/// Why a peer's stream is closed.
#[derive(Debug)]
enum StreamError {
    /// A message cannot be decoded.
    Malformed(BadMessage),
    /// Raft rejected a message.
    Rejected(ReceiveError),
}

impl fmt::Display for StreamError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(error) => error.fmt(f),
            Self::Rejected(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for StreamError {}

/// Why a snapshot from a leader is not installed.
#[derive(Debug)]
pub enum IncomingSnapshotError {
    /// The thread that would store it cannot be started.
    Spawn(io::Error),
    /// Its files cannot be created or completed.
    Store(SnapshotError),
    /// Its data is malformed, ends early, or cannot be written as it arrives.
    Load(io::Error),
    /// Raft rejected it.
    Rejected(ReceiveError),
}

impl fmt::Display for IncomingSnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Spawn(error) => write!(f, "cannot start a thread: {error}"),
            Self::Store(error) => error.fmt(f),
            Self::Load(error) => error.fmt(f),
            Self::Rejected(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for IncomingSnapshotError {}

/// A snapshot that is on disk under a temporary name, with its databases, or the reason why it is unusable.
pub type ReceivedSnapshot = Result<(SnapshotMeta, Databases), IncomingSnapshotError>;

/// A snapshot being received from a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receiving {
    /// The leader's term.
    pub term: u64,
    /// The last index in the snapshot.
    pub index: u64,
    /// The bytes still to be received.
    pub left: u64,
    /// Bytes passed on and not yet stored.
    pub pending: usize,
}

impl Conn {
    pub(crate) fn is_receiving(&self) -> bool {
        matches!(
            self.stage,
            Stage::Peer {
                receiving: Some(_),
                ..
            }
        )
    }
}

impl Replica {
    /// Handles the messages in a peer's buffer.
    pub(crate) fn peer_bytes(&mut self, conn: &mut Conn) {
        if let Stage::Peer { id, .. } = conn.stage {
            self.raft.driver.bytes_arrived(self.now, id);
        }
        if let Err(why) = self.take_messages(conn) {
            log::warn!(
                "node {}: closed a node's connection from {}: {why}",
                self.settings.id,
                conn.origin
            );
            self.close_connection(conn);
        } else if conn.eof && !conn.is_receiving() && !conn.forgotten {
            self.close_connection(conn);
        }
        self.raft.mark_due();
    }

    fn take_messages(&mut self, conn: &mut Conn) -> Result<(), StreamError> {
        let id = conn.id;
        while !conn.forgotten {
            let Conn {
                buffer,
                stage:
                    Stage::Peer {
                        id: from,
                        address,
                        identity,
                        receiving,
                    },
                paused,
                ..
            } = conn
            else {
                return Ok(());
            };
            if let Some(receiving) = receiving {
                if receiving.left == 0 {
                    return Ok(());
                }
                let size = usize::try_from(receiving.left)
                    .unwrap_or(usize::MAX)
                    .min(buffer.len());
                if size == 0 {
                    return Ok(());
                }
                receiving.left -= size as u64;
                receiving.pending += size;
                if receiving.pending > SNAPSHOT_PENDING_BYTES && !*paused {
                    *paused = true;
                    self.out.push_back(Output::Pause(id));
                }
                let bytes = buffer.split_to(size).freeze();
                self.out.push_back(Output::SnapshotData(id, bytes));
                continue;
            }
            let Some(received) = codec::take(buffer).map_err(StreamError::Malformed)? else {
                if let Some(term) = codec::arriving_term(buffer) {
                    self.raft.driver.append_arriving(self.now, *from, term);
                }
                return Ok(());
            };
            let from = PeerId {
                id: *from,
                address: address.clone(),
            };
            let term = match &received {
                Received::Message(message) => message.term(),
                Received::Snapshot { term, .. } => *term,
            };
            if !self.admits_term(&from, *identity, term) {
                self.close_connection(conn);
                return Ok(());
            }
            match received {
                Received::Message(Message::RequestVote(_))
                    if *identity == PeerIdentity::Missing
                        && !self.may_vote_without_identity(&from) => {}
                Received::Message(message) => {
                    if let Message::TimeoutNow { term, .. } = message {
                        self.leadership.transfer.offered_term = term.saturating_add(1);
                    }
                    self.raft
                        .receive(self.now, &from, *identity, message)
                        .map_err(StreamError::Rejected)?;
                    self.suspect_c_dqlite();
                }
                Received::Snapshot {
                    term,
                    meta,
                    data_size,
                } => {
                    *receiving = Some(Receiving {
                        term,
                        index: meta.index,
                        left: data_size,
                        pending: 0,
                    });
                    self.raft.was_sent_snapshot |= term >= self.raft.driver.term();
                    self.sessions.receivers.insert(id);
                    self.limit_incoming_snapshots(conn);
                    self.out
                        .push_back(Output::ReceiveSnapshot(id, Box::new(meta), data_size));
                }
            }
        }
        Ok(())
    }

    /// Aborts the oldest incoming snapshots if there are too many. Their senders have most likely gone and started
    /// over.
    fn limit_incoming_snapshots(&mut self, newest: &mut Conn) {
        let receivers = &self.sessions.receivers;
        let excess = receivers.len().saturating_sub(INCOMING_SNAPSHOTS_MAX);
        let oldest: Vec<ConnId> = receivers.iter().copied().take(excess).collect();
        for id in oldest {
            if id == newest.id {
                self.abort_incoming_snapshot(newest)
            } else {
                self.with(id, Replica::abort_incoming_snapshot)
            }
        }
    }

    fn abort_incoming_snapshot(&mut self, conn: &mut Conn) {
        log::warn!(
            "node {}: closed a node's connection from {}: too many snapshots are being received at once",
            self.settings.id,
            conn.origin
        );
        self.abort_connection(conn);
    }

    /// Resumes reading once enough of a snapshot's data has been stored.
    pub(crate) fn snapshot_stored(&mut self, conn: &mut Conn, size: usize) {
        let Stage::Peer {
            receiving: Some(receiving),
            ..
        } = &mut conn.stage
        else {
            return;
        };
        receiving.pending = receiving.pending.saturating_sub(size);
        if receiving.pending < SNAPSHOT_PENDING_BYTES / 2 && conn.paused {
            conn.paused = false;
            self.out.push_back(Output::Resume(conn.id));
        }
    }

    /// Handles a snapshot that has been received and verified, or found unusable.
    pub(crate) fn snapshot_received(&mut self, id: ConnId, received: ReceivedSnapshot) {
        let stage = self.sessions.get_mut(id).map(|conn| &mut conn.stage);
        let Some(Stage::Peer {
            id: from,
            address,
            identity,
            receiving,
            ..
        }) = stage
        else {
            return self.discard(received);
        };
        let Some(Receiving { term, index, .. }) = receiving.take() else {
            return self.discard(received);
        };
        let from = PeerId {
            id: *from,
            address: address.clone(),
        };
        let identity = *identity;
        self.sessions.receivers.remove(&id);
        let outcome = received.and_then(|(meta, databases)| {
            log::info!(
                "node {}: snapshot at {} arrived",
                self.settings.id,
                meta.index
            );
            let arrived = &mut self.databases.arrived;
            arrived.push((meta.clone(), databases));
            let message = Message::InstallSnapshot {
                term,
                meta: meta.clone(),
            };
            let taken = self.raft.receive(self.now, &from, identity, message);
            taken
                .map_err(IncomingSnapshotError::Rejected)
                .inspect_err(|_| {
                    arrived.retain(|(arrived, _)| *arrived != meta);
                    self.out.push_back(Output::Discard(Box::new(meta)));
                })
        });
        if let Err(why) = outcome {
            log::warn!(
                "node {}: refused a snapshot from {}: {why}",
                self.settings.id,
                from.id
            );
            self.raft.driver.refuse_snapshot(from.id, term, index);
            self.with(id, Replica::close_connection);
        }
        self.raft.mark_due();
        self.sessions.wake_by_id(id);
    }

    /// Deletes the temporary files of a snapshot whose sender has gone.
    fn discard(&mut self, received: ReceivedSnapshot) {
        if let Ok((meta, _)) = received {
            self.out.push_back(Output::Discard(Box::new(meta)));
        }
    }

    /// Handles CONNECT, which turns the connection into a peer stream and must be its first request. `body` is the
    /// whole request body.
    pub(crate) fn connect(
        &mut self,
        conn: &mut Conn,
        is_first: bool,
        peer: u64,
        address: &[u8],
        body: &[u8],
    ) {
        let address = String::from_utf8_lossy(address).into_owned();
        if !is_first || peer == 0 || address.len() > ADDRESS_BYTES_MAX {
            return self.close_connection(conn);
        }
        if !conn.origin.may_be_node {
            self.sessions
                .log_client_as_node(self.now, self.settings.id, peer, &address);
            return self.close_connection(conn);
        }
        let greeting = Greeting::decode(body);
        if !self.admits(peer, &address, greeting) {
            return self.close_connection(conn);
        }
        log::debug!(
            "node {}: peer {peer} at {address} connected",
            self.settings.id
        );
        conn.stage = Stage::Peer {
            id: peer,
            address,
            identity: PeerIdentity::of(greeting),
            receiving: None,
        };
    }
}
