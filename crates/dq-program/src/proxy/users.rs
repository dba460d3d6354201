//! Which users of this machine may use a proxy on a loopback address, and so get the rights of its credentials.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use dq_server::internals::LocalUsers;

use crate::Result;
use crate::connect::Unprotected;

const REFUSAL: &str = "this proxy admits only its own user and root, on direct connections: name further users with its option \
    --allow-users, or in DQ_ALLOW_USERS";

/// A refused client gets this long to read the reason, and may send this many bytes meanwhile.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(2);
const SKIPPED_MAX: u64 = 1024;

/// An item of `--allow-users`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Allowed {
    All,
    User(u32),
}

pub(super) fn parse(item: &str) -> Result<Allowed, String> {
    let item = item.trim();
    if item == "*" {
        return Ok(Allowed::All);
    }
    let user = nix::unistd::User::from_name(item).ok().flatten();
    let id = user.map(|it| it.uid.as_raw()).or_else(|| item.parse().ok());
    id.map(Allowed::User)
        .ok_or_else(|| "there is no such user: give a name, a number, or * for all".to_owned())
}

/// Returns the check for a proxy at this address, if it needs one.
pub(super) fn protect(
    address: SocketAddr,
    has_credentials: bool,
    allowed: &[Allowed],
) -> Result<Option<LocalUsers>> {
    let mut further = Vec::new();
    for item in allowed {
        match item {
            Allowed::All => return Ok(None),
            Allowed::User(id) => further.push(*id),
        }
    }
    let ip = address.ip().to_canonical();
    // Without credentials, it reaches only nodes that every user can reach too.
    if further.is_empty() && !(has_credentials && ip.is_loopback()) {
        return Ok(None);
    }
    if !ip.is_loopback() {
        let why = format!(
            "users cannot be told apart on {address}: give --listen a loopback address, or leave out --allow-users"
        );
        return Err(Unprotected(why).into());
    }
    let users = LocalUsers::on(ip, further, REFUSAL).map_err(|error| {
        Unprotected(format!(
            "any user of this machine would get the proxy's rights, because the kernel does not say who connects to {address} \
             ({error}), which needs Linux and AF_NETLINK: accept that with --allow-users '*'"
        ))
    })?;
    Ok(Some(users))
}

/// Returns whether a client may stay. If not, tells it why.
pub(super) fn admits(users: &LocalUsers, mut socket: &TcpStream, origin: SocketAddr) -> bool {
    let Err(refusal) = users.check(origin, socket.local_addr()) else {
        return true;
    };
    // Closing the socket before its request has arrived would make the client's write fail, and it would never read the reason.
    let _ = (socket.write_all(&refusal))
        .and_then(|()| socket.shutdown(Shutdown::Write))
        .and_then(|()| socket.set_read_timeout(Some(FAREWELL_TIMEOUT)))
        .and_then(|()| io::copy(&mut socket.take(SKIPPED_MAX), &mut io::sink()));
    false
}
