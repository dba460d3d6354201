//! The event loop's sockets: send queues with optional TLS, lingering close, and in-memory pipes.

use std::collections::{HashMap, VecDeque};
use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use dq_client::internals::pipe::{self, ClientEnd, Entrance};
use dq_tls::{Connection, Peer, Trust};
use dq_vfs::verify_spilled;
use mio::event::Source;
use mio::{Events, Interest, Poll, Registry, Token};
use nix::sys::socket::{MsgFlags, send, sendmsg};

use super::listener::{self, Network, Stream};
use super::tls::{Layer, PlainToken};
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::pool::queue::Client;
use crate::io::sys::clock::now_ms;
use crate::node::sessions::connection::ConnId;

/// The maximum number of buffers per vectored write.
const IOVECS_MAX: usize = 64;

/// Sockets by connection id.
pub(crate) type Sockets = HashMap<ConnId, Socket, foldhash::fast::FixedState>;

/// A socket with its send queue.
#[derive(Debug)]
pub(crate) struct Socket {
    stream: Stream,
    /// See [`Socket::probe`].
    is_probed: bool,
    /// The bytes pushed since the other end last sent any.
    response_bytes: usize,
    tls: Option<Box<Layer>>,
    /// Counts a connection without TLS to a node that has credentials.
    pub(crate) plain: Option<PlainToken>,
    /// Who has made an accepted connection with TLS.
    pub(crate) peer: Option<Box<Peer>>,
    queue: VecDeque<Bytes>,
    queued_bytes: usize,
    /// The token and interest that it is currently registered with.
    watched: Option<(Token, Interest)>,
    /// Notify the node when the queue is empty.
    pub notify: bool,
    /// Close when the queue is empty.
    pub closing: bool,
    /// The node has paused reading.
    pub paused: bool,
    /// The last read consumed all available data, so wait for the next event.
    pub drained: bool,
    /// The remote end has shut down its sending side, so EOF follows the remaining data.
    pub ending: bool,
    /// The source network of an accepted connection, until its first bytes are read.
    pub pending: Option<Network>,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // A forked process has a copy of the descriptor, which would keep the connection open.
        let _ = match &self.stream {
            Stream::Tcp(stream) => stream.shutdown(Shutdown::Both),
            Stream::Unix(stream) => stream.shutdown(Shutdown::Both),
            Stream::Pipe(_) => Ok(()),
        };
    }
}

impl Socket {
    /// Returns a socket with an empty queue.
    pub(crate) fn new(stream: Stream, tls: Option<Connection>) -> Socket {
        Socket {
            stream,
            is_probed: false,
            response_bytes: 0,
            tls: tls.map(|connection| Box::new(Layer::new(connection))),
            plain: None,
            peer: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            watched: None,
            notify: false,
            closing: false,
            paused: false,
            drained: true,
            ending: false,
            pending: None,
        }
    }

    /// Queues a buffer for sending.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        self.stop_probing();
        self.response_bytes = self.response_bytes.saturating_add(chunk.len());
        if !chunk.is_empty() {
            self.queued_bytes += chunk.len();
            self.queue.push_back(chunk);
        }
    }

    /// Returns the remote address while connected, or `None` for unix sockets and pipes.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        match &self.stream {
            Stream::Tcp(stream) => stream.peer_addr().ok(),
            Stream::Unix(_) | Stream::Pipe(_) => None,
        }
    }

    /// Returns the client that this connection's work is attributed to.
    pub(crate) fn client(&self) -> Client {
        self.address().map(|address| address.ip())
    }

    /// Returns whether nothing is left to send.
    pub(crate) fn is_flushed(&self) -> bool {
        self.queue.is_empty() && !self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Returns the number of queued bytes.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Reads available data.
    pub(crate) fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = match &mut self.tls {
            None => self.stream.read(into),
            Some(tls) => tls.read(&mut self.stream, into),
        }?;
        self.response_bytes = 0;
        Ok(count)
    }

    /// Makes the connection fail if the client's machine is unreachable for `seconds`. This lasts until the next response.
    pub(crate) fn probe(&mut self, seconds: u32) {
        /// A response of this size fits into the receive buffer of a client that is not reading.
        const BUFFERED_BYTES: usize = 16 << 10;

        if let Stream::Tcp(stream) = &self.stream
            && !std::mem::replace(&mut self.is_probed, true)
        {
            listener::start_probing(stream, seconds, self.response_bytes <= BUFFERED_BYTES);
        }
    }

    fn stop_probing(&mut self) {
        if std::mem::take(&mut self.is_probed)
            && let Stream::Tcp(stream) = &self.stream
        {
            listener::stop_probing(stream);
        }
    }

    /// Returns whether there may be more data after the last read; `filled` tells whether it filled the buffer.
    pub(crate) fn has_more(&self, filled: bool) -> bool {
        match &self.tls {
            None => filled,
            Some(tls) => tls.has_more(),
        }
    }

    /// Returns the network of the remote end.
    pub(crate) fn network(&self) -> Network {
        self.client().map_or(Network::LOCAL, Network::from)
    }

    /// Returns whether the remote end is no longer admitted, or has to connect again for other rights.
    pub(crate) fn is_revoked(&self, trust: &Trust) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_revoked(trust))
            || (self.peer.as_ref()).is_some_and(|peer| trust.changes_rights_of(peer))
    }

    /// Returns whether the connection uses TLS.
    pub(crate) fn is_secured(&self) -> bool {
        self.tls.is_some()
    }

    /// Sends as much as the kernel accepts. If the socket is `closing`, a TLS close_notify follows the last buffer.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        loop {
            match self.flush_some() {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Registers the socket for read events.
    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        self.watched = Some((token, Interest::READABLE));
        let register = |source| registry.register(source, token, Interest::READABLE);
        self.source().map_or(Ok(()), register)
    }

    /// Deregisters the socket.
    pub(crate) fn deregister(&mut self, registry: &Registry) {
        // If this fails, closing the socket does it.
        let _ = self.source().map(|source| registry.deregister(source));
    }

    /// Returns whether this is a pipe whose client has disconnected.
    pub(crate) fn is_closed_pipe(&self) -> bool {
        matches!(&self.stream, Stream::Pipe(pipe) if pipe.is_closed())
    }

    pub(crate) fn is_pipe(&self) -> bool {
        matches!(self.stream, Stream::Pipe(_))
    }

    /// Like [`Socket::flush`], and registers for write events only while data remains. A unix socket reports
    /// writability whenever the other end reads, which would otherwise wake the event loop twice per request.
    pub(crate) fn flush_watched(&mut self, registry: &Registry) -> io::Result<()> {
        self.flush()?;
        let wanted = if self.is_flushed() {
            Interest::READABLE
        } else {
            Interest::READABLE | Interest::WRITABLE
        };
        match self.watched {
            Some((token, interest)) if interest != wanted => {
                self.watched = Some((token, wanted));
                let reregister = |source| registry.reregister(source, token, wanted);
                self.source().map_or(Ok(()), reregister)
            }
            _ => Ok(()),
        }
    }

    /// Performs one write. Returns 0 if there is nothing to send.
    fn flush_some(&mut self) -> io::Result<usize> {
        if let Some(tls) = &mut self.tls {
            if self.closing && self.queue.is_empty() && !tls.wants_write() {
                tls.close();
            }
            if tls.wants_write() {
                return nonzero(tls.write(&mut self.stream)?);
            }
        }
        if self.queue.is_empty() {
            return Ok(0);
        }
        let (one, mut many);
        let slices = if self.queue.len() == 1 {
            verify_spilled(&self.queue[0]);
            one = [IoSlice::new(&self.queue[0])];
            &one
        } else {
            many = [IoSlice::new(&[]); IOVECS_MAX];
            let (mut count, mut spilled) = (0, 0);
            for (slice, chunk) in many.iter_mut().zip(&self.queue) {
                *slice = IoSlice::new(chunk);
                count += 1;
                spilled += usize::from(verify_spilled(chunk));
                if spilled == SPILLED_MAX {
                    break;
                }
            }
            &many[..count]
        };
        let count = match (&mut self.tls, &mut self.stream) {
            // A stopping event loop no longer receives mail, so it would never learn that the pipe is writable.
            (None, Stream::Pipe(pipe)) if self.closing => pipe.write_last(slices)?,
            (None, stream) => stream.write_vectored(slices)?,
            (Some(tls), _) => tls.encrypt(slices)?,
        };
        self.sent(count);
        nonzero(count)
    }

    fn sent(&mut self, mut count: usize) {
        self.queued_bytes -= count;
        while let Some(chunk) = self.queue.front_mut() {
            if count < chunk.len() {
                chunk.advance(count);
                return;
            }
            count -= chunk.len();
            self.queue.pop_front();
        }
    }

    /// Returns the socket for registration with mio. A pipe reports by mail instead.
    fn source(&mut self) -> Option<&mut dyn Source> {
        match &mut self.stream {
            Stream::Tcp(stream) => Some(stream),
            Stream::Unix(stream) => Some(stream),
            Stream::Pipe(_) => None,
        }
    }
}

/// Turns a zero-length write into an error.
fn nonzero(count: usize) -> io::Result<usize> {
    match count {
        0 => Err(io::ErrorKind::WriteZero.into()),
        count => Ok(count),
    }
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.read(into),
            Stream::Unix(stream) => stream.read(into),
            Stream::Pipe(pipe) => pipe.read(into),
        }
    }
}

/// The most spilled pages in one write. Each is verified before it, and again if the socket does not take it.
const SPILLED_MAX: usize = 16;

/// Suppresses SIGPIPE. On macOS, mio sets a socket option for this instead.
#[cfg(target_os = "linux")]
const NO_SIGPIPE: MsgFlags = MsgFlags::MSG_NOSIGNAL;
#[cfg(not(target_os = "linux"))]
const NO_SIGPIPE: MsgFlags = MsgFlags::empty();

/// Writes without raising SIGPIPE, which the host application may not handle. A disconnected peer is just an error.
impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let fd = match self {
            Stream::Tcp(stream) => stream.as_raw_fd(),
            Stream::Unix(stream) => stream.as_raw_fd(),
            Stream::Pipe(pipe) => return pipe.write(slices),
        };
        Ok(match slices {
            [one] => send(fd, one, NO_SIGPIPE)?,
            _ => sendmsg::<()>(fd, slices, &[], NO_SIGPIPE, None)?,
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// How long clients get to read their queued responses when the node stops.
pub(crate) const LINGER_MS: u64 = 500;

/// The maximum number of reads when discarding input, since a client may keep sending.
const READS_MAX: usize = 64;

/// Closes connections with a lingering close, so that their last responses arrive.
///
/// Closing a socket with unread input makes the kernel send a reset, which can overtake responses in transit. So queued
/// responses are flushed first, and pending input is read and discarded. Clients that do not read in time lose their
/// remaining responses.
pub(crate) fn close_lingering(mut poll: Poll, mut sockets: Sockets, timeout_ms: u64) {
    let until = now_ms() + timeout_ms;
    let mut scratch = vec![0; 64 * 1024];
    sockets.retain(|_, socket| !flush_and_drain(socket, &poll, &mut scratch));
    let mut events = Events::with_capacity(1024);
    while !sockets.is_empty() && now_ms() < until {
        let left = Duration::from_millis(until.saturating_sub(now_ms()));
        if let Err(error) = poll.poll(&mut events, Some(left))
            && error.kind() != io::ErrorKind::Interrupted
        {
            break;
        }
        for event in &events {
            let id = event.token().0 as ConnId;
            let socket = sockets.get_mut(&id);
            if socket.is_some_and(|socket| flush_and_drain(socket, &poll, &mut scratch)) {
                sockets.remove(&id);
            }
        }
    }
    if !sockets.is_empty() {
        log::info!(
            "closed {} connections whose clients had not read all responses",
            sockets.len()
        );
    }
}

/// Flushes queued responses and discards input. Returns true once everything is sent or the socket has failed.
fn flush_and_drain(socket: &mut Socket, poll: &Poll, scratch: &mut [u8]) -> bool {
    socket.closing = true;
    if socket.flush_watched(poll.registry()).is_err() {
        return true;
    }
    if !socket.is_flushed() {
        return false;
    }
    for _ in 0..READS_MAX {
        match socket.read(scratch) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => break,
        }
    }
    true
}

/// Connects the host application's clients to the event loop through in-memory pipes. See [`dq_client::internals::pipe`].
#[derive(Debug)]
pub(crate) struct Pipes {
    /// The address that the node advertises.
    pub address: String,
    pub mailbox: Mailbox,
}

impl Entrance for Pipes {
    fn enter(&self, address: &str) -> Option<ClientEnd> {
        if address != self.address {
            return None;
        }
        let (client, node) = pipe::pair();
        let mail = Mail::Piped(node, self.mailbox.clone());
        // Once this node has stopped, another node may be using the address.
        self.mailbox.deliver(mail).then_some(client)
    }
}

/// Returns the waker through which a pipe notifies the event loop.
pub(crate) fn pipe_waker(conn: ConnId, mailbox: Mailbox) -> Waker {
    Arc::new(PipeWaker { conn, mailbox }).into()
}

struct PipeWaker {
    conn: ConnId,
    mailbox: Mailbox,
}

impl Wake for PipeWaker {
    fn wake(self: Arc<Self>) {
        self.mailbox.send(Mail::PipeReady(self.conn));
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn write_interest_lasts_only_while_data_is_queued() {
        let (ours, mut theirs) = UnixStream::pair().expect("made");
        ours.set_nonblocking(true).expect("set");
        let ours = Stream::Unix(mio::net::UnixStream::from_std(ours));
        let (mut socket, mut poll) = (Socket::new(ours, None), Poll::new().expect("made"));
        socket.register(poll.registry(), Token(7)).expect("watched");
        let mut events = Events::with_capacity(4);
        for size in [8, 4 << 20, 8] {
            socket.push(vec![1; size].into());
            socket.flush_watched(poll.registry()).expect("sent");
            let mut received = 0;
            while received < size {
                let sent = size - socket.queued_bytes();
                let mut bytes = vec![0; sent - received];
                theirs.read_exact(&mut bytes).expect("read");
                received = sent;
                poll.poll(&mut events, Some(Duration::ZERO))
                    .expect("polled");
                assert_eq!(
                    events.is_empty(),
                    socket.is_flushed(),
                    "at {sent} of {size}"
                );
                socket.flush_watched(poll.registry()).expect("sent");
            }
        }
    }

    /// Returns a connection with a queued response of this size, and its client.
    fn connection(poll: &Poll, response: usize) -> (Sockets, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let client = TcpStream::connect(address).expect("it listens");
        let (stream, _) = listener.accept().expect("connected");
        stream.set_nonblocking(true).expect("set");
        let stream = mio::net::TcpStream::from_std(stream);
        let mut socket = Socket::new(Stream::Tcp(stream), None);
        socket
            .register(poll.registry(), Token(2))
            .expect("registered");
        socket.push(Bytes::from(vec![7; response]));
        (Sockets::from_iter([(2, socket)]), client)
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn probing_spares_slow_readers_and_ends_with_a_response() {
        let settings = |socket: &Socket| {
            let Stream::Tcp(stream) = &socket.stream else {
                panic!("not TCP");
            };
            let stream = socket2::SockRef::from(stream);
            let interval = stream.tcp_keepalive_interval().expect("can be asked");
            let timeout = stream.tcp_user_timeout().expect("can be asked");
            (interval.as_secs(), timeout.is_some())
        };
        let poll = Poll::new().expect("made");
        for (response, is_limited) in [(8, true), (1 << 20, false)] {
            let (mut sockets, _client) = connection(&poll, response);
            let socket = sockets.values_mut().next().expect("there is one");
            socket.probe(4);
            assert_eq!(settings(socket), (1, is_limited));
            socket.push(Bytes::from_static(b"response"));
            assert_eq!(settings(socket), (3, false));
        }
    }

    #[test]
    fn lingering_close_delivers_despite_unread_input() {
        let poll = Poll::new().expect("a poll");
        let size = 16 << 20;
        let (sockets, mut client) = connection(&poll, size);
        client.write_all(&[1; 1000]).expect("sent");
        let mut reader = client.try_clone().expect("cloned");
        let reader = std::thread::spawn(move || {
            let mut response = Vec::new();
            reader.read_to_end(&mut response).map(|_| response.len())
        });
        // A busy machine needs longer than `LINGER_MS` for this much.
        close_lingering(poll, sockets, 120_000);
        let read = reader.join().expect("no panic");
        assert_eq!(read.expect("the end, not a reset"), size);
    }

    #[test]
    fn lingering_close_gives_up_on_stalled_client() {
        let poll = Poll::new().expect("a poll");
        let (sockets, client) = connection(&poll, 64 << 20);
        close_lingering(poll, sockets, LINGER_MS);
        drop(client);
    }
}
