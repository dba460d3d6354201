//! How the extension tells `dq-server exec --preload` that the program has opened a database.
//!
//! It sends a datagram to an abstract socket, which needs no file, no permission and no inherited descriptor.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{self, Command};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::UNIX_EPOCH;
use std::{env, io};

/// The environment variable with the socket's name.
const VARIABLE: &str = "DQ_EXEC_USAGE";

/// The receiving side.
pub struct Listener(UnixDatagram);

impl Listener {
    /// Listens to the program that `command` starts, and to its descendants.
    pub fn new(command: &mut Command) -> io::Result<Listener> {
        // The containers of a pod share these names, and can have equal process ids.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let name = format!("dq-exec-{}-{now}", process::id());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        socket.set_nonblocking(true)?;
        command.env(VARIABLE, name);
        Ok(Listener(socket))
    }

    /// Stops listening, and returns whether any process has called [`report`].
    pub fn finish(self) -> bool {
        self.0.recv(&mut [0]).is_ok()
    }
}

/// Tells the listener, if there is one, that this process has opened a database.
pub fn report() {
    static IS_REPORTED: AtomicBool = AtomicBool::new(false);
    if !IS_REPORTED.swap(true, Relaxed)
        && let Ok(name) = env::var(VARIABLE)
    {
        // The listener may have finished, or have a full queue of reports.
        let _ = UnixDatagram::unbound().and_then(|socket| {
            socket.set_nonblocking(true)?;
            socket.send_to_addr(&[0], &SocketAddr::from_abstract_name(name)?)
        });
    }
}
