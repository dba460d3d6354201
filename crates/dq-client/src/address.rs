//! Parsing server addresses and connecting to them.
//!
//! The cluster treats an address as an opaque string. The client accepts these forms:
//!
//! ```text
//! 10.0.0.1:9000  [::1]:9000  db1.example:9000     TCP; [`Names`] looks up host names
//! 10.0.0.1  ::1  db1.example                      TCP, port 8080, as C dqlite reads it
//! @name                                           abstract Unix socket (Linux)
//! ```
//!
//! A name that resolves to several addresses, such as a Kubernetes headless service, stands for all the nodes behind
//! it; see [`Names::endpoints`].
//!
//! TLS applies only to TCP connections, since abstract sockets never leave the machine.
//!
//! If a server disappears without closing its connections, a blocking client could wait for many minutes. TCP keepalive
//! and `TCP_USER_TIMEOUT` bound that wait.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use dq_os::signals::Uninterrupted;
use dq_tls::{Session, TlsConfig};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, recv};
use socket2::{Domain, SockAddr, Socket, TcpKeepalive};

use crate::descriptor::{Descriptor, new_socket};
use crate::leader::deadline;
use crate::names::{Names, OldAddresses, is_name, pinned};

/// How long a connection attempt runs alone before the name's next address is tried beside it.
const ATTEMPT_DELAY: Duration = Duration::from_millis(20);

/// How often a connection attempt checks whether a lookup has brought other addresses.
const MOVE_CHECK: Duration = Duration::from_millis(10);

/// Idle time before the first keep-alive probe, and between probes.
const KEEPALIVE: Duration = Duration::from_secs(3);
/// Number of unanswered probes after which the connection is dropped.
const KEEPALIVE_RETRIES: u32 = 3;
/// How long sent data may remain unacknowledged.
#[cfg(any(target_os = "linux", target_os = "android"))]
const USER_TIMEOUT: Duration = Duration::from_secs(30);

/// A connected socket, optionally wrapped in TLS.
#[derive(Debug)]
pub(crate) struct Network {
    socket: Descriptor,
    tls: Option<Box<Session>>,
    /// See [`Dialled::is_old`].
    pub(crate) is_at_old_address: bool,
}

/// A new TCP connection.
#[derive(Debug)]
#[non_exhaustive]
pub struct Dialled {
    /// The connected, blocking socket.
    pub socket: Socket,
    /// The name server has not confirmed the IP address, so it may have passed to another cluster.
    pub is_old: bool,
}

impl Network {
    /// Connects to `address`. If it is a name, tries each address that it resolves to.
    pub(crate) fn connect(
        names: &Names,
        address: &str,
        old: OldAddresses,
        timeout: Duration,
        tls: Option<&TlsConfig>,
    ) -> io::Result<Network> {
        if let Some(name) = address.strip_prefix('@') {
            return connect_abstract(name);
        }
        Network::connect_as(names, address, old, None, timeout, tls)
    }

    /// Connects over TCP, and verifies the server's certificate for `server_name` if there is one.
    pub(crate) fn connect_as(
        names: &Names,
        address: &str,
        old: OldAddresses,
        server_name: Option<&str>,
        timeout: Duration,
        tls: Option<&TlsConfig>,
    ) -> io::Result<Network> {
        let deadline = deadline(timeout);
        let Dialled { socket, is_old } = names.connect(address, timeout, old)?;
        let deadline = names.deadline_after_lookup(deadline, timeout);
        let address = pinned(address).map_or(address, |(name, _)| name);
        set_options(&socket, address)?;
        let mut network = Network::secure(socket, server_name.unwrap_or(address), deadline, tls)?;
        network.is_at_old_address = is_old;
        Ok(network)
    }

    /// Connects to `address` through a tunnel, which resolves names by itself.
    pub(crate) fn through(
        tunnel: &dyn crate::pipe::Tunnel,
        address: &str,
        timeout: Duration,
        tls: Option<&TlsConfig>,
    ) -> io::Result<Network> {
        let address = pinned(address).map_or(address, |(name, _)| name);
        let deadline = deadline(timeout);
        let socket = Socket::from(tunnel.open(address, timeout)?);
        socket.set_nonblocking(false)?;
        // This fails unless the tunnel has returned a TCP socket.
        let _ = set_options(&socket, address);
        // Abstract sockets never use TLS.
        let tls = tls.filter(|_| !address.starts_with('@'));
        Network::secure(socket, address, deadline, tls)
    }

    /// Completes a connection with the TLS handshake, if there is one.
    fn secure(
        socket: Socket,
        address: &str,
        deadline: Instant,
        tls: Option<&TlsConfig>,
    ) -> io::Result<Network> {
        let mut stream = Network {
            socket: Descriptor::new(socket)?,
            tls: None,
            is_at_old_address: false,
        };
        if let Some(tls) = tls {
            let left = deadline.saturating_duration_since(Instant::now());
            let limit = |left| stream.set_timeout(Some(left));
            let socket = Uninterrupted(&*stream.socket);
            let session = tls.connect(address, socket, limit, left)?;
            stream.tls = Some(Box::new(session));
        }
        Ok(stream)
    }

    /// Reads the available data without blocking.
    pub(crate) fn read_now(&self, buf: &mut [u8]) -> io::Result<usize> {
        let mut socket = NonBlocking(&self.socket);
        match &self.tls {
            None => socket.read(buf),
            Some(tls) => tls.read(socket, buf),
        }
    }

    /// Returns the socket, so that the caller can poll it for readability.
    pub(crate) fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Makes the socket close with a reset, so that its port does not stay in TIME_WAIT. Unsent data is lost.
    pub(crate) fn reset_on_close(&self) -> io::Result<()> {
        self.socket.checked()?.set_linger(Some(Duration::ZERO))
    }

    /// Sets the timeout of each read and write. `None` disables it.
    pub(crate) fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        // Zero would mean "no limit" to the system, whose resolution is one microsecond.
        let timeout = timeout.map(|timeout| timeout.max(Duration::from_micros(1)));
        self.socket.checked()?.set_read_timeout(timeout)?;
        self.socket.set_write_timeout(timeout)
    }

    /// Returns whether an idle connection has been closed or has received unexpected data. Does not block.
    pub(crate) fn is_stale(&self) -> bool {
        if self.tls.as_ref().is_some_and(|tls| tls.has_unread()) {
            return true;
        }
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT;
        recv(self.socket.as_raw_fd(), &mut [0], flags) != Err(Errno::EWOULDBLOCK)
    }

    /// See [`Session::is_outdated`].
    pub(crate) fn has_old_credentials(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_outdated())
    }

    /// Waits until there is something to read, or an error. Returns false at the deadline.
    pub(crate) fn is_readable_by(&self, deadline: Instant) -> bool {
        while !self.is_stale() {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            let timeout =
                PollTimeout::try_from(left.as_micros().div_ceil(1000)).unwrap_or(PollTimeout::MAX);
            let socket = PollFd::new(self.socket.as_fd(), PollFlags::POLLIN);
            if !matches!(poll(&mut [socket], timeout), Ok(0) | Err(Errno::EINTR)) {
                break;
            }
        }
        true
    }

    /// Shuts down both directions, which wakes any thread blocked on the socket.
    pub(crate) fn shut_down(&self) {
        // Fails if the connection is already closed.
        let _ = self
            .socket
            .checked()
            .and_then(|socket| socket.shutdown(std::net::Shutdown::Both));
    }

    /// Sends the TLS `close_notify` alert, unless that would block.
    pub(crate) fn close(&self) {
        if let Some(tls) = &self.tls
            && let Ok(socket) = self.socket.checked()
            && socket.set_nonblocking(true).is_ok()
        {
            // Even without the alert, the server sees the connection close.
            let _ = tls.close(Uninterrupted(socket));
        }
    }

    /// Tells the server that nothing more will be sent. Only [`Network::read_now`] may follow.
    pub(crate) fn end_sending(&self) -> io::Result<()> {
        self.close();
        self.socket.checked()?.shutdown(std::net::Shutdown::Write)
    }

    /// Reads, blocking until data is available.
    pub(crate) fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        match &self.tls {
            None => Uninterrupted(&*self.socket).read(buf),
            Some(tls) => tls.read(Uninterrupted(&*self.socket), buf),
        }
    }

    /// Writes as much as the socket accepts. Every exchange starts with a write, so reads need no check.
    pub(crate) fn write(&self, buf: &[u8]) -> io::Result<usize> {
        match &self.tls {
            None => Uninterrupted(self.socket.checked()?).write(buf),
            Some(tls) => tls.write(Uninterrupted(self.socket.checked()?), buf),
        }
    }

    /// Writes all of `buf`, which Linux holds back until the next write, or for about 200 ms.
    pub(crate) fn write_lazily(&self, mut buf: &[u8]) -> io::Result<()> {
        let socket = self.socket.checked()?;
        let Some(tls) = &self.tls else {
            return Corked(socket).write_all(buf);
        };
        while !buf.is_empty() {
            match tls.write(Corked(socket), buf)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => buf = &buf[count..],
            }
        }
        Ok(())
    }
}

/// Adapts a socket so that a write shares its packet with the next one, where the system supports that.
struct Corked<'a>(&'a Socket);

impl Write for Corked<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        #[cfg(target_os = "linux")]
        let flags = nix::libc::MSG_MORE;
        #[cfg(not(target_os = "linux"))]
        let flags = 0;
        dq_os::signals::send(self.0, buf, flags)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adapts a blocking socket so that reads do not block.
struct NonBlocking<'a>(&'a Socket);

impl Read for NonBlocking<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        Ok(recv(self.0.as_raw_fd(), buf, MsgFlags::MSG_DONTWAIT)?)
    }
}

impl Write for NonBlocking<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        Uninterrupted(self.0).write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Names {
    /// Opens a TCP connection. The timeout includes the lookup, unless these names are [patient](Names::patient).
    ///
    /// # Errors
    /// The address cannot be resolved, or none of its IP addresses is reachable in time.
    pub fn connect(
        &self,
        address: &str,
        timeout: Duration,
        old: OldAddresses,
    ) -> io::Result<Dialled> {
        let deadline = deadline(timeout);
        if let Some((_, endpoint)) = pinned(address) {
            let socket = connect_any(&[endpoint], None, deadline, None)?;
            return Ok(Dialled {
                socket,
                is_old: false,
            });
        }
        loop {
            let answer = self.resolve(address, deadline, old)?;
            let deadline = self.deadline_after_lookup(deadline, timeout);
            // A former address is often silent, and must not keep the connection from the new one.
            let has_moved = || self.has_moved(address, &answer.addresses);
            let gives_up = answer.is_provisional.then_some(&has_moved as GivesUp<'_>);
            let (mut addresses, is_old) = (answer.addresses.clone(), answer.is_old);
            // It is forgotten unless it connects, since the server may have changed to its host's other address.
            let reached = self.replace_reached(address, None);
            let reached = reached.filter(|_| is_one_host(&addresses));
            addresses.sort_by_key(|it| Some(*it) != reached);
            match connect_any(&addresses, reached, deadline, gives_up) {
                Ok(socket) => {
                    let reached = socket.peer_addr().ok().and_then(|it| it.as_socket());
                    self.replace_reached(address, reached);
                    return Ok(Dialled { socket, is_old });
                }
                Err(_) if answer.is_provisional && has_moved() && Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Expands `address` to one address per node behind it.
    ///
    /// Usually the result is `address` itself. If it is a name with several IP addresses of the same family, each result
    /// has the form `db:9000 (10.0.0.1:9000)`. Clients connect to the IP address, but verify certificates against the name.
    ///
    /// Old addresses are never expanded. A caller that accepts them only avoids the wait for the name server.
    pub(crate) fn endpoints(
        &self,
        address: &str,
        deadline: Instant,
        old: OldAddresses,
    ) -> Vec<String> {
        let answer = is_name(address).then(|| self.resolve(address, deadline, old).ok());
        let current = answer.flatten().filter(|it| !it.is_old);
        pin_each(address, current.map(|it| it.addresses).unwrap_or_default())
    }
}

pub(crate) fn pin_each(name: &str, mut resolved: Vec<SocketAddr>) -> Vec<String> {
    resolved.sort_unstable();
    resolved.dedup();
    if is_one_host(&resolved) {
        return vec![name.to_owned()];
    }
    resolved
        .iter()
        .map(|endpoint| format!("{name} ({endpoint})"))
        .collect()
}

/// At most one address per family means a single, possibly dual-stack, host.
fn is_one_host(addresses: &[SocketAddr]) -> bool {
    let v4 = addresses.iter().filter(|address| address.is_ipv4()).count();
    v4 <= 1 && addresses.len() - v4 <= 1
}

/// Opens a TCP connection to a current address of `address`. The timeout begins once the name has been looked up.
///
/// # Errors
/// Fails if the address cannot be resolved, or none of its IP addresses is reachable in time.
pub fn connect_tcp(address: &str, timeout: Duration) -> io::Result<Socket> {
    // Shared, so that repeated attempts do not pile up threads while the name server is down.
    static NAMES: LazyLock<Names> = LazyLock::new(Names::patient);
    Ok(NAMES
        .connect(address, timeout, OldAddresses::Refuse)?
        .socket)
}

/// Returns whether a connection attempt has become pointless.
type GivesUp<'a> = &'a dyn Fn() -> bool;

/// Connects to the first address that accepts. The attempts overlap as in RFC 8305, because a firewall or a broken IPv6 route
/// can drop packets silently instead of refusing the connection.
///
/// `reached` is where this host has last accepted a connection. A refusal from there means that the server has most likely ended,
/// and a quick failover depends on knowing that. So the host's other address then gets only a moment.
fn connect_any(
    addresses: &[SocketAddr],
    reached: Option<SocketAddr>,
    mut deadline: Instant,
    gives_up: Option<GivesUp<'_>>,
) -> io::Result<Socket> {
    let (mut untried, mut pending) = (addresses.iter(), Vec::new());
    let (mut last_error, mut next_at) = (io::Error::from(io::ErrorKind::NotFound), Instant::now());
    let mut timed_out = io::Error::from(io::ErrorKind::TimedOut);
    loop {
        let now = Instant::now();
        let left = deadline.saturating_duration_since(now);
        if untried.len() == 0 && pending.is_empty() {
            return Err(last_error);
        }
        if left.is_zero() {
            return Err(timed_out);
        }
        if let Some(address) = (pending.is_empty() || now >= next_at)
            .then(|| untried.next())
            .flatten()
        {
            // Even a short timeout leaves each address its share.
            next_at = now + ATTEMPT_DELAY.min(left / (untried.len() as u32 + 1));
            match begin_connect(*address) {
                Ok(socket) => pending.push((*address, socket)),
                Err(error) => last_error = error,
            }
            continue;
        }
        let mut pause = left.min(if gives_up.is_some() {
            MOVE_CHECK
        } else {
            Duration::from_secs(1)
        });
        if untried.len() > 0 {
            pause = pause.min(next_at - now);
        }
        let ended = first_writable(&pending, pause)?.map(|at| pending.remove(at));
        match ended.map(|(address, socket)| (address, socket.take_error(), socket)) {
            Some((_, Ok(None), socket)) => return socket.set_nonblocking(false).map(|()| socket),
            Some((address, Ok(Some(error)) | Err(error), _)) => {
                if Some(address) == reached && error.kind() == io::ErrorKind::ConnectionRefused {
                    deadline = deadline.min(Instant::now() + ATTEMPT_DELAY);
                    timed_out = Errno::ECONNREFUSED.into();
                }
                last_error = error;
            }
            None if gives_up.is_some_and(|it| it()) => return Err(io::ErrorKind::TimedOut.into()),
            None => {}
        }
    }
}

fn begin_connect(address: SocketAddr) -> io::Result<Socket> {
    let socket = new_socket(Domain::for_address(address))?;
    socket.set_nonblocking(true)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(Errno::EINPROGRESS as i32) => Err(error),
        _ => Ok(socket),
    }
}

/// Waits briefly for one of these connection attempts to end, and returns its position.
fn first_writable(sockets: &[(SocketAddr, Socket)], pause: Duration) -> io::Result<Option<usize>> {
    let mut polled = Vec::from_iter(
        sockets
            .iter()
            .map(|(_, it)| PollFd::new(it.as_fd(), PollFlags::POLLOUT)),
    );
    match poll(&mut polled, pause.as_micros().div_ceil(1000) as u16) {
        Ok(_) => Ok(polled.iter().position(|it| it.any() != Some(false))),
        Err(Errno::EINTR) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn set_options(socket: &Socket, address: &str) -> io::Result<()> {
    // Disable Nagle's algorithm, which would delay small request/response exchanges.
    socket.set_tcp_nodelay(true)?;
    // The following options are useful, but not required: some systems do not support them.
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE)
        .with_retries(KEEPALIVE_RETRIES);
    if let Err(error) = socket.set_tcp_keepalive(&keepalive) {
        log::debug!("{address}: no keep-alive probes: {error}");
    }
    #[cfg(any(target_os = "linux", target_os = "android"))]
    if let Err(error) = socket.set_tcp_user_timeout(Some(USER_TIMEOUT)) {
        log::debug!("{address}: no limit on unacknowledged data: {error}");
    }
    Ok(())
}

fn connect_abstract(name: &str) -> io::Result<Network> {
    if !cfg!(any(target_os = "linux", target_os = "android")) {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "abstract sockets are only supported on Linux",
        ));
    }
    let socket = new_socket(Domain::UNIX)?;
    // Connecting does not block unless the backlog is full, which becomes an error here.
    socket.set_nonblocking(true)?;
    socket.connect(&SockAddr::unix(format!("\0{name}"))?)?;
    socket.set_nonblocking(false)?;
    Ok(Network {
        socket: Descriptor::new(socket)?,
        tls: None,
        is_at_old_address: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::mem::MaybeUninit;
    use std::net::{TcpListener, TcpStream};

    use crate::names::tests::{TIMEOUT, scripted};

    fn connect(address: &str) -> io::Result<Network> {
        Network::connect(
            &Names::default(),
            address,
            OldAddresses::Refuse,
            TIMEOUT,
            None,
        )
    }

    /// Returns both ends of a new connection.
    fn pair() -> (Network, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let address = listener.local_addr().expect("bound").to_string();
        let stream = connect(&address).expect("connects");
        (stream, listener.accept().expect("accepted").0)
    }

    #[test]
    fn endpoints_expand_a_name_with_several_addresses() {
        let of = |all: &[&str]| {
            pin_each(
                "db:1",
                all.iter().map(|a| a.parse().expect("an address")).collect(),
            )
        };
        assert_eq!(of(&[]), ["db:1"]);
        assert_eq!(of(&["10.0.0.1:1", "[fd00::1]:1", "10.0.0.1:1"]), ["db:1"]);
        assert_eq!(
            of(&["10.0.0.2:1", "10.0.0.1:1"]),
            ["db:1 (10.0.0.1:1)", "db:1 (10.0.0.2:1)"]
        );
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let endpoint = format!("db.invalid:1 ({})", listener.local_addr().expect("bound"));
        let expanded =
            Names::default().endpoints(&endpoint, deadline(TIMEOUT), OldAddresses::Refuse);
        assert_eq!(expanded, [endpoint.as_str()]);
        connect(&endpoint).expect("the name is not resolved again");
    }

    /// Returns an address that drops connection attempts for as long as the sockets exist.
    #[cfg(target_os = "linux")]
    fn silent() -> (SocketAddr, Vec<Socket>) {
        let silent = Socket::new(Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
        let any: SocketAddr = "127.0.0.1:0".parse().expect("an address");
        silent.bind(&any.into()).expect("bound");
        silent.listen(0).expect("it listens");
        let silent_address = silent.local_addr().expect("bound").as_socket();
        let silent_address = silent_address.expect("TCP");
        let soon = || Instant::now() + Duration::from_millis(300);
        // The kernel drops new connection attempts once the accept backlog is full.
        let mut waiting: Vec<Socket> = (0..100)
            .map_while(|_| connect_any(&[silent_address], None, soon(), None).ok())
            .collect();
        assert!(waiting.len() < 100);
        waiting.push(silent);
        (silent_address, waiting)
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn connect_leaves_a_silent_address_once_the_name_has_moved() {
        let (former, _sockets) = silent();
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let (names, answer) = scripted();
        answer.send(Some(former)).expect("sent");
        let known = names.resolve("db:1", deadline(TIMEOUT), OldAddresses::Accept);
        known.expect("answered");
        // As for a pod that restarts, the name is missing for a while.
        for next in [None, None, listener.local_addr().ok()] {
            answer.send(next).expect("sent");
        }
        let dialled = names.connect("db:1", TIMEOUT, OldAddresses::Accept);
        let peer = dialled.expect("connected").socket.peer_addr();
        assert_eq!(
            peer.expect("connected").as_socket(),
            listener.local_addr().ok()
        );
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn connect_skips_an_unresponsive_address() {
        let (silent_address, _sockets) = silent();
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let addresses = [silent_address, listener.local_addr().expect("bound")];
        let connected = connect_any(
            &addresses,
            None,
            deadline(Duration::from_secs(86_400)),
            None,
        );
        let peer = connected.expect("the second answers").peer_addr();
        assert_eq!(peer.expect("connected").as_socket(), Some(addresses[1]));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_a_refusal_where_the_host_was_reached_ends_the_wait_for_its_silent_address() {
        let (silent_address, _sockets) = silent();
        // It is bound, so that no other test gets the port, but does not listen.
        let closed = Socket::new(Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        closed.bind(&any.into()).expect("bound");
        let refusing = closed
            .local_addr()
            .expect("bound")
            .as_socket()
            .expect("TCP");
        let kind = |reached, timeout| {
            let connected = connect_any(
                &[refusing, silent_address],
                reached,
                deadline(timeout),
                None,
            );
            connected.expect_err("nobody accepts").kind()
        };
        let (long, short) = (Duration::from_secs(86_400), 10 * ATTEMPT_DELAY);
        assert_eq!(kind(Some(refusing), long), io::ErrorKind::ConnectionRefused);
        assert_eq!(kind(Some(silent_address), short), io::ErrorKind::TimedOut);
        assert_eq!(kind(None, short), io::ErrorKind::TimedOut);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn connect_supports_abstract_sockets() {
        use std::os::linux::net::SocketAddrExt;
        use std::os::unix::net::{SocketAddr as UnixAddr, UnixListener};

        let name = format!("dq-client-test-{}", std::process::id());
        let address = UnixAddr::from_abstract_name(&name).expect("a name");
        let listener = UnixListener::bind_addr(&address).expect("bound");
        let stream = connect(&format!("@{name}")).expect("connects");
        let (mut accepted, _) = listener.accept().expect("accepted");
        assert_eq!(stream.write(b"hello").expect("written"), 5);
        let mut bytes = [0; 5];
        accepted.read_exact(&mut bytes).expect("read");
        assert_eq!(&bytes, b"hello");
        assert!(connect("@dq-client-nobody-here").is_err());
    }

    #[test]
    fn stream_is_stale_after_eof_or_unexpected_data() {
        let (stream, accepted) = pair();
        assert!(!stream.is_stale());
        drop(accepted);
        // The blocking read returns when the close has arrived.
        assert_eq!(stream.read(&mut [0]).expect("end of stream"), 0);
        assert!(stream.is_stale());

        let (stream, mut accepted) = pair();
        accepted.write_all(b"unasked").expect("written");
        let peeked = stream.socket.peek(&mut [MaybeUninit::uninit()]);
        peeked.expect("has arrived");
        assert!(stream.is_stale());
    }

    #[test]
    fn reads_time_out() {
        let (stream, _accepted) = pair();
        stream.set_timeout(Some(Duration::ZERO)).expect("set");
        let error = stream.read(&mut [0]).expect_err("nothing comes");
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    }
}
