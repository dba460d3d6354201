//! Living with the host program's signals: threads that accept none, and retrying blocking calls after `EINTR`.
//!
//! A signal makes a call on a socket with a timeout fail even if its handler was installed with `SA_RESTART`; see
//! signal(7).

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

// nix's own `MsgFlags` lacks this flag on macOS.
use nix::libc::MSG_NOSIGNAL;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use socket2::SockRef;

/// Starts a thread that blocks signals. Otherwise it would receive those that the program's own threads block, and
/// their default action would end the process.
pub fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let mut blocked = SigSet::all();
    // Faults go to the thread that caused them, and must reach the program's handlers.
    for fault in [
        Signal::SIGSEGV,
        Signal::SIGBUS,
        Signal::SIGFPE,
        Signal::SIGILL,
        Signal::SIGSYS,
    ] {
        blocked.remove(fault);
    }
    // The thread inherits the mask, so it never runs without it.
    let before = blocked.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(run);
    before.thread_set_mask()?;
    spawned.map(drop)
}

/// A blocking socket whose reads and writes resume after a signal, until the socket's timeout expires.
#[derive(Debug)]
pub struct Uninterrupted<'a, S>(pub &'a S);

impl<'a, S: AsFd> Read for Uninterrupted<'a, S>
where
    &'a S: Read,
{
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let mut socket = self.0;
        repeat_interrupted(|| SockRef::from(self.0).read_timeout(), || socket.read(buf))
    }
}

impl<'a, S: AsFd> Write for Uninterrupted<'a, S>
where
    &'a S: Write,
{
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        send(self.0, buf, 0)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes to a socket, with further flags of `send`.
pub fn send(socket: &impl AsFd, buf: &[u8], flags: i32) -> io::Result<usize> {
    // The host program may not ignore SIGPIPE, as Rust programs do.
    let socket = SockRef::from(socket);
    repeat_interrupted(
        || socket.write_timeout(),
        || socket.send_with_flags(buf, flags | MSG_NOSIGNAL),
    )
}

/// Retries a call after `EINTR`, with a deadline so that frequent signals cannot prolong it forever. `limit` returns
/// the call's timeout, and is only consulted after an interruption.
///
/// # Errors
/// Returns the call's error, or [`io::ErrorKind::TimedOut`].
pub fn repeat_interrupted<T>(
    limit: impl Fn() -> io::Result<Option<Duration>>,
    mut call: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut deadline = None;
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            done => return done,
        }
        let now = Instant::now();
        let end = match deadline {
            Some(end) => end,
            None => *deadline.insert(limit()?.and_then(|limit| now.checked_add(limit))),
        };
        if end.is_some_and(|end| now >= end) {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interrupted<T>() -> io::Result<T> {
        Err(io::ErrorKind::Interrupted.into())
    }

    #[test]
    fn interrupted_call_is_retried() {
        let mut results = vec![Ok(7), interrupted(), interrupted()];
        let got = repeat_interrupted(|| Ok(None), || results.pop().expect("one is left"));
        assert_eq!(got.expect("the third succeeds"), 7);
    }

    #[test]
    fn repeated_signals_still_time_out() {
        let limit = Duration::from_millis(5);
        let error = repeat_interrupted::<()>(|| Ok(Some(limit)), interrupted);
        assert_eq!(error.expect_err("it ends").kind(), io::ErrorKind::TimedOut);
    }
}
