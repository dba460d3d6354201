//! The thread of another process for which a session takes locks, as on a mount. While that is stopped, the session
//! sends no keepalives, just as if it ran in that process.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use dq_os::lock;
use dq_os::task::Status;

/// A thread that is watched through Linux's `/proc`. One that cannot be found there counts as running.
#[derive(Debug, Default)]
pub struct LockOwner {
    thread: AtomicU32,
    /// Its number of context switches at the last check.
    switches: Mutex<Option<u64>>,
}

impl LockOwner {
    /// Sets the thread's id.
    pub fn set(&self, thread: u32) {
        self.thread.store(thread, Relaxed);
    }

    /// Returns the thread's id.
    pub fn thread(&self) -> u32 {
        self.thread.load(Relaxed)
    }

    pub(super) fn is_stopped(&self) -> bool {
        let status = Status::of(self.thread()).unwrap_or_default();
        let switches = (status.field("voluntary_ctxt_switches")).and_then(|it| it.parse().ok());
        let has_run = std::mem::replace(&mut *lock(&self.switches), switches) != switches;
        // Under `strace`, a thread is in a tracing stop most of the time, and still makes progress.
        status
            .state()
            .is_some_and(|it| it == 'T' || it == 't' && !has_run)
    }
}
