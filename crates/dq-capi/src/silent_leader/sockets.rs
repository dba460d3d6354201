//! Finds the process's TCP connections to an address, and shuts them down behind the back of their owners.
//!
//! The application may close a descriptor and reuse its number at any time. That is harmless while looking, but a socket
//! must not change between its last check and the shutdown. `dup` would ensure that, but closing the duplicate of what has
//! just become a file would release the application's POSIX locks on it. So the shutdown runs on a thread with a private
//! copy of the descriptor table. POSIX locks belong to a table, and closing descriptors in the copy leaves them alone.
//!
//! Like a forked child, the copy keeps open what the application closes meanwhile: its ports, its pipes and its `flock`
//! locks. So it is made only when there is something to shut down, and everything else in it is closed first.

use std::ffi::{c_int, c_uint};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::RawFd;
use std::time::Duration;
use std::{fs, io, mem, thread};

use dq_server::internals::threads::named_thread;
use nix::sys::signal::SigSet;

/// Unlike `/proc/self/fd`, this works after the main thread has ended.
const DESCRIPTORS: &str = "/proc/thread-self/fd";

/// Values of `tcpi_state`.
const TCP_ESTABLISHED: u8 = 1;
const TCP_SYN_SENT: u8 = 2;

/// A TCP connection that is open in both directions, or is being established.
#[derive(Debug)]
pub(super) struct Connection {
    fd: RawFd,
    /// The kernel's id of the socket, which is never reused.
    pub(super) cookie: u64,
    /// The time since it last received data or was established. `None` until then.
    pub(super) quiet: Option<Duration>,
}

/// Fails if the system lacks what this module needs.
pub(super) fn check_support() -> io::Result<()> {
    descriptors()?;
    with_private_table(&[], || ())
}

/// Returns the connections whose peer is one of these, in the order of their descriptors.
pub(super) fn connected_to(endpoints: &[SocketAddr]) -> io::Result<Vec<Connection>> {
    let inspect = |fd| {
        let cookie = cookie(fd)?;
        let peer = peer(fd)?;
        endpoints.iter().find(|it| is_same(it, &peer))?;
        // SAFETY: the structure consists of integers.
        let info: libc::tcp_info = unsafe { option(fd, libc::IPPROTO_TCP, libc::TCP_INFO) }?;
        let quiet = match info.tcpi_state {
            TCP_ESTABLISHED => Some(Duration::from_millis(info.tcpi_last_data_recv.into())),
            TCP_SYN_SENT => None,
            _ => return None,
        };
        Some(Connection { fd, cookie, quiet })
    };
    Ok(descriptors()?.into_iter().filter_map(inspect).collect())
}

/// Shuts down those of the connections that still have their descriptor, and returns how many. Their owners then read
/// the end of the stream, and close them as usual.
pub(super) fn shut_down(connections: &[Connection]) -> io::Result<usize> {
    if connections.is_empty() {
        return Ok(0);
    }
    let kept: Vec<RawFd> = connections.iter().map(|it| it.fd).collect();
    with_private_table(&kept, || {
        // The cookie was read before the peer, so if it still matches, both came from this socket.
        let unchanged = connections
            .iter()
            .filter(|it| cookie(it.fd) == Some(it.cookie));
        // SAFETY: `shutdown` touches no memory, and leaves the descriptor open.
        let shut = |it: &&Connection| unsafe { libc::shutdown(it.fd, libc::SHUT_RDWR) } == 0;
        unchanged.filter(shut).count()
    })
}

/// Runs `act` on a thread whose own descriptor table has only the descriptors `kept`, which are in ascending order.
/// It must use no others, so it cannot log.
fn with_private_table<T: Send>(kept: &[RawFd], act: impl FnOnce() -> T + Send) -> io::Result<T> {
    let run = || {
        // The application's signal handlers would miss their descriptors here.
        SigSet::all().thread_block()?;
        let mut end = c_uint::MAX;
        // From the top down, because the kernel does not even copy a range that reaches the end of the table.
        for fd in kept.iter().rev().map(|fd| fd.unsigned_abs()) {
            close_privately(fd + 1, end)?;
            end = fd;
        }
        close_privately(0, end)?;
        Ok(act())
    };
    thread::scope(|scope| {
        let ended = named_thread("dq-shutdown").spawn_scoped(scope, run)?.join();
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Gives this thread its own descriptor table, unless it has one, and closes `first..end` there.
fn close_privately(first: c_uint, end: c_uint) -> io::Result<()> {
    if first >= end {
        return Ok(());
    }
    let flags = libc::CLOSE_RANGE_UNSHARE;
    // SAFETY: with this flag, no other thread's descriptors are closed, and this one owns none.
    if unsafe { libc::syscall(libc::SYS_close_range, first, end - 1, flags) } == 0 {
        return Ok(());
    }
    let why = io::Error::last_os_error();
    let message = format!("close_range, which needs Linux 5.9: {why}");
    Err(io::Error::new(why.kind(), message))
}

/// Returns the open descriptors in ascending order.
fn descriptors() -> io::Result<Vec<RawFd>> {
    let named = |why: io::Error| io::Error::new(why.kind(), format!("{DESCRIPTORS}: {why}"));
    let entries = fs::read_dir(DESCRIPTORS).map_err(named)?.flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut numbers: Vec<RawFd> = numbers.collect();
    numbers.sort_unstable();
    Ok(numbers)
}

fn cookie(fd: RawFd) -> Option<u64> {
    // SAFETY: the option is an integer.
    unsafe { option(fd, libc::SOL_SOCKET, libc::SO_COOKIE) }
}

/// Returns the peer of an IP socket. Unlike `getpeername`, this also works while it is connecting.
fn peer(fd: RawFd) -> Option<SocketAddr> {
    // SAFETY: the option is an integer.
    match unsafe { option::<c_int>(fd, libc::SOL_SOCKET, libc::SO_DOMAIN) }? {
        libc::AF_INET => {
            // SAFETY: the structure consists of integers.
            let peer: libc::sockaddr_in =
                unsafe { option(fd, libc::SOL_SOCKET, libc::SO_PEERNAME) }?;
            let ip = Ipv4Addr::from(u32::from_be(peer.sin_addr.s_addr));
            Some((ip, u16::from_be(peer.sin_port)).into())
        }
        libc::AF_INET6 => {
            // SAFETY: the structure consists of integers.
            let peer: libc::sockaddr_in6 =
                unsafe { option(fd, libc::SOL_SOCKET, libc::SO_PEERNAME) }?;
            let (ip, port) = (
                Ipv6Addr::from(peer.sin6_addr.s6_addr),
                u16::from_be(peer.sin6_port),
            );
            Some(SocketAddrV6::new(ip, port, 0, peer.sin6_scope_id).into())
        }
        _ => None,
    }
}

/// Compares two endpoints. An IPv4 address equals its mapping to IPv6, and only link-local addresses have a zone.
fn is_same(one: &SocketAddr, other: &SocketAddr) -> bool {
    let parts = |endpoint: &SocketAddr| {
        let zone = match endpoint {
            SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() => v6.scope_id(),
            _ => 0,
        };
        (endpoint.ip().to_canonical(), endpoint.port(), zone)
    };
    parts(one) == parts(other)
}

/// Reads a socket option. Returns `None` if the number is not that of a socket with this option.
///
/// # Safety
/// Any bytes must be a valid `T`.
unsafe fn option<T>(fd: RawFd, level: c_int, name: c_int) -> Option<T> {
    // SAFETY: guaranteed by the caller.
    let mut value: T = unsafe { mem::zeroed() };
    let mut size = libc::socklen_t::try_from(size_of::<T>()).ok()?;
    // SAFETY: the kernel writes at most `size` bytes. The options read here change nothing that the socket's owner sees.
    let code = unsafe { libc::getsockopt(fd, level, name, (&raw mut value).cast(), &raw mut size) };
    (code == 0).then_some(value)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::{AsRawFd, OwnedFd};

    use nix::fcntl::{FcntlArg, fcntl};
    use socket2::{Domain, Socket, Type};

    use super::*;

    fn is_supported() -> bool {
        let why = check_support().err();
        why.inspect(|why| eprintln!("SKIPPED: {why}")).is_none()
    }

    fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    fn reset(address: SocketAddr) -> usize {
        shut_down(&connected_to(&[address]).unwrap()).unwrap()
    }

    #[test]
    fn only_tcp_connections_to_the_endpoint_are_shut_down() {
        if !is_supported() {
            return;
        }
        let ((_first, target), (_second, other_port)) = (listen(), listen());
        let port = target.port();
        let _third = TcpListener::bind(("127.0.0.2", port)).unwrap();
        let mut doomed = vec![TcpStream::connect(target).unwrap()];
        let other_host = TcpStream::connect(("127.0.0.2", port)).unwrap();
        let other_port = TcpStream::connect(other_port).unwrap();
        let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
        datagrams.connect(target).unwrap();
        // The kernel may lack IPv6.
        doomed.extend(TcpStream::connect(("::ffff:127.0.0.1", port)));

        assert_eq!(reset(target), doomed.len());
        for mut stream in doomed {
            assert_eq!(stream.read(&mut [0]).unwrap(), 0);
        }
        for mut stream in [other_host, other_port] {
            stream.write_all(b"open").unwrap();
        }
        datagrams.send(b"open").unwrap();
    }

    #[test]
    fn connection_attempts_are_aborted() {
        if !is_supported() {
            return;
        }
        let (listener, target) = listen();
        // The kernel ignores further attempts while the backlog is full.
        socket2::SockRef::from(&listener).listen(0).unwrap();
        let _queued = TcpStream::connect(target).unwrap();
        let attempt = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).unwrap();
        attempt.connect(&target.into()).unwrap_err();

        let mut found = connected_to(&[target]).unwrap();
        found.retain(|connection| connection.quiet.is_none());
        assert_eq!(shut_down(&found).unwrap(), 1);
        assert!(attempt.take_error().unwrap().is_some());
    }

    #[test]
    fn reused_descriptor_is_left_alone() {
        if !is_supported() {
            return;
        }
        let ((_first, target), (_second, other)) = (listen(), listen());
        let mut number = OwnedFd::from(TcpStream::connect(target).unwrap());
        let found = connected_to(&[target]).unwrap();
        assert_eq!(found.len(), 1);
        let mut successor = TcpStream::connect(other).unwrap();
        nix::unistd::dup2(&successor, &mut number).unwrap();

        assert_eq!(shut_down(&found).unwrap(), 0);
        successor.write_all(b"open").unwrap();
    }

    #[test]
    fn private_table_keeps_nothing_else_and_releases_no_lock() {
        if !is_supported() {
            return;
        }
        let files = [(); 5].map(|()| tempfile::tempfile().unwrap());
        // SAFETY: the structure consists of integers.
        let mut lock: libc::flock = unsafe { mem::zeroed() };
        lock.l_type = libc::F_WRLCK.try_into().unwrap();
        fcntl(&files[2], FcntlArg::F_SETLK(&lock)).unwrap();
        let mut kept = [&files[1], &files[3]].map(AsRawFd::as_raw_fd);
        kept.sort_unstable();

        // The listing itself takes the lowest number.
        let open = with_private_table(&kept, || descriptors().unwrap()).unwrap();
        assert_eq!(open, [0, kept[0], kept[1]]);
        // A lock of this kind conflicts even with the process's own POSIX locks.
        fcntl(&files[2], FcntlArg::F_OFD_SETLK(&lock)).unwrap_err();
    }

    #[test]
    fn endpoints_are_compared_by_meaning() {
        let same = |one: &str, other: &str| is_same(&one.parse().unwrap(), &other.parse().unwrap());
        assert!(same("10.0.0.1:9000", "[::ffff:10.0.0.1]:9000"));
        assert!(same("[fd00::1%2]:9000", "[fd00::1]:9000"));
        assert!(!same("[fe80::1%2]:9000", "[fe80::1%3]:9000"));
        assert!(!same("[fd00::1]:9000", "[fd00::1]:9001"));
    }
}
