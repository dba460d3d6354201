//! A client's socket: framing, the limits on requests, and noticing that the client has gone.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use dq_server::internals::listener;
use dq_server::internals::node::connection::{READ_AHEAD_BYTES, UNASKED_BYTES};
use dq_wire::codes::wire::{NOMEM, TOOBIG};
use dq_wire::header::BODY_SIZE_HARD_MAX;
use dq_wire::{Header, PROTOCOL_LEGACY, PROTOCOL_V1, Request, Response, WORD};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{MsgFlags, recv};

use super::budget::{self, REQUESTS, Share};
use super::failure::Failure;

/// The most bytes of one read.
const READ_BYTES: usize = 16 * 1024;

/// The size of the buffers that a connection keeps between requests.
const BUFFER_KEPT_MAX: usize = 16 * 1024;

/// How long a client that has stopped sending still counts as waiting. Until something is sent to it, a closed socket looks
/// like a half-closed one.
const DISCONNECT_GRACE: Duration = Duration::from_secs(2);

/// A client that pauses this long in a transaction is probed, since the leader cannot see its machine vanish.
const PROBE_AFTER_MS: u16 = 1000;

/// The probes give up after this long, as a node's do.
const PROBE_SECONDS: u32 = 4;

pub(super) struct Client<'c> {
    socket: &'c TcpStream,
    /// What has arrived, from `taken` on.
    input: Vec<u8>,
    taken: usize,
    /// The remaining bytes of a refused request.
    skipped: u64,
    /// Responses that have not been sent yet.
    pub(super) output: Vec<u8>,
    /// The bytes sent since the last request.
    sent: usize,
    /// When the end of its stream was seen.
    ended_at: Cell<Option<Instant>>,
}

/// A request that has arrived completely.
pub(super) struct Message {
    pub(super) header: Header,
    pub(super) body: Vec<u8>,
    _share: Share,
}

impl<'c> Client<'c> {
    pub(super) fn new(socket: &'c TcpStream) -> io::Result<Client<'c>> {
        socket.set_nodelay(true)?;
        listener::watch(socket);
        Ok(Client {
            socket,
            input: Vec::new(),
            taken: 0,
            skipped: 0,
            output: Vec::new(),
            sent: 0,
            ended_at: Cell::new(None),
        })
    }

    /// Reads the protocol word, and returns whether it is the legacy one.
    pub(super) fn shake_hands(&mut self) -> Result<bool, Failure> {
        match u64::from_le_bytes(self.word()?) {
            PROTOCOL_V1 => Ok(false),
            PROTOCOL_LEGACY => Ok(true),
            _ => Err(Failure::Close),
        }
    }

    /// Waits for the next request of a client that may hold the write lock, so that the wait ends if it vanishes.
    pub(super) fn await_input_probing(&mut self) -> Result<(), Failure> {
        let socket = PollFd::new(self.socket.as_fd(), PollFlags::POLLIN);
        if self.has_input() || poll(&mut [socket], PROBE_AFTER_MS) != Ok(0) {
            return Ok(());
        }
        // A live client may leave a large response unread for a while, which looks the same as a lost one.
        listener::start_probing(self.socket, PROBE_SECONDS, self.sent <= UNASKED_BYTES);
        self.await_input()?;
        listener::stop_probing(self.socket);
        Ok(())
    }

    /// Waits for the next request. One that is too large is refused at once, and its remaining bytes are skipped.
    pub(super) fn receive(&mut self) -> Result<Message, Failure> {
        while self.skipped > 0 {
            self.skipped -= self.take(self.skipped)?.len() as u64;
        }
        let header = Header::decode(&self.word()?).map_err(|_| Failure::Close)?;
        let size = header.checked_body_size(BODY_SIZE_HARD_MAX);
        let size = size.map_err(|_| Failure::Close)?;
        (self.skipped, self.sent) = (header.body_size(), 0);
        if size > budget::BYTES_MAX - Header::SIZE {
            let most = budget::BYTES_MAX >> 20;
            let text = format!("the request has {size} bytes, but a proxy's limit is {most} MiB");
            return Err(Failure::Refuse(TOOBIG, text));
        }
        // Memory is taken as the bytes arrive, since announcing them costs the client nothing.
        let (mut body, mut share) = (Vec::new(), REQUESTS.share());
        while self.skipped > 0 {
            body.extend_from_slice(self.take(self.skipped)?);
            self.skipped = (size - body.len()) as u64;
            if !share.resize(body.len()) {
                let text = "too many large requests at the same time";
                return Err(Failure::new(NOMEM, text));
            }
        }
        Ok(Message {
            header,
            body,
            _share: share,
        })
    }

    fn word(&mut self) -> Result<[u8; WORD], Failure> {
        let (mut word, mut count) = ([0; WORD], 0);
        while count < WORD {
            let part = self.take((WORD - count) as u64)?;
            word[count..][..part.len()].copy_from_slice(part);
            count += part.len();
        }
        Ok(word)
    }

    /// Returns the next bytes: at least one, and at most `limit`.
    fn take(&mut self, limit: u64) -> Result<&[u8], Failure> {
        self.await_input()?;
        let start = self.taken;
        self.taken += (self.unread().len() as u64).min(limit) as usize;
        Ok(&self.input[start..self.taken])
    }

    fn await_input(&mut self) -> Result<(), Failure> {
        while !self.has_input() {
            if self.read()? == 0 {
                return Err(Failure::Close);
            }
        }
        Ok(())
    }

    /// Blocks until something arrives. Returns 0 at the end of the stream.
    fn read(&mut self) -> io::Result<usize> {
        self.input.drain(..std::mem::take(&mut self.taken));
        if self.input.is_empty() {
            self.input.shrink_to(BUFFER_KEPT_MAX);
        }
        let mut bytes = [0; READ_BYTES];
        let count = loop {
            match self.socket.read(&mut bytes) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        self.input.extend_from_slice(&bytes[..count]);
        if count == 0 {
            self.note_end();
        }
        Ok(count)
    }

    fn unread(&self) -> &[u8] {
        &self.input[self.taken..]
    }

    pub(super) fn has_input(&self) -> bool {
        !self.unread().is_empty()
    }

    /// Returns what to wait for while a request is in flight. Pass the result to [`Client::read_ahead`].
    pub(super) fn interest(&self) -> PollFd<'c> {
        let reads = self.ended_at.get().is_none() && self.unread().len() < READ_AHEAD_BYTES;
        let mut events = PollFlags::empty();
        events.set(PollFlags::POLLIN, reads);
        PollFd::new(self.socket.as_fd(), events)
    }

    pub(super) fn read_ahead(&mut self, events: PollFlags) -> Result<(), Failure> {
        if events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP) {
            return Err(Failure::Close);
        }
        if events.contains(PollFlags::POLLIN) {
            self.read()?;
        }
        Ok(())
    }

    /// Returns the argument of the next request, if that has arrived and is INTERRUPT.
    pub(super) fn interrupt(&self) -> Option<u64> {
        let header = Header::decode(self.unread()).ok()?;
        let body = self.unread()[Header::SIZE..].get(..header.body_size() as usize)?;
        match Request::decode(&header, body) {
            Ok(Request::Interrupt { db }) => Some(db),
            _ => None,
        }
    }

    /// Returns whether the client has stopped sending, and the request in flight is the last that it can hope to get
    /// answered.
    pub(super) fn has_sent_all(&self) -> bool {
        let is_last = |at: Instant| !self.has_input() || at.elapsed() >= DISCONNECT_GRACE;
        self.ended_at.get().is_some_and(is_last)
    }

    /// Returns whether the client has closed its socket, or half of it.
    pub(super) fn has_stopped_sending(&self) -> bool {
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT;
        match recv(self.socket.as_raw_fd(), &mut [0], flags) {
            Ok(1..) | Err(Errno::EWOULDBLOCK | Errno::EINTR) => {}
            Ok(0) | Err(_) => self.note_end(),
        }
        self.ended_at.get().is_some()
    }

    /// Returns whether the client has probably gone, so that nothing is worth waiting for.
    pub(super) fn has_left(&self) -> bool {
        self.has_stopped_sending()
            && (self.ended_at.get()).is_some_and(|at| at.elapsed() >= DISCONNECT_GRACE)
    }

    fn note_end(&self) {
        let at = self.ended_at.get().unwrap_or_else(Instant::now);
        self.ended_at.set(Some(at));
    }

    pub(super) fn respond(&mut self, response: &Response<'_>) {
        response.encode(&mut self.output);
    }

    /// Sends the output, and blocks while the client does not read. The leader's rows then wait in turn.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all(&self.output)?;
        self.sent += self.output.len();
        self.output.clear();
        Ok(())
    }

    /// Sends these bytes ahead of the output.
    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.socket.write_all(bytes)?;
        self.sent += bytes.len();
        Ok(())
    }

    /// Like [`Client::flush`], at the end of a response.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.flush()?;
        self.output.shrink_to(BUFFER_KEPT_MAX);
        Ok(())
    }
}
