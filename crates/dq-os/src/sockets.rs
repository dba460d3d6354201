//! Making this process's TCP sockets lose packets, without any privileges.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::{fs, io};

use nix::libc::{self, F_DUPFD_CLOEXEC};
use nix::sys::socket::{SockaddrStorage, getpeername, getsockname};
use socket2::{Socket, Type};

/// Decides for each TCP socket of this process whether it drops all packets that arrive. `is_deaf` gets its own address and its
/// peer's, and returns `None` to leave it alone.
///
/// The kernel does not acknowledge a dropped packet, so the other end sees what it would on a broken network.
///
/// # Errors
/// This is not Linux, or `/proc` is not mounted.
pub fn set_deafness(
    is_deaf: impl Fn(SocketAddr, Option<SocketAddr>) -> Option<bool>,
) -> io::Result<()> {
    let decide = |fd| {
        let peer = getpeername(fd).ok().and_then(internet_address);
        is_deaf(internet_address(getsockname(fd).ok()?)?, peer)
    };
    for entry in fs::read_dir("/proc/self/fd")? {
        let fd = entry?.file_name().to_str().and_then(|it| it.parse().ok());
        // Closing a copy of a file's descriptor would release the process's locks on that file.
        let socket = fd.filter(|fd| decide(*fd).is_some()).and_then(duplicate);
        let Some(socket) = socket.filter(|it| it.r#type().is_ok_and(|it| it == Type::STREAM))
        else {
            continue;
        };
        // The number may have passed to another socket meanwhile.
        if let Some(is_deaf) = decide(socket.as_raw_fd()) {
            set_filter(&socket, is_deaf)?;
        }
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn set_filter(socket: &Socket, is_deaf: bool) -> io::Result<()> {
    if is_deaf {
        let keep_no_byte = socket2::SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
        return socket.attach_filter(&[keep_no_byte]);
    }
    // It fails if there is no filter.
    let _ = socket.detach_filter();
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn set_filter(_: &Socket, _: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

fn internet_address(address: SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|it| SocketAddr::from(*it));
    v4.or_else(|| address.as_sockaddr_in6().map(|it| SocketAddr::from(*it)))
}

#[expect(
    unsafe_code,
    reason = "the descriptor belongs to somebody else, who may close it at any time"
)]
fn duplicate(fd: RawFd) -> Option<Socket> {
    // SAFETY: the call takes any number, and touches no memory.
    let copy = unsafe { libc::fcntl(fd, F_DUPFD_CLOEXEC, 3) };
    // SAFETY: the copy is new, so nothing else owns it.
    (copy >= 0).then(|| unsafe { Socket::from_raw_fd(copy) })
}
