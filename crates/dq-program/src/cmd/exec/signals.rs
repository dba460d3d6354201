//! The signals that `exec` passes on to the program, and what they do before it has started.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{process, thread};

use crossbeam_channel::Receiver;
use nix::errno::Errno;
use nix::libc::SI_KERNEL;
use nix::sys::signal::Signal::{
    self, SIGALRM, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH,
};
use nix::sys::signal::{SigHandler, SigSet, signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::descendants::reap;
use crate::{Result, temporary};

static IS_DEFERRED: AtomicBool = AtomicBool::new(false);
static CLEAN_UP: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

pub(super) struct Signals {
    /// Each signal, and whether the terminal has sent it to the program too.
    received: Receiver<(Signal, bool)>,
}

impl Signals {
    /// Starts the thread that receives signals. Call it before any other starts, so that all inherit the signal mask.
    pub(super) fn handle() -> Result<Signals> {
        // If it stayed ignored, exit statuses would be discarded.
        // SAFETY: no handler function is installed.
        unsafe { signal(SIGCHLD, SigHandler::SigDfl) }?;
        let set = SigSet::from_iter([
            SIGTERM, SIGINT, SIGQUIT, SIGHUP, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH, SIGCHLD,
        ]);
        set.thread_block()?;
        let source = SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC)?;
        let (sender, received) = crossbeam_channel::unbounded();
        thread::Builder::new()
            .name("dq-signals".to_owned())
            .spawn(move || {
                loop {
                    let info = match source.read_signal() {
                        Ok(Some(info)) => info,
                        Ok(None) | Err(Errno::EINTR) => continue,
                        Err(_) => return,
                    };
                    let signal = Signal::try_from(info.ssi_signo as i32).expect("it is in the set");
                    if IS_DEFERRED.load(Ordering::SeqCst) {
                        let is_shared = info.ssi_code == SI_KERNEL
                            && matches!(signal, SIGINT | SIGQUIT | SIGWINCH);
                        let _ = sender.send((signal, is_shared));
                    } else if let Some(status) = stop_status(signal) {
                        let _no_more = temporary::delete_all();
                        if let Some(clean_up) = CLEAN_UP.get() {
                            clean_up();
                        }
                        process::exit(status.into());
                    }
                }
            })?;
        Ok(Signals { received })
    }

    /// Sets what to do before a stop ends the process at once.
    pub(super) fn before_exit(&self, clean_up: impl Fn() + Send + Sync + 'static) {
        CLEAN_UP.get_or_init(|| Box::new(clean_up));
    }

    /// Queues signals from now on, because there is something to clean up. Until then, a stop ends the process at once.
    pub(super) fn defer(&self) {
        IS_DEFERRED.store(true, Ordering::SeqCst);
    }

    /// Returns the exit status if a stop is requested in time. Other signals are for a program, and there is none yet.
    pub(super) fn wait_for_stop(&self, timeout: Duration) -> Option<u8> {
        // A standby that is process 1 inherits orphans too.
        reap(|_, _| {});
        let first = self.received.recv_timeout(timeout).into_iter();
        first
            .chain(self.received.try_iter())
            .find_map(|(signal, _)| stop_status(signal))
    }

    /// Waits for a signal, and returns it with whether the program still has to get it.
    pub(super) fn next(&self, timeout: Duration) -> Option<(Signal, bool)> {
        let (signal, is_shared) = self.received.recv_timeout(timeout).ok()?;
        Some((signal, signal != SIGCHLD && !is_shared))
    }
}

/// SIGHUP is no stop: reloading a service on every machine must not end its standbys.
fn stop_status(signal: Signal) -> Option<u8> {
    matches!(signal, SIGTERM | SIGINT | SIGQUIT).then_some(128 + signal as u8)
}
