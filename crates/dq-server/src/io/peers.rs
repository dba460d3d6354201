//! The outbound side of raft: one stream to each other node, written to and never read. [`outbound`](super::outbound)
//! says when it is opened.
//!
//! Raft repeats lost messages, so delivery is best effort: without a stream only the newest messages are kept, and a
//! peer that takes no data for long is disconnected when its queue is full. A snapshot has a stream of its own, so
//! that heartbeats overtake it.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::Sender;
use dq_raft::log::identity::ClusterId;
use mio::event::Event;
use mio::{Registry, Token};

use super::dial::{Connector, DIAL_TIMEOUT, Link};
use super::keepalive::Keepalive;
use super::listener::Stream;
use super::mailbox::{Mail, Mailbox};
use super::outbound::{Dial, Outbound};
use super::poll;
use super::socket::Socket;
use super::threads;
use crate::join::plan::{self, Meeting};
use crate::node::session::ConnId;

/// Bytes queued for a connected node above which it is disconnected; a single larger message passes.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// Time for which data may stay unacknowledged before the stream is opened again. TCP doubles its pause with each
/// retransmission, so an old stream would stay silent for about as long again after a partition has ended.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(6);

/// All peers.
#[derive(Debug)]
pub(crate) struct Peers {
    way: Connector,
    mailbox: Mailbox,
    streams: Outbound<Connection>,
    tokens: BTreeMap<ConnId, u64>,
    /// Takes addresses of nodes that make this one doubt its own cluster; `None` if it has no identity.
    doubts: Option<Sender<String>>,
    /// The TLS error of each peer that was logged last.
    complaints: BTreeMap<u64, String>,
    keepalive: Option<Keepalive>,
}

#[derive(Debug)]
struct Connection {
    token: ConnId,
    socket: Socket,
}

impl Peers {
    /// Returns an empty set of peers. `heartbeat_ms` is the leader's interval, for which a peer can be without a
    /// stream.
    pub(crate) fn new(way: Connector, mailbox: Mailbox, heartbeat_ms: u64) -> Peers {
        Peers {
            way,
            mailbox,
            streams: Outbound::new(heartbeat_ms),
            tokens: BTreeMap::new(),
            doubts: None,
            complaints: BTreeMap::new(),
            keepalive: None,
        }
    }

    /// Sets the identity of the cluster: streams to nodes of other clusters are not opened.
    pub(crate) fn set_cluster(&mut self, id: ClusterId) {
        self.way.cluster = Some(id);
    }

    /// Sets what examines nodes that belong to another cluster, or take this one for a member of theirs.
    pub(crate) fn set_doubts(&mut self, doubts: Sender<String>) {
        self.doubts = Some(doubts);
    }

    /// Has the node at `address` examined, unless another one is.
    pub(crate) fn doubt(&self, address: String) {
        if let Some(doubts) = &self.doubts {
            // This node meets the others again.
            let _ = doubts.try_send(address);
        }
    }

    /// Queues a message for a peer. Returns false if the peer was disconnected because its queue is full. A
    /// `numbered` message is for the process that runs at the other end now: it does not wait for the next stream.
    pub(crate) fn send(
        &mut self,
        now: u64,
        to: u64,
        address: &str,
        pieces: Vec<Bytes>,
        numbered: bool,
    ) -> bool {
        if let Some(old) = self.streams.moved(to, address) {
            self.tokens.remove(&old.token);
        }
        if let Some(Connection { socket, .. }) = self.streams.stream(to) {
            let size: usize = pieces.iter().map(Bytes::len).sum();
            if !socket.is_flushed() && socket.queued_bytes() + size > QUEUE_BYTES_MAX {
                log::warn!("closed the connection to node {to} at {address}: it takes no data");
                self.disconnect(to, now);
                return false;
            }
            for piece in pieces {
                socket.push(piece);
            }
        } else if !numbered {
            self.streams.wait(now, to, address, pieces);
            self.tick(now);
        }
        true
    }

    /// Notes a fast heartbeat. From now on, a thread stands in for those that are overdue.
    pub(crate) fn keep_alive(&mut self, to: u64, address: &str) {
        if self.keepalive.is_none() {
            // If there is no thread to be had, the next heartbeat tries again.
            self.keepalive = Keepalive::start(self.way.clone()).ok();
        }
        if let Some(keepalive) = &self.keepalive {
            keepalive.heartbeat_sent(to, address);
        }
    }

    /// Ends that thread.
    pub(crate) fn stop_keepalive(&mut self) {
        self.keepalive = None;
    }

    /// Dials a peer at the next tick. Nodes of the C library, which have no identity, keep their pause: go-dqlite may panic
    /// at a stream that arrives while its node stops.
    pub(crate) fn redial(&mut self, now: u64, id: u64) {
        if self.doubts.is_some() {
            self.streams.redial(now, id);
        }
    }

    /// Returns the time at which [`tick`](Peers::tick) is due.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.streams.deadline()
    }

    /// Dials the peers whose pause is over.
    pub(crate) fn tick(&mut self, now: u64) {
        while let Some(dial) = self.streams.dial(now) {
            self.dial(now, dial);
        }
    }

    fn dial(&mut self, now: u64, dial: Dial) {
        let (peer, address, way) = (dial.peer, dial.address, self.way.clone());
        let (mailbox, doubts) = (self.mailbox.clone(), self.doubts.clone());
        // A dial may take as long as the application's function likes; a stream that arrives too late is closed.
        let spawned = threads::spawn(&format!("dq-dial-{peer}"), &self.mailbox, move || {
            let stream = open(&way, peer, &address, doubts.as_ref());
            mailbox.send(Mail::Dialled(peer, dial.attempt, stream));
        });
        if let Err(error) = spawned {
            log::warn!("cannot connect to node {peer}: {error}");
            self.streams.ended(now, peer);
        }
    }

    /// Handles the end of a dial. `token` is for the stream, if there is one. Returns whether there is a new one;
    /// `None` if the attempt no longer counts.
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
            let token = usize::try_from(token).map_err(io::Error::other)?;
            socket.register(registry, Token(token))?;
            Ok(socket)
        });
        match connected {
            Ok(socket) => {
                log::debug!("connected to peer {id} at {}", self.streams.address(id));
                let connection = Connection { token, socket };
                let waiting = self.streams.connected(now, id, connection);
                if let Some(Connection { socket, .. }) = self.streams.stream(id) {
                    for piece in waiting.into_iter().flatten() {
                        socket.push(piece);
                    }
                }
                self.tokens.insert(token, id);
                Some(true)
            }
            Err(error) => {
                self.complain(id, &error);
                self.streams.ended(now, id);
                Some(false)
            }
        }
    }

    /// Logs an error: once if it is a TLS error, which an operator has to fix.
    fn complain(&mut self, id: u64, error: &io::Error) {
        let address = self.streams.address(id);
        let complaint = format!("peer {id} at {address}: {error}");
        let is_news = error.kind() == io::ErrorKind::InvalidData
            && self.complaints.get(&id) != Some(&complaint);
        if is_news {
            log::warn!("{complaint}");
            self.complaints.insert(id, complaint);
        } else {
            log::debug!("{complaint}");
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

    /// Returns whether a token is that of a stream to a peer.
    pub(crate) fn has(&self, token: ConnId) -> bool {
        self.tokens.contains_key(&token)
    }

    /// Handles an event of a stream. Returns its peer if the stream is lost.
    pub(crate) fn event(&mut self, now: u64, token: ConnId, event: &Event) -> Option<u64> {
        let id = *self.tokens.get(&token)?;
        if !(event.is_readable() || event.is_read_closed() || event.is_error()) {
            return None;
        }
        // Peers never send on a stream that this node has opened: the event can only be its end.
        match self.streams.stream(id)?.socket.read(&mut [0; 64]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
            Err(error) => self.complain(id, &error),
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
        poll::start(self.way.clone(), self.mailbox.clone(), members);
    }

    /// Returns what a thread needs to open a stream for a snapshot.
    pub(crate) fn connector(&self) -> Connector {
        self.way.clone()
    }
}

/// Opens the stream to a peer, unless it belongs to another cluster or does not say which.
///
/// The peer checks the greeting on the stream itself. The question before it is how this node learns that it is the one in
/// the wrong, and protects peers of earlier releases, which read no greeting.
fn open(
    way: &Connector,
    peer: u64,
    address: &str,
    doubts: Option<&Sender<String>>,
) -> io::Result<Link> {
    let mut meeting = Meeting::Same;
    if way.cluster.is_some() || doubts.is_some() {
        let answer = poll::cluster_of(&mut way.open_as_client(address, DIAL_TIMEOUT)?);
        meeting = plan::meet_asked(way.cluster, answer)?;
    }
    if let Some(doubts) = doubts.filter(|_| meeting != Meeting::Same) {
        // This node meets the others again.
        let _ = doubts.try_send(address.to_owned());
    }
    // Even a node of another cluster learns from the greeting that it is a member here.
    let link = way.introduce(peer, address);
    match meeting {
        Meeting::Foreign => Err(poll::foreign()),
        Meeting::Same | Meeting::Doubtful => {
            link.inspect(|link| link.limit_unacknowledged(UNACKNOWLEDGED_MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;
    use std::sync::Arc;

    use super::super::dial::PlainDialer;
    use super::*;

    const HEARTBEAT_MS: u64 = 300;

    /// The peers of node 1, with the parts of an event loop that they need.
    struct Bench {
        poll: mio::Poll,
        mail: crossbeam_channel::Receiver<Mail>,
        peers: Peers,
        streams: ConnId,
    }

    impl Bench {
        fn new() -> Bench {
            let (mailbox, mail) = Mailbox::detached();
            let way = Connector::new(1, "127.0.0.1:1", Arc::new(PlainDialer), None);
            Bench {
                poll: mio::Poll::new().expect("made"),
                mail,
                peers: Peers::new(way, mailbox, HEARTBEAT_MS),
                streams: 0,
            }
        }

        fn send(&mut self, now: u64, address: &str, numbered: bool) {
            let pieces = vec![Bytes::from_static(b"append")];
            assert!(self.peers.send(now, 2, address, pieces, numbered));
        }

        /// Waits for the end of a dial; returns whether there is a stream.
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
    fn a_numbered_message_does_not_wait_for_the_next_stream() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("free");
        let address = listener.local_addr().expect("bound").to_string();
        let mut bench = Bench::new();
        bench.send(0, &address, true);
        assert_eq!(bench.peers.deadline(), None, "nothing waits");
        for numbered in [false, true] {
            bench.send(0, &address, numbered);
        }
        assert!(bench.dialled(0));
        let (mut stream, _) = listener.accept().expect("accepted");
        assert!(bench.peers.flush(0, bench.poll.registry()).is_empty());
        drop(bench);
        let mut said = Vec::new();
        stream.read_to_end(&mut said).expect("read");
        let messages = said.windows(6).filter(|bytes| bytes == b"append");
        assert_eq!(messages.count(), 1);
    }

    #[test]
    fn a_peer_that_does_not_tell_its_cluster_gets_no_stream() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("free");
        let address = listener.local_addr().expect("bound").to_string();
        let mut bench = Bench::new();
        bench.peers.set_cluster(ClusterId::new([1, 2]));
        bench.send(0, &address, false);
        drop(listener.accept().expect("the question"));
        assert!(!bench.dialled(0));
    }

    #[test]
    fn a_stream_that_ends_is_noticed_and_opened_again() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("free");
        let address = listener.local_addr().expect("bound").to_string();
        let mut bench = Bench::new();
        let mut now = 5000;
        bench.send(now, &address, false);
        for _ in 0..3 {
            assert!(bench.dialled(now));
            drop(listener.accept().expect("accepted"));
            bench.lost(now);
            assert!(bench.peers.tokens.is_empty());
            now = bench.peers.deadline().expect("it is opened again");
            bench.peers.tick(now);
        }
        // The last attempt reaches the backlog.
        assert!(bench.dialled(now));
    }
}
