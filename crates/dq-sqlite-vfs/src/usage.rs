//! How the extension tells `dq-server exec` that the program has opened a database.
//!
//! It sends a datagram to an abstract socket, which needs no file, no permission and no inherited descriptor.

use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{env, io};

use nix::sys::socket::{MsgFlags, recv};

/// The environment variable with the socket's name.
const VARIABLE: &str = "DQ_EXEC_USAGE";

/// The receiving side.
pub struct Listener(UnixDatagram);

impl Listener {
    /// Listens to the program that `command` starts, and to its descendants.
    pub fn new(command: &mut Command) -> io::Result<Listener> {
        // The containers of a pod share these names, and can have equal process ids.
        let name = format!("dq-exec-{:016x}", dq_os::random());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        socket.set_nonblocking(true)?;
        command.env(VARIABLE, name);
        Ok(Listener(socket))
    }

    /// Returns whether any process has called [`report`].
    pub fn has_report(&self) -> bool {
        recv(self.0.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK).is_ok()
    }
}

/// Tells the listener, if there is one, that this process has opened a database.
pub fn report() {
    static IS_REPORTED: AtomicBool = AtomicBool::new(false);
    if !IS_REPORTED.swap(true, Relaxed)
        && let Ok(name) = env::var(VARIABLE)
    {
        // The listener only needs the first report, so its queue may be full.
        let _ = UnixDatagram::unbound().and_then(|socket| {
            socket.set_nonblocking(true)?;
            socket.send_to_addr(&[0], &SocketAddr::from_abstract_name(name)?)
        });
    }
}
