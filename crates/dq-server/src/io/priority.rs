//! The processor's priority of threads that run long statements. The event loop and short statements are served before
//! them.

use std::cell::OnceCell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::process::{Pid, getpriority_process, setpriority_process};
use rustix::thread::gettid;

/// Steps by which the priority of a long statement is below that of the process.
const STEPS: i32 = 10;

/// A running thread. It may have ended when this is used: then nothing happens.
#[derive(Clone, Debug)]
pub(crate) struct Thread(Arc<Mutex<State>>);

#[derive(Clone, Copy, Debug)]
enum State {
    Running(Pid),
    /// It runs after others, for good: raising a priority takes a privilege.
    Lowered,
    Ended,
}

thread_local! {
    static HERE: OnceCell<Ending> = const { OnceCell::new() };
}

/// Notes the end of its thread, whose number another one may get.
struct Ending(Thread);

impl Drop for Ending {
    fn drop(&mut self) {
        *self.0.state() = State::Ended;
    }
}

impl Thread {
    /// Returns the calling thread.
    pub(crate) fn current() -> Thread {
        HERE.with(|here| {
            let new = || Ending(Thread(Arc::new(Mutex::new(State::Running(gettid())))));
            here.get_or_init(new).0.clone()
        })
    }

    /// Makes the thread run after others.
    pub(crate) fn lower(&self) {
        let mut state = self.state();
        if let State::Running(thread) = *state {
            *state = State::Lowered;
            let lower = |now| setpriority_process(Some(thread), now + STEPS);
            if let Err(error) = getpriority_process(Some(thread)).and_then(lower) {
                log::debug!("a long statement keeps its priority: {error}");
            }
        }
    }

    /// Returns whether the thread runs after others.
    pub(crate) fn is_lowered(&self) -> bool {
        matches!(*self.state(), State::Lowered)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use std::thread;

    #[test]
    fn a_thread_is_lowered_until_its_end_and_others_stay() {
        let before = getpriority_process(None).expect("a priority");
        let (sender, threads) = mpsc::channel();
        let (lowered, wait) = mpsc::channel();
        let running = thread::spawn(move || {
            sender.send(Thread::current()).expect("a receiver");
            wait.recv().expect("a sender");
            assert!(Thread::current().is_lowered());
            getpriority_process(Some(gettid())).expect("a priority")
        });
        let thread = threads.recv().expect("a thread");
        thread.lower();
        lowered.send(()).expect("a receiver");
        assert_eq!(running.join().expect("no panic"), (before + STEPS).min(19));
        thread.lower();
        assert!(!thread.is_lowered(), "it has ended");
        assert_eq!(
            getpriority_process(Some(gettid())).expect("a priority"),
            before
        );
    }
}
