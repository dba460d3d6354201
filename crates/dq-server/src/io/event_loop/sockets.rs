//! Accepts, reads, writes and closes the event loop's connections.

use std::io;
use std::sync::Arc;

use dq_client::internals::pipe::NodeEnd;
use dq_tls::{Peer, Trust};
use mio::Token;
use mio::event::Event;

use super::{ACCEPT_PAUSE_MS, ACCEPTS, DISPLACING_MAX, EventLoop, LoopError};
use crate::io::mailbox::Mailbox;
use crate::io::net::dial::Link;
use crate::io::net::listener::Stream;
use crate::io::net::socket::{self, Socket};
use crate::io::net::tls::Handshakes;
use crate::io::sys::clock::{now_micros, now_ms};
use crate::node::Input;
use crate::node::request::access::Access;
use crate::node::sessions::connection::{ConnId, Origin};

impl EventLoop {
    /// Handles the result of dialling another node.
    pub(super) fn dialled(&mut self, id: u64, attempt: u64, link: io::Result<Link>) {
        let token = self.next_conn;
        self.next_conn += 1;
        let (now, registry) = (now_ms(), self.parts.poll.registry());
        match (self.parts.peers).dialled(now, id, attempt, link, token, registry) {
            Some(true) => self.feed(Input::PeerConnected(id)),
            Some(false) => self.feed(Input::DialFailed(id)),
            None => {}
        }
    }

    pub(super) fn accept(&mut self) {
        self.accept_again_at = None;
        for _ in 0..ACCEPTS {
            match self.parts.listener.accept() {
                Ok(Some(stream)) => {
                    let handshakes = self
                        .parts
                        .handshakes
                        .as_ref()
                        .map_or(0, Handshakes::in_progress);
                    let open = self.sockets.len() - self.pipes + handshakes;
                    let full = open >= self.parts.connections_max;
                    if full && !self.refusing {
                        log::warn!(
                            "limit of {open} connections reached: closing silent ones, or refusing new ones"
                        );
                    }
                    self.refusing = full;
                    // Evict a handshake in preference to a client that has already authenticated.
                    let displace = full && handshakes > 0;
                    if full {
                        self.metrics.refused += 1;
                        let has_capacity = if displace {
                            open < self.parts.connections_max + DISPLACING_MAX
                        } else {
                            self.evict_pending()
                        };
                        if !has_capacity {
                            continue;
                        }
                    }
                    self.metrics.accepted += 1;
                    match (&mut self.parts.handshakes, stream) {
                        (Some(handshakes), Stream::Tcp(stream)) => {
                            if !handshakes.begin(stream, displace) {
                                self.stopped = Some(Err(LoopError::HandshakeThreadExited));
                                return;
                            }
                        }
                        (_, stream) => self.adopt(Socket::new(stream, None), true, None),
                    }
                }
                Ok(None) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.accept_failing = false;
                    return;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    // We have probably run out of descriptors or memory. The connection stays in the backlog, and
                    // retrying immediately would only burn CPU.
                    if !std::mem::replace(&mut self.accept_failing, true) {
                        log::warn!("cannot accept a connection, trying again: {error}");
                    }
                    self.accept_again_at = Some(now_ms() + ACCEPT_PAUSE_MS);
                    return;
                }
            }
        }
        // More may be waiting, and the poll is edge-triggered.
        self.accept_again_at = Some(now_ms());
    }

    /// Evicts a connection that has not sent anything yet. Returns false if there is none.
    pub(super) fn evict_pending(&mut self) -> bool {
        let id = self.pending.first_to_close();
        if let Some(id) = id {
            self.drop_socket(id);
        }
        id.is_some()
    }

    /// Adds a connection. `may_be_node` says whether the remote end is allowed to act as a peer. Without a
    /// certificate, it has all rights.
    pub(super) fn adopt(&mut self, mut socket: Socket, may_be_node: bool, peer: Option<&Peer>) {
        let id = self.next_conn;
        let Ok(token) = usize::try_from(id) else {
            return;
        };
        if let Err(error) = socket.register(self.parts.poll.registry(), Token(token)) {
            log::warn!("cannot register a connection for polling: {error}");
            return;
        }
        self.next_conn += 1;
        if socket.is_secured() {
            // Data that arrived with the end of the handshake is already buffered, so no event will report it. Our last
            // handshake message may also still be unsent.
            socket.drained = false;
            self.to_read.insert(id);
            self.to_flush.push_back(id);
        }
        let origin = Origin {
            address: socket.address(),
            may_be_node,
            is_in_process: socket.is_pipe(),
        };
        let network = socket.network();
        socket.pending = Some(network);
        socket.peer = peer.cloned().map(Box::new);
        self.pending.insert(network, id);
        self.pipes += usize::from(socket.is_pipe());
        self.sockets.insert(id, socket);
        self.feed(match peer {
            Some(peer) => {
                let access = Access::new(peer.name(), peer.rights().clone());
                Input::Authenticated(id, origin, Box::new(access))
            }
            None => Input::Accepted(id, origin),
        });
    }

    /// Closes the connections from and to the holders of certificates that are no longer admitted.
    pub(super) fn close_revoked(&mut self, trust: &Arc<Trust>) {
        let sockets = self.sockets.iter();
        let closed = sockets.filter(|(_, socket)| socket.is_revoked(trust));
        for id in closed.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.feed(Input::Revoked(id));
        }
        for id in self.parts.peers.close_revoked(now_ms(), trust) {
            self.feed(Input::PeerLost(id));
        }
    }

    /// Adds an in-memory connection from the host application. It needs no descriptor, so it is never rejected.
    pub(super) fn adopt_pipe(&mut self, pipe: NodeEnd, mailbox: Mailbox) {
        let id = self.next_conn;
        pipe.watch(socket::pipe_waker(id, mailbox));
        self.metrics.accepted += 1;
        self.adopt(Socket::new(Stream::Pipe(pipe), None), false, None);
        self.pipe_event(id);
    }

    pub(super) fn pipe_event(&mut self, id: ConnId) {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return;
        };
        if socket.is_closed_pipe() {
            return self.drop_socket(id);
        }
        if !socket.is_flushed() {
            self.to_flush.push_back(id);
        }
        socket.drained = false;
        self.read(id);
    }

    pub(super) fn socket_event(&mut self, id: ConnId, event: &Event) {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return;
        };
        if event.is_writable() && !socket.is_flushed() {
            self.to_flush.push_back(id);
        }
        if event.is_error() || (event.is_read_closed() && event.is_write_closed()) {
            // Both directions are closed, so no response can be delivered. Data that was already sent is still worth
            // reading, unless the node has paused the connection.
            if socket.paused {
                self.drop_socket(id);
                return;
            }
        }
        if event.is_readable() || event.is_read_closed() {
            socket.drained = false;
            socket.ending |= event.is_read_closed();
            if !socket.paused {
                self.read(id);
            }
        }
    }

    pub(super) fn read(&mut self, id: ConnId) {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return;
        };
        if socket.closing || socket.paused {
            return;
        }
        loop {
            match socket.read(&mut self.scratch) {
                Ok(0) => {
                    socket.drained = true;
                    self.feed(Input::Eof(id));
                    return;
                }
                Ok(count) => {
                    if let Some(network) = socket.pending.take() {
                        self.pending.remove(network, id);
                    }
                    // A short read has drained the socket, unless EOF arrived with it, which an edge-triggered poll
                    // reports only once.
                    let more = socket.has_more(count == self.scratch.len()) || socket.ending;
                    socket.drained = !more;
                    self.micros = now_micros();
                    self.parts.node.measure(self.micros);
                    let input = Input::Bytes(id, &self.scratch[..count]);
                    self.parts.node.step(self.micros / 1000, input);
                    self.lower_confirmation();
                    self.execute_outputs();
                    let Some(socket) = self.sockets.get(&id) else {
                        return;
                    };
                    if more && !socket.paused && !socket.closing {
                        self.to_read.insert(id);
                    }
                    return;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    socket.drained = !socket.has_more(false);
                    if !socket.drained {
                        self.to_read.insert(id);
                    }
                    if !socket.is_flushed() {
                        // TLS may have a reply to send.
                        self.to_flush.push_back(id);
                    }
                    return;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    if socket.is_secured() {
                        log::debug!("closing a TLS connection: {error}");
                        // Send the TLS alert if that is possible without blocking.
                        let _ = socket.flush();
                    }
                    self.drop_socket(id);
                    return;
                }
            }
        }
    }

    /// Flushes sockets, and notifies the node of those that have drained.
    pub(super) fn flush(&mut self) {
        while self.job.is_none()
            && let Some(id) = self.to_flush.pop_front()
        {
            let Some(socket) = self.sockets.get_mut(&id) else {
                continue;
            };
            if socket.flush_watched(self.parts.poll.registry()).is_err() {
                self.drop_socket(id);
                continue;
            }
            if !socket.is_flushed() {
                continue;
            }
            if socket.closing {
                self.remove(id);
            } else if std::mem::take(&mut socket.notify) {
                self.feed(Input::Drained(id));
            }
        }
    }

    pub(super) fn drop_socket(&mut self, id: ConnId) {
        self.remove(id);
        self.feed(Input::Closed(id));
    }

    pub(super) fn remove(&mut self, id: ConnId) {
        if let Some(mut socket) = self.sockets.remove(&id) {
            self.pipes -= usize::from(socket.is_pipe());
            if let Some(network) = socket.pending {
                self.pending.remove(network, id);
            }
            socket.deregister(self.parts.poll.registry());
        }
        self.parts.receiver.ended(id);
    }
}
