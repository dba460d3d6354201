//! Accepts connections from clients and peers over TCP or an abstract unix socket, and chooses which pending connection
//! to evict at the connection limit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;
use std::{fmt, io};

use dq_client::internals::pipe::NodeEnd;
use mio::event::Source;
use mio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use socket2::{Domain, SockAddr, Socket, Type};

use super::local_user::LocalUsers;

/// The listen backlog. After an election all pools reconnect together, and a dropped attempt costs its client a second.
const BACKLOG: i32 = 4096;

/// How long data sent to a peer may remain unacknowledged. Only Linux supports this limit.
#[cfg(target_os = "linux")]
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a TCP socket that is bound but does not listen refuses connections. macOS ignores them, so that nodes that start
/// together would wait for each other's timeouts.
const BOUND_SOCKET_REFUSES: bool = !cfg!(target_os = "macos");

/// The maximum length of an abstract unix socket name, in bytes.
pub const ABSTRACT_NAME_MAX: usize = 107;

/// An address to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum BindAddr {
    /// TCP, IPv4 or IPv6; port 0 lets the kernel choose.
    Tcp(SocketAddr),
    /// A unix socket in the abstract namespace: no file, gone with the process. With an empty name
    /// the kernel chooses one.
    Abstract(Vec<u8>),
}

impl BindAddr {
    /// Parses `HOST:PORT` (names are resolved, which may block), `[IPV6]:PORT`, a bare address (port 8080), `@NAME`
    /// and, for a name that the kernel chooses, `@`.
    pub fn parse(text: &str) -> io::Result<BindAddr> {
        if let Some(name) = text.strip_prefix('@') {
            if name.len() > ABSTRACT_NAME_MAX {
                let message = "bad abstract socket name";
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
            return Ok(BindAddr::Abstract(name.as_bytes().to_vec()));
        }
        resolve(text).map(BindAddr::Tcp)
    }
}

impl fmt::Display for BindAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BindAddr::Tcp(addr) => write!(f, "{addr}"),
            BindAddr::Abstract(name) => write!(f, "@{}", String::from_utf8_lossy(name)),
        }
    }
}

/// Returns the address of an abstract unix socket, which only Linux has. With an empty name the kernel chooses one.
pub(crate) fn abstract_address(name: &[u8]) -> io::Result<SockAddr> {
    if !cfg!(target_os = "linux") {
        let message = "only Linux has abstract unix sockets";
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    let path = match name {
        [] => Vec::new(),
        name => [&[0], name].concat(),
    };
    SockAddr::unix(OsStr::from_bytes(&path))
}

/// Resolves `HOST:PORT`, or a bare numeric address with dqlite's default port.
pub fn resolve(text: &str) -> io::Result<SocketAddr> {
    if let Ok(ip) = text.parse() {
        return Ok(SocketAddr::new(ip, 8080));
    }
    text.to_socket_addrs()?
        .next()
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("{text}: no such host")))
}

/// Which processes may connect to an abstract socket. It has no other access control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnixPeers {
    /// Processes of the same user.
    SameUser,
    /// This process only, as in C dqlite.
    SameProcess,
}

impl UnixPeers {
    /// Returns whether the process at the other end of a stream may use the socket.
    #[cfg(target_os = "linux")]
    fn allow(self, stream: &UnixStream) -> bool {
        use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

        getsockopt(stream, PeerCredentials).is_ok_and(|peer| match self {
            UnixPeers::SameUser => peer.uid() == nix::unistd::getuid().as_raw(),
            UnixPeers::SameProcess => peer.pid() == nix::unistd::getpid().as_raw(),
        })
    }

    /// Other systems have no abstract sockets.
    #[cfg(not(target_os = "linux"))]
    fn allow(self, _: &UnixStream) -> bool {
        false
    }
}

/// A socket that is bound but not yet listening. The address is reserved, and connection attempts are refused.
///
/// macOS cannot do both. There, a port that the kernel chose is reserved, and any other is free until the node listens.
#[derive(Debug)]
pub struct BoundSocket {
    /// `None` if the port was released, so that connections are refused.
    socket: Option<Socket>,
    addr: BindAddr,
}

impl BoundSocket {
    /// Binds a socket.
    ///
    /// # Errors
    /// The address is in use, or does not belong to this machine.
    pub fn bind(addr: &BindAddr) -> io::Result<BoundSocket> {
        // Nobody knows yet of a port that the kernel chooses, and the kernel might give it to another socket.
        let is_known = matches!(addr, BindAddr::Tcp(addr) if addr.port() != 0);
        let (socket, addr) = BoundSocket::open(addr)?;
        let socket = (BOUND_SOCKET_REFUSES || !is_known).then_some(socket);
        Ok(BoundSocket { socket, addr })
    }

    fn open(addr: &BindAddr) -> io::Result<(Socket, BindAddr)> {
        match addr {
            BindAddr::Tcp(addr) => {
                let socket = Socket::new(Domain::for_address(*addr), Type::STREAM, None)?;
                socket.set_reuse_address(true)?;
                socket.bind(&SockAddr::from(*addr))?;
                let bound = socket.local_addr()?.as_socket();
                let addr = BindAddr::Tcp(bound.unwrap_or(*addr));
                Ok((socket, addr))
            }
            BindAddr::Abstract(name) => {
                let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
                socket.bind(&abstract_address(name)?)?;
                let bound = socket.local_addr()?;
                let name = bound.as_abstract_namespace().unwrap_or(name);
                let addr = BindAddr::Abstract(name.to_vec());
                Ok((socket, addr))
            }
        }
    }

    /// Returns the bound address, with port 0 and an empty name resolved.
    pub fn local_addr(&self) -> &BindAddr {
        &self.addr
    }

    /// Starts listening. `peers` only applies to abstract sockets.
    ///
    /// # Errors
    /// Another socket bound to the same address is already listening.
    pub fn listen(self, peers: UnixPeers) -> io::Result<Listener> {
        let socket = match self.socket {
            Some(socket) => socket,
            None => BoundSocket::open(&self.addr)?.0,
        };
        socket.set_nonblocking(true)?;
        socket.listen(BACKLOG)?;
        Ok(match self.addr {
            BindAddr::Tcp(_) => Listener::Tcp(TcpListener::from_std(socket.into()), None),
            BindAddr::Abstract(_) => Listener::Unix(UnixListener::from_std(socket.into()), peers),
        })
    }
}

/// A listening socket.
#[derive(Debug)]
pub enum Listener {
    /// TCP, perhaps only for one user of this machine.
    Tcp(TcpListener, Option<LocalUsers>),
    /// Abstract unix socket.
    Unix(UnixListener, UnixPeers),
}

/// An accepted socket.
#[derive(Debug)]
pub enum Stream {
    /// TCP.
    Tcp(TcpStream),
    /// Unix.
    Unix(UnixStream),
    /// An in-memory pipe.
    Pipe(NodeEnd),
}

impl Listener {
    /// Makes a TCP socket check who connects.
    pub(crate) fn only_for(self, users: Option<LocalUsers>) -> Listener {
        match self {
            Listener::Tcp(listener, _) => Listener::Tcp(listener, users),
            unix => unix,
        }
    }

    /// Accepts the next connection. Returns `Ok(None)` if it was rejected.
    pub fn accept(&self) -> io::Result<Option<Stream>> {
        match self {
            Listener::Tcp(listener, users) => {
                let (stream, peer) = listener.accept()?;
                if let Some(users) = users
                    && let Err(refusal) = users.check(peer, stream.local_addr())
                {
                    let (message, mut response) = (refusal.as_bytes(), Vec::new());
                    dq_wire::Response::Failure { code: 1, message }.encode(&mut response);
                    // The client is refused whether or not it gets this.
                    let _ = io::Write::write(&mut &stream, &response);
                    return Ok(None);
                }
                // A failure only costs latency, not correctness.
                let _ = stream.set_nodelay(true);
                watch(&stream);
                Ok(Some(Stream::Tcp(stream)))
            }
            Listener::Unix(listener, peers) => {
                let (stream, _) = listener.accept()?;
                Ok(peers.allow(&stream).then_some(Stream::Unix(stream)))
            }
        }
    }

    /// Closes a TCP socket. On Linux, any copy of it in a forked process stops listening too. An abstract socket is returned
    /// unchanged.
    pub(crate) fn close_tcp(self) -> Option<Listener> {
        let Listener::Tcp(listener, _) = &self else {
            return Some(self);
        };
        let _ = socket2::SockRef::from(listener).shutdown(Shutdown::Read);
        None
    }

    /// Returns the socket for registration with mio.
    pub fn source(&mut self) -> &mut dyn Source {
        match self {
            Listener::Tcp(listener, _) => listener,
            Listener::Unix(listener, _) => listener,
        }
    }
}

/// Enables TCP keepalive, to detect dead clients in seconds rather than the kernel's default of two hours.
///
/// TCP_USER_TIMEOUT is not set, because the kernel also applies it to data that a live client leaves unread, and would
/// disconnect a client that has merely paused.
///
/// The probe time is jittered so that thousands of clients that go idle together are not probed together. A loopback
/// interface queues only a thousand packets, and the last probes would be dropped every time.
pub fn watch(stream: &impl AsFd) {
    // Consecutively opened descriptors have consecutive numbers, which spreads them evenly.
    let spread = stream.as_fd().as_raw_fd() as u64 % 8;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(8 + spread))
        .with_interval(Duration::from_secs(3))
        .with_retries(5);
    // A failure only delays detection.
    let _ = socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

/// Probes a client every second, and gives up after `seconds`. The kernel sends no probes while data is unacknowledged, so
/// `limits_delivery` applies the same timeout to that data.
pub fn start_probing(stream: &impl AsFd, seconds: u32, limits_delivery: bool) {
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(1))
        .with_interval(Duration::from_secs(1))
        .with_retries(seconds - 1);
    let _ = socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive);
    if limits_delivery {
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(stream)
            .set_tcp_user_timeout(Some(Duration::from_secs(seconds.into())));
    }
}

/// Undoes [`start_probing`].
pub fn stop_probing(stream: &impl AsFd) {
    watch(stream);
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(None);
}

/// Detects dead peers, even while data is in flight to them. Nodes always read, so a peer that accepts no data for
/// `PEER_TIMEOUT` has failed and a new stream is opened.
pub fn watch_peer(stream: &impl AsFd) {
    watch(stream);
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(PEER_TIMEOUT));
}

/// The source network of a connection: an IPv4 address, an IPv6 /64 prefix (which often belongs to a single machine),
/// or the local machine for unix sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network(Option<IpAddr>);

impl Network {
    /// This machine.
    pub(crate) const LOCAL: Network = Network(None);

    /// Returns the network of a socket's remote end, or [`Network::LOCAL`] if it has already disconnected.
    pub(crate) fn of(stream: &TcpStream) -> Network {
        stream
            .peer_addr()
            .map_or(Network::LOCAL, |address| address.ip().into())
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Network {
        Network(Some(match address.to_canonical() {
            IpAddr::V6(address) => {
                let prefix = u128::from(address) & !u128::from(u64::MAX);
                IpAddr::V6(Ipv6Addr::from(prefix))
            }
            address => address,
        }))
    }
}

/// Connections that have not sent anything or completed their handshake yet, grouped by source network.
///
/// At the connection limit, the one with the lowest key (the oldest) in the largest group is evicted. A flood of silent
/// connections from one address therefore evicts itself rather than other clients.
#[derive(Debug)]
pub struct PendingConnections<K> {
    networks: BTreeMap<Network, BTreeSet<K>>,
    /// Each network with its connection count and lowest key. The last entry is the largest network.
    sizes: BTreeSet<(usize, Reverse<K>, Network)>,
}

impl<K> Default for PendingConnections<K> {
    fn default() -> PendingConnections<K> {
        PendingConnections {
            networks: BTreeMap::new(),
            sizes: BTreeSet::new(),
        }
    }
}

impl<K: Copy + Ord> PendingConnections<K> {
    /// Adds a connection.
    pub fn insert(&mut self, network: Network, key: K) {
        self.change(network, |keys| keys.insert(key));
    }

    /// Removes a connection, if it is there.
    pub fn remove(&mut self, network: Network, key: K) {
        self.change(network, |keys| keys.remove(&key));
    }

    /// Returns the connection to evict: the lowest key of the largest network. Ties between networks also go to the
    /// lowest key.
    pub fn first_to_close(&self) -> Option<K> {
        self.sizes.last().map(|(_, Reverse(key), _)| *key)
    }

    fn change(&mut self, network: Network, change: impl FnOnce(&mut BTreeSet<K>) -> bool) {
        let keys = self.networks.entry(network).or_default();
        if let Some(first) = keys.first() {
            self.sizes.remove(&(keys.len(), Reverse(*first), network));
        }
        change(keys);
        match keys.first() {
            Some(first) => {
                self.sizes.insert((keys.len(), Reverse(*first), network));
            }
            None => {
                self.networks.remove(&network);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_timeout_applies_to_peers_and_keepalive_to_all() {
        let any = BindAddr::parse("127.0.0.1:0").expect("an address");
        let bound = BoundSocket::bind(&any).expect("free");
        let BindAddr::Tcp(addr) = *bound.local_addr() else {
            panic!("bound to something else");
        };
        let listener = bound.listen(UnixPeers::SameUser).expect("listens");
        let dialled = std::net::TcpStream::connect(addr).expect("connects");
        let accepted = loop {
            match listener.accept() {
                Ok(Some(Stream::Tcp(stream))) => break stream,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                other => panic!("{other:?}"),
            }
        };
        let client = socket2::SockRef::from(&accepted);
        assert!(client.keepalive().expect("can be asked"));
        let retries = client.tcp_keepalive_retries().expect("can be asked");
        let interval = client.tcp_keepalive_interval().expect("can be asked");
        let time = client.tcp_keepalive_time().expect("can be asked");
        assert!(time + interval * retries <= Duration::from_secs(30));
        #[cfg(target_os = "linux")]
        assert_eq!(client.tcp_user_timeout().expect("can be asked"), None);
        watch_peer(&dialled);
        let peer = socket2::SockRef::from(&dialled);
        assert!(peer.keepalive().expect("can be asked"));
        #[cfg(target_os = "linux")]
        assert_eq!(
            peer.tcp_user_timeout().expect("can be asked"),
            Some(PEER_TIMEOUT)
        );
    }

    #[test]
    fn connections_are_refused_until_the_socket_listens() {
        let addr = resolve(&dq_blackbox::servers::free_address().unwrap()).unwrap();
        let connect = || std::net::TcpStream::connect_timeout(&addr, Duration::from_secs(30));
        let bound = BoundSocket::bind(&BindAddr::Tcp(addr)).unwrap();
        assert_eq!(
            connect().unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        let _listener = bound.listen(UnixPeers::SameUser).unwrap();
        connect().unwrap();
    }

    #[test]
    fn keepalive_times_are_jittered() {
        let sockets: Vec<_> = (0..16)
            .map(|_| std::net::TcpListener::bind("127.0.0.1:0").expect("free"))
            .collect();
        let times: std::collections::BTreeSet<Duration> = sockets
            .iter()
            .map(|socket| {
                watch(socket);
                let socket = socket2::SockRef::from(socket);
                socket.tcp_keepalive_time().expect("can be asked")
            })
            .collect();
        assert!(times.len() > 4, "{times:?}");
    }

    fn network(address: &str) -> Network {
        Network::from(address.parse::<IpAddr>().expect("an address"))
    }

    #[test]
    fn network_groups_ipv6_by_prefix() {
        let one = network("2001:db8:1:2::1");
        assert_eq!(one, network("2001:db8:1:2:ffff:ffff:ffff:ffff"));
        assert_ne!(one, network("2001:db8:1:3::1"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
        assert_ne!(network("10.0.0.1"), network("10.0.0.2"));
        assert_ne!(network("127.0.0.1"), Network::LOCAL);
    }

    #[test]
    fn eviction_picks_oldest_of_largest_network() {
        let mut pending = PendingConnections::default();
        let (few, many) = (network("10.0.0.9"), network("10.0.0.1"));
        pending.insert(few, 1);
        for key in 2..5 {
            pending.insert(many, key);
        }
        let mut closed = Vec::new();
        while let Some(key) = pending.first_to_close() {
            closed.push(key);
            pending.remove(few, key);
            pending.remove(many, key);
        }
        // With one left in each network, the older one is closed.
        assert_eq!(closed, [2, 3, 1, 4]);
        assert!(pending.networks.is_empty() && pending.sizes.is_empty());
    }
}
