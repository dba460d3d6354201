//! Deferred deallocation: large structures are freed on a background thread.
//!
//! Freeing a gigabyte of pages takes up to half a second, mostly in the kernel. A thread that leads a cluster or serves
//! clients cannot afford that pause, and the drop is rarely explicit: a reader finishes, a client disconnects, a new
//! version replaces the last one. So anything in this crate that can be large frees a bounded amount inline and hands
//! the rest to [`free`].
//!
//! ```text
//!   Tree       more than 64 leaves ───┐
//!   Wal        more than 1024 frames ─┼──▶ free ──▶ thread `dq-free`, which exits when idle
//!   Db         with such a WAL ───────┤
//!   page pool  many unused pages ─────┘
//! ```
//!
//! Unless [`free_in_background`] has been called, the rest is freed inline too, so simulations and applications that
//! want no extra thread have nothing to wait for.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dq_os::fork::Owner;

/// How long the thread waits for more garbage before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Stack size of the thread. SQLite closes connections on it, which can call into the application.
const STACK_BYTES: usize = 8 << 20;

static IN_BACKGROUND: AtomicBool = AtomicBool::new(false);
static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    garbage: VecDeque::new(),
    running_in: None,
});
static ARRIVED: Condvar = Condvar::new();

thread_local! {
    static IS_RECLAIM_THREAD: Cell<bool> = const { Cell::new(false) };
}

struct Queue {
    garbage: VecDeque<Box<dyn Send>>,
    /// The process in which the thread is running or starting. A forked child inherits the queue but not the thread.
    running_in: Option<Owner>,
}

/// Makes this process free large databases, versions and transactions on a background thread, which is started on
/// demand and exits when idle.
pub fn free_in_background() {
    IN_BACKGROUND.store(true, Ordering::Relaxed);
}

/// Drops a value that may be slow to free, either inline or on the background thread. Values are dropped in call order.
pub(crate) fn free(garbage: impl Send + 'static) {
    if !IN_BACKGROUND.load(Ordering::Relaxed) || IS_RECLAIM_THREAD.get() {
        return drop(garbage);
    }
    let mut queue = queue();
    queue.garbage.push_back(Box::new(garbage));
    if (queue.running_in.as_ref()).is_some_and(|it| it.forked_from().is_none()) {
        return ARRIVED.notify_one();
    }
    let thread = std::thread::Builder::new().name("dq-free".to_owned());
    let spawned = thread.stack_size(STACK_BYTES).spawn(run);
    queue.running_in = spawned.is_ok().then(Owner::this_process);
    if queue.running_in.is_none() {
        let garbage = std::mem::take(&mut queue.garbage);
        drop(queue);
        drop(garbage);
    }
}

/// Drops a value on this thread, however long that takes.
pub(crate) fn free_here<T>(garbage: T) {
    let was_set = IS_RECLAIM_THREAD.replace(true);
    drop(garbage);
    IS_RECLAIM_THREAD.set(was_set);
}

fn run() {
    IS_RECLAIM_THREAD.set(true);
    let guard = PanicGuard;
    loop {
        let waited =
            ARRIVED.wait_timeout_while(queue(), IDLE_TIMEOUT, |queue| queue.garbage.is_empty());
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let Some(garbage) = queue.garbage.pop_front() else {
            // Still under the lock, so that no garbage can be queued for a thread that is exiting.
            queue.running_in = None;
            return std::mem::forget(guard);
        };
        drop(queue);
        drop(garbage);
    }
}

/// Allows a new thread to be started if this one panics.
struct PanicGuard;

impl Drop for PanicGuard {
    fn drop(&mut self) {
        queue().running_in = None;
    }
}

fn queue() -> MutexGuard<'static, Queue> {
    // Each change is a single step, so a panic leaves a valid queue.
    dq_os::lock(&QUEUE)
}
