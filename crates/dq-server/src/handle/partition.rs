//! The network of a [`TemporaryCluster`](super::TemporaryCluster), from which nodes can be cut off.
//!
//! The nodes use ordinary sockets. During a cut, both ends of each connection drop what arrives, so the kernel's retransmissions,
//! probes and timeouts work as on a real network. A relay that held the bytes back would acknowledge them, and hide all that.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dq_os::lock;
use socket2::SockRef;

use super::Node;
use crate::io::net::dial::Dial;
use crate::io::net::listener::BindAddr;

/// Nodes are known by their numbers.
#[derive(Debug, Default)]
pub(super) struct Network {
    state: Mutex<State>,
    healed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    cut_off: BTreeSet<usize>,
    by_address: BTreeMap<String, usize>,
    by_port: BTreeMap<u16, usize>,
    /// Who has last opened a connection from one port to another.
    callers: HashMap<(u16, u16), usize>,
}

impl Network {
    /// Returns a node's dialer, which opens its connections with `plain`.
    pub(super) fn dialer(self: &Arc<Self>, node: usize, plain: Arc<dyn Dial>) -> impl Dial + use<> {
        let network = self.clone();
        Dialer {
            network,
            node,
            plain,
        }
    }

    /// Adds a node that has just been started.
    pub(super) fn add(&self, index: usize, node: &Node) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.by_address.insert(node.address().to_owned(), index);
        if let BindAddr::Tcp(address) = node.local_addr() {
            state.by_port.insert(address.port(), index);
        }
        if state.cut_off.contains(&index) {
            state.apply()?;
        }
        Ok(())
    }

    pub(super) fn is_cut_off(&self, node: usize) -> bool {
        lock(&self.state).cut_off.contains(&node)
    }

    pub(super) fn set_cut_off(&self, node: usize, is_cut_off: bool) -> io::Result<()> {
        let mut state = lock(&self.state);
        if is_cut_off
            && (!cfg!(target_os = "linux") || state.by_port.len() < state.by_address.len())
        {
            let message = "this needs Linux, and nodes that listen on TCP";
            return Err(io::Error::new(io::ErrorKind::Unsupported, message));
        }
        if is_cut_off {
            state.cut_off.insert(node);
        } else if !state.cut_off.remove(&node) {
            return Ok(());
        }
        self.healed.notify_all();
        state.apply()
    }
}

impl State {
    fn separates(&self, node: usize, address: &str) -> bool {
        let mut ends = self.by_address.get(address).into_iter().chain([&node]);
        ends.any(|end| self.cut_off.contains(end))
    }

    /// Returns whether a socket is affected by a cut, or `None` if it has nothing to do with this cluster.
    fn is_deaf(&self, local: SocketAddr, peer: Option<SocketAddr>) -> Option<bool> {
        let listener = |address: SocketAddr| {
            let is_here = address.ip().is_loopback() || address.ip().is_unspecified();
            self.by_port.get(&address.port()).filter(|_| is_here)
        };
        let (callee, ports) = match (listener(local), peer) {
            (Some(callee), _) => (callee, peer.map(|peer| (peer.port(), local.port()))),
            (None, peer) => (listener(peer?)?, Some((local.port(), peer?.port()))),
        };
        let caller = ports.and_then(|ports| self.callers.get(&ports));
        Some((caller.into_iter().chain([callee])).any(|end| self.cut_off.contains(end)))
    }

    fn apply(&self) -> io::Result<()> {
        dq_os::sockets::set_deafness(|local, peer| self.is_deaf(local, peer))
    }
}

#[derive(Debug)]
struct Dialer {
    network: Arc<Network>,
    node: usize,
    plain: Arc<dyn Dial>,
}

impl Dial for Dialer {
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        let (Network { state, healed }, began) = (&*self.network, Instant::now());
        let is_cut = |state: &mut State| state.separates(self.node, address);
        let waited = healed.wait_timeout_while(lock(state), timeout, is_cut);
        if waited.unwrap_or_else(PoisonError::into_inner).1.timed_out() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let fd = (self.plain).dial(address, timeout.saturating_sub(began.elapsed()))?;
        let port = |address: io::Result<socket2::SockAddr>| Some(address.ok()?.as_socket()?.port());
        let (socket, mut state) = (SockRef::from(&fd), lock(state));
        if let Some(ports) = port(socket.local_addr()).zip(port(socket.peer_addr())) {
            state.callers.insert(ports, self.node);
        }
        // A cut has begun meanwhile, and may have missed this connection.
        if is_cut(&mut state) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(fd)
    }
}
