//! Lowers the CPU priority of threads that run long statements, so that the event loop and short statements run first.
//!
//! Raising a priority again requires privileges, and new threads inherit their parent's priority. So a lowered thread
//! exits after its statement and never spawns another thread.

use std::cell::OnceCell;
use std::sync::{Arc, Mutex};

use dq_os::lock;
use rustix::process::{Pid, getpriority_process, setpriority_process};

/// A nice value, relative to that of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// The event loop's priority.
    #[default]
    Usual = 0,
    /// A tenth of the usual share of a busy CPU.
    Low = 10,
    /// A thirtieth of it.
    Lowest = 15,
}

/// A handle to a thread. Using it after the thread has exited does nothing.
#[derive(Clone, Debug)]
pub(crate) struct Thread {
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Running(Option<Pid>, Priority),
    Ended,
}

#[cfg(target_os = "linux")]
fn thread_id() -> Option<Pid> {
    Some(rustix::thread::gettid())
}

/// Elsewhere, a nice value applies to the whole process, so no thread is lowered.
#[cfg(not(target_os = "linux"))]
fn thread_id() -> Option<Pid> {
    None
}

thread_local! {
    static HERE: OnceCell<Ending> = const { OnceCell::new() };
}

/// Marks its thread as exited, since the thread id may then be reused.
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
                let state = Arc::new(Mutex::new(State::Running(thread_id(), Priority::Usual)));
                Ending(Thread { state })
            };
            here.get_or_init(new).0.clone()
        })
    }

    /// Gives the thread this priority, unless it has a lower one.
    pub(crate) fn lower(&self, priority: Priority) {
        let mut state = lock(&self.state);
        if let State::Running(Some(thread), before) = *state
            && priority > before
        {
            *state = State::Running(Some(thread), priority);
            let steps = priority as i32 - before as i32;
            let lower = |now| setpriority_process(Some(thread), now + steps);
            if let Err(error) = getpriority_process(Some(thread)).and_then(lower) {
                log::debug!("cannot lower the priority of a long statement: {error}");
            }
        }
    }

    /// Returns whether the thread's priority has been lowered.
    pub(crate) fn is_lowered(&self) -> bool {
        matches!(*lock(&self.state), State::Running(_, priority) if priority > Priority::Usual)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn lowering_affects_one_thread_until_it_exits() {
        let before = getpriority_process(None).expect("a priority");
        let own_priority = || getpriority_process(thread_id()).expect("a priority");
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
        assert!(!thread.is_lowered(), "it has exited");
        assert_eq!(own_priority(), before);
    }
}
