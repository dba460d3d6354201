//! Which users of this machine may use a proxy on a loopback address, and so get the rights of its credentials.

use std::net::SocketAddr;

use dq_server::internals::LocalUsers;

use crate::Result;
use crate::connect::Unprotected;

const REFUSAL: &str = "this proxy admits only its own user and root, on direct connections: name further users with its option \
    --allow-users, or in DQ_ALLOW_USERS";

/// An item of `--allow-users`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Allowed {
    All,
    User(u32),
    /// An empty variable, or what follows a last comma.
    Nothing,
}

pub(super) fn parse(item: &str) -> Result<Allowed, String> {
    let item = item.trim();
    match item {
        "*" => return Ok(Allowed::All),
        "" => return Ok(Allowed::Nothing),
        _ => {}
    }
    let user = nix::unistd::User::from_name(item).ok().flatten();
    let id = user.map(|it| it.uid.as_raw()).or_else(|| item.parse().ok());
    id.map(Allowed::User)
        .ok_or_else(|| "there is no such user: give a name, a number, or * for all".to_owned())
}

/// Returns the check for a proxy at this address, if it needs one. It is privileged if it is known to get in where other users do not.
pub(super) fn protect(
    address: SocketAddr,
    is_privileged: bool,
    allowed: &[Allowed],
) -> Result<Option<LocalUsers>> {
    let mut further = Vec::new();
    for item in allowed {
        match item {
            Allowed::All => return Ok(None),
            Allowed::User(id) => further.push(*id),
            Allowed::Nothing => {}
        }
    }
    let ip = address.ip().to_canonical();
    if further.is_empty() && !(is_privileged && ip.is_loopback()) {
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
