//! The readiness probe: a LEADER request.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::testutil::{TIMEOUT, name_timeout};

/// Asks the node at `address` for the leader's address, which is empty if it knows of no leader.
///
/// The request is encoded by hand so that readiness does not depend on the client under test.
///
/// # Errors
/// The node is unreachable or does not respond with SERVER.
pub fn probe_leader(address: &str) -> io::Result<String> {
    probe(address, TIMEOUT)
}

/// As [`probe_leader`], for a node that may be paused or cut off.
///
/// # Errors
/// Also if it does not respond within two seconds.
pub fn probe_leader_briefly(address: &str) -> io::Result<String> {
    probe(address, Duration::from_secs(2))
}

fn probe(address: &str, timeout: Duration) -> io::Result<String> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(timeout))?;
    ask_leader(stream)
}

pub(super) fn ask_leader(mut stream: impl Read + Write) -> io::Result<String> {
    const VERSION_AND_LEADER: [u8; 24] = [
        1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
    ];
    const SERVER: u8 = 1;
    stream.write_all(&VERSION_AND_LEADER)?;
    let mut header = [0; 8];
    stream.read_exact(&mut header).map_err(name_timeout)?;
    let [w0, w1, w2, w3, kind, ..] = header;
    let words = u32::from_le_bytes([w0, w1, w2, w3]);
    if kind != SERVER || !(2..=256).contains(&words) {
        return Err(io::Error::other(format!(
            "not a SERVER response: {header:?}"
        )));
    }
    let mut body = vec![0; words as usize * 8];
    stream.read_exact(&mut body)?;
    let address = body[8..].split(|&byte| byte == 0).next();
    Ok(String::from_utf8_lossy(address.unwrap_or_default()).into_owned())
}
