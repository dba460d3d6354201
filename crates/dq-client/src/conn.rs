//! A blocking connection to one server.
//!
//! Leader discovery, sessions and cluster administration are all built on [`Conn`]. It adds blocking I/O and timeouts
//! to [`Protocol`], and assigns outcomes to failures: a request cannot have taken effect if none of it was sent,
//! whereas the outcome of a request that was sent but got no response is unknown, unless [`receipts`] finds it out.
//!
//! An I/O or protocol error leaves the connection *broken*. All further calls fail immediately, because the next bytes
//! could belong to an earlier response.
//!
//! The timeout is an inactivity timeout, which restarts whenever bytes are sent or received. A large response on a slow
//! network can therefore take as long as it needs, while an unresponsive server is still detected.

mod receipts;
pub mod relay;
mod terms;

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use dq_wire::batch::{Batch, Results};
use dq_wire::codes::wire::LEADERSHIP_LOST;
use dq_wire::header::response_type;
use dq_wire::lease::Fence;
use dq_wire::pages::{Notification, PageRequest, PageResponse};
use dq_wire::receipts::{Resolve, WriteId};
use dq_wire::{DecodeError, Header, Request, Response};

use crate::config::Config;
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::gate::Gate;
use crate::leader::watchdog::Watched;
use crate::names::OldAddresses;
use crate::progress::Progress;
use crate::protocol::{Protocol, RawReply, Reply};
use crate::roster::Greeting;
use crate::stream::Stream;
use receipts::Resolver;

/// A connection to one server.
#[derive(Debug)]
pub(crate) struct Conn {
    address: String,
    pub(crate) opened: Instant,
    timeout: Option<Duration>,
    stream: Arc<Stream>,
    protocol: Protocol,
    /// The send buffer, reused to avoid allocations.
    out: Vec<u8>,
    /// Statements whose FINALIZE is sent with the next request.
    to_finalize: Vec<u32>,
    /// How often requests have been sent.
    sends: u64,
    broken: bool,
    /// A deferred stream error, which the next call returns.
    lost: Option<io::Error>,
    interrupt: Arc<Interrupt>,
    /// Set for a connection to the leader.
    watched: Option<Arc<Watched>>,
    /// See [`CLIENT_EXACT_REFUSALS`](dq_wire::header::CLIENT_EXACT_REFUSALS).
    pub(crate) has_exact_refusals: bool,
    /// What the server of a page session has said about its cluster, until it has served a request.
    pub(crate) greeting: Option<Box<Greeting>>,
    resolver: Option<Resolver>,
    /// The id of the session, if it has one, and the last sequence number that it has used.
    last_write: Option<WriteId>,
    /// How to ask for the outcome of the request that is about to be sent.
    next_receipt: Option<Resolve>,
    /// The same for the request in flight.
    receipt: Option<Resolve>,
    /// Set for a connection of an embedded node.
    gate: Option<Arc<Gate>>,
    progress: Option<Arc<Progress>>,
    /// What the commits of its SQL session depend on.
    fence: Option<Box<Fence>>,
    /// TERMS is sent with the next request.
    owes_terms: bool,
}

/// How much of the next response has arrived.
#[cfg(feature = "tokio")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Received {
    /// Less than a message.
    Partial,
    /// A complete, successful response, which can be received without blocking.
    Complete,
    /// A failure, or the first of several messages. Handling it may block on the server.
    FirstMessage,
}

/// State shared between a connection and its interrupt handles. The lock also serializes writes to the socket.
#[derive(Debug)]
pub(crate) struct Interrupt(Mutex<InterruptState>);

#[derive(Debug)]
struct InterruptState {
    stream: Arc<Stream>,
    /// A request is waiting for its response.
    busy: bool,
    /// An INTERRUPT was sent for this request: an EMPTY follows its response.
    sent: bool,
    /// A handle has tried to end this request, so nobody wants to wait for its outcome.
    is_cancelled: bool,
    /// Generation counter, incremented when the connection returns to the pool. Handles from earlier generations do
    /// nothing.
    generation: u64,
}

impl Interrupt {
    fn lock(&self) -> MutexGuard<'_, InterruptState> {
        dq_os::lock(&self.0)
    }

    /// Returns the current generation.
    pub(crate) fn generation(&self) -> u64 {
        self.lock().generation
    }

    /// Sends INTERRUPT if a request of this generation is in flight and has not been interrupted yet. `db` is its
    /// argument. Returns whether there is such a request.
    pub(crate) fn interrupt(&self, generation: u64, db: u64) -> io::Result<bool> {
        let mut state = self.lock();
        if state.generation == generation {
            state.is_cancelled = true;
            state.interrupt(db).map(|()| state.busy)
        } else {
            Ok(false)
        }
    }

    /// Sends a notification of a page session.
    pub(crate) fn notify(&self, notification: Notification) -> io::Result<()> {
        self.lock().notify(notification)
    }

    /// Like [`Interrupt::notify`], but the notification may wait for the next request, which saves the node a wake-up.
    pub(crate) fn notify_lazily(&self, notification: Notification) -> io::Result<()> {
        let state = self.lock();
        let Stream::Network(network) = &*state.stream else {
            return state.notify(notification);
        };
        let mut out = Vec::new();
        PageRequest::Notify(notification).encode(&mut out);
        network.write_lazily(&out)
    }

    /// Sends a keepalive for a page session, unless a request is being sent, which could block for a long time.
    pub(crate) fn keep_alive(&self) {
        if let Ok(state) = self.0.try_lock()
            && state.notify(Notification::Keepalive).is_err()
        {
            state.stream.shut_down();
        }
    }

    /// Closes the connection if an interrupted request of this generation is still in flight.
    pub(crate) fn give_up(&self, generation: u64) {
        let state = self.lock();
        if state.generation == generation && state.busy && state.sent {
            state.stream.shut_down();
        }
    }

    /// Closes the connection if it is still in this generation.
    pub(crate) fn close(&self, generation: u64) {
        let mut state = self.lock();
        if state.generation == generation {
            state.is_cancelled = true;
            state.stream.shut_down();
        }
    }
}

impl InterruptState {
    fn notify(&self, notification: Notification) -> io::Result<()> {
        let mut out = Vec::new();
        PageRequest::Notify(notification).encode(&mut out);
        (&*self.stream).write_all(&out)
    }

    fn interrupt(&mut self, db: u64) -> io::Result<()> {
        if !self.busy || self.sent {
            return Ok(());
        }
        let mut out = Vec::new();
        Request::Interrupt { db }.encode(&mut out);
        (&*self.stream).write_all(&out)?;
        self.sent = true;
        Ok(())
    }
}

impl Conn {
    /// Connects, and queues the protocol version, which the server does not answer.
    pub(crate) fn connect(
        config: &Config,
        address: &str,
        dial_timeout: Duration,
        timeout: Option<Duration>,
    ) -> Result<Conn> {
        // There is only this one attempt, so a slow lookup would fail it every time.
        let config = &config.with_patient_lookups();
        Conn::connect_with(config, address, OldAddresses::Refuse, dial_timeout, timeout)
    }

    /// Returns whether the name server has not confirmed the server's IP address.
    pub(crate) fn is_at_old_address(&self) -> bool {
        matches!(&*self.stream, Stream::Network(network) if network.is_at_old_address)
    }

    /// Like [`Conn::connect`], but may use an old address, and waits for a lookup only as long as `config` says.
    pub(crate) fn connect_with(
        config: &Config,
        address: &str,
        old: OldAddresses,
        dial_timeout: Duration,
        timeout: Option<Duration>,
    ) -> Result<Conn> {
        let stream = Stream::connect(config, address, old, dial_timeout)
            .map_err(|error| Error::io(&format!("connect to {address}"), error))?;
        let context = |error| Error::io(address, error);
        stream.set_timeout(timeout).map_err(context)?;
        let stream = Arc::new(stream);
        if let Some(gate) = &config.gate {
            gate.track(&stream)?;
        }
        let mut out = Vec::new();
        let protocol = Protocol::new(&mut out);
        let state = InterruptState {
            stream: Arc::clone(&stream),
            busy: false,
            sent: false,
            is_cancelled: false,
            generation: 0,
        };
        Ok(Conn {
            address: address.to_owned(),
            opened: Instant::now(),
            timeout,
            stream,
            protocol,
            out,
            to_finalize: Vec::new(),
            sends: 0,
            broken: false,
            lost: None,
            interrupt: Arc::new(Interrupt(Mutex::new(state))),
            watched: None,
            has_exact_refusals: false,
            greeting: None,
            resolver: None,
            last_write: None,
            next_receipt: None,
            receipt: None,
            gate: config.gate.clone(),
            progress: config.progress.clone(),
            fence: None,
            owes_terms: false,
        })
    }

    /// Applies [`Config::restrict`]. Leader discovery leaves this out, so that any member can name the leader.
    pub(crate) fn restricted(mut self, config: &Config) -> Result<Conn> {
        let Some(request) = &config.restriction else {
            return Ok(self);
        };
        let sent = self.send_with(|protocol, out| protocol.send_restrict(request, out));
        match sent.and_then(|()| self.receive().map(drop)) {
            Ok(()) => Ok(self),
            Err(error) if error.kind() == ErrorKind::Protocol => {
                let message = format!(
                    "{} cannot enforce access rights: it runs C dqlite",
                    self.address
                );
                Err(Error::new(ErrorKind::Unsupported, message))
            }
            Err(error) => Err(error.with_outcome(Outcome::NotDone)),
        }
    }

    /// Returns the stream, for another thread to shut it down.
    pub(crate) fn shared_stream(&self) -> Arc<Stream> {
        Arc::clone(&self.stream)
    }

    /// Reports all further requests to a watchdog.
    pub(crate) fn set_watched(&mut self, watched: Arc<Watched>) {
        self.watched = Some(watched);
    }

    /// Returns the error for a connection that the watchdog has shut down.
    fn deposed(&self, kind: ErrorKind) -> Option<Error> {
        self.watched.as_ref()?.error(kind)
    }

    /// Returns whether the watchdog has given up on the server.
    pub(crate) fn is_deposed(&self) -> bool {
        self.deposed(ErrorKind::NotLeader).is_some()
    }

    /// Aborts the in-flight request after a stream error, and returns the error to report.
    fn fail(&mut self, error: Error) -> Error {
        self.broken = true;
        self.watched.iter().for_each(|watched| watched.end());
        self.deposed(ErrorKind::LeadershipLost)
            .unwrap_or_else(|| error.at_server(&self.address))
    }

    /// Returns the address that was connected to.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Sets the inactivity timeout.
    pub(crate) fn set_timeout(&mut self, timeout: Option<Duration>) -> Result<()> {
        if timeout != self.timeout {
            let set = self.stream.set_timeout(timeout);
            set.map_err(|error| Error::io(&self.address, error))?;
            self.timeout = timeout;
        }
        Ok(())
    }

    /// Returns whether the connection cannot be used any more.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// Marks the connection as broken.
    pub(crate) fn mark_broken(&mut self) {
        self.broken = true;
    }

    /// Returns whether the server has closed the idle connection, as far as the socket's state shows.
    pub(crate) fn is_stale(&self) -> bool {
        self.broken || self.stream.is_stale()
    }

    pub(crate) fn has_old_credentials(&self) -> bool {
        self.stream.has_old_credentials()
    }

    /// Returns the handle that interrupts requests from other threads.
    pub(crate) fn interrupt(&self) -> Arc<Interrupt> {
        Arc::clone(&self.interrupt)
    }

    /// Starts a new generation, which invalidates all existing interrupt handles.
    pub(crate) fn next_generation(&mut self) {
        self.interrupt.lock().generation += 1;
    }

    /// Finalizes a statement with the next request. The server may have closed it already, so the response is
    /// ignored.
    pub(crate) fn finalize_later(&mut self, stmt: u32) {
        self.to_finalize.push(stmt);
    }

    /// Sends a request. [`Conn::receive`] returns its response.
    pub(crate) fn send(&mut self, request: &Request<'_>) -> Result<()> {
        self.send_with(|protocol, out| protocol.send(request, out))
    }

    /// Sends several requests at once. Each needs its own [`Conn::receive`].
    pub(crate) fn send_all(&mut self, requests: &[Request<'_>]) -> Result<()> {
        self.send_with(|protocol, out| requests.iter().for_each(|it| protocol.send(it, out)))
    }

    /// Like [`Conn::send`], for a batch. [`Conn::receive_results`] returns its response.
    pub(crate) fn send_batch(&mut self, batch: &Batch<'_>) -> Result<()> {
        self.send_with(|protocol, out| protocol.send_batch(batch, out))
    }

    fn send_with(&mut self, encode: impl FnOnce(&mut Protocol, &mut Vec<u8>)) -> Result<()> {
        self.check_process().inspect_err(|_| self.broken = true)?;
        self.receipt = self.next_receipt.take();
        self.sends += 1;
        // The rest of an abandoned response would be mistaken for the response to this request.
        self.broken |= self.protocol.owes_reply();
        if self.broken {
            return Err(Error::new(ErrorKind::Closed, "the connection is broken"));
        }
        if let Some(error) = self.deposed(ErrorKind::NotLeader) {
            self.broken = true;
            return Err(error);
        }
        for stmt in self.to_finalize.drain(..) {
            let finalize = Request::Finalize { db: 0, stmt };
            self.protocol.send_ignored(&finalize, &mut self.out);
        }
        if std::mem::take(&mut self.owes_terms) {
            let terms = self.terms();
            self.protocol.send_terms(&terms, false, &mut self.out);
        }
        let start = self.out.len();
        encode(&mut self.protocol, &mut self.out);
        if let Some(receipt) = &self.receipt {
            receipt.write.mark(&mut self.out[start..]);
        }
        self.watched.iter().for_each(|watched| watched.begin());
        let mut state = self.interrupt.lock();
        let mut sent = 0;
        while sent < self.out.len() {
            let error = match (&*self.stream).write(&self.out[sent..]) {
                Ok(0) => io::Error::from(io::ErrorKind::WriteZero),
                Ok(n) => {
                    sent += n;
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => error,
            };
            if sent > 0 && self.receipt.is_some() {
                // Finding out the outcome blocks, which callers only expect while they receive.
                self.lost = Some(error);
                break;
            }
            drop(state);
            let error = Error::io(&self.address, error);
            // After a timeout, TLS may still hold the request, and send it when the connection is closed.
            let outcome = if sent == 0 && error.kind() != ErrorKind::Timeout {
                Outcome::NotDone
            } else {
                Outcome::Unknown
            };
            return Err(self.fail(error).with_outcome(outcome));
        }
        self.out.clear();
        state.busy = true;
        state.sent = false;
        state.is_cancelled = false;
        Ok(())
    }

    /// Fails in a forked child of an embedded node, where the stream is the parent's.
    fn check_process(&self) -> Result<()> {
        match &self.gate {
            Some(gate) => gate.check_process(),
            None => Ok(()),
        }
    }

    /// Waits for the next response to a sent request.
    ///
    /// # Errors
    /// The server's FAILURE, classified by [`Error::failure`]. Other errors break the connection, and the
    /// outcome is unknown, since the request has been sent.
    pub(crate) fn receive(&mut self) -> Result<Reply<'_>> {
        self.receive_with(RawReply::decode)
    }

    /// Like [`Conn::receive`], for a request that C dqlite may refuse. That leaves the connection usable.
    pub(crate) fn receive_unless_refused(&mut self) -> Result<Option<Response<'_>>> {
        if let Err(error) = self.fill() {
            return Err(self.fail(error));
        }
        if self.protocol.peek_failure().is_none() {
            return Ok(Some(self.receive()?.response));
        }
        self.protocol.raw_reply().map_err(Error::malformed)?;
        self.interrupt.lock().busy = false;
        self.watched.iter().for_each(|watched| watched.end());
        Ok(None)
    }

    /// Like [`Conn::receive`], for the response to a batch.
    pub(crate) fn receive_results(&mut self) -> Result<Results<'_>> {
        self.receive_with(|reply| Results::decode(reply.body))
    }

    fn receive_with<'c, T>(
        &'c mut self,
        decode: impl FnOnce(RawReply<'c>) -> std::result::Result<T, DecodeError>,
    ) -> Result<T> {
        if let Err(error) = self.fill() {
            let error = self.fail(error);
            if is_tls_alert(self.protocol.unread()) {
                let address = &self.address;
                let message = format!(
                    "{address}: the server uses TLS, but this client does not: configure a client certificate"
                );
                return Err(Error::new(ErrorKind::Protocol, message));
            }
            self.recover_response(error, &|| false)?;
        } else if self.receipt.is_some()
            && let Some((LEADERSHIP_LOST, message)) = self.protocol.peek_failure()
        {
            let error = Error::failure(LEADERSHIP_LOST, message);
            let error = self.fail(error);
            self.recover_response(error, &|| false)?;
        }
        if let (Some(progress), Some(position)) = (&self.progress, self.protocol.position()) {
            progress.note_index(position.index);
        }
        let mut state = self.interrupt.lock();
        if state.busy && state.sent {
            self.protocol.interrupted();
        }
        // `busy` must be reset under this lock: an INTERRUPT sent after the last response would apply to
        // the next request.
        let reply = match self.protocol.raw_reply() {
            Ok(Some(reply)) => reply,
            Ok(None) => {
                self.broken = true;
                let error = Error::new(ErrorKind::Protocol, "the response is incomplete");
                return Err(error.with_outcome(Outcome::Unknown));
            }
            Err(error) => {
                self.broken = true;
                return Err(Error::malformed(error));
            }
        };
        if reply.is_last {
            state.busy = false;
            self.watched.iter().for_each(|watched| watched.end());
        }
        drop(state);
        if reply.header.kind == response_type::FAILURE
            && let Ok(Response::Failure { code, message }) =
                Response::decode(&reply.header, reply.body)
        {
            let error = Error::failure(code, message);
            self.broken |= error.ends_connection();
            return Err(error);
        }
        let decoded = decode(reply);
        self.broken |= decoded.is_err();
        decoded.map_err(Error::malformed)
    }

    /// Reads until a complete response has been received.
    fn fill(&mut self) -> Result<()> {
        if self.broken {
            return Err(Error::new(ErrorKind::Closed, "the connection is broken"));
        }
        if let Some(error) = self.lost.take() {
            return Err(Error::io(&self.address, error));
        }
        while !self.has_reply()? {
            let read = fill_once(|into| (&*self.stream).read(into), &mut self.protocol);
            read.map_err(|error| Error::io(&self.address, error))?;
        }
        Ok(())
    }

    /// Returns whether the next message of the response has been received.
    fn has_reply(&mut self) -> Result<bool> {
        self.note_interrupt();
        self.protocol.is_ready().map_err(|error| {
            if self.protocol.unread().starts_with(b"HTTP/") {
                let text = "this is an HTTP port: use the node's own address (its --address)";
                return Error::new(ErrorKind::Protocol, text);
            }
            Error::malformed(error)
        })
    }

    /// Adds an INTERRUPT that a handle has sent to the outstanding requests. Its response cannot have been read
    /// before: the handle sends it with the lock held.
    fn note_interrupt(&mut self) {
        let state = self.interrupt.lock();
        if state.busy && state.sent {
            self.protocol.interrupted();
        }
    }

    /// Buffers the available data without blocking, and returns how much of the next response has arrived.
    #[cfg(feature = "tokio")]
    pub(crate) fn received(&mut self) -> Received {
        if self.lost.is_some() {
            return Received::FirstMessage;
        }
        loop {
            self.note_interrupt();
            match self.protocol.is_whole() {
                Ok(None) => {}
                Ok(Some(true)) => return Received::Complete,
                Ok(Some(false)) | Err(_) => return Received::FirstMessage,
            }
            match fill_once(|into| self.stream.read_now(into), &mut self.protocol) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Received::Partial;
                }
                Err(error) => {
                    self.defer_error(error);
                    return Received::FirstMessage;
                }
            }
        }
    }

    /// Stores a stream error for the next call to return.
    #[cfg(feature = "tokio")]
    pub(crate) fn defer_error(&mut self, error: io::Error) {
        self.lost = Some(error);
    }

    /// Returns the stream, to wait for its data.
    #[cfg(feature = "tokio")]
    pub(crate) fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Returns whether the connection is healthy and has nothing outstanding, so that it can be reused.
    pub(crate) fn is_idle(&self) -> bool {
        !self.broken && self.protocol.is_idle() && self.protocol.unread().is_empty()
    }

    /// Sends a request, and waits for the first message of its response.
    pub(crate) fn call(&mut self, request: &Request<'_>) -> Result<Reply<'_>> {
        self.send(request)?;
        self.receive()
    }

    /// Sends DUMP on an idle connection, and returns the body of the response without buffering it.
    pub(crate) fn into_dump(mut self, name: &[u8]) -> Result<io::Take<impl Read + use<>>> {
        self.send(&Request::Dump { name })?;
        while self.protocol.unread().len() < Header::SIZE {
            if let Err(error) = fill_once(|into| (&*self.stream).read(into), &mut self.protocol) {
                return Err(self.fail(Error::io(&self.address, error)));
            }
        }
        let header = Header::decode(self.protocol.unread()).map_err(Error::malformed)?;
        if header.kind != response_type::FILES {
            self.receive()?;
            return Err(Error::new(ErrorKind::Protocol, "expected a FILES response"));
        }
        let received = io::Cursor::new(self.protocol.unread()[Header::SIZE..].to_vec());
        Ok(received.chain(Body(self)).take(header.body_size()))
    }

    /// Like [`Conn::call`], for a page request.
    pub(crate) fn call_pages(&mut self, request: &PageRequest<'_>) -> Result<PageResponse<'_>> {
        self.send_pages(request)?;
        self.receive_pages()
    }

    pub(crate) fn send_pages(&mut self, request: &PageRequest<'_>) -> Result<()> {
        self.send_with(|protocol, out| protocol.send_pages(request, out))
    }

    /// Sends several page requests at once. Each needs its own [`Conn::receive_pages`].
    pub(crate) fn send_pipelined(&mut self, requests: &[PageRequest<'_>]) -> Result<()> {
        self.send_with(|protocol, out| {
            for request in requests {
                protocol.send_pages(request, out);
            }
        })?;
        // An idle connection should not keep the megabytes of its largest commit.
        self.out.shrink_to(1 << 20);
        Ok(())
    }

    /// Keeps the watchdog's eye on the leader after one of the responses to pipelined requests.
    pub(crate) fn expect_another(&self) {
        self.watched.iter().for_each(|watched| watched.begin());
    }

    pub(crate) fn receive_pages(&mut self) -> Result<PageResponse<'_>> {
        self.receive_with(|reply| PageResponse::decode(reply.body))
    }

    /// Waits until the response begins to arrive, or the stream fails. Returns false at the deadline.
    pub(crate) fn is_readable_by(&self, deadline: Instant) -> bool {
        match &*self.stream {
            Stream::Network(network) => network.is_readable_by(deadline),
            Stream::Pipe(pipe) => {
                pipe.set_timeout(Some(deadline.saturating_duration_since(Instant::now())));
                let is_readable = pipe.await_readable();
                pipe.set_timeout(self.timeout);
                is_readable
            }
        }
    }

    /// Abandons all outstanding requests: sends INTERRUPT and skips up to `limit` bytes of their responses. If
    /// there are more, the connection is broken, since some servers do not stop an interrupted query and would
    /// send all of its rows.
    pub(crate) fn abandon_requests(&mut self, limit: usize) {
        self.broken |= self.lost.is_some();
        if self.broken || self.protocol.is_idle() {
            return;
        }
        self.broken = true;
        if self.interrupt.lock().interrupt(0).is_err() {
            return;
        }
        self.protocol.drain();
        let mut skipped = 0;
        while skipped <= limit {
            if self.protocol.is_ready().is_err() {
                return;
            }
            if self.protocol.is_idle() {
                self.interrupt.lock().busy = false;
                self.watched.iter().for_each(|watched| watched.end());
                self.broken = false;
                return;
            }
            match fill_once(|into| (&*self.stream).read(into), &mut self.protocol) {
                Ok(n) => skipped += n,
                Err(_) => return,
            }
        }
    }
}

/// The rest of a message that is too large to buffer. EOF is an error.
struct Body(Conn);

impl Read for Body {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let error = match (&*self.0.stream).read(into) {
            Ok(0) if !into.is_empty() => io::ErrorKind::UnexpectedEof.into(),
            Err(error) if error.kind() != io::ErrorKind::Interrupted => error,
            read => return read,
        };
        let error = Error::io(&self.0.address, error);
        Err(io::Error::other(self.0.fail(error)))
    }
}

impl Drop for Conn {
    fn drop(&mut self) {
        if self.check_process().is_ok() {
            self.stream.close();
        }
    }
}

/// Returns whether these bytes begin a TLS alert, which is how a TLS server responds to plaintext. No real response
/// starts this way: it would be a WELCOME of more than 500 KB.
fn is_tls_alert(bytes: &[u8]) -> bool {
    matches!(bytes, [21, 3, 1..=4, 0, 2, ..])
}

/// Performs one read into the protocol's buffer. EOF is an error.
fn fill_once(
    mut read: impl FnMut(&mut [u8]) -> io::Result<usize>,
    protocol: &mut Protocol,
) -> io::Result<usize> {
    loop {
        match read(protocol.spare()) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => {
                protocol.filled(n);
                return Ok(n);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
