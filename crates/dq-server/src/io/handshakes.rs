//! Runs the TLS handshakes of incoming connections on a dedicated thread.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dq_tls::{Connection, ServerConnection, TlsConfig, explain, is_tls};
use dq_wire::Response;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token, Waker};

use super::mailbox::{Mail, Mailbox};
use super::threads;
use super::unproven::{Network, Unproven};

/// The time allowed from accepting a connection to completing its handshake.
const PATIENCE: Duration = Duration::from_secs(10);

/// The maximum number of concurrent handshakes, however high the connection limit is.
const UNDER_WAY_MAX: usize = 1024;

/// How many bytes a rejected client may still send before it is disconnected.
const SKIPPED_MAX: usize = 64 * 1024;

/// The minimum interval between log messages about rejected connections.
const TELL: Duration = Duration::from_secs(10);

/// The minimum interval if the reason is unchanged. A member with an expired certificate keeps reconnecting for as long
/// as it runs.
const TELL_AGAIN: Duration = Duration::from_secs(60);

const WAKER: usize = 0;

/// A connection that has completed its handshake.
#[derive(Debug)]
pub struct Secured {
    pub stream: TcpStream,
    /// The TLS state.
    pub connection: Connection,
    /// Whether the remote end presented a valid node certificate.
    pub is_node: bool,
}

/// An accepted connection, and whether another handshake has to be evicted to make space for it.
type Begun = (TcpStream, bool);

/// The event loop's handle to the handshake thread.
#[derive(Debug)]
pub(crate) struct Handshakes {
    begin: Option<Sender<Begun>>,
    waker: Arc<Waker>,
    thread: Option<JoinHandle<()>>,
    under_way: usize,
}

impl Handshakes {
    /// Starts the thread, allowing at most `max` concurrent handshakes. It sends exactly one [`Mail::Secured`] per
    /// connection.
    pub(crate) fn start(tls: TlsConfig, max: usize, mailbox: Mailbox) -> io::Result<Handshakes> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), Token(WAKER))?);
        let (begin, begun) = unbounded();
        let room = Room {
            poll,
            begun,
            max: max.clamp(1, UNDER_WAY_MAX),
            tls,
            mailbox,
            guests: BTreeMap::new(),
            unproven: Unproven::default(),
            next: WAKER + 1,
            told: None,
            untold: 0,
        };
        let thread = threads::spawn("dq-tls", &room.mailbox.clone(), move || room.run())?;
        Ok(Handshakes {
            begin: Some(begin),
            waker,
            thread: Some(thread),
            under_way: 0,
        })
    }

    /// Starts a handshake, evicting another one if `displace` is set. Returns false if the thread has exited.
    #[must_use]
    pub(crate) fn begin(&mut self, stream: TcpStream, displace: bool) -> bool {
        let begun = match &self.begin {
            Some(begin) => begin.send((stream, displace)).is_ok() && self.waker.wake().is_ok(),
            None => false,
        };
        self.under_way += usize::from(begun);
        begun
    }

    /// Records that a handshake has finished.
    pub(crate) fn ended(&mut self) {
        self.under_way -= 1;
    }

    /// Returns the number of handshakes in progress.
    pub(crate) fn under_way(&self) -> usize {
        self.under_way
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
struct Room {
    poll: Poll,
    begun: Receiver<Begun>,
    max: usize,
    tls: TlsConfig,
    mailbox: Mailbox,
    /// In arrival order, which is also deadline order.
    guests: BTreeMap<usize, Guest>,
    /// The same connections, by the stage of their handshake.
    unproven: Unproven<(Stage, usize)>,
    next: usize,
    /// The time and reason of the last logged rejection. `untold` counts the rejections since then.
    told: Option<(Instant, String)>,
    untold: u64,
}

struct Guest {
    stream: TcpStream,
    network: Network,
    state: State,
    until: Instant,
}

enum State {
    /// Nothing has arrived yet.
    Silent,
    Shaking(Box<ServerConnection>),
    /// Rejected and told why. Holds the number of input bytes discarded since.
    Refused(usize),
}

/// The progress of a handshake. Connections in earlier stages are evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Refused,
    Silent,
    Shaking,
}

/// The result of advancing a handshake.
enum Turn {
    Waits,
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
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandshakeError::NotTls => f.write_str("a connection without TLS"),
            HandshakeError::Closed => f.write_str("connection closed during the handshake"),
            HandshakeError::Io(error) => error.fmt(f),
            HandshakeError::Tls(message) => f.write_str(message),
        }
    }
}

impl Room {
    fn run(mut self) {
        let mut events = Events::with_capacity(256);
        loop {
            let first = self.guests.values().next();
            let timeout = first.map(|guest| guest.until.saturating_duration_since(Instant::now()));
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
                self.turn(token);
            }
            loop {
                match self.begun.try_recv() {
                    Ok((stream, displace)) => self.admit(stream, displace),
                    Err(crossbeam_channel::TryRecvError::Empty) => break,
                    Err(crossbeam_channel::TryRecvError::Disconnected) => return,
                }
            }
            self.send_away_the_late();
        }
    }

    fn admit(&mut self, mut stream: TcpStream, displace: bool) {
        if (displace || self.guests.len() >= self.max)
            && let Some((_, token)) = self.unproven.first_to_close()
        {
            self.send_away(token, "too many handshakes at the same time");
        }
        let interest = Interest::READABLE | Interest::WRITABLE;
        let token = self.next;
        self.next += 1;
        let registry = self.poll.registry();
        if let Err(error) = registry.register(&mut stream, Token(token), interest) {
            log::warn!("cannot register a connection for polling: {error}");
            return self.mailbox.send(Mail::Secured(None));
        }
        let guest = Guest {
            network: Network::of(&stream),
            stream,
            state: State::Silent,
            until: Instant::now() + PATIENCE,
        };
        self.keep(token, guest);
    }

    fn keep(&mut self, token: usize, guest: Guest) {
        self.unproven.insert(guest.network, (guest.stage(), token));
        self.guests.insert(token, guest);
    }

    fn take(&mut self, token: usize) -> Option<Guest> {
        let guest = self.guests.remove(&token)?;
        self.unproven.remove(guest.network, (guest.stage(), token));
        Some(guest)
    }

    fn send_away_the_late(&mut self) {
        let now = Instant::now();
        while let Some((&token, first)) = self.guests.first_key_value()
            && first.until <= now
        {
            self.send_away(token, "no TLS handshake in time");
        }
    }

    fn send_away(&mut self, token: usize, why: &str) {
        if let Some(guest) = self.take(token) {
            if guest.stage() != Stage::Refused {
                self.tell(&guest.stream, why);
            }
            self.mailbox.send(Mail::Secured(None));
        }
    }

    fn turn(&mut self, token: usize) {
        let Some(mut guest) = self.take(token) else {
            return;
        };
        let turn = match guest.advance(&self.tls) {
            Ok(turn) => turn,
            Err(why) => {
                self.tell(&guest.stream, &why.to_string());
                // Lingering close: the client must see the reason first, so data it sends meanwhile must not hit a
                // closed socket.
                guest.state = State::Refused(0);
                match guest.stream.shutdown(Shutdown::Write) {
                    Ok(()) => guest.skip(0),
                    Err(_) => Turn::Gone,
                }
            }
        };
        match (turn, guest) {
            (Turn::Waits, guest) => self.keep(token, guest),
            (Turn::Done, guest) => self.let_in(guest),
            (Turn::Gone, _) => self.mailbox.send(Mail::Secured(None)),
        }
    }

    fn let_in(&self, mut guest: Guest) {
        let released = self.poll.registry().deregister(&mut guest.stream);
        let secured = match (released, guest.state) {
            (Ok(()), State::Shaking(connection)) => Some(Box::new(Secured {
                stream: guest.stream,
                is_node: self.tls.check_peer_node(&connection).is_ok(),
                connection: Connection::Server(*connection),
            })),
            _ => None,
        };
        self.mailbox.send(Mail::Secured(secured));
    }

    /// Logs a rejected connection. Rate-limited, with a count of the suppressed messages.
    fn tell(&mut self, stream: &TcpStream, why: &str) {
        let pause = |before: &str| if before == why { TELL_AGAIN } else { TELL };
        if let Some((told, before)) = &self.told
            && told.elapsed() < pause(before)
        {
            self.untold += 1;
            log::debug!("a connection is refused: {why}");
            return;
        }
        let others = match std::mem::take(&mut self.untold) {
            0 => String::new(),
            count => format!(" ({count} others since the last such line)"),
        };
        let from = stream
            .peer_addr()
            .map_or("a client".to_owned(), |address| address.to_string());
        log::warn!("{from} is refused: {why}{others}");
        self.told = Some((Instant::now(), why.to_owned()));
    }
}

impl Guest {
    fn stage(&self) -> Stage {
        match self.state {
            State::Silent => Stage::Silent,
            State::Shaking(_) => Stage::Shaking,
            State::Refused(_) => Stage::Refused,
        }
    }

    /// Advances the handshake as far as possible. An error is the reason for rejecting the connection.
    fn advance(&mut self, tls: &TlsConfig) -> Result<Turn, HandshakeError> {
        match self.state {
            State::Silent => {
                let mut first = [0; 2];
                match self.stream.peek(&mut first) {
                    Ok(2) => {}
                    // One byte is not enough to detect TLS. The next byte will trigger another event.
                    Ok(1) => return Ok(Turn::Waits),
                    Err(error) if is_temporary(&error) => return Ok(Turn::Waits),
                    Ok(_) | Err(_) => return Ok(Turn::Gone),
                }
                if !is_tls(&first) {
                    // Send the error as a response to the client's first request, so that the client displays it.
                    let failure = Response::Failure {
                        code: 1,
                        message: b"this node takes connections with TLS only",
                    };
                    let mut answer = Vec::new();
                    failure.encode(&mut answer);
                    let _ = self.stream.write(&answer);
                    return Err(HandshakeError::NotTls);
                }
                let connection = ServerConnection::new(tls.server())
                    .map_err(|error| HandshakeError::Tls(explain(&error)))?;
                self.state = State::Shaking(Box::new(connection));
                self.shake()
            }
            State::Shaking(_) => self.shake(),
            State::Refused(skipped) => Ok(self.skip(skipped)),
        }
    }

    fn shake(&mut self) -> Result<Turn, HandshakeError> {
        let State::Shaking(connection) = &mut self.state else {
            return Ok(Turn::Gone);
        };
        loop {
            while connection.wants_write() {
                match connection.write_tls(&mut self.stream) {
                    Ok(0) => return Ok(Turn::Gone),
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(HandshakeError::Io(error)),
                }
            }
            if !connection.is_handshaking() {
                return Ok(Turn::Done);
            }
            match connection.read_tls(&mut self.stream) {
                Ok(0) => return Err(HandshakeError::Closed),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Turn::Waits),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(HandshakeError::Io(error)),
            }
            if let Err(error) = connection.process_new_packets() {
                // Send the TLS alert, which tells the remote end the reason.
                let _ = connection.write_tls(&mut self.stream);
                return Err(HandshakeError::Tls(explain(&error)));
            }
        }
    }

    /// Discards input from a rejected client.
    fn skip(&mut self, mut skipped: usize) -> Turn {
        let mut bytes = [0; 4096];
        while skipped < SKIPPED_MAX {
            match self.stream.read(&mut bytes) {
                Ok(0) => return Turn::Gone,
                Ok(count) => skipped += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.state = State::Refused(skipped);
                    return Turn::Waits;
                }
                Err(_) => return Turn::Gone,
            }
        }
        Turn::Gone
    }
}

fn is_temporary(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}
