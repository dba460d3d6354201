//! Threads for queries. They are not those of the runtime: a long query lowers the priority of its thread for good, which
//! therefore ends with it.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dq_server::internals::priority::{Priority, Thread};
use dq_server::internals::threads::named_thread;
use tokio::runtime::Handle;

use crate::lock;

/// Time after which a thread without work ends.
const IDLE: Duration = Duration::from_secs(10);

type Task = (Seat, Box<dyn FnOnce() + Send>);

/// The threads that wait for work.
#[derive(Debug)]
pub(super) struct Runners {
    tasks: Sender<Task>,
    waiting: Receiver<Task>,
}

/// The place of a piece of work on a thread.
#[derive(Debug, Clone, Default)]
pub(super) struct Seat(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    priority: Priority,
    /// The thread while it does the work, and its processor time before that.
    thread: Option<(Thread, Duration)>,
}

impl Runners {
    pub(super) fn new() -> Runners {
        let (tasks, waiting) = bounded(0);
        Runners { tasks, waiting }
    }

    /// Begins work at once, on a new thread if none waits.
    pub(super) fn begin(&self, seat: Seat, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let Err(refused) = self.tasks.try_send((seat, Box::new(work))) else {
            return Ok(());
        };
        let (waiting, runtime) = (self.waiting.clone(), Handle::current());
        let thread = named_thread("dq-http-work").spawn(move || {
            let _runtime = runtime.enter();
            let later = std::iter::from_fn(|| waiting.recv_timeout(IDLE).ok());
            for (seat, work) in std::iter::once(refused.into_inner()).chain(later) {
                seat.set_thread(Some(Thread::current()));
                work();
                seat.set_thread(None);
                if Thread::current().is_lowered() {
                    return;
                }
            }
        });
        thread.map(drop)
    }
}

impl Seat {
    /// Lowers the priority of the work, also if it has not begun.
    pub(super) fn lower(&self, priority: Priority) {
        let mut state = lock(&self.0);
        state.priority = priority;
        if let Some((thread, _)) = &state.thread {
            thread.lower(priority);
        }
    }

    /// Returns the processor time that the work has taken, while it runs.
    pub(super) fn processor_time(&self) -> Option<Duration> {
        let state = lock(&self.0);
        let (thread, before) = state.thread.as_ref()?;
        thread.processor_time()?.checked_sub(*before)
    }

    fn set_thread(&self, thread: Option<Thread>) {
        let mut state = lock(&self.0);
        state.thread = thread.map(|thread| {
            thread.lower(state.priority);
            let before = thread.processor_time().unwrap_or_default();
            (thread, before)
        });
    }
}
