//! Keeps a stopped node's address open, as a workaround for go-dqlite.
//!
//! When the application supplies the connections (`app.WithExternalConn`, as microcluster does), go-dqlite's `app`
//! proxies each incoming one to the node's address even after the node has stopped, and panics if nothing listens
//! there. The other members keep dialling, so this is only a matter of time. We accept and immediately close such
//! connections, which the other members treat as a node that is down.
//!
//! Such a node has a connect function and an abstract name, which the application may choose. A new node in the same
//! process can always take over a lingering address.

use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixListener;
use std::sync::{Mutex, MutexGuard};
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

/// Returns whether an address that the application has asked for stays open, if its node has a connect function.
///
/// Nobody depends on a name that the kernel has yet to pick. And go-dqlite's TLS mode, whose names end in `dqlite-ID`,
/// stops its proxy first, so those are left free for the application's next process. go-cowsql's end in `cowsql-ID`.
pub(crate) fn applies_to(address: &BindAddr) -> bool {
    let BindAddr::Abstract(name) = address else {
        return false;
    };
    let digits = name.iter().rev().take_while(|byte| byte.is_ascii_digit());
    let stem = &name[..name.len() - digits.count()];
    !name.is_empty() && !stem.ends_with(b"dqlite-") && !stem.ends_with(b"cowsql-")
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
    dq_os::lock(&LINGERING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_for_external_connections_linger() {
        let is_kept = |name: &str| applies_to(&BindAddr::Abstract(name.as_bytes().to_vec()));
        assert!(is_kept("8b140") && is_kept("00001") && is_kept("snap.app.dqlite"));
        assert!(!is_kept("") && !is_kept("dqlite-1") && !is_kept("snap.app.dqlite-12"));
        assert!(!is_kept("cowsql-1"));
        assert!(!applies_to(&BindAddr::Tcp(
            "127.0.0.1:9001".parse().unwrap()
        )));
    }
}
