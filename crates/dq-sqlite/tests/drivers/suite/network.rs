//! A network between embedded nodes, which can cut one of them off. As with TCP in a real partition, connections stay
//! open, and what was sent meanwhile arrives when it ends.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use dq_server::internals::Dial;

#[derive(Debug, Default)]
pub(super) struct Network {
    /// The address of the node that is cut off.
    isolated: Mutex<Option<String>>,
    changed: Condvar,
}

impl Network {
    pub(super) fn isolate(&self, address: Option<&str>) {
        *self.isolated.lock().unwrap() = address.map(str::to_owned);
        self.changed.notify_all();
    }

    fn await_route(&self, [from, to]: &[String; 2], timeout: Duration) -> io::Result<()> {
        let is_cut = |isolated: &mut Option<String>| {
            (isolated.as_ref()).is_some_and(|it| (it == from) != (it == to))
        };
        let isolated = self.isolated.lock().unwrap();
        let waited = self.changed.wait_timeout_while(isolated, timeout, is_cut);
        if waited.unwrap().1.timed_out() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// Forwards one direction of a connection until either side closes it.
    fn relay(&self, ends: &[String; 2], mut from: impl Read, mut to: impl Write) {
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

/// Opens the connections of the node at `address`.
#[derive(Debug)]
pub(super) struct Dialer {
    pub(super) network: Arc<Network>,
    pub(super) address: String,
}

impl Dial for Dialer {
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        let (network, ends) = (
            self.network.clone(),
            [self.address.clone(), address.to_owned()],
        );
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
