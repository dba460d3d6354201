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

use std::io::{self, IoSlice, Read, Write};

use dq_tls::{Connection, explain};

/// The maximum amount of buffered ciphertext, in bytes.
const ENCRYPTED_MAX: usize = 64 * 1024;

/// How much ciphertext is read from one connection before moving on to the others, in bytes.
const READ_BYTES_MAX: usize = 64 * 1024;

/// TLS on an open connection.
#[derive(Debug)]
pub(crate) struct Layer {
    connection: Connection,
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
