//! Opens connections to other nodes, and validates their addresses.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dq_client::internals::{Names, OldAddresses};
use dq_os::signals::{Uninterrupted, repeat_interrupted};
use dq_raft::log::identity::ClusterId;
use dq_tls::{Connection, Session, TlsConfig};
use dq_wire::header::PROTOCOL_V1;
use dq_wire::raft_rpc::Greeting;
use socket2::{Domain, Socket, Type};

use super::listener::{abstract_address, watch_peer};
use crate::io::peer::probe;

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

/// Adapts the host application's dialer for `dq-client`.
#[derive(Debug)]
pub struct Tunnel(pub Arc<dyn Dial>);

impl dq_client::internals::pipe::Tunnel for Tunnel {
    fn open(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        self.0.dial(address, timeout)
    }
}

/// Dials TCP addresses, resolving names on every attempt, and abstract unix sockets.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlainDialer;

impl Dial for PlainDialer {
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        let Some(name) = address.strip_prefix('@') else {
            return dq_client::internals::connect_tcp(address, timeout).map(OwnedFd::from);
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
    /// Takes the place of `dialer` for TCP, unless that is the application's.
    names: Option<Names>,
    tls: Option<TlsConfig>,
    /// This node's id and address.
    identity: (u64, String),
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
            names: None,
            tls,
            identity: (id, address.to_owned()),
            cluster: None,
        }
    }

    /// Makes the connector look up host names itself, and keep their addresses.
    pub(crate) fn with_names(self, names: Option<Names>) -> Self {
        Connector { names, ..self }
    }

    /// Has these members' names looked up now and then, so that an election needs no name server, and admits certificates for them.
    pub(crate) fn look_ahead<'a>(&self, members: impl IntoIterator<Item = &'a str>) {
        let members = Vec::from_iter(members);
        if let Some(tls) = &self.tls {
            tls.admit_members(members.iter().copied());
        }
        if let Some(names) = &self.names {
            names.look_ahead(members);
        }
    }

    /// Opens a stream within `timeout`, which also applies to each later read and write.
    fn open(&self, address: &str, timeout: Duration) -> io::Result<Link> {
        // An abstract socket does not leave the machine, and the node behind it does not use TLS.
        let tls = self.tls.as_ref().filter(|_| !address.starts_with('@'));
        TlsConfig::dial(tls, |tls| self.open_with(tls, address, timeout))
    }

    fn open_with(
        &self,
        tls: Option<&TlsConfig>,
        address: &str,
        timeout: Duration,
    ) -> io::Result<Link> {
        let deadline = Instant::now() + timeout;
        let Some(names) = self.names.as_ref().filter(|_| !address.starts_with('@')) else {
            return Connector::secure(
                tls,
                self.dialer.dial(address, timeout)?,
                address,
                deadline,
                timeout,
            );
        };
        // Without an identity, this node could not tell who has an old address by now.
        let old = self
            .cluster
            .map_or(OldAddresses::Refuse, |_| OldAddresses::Accept);
        let dialled = names.connect(address, timeout, old)?;
        let mut link = Connector::secure(tls, dialled.socket.into(), address, deadline, timeout)?;
        if !dialled.is_old {
            return Ok(link);
        }
        // The question takes a connection of its own, since the caller may speak another protocol.
        let left = || {
            deadline
                .saturating_duration_since(Instant::now())
                .max(Duration::from_millis(1))
        };
        link.limit(left(), left())?;
        link.write_all(&PROTOCOL_V1.to_le_bytes())?;
        if probe::cluster_of(&mut link)? != self.cluster {
            let text =
                "the node at its last known IP address does not have this cluster's identity";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let stream = TcpStream::connect_timeout(&link.stream.peer_addr()?, left())?;
        Connector::secure(tls, stream.into(), address, deadline, timeout)
    }

    /// Completes a connection with the TLS handshake, if there is one.
    fn secure(
        tls: Option<&TlsConfig>,
        fd: OwnedFd,
        address: &str,
        deadline: Instant,
        timeout: Duration,
    ) -> io::Result<Link> {
        // Reading, writing and closing work the same on any stream socket. TCP-only options are allowed to fail.
        let stream = TcpStream::from(fd);
        let _ = stream.set_nodelay(true);
        stream.set_nonblocking(false)?;
        let mut link = Link { stream, tls: None };
        if let Some(tls) = tls {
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
        greeting.encode_connect(&mut hello, self.identity.0, self.identity.1.as_bytes());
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

/// Checks that a user-supplied address has the form `HOST:PORT`, or `@NAME` for an abstract unix socket.
///
/// # Errors
/// A message that explains the expected form.
pub fn check_form(address: &str) -> Result<(), String> {
    if address.starts_with('@') {
        return Ok(());
    }
    let parts = address.rsplit_once(':');
    let parts =
        parts.filter(|(host, _)| !host.is_empty() && (!host.contains(':') || host.ends_with(']')));
    let Some((_, port)) = parts else {
        return Err(format!(
            "{address}: expected HOST:PORT, such as 10.0.0.1:9000 or [fd00::1]:9000"
        ));
    };
    match port.parse::<u16>() {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("{address}: {port} is not a port number")),
    }
}

/// Checks that other nodes could connect to an address.
///
/// # Errors
/// A message that gives the reason and the fix.
pub fn check_reachable(address: &str) -> Result<(), String> {
    check_form(address)?;
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    if !address.starts_with('@') && port.parse() == Ok(0_u16) {
        return Err(format!(
            "{address}: clients and other nodes cannot connect to port 0: choose a port, such as 9000"
        ));
    }
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if ip.is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!(
            "{address}: other nodes cannot connect to {host}: set --address (NodeBuilder::address) to this \
             machine's network address, and listen on all of its addresses with --bind {address} (NodeBuilder::bind)"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_addresses_are_rejected() {
        for address in ["10.0.0.1:9000", "[::1]:9000", "db1.example:1", "@name"] {
            assert_eq!(check_reachable(address), Ok(()));
        }
        for (address, part) in [
            ("10.0.0.1", "HOST:PORT"),
            ("db1.example", "HOST:PORT"),
            ("::1", "HOST:PORT"),
            (":9000", "HOST:PORT"),
            ("10.0.0.1:http", "not a port"),
            ("10.0.0.1:70000", "not a port"),
            ("0.0.0.0:9000", "--bind 0.0.0.0:9000"),
            ("[::]:9000", "--bind"),
            ("127.0.0.1:0", "port 0"),
        ] {
            let why = check_reachable(address).expect_err(address);
            assert!(why.contains(part), "{why}");
        }
    }
}
