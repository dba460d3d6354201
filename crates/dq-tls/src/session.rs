//! The client side of TLS on a blocking socket.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustls::ClientConnection;
use rustls::pki_types::ServerName;

use crate::config::TlsConfig;
use crate::explain::io_error;
use crate::verify::Verifier;

/// Maximum plaintext size of a TLS record, in bytes.
const RECORD_SIZE_MAX: usize = 16 * 1024;

/// Bytes of ciphertext that are read at a time.
const READ_SIZE: usize = 16 * 1024;

/// An established TLS connection. One thread may read while another writes.
#[derive(Debug)]
pub struct Session {
    inner: Mutex<Inner>,
    tls: TlsConfig,
    /// The CAs at the time of the handshake.
    verifier: Arc<Verifier>,
}

#[derive(Debug)]
struct Inner {
    connection: ClientConnection,
    /// Received bytes that have not been decrypted yet. rustls accepts no more input while it has unread plaintext.
    ciphertext: Vec<u8>,
}

impl TlsConfig {
    /// Performs the handshake on a connected, blocking socket. `address` is the address that was dialled: the server's
    /// certificate must be valid for its host, or for the first name in our own certificate. `limit` is called to set
    /// the socket's read and write timeout.
    ///
    /// # Errors
    /// The handshake fails or takes longer than `timeout`. In TLS 1.3 the server may still reject our certificate
    /// afterwards, which makes the first read fail.
    #[doc(hidden)]
    pub fn connect(
        &self,
        address: &str,
        mut stream: impl Read + Write,
        limit: impl Fn(Duration) -> io::Result<()>,
        timeout: Duration,
    ) -> io::Result<Session> {
        let deadline = Instant::now() + timeout;
        let named = ServerName::try_from(host(address).to_owned());
        let verifier = self.verifier();
        let name = match (named, verifier.own_name()) {
            (Ok(name), _) => name,
            (Err(_), Some(own)) => own.clone(),
            (Err(error), None) => return Err(io::Error::other(format!("{address}: {error}"))),
        };
        let mut connection =
            ClientConnection::new(self.client(), name).map_err(|error| io_error(&error))?;
        let mut has_response = false;
        while connection.is_handshaking() || connection.wants_write() {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            limit(left)?;
            if connection.wants_write() {
                flush_tls(&mut connection, &mut stream)?;
                continue;
            }
            let count = match connection.read_tls(&mut stream) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => 0,
                read => read?,
            };
            process_packets(&mut connection, &mut stream)?;
            if count == 0 {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    Closed { has_response },
                ));
            }
            has_response = true;
        }
        let ciphertext = Vec::new();
        Ok(Session {
            inner: Mutex::new(Inner {
                connection,
                ciphertext,
            }),
            tls: self.clone(),
            verifier,
        })
    }

    /// Calls `open` with these credentials. If plain connections are allowed, and the other side turns out to have no TLS, calls it
    /// again without. A peer that has sent anything, such as a certificate that is not accepted, never gets that second attempt.
    ///
    /// # Errors
    /// Those of `open`.
    #[doc(hidden)]
    pub fn dial<T>(
        tls: Option<&TlsConfig>,
        open: impl Fn(Option<&TlsConfig>) -> io::Result<T>,
    ) -> io::Result<T> {
        let has_no_tls = |error: &io::Error| {
            let closed = error.get_ref().and_then(|it| it.downcast_ref::<Closed>());
            closed.is_some_and(|it| !it.has_response)
        };
        match open(tls) {
            Err(error) if tls.is_some_and(TlsConfig::allows_plain) && has_no_tls(&error) => {
                open(None)
            }
            opened => opened,
        }
    }
}

/// The other side has closed the connection during the handshake. A node without TLS does so before it sends anything.
#[derive(Debug)]
struct Closed {
    has_response: bool,
}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("connection closed during the TLS handshake; does the other side use TLS?")
    }
}

impl std::error::Error for Closed {}

/// Sends the pending ciphertext.
fn flush_tls(connection: &mut ClientConnection, stream: &mut dyn Write) -> io::Result<()> {
    while connection.wants_write() {
        match connection.write_tls(stream) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Decrypts received bytes. If they are invalid, sends the peer an alert.
fn process_packets(connection: &mut ClientConnection, stream: &mut dyn Write) -> io::Result<()> {
    match connection.process_new_packets() {
        Ok(_) => Ok(()),
        Err(error) => {
            let _ = flush_tls(connection, stream);
            Err(io_error(&error))
        }
    }
}

impl Session {
    /// Returns the underlying connection, for non-blocking use. Must be called before the first read.
    pub fn into_inner(self) -> ClientConnection {
        let inner = self
            .inner
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner);
        debug_assert!(
            inner.ciphertext.is_empty(),
            "into_inner was called after a read"
        );
        inner.connection
    }

    /// Checks that the peer is a node; see `TlsConfig::check_peer_node`.
    ///
    /// # Errors
    /// The peer's certificate is not a node certificate.
    pub fn check_peer_node(&self, tls: &TlsConfig) -> io::Result<()> {
        tls.check_peer_node(&self.lock().connection)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Returns whether this side's secret or CAs have changed since the handshake. The other side is then about to withdraw the old
    /// ones, which closes the connection, so it is better replaced while it is idle.
    pub fn is_outdated(&self) -> bool {
        let current = self.tls.verifier();
        !Arc::ptr_eq(&current, &self.verifier) && !current.has_cas_of(&self.verifier)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic in another thread can at worst leave a state in which decrypting fails.
        dq_os::lock(&self.inner)
    }

    /// Reads plaintext, blocking until some is available. Returns 0 at end of stream, even without a `close_notify`
    /// alert: messages carry their own length, so truncation is detected anyway.
    ///
    /// # Errors
    /// An I/O or TLS error.
    pub fn read(&self, mut stream: impl Read + Write, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let mut inner = self.lock();
            let Inner {
                connection,
                ciphertext,
            } = &mut *inner;
            match connection.reader().read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                other => return other,
            }
            if !ciphertext.is_empty() {
                let taken = connection.read_tls(&mut &ciphertext[..])?;
                ciphertext.drain(..taken);
                process_packets(connection, &mut stream)?;
                flush_tls(connection, &mut stream)?;
                continue;
            }
            // Block without the lock, so that other threads can write meanwhile.
            drop(inner);
            let mut bytes = [0; READ_SIZE];
            let count = stream.read(&mut bytes)?;
            let mut inner = self.lock();
            if count == 0 {
                // An empty read tells rustls about EOF, so that it can check for `close_notify`.
                inner.connection.read_tls(&mut io::empty())?;
            }
            inner.ciphertext.extend_from_slice(&bytes[..count]);
        }
    }

    /// Encrypts and sends up to one record of `bytes`. After an error, none of them will be delivered.
    ///
    /// # Errors
    /// An I/O error on the socket.
    pub fn write(&self, mut stream: impl Write, bytes: &[u8]) -> io::Result<usize> {
        let connection = &mut self.lock().connection;
        flush_tls(connection, &mut stream)?;
        let count = connection
            .writer()
            .write(&bytes[..bytes.len().min(RECORD_SIZE_MAX)])?;
        flush_tls(connection, &mut stream)?;
        Ok(count)
    }

    /// Sends `close_notify`, unless a write has failed: flushing the rest of that record would deliver it after all.
    ///
    /// # Errors
    /// An I/O error on the socket.
    pub fn close(&self, mut stream: impl Write) -> io::Result<()> {
        let connection = &mut self.lock().connection;
        if connection.wants_write() {
            return Ok(());
        }
        connection.send_close_notify();
        flush_tls(connection, &mut stream)
    }

    /// Returns whether there is unread data or an unread end of stream.
    pub fn has_unread(&self) -> bool {
        let mut inner = self.lock();
        let nothing = inner.ciphertext.is_empty()
            && inner.connection.process_new_packets().is_ok_and(|state| {
                state.plaintext_bytes_to_read() == 0 && !state.peer_has_closed()
            });
        !nothing
    }
}

/// Returns the host of `HOST:PORT`, `[IPV6]:PORT` or an address without a port.
pub(crate) fn host(address: &str) -> &str {
    if let Some((host, _)) = address
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'))
    {
        return host;
    }
    match address.split_once(':') {
        Some((host, port)) if !port.contains(':') => host,
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::thread;
    use std::time::UNIX_EPOCH;

    use rustls::{ServerConnection, StreamOwned};

    use super::*;
    use crate::config::tests::{load, renew};

    /// A socket whose buffer is full.
    struct Full;

    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::WouldBlock.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn close_does_not_flush_a_failed_write() {
        let dir = tempfile::tempdir().expect("a directory");
        renew(dir.path(), UNIX_EPOCH, UNIX_EPOCH);
        let tls = load(dir.path());

        let (client_socket, server_socket) = UnixStream::pair().expect("a pair");
        let accepted = ServerConnection::new(tls.server()).expect("a connection");
        let server = thread::spawn(move || {
            let mut received = Vec::new();
            // The stream may end without `close_notify`.
            let _ = StreamOwned::new(accepted, server_socket).read_to_end(&mut received);
            received
        });
        let timeout = Duration::from_secs(60);
        let session = tls.connect("a.example:1", &client_socket, |_| Ok(()), timeout);
        let session = session.expect("connected");
        assert_eq!(session.write(&client_socket, b"first").expect("written"), 5);
        session
            .write(Full, b"second")
            .expect_err("the socket buffer is full");
        session.close(&client_socket).expect("closed");
        drop(client_socket);
        assert_eq!(server.join().expect("no panic"), b"first");
    }

    #[test]
    fn host_strips_the_port() {
        for (address, expected) in [
            ("10.0.0.1:9000", "10.0.0.1"),
            ("[::1]:9000", "::1"),
            ("db1.example:9000", "db1.example"),
            ("10.0.0.1", "10.0.0.1"),
            ("::1", "::1"),
            ("db1.example", "db1.example"),
        ] {
            assert_eq!(host(address), expected);
        }
    }
}
