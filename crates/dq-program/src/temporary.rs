//! Temporary directories. Commands delete theirs even if a signal ends the process.

use std::{process, thread};

pub(crate) use dq_backup::internals::temporary::{delete_all, directory};
use nix::sys::signal::{self, SigHandler, SigSet, Signal};

use crate::Result;

/// Starts the thread that handles signals. Call it before any other thread starts, so that all inherit the signal mask.
pub(crate) fn delete_on_signal() -> Result<()> {
    delete_on_signal_after(|| {})
}

/// Like [`delete_on_signal`], but SIGINT first calls `cancel`.
pub(crate) fn delete_on_signal_after(cancel: impl FnOnce() + Send + 'static) -> Result<()> {
    let mut signals = SigSet::empty();
    for one in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
        // A blocked signal is queued even if it is ignored, as SIGHUP is under `nohup`.
        // SAFETY: no handler function is installed.
        let before = unsafe { signal::signal(one, SigHandler::SigIgn) }?;
        if !matches!(before, SigHandler::SigIgn) {
            SigSet::from(one).thread_block()?;
            // SAFETY: as above.
            unsafe { signal::signal(one, SigHandler::SigDfl) }?;
            signals.add(one);
        }
    }
    let handle = move || {
        let Ok(received) = signals.wait() else { return };
        if received == Signal::SIGINT {
            cancel();
        }
        die_of(received)
    };
    let thread = thread::Builder::new().name("dq-signals".to_owned());
    thread.spawn(handle)?;
    Ok(())
}

/// Deletes the directories, and dies of a signal, so that the parent sees the cause. Process 1 of a container cannot.
pub(crate) fn die_of(received: Signal) -> ! {
    let _no_more = delete_all();
    // If either fails, the exit status says the same.
    let _ = SigSet::from(received).thread_unblock();
    let _ = signal::raise(received);
    process::exit(128 + received as i32)
}
