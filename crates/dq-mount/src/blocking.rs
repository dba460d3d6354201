//! Requests that may wait for the cluster. They must not occupy every thread, nor keep a killed process alive.
//!
//! The kernel lets a process die only once its request has a reply. So a killed caller gets an error at once, while
//! its request runs to the end. Other signals interrupt nothing, because SQLite would fail the transaction.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use dq_os::lock;
use dq_os::task::Status;
use fuser::{Errno, Request, RequestId};

use crate::reply::Reply;
use crate::{Result, THREADS};

/// What a request may wait for.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    Nothing,
    Cluster,
    OtherWriters,
}

#[derive(Default)]
pub(crate) struct Blocking {
    /// How many of the mount's threads are serving such a request.
    occupied: AtomicUsize,
    callers: Arc<Mutex<HashMap<RequestId, Caller>>>,
}

struct Caller {
    thread: u32,
    abort: Box<dyn FnOnce() + Send>,
}

/// A reply that is sent either by its request, or because the caller was killed.
pub(crate) struct Pending<R>(Arc<Mutex<Option<R>>>);

impl<R: Reply> Pending<R> {
    /// Returns whether the caller was still waiting.
    pub(crate) fn send(self, result: Result<R::Value>) -> bool {
        let reply = lock(&self.0).take();
        reply.map(|reply| reply.send(result)).is_some()
    }
}

impl Blocking {
    /// Serves a request on this thread, or on a new one if too many are waiting.
    pub(crate) fn run<R: Reply>(
        &self,
        request: &Request,
        wait: Wait,
        reply: R,
        serve: impl FnOnce(Pending<R>) + Send + 'static,
    ) {
        let reply = Pending(Arc::new(Mutex::new(Some(reply))));
        let limit = match wait {
            Wait::Nothing => return serve(reply),
            Wait::Cluster => THREADS * 3 / 4,
            // Lower, so that the lock's holder does not need a new thread for each call.
            Wait::OtherWriters => THREADS / 2,
        };
        // After a panic the reply must be dropped, which fails the call.
        let unsent = Arc::downgrade(&reply.0);
        let caller = Caller {
            thread: request.pid(),
            abort: Box::new(move || {
                if let Some(reply) = unsent.upgrade() {
                    Pending(reply).send(Err(Errno::EINTR));
                }
            }),
        };
        let (id, callers) = (request.request_id(), self.callers.clone());
        lock(&callers).insert(id, caller);
        let work = move || {
            serve(reply);
            lock(&callers).remove(&id);
        };
        if self.occupied.fetch_add(1, Relaxed) < limit {
            work();
        } else {
            spawn_or_run(work);
        }
        self.occupied.fetch_sub(1, Relaxed);
    }

    /// Fails a request if its caller has been killed.
    pub(crate) fn abort_if_killed(&self, id: RequestId) {
        let thread = lock(&self.callers).get(&id).map(|caller| caller.thread);
        if thread.is_some_and(is_killed)
            && let Some(caller) = lock(&self.callers).remove(&id)
        {
            (caller.abort)();
        }
    }
}

/// The work is done even if no thread can be started, since SQLite does not repeat a failed unlock.
fn spawn_or_run<F: FnOnce() + Send + 'static>(work: F) {
    let (sender, receiver) = mpsc::sync_channel::<F>(1);
    let _ = thread::Builder::new().spawn(move || receiver.recv().map(|work| work()));
    if let Err(mpsc::SendError(work)) = sender.send(work) {
        work();
    }
}

/// When a signal or an exit ends a process, the kernel makes SIGKILL pending for each of its threads.
fn is_killed(thread: u32) -> bool {
    let status = Status::of(thread).unwrap_or_default();
    ["SigPnd", "ShdPnd"]
        .into_iter()
        .filter_map(|name| status.field(name))
        .flat_map(|mask| u64::from_str_radix(mask, 16))
        .any(|mask| mask & 1 << (libc::SIGKILL - 1) != 0)
}
