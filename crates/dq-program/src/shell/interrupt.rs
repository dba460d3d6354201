//! Ctrl-C: cancels the running statement, even a write, and runs no further input.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use dq_client::InterruptHandle;
use dq_os::lock;
use nix::sys::signal::{SigSet, Signal};

/// How long a cancelled statement gets to end before its connection is closed, which leaves a write's outcome unknown.
pub(crate) const GRACE: Duration = Duration::from_secs(3);

/// How long a script gets to report that its connection was closed.
const REPORT: Duration = Duration::from_secs(1);

/// How long a script that is between two statements gets to say where it has stopped. It may also be waiting for input.
const BETWEEN: Duration = Duration::from_millis(200);

/// The conventional exit status after SIGINT.
const INTERRUPTED: i32 = 130;

/// State that the shell shares with the thread that handles SIGINT.
#[derive(Default)]
pub(crate) struct Interrupt {
    /// The handle of the last session.
    pub(crate) handle: Option<InterruptHandle>,
    pub(crate) state: Activity,
}

/// What the shell is doing.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// Starting, or running input.
    #[default]
    Running,
    /// The same, but the user has interrupted it.
    Interrupted,
    /// Waiting for input.
    Idle,
}

/// An [`Interrupt`] for both threads.
pub(crate) type SharedInterrupt = Arc<Mutex<Interrupt>>;

/// Handles SIGINT for a shell with a prompt. Call it before any other thread starts.
///
/// The process exits if there is no connection yet because no leader was found, or at a second signal.
pub(super) fn handle_at_prompt(interrupt: &SharedInterrupt) {
    let signals = SigSet::from(Signal::SIGINT);
    if signals.thread_block().is_err() {
        return;
    }
    let interrupt = SharedInterrupt::clone(interrupt);
    thread::spawn(move || {
        while signals.wait().is_ok() {
            match begin(&interrupt) {
                (Activity::Idle, _) => {}
                (Activity::Running, Some(running)) => {
                    running.cancel();
                    // This thread has to be ready for the next statement's signal.
                    thread::spawn(move || {
                        thread::sleep(GRACE);
                        running.give_up();
                    });
                }
                _ => std::process::exit(INTERRUPTED),
            }
        }
    });
}

/// Cancels a script's running statement, and gives the script time to report the outcome and end the process.
pub(super) fn cancel_script(interrupt: &SharedInterrupt) {
    let (_, Some(running)) = begin(interrupt) else {
        return;
    };
    let is_running = running.cancel() || {
        thread::sleep(BETWEEN);
        running.cancel()
    };
    if is_running {
        thread::sleep(GRACE);
        running.give_up();
        thread::sleep(REPORT);
    }
}

/// Marks running input as interrupted. Returns the state before that.
fn begin(interrupt: &SharedInterrupt) -> (Activity, Option<InterruptHandle>) {
    let mut shared = lock(interrupt);
    let before = shared.state;
    if before == Activity::Running {
        shared.state = Activity::Interrupted;
    }
    (before, shared.handle.clone())
}
