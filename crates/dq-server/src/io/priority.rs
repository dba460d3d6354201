//! The processor's priority of threads that run long statements. The event loop and short statements are served before
//! them.
//!
//! Raising a priority takes a privilege, and a new thread has that of the thread that starts it. So a lowered thread ends with
//! its statement, and starts no other one.

use std::cell::OnceCell;
use std::sync::{Arc, Mutex};

use rustix::process::{Pid, getpriority_process, setpriority_process};
use rustix::thread::gettid;

use super::threads::lock;

/// A priority, in steps below that of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// That of the event loop.
    #[default]
    Usual = 0,
    /// A tenth of the usual share of a busy processor.
    Low = 10,
    /// A thirtieth of it.
    Lowest = 15,
}

/// A running thread. It may have ended when this is used: then nothing happens.
#[derive(Clone, Debug)]
pub(crate) struct Thread {
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Running(Pid, Priority),
    Ended,
}

thread_local! {
    static HERE: OnceCell<Ending> = const { OnceCell::new() };
}

/// Notes the end of its thread, whose number another one may get.
struct Ending(Thread);

impl Drop for Ending {
    fn drop(&mut self) {
        *lock(&self.0.state) = State::Ended;
    }
}

impl Thread {
    /// Returns the calling thread.
    pub(crate) fn current() -> Thread {
        HERE.with(|here| {
            let new = || {
                let state = Arc::new(Mutex::new(State::Running(gettid(), Priority::Usual)));
                Ending(Thread { state })
            };
            here.get_or_init(new).0.clone()
        })
    }

    /// Gives the thread this priority, unless it has a lower one.
    pub(crate) fn lower(&self, priority: Priority) {
        let mut state = lock(&self.state);
        if let State::Running(thread, before) = *state
            && priority > before
        {
            *state = State::Running(thread, priority);
            let steps = priority as i32 - before as i32;
            let lower = |now| setpriority_process(Some(thread), now + steps);
            if let Err(error) = getpriority_process(Some(thread)).and_then(lower) {
                log::debug!("a long statement keeps its priority: {error}");
            }
        }
    }

    /// Returns whether the thread runs after others.
    pub(crate) fn is_lowered(&self) -> bool {
        matches!(*lock(&self.state), State::Running(_, priority) if priority > Priority::Usual)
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
        let own_priority = || getpriority_process(Some(gettid())).expect("a priority");
        let (sender, threads) = mpsc::channel();
        let (lowered, wait) = mpsc::channel();
        let running = thread::spawn(move || {
            sender.send(Thread::current()).expect("a receiver");
            wait.recv().expect("a sender");
            assert!(Thread::current().is_lowered());
            own_priority()
        });
        let thread = threads.recv().expect("a thread");
        for priority in [Priority::Low, Priority::Low, Priority::Usual] {
            thread.lower(priority);
        }
        lowered.send(()).expect("a receiver");
        assert_eq!(running.join().expect("no panic"), (before + 10).min(19));
        thread.lower(Priority::Lowest);
        assert!(!thread.is_lowered(), "it has ended");
        assert_eq!(own_priority(), before);
    }
}
