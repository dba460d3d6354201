//! Outbound Raft traffic: one write-only stream to each other node. [`reconnect`](super::reconnect) decides when to open
//! it.
//!
//! Raft retransmits lost messages, so delivery is best effort. While a peer is disconnected only the newest messages
//! are kept, and a peer that stops reading is disconnected once its queue is full. Snapshots use a separate stream so
//! that they do not block heartbeats.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::Sender;
use dq_raft::log::identity::ClusterId;
use dq_tls::Trust;
use dq_wire::Configuration;
use mio::event::Event;
use mio::{Registry, Token};

use super::keepalive::Keepalive;
use super::probe;
use super::reconnect::{Dial, Outbound};
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::net::dial::{Connector, DIAL_TIMEOUT, Link};
use crate::io::net::listener::Stream;
use crate::io::net::socket::Socket;
use crate::io::sys::threads;
use crate::node::raft::cluster_identity::{Meeting, meet_asked};
use crate::node::sessions::connection::ConnId;

/// A peer is disconnected when its send queue exceeds this many bytes, not counting the largest message.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// Reconnect when data stays unacknowledged for this long. TCP backs off exponentially, so after a partition heals, the
/// old stream would stay silent for about as long again.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(6);

/// How often the members are checked for lookups that are due.
const LOOK_AHEAD_MS: u64 = 250;

/// The outgoing streams to all peers.
#[derive(Debug)]
pub(crate) struct Peers {
    connector: Connector,
    mailbox: Mailbox,
    streams: Outbound<Connection>,
    tokens: BTreeMap<ConnId, u64>,
    /// Receives the addresses of nodes that suggest this one may be in the wrong cluster. `None` if cluster identities
    /// are not in use.
    doubts: Option<Sender<String>>,
    /// The last TLS error logged for each peer.
    logged_errors: BTreeMap<u64, String>,
    keepalive: Option<Keepalive>,
    /// The CAs and revocations of the last reload, for streams whose handshake came before it.
    trust: Option<Arc<Trust>>,
    next_look_ahead: u64,
}

#[derive(Debug)]
struct Connection {
    token: ConnId,
    socket: Socket,
    /// The size of the largest message since the queue was last empty.
    largest: usize,
}

impl Peers {
    /// Returns an empty set of peers. `heartbeat_ms` is the leader's heartbeat interval, which scales the reconnect
    /// backoff.
    pub(crate) fn new(connector: Connector, mailbox: Mailbox, heartbeat_ms: u64) -> Peers {
        Peers {
            connector,
            mailbox,
            streams: Outbound::new(heartbeat_ms),
            tokens: BTreeMap::new(),
            doubts: None,
            logged_errors: BTreeMap::new(),
            keepalive: None,
            trust: None,
            next_look_ahead: 0,
        }
    }

    /// Sets the cluster's identity. No streams are opened to nodes of other clusters.
    pub(crate) fn set_cluster(&mut self, id: ClusterId) {
        self.connector.cluster = Some(id);
    }

    /// Sets the channel for reporting nodes that belong to another cluster, or that list this one as a member of
    /// theirs.
    pub(crate) fn set_doubts(&mut self, doubts: Sender<String>) {
        self.doubts = Some(doubts);
    }

    /// Requests an investigation of the node at `address`, unless one is already pending.
    pub(crate) fn doubt(&self, address: String) {
        if let Some(doubts) = &self.doubts {
            // Dropping the report is fine, because we will encounter the node again.
            let _ = doubts.try_send(address);
        }
    }

    /// Queues a message for a peer. Returns false if the peer was disconnected because its queue is full. A `numbered`
    /// message is only valid for the process currently at the other end, so it is dropped if there is no stream.
    pub(crate) fn send(
        &mut self,
        now: u64,
        to: u64,
        address: &str,
        chunks: Vec<Bytes>,
        numbered: bool,
    ) -> bool {
        if let Some(old) = self.streams.moved(to, address) {
            self.tokens.remove(&old.token);
        }
        if let Some(Connection {
            socket, largest, ..
        }) = self.streams.stream(to)
        {
            let size: usize = chunks.iter().map(Bytes::len).sum();
            *largest = if socket.is_flushed() {
                size
            } else {
                size.max(*largest)
            };
            if socket.queued_bytes() + size > QUEUE_BYTES_MAX + *largest {
                log::warn!(
                    "closed the connection to node {to} at {address}: it has stopped reading"
                );
                self.disconnect(to, now);
                return false;
            }
            for chunk in chunks {
                socket.push(chunk);
            }
        } else if !numbered {
            self.streams.wait(now, to, address, chunks);
            self.tick(now);
        }
        true
    }

    /// Notes a fast heartbeat. From now on, a thread stands in for those that are overdue.
    pub(crate) fn keep_alive(&mut self, to: u64, address: &str) {
        if self.keepalive.is_none() {
            // If there is no thread to be had, the next heartbeat tries again.
            self.keepalive = Keepalive::start(self.connector.clone()).ok();
        }
        if let Some(keepalive) = &self.keepalive {
            keepalive.heartbeat_sent(to, address);
        }
    }

    /// Ends that thread.
    pub(crate) fn stop_keepalive(&mut self) {
        self.keepalive = None;
    }

    /// Dials a peer at the next tick.
    pub(crate) fn redial(&mut self, now: u64, id: u64) {
        self.streams.redial(now, id);
    }

    /// Returns the time at which [`tick`](Peers::tick) is due.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.streams.deadline()
    }

    /// Keeps the addresses of the members other than `own` at hand. Followers do not dial each other before an election.
    pub(crate) fn look_ahead(&mut self, now: u64, own: u64, members: &Configuration) {
        if now >= self.next_look_ahead {
            self.next_look_ahead = now + LOOK_AHEAD_MS;
            let others = members.servers.iter().filter(|it| it.id != own);
            (self.connector).look_ahead(others.map(|it| it.address.as_str()));
        }
    }

    /// Dials the peers whose backoff has expired.
    pub(crate) fn tick(&mut self, now: u64) {
        while let Some(dial) = self.streams.dial(now) {
            self.dial(now, dial);
        }
    }

    fn dial(&mut self, now: u64, dial: Dial) {
        let (peer, address, connector) = (dial.peer, dial.address, self.connector.clone());
        let (mailbox, doubts) = (self.mailbox.clone(), self.doubts.clone());
        // The application's dialer may block indefinitely. A stream that arrives too late is closed.
        let spawned = threads::spawn(&format!("dq-dial-{peer}"), &self.mailbox, move || {
            let stream = open(&connector, peer, &address, doubts.as_ref());
            mailbox.send(Mail::Dialled(peer, dial.attempt, stream));
        });
        if let Err(error) = spawned {
            log::warn!("cannot connect to node {peer}: {error}");
            self.streams.ended(now, peer);
        }
    }

    /// Handles the result of a dial, registering the stream under `token`. Returns whether there is a new stream, or
    /// `None` if the attempt is obsolete.
    pub(crate) fn dialled(
        &mut self,
        now: u64,
        id: u64,
        attempt: u64,
        link: io::Result<Link>,
        token: ConnId,
        registry: &Registry,
    ) -> Option<bool> {
        if !self.streams.is_dialling(id, attempt) {
            return None;
        }
        let connected = link.and_then(|link| {
            let (stream, tls) = link.into_parts()?;
            let stream = mio::net::TcpStream::from_std(stream);
            let mut socket = Socket::new(Stream::Tcp(stream), tls);
            if self.trust.as_ref().is_some_and(|it| socket.is_revoked(it)) {
                return Err(io::Error::other("its certificate has been revoked"));
            }
            let token = usize::try_from(token).map_err(io::Error::other)?;
            socket.register(registry, Token(token))?;
            Ok(socket)
        });
        match connected {
            Ok(socket) => {
                log::debug!("connected to peer {id} at {}", self.streams.address(id));
                let connection = Connection {
                    token,
                    socket,
                    largest: 0,
                };
                let waiting = self.streams.connected(now, id, connection);
                if let Some(Connection {
                    socket, largest, ..
                }) = self.streams.stream(id)
                {
                    for message in waiting {
                        *largest = (*largest).max(message.iter().map(Bytes::len).sum());
                        for chunk in message {
                            socket.push(chunk);
                        }
                    }
                }
                self.tokens.insert(token, id);
                Some(true)
            }
            Err(error) => {
                self.log_error(id, &error);
                self.streams.ended(now, id);
                Some(false)
            }
        }
    }

    /// Logs a connection error. A TLS error needs an operator, so it is logged as a warning the first time.
    fn log_error(&mut self, id: u64, error: &io::Error) {
        let address = self.streams.address(id);
        let message = format!("peer {id} at {address}: {error}");
        let is_new = error.kind() == io::ErrorKind::InvalidData
            && self.logged_errors.get(&id) != Some(&message);
        if is_new {
            log::warn!("{message}");
            self.logged_errors.insert(id, message);
        } else {
            log::debug!("{message}");
        }
    }

    /// Sends queued messages. Returns the peers that were lost.
    pub(crate) fn flush(&mut self, now: u64, registry: &Registry) -> Vec<u64> {
        let streams = self.streams.streams();
        let lost: Vec<u64> = streams
            .filter_map(|(id, Connection { socket, .. })| {
                (!socket.is_flushed() && socket.flush_watched(registry).is_err()).then_some(id)
            })
            .collect();
        for &id in &lost {
            self.disconnect(id, now);
        }
        lost
    }

    /// Closes the streams to nodes whose certificates have been revoked, and returns those nodes.
    pub(crate) fn close_revoked(&mut self, now: u64, trust: &Arc<Trust>) -> Vec<u64> {
        self.trust = Some(Arc::clone(trust));
        let streams = self.streams.streams();
        let closed = streams.filter(|(_, connection)| connection.socket.is_revoked(trust));
        let closed: Vec<u64> = closed.map(|(id, _)| id).collect();
        for &id in &closed {
            self.disconnect(id, now);
        }
        closed
    }

    /// Returns whether a token belongs to a peer stream.
    pub(crate) fn has(&self, token: ConnId) -> bool {
        self.tokens.contains_key(&token)
    }

    /// Handles an event on a stream. Returns the peer's id if the stream was lost.
    pub(crate) fn event(&mut self, now: u64, token: ConnId, event: &Event) -> Option<u64> {
        let id = *self.tokens.get(&token)?;
        if !(event.is_readable() || event.is_read_closed() || event.is_error()) {
            return None;
        }
        // Peers never write to a stream that this node opened, so readability can only mean that it has closed.
        match self.streams.stream(id)?.socket.read(&mut [0; 64]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
            Err(error) => self.log_error(id, &error),
            Ok(_) => {}
        }
        self.disconnect(id, now);
        Some(id)
    }

    fn disconnect(&mut self, id: u64, now: u64) {
        if let Some(old) = self.streams.ended(now, id) {
            self.tokens.remove(&old.token);
        }
    }

    /// Polls members.
    pub(crate) fn poll(&self, members: Vec<(u64, String)>) {
        probe::start(self.connector.clone(), self.mailbox.clone(), members);
    }

    /// Asks the leader of `term` to give away the vote of this node, which has this id.
    pub(crate) fn ask_handover(&self, address: String, id: u64, term: u64) {
        super::handover::start(self.connector.clone(), &self.mailbox, address, id, term);
    }

    /// Returns what a thread needs to open a stream for a snapshot.
    pub(crate) fn connector(&self) -> Connector {
        self.connector.clone()
    }
}

/// Opens the stream to a peer, unless it belongs to another cluster or does not respond to IDENTITY.
///
/// The peer checks our greeting itself. Asking for its identity first lets this node find out when it is the one in the
/// wrong cluster, and protects peers that ignore the greeting, as C dqlite does.
fn open(
    connector: &Connector,
    peer: u64,
    address: &str,
    doubts: Option<&Sender<String>>,
) -> io::Result<Link> {
    let mut meeting = Meeting::Same;
    if connector.cluster.is_some() || doubts.is_some() {
        let response = probe::cluster_of(&mut connector.open_as_client(address, DIAL_TIMEOUT)?);
        meeting = meet_asked(connector.cluster, response)?;
    }
    if let Some(doubts) = doubts.filter(|_| meeting != Meeting::Same) {
        // Dropping the report is fine, because we will encounter the node again.
        let _ = doubts.try_send(address.to_owned());
    }
    // Greet even a node of another cluster, so that it learns that it is listed as a member here.
    let link = connector.open_peer_stream(peer, address);
    match meeting {
        Meeting::Foreign => Err(probe::foreign()),
        Meeting::Same | Meeting::Doubtful => {
            link.inspect(|link| link.limit_unacknowledged(UNACKNOWLEDGED_MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;

    use super::*;
    use crate::io::net::dial::PlainDialer;

    const HEARTBEAT_MS: u64 = 300;

    /// The peers of node 1, with the parts of an event loop that they need.
    struct Fixture {
        poll: mio::Poll,
        mail: crossbeam_channel::Receiver<Mail>,
        peers: Peers,
        streams: ConnId,
    }

    impl Fixture {
        fn new() -> Fixture {
            let (mailbox, mail) = Mailbox::detached();
            let connector = Connector::new(1, "127.0.0.1:1", Arc::new(PlainDialer), None);
            Fixture {
                poll: mio::Poll::new().expect("made"),
                mail,
                peers: Peers::new(connector, mailbox, HEARTBEAT_MS),
                streams: 0,
            }
        }

        fn send(&mut self, now: u64, address: &str, numbered: bool) {
            let chunks = vec![Bytes::from_static(b"append")];
            assert!(self.peers.send(now, 2, address, chunks, numbered));
        }

        /// Waits for a dial to finish, and returns whether it succeeded.
        fn dialled(&mut self, now: u64) -> bool {
            let Ok(Mail::Dialled(id, attempt, link)) = self.mail.recv() else {
                panic!("not a dial");
            };
            self.streams += 1;
            let registry = self.poll.registry();
            self.peers
                .dialled(now, id, attempt, link, self.streams, registry)
                .expect("the last attempt")
        }

        /// Waits until the peers notice that a stream has ended.
        fn lost(&mut self, now: u64) {
            let mut events = mio::Events::with_capacity(8);
            loop {
                self.poll.poll(&mut events, None).expect("polled");
                for event in &events {
                    let token = event.token().0 as ConnId;
                    if self.peers.event(now, token, event) == Some(2) {
                        return;
                    }
                }
            }
        }
    }

    #[test]
    fn numbered_message_is_dropped_without_stream() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("free");
        let address = listener.local_addr().expect("bound").to_string();
        let mut fixture = Fixture::new();
        fixture.send(0, &address, true);
        assert_eq!(fixture.peers.deadline(), None, "nothing waits");
        for numbered in [false, true] {
            fixture.send(0, &address, numbered);
        }
        assert!(fixture.dialled(0));
        let (mut stream, _) = listener.accept().expect("accepted");
        assert!(fixture.peers.flush(0, fixture.poll.registry()).is_empty());
        drop(fixture);
        let mut said = Vec::new();
        stream.read_to_end(&mut said).expect("read");
        let messages = said.windows(6).filter(|bytes| bytes == b"append");
        assert_eq!(messages.count(), 1);
    }

    #[test]
    fn peer_without_identity_response_gets_no_stream() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("free");
        let address = listener.local_addr().expect("bound").to_string();
        let mut fixture = Fixture::new();
        fixture.peers.set_cluster(ClusterId::new([1, 2]));
        fixture.send(0, &address, false);
        drop(listener.accept().expect("the request"));
        assert!(!fixture.dialled(0));
    }

    #[test]
    fn closed_stream_is_reconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("free");
        let address = listener.local_addr().expect("bound").to_string();
        let mut fixture = Fixture::new();
        let mut now = 5000;
        fixture.send(now, &address, false);
        for _ in 0..3 {
            assert!(fixture.dialled(now));
            drop(listener.accept().expect("accepted"));
            fixture.lost(now);
            assert!(fixture.peers.tokens.is_empty());
            now = fixture.peers.deadline().expect("it is opened again");
            fixture.peers.tick(now);
        }
        // The last attempt reaches the backlog.
        assert!(fixture.dialled(now));
    }
}
