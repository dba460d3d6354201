//! Frees large structures on a thread of their own.
//!
//! Freeing a GB of pages takes up to half a second, most of it in the kernel. A thread that leads a cluster or serves
//! clients cannot spare that, and it is rarely explicit: a reader ends, a client disconnects, a new version takes the place
//! of the last one. So everything in this crate that may be large frees no more than its first part where it is dropped,
//! and passes the rest on to [`free`].
//!
//! ```text
//!   Tree       more than 64 leaves ───┐
//!   Wal        more than 1024 frames ─┼──▶ free ──▶ thread `dq-free`, which ends when it has been idle for a while
//!   Db         with such a WAL ───────┤
//!   page pool  many unused pages ─────┘
//! ```
//!
//! Without [`free_in_background`] the rest is freed at once, on the same thread: programs without such a thread, and
//! simulations, have nothing to wait for.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Time after which the thread ends if there is nothing to free.
const IDLE: Duration = Duration::from_secs(1);

/// Stack of the thread, bytes: SQLite closes connections there, which may call functions of the program.
const STACK_BYTES: usize = 8 << 20;

static IN_BACKGROUND: AtomicBool = AtomicBool::new(false);
static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    garbage: VecDeque::new(),
    thread_in: None,
});
static ARRIVED: Condvar = Condvar::new();

thread_local! {
    static IS_THREAD: Cell<bool> = const { Cell::new(false) };
}

struct Queue {
    garbage: VecDeque<Box<dyn Send>>,
    /// Id of the process in which the thread runs, or is about to. A forked process has a copy of this, and no thread.
    thread_in: Option<u32>,
}

/// Makes this process free large databases, versions and transactions on a thread of their own, which exists while there is
/// something to free.
pub fn free_in_background() {
    IN_BACKGROUND.store(true, Ordering::Relaxed);
}

/// Drops a value that may take long to free: here, or on the thread for that, in the order of the calls.
pub(crate) fn free(garbage: impl Send + 'static) {
    if !IN_BACKGROUND.load(Ordering::Relaxed) || IS_THREAD.get() {
        return drop(garbage);
    }
    let mut queue = queue();
    queue.garbage.push_back(Box::new(garbage));
    let process = std::process::id();
    if queue.thread_in == Some(process) {
        return ARRIVED.notify_one();
    }
    let thread = std::thread::Builder::new().name("dq-free".to_owned());
    let spawned = thread.stack_size(STACK_BYTES).spawn(run);
    queue.thread_in = spawned.is_ok().then_some(process);
    if queue.thread_in.is_none() {
        let garbage = std::mem::take(&mut queue.garbage);
        drop(queue);
        drop(garbage);
    }
}

fn run() {
    IS_THREAD.set(true);
    let end = End;
    loop {
        let waited = ARRIVED.wait_timeout_while(queue(), IDLE, |queue| queue.garbage.is_empty());
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let Some(garbage) = queue.garbage.pop_front() else {
            // Under the same lock, so that nothing arrives in between.
            queue.thread_in = None;
            return std::mem::forget(end);
        };
        drop(queue);
        drop(garbage);
    }
}

/// Lets another thread take over if this one panics.
struct End;

impl Drop for End {
    fn drop(&mut self) {
        queue().thread_in = None;
    }
}

fn queue() -> MutexGuard<'static, Queue> {
    // Each change is a single step, so a panic leaves a valid queue.
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}
