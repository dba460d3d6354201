//! Admits only this process's user, root and chosen others to a loopback port. TCP has no credentials, but Linux can say who owns the socket
//! at the other end. `sock_diag` finds it in a hash table, so the cost does not grow with the number of connections.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use dq_os::lock;

/// How many refused users are logged. One user can own thousands of ids through user namespaces.
const LOGGED_MAX: usize = 1000;

/// The check of the connecting user.
#[derive(Debug, Clone)]
pub struct LocalUsers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    kernel: Mutex<OwnedFd>,
    further: Vec<u32>,
    refusal: &'static str,
    logged: Mutex<BTreeSet<u32>>,
}

impl LocalUsers {
    /// Returns a check that also admits the `further` users, and tells the others `refusal`.
    ///
    /// # Errors
    /// The kernel does not name the owner of a trial connection to this loopback address.
    pub fn on(ip: IpAddr, further: Vec<u32>, refusal: &'static str) -> io::Result<LocalUsers> {
        let kernel = diag::open()?;
        let connect =
            |listener: TcpListener| Ok((TcpStream::connect(listener.local_addr()?)?, listener));
        match TcpListener::bind((ip, 0)).and_then(connect) {
            // A sandbox may allow only the node's own port. A connection without a known owner is refused all the same.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            connected => {
                let (trial, _listener) = connected?;
                diag::owner(&kernel, trial.local_addr()?, trial.peer_addr()?)?;
            }
        }
        Ok(LocalUsers(Arc::new(Shared {
            kernel: Mutex::new(kernel),
            further,
            refusal,
            logged: Mutex::default(),
        })))
    }

    /// Checks a connection from `peer` that was accepted at `local`.
    ///
    /// # Errors
    /// What to tell a client that is not admitted.
    pub fn check(
        &self,
        peer: SocketAddr,
        local: io::Result<SocketAddr>,
    ) -> Result<(), &'static str> {
        let Shared {
            kernel,
            further,
            refusal,
            logged,
        } = &*self.0;
        // It fails if the client has closed its socket already, as a probe does, or if a firewall has redirected it.
        if let Ok(user) = local.and_then(|local| diag::owner(&lock(kernel), peer, local)) {
            if user == 0 || user == nix::unistd::geteuid().as_raw() || further.contains(&user) {
                return Ok(());
            }
            let mut logged = lock(logged);
            if logged.len() < LOGGED_MAX && logged.insert(user) {
                log::warn!("refused a connection of user {user}: {refusal}");
            }
        }
        Err(refusal)
    }
}

/// See sock_diag(7).
#[cfg(target_os = "linux")]
#[expect(
    clippy::host_endian_bytes,
    reason = "netlink has the byte order of the host"
)]
mod diag {
    use std::os::fd::AsRawFd;

    use nix::libc;
    use nix::sys::socket::{
        AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
    };

    use super::{IpAddr, OwnedFd, SocketAddr, io};

    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const REQUEST_BYTES: u32 = 72;
    const TCP_LISTEN: u8 = 10;

    /// Offsets in a response, which begins with a netlink header.
    const TYPE: usize = 4;
    const ERROR: usize = 16;
    const STATE: usize = 17;
    const USER: usize = 80;
    const INODE: usize = 84;

    pub(super) fn open() -> io::Result<OwnedFd> {
        let (flags, protocol) = (SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag);
        Ok(socket(
            AddressFamily::Netlink,
            SockType::Datagram,
            flags,
            protocol,
        )?)
    }

    /// Returns the user who owns the socket that is connected `from` one address `to` the other.
    pub(super) fn owner(kernel: &OwnedFd, from: SocketAddr, to: SocketAddr) -> io::Result<u32> {
        let padded = |address: SocketAddr| match address.ip().to_canonical() {
            IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let family = if to.ip().to_canonical().is_ipv4() {
            libc::AF_INET
        } else {
            libc::AF_INET6
        };
        let (any_state, any_interface, any_cookie) = ([0xff; 4], [0; 4], [0xff; 8]);
        let request = [
            &REQUEST_BYTES.to_ne_bytes()[..],
            &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
            &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
            &[0; 8],
            &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
            &any_state,
            &from.port().to_be_bytes(),
            &to.port().to_be_bytes(),
            &padded(from),
            &padded(to),
            &any_interface,
            &any_cookie,
        ];
        send(kernel.as_raw_fd(), &request.concat(), MsgFlags::empty())?;
        // The kernel has responded when `send` returns.
        let mut response = [0; 512];
        recv(kernel.as_raw_fd(), &mut response, MsgFlags::MSG_DONTWAIT)?;
        let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|n| response[at + n]));
        if !response[TYPE..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes()) {
            return Err(io::Error::from_raw_os_error(
                word(ERROR).wrapping_neg() as i32
            ));
        }
        // A closed socket has no inode, and seems to be root's. Without a match, the kernel returns a listener on that port.
        if word(INODE) == 0 || response[STATE] == TCP_LISTEN {
            return Err(io::ErrorKind::NotConnected.into());
        }
        Ok(word(USER))
    }

    #[cfg(test)]
    mod tests {
        use std::net::{TcpListener, TcpStream};

        use super::*;

        #[test]
        fn socket_has_an_owner_only_while_it_is_open() {
            let (kernel, listener) = (open().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (from, to) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
            assert_eq!(
                owner(&kernel, from, to).unwrap(),
                nix::unistd::geteuid().as_raw()
            );
            drop(client);
            // A process that another test is starting may still have a copy.
            dq_blackbox::testutil::wait_for(
                dq_blackbox::testutil::TIMEOUT,
                "it has no owner",
                || owner(&kernel, from, to).is_err(),
            );
            assert!(
                owner(&kernel, to, SocketAddr::new(from.ip(), 1)).is_err(),
                "a listener is no client"
            );
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod diag {
    use super::{OwnedFd, SocketAddr, io};

    pub(super) fn open() -> io::Result<OwnedFd> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "only Linux does",
        ))
    }

    pub(super) fn owner(_: &OwnedFd, _: SocketAddr, _: SocketAddr) -> io::Result<u32> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
