//! Runs jobs with a time limit.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use dq_server::internals::exec::{self, Job};
use dq_vfs::InterruptHandle;

/// Longest time of a job before it is interrupted.
const JOB_TIME: Duration = Duration::from_secs(2);

/// A connection, and whether its job is done.
type Watched = (InterruptHandle, Arc<Mutex<bool>>);

/// Runs a job, and interrupts it if it takes too long.
pub(super) fn run(mut job: Job) -> exec::Finished {
    let done = Arc::new(Mutex::new(false));
    let watched = (job.handle.db().interrupt_handle(), done.clone());
    let finished = if job.rights.inline {
        // Only a statement that goes on beyond its budget can take so long.
        let leave: dq_vfs::Notice = Arc::new(move || watch(watched.clone()));
        exec::run_on_loop(job, &leave)
    } else {
        watch(watched);
        exec::run(job)
    };
    *done.lock().expect("no holder panics") = true;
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
                    if *done.lock().expect("no holder panics") {
                        break;
                    }
                    std::thread::sleep(Duration::from_millis(10));
                }
                while !*done.lock().expect("no holder panics") {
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
