//! Keeps the address of a stopped node open for go-dqlite.
//!
//! With connections of its own (`app.WithExternalConn`, as in microcluster), go-dqlite's `app` passes each one that
//! arrives on to the node's address, also after the node has stopped, and ends the program with a panic if nothing
//! listens there. The other members continue to dial, so such a connection is only a matter of time. Here it is
//! accepted and closed, which these members take for a node that is down.
//!
//! go-dqlite binds to a name that the kernel has chosen for an earlier socket, and always sets a connect function.
//! A program may choose the same form of a name for a node of its own, `@19001`: the next node gets it.

use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixListener;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dq_server::BindAddr;
use dq_server::internals::threads::named_thread;
use socket2::SockRef;

/// Most stopped nodes of a process whose addresses stay open. Each takes a thread that waits.
const ADDRESSES_MAX: usize = 64;

/// Pause after a failed accept, which is most likely due to a lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// The addresses that are open, by name.
static OPEN: Mutex<BTreeMap<Vec<u8>, Open>> = Mutex::new(BTreeMap::new());

/// An address of a stopped node.
struct Open {
    listener: UnixListener,
    thread: JoinHandle<()>,
}

/// Returns whether the address is an abstract name as the kernel chooses them: five hexadecimal digits.
pub(crate) fn is_like_the_kernels(address: &BindAddr) -> bool {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    matches!(address, BindAddr::Abstract(name) if name.len() == 5 && name.iter().all(is_digit))
}

/// Accepts and closes connections to this address until another node binds it, or the process ends.
pub(crate) fn turn_away(address: &BindAddr, listener: UnixListener) {
    let BindAddr::Abstract(name) = address else {
        return;
    };
    let mut open = open();
    if open.len() >= ADDRESSES_MAX {
        log::warn!(
            "{ADDRESSES_MAX} nodes of this process have stopped: the last one's address is closed"
        );
        return;
    }
    match start(listener) {
        Ok(started) => {
            open.insert(name.clone(), started);
        }
        Err(error) => log::warn!("the address of a stopped node is closed: {error}"),
    }
}

fn start(listener: UnixListener) -> io::Result<Open> {
    listener.set_nonblocking(false)?;
    let accepting = listener.try_clone()?;
    let thread = named_thread("dq-stopped").spawn(move || {
        for stream in accepting.incoming() {
            match stream {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                Err(_) => thread::sleep(PAUSE),
                Ok(_) => {}
            }
        }
    })?;
    Ok(Open { listener, thread })
}

/// Closes an address that is open for a stopped node, so that another one can have it.
pub(crate) fn release(address: &BindAddr) {
    let BindAddr::Abstract(name) = address else {
        return;
    };
    let found = open().remove(name);
    // Accepting fails with EINVAL from then on.
    if let Some(Open { listener, thread }) = found
        && SockRef::from(&listener).shutdown(Shutdown::Both).is_ok()
    {
        let _ = thread.join();
    }
}

fn open() -> MutexGuard<'static, BTreeMap<Vec<u8>, Open>> {
    // Each change is one call.
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_as_the_kernel_chooses_them_stay_open() {
        let is_kept =
            |name: &str| is_like_the_kernels(&BindAddr::Abstract(name.as_bytes().to_vec()));
        assert!(is_kept("8b140") && is_kept("00001"));
        assert!(!is_kept("") && !is_kept("dqlite-1") && !is_kept("node1") && !is_kept("8B140"));
        assert!(!is_like_the_kernels(&BindAddr::Tcp(
            "127.0.0.1:9001".parse().unwrap()
        )));
    }
}
