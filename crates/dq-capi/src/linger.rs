//! Keeps a stopped node's address open, as a workaround for go-dqlite.
//!
//! When the application supplies the connections (`app.WithExternalConn`, as microcluster does), go-dqlite's `app`
//! proxies each incoming one to the node's address even after the node has stopped, and panics if nothing listens
//! there. The other members keep dialling, so this is only a matter of time. We accept and immediately close such
//! connections, which the other members treat as a node that is down.
//!
//! go-dqlite binds to a name that the kernel autobound for an earlier socket, and always sets a connect function. An
//! application may pick a name of the same form itself, such as `@19001`, so a new node can always take over a
//! lingering address.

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

/// Maximum number of lingering addresses per process. Each needs an idle thread.
const ADDRESSES_MAX: usize = 64;

/// Delay after a failed accept, which most likely means that file descriptors have run out.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The lingering addresses, by abstract name.
static LINGERING: Mutex<BTreeMap<Vec<u8>, Lingering>> = Mutex::new(BTreeMap::new());

/// The listener of a stopped node and the thread that drains it.
struct Lingering {
    listener: UnixListener,
    thread: JoinHandle<()>,
}

/// Returns whether the address looks like an autobound abstract name: five hexadecimal digits.
pub(crate) fn looks_autobound(address: &BindAddr) -> bool {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    matches!(address, BindAddr::Abstract(name) if name.len() == 5 && name.iter().all(is_digit))
}

/// Accepts and closes connections to this address until another node binds it or the process exits.
pub(crate) fn keep_open(address: &BindAddr, listener: UnixListener) {
    let BindAddr::Abstract(name) = address else {
        return;
    };
    let mut lingering = lingering();
    if lingering.len() >= ADDRESSES_MAX {
        log::warn!(
            "closing a stopped node's address: {ADDRESSES_MAX} others are already kept open"
        );
        return;
    }
    match start(listener) {
        Ok(started) => {
            lingering.insert(name.clone(), started);
        }
        Err(error) => log::warn!("cannot keep a stopped node's address open: {error}"),
    }
}

fn start(listener: UnixListener) -> io::Result<Lingering> {
    listener.set_nonblocking(false)?;
    let accepting = listener.try_clone()?;
    let thread = named_thread("dq-stopped").spawn(move || {
        for stream in accepting.incoming() {
            match stream {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                Err(_) => thread::sleep(RETRY_DELAY),
                Ok(_) => {}
            }
        }
    })?;
    Ok(Lingering { listener, thread })
}

/// Closes a lingering address so that another node can bind it.
pub(crate) fn release(address: &BindAddr) {
    let BindAddr::Abstract(name) = address else {
        return;
    };
    let found = lingering().remove(name);
    // The shutdown makes `accept` fail with EINVAL, which stops the thread.
    if let Some(Lingering { listener, thread }) = found
        && SockRef::from(&listener).shutdown(Shutdown::Both).is_ok()
    {
        let _ = thread.join();
    }
}

fn lingering() -> MutexGuard<'static, BTreeMap<Vec<u8>, Lingering>> {
    // Each change is a single step, so a poisoned lock is harmless.
    LINGERING.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_autobound_names_linger() {
        let is_kept = |name: &str| looks_autobound(&BindAddr::Abstract(name.as_bytes().to_vec()));
        assert!(is_kept("8b140") && is_kept("00001"));
        assert!(!is_kept("") && !is_kept("dqlite-1") && !is_kept("node1") && !is_kept("8B140"));
        assert!(!looks_autobound(&BindAddr::Tcp(
            "127.0.0.1:9001".parse().unwrap()
        )));
    }
}
