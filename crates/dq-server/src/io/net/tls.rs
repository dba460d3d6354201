//! TLS for the event loop's sockets: the record layer and the handshakes of incoming connections.
//!
//! The record layer buffers only a limited amount of ciphertext. Everything else stays in the socket's queue, so
//! backpressure works the same as without TLS.
//!
//! Handshakes use more CPU than anything else the event loop does, so they run on a dedicated thread:
//!
//! ```text
//!   accept ──▶ handshake ── done ──▶ event loop
//!                 │ fails                ▲
//!                 ▼                      │ always notified
//!              rejected: is sent the reason, and its input is discarded until it has read that
//! ```
//!
//! Each handshake has an overall deadline, and their number is limited. At the limit, a connection from the network
//! with the most handshakes is evicted: the oldest one, preferring those that have sent nothing.
//!
//! While a cluster turns TLS on, a connection that does not begin with a handshake goes to the event loop as it is.
//!
//! The same thread tells the event loop about reloaded CAs and revocations. A connection is therefore either checked against
//! them, or reaches the event loop before them.
//!
//! TLS is in the node because a proxy, as in go-dqlite's `app` package, costs two copies and two threads per connection,
//! and hides backpressure.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSlice, Read, Write};
use std::net::Shutdown;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dq_tls::{Connection, Peer, ServerConnection, TlsConfig, Trust, explain, is_tls};
use dq_wire::Response;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token, Waker};

use super::listener::{Network, PendingConnections};
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::sys::threads;

/// The maximum amount of buffered ciphertext, in bytes.
const ENCRYPTED_MAX: usize = 64 * 1024;

/// How much ciphertext is read from one connection before moving on to the others, in bytes.
const READ_BYTES_MAX: usize = 64 * 1024;

/// TLS on an open connection.
#[derive(Debug)]
pub(crate) struct Layer {
    connection: Connection,
    since: SystemTime,
    /// More data may be available than the last read returned.
    more: bool,
    /// close_notify has been queued.
    closed: bool,
}

impl Layer {
    /// Returns a layer over a connection whose handshake is done.
    pub(crate) fn new(mut connection: Connection) -> Layer {
        connection.set_buffer_limit(Some(ENCRYPTED_MAX));
        Layer {
            connection,
            since: SystemTime::now(),
            more: true,
            closed: false,
        }
    }

    /// Reads available plaintext. Returns `WouldBlock` if the socket is empty or the ciphertext read so far yields
    /// none. [`Layer::has_more`] distinguishes the two.
    pub(crate) fn read(&mut self, stream: &mut dyn Read, into: &mut [u8]) -> io::Result<usize> {
        let mut stream = Counted {
            stream,
            left: READ_BYTES_MAX,
            took_all: false,
        };
        self.more = true;
        loop {
            match self.connection.reader().read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The stream ended without close_notify. Our messages are self-delimiting, so this is as safe as a
                // clean close.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                Ok(count) => {
                    self.more = count == into.len() || !stream.took_all;
                    return Ok(count);
                }
                Err(error) => return Err(error),
            }
            if stream.left == 0 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            if let Err(error) = self.connection.read_tls(&mut stream) {
                self.more = error.kind() != io::ErrorKind::WouldBlock;
                return Err(error);
            }
            self.connection
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, explain(&error)))?;
        }
    }

    /// Returns whether more data may be available than the last read returned.
    pub(crate) fn has_more(&self) -> bool {
        self.more
    }

    /// Encrypts as many of these bytes as fit in the buffer, which may be none.
    pub(crate) fn encrypt(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.connection.writer().write_vectored(slices)
    }

    /// Returns whether the remote end's certificate is no longer admitted.
    pub(crate) fn is_revoked(&self, trust: &Trust) -> bool {
        trust.withdraws(&self.connection, self.since)
    }

    /// Returns whether ciphertext is waiting to be sent.
    pub(crate) fn wants_write(&self) -> bool {
        self.connection.wants_write()
    }

    /// Sends as much ciphertext as the kernel accepts.
    pub(crate) fn write(&mut self, stream: &mut dyn Write) -> io::Result<usize> {
        self.connection.write_tls(stream)
    }

    /// Queues close_notify, at most once.
    pub(crate) fn close(&mut self) {
        if !self.closed {
            self.closed = true;
            self.connection.send_close_notify();
        }
    }
}

/// Counts the bytes read, and records whether the socket was drained.
struct Counted<'a> {
    stream: &'a mut dyn Read,
    left: usize,
    /// The last read drained the socket.
    took_all: bool,
}

impl Read for Counted<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(into)?;
        self.left = self.left.saturating_sub(count);
        self.took_all = count < into.len();
        Ok(count)
    }
}

/// The time allowed from accepting a connection to completing its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of concurrent handshakes, however high the connection limit is.
const CONCURRENT_MAX: usize = 1024;

/// How many bytes a rejected client may still send before it is disconnected.
const SKIPPED_MAX: usize = 64 * 1024;

/// The minimum interval between log messages about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum interval if the reason is unchanged. A member with an expired certificate keeps reconnecting for as long
/// as it runs.
const REPEAT_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The interval between checks for reloaded files.
const REVOCATION_INTERVAL: Duration = Duration::from_millis(500);

/// The response to a browser.
const NOT_FOR_HTTP: &str = "HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 82\r\n\r\n\
    This port is for dq's nodes and clients. A node serves HTTP at its --http address.";

const WAKER: usize = 0;

/// A connection that the handshake thread has admitted.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is boxed as a whole")]
pub enum Admitted {
    /// With its TLS state, and the name and rights of the remote end.
    Secured(TcpStream, Connection, Peer),
    Plain(TcpStream, Option<PlainToken>),
}

/// Each open connection without TLS has a clone, so that the node can report their number.
pub(crate) type PlainToken = Arc<()>;

/// An accepted connection, and whether another handshake has to be evicted to make space for it.
type Begun = (TcpStream, bool);

/// The event loop's handle to the handshake thread.
#[derive(Debug)]
pub(crate) struct Handshakes {
    begin: Option<Sender<Begun>>,
    waker: Arc<Waker>,
    thread: Option<JoinHandle<()>>,
    in_progress: usize,
}

impl Handshakes {
    /// Starts the thread, allowing at most `max` concurrent handshakes. It sends exactly one [`Mail::Admitted`] per
    /// connection.
    pub(crate) fn start(
        tls: TlsConfig,
        plain: Weak<()>,
        max: usize,
        mailbox: Mailbox,
    ) -> io::Result<Handshakes> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), Token(WAKER))?);
        let (begin, begun) = unbounded();
        let acceptor = Acceptor {
            poll,
            begun,
            max: max.clamp(1, CONCURRENT_MAX),
            trust: tls.trust(),
            plain,
            tls,
            mailbox,
            handshakes: BTreeMap::new(),
            pending: PendingConnections::default(),
            next: WAKER + 1,
            last_logged: None,
            suppressed: 0,
        };
        let thread = threads::spawn("dq-tls", &acceptor.mailbox.clone(), move || acceptor.run())?;
        Ok(Handshakes {
            begin: Some(begin),
            waker,
            thread: Some(thread),
            in_progress: 0,
        })
    }

    /// Starts a handshake, evicting another one if `displace` is set. Returns false if the thread has exited.
    #[must_use]
    pub(crate) fn begin(&mut self, stream: TcpStream, displace: bool) -> bool {
        let begun = match &self.begin {
            Some(begin) => begin.send((stream, displace)).is_ok() && self.waker.wake().is_ok(),
            None => false,
        };
        self.in_progress += usize::from(begun);
        begun
    }

    /// Records that a handshake has finished.
    pub(crate) fn ended(&mut self) {
        self.in_progress -= 1;
    }

    /// Returns the number of handshakes in progress.
    pub(crate) fn in_progress(&self) -> usize {
        self.in_progress
    }

    /// Aborts all handshakes and joins the thread.
    pub(crate) fn stop(&mut self) {
        self.begin = None;
        // If waking fails, the thread exits at its next timeout.
        let _ = self.waker.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The state of the handshake thread.
struct Acceptor {
    poll: Poll,
    begun: Receiver<Begun>,
    max: usize,
    tls: TlsConfig,
    /// The CAs and revocations that the event loop knows.
    trust: Arc<Trust>,
    plain: Weak<()>,
    mailbox: Mailbox,
    /// In arrival order, which is also deadline order.
    handshakes: BTreeMap<usize, Handshake>,
    /// The same connections, by the stage of their handshake.
    pending: PendingConnections<(Stage, usize)>,
    next: usize,
    /// The time and reason of the last logged rejection. `suppressed` counts the rejections since then.
    last_logged: Option<(Instant, String)>,
    suppressed: u64,
}

struct Handshake {
    stream: TcpStream,
    network: Network,
    state: State,
    until: Instant,
}

enum State {
    /// Nothing has arrived yet.
    Silent,
    /// The ClientHello is arriving. The configuration depends on it.
    Greeting(Box<dq_tls::Acceptor>),
    Handshaking(Box<ServerConnection>),
    /// Rejected and told why. Holds the number of input bytes discarded since.
    Refused(usize),
}

/// The progress of a handshake. Connections in earlier stages are evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Refused,
    Silent,
    Handshaking,
}

/// The result of advancing a handshake.
enum Progress {
    Pending,
    Done,
    Gone,
}

/// Why a handshake failed.
enum HandshakeError {
    NotTls,
    Closed,
    Io(io::Error),
    /// A TLS error, as [`explain`] describes it.
    Tls(String),
    /// The same, for a certificate that is not accepted.
    Certificate(String),
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandshakeError::NotTls => f.write_str("a connection without TLS"),
            HandshakeError::Closed => f.write_str("connection closed during the handshake"),
            HandshakeError::Io(error) => error.fmt(f),
            HandshakeError::Tls(message) | HandshakeError::Certificate(message) => {
                f.write_str(message)
            }
        }
    }
}

impl Acceptor {
    fn run(mut self) {
        let mut events = Events::with_capacity(256);
        loop {
            let first = self.handshakes.values().next();
            let timeout =
                first.map(|handshake| handshake.until.saturating_duration_since(Instant::now()));
            let timeout = timeout.into_iter().chain([REVOCATION_INTERVAL]).min();
            match self.poll.poll(&mut events, timeout) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    log::error!("the TLS handshake thread failed: {error}");
                    return;
                }
            }
            for event in &events {
                let Token(token) = event.token();
                self.progress(token);
            }
            loop {
                match self.begun.try_recv() {
                    Ok((stream, displace)) => self.admit(stream, displace),
                    Err(crossbeam_channel::TryRecvError::Empty) => break,
                    Err(crossbeam_channel::TryRecvError::Disconnected) => return,
                }
            }
            self.evict_expired();
            self.report_revocations();
        }
    }

    fn report_revocations(&mut self) {
        let current = self.tls.trust();
        if !Arc::ptr_eq(&self.trust, &current) {
            self.trust = Arc::clone(&current);
            self.mailbox.send(Mail::Trust(current));
        }
    }

    fn admit(&mut self, mut stream: TcpStream, displace: bool) {
        if (displace || self.handshakes.len() >= self.max)
            && let Some((_, token)) = self.pending.first_to_close()
        {
            self.evict(token, "too many handshakes at the same time");
        }
        let interest = Interest::READABLE | Interest::WRITABLE;
        let token = self.next;
        self.next += 1;
        let registry = self.poll.registry();
        if let Err(error) = registry.register(&mut stream, Token(token), interest) {
            log::warn!("cannot register a connection for polling: {error}");
            return self.mailbox.send(Mail::Admitted(None));
        }
        let handshake = Handshake {
            network: Network::of(&stream),
            stream,
            state: State::Silent,
            until: Instant::now() + HANDSHAKE_TIMEOUT,
        };
        self.keep(token, handshake);
    }

    fn keep(&mut self, token: usize, handshake: Handshake) {
        self.pending
            .insert(handshake.network, (handshake.stage(), token));
        self.handshakes.insert(token, handshake);
    }

    fn take(&mut self, token: usize) -> Option<Handshake> {
        let handshake = self.handshakes.remove(&token)?;
        self.pending
            .remove(handshake.network, (handshake.stage(), token));
        Some(handshake)
    }

    fn evict_expired(&mut self) {
        let now = Instant::now();
        while let Some((&token, first)) = self.handshakes.first_key_value()
            && first.until <= now
        {
            self.evict(token, "the TLS handshake timed out");
        }
    }

    fn evict(&mut self, token: usize, why: &str) {
        if let Some(handshake) = self.take(token) {
            if handshake.stage() != Stage::Refused {
                self.log_rejection(&handshake.stream, why);
            }
            self.mailbox.send(Mail::Admitted(None));
        }
    }

    fn progress(&mut self, token: usize) {
        let Some(mut handshake) = self.take(token) else {
            return;
        };
        let progress = match handshake.advance(&self.tls) {
            Ok(progress) => progress,
            Err(why) => {
                self.log_rejection(&handshake.stream, &why.to_string());
                if matches!(why, HandshakeError::Certificate(_)) {
                    self.mailbox.send(Mail::CertificateRefused);
                }
                // Lingering close: the client must see the reason first, so data it sends meanwhile must not hit a
                // closed socket.
                handshake.state = State::Refused(0);
                match handshake.stream.shutdown(Shutdown::Write) {
                    Ok(()) => handshake.skip(0),
                    Err(_) => Progress::Gone,
                }
            }
        };
        match (progress, handshake) {
            (Progress::Pending, handshake) => self.keep(token, handshake),
            (Progress::Done, handshake) => self.hand_over(handshake),
            (Progress::Gone, _) => self.mailbox.send(Mail::Admitted(None)),
        }
    }

    fn hand_over(&self, mut handshake: Handshake) {
        let released = self.poll.registry().deregister(&mut handshake.stream);
        let admitted = match (released, handshake.state) {
            (Ok(()), State::Handshaking(connection)) => {
                // This fails if the certificate was revoked during the handshake.
                let peer = self.tls.peer(&connection).ok().flatten();
                peer.map(|peer| {
                    Admitted::Secured(handshake.stream, Connection::Server(*connection), peer)
                })
            }
            (Ok(()), State::Silent) => {
                Some(Admitted::Plain(handshake.stream, self.plain.upgrade()))
            }
            _ => None,
        };
        self.mailbox.send(Mail::Admitted(admitted.map(Box::new)));
    }

    /// Logs a rejected connection. Rate-limited, with a count of the suppressed messages.
    fn log_rejection(&mut self, stream: &TcpStream, why: &str) {
        let pause = |before: &str| {
            if before == why {
                REPEAT_LOG_INTERVAL
            } else {
                LOG_INTERVAL
            }
        };
        if let Some((last_logged, before)) = &self.last_logged
            && last_logged.elapsed() < pause(before)
        {
            self.suppressed += 1;
            log::debug!("refused a connection: {why}");
            return;
        }
        let others = match std::mem::take(&mut self.suppressed) {
            0 => String::new(),
            count => format!(" ({count} others since the last such line)"),
        };
        let from = stream
            .peer_addr()
            .map_or("a client".to_owned(), |address| address.to_string());
        log::warn!("refused {from}: {why}{others}");
        self.last_logged = Some((Instant::now(), why.to_owned()));
    }
}

impl Handshake {
    fn stage(&self) -> Stage {
        match self.state {
            State::Silent => Stage::Silent,
            State::Greeting(_) | State::Handshaking(_) => Stage::Handshaking,
            State::Refused(_) => Stage::Refused,
        }
    }

    /// Advances the handshake as far as possible. An error is the reason for rejecting the connection.
    fn advance(&mut self, tls: &TlsConfig) -> Result<Progress, HandshakeError> {
        match self.state {
            State::Silent => {
                let mut first = [0; 2];
                match self.stream.peek(&mut first) {
                    Ok(2) => {}
                    // One byte is not enough to detect TLS. The next byte will trigger another event.
                    Ok(1) => return Ok(Progress::Pending),
                    Err(error) if is_temporary(&error) => return Ok(Progress::Pending),
                    Ok(_) | Err(_) => return Ok(Progress::Gone),
                }
                if !is_tls(&first) && tls.allows_plain() {
                    return Ok(Progress::Done);
                }
                // The name of an HTTP method. dqlite's protocol begins with its version.
                if first.iter().all(u8::is_ascii_uppercase) {
                    // The client is refused whether or not it gets this.
                    let _ = self.stream.write(NOT_FOR_HTTP.as_bytes());
                    return Err(HandshakeError::NotTls);
                }
                if !is_tls(&first) {
                    // Send the error as a response to the client's first request, so that the client displays it.
                    let failure = Response::Failure {
                        code: 1,
                        message: dq_wire::codes::TLS_ONLY.as_bytes(),
                    };
                    let mut response = Vec::new();
                    failure.encode(&mut response);
                    let _ = self.stream.write(&response);
                    return Err(HandshakeError::NotTls);
                }
                self.state = State::Greeting(Box::default());
                self.read_hello(tls)
            }
            State::Greeting(_) => self.read_hello(tls),
            State::Handshaking(_) => self.drive_tls(),
            State::Refused(skipped) => Ok(self.skip(skipped)),
        }
    }

    fn read_hello(&mut self, tls: &TlsConfig) -> Result<Progress, HandshakeError> {
        let State::Greeting(acceptor) = &mut self.state else {
            return Ok(Progress::Gone);
        };
        let answered = loop {
            match acceptor.read_tls(&mut self.stream) {
                Ok(0) => return Err(HandshakeError::Closed),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(Progress::Pending);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(HandshakeError::Io(error)),
            }
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let config = tls.server_for(&accepted.client_hello(), true);
                    break accepted.into_connection(config);
                }
                Err(refusal) => break Err(refusal),
            }
        };
        let connection = answered.map_err(|(error, mut alert)| {
            // The alert tells the remote end the reason.
            let _ = alert.write_all(&mut self.stream);
            HandshakeError::Tls(explain(&error))
        })?;
        self.state = State::Handshaking(Box::new(connection));
        self.drive_tls()
    }

    fn drive_tls(&mut self) -> Result<Progress, HandshakeError> {
        let State::Handshaking(connection) = &mut self.state else {
            return Ok(Progress::Gone);
        };
        loop {
            while connection.wants_write() {
                match connection.write_tls(&mut self.stream) {
                    Ok(0) => return Ok(Progress::Gone),
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(HandshakeError::Io(error)),
                }
            }
            if !connection.is_handshaking() {
                return Ok(Progress::Done);
            }
            match connection.read_tls(&mut self.stream) {
                Ok(0) => return Err(HandshakeError::Closed),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(Progress::Pending);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(HandshakeError::Io(error)),
            }
            if let Err(error) = connection.process_new_packets() {
                // Send the TLS alert, which tells the remote end the reason.
                let _ = connection.write_tls(&mut self.stream);
                return Err(match error {
                    dq_tls::Error::InvalidCertificate(_) => {
                        HandshakeError::Certificate(explain(&error))
                    }
                    _ => HandshakeError::Tls(explain(&error)),
                });
            }
        }
    }

    /// Discards input from a rejected client.
    fn skip(&mut self, mut skipped: usize) -> Progress {
        let mut bytes = [0; 4096];
        while skipped < SKIPPED_MAX {
            match self.stream.read(&mut bytes) {
                Ok(0) => return Progress::Gone,
                Ok(count) => skipped += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.state = State::Refused(skipped);
                    return Progress::Pending;
                }
                Err(_) => return Progress::Gone,
            }
        }
        Progress::Gone
    }
}

fn is_temporary(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}
