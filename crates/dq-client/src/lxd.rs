//! Connects to a member of an LXD cluster, whose node is only reachable through an upgrade of an HTTPS request.

use std::io::{self, Read, Write};
use std::time::Duration;

use dq_tls::TlsConfig;

use crate::address::Network;
use crate::names::{Names, OldAddresses};
use crate::stream::Stream;

/// The name to verify. All members present the cluster's self-signed certificate, which has none of their addresses,
/// but always this one.
const SERVER_NAME: &str = "127.0.0.1";

const REQUEST: &str = "POST /internal/database HTTP/1.1\r\nHost: lxd\r\nConnection: Upgrade\r\nUpgrade: dqlite\r\n\
                       X-Dqlite-Version: 1\r\nContent-Length: 0\r\n\r\n";

/// The maximum size of the response's status line and headers.
const HEAD_BYTES_MAX: usize = 8192;

pub(crate) fn connect(
    names: &Names,
    address: &str,
    old: OldAddresses,
    timeout: Duration,
    tls: Option<&TlsConfig>,
) -> io::Result<Stream> {
    let stream = Stream::Network(Network::connect_as(
        names,
        address,
        old,
        Some(SERVER_NAME),
        timeout,
        tls,
    )?);
    upgrade(&stream, timeout).map(|()| stream)
}

/// Asks LXD to pass a new connection on to its node.
fn upgrade(mut stream: &Stream, timeout: Duration) -> io::Result<()> {
    stream.set_timeout(Some(timeout))?;
    stream.write_all(REQUEST.as_bytes())?;
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        stream.read_exact(&mut byte)?;
        head.extend(byte);
    }
    if head.starts_with(b"HTTP/1.1 101 ") {
        return Ok(());
    }
    let head = String::from_utf8_lossy(&head);
    let status = head.lines().next().unwrap_or_default();
    Err(io::Error::other(format!(
        "LXD responds {status:?}: it has to be clustered, and the certificate has to be a member's server.crt"
    )))
}
