//! Opens connections to other nodes.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dq_client::signals::{Uninterrupted, repeat_interrupted};
use dq_raft::log::identity::ClusterId;
use dq_tls::{Connection, Session, TlsConfig};
use dq_wire::header::PROTOCOL_V1;
use dq_wire::raft_rpc::Greeting;
use socket2::{Domain, Socket, Type};

use super::listener::{abstract_address, watch_peer};

/// The connect timeout. A healthy peer responds much sooner.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens streams to other nodes. Implement it to tunnel them. It is called on dedicated threads and may block.
pub trait Dial: Send + Sync + fmt::Debug + 'static {
    /// Returns a connected stream socket to the node at `address`, as written in the configuration.
    ///
    /// # Errors
    /// The connection failed. The node retries later.
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd>;
}

/// Dials TCP addresses, resolving names on every attempt, and abstract unix sockets.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlainDialer;

impl Dial for PlainDialer {
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        let Some(name) = address.strip_prefix('@') else {
            return dq_client::connect_tcp(address, timeout).map(OwnedFd::from);
        };
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // `connect` blocks while the listener's backlog is full.
        socket.set_write_timeout(Some(timeout))?;
        let name = abstract_address(name.as_bytes())?;
        repeat_interrupted(|| Ok(Some(timeout)), || socket.connect(&name))?;
        Ok(socket.into())
    }
}

/// Connects to other nodes, with TLS if it is in use.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    dialer: Arc<dyn Dial>,
    tls: Option<TlsConfig>,
    /// This node's id and address.
    us: (u64, String),
    /// The identity of this node's cluster, once known.
    pub(crate) cluster: Option<ClusterId>,
}

impl Connector {
    /// Returns a connector for the node with this id and address, with TLS if there are certificates.
    pub(crate) fn new(
        id: u64,
        address: &str,
        dialer: Arc<dyn Dial>,
        tls: Option<TlsConfig>,
    ) -> Self {
        Connector {
            dialer,
            tls,
            us: (id, address.to_owned()),
            cluster: None,
        }
    }

    /// Opens a stream within `timeout`, which also applies to each later read and write.
    fn open(&self, address: &str, timeout: Duration) -> io::Result<Link> {
        let deadline = Instant::now() + timeout;
        let fd = self.dialer.dial(address, timeout)?;
        // Reading, writing and closing work the same on any stream socket. TCP-only options are allowed to fail.
        let stream = TcpStream::from(fd);
        let _ = stream.set_nodelay(true);
        stream.set_nonblocking(false)?;
        let mut link = Link { stream, tls: None };
        // An abstract socket does not leave the machine, and the node behind it does not use TLS.
        if let Some(tls) = self.tls.as_ref().filter(|_| !address.starts_with('@')) {
            let left = deadline.saturating_duration_since(Instant::now());
            let limit = |left| link.limit(left, left);
            let stream = Uninterrupted(&link.stream);
            let session = tls.connect(address, stream, limit, left)?;
            session.check_peer_node(tls)?;
            link.tls = Some(Box::new(session));
        }
        link.limit(timeout, timeout)?;
        Ok(link)
    }

    /// Opens a stream for the client protocol.
    pub(crate) fn open_as_client(&self, address: &str, timeout: Duration) -> io::Result<Link> {
        let mut link = self.open(address, timeout)?;
        link.write_all(&PROTOCOL_V1.to_le_bytes())?;
        Ok(link)
    }

    /// Opens a Raft stream to node `to`. If the address leads to a different node or cluster, the other end closes it.
    pub(crate) fn open_peer_stream(&self, to: u64, address: &str) -> io::Result<Link> {
        let mut link = self.open(address, DIAL_TIMEOUT)?;
        watch_peer(&link.stream);
        let greeting = Greeting {
            cluster: self.cluster.map(|cluster| cluster.0),
            to,
            dialled: address.as_bytes(),
        };
        let mut hello = Vec::new();
        greeting.encode_connect(&mut hello, self.us.0, self.us.1.as_bytes());
        link.write_all(&hello)?;
        Ok(link)
    }
}

/// A blocking stream to another node.
#[derive(Debug)]
pub struct Link {
    stream: TcpStream,
    tls: Option<Box<Session>>,
}

impl Link {
    /// Sets the read and write timeouts.
    pub fn limit(&self, read: Duration, write: Duration) -> io::Result<()> {
        self.stream.set_read_timeout(Some(read))?;
        self.stream.set_write_timeout(Some(write))
    }

    /// Fails the stream when data stays unacknowledged for this long (TCP_USER_TIMEOUT). Only works for TCP on Linux.
    pub(crate) fn limit_unacknowledged(&self, timeout: Duration) {
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&self.stream).set_tcp_user_timeout(Some(timeout));
        #[cfg(not(target_os = "linux"))]
        let _ = timeout;
    }

    /// Closes the sending side. The other direction stays open.
    pub fn finish(&self) -> io::Result<()> {
        if let Some(tls) = &self.tls {
            tls.close(&self.stream)?;
        }
        self.stream.shutdown(Shutdown::Write)
    }

    /// Switches the stream to non-blocking mode and returns it with its TLS connection.
    pub fn into_parts(self) -> io::Result<(TcpStream, Option<Connection>)> {
        self.stream.set_nonblocking(true)?;
        let tls = self.tls.map(|tls| Connection::Client(tls.into_inner()));
        Ok((self.stream, tls))
    }
}

impl Read for Link {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match &self.tls {
            None => Uninterrupted(&self.stream).read(into),
            Some(tls) => tls.read(Uninterrupted(&self.stream), into),
        }
    }
}

impl Write for Link {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            None => Uninterrupted(&self.stream).write(bytes),
            Some(tls) => tls.write(Uninterrupted(&self.stream), bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
