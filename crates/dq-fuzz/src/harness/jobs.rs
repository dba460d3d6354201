//! Runs SQL jobs with a time limit. A job that turns out to be slow is paused, at the point where the real event loop
//! would leave it running on a worker thread.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use dq_server::internals::exec::{self, Finished, Job};
use dq_vfs::InterruptHandle;

/// How long a job may run before it is interrupted.
const JOB_TIME: Duration = Duration::from_secs(2);

/// A job's interrupt handle, and whether the job is done.
type Watched = (InterruptHandle, Arc<Mutex<bool>>);

/// A job that has not finished.
#[derive(Debug)]
pub struct Deferred(State);

#[derive(Debug)]
enum State {
    New(Box<Job>),
    /// The job has its own thread and is blocked inside its statement. Dropping the sender interrupts it.
    Paused(Sender<()>, InterruptHandle, JoinHandle<Finished>),
}

impl Deferred {
    pub(super) fn new(job: Box<Job>) -> Deferred {
        Deferred(State::New(job))
    }

    /// Runs a job until it finishes or turns out to be slow.
    pub(super) fn start(job: Job) -> Result<Finished, Deferred> {
        let interrupt = job.handle.interrupt_handle();
        let ((slow, is_slow), (resume, resumed)) = (channel(), channel());
        let (pause, abandoned) = (Mutex::new(Some((slow, resumed))), interrupt.clone());
        let on_slow: dq_vfs::Notice = Arc::new(move || {
            if let Some((slow, resumed)) = pause.lock().expect("the lock is not poisoned").take()
                && (slow.send(()).is_err() || resumed.recv().is_err())
            {
                abandoned.end();
            }
        });
        let thread = std::thread::spawn(move || exec::run_with_notice(job, &on_slow));
        // The sender is dropped along with the callback when the job ends.
        match is_slow.recv() {
            Ok(()) => Err(Deferred(State::Paused(resume, interrupt, thread))),
            Err(_) => Ok(thread.join().expect("the job does not panic")),
        }
    }

    /// Runs the job to completion.
    ///
    /// # Panics
    /// If the job panics.
    pub fn run(self) -> Finished {
        match self.0 {
            State::New(job) => exec::run(*job),
            State::Paused(resume, _, thread) => {
                resume.send(()).expect("the job waits");
                thread.join().expect("the job does not panic")
            }
        }
    }

    /// Like [`Deferred::run`], but interrupts the job if it takes too long.
    pub(super) fn run_with_limit(self) -> Finished {
        let interrupt = match self.0 {
            State::New(job) => return run(*job),
            State::Paused(_, ref interrupt, _) => interrupt.clone(),
        };
        let done = Arc::new(Mutex::new(false));
        watch((interrupt, done.clone()));
        let finished = self.run();
        *done.lock().expect("the lock is not poisoned") = true;
        finished
    }
}

/// Runs a job, and interrupts it if it takes too long.
pub(super) fn run(mut job: Job) -> Finished {
    let done = Arc::new(Mutex::new(false));
    let watched = (job.handle.db().interrupt_handle(), done.clone());
    let finished = if job.rights.inline {
        // An inline job only needs a watchdog once it exceeds its budget.
        let leave: dq_vfs::Notice = Arc::new(move || watch(watched.clone()));
        exec::run_with_notice(job, &leave)
    } else {
        watch(watched);
        exec::run(job)
    };
    *done.lock().expect("the lock is not poisoned") = true;
    finished
}

/// Interrupts a job after [`JOB_TIME`], unless it is done.
fn watch(job: Watched) {
    static WATCH: OnceLock<Sender<Watched>> = OnceLock::new();
    let watch = WATCH.get_or_init(|| {
        let (sender, jobs) = channel::<Watched>();
        std::thread::spawn(move || {
            for (handle, done) in jobs {
                for _ in 0..JOB_TIME.as_millis() / 10 {
                    if *done.lock().expect("the lock is not poisoned") {
                        break;
                    }
                    std::thread::sleep(Duration::from_millis(10));
                }
                while !*done.lock().expect("the lock is not poisoned") {
                    handle.interrupt();
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        });
        sender
    });
    // The thread lives as long as the process.
    let _ = watch.send(job);
}
