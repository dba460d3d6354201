//! The stream of a connection: a socket, or a pipe to the node in this process.

use std::io::{self, Read, Write};
use std::time::Duration;

use crate::address::Network;
use crate::config::Config;
use crate::names::OldAddresses;
use crate::pipe::ClientEnd;

/// A connected stream to a server.
#[derive(Debug)]
pub(crate) enum Stream {
    Network(Network),
    Pipe(ClientEnd),
}

impl Stream {
    pub(crate) fn connect(
        config: &Config,
        address: &str,
        old: OldAddresses,
        timeout: Duration,
    ) -> io::Result<Stream> {
        let entrance = config.entrance.as_ref();
        if let Some(pipe) = entrance.and_then(|entrance| entrance.enter(address)) {
            return Ok(Stream::Pipe(pipe));
        }
        let tls = config.tls.as_ref();
        if config.is_lxd && config.tunnel.is_none() {
            return crate::lxd::connect(&config.names, address, old, timeout, tls);
        }
        let network = dq_tls::TlsConfig::dial(tls, |tls| match &config.tunnel {
            Some(tunnel) => Network::through(&**tunnel, address, timeout, tls),
            None => Network::connect(&config.names, address, old, timeout, tls),
        });
        network.map(Stream::Network)
    }

    /// Reads what has arrived, without blocking.
    #[cfg(feature = "tokio")]
    pub(crate) fn read_now(&self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Network(network) => network.read_now(buf),
            Stream::Pipe(pipe) if pipe.is_readable() => pipe.read(buf),
            Stream::Pipe(_) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Sets the timeout of each read and write.
    pub(crate) fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        match self {
            Stream::Network(network) => network.set_timeout(timeout)?,
            Stream::Pipe(pipe) => pipe.set_timeout(timeout),
        }
        Ok(())
    }

    /// Returns whether the server has closed the idle stream, or has sent something.
    pub(crate) fn is_stale(&self) -> bool {
        match self {
            Stream::Network(network) => network.is_stale(),
            Stream::Pipe(pipe) => pipe.is_readable(),
        }
    }

    pub(crate) fn has_old_credentials(&self) -> bool {
        matches!(self, Stream::Network(network) if network.has_old_credentials())
    }

    /// Shuts down the stream, waking any thread that is blocked on it.
    pub(crate) fn shut_down(&self) {
        match self {
            Stream::Network(network) => network.shut_down(),
            Stream::Pipe(pipe) => pipe.close(),
        }
    }

    /// Closes the stream gracefully.
    pub(crate) fn close(&self) {
        match self {
            Stream::Network(network) => network.close(),
            Stream::Pipe(pipe) => pipe.close(),
        }
    }
}

impl Read for &Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Network(network) => network.read(buf),
            Stream::Pipe(pipe) => pipe.read(buf),
        }
    }
}

impl Write for &Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Network(network) => network.write(buf),
            Stream::Pipe(pipe) => pipe.write(buf),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
