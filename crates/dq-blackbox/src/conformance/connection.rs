//! Sends requests that are written in the syntax of the case files.

use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::TcpStream;
use std::time::Duration;

use super::request::encode;
use crate::testutil::name_timeout;
use crate::wire::{Frame, HANDSHAKE, Wire};

/// A [`Wire`] that queues requests until the next read. Its methods fail with the errors of the socket.
#[derive(Debug)]
pub struct Connection {
    wire: BufReader<Wire>,
    queued: Vec<u8>,
    /// The maximum number of bytes per write.
    pub(super) write_size: usize,
}

impl Connection {
    /// Connects and sends the protocol version. `time_limit` is the read timeout, which is reported as `WouldBlock`.
    pub fn open(address: &str, time_limit: Duration) -> io::Result<Connection> {
        let mut connection = Connection::bare(address, time_limit)?;
        connection.queued.extend(HANDSHAKE);
        connection.flush();
        Ok(connection)
    }

    /// Connects and sends nothing.
    pub(super) fn bare(address: &str, time_limit: Duration) -> io::Result<Connection> {
        let wire = Wire::over(TcpStream::connect(address)?)?;
        wire.set_timeout(time_limit)?;
        Ok(Connection {
            wire: BufReader::new(wire),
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
    pub fn flush(&mut self) {
        let queued = std::mem::take(&mut self.queued);
        let mut writes = queued.chunks(self.write_size);
        let _ = writes.try_for_each(|bytes| self.wire.get_mut().send(bytes));
    }

    /// Shuts down the write half of the connection.
    pub(super) fn shutdown(&mut self) -> io::Result<()> {
        self.flush();
        self.wire.get_ref().end_sending()
    }

    /// Reads one message. Returns `None` if the connection was closed or reset first.
    pub fn read(&mut self) -> io::Result<Option<Frame>> {
        self.flush();
        match self.wire.fill_buf() {
            Ok([]) => return Ok(None),
            Ok(_) => {}
            Err(error) => match error.kind() {
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => return Ok(None),
                ErrorKind::Interrupted => {}
                _ => return Err(name_timeout(error)),
            },
        }
        Frame::read(&mut self.wire).map(Some)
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
