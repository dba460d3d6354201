//! A client that sends any bytes, valid or not.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use dq_wire::header::response_type;
use dq_wire::{DecodeError, Header, PROTOCOL_V1, Response};

use super::request::encode;
use crate::testutil::name_timeout;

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

    /// Returns whether this is a partial ROWS message, with more to follow.
    pub fn is_part(&self) -> bool {
        self.header.kind == response_type::ROWS && self.body.ends_with(&[0xee; 8])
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

/// A plain TCP connection to a node. Its methods fail with the errors of the socket.
#[derive(Debug)]
pub struct Connection {
    stream: BufReader<TcpStream>,
    queued: Vec<u8>,
    /// The maximum number of bytes per write.
    pub(super) write_size: usize,
}

impl Connection {
    /// Connects and sends the protocol version. `time_limit` is the read timeout, which is reported as `WouldBlock`.
    pub fn open(address: &str, time_limit: Duration) -> io::Result<Connection> {
        let mut connection = Connection::bare(address, time_limit)?;
        connection.queued.extend(PROTOCOL_V1.to_le_bytes());
        connection.flush();
        Ok(connection)
    }

    /// Connects and sends nothing.
    pub(super) fn bare(address: &str, time_limit: Duration) -> io::Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(time_limit))?;
        Ok(Connection {
            stream: BufReader::new(stream),
            queued: Vec::new(),
            write_size: usize::MAX,
        })
    }

    /// Queues a request, written in the syntax of the case files.
    pub fn queue(&mut self, request: &str) -> io::Result<()> {
        let bytes = encode(request).map_err(io::Error::other)?;
        self.queued.extend_from_slice(&bytes);
        Ok(())
    }

    /// Writes the queued bytes. A server may close a connection at any time: the next read reports that.
    pub(super) fn flush(&mut self) {
        let queued = std::mem::take(&mut self.queued);
        let mut writes = queued.chunks(self.write_size);
        let _ = writes.try_for_each(|bytes| self.stream.get_mut().write_all(bytes));
    }

    /// Shuts down the write half of the connection.
    pub(super) fn shutdown(&mut self) -> io::Result<()> {
        self.flush();
        self.stream.get_ref().shutdown(Shutdown::Write)
    }

    /// Reads one message. Returns `None` if the connection was closed or reset first.
    pub(super) fn read(&mut self) -> io::Result<Option<Frame>> {
        self.flush();
        match self.stream.fill_buf() {
            Ok([]) => return Ok(None),
            Ok(_) => {}
            Err(error) => match error.kind() {
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => return Ok(None),
                ErrorKind::Interrupted => {}
                _ => return Err(name_timeout(error)),
            },
        }
        Frame::read(&mut self.stream).map(Some)
    }

    /// Reads all messages of the next response.
    pub fn response(&mut self) -> io::Result<Vec<Frame>> {
        let mut frames = Vec::new();
        while frames.last().is_none_or(Frame::is_part) {
            frames.push(self.read()?.ok_or(ErrorKind::UnexpectedEof)?);
        }
        Ok(frames)
    }

    /// Sends a request, written in the syntax of the case files, and reads its response.
    pub fn ask(&mut self, request: &str) -> io::Result<Vec<Frame>> {
        self.queue(request)?;
        self.response()
    }
}
