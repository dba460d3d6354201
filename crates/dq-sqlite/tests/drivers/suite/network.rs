//! A network between embedded nodes, which can cut one of them off. As with TCP in a real partition, connections stay
//! open, and what was sent meanwhile arrives when it ends.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use dq_server::Node;
use dq_server::internals::Dial;

use super::cluster::Cluster;

/// Three nodes on such a network.
pub(super) struct Networked {
    pub(super) cluster: Cluster,
    network: Arc<Network>,
}

impl Networked {
    pub(super) fn start() -> Networked {
        let network = Arc::<Network>::default();
        let cluster = Cluster::start_each(3, |id, node| {
            let network = network.clone();
            node.roles(None).dialer(Dialer { network, id })
        });
        Networked { cluster, network }
    }

    pub(super) fn cut_off(&self, node: &Node) {
        (self.network).isolate(Some((node.id(), node.address().to_owned())));
    }

    pub(super) fn heal(&self) {
        self.network.isolate(None);
    }
}

impl Drop for Networked {
    fn drop(&mut self) {
        self.heal();
    }
}

/// The id of the node that has opened a connection, and the address that it has dialed.
type Route = (u64, String);

#[derive(Debug, Default)]
struct Network {
    /// The id and the address of the node that is cut off.
    isolated: Mutex<Option<(u64, String)>>,
    changed: Condvar,
}

impl Network {
    fn isolate(&self, node: Option<(u64, String)>) {
        *self.isolated.lock().unwrap() = node;
        self.changed.notify_all();
    }

    fn await_route(&self, (from, to): &Route, timeout: Duration) -> io::Result<()> {
        let is_cut = |isolated: &mut Option<(u64, String)>| {
            (isolated.as_ref()).is_some_and(|(id, address)| (id == from) != (address == to))
        };
        let isolated = self.isolated.lock().unwrap();
        let waited = self.changed.wait_timeout_while(isolated, timeout, is_cut);
        if waited.unwrap().1.timed_out() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// Forwards one direction of a connection until either side closes it.
    fn relay(&self, ends: &Route, mut from: impl Read, mut to: impl Write) {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let count = from.read(&mut buffer).unwrap_or(0);
            let route = self.await_route(ends, super::TIMEOUT);
            if route.and_then(|()| to.write_all(&buffer[..count])).is_err() || count == 0 {
                return;
            }
        }
    }
}

/// Opens the connections of the node with this id.
#[derive(Debug)]
struct Dialer {
    network: Arc<Network>,
    id: u64,
}

impl Dial for Dialer {
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        let (network, ends) = (self.network.clone(), (self.id, address.to_owned()));
        network.await_route(&ends, timeout)?;
        let far = TcpStream::connect(address)?;
        far.set_nodelay(true)?;
        let (near, dialed) = UnixStream::pair()?;
        thread::spawn(move || {
            thread::scope(|scope| {
                scope.spawn(|| {
                    network.relay(&ends, &far, &near);
                    near.shutdown(Shutdown::Both)
                });
                network.relay(&ends, &near, &far);
                far.shutdown(Shutdown::Both)
            })
        });
        Ok(dialed.into())
    }
}
