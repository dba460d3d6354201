//! Allocates loopback ports that stay reserved for a server across restarts.
//!
//! The ports lie below the kernel's ephemeral range, so no outgoing connection can take one. Test binaries run
//! concurrently, so each reserves blocks of ports by holding a UDP socket on the first port of each block.

use std::collections::VecDeque;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Linux's ephemeral ports begin at 32768.
const PORTS: Range<u16> = 10_000..32_000;

const BLOCK: u16 = 100;

/// Beyond this many blocks, the oldest are released.
const BLOCKS_MAX: usize = 30;

/// Returns a loopback address whose port was free a moment ago, and that no other test is given.
///
/// # Errors
/// No port of the range can be bound.
pub fn free_address() -> io::Result<String> {
    static BLOCKS: Mutex<Blocks> = Mutex::new(Blocks::new());
    let mut blocks = BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(format!("127.0.0.1:{}", blocks.next_port()?))
}

/// Returns the first three numbers of a loopback network, such as `127.9.4`, for a test whose ports are fixed. No other test
/// gets it while this process runs.
///
/// # Errors
/// No address of any such network can be bound.
pub fn free_network() -> io::Result<String> {
    static RESERVATIONS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let reserve = |number: u32| {
        let network = format!("127.{}.{}", 1 + number / 250 % 250, number % 250);
        let reservation = UdpSocket::bind((format!("{network}.1"), PORTS.start)).ok()?;
        Some((network, reservation))
    };
    // As with blocks, this avoids the network of a process that has just exited.
    let found = (std::process::id()..).take(1000).find_map(reserve);
    let (network, reservation) = found.ok_or_else(|| io::Error::other("no free network"))?;
    (RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner)).push(reservation);
    Ok(network)
}

/// The blocks of a process.
struct Blocks {
    reservations: VecDeque<UdpSocket>,
    /// The ports of the last block that have not been given out.
    unused: Range<u16>,
}

impl Blocks {
    const fn new() -> Blocks {
        Blocks {
            reservations: VecDeque::new(),
            unused: 0..0,
        }
    }

    fn next_port(&mut self) -> io::Result<u16> {
        for _ in 0..BLOCKS_MAX {
            let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
            match self.unused.find(is_free) {
                Some(port) => return Ok(port),
                None => self.reserve()?,
            }
        }
        Err(no_port())
    }

    fn reserve(&mut self) -> io::Result<()> {
        // Start at a pseudo-random block: a test binary that has just exited may have left processes that still dial
        // its ports.
        let count = PORTS.len() / usize::from(BLOCK);
        let begin = std::process::id().wrapping_mul(2_654_435_761) as usize % count;
        let blocks = PORTS.step_by(BLOCK.into()).cycle().skip(begin);
        let bind = |first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?));
        let (first, reservation) = blocks.take(count).find_map(bind).ok_or_else(no_port)?;
        self.reservations.truncate(BLOCKS_MAX - 1);
        self.reservations.push_front(reservation);
        self.unused = first..first + BLOCK;
        Ok(())
    }
}

fn no_port() -> io::Error {
    io::Error::other("no free port on 127.0.0.1")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn network_is_given_out_once() {
        let networks = BTreeSet::from_iter((0..300).map(|_| free_network().expect("one is free")));
        assert_eq!(networks.len(), 300);
    }

    #[test]
    fn allocators_never_share_a_port() {
        let mut programs = [Blocks::new(), Blocks::new()];
        let mut ports = BTreeSet::new();
        for turn in 0..500 {
            let port = programs[turn % 2].next_port().expect("there are more");
            assert!(ports.insert(port), "{port} was given out twice");
        }
    }
}
