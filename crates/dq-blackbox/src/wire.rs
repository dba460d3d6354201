//! A client that sends any bytes: valid requests, truncated or endless ones, and ones whose responses it never reads.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use dq_tls::Session;
use dq_wire::header::response_type::{DB, FAILURE, RESULT, ROWS};
use dq_wire::{DecodeError, Header, ParamsBuf, Request, Response, ValueRef};
use socket2::{Domain, Socket, Type};

use crate::servers::Server;
use crate::testutil::{TIMEOUT, name_timeout};
use crate::tls::{Files, Secured};

/// The protocol version, which is the first word sent on a connection.
pub const HANDSHAKE: [u8; 8] = 1u64.to_le_bytes();

/// The database that [`Wire::open`] opens.
pub const DATABASE: &[u8] = b"hostile.db";

/// A message, with its header exactly as received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub header: Header,
    pub body: Vec<u8>,
}

impl Frame {
    /// # Errors
    /// The stream fails, or ends before the message does.
    pub fn read(mut stream: impl Read) -> io::Result<Frame> {
        let mut header = [0; Header::SIZE];
        stream.read_exact(&mut header).map_err(name_timeout)?;
        let header = Header::decode(&header).map_err(io::Error::other)?;
        let (mut rest, mut body) = (stream.take(header.body_size()), Vec::new());
        rest.read_to_end(&mut body).map_err(name_timeout)?;
        if rest.limit() > 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(Frame { header, body })
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.header.encode()[..], &self.body].concat()
    }

    /// # Errors
    /// The message is not a valid response.
    pub fn response(&self) -> Result<Response<'_>, DecodeError> {
        Response::decode(&self.header, &self.body)
    }

    /// Returns the code and the text of a FAILURE.
    pub fn failure(&self) -> Option<(u64, String)> {
        let Ok(Response::Failure { code, message }) = self.response() else {
            return None;
        };
        Some((code, String::from_utf8_lossy(message).into_owned()))
    }

    /// Returns whether this is a partial ROWS message, with more to follow.
    pub fn is_part(&self) -> bool {
        self.header.kind == ROWS && self.body.ends_with(&[0xee; 8])
    }
}

impl From<&Response<'_>> for Frame {
    fn from(response: &Response<'_>) -> Frame {
        let mut bytes = Vec::new();
        response.encode(&mut bytes);
        let header = Header::decode(&bytes).expect("an encoded message has a header");
        let body = bytes.split_off(Header::SIZE);
        Frame { header, body }
    }
}

/// A connection of raw bytes.
#[derive(Debug)]
pub struct Wire {
    stream: TcpStream,
    tls: Option<Session>,
}

impl Wire {
    /// Connects and sends nothing.
    ///
    /// # Errors
    /// The server does not accept.
    pub fn connect(server: &Server) -> io::Result<Wire> {
        Wire::over(TcpStream::connect(server.address())?)
    }

    /// Connects from a local address, such as 127.0.0.7, and sends nothing. Using several source addresses avoids
    /// running out of ephemeral ports.
    ///
    /// # Errors
    /// The server does not accept the connection.
    pub fn connect_from(server: &Server, source: Ipv4Addr) -> io::Result<Wire> {
        Wire::over(connect_from(server.address(), source)?.into())
    }

    /// Connects with a certificate, and sends the protocol word.
    ///
    /// # Errors
    /// The server does not accept the connection, or the TLS handshake fails.
    pub fn with_tls(files: &Files, server: &Server) -> io::Result<Wire> {
        let Secured { stream, session } = files.connect(server.address())?;
        let mut wire = Wire::over(stream)?;
        wire.tls = Some(session);
        wire.send(&HANDSHAKE)?;
        Ok(wire)
    }

    pub(crate) fn over(stream: TcpStream) -> io::Result<Wire> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Wire { stream, tls: None })
    }

    /// Connects, sends the protocol word and opens [`DATABASE`].
    ///
    /// # Errors
    /// The server does not respond with DB.
    pub fn open(server: &Server) -> io::Result<Wire> {
        let mut wire = Wire::connect(server)?;
        wire.shake_hands()?;
        Ok(wire)
    }

    /// Sends the protocol word and opens [`DATABASE`].
    ///
    /// # Errors
    /// The server does not respond with DB.
    pub fn shake_hands(&mut self) -> io::Result<()> {
        self.send(&HANDSHAKE)?;
        self.send(&open(DATABASE))?;
        match self.response()? {
            response if response.header.kind == DB => Ok(()),
            other => Err(io::Error::other(format!("OPEN: {other:?}"))),
        }
    }

    /// Sends bytes as they are.
    ///
    /// # Errors
    /// The server has closed, or does not read in time.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    /// Sends bytes until the server has closed, or has not read for `quiet`. Returns how many it
    /// took.
    ///
    /// # Errors
    /// The socket cannot be set up.
    pub fn send_until_stuck(&mut self, bytes: &[u8], quiet: Duration) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(quiet))?;
        let mut sent = 0;
        while sent < bytes.len() {
            match self.write(&bytes[sent..]) {
                Ok(0) | Err(_) => break,
                Ok(count) => sent += count,
            }
        }
        self.stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(sent)
    }

    /// Sets the read timeout, which is initially [`TIMEOUT`].
    ///
    /// # Errors
    /// It is zero.
    pub fn set_timeout(&self, time_limit: Duration) -> io::Result<()> {
        self.stream.set_read_timeout(Some(time_limit))
    }

    /// Returns whether there is something to read.
    pub fn is_readable(&self) -> bool {
        self.stream.peek(&mut [0]).is_ok()
    }

    /// Returns whether the server has closed the connection, on which there was nothing to read.
    /// Does not wait.
    ///
    /// # Errors
    /// The socket has an error.
    pub fn is_closed(&self) -> io::Result<bool> {
        self.stream.set_nonblocking(true)?;
        let seen = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false)?;
        Ok(!seen.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
    }

    /// Reads one response.
    ///
    /// # Errors
    /// The server has closed, or does not respond in time.
    pub fn response(&mut self) -> io::Result<Frame> {
        Frame::read(self)
    }

    /// Sends one request and reads one response.
    ///
    /// # Errors
    /// As [`Wire::response`].
    pub fn ask(&mut self, request: &[u8]) -> io::Result<Frame> {
        self.send(request)?;
        self.response()
    }

    /// Sends one request, reads its whole response, and returns the last message of that.
    ///
    /// # Errors
    /// As [`Wire::response`].
    pub fn exchange(&mut self, request: &[u8]) -> io::Result<Frame> {
        let mut frame = self.ask(request)?;
        while frame.is_part() {
            frame = self.response()?;
        }
        Ok(frame)
    }

    /// Sends one request, and returns the response, which has to be of this type.
    #[track_caller]
    pub fn expect(&mut self, request: &[u8], kind: u8) -> Frame {
        let response = self.ask(request).expect("answered");
        assert_eq!(response.header.kind, kind, "{:?}", response.failure());
        response
    }

    /// Runs statements, which have to succeed.
    #[track_caller]
    pub fn exec(&mut self, sql: impl AsRef<[u8]>) -> Frame {
        self.expect(&exec(sql), RESULT)
    }

    /// Runs a query, which has to succeed, and returns its first rows.
    #[track_caller]
    pub fn query(&mut self, sql: impl AsRef<[u8]>) -> Frame {
        self.expect(&query(sql), ROWS)
    }

    /// Sends one request, which has to fail, and returns the code and the text.
    #[track_caller]
    pub fn refusal(&mut self, request: &[u8]) -> (u64, String) {
        self.expect(request, FAILURE).failure().expect("a code")
    }

    /// Reads until the server closes. Returns true if it does so in time.
    pub fn is_hung_up(&mut self) -> bool {
        let mut scratch = [0; 4096];
        loop {
            match self.read(&mut scratch) {
                Ok(0) => return true,
                Ok(_) => {}
                Err(error) => {
                    return !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
                }
            }
        }
    }

    /// Shuts down the write half of the connection.
    ///
    /// # Errors
    /// The connection is closed.
    pub fn end_sending(&self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)
    }
}

impl Read for Wire {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match &self.tls {
            Some(session) => session.read(&self.stream, into),
            None => self.stream.read(into),
        }
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            Some(session) => session.write(&self.stream, bytes),
            None => self.stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Connects to `target` from an address of this machine.
pub fn connect_from(target: &str, source: Ipv4Addr) -> io::Result<Socket> {
    let target: SocketAddr = target.parse().map_err(io::Error::other)?;
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from((source, 0)).into())?;
    socket.connect(&target.into())?;
    Ok(socket)
}

/// Returns a request as bytes.
pub fn encoded(request: &Request<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    bytes
}

/// Returns OPEN.
pub fn open(name: &[u8]) -> Vec<u8> {
    let (flags, vfs) = (0, &b""[..]);
    encoded(&Request::Open { name, flags, vfs })
}

/// Returns PREPARE.
pub fn prepare(schema: u8, sql: &[u8]) -> Vec<u8> {
    encoded(&Request::Prepare { schema, db: 0, sql })
}

/// Returns EXEC_SQL without parameters. The text ends at its first zero byte.
pub fn exec(sql: impl AsRef<[u8]>) -> Vec<u8> {
    let (db, sql, none) = (0, sql.as_ref(), ParamsBuf::default());
    let params = none.as_params();
    encoded(&Request::ExecSql { db, sql, params })
}

/// Returns QUERY_SQL without parameters.
pub fn query(sql: impl AsRef<[u8]>) -> Vec<u8> {
    query_with(sql.as_ref(), &[])
}

/// Returns QUERY_SQL.
pub fn query_with(sql: &[u8], values: &[ValueRef<'_>]) -> Vec<u8> {
    let (db, values) = (0, ParamsBuf::from_values(values));
    let params = values.as_params();
    encoded(&Request::QuerySql { db, sql, params })
}
