//! Learns the addresses of the members that dial a node which cannot start.
//!
//! The first node of a cluster is given no addresses, and the damaged file may be the only one that lists the members. But
//! they keep dialling it, and each Raft stream begins with the caller's address.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TryRecvError};
use dq_tls::{ServerConnection, TlsConfig, is_tls};
use dq_wire::request::RequestError;
use dq_wire::{Header, Request, Response};

use crate::io::net::listener::{Listener, Stream};

/// How long a caller may take. They are served one at a time.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How often the socket is checked for a new connection.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The size limit of a caller's first request.
const REQUEST_BYTES_MAX: u64 = 4096;

/// Sends the address of each node that calls, until the sender of `ended` is dropped. Every connection is closed again.
pub(super) fn listen(
    listener: &Listener,
    tls: Option<&TlsConfig>,
    addresses: &Sender<String>,
    ended: &Receiver<()>,
) {
    while ended.try_recv() == Err(TryRecvError::Empty) {
        let (socket, tls) = match listener.accept() {
            Ok(Some(Stream::Tcp(stream))) => (OwnedFd::from(stream), tls),
            Ok(Some(Stream::Unix(stream))) => (OwnedFd::from(stream), None),
            _ => {
                thread::sleep(POLL_INTERVAL);
                continue;
            }
        };
        // A failure needs no report, since clients call too. If the queue is full, a member will call again.
        if let Ok(Some(address)) = Caller::new(socket, tls).and_then(|mut it| it.address(tls)) {
            let _ = addresses.try_send(address);
        }
    }
}

struct Caller {
    socket: Timed,
    tls: Option<ServerConnection>,
}

impl Caller {
    fn new(socket: OwnedFd, tls: Option<&TlsConfig>) -> io::Result<Caller> {
        // Reading and writing work the same on any stream socket.
        let stream = TcpStream::from(socket);
        stream.set_nonblocking(false)?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut first = [0; 2];
        let is_plain = tls.is_some_and(TlsConfig::allows_plain)
            && stream.peek(&mut first)? == 2
            && !is_tls(&first);
        let tls = tls
            .filter(|_| !is_plain)
            .map(|tls| ServerConnection::new(tls.server()));
        Ok(Caller {
            socket: Timed(stream, Instant::now() + TIMEOUT),
            tls: tls.transpose().map_err(io::Error::other)?,
        })
    }

    /// Reads the first request, and returns the caller's address if it opens a Raft stream.
    fn address(&mut self, tls: Option<&TlsConfig>) -> io::Result<Option<String>> {
        let mut version_and_header = [[0; Header::SIZE]; 2];
        self.read_exact(version_and_header.as_flattened_mut())?;
        if let Some((tls, connection)) = tls.zip(self.tls.as_ref()) {
            tls.check_peer_node(connection).map_err(io::Error::other)?;
        }
        let header = Header::decode(&version_and_header[1]).map_err(io::Error::other)?;
        let size = header.checked_body_size(REQUEST_BYTES_MAX);
        let mut body = vec![0; size.map_err(io::Error::other)?];
        self.read_exact(&mut body)?;
        match Request::decode(&header, &body) {
            Ok(Request::Connect { address, .. }) => Ok(String::from_utf8(address.to_vec()).ok()),
            // A member opens no stream until it has asked this. It goes on after a refusal, which C dqlite gives too.
            Ok(Request::Identity) => self.refuse().map(|()| None),
            _ => Ok(None),
        }
    }

    fn refuse(&mut self) -> io::Result<()> {
        let (code, message) = RequestError::UnknownType.failure().unwrap_or_default();
        let (message, mut response) = (message.as_bytes(), Vec::new());
        Response::Failure { code, message }.encode(&mut response);
        match &mut self.tls {
            None => self.socket.write_all(&response),
            Some(tls) => {
                tls.writer().write_all(&response)?;
                tls.complete_io(&mut self.socket).map(drop)
            }
        }
    }
}

impl Read for Caller {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            return self.socket.read(into);
        };
        loop {
            match tls.reader().read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
            if tls.complete_io(&mut self.socket)? == (0, 0) {
                return Ok(0);
            }
        }
    }
}

/// A blocking stream with a deadline for all its reads.
struct Timed(TcpStream, Instant);

impl Read for Timed {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        // After the deadline this fails, because a timeout of zero is invalid.
        let left = self.1.saturating_duration_since(Instant::now());
        self.0.set_read_timeout(Some(left))?;
        self.0.read(into)
    }
}

impl Write for Timed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
