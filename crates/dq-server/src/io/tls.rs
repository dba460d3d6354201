//! TLS on a socket of the event loop, between its queue and the kernel.
//!
//! A limited number of encrypted bytes waits in the connection; all other data wait where plain bytes do. So both
//! directions have the same backpressure as without TLS.

use std::io::{self, IoSlice, Read, Write};

use dq_tls::{Connection, explain};

/// Largest number of bytes that are encrypted and not yet sent.
const ENCRYPTED_MAX: usize = 64 * 1024;

/// Encrypted bytes read before the other connections get their turn.
const READ_BYTES_MAX: usize = 64 * 1024;

/// TLS on an open connection.
#[derive(Debug)]
pub(crate) struct Layer {
    connection: Connection,
    /// There may be more to read than the last read gave.
    more: bool,
    /// The end has been announced to the other side.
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

    /// Reads available data. `WouldBlock` if there are none, or if the encrypted bytes read so far contain none;
    /// [`Layer::has_more`] tells which.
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
                // The stream ended without an announcement. Its messages have a length or an end of their own, so
                // this is no worse than an announced end.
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

    /// Returns whether there may be more to read than the last read gave.
    pub(crate) fn has_more(&self) -> bool {
        self.more
    }

    /// Encrypts as many of these bytes as there is room for, which may be none.
    pub(crate) fn encrypt(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.connection.writer().write_vectored(slices)
    }

    /// Returns whether encrypted bytes wait to be sent.
    pub(crate) fn wants_write(&self) -> bool {
        self.connection.wants_write()
    }

    /// Sends as many encrypted bytes as the kernel takes.
    pub(crate) fn write(&mut self, stream: &mut dyn Write) -> io::Result<usize> {
        self.connection.write_tls(stream)
    }

    /// Announces the end, once.
    pub(crate) fn close(&mut self) {
        if !self.closed {
            self.closed = true;
            self.connection.send_close_notify();
        }
    }
}

/// Counts the bytes read, and notes whether the kernel had more.
struct Counted<'a> {
    stream: &'a mut dyn Read,
    left: usize,
    /// The last read took all that the kernel had.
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
