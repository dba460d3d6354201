//! The *neighbour* is the node on the client's own machine. Linearizable reads ask it, so that all machines can share one list of nodes.
//!
//! Any node gives the same result, so this is only a preference: after any trouble, reads go on in the order of the list.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

/// How long the neighbour is remembered, and how long it is avoided after a failure.
const INTERVAL: Duration = Duration::from_secs(10);

/// A node that has caught up starts a transaction after one round trip to the leader. One that takes this long is lagging.
pub(super) const LAGGING: Duration = Duration::from_millis(100);

/// The neighbour's address, if it can be used, and until when that holds.
#[derive(Default)]
pub(super) struct Neighbour(Option<(Option<String>, Instant)>);

impl Neighbour {
    /// Returns its address. `find` is called from time to time, since names can move.
    pub(super) fn address(&mut self, find: impl FnOnce() -> Option<String>) -> Option<String> {
        self.0.take_if(|(_, until)| Instant::now() >= *until);
        let (address, _) = (self.0).get_or_insert_with(|| (find(), Instant::now() + INTERVAL));
        address.clone()
    }

    pub(super) fn avoid(&mut self) {
        self.0 = Some((None, Instant::now() + INTERVAL));
    }
}

/// Asks the routing table, without sending anything. A mere `bind` would succeed for any address where `ip_nonlocal_bind` is set.
pub(super) fn is_on_this_machine(address: &SocketAddr) -> bool {
    let source = || {
        let socket = UdpSocket::bind(if address.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })?;
        socket.connect(address)?;
        socket.local_addr()
    };
    address.ip().is_loopback() || source().is_ok_and(|it| it.ip() == address.ip())
}
