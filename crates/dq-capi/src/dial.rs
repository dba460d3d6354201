//! Connecting to other nodes through the application's connect function.
//!
//! The function is called on dedicated threads, possibly several at once, and may block indefinitely. Stopping a node
//! does not wait for it, but destroying one does, because the application may then free the function's argument. No new
//! call starts once the node is stopped.

use std::ffi::{CString, c_char, c_int, c_void};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use dq_server::internals::Dial;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use socket2::{Domain, SockRef, Type};

/// The type of a connect function.
pub(crate) type ConnectFn =
    unsafe extern "C" fn(arg: *mut c_void, address: *const c_char, fd: *mut c_int) -> c_int;

/// A connect function and its argument.
#[derive(Debug)]
pub(crate) struct Dialer {
    function: ConnectFn,
    arg: *mut c_void,
    state: Mutex<Calls>,
    call_returned: Condvar,
}

#[derive(Debug, Default)]
struct Calls {
    closed: bool,
    /// The threads that are inside the function.
    threads: Vec<ThreadId>,
}

// SAFETY: the header says that the function is called with this argument from any thread, so the application is
// responsible for the thread safety of both.
unsafe impl Send for Dialer {}
// SAFETY: as above; everything else in it is synchronised.
unsafe impl Sync for Dialer {}

impl Dialer {
    pub(crate) fn new(function: ConnectFn, arg: *mut c_void) -> Dialer {
        Dialer {
            function,
            arg,
            state: Mutex::default(),
            call_returned: Condvar::new(),
        }
    }

    /// Allows no further calls.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
    }

    /// Waits for all calls in flight to return, except one on this thread: the connect function itself may be
    /// destroying the node.
    pub(crate) fn wait(&self) {
        let me = thread::current().id();
        let mut state = self.lock();
        while state.threads.iter().any(|caller| *caller != me) {
            state = self
                .call_returned
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn leave(&self) {
        let me = thread::current().id();
        let mut state = self.lock();
        if let Some(at) = state.threads.iter().position(|caller| *caller == me) {
            state.threads.swap_remove(at);
        }
        drop(state);
        self.call_returned.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, Calls> {
        // Both fields are valid at every step, so a poisoned lock is harmless.
        dq_os::lock(&self.state)
    }
}

impl Dial for Dialer {
    fn dial(&self, address: &str, _timeout: Duration) -> io::Result<OwnedFd> {
        let address = CString::new(address)?;
        {
            let mut state = self.lock();
            if state.closed {
                return Err(io::Error::other("the node is stopped"));
            }
            state.threads.push(thread::current().id());
        }
        let mut fd: c_int = -1;
        // SAFETY: the application allows this function to be called with this argument until the node is destroyed,
        // which waits for the call. Both pointers are valid during it.
        let code = unsafe { (self.function)(self.arg, address.as_ptr(), &raw mut fd) };
        self.leave();
        if code != 0 {
            return Err(io::Error::other(format!(
                "connect function returned {code}"
            )));
        }
        // SAFETY: `fcntl` just fails if the number is not an open descriptor.
        if fd < 0 || fcntl(unsafe { BorrowedFd::borrow_raw(fd) }, FcntlArg::F_GETFD).is_err() {
            return Err(io::Error::other("connect function did not return a socket"));
        }
        // SAFETY: on success the function passes the ownership of the descriptor to the library.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        check(fd.as_fd())?;
        fcntl(&fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        Ok(fd)
    }
}

/// Checks that this is a stream socket, the only kind that can carry the protocol.
fn check(fd: BorrowedFd<'_>) -> io::Result<()> {
    let socket = SockRef::from(&fd);
    let domains = [Domain::IPV4, Domain::IPV6, Domain::UNIX];
    // `SO_TYPE` fails if the descriptor is not a socket.
    let is_stream = socket.r#type().is_ok_and(|kind| kind == Type::STREAM);
    if is_stream && socket.domain().is_ok_and(|d| domains.contains(&d)) {
        return Ok(());
    }
    Err(io::Error::other(
        "connect function returned something other than a stream socket",
    ))
}

/// A reference-counted [`Dialer`].
#[derive(Debug, Clone)]
pub(crate) struct SharedDialer(pub(crate) std::sync::Arc<Dialer>);

impl Dial for SharedDialer {
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        self.0.dial(address, timeout)
    }
}
