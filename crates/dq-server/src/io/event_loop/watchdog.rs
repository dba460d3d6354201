//! Keeps the event loop running when a statement on its thread turns out to be slow.
//!
//! Short statements run inline, because handing one to another thread costs more than running it. But we cannot know in
//! advance which statements are short, and aborting and restarting one would be observable. So the loop's state is
//! parked here while a statement runs. If the statement exceeds its step budget, is about to wait for the disk, or
//! spends [`CHECK_INTERVAL`] in a single step, a watchdog thread takes over the loop and spawns the next watchdog. The
//! original thread finishes the statement like an SQL worker.
//!
//! ```text
//!  loop ── statement ── loop ── statement ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─▶ reports the outcome, exits
//!          parked     resumed   parked
//!                                   └── the watchdog ── loop ── statement ── …
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem};

use dq_os::lock;
use dq_vfs::Notice;

use super::{EventLoop, Exit, LoopError};
use crate::exec::{self, Finished, Job};
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::pool::WorkGuard;
use crate::io::sys::threads::named_thread;
use crate::node::sessions::connection::ConnId;

/// The watchdog's check interval. A stuck statement blocks the event loop for one to two intervals.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A shorter interval for the first checks after a stuck statement, so that the delays of a burst do not add up.
const FAST_CHECK_INTERVAL: Duration = Duration::from_millis(4);

/// How many checks use the shorter interval.
const FAST_CHECKS: usize = 8;

/// After this many checks without a new statement, the watchdog sleeps until there is one.
const IDLE_CHECKS: u32 = 10;

/// State that the event loop's thread and the watchdog share.
pub(crate) struct Watchdog {
    state: Mutex<State>,
    wake: Condvar,
    /// Notified when the watchdog has taken the event loop over.
    taken: Condvar,
    /// The name of the threads.
    name: String,
    /// Receives the event loop's result.
    exit: Arc<Exit>,
}

#[derive(Default)]
struct State {
    /// The event loop, parked here while a statement runs on its thread.
    event_loop: Option<Box<EventLoop>>,
    /// How many times the event loop has changed threads.
    generation: u64,
    /// How many statements have started.
    begun: u64,
    /// The statement has exceeded its budget, so the watchdog should take over immediately.
    handoff_requested: bool,
    /// The last takeover was caused by a stuck statement.
    was_stuck: bool,
    /// The watchdog is sleeping until the next statement starts.
    asleep: bool,
    /// The event loop has exited.
    ended: bool,
    /// The watchdog thread.
    thread: Option<JoinHandle<()>>,
    /// The event loop's mailbox. It is dropped with the loop, so that none of the node's descriptors stays open.
    mailbox: Option<Mailbox>,
}

impl Watchdog {
    /// Runs an event loop on a named thread. Its result is set once all its resources are closed, or if it panics.
    pub(crate) fn run(
        event_loop: EventLoop,
        name: String,
        mailbox: Mailbox,
    ) -> io::Result<Arc<Exit>> {
        let watchdog = Arc::new(Watchdog {
            state: Mutex::new(State {
                mailbox: Some(mailbox),
                ..State::default()
            }),
            wake: Condvar::new(),
            taken: Condvar::new(),
            name,
            exit: Arc::default(),
        });
        let thread = watchdog.spawn(Watchdog::watch)?;
        watchdog.state().thread = Some(thread);
        let event_loop = Box::new(event_loop);
        let spawned = watchdog.spawn(move |watchdog| watchdog.run_loop(event_loop, false));
        if spawned.is_err() {
            watchdog.end();
        }
        spawned.map(|_| watchdog.exit.clone())
    }

    fn spawn(
        self: &Arc<Watchdog>,
        work: impl FnOnce(&Arc<Watchdog>) + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let watchdog = Arc::clone(self);
        let thread = named_thread(&self.name);
        thread.spawn(move || work(&watchdog))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Runs the event loop on this thread until it exits or moves to another thread. `is_stuck` says whether the
    /// statement left on the previous thread is blocked in a single long step.
    fn run_loop(self: &Arc<Watchdog>, event_loop: Box<EventLoop>, is_stuck: bool) {
        let panicking = Panicking(self);
        let (watchdog, number) = (Arc::clone(self), self.state().generation);
        let requested_handoff = Arc::new(AtomicBool::new(false));
        let owner = LoopOwner {
            watchdog: self,
            number,
            requested_handoff: requested_handoff.clone(),
            request_handoff: Arc::new(move || {
                requested_handoff.store(true, Ordering::Relaxed);
                watchdog.request_handoff(number);
            }),
            _work_guard: event_loop.work_guard(),
        };
        if let Some(result) = event_loop.run(owner, is_stuck) {
            self.end();
            self.exit.set(result);
        }
        mem::forget(panicking);
    }

    /// Hands the event loop to the watchdog, unless that has already happened. The calling statement waits for the
    /// handoff, so that the loop gets the CPU first.
    fn request_handoff(&self, generation: u64) {
        let mut state = self.state();
        let is_here =
            |state: &mut State| state.generation == generation && state.event_loop.is_some();
        if is_here(&mut state) {
            state.handoff_requested = true;
            self.wake.notify_one();
            // Wait with a timeout, because spawning a thread for the loop may fail.
            drop(
                self.taken
                    .wait_timeout_while(state, CHECK_INTERVAL, is_here),
            );
        }
    }

    /// The watchdog thread: waits for a statement that takes too long, then takes over the event loop.
    fn watch(self: &Arc<Watchdog>) {
        let (mut seen, mut quiet) = (0, 0);
        let mut state = self.state();
        let checks = if state.was_stuck { FAST_CHECKS } else { 0 };
        let mut fast_checks = std::iter::repeat_n(FAST_CHECK_INTERVAL, checks);
        while !state.ended {
            if state.begun != seen && !state.handoff_requested {
                (seen, quiet) = (state.begun, 0);
            } else if state.event_loop.is_some() {
                // The statement requested a handoff, or was already running at the previous check.
                match self.spawn(Watchdog::watch) {
                    Ok(thread) => {
                        state.thread = Some(thread);
                        let is_stuck = !mem::take(&mut state.handoff_requested);
                        state.was_stuck = is_stuck;
                        state.generation += 1;
                        let event_loop = state.event_loop.take();
                        drop(state);
                        self.taken.notify_one();
                        return (event_loop.into_iter()).for_each(|it| self.run_loop(it, is_stuck));
                    }
                    Err(error) => log::warn!(
                        "node blocked by a long statement: cannot start a thread: {error}"
                    ),
                }
            } else {
                quiet += 1;
            }
            state.asleep = quiet >= IDLE_CHECKS;
            state = if state.asleep {
                quiet = 0;
                let awake = |state: &mut State| state.asleep && !state.ended;
                let woken = self.wake.wait_while(state, awake);
                woken.unwrap_or_else(PoisonError::into_inner)
            } else {
                let interval = fast_checks.next().unwrap_or(CHECK_INTERVAL);
                let woken = self.wake.wait_timeout(state, interval);
                woken.unwrap_or_else(PoisonError::into_inner).0
            };
        }
    }

    /// Stops the watchdog after the event loop has exited.
    fn end(&self) {
        let mut state = self.state();
        state.ended = true;
        let thread = state.thread.take();
        let mailbox = state.mailbox.take();
        drop((state, mailbox));
        self.wake.notify_one();
        if let Some(thread) = thread {
            let _ = thread.join();
        }
    }
}

/// One thread's period of ownership of the event loop, including the statement that the loop may leave behind there.
pub(crate) struct LoopOwner<'w> {
    watchdog: &'w Watchdog,
    number: u64,
    request_handoff: Notice,
    /// A statement has called `request_handoff`.
    requested_handoff: Arc<AtomicBool>,
    _work_guard: WorkGuard,
}

impl LoopOwner<'_> {
    /// Runs a job inline. Returns the loop, the outcome, and whether a handoff was requested but did not happen. If the
    /// loop has moved to another thread, sends the outcome as mail and returns `None`.
    pub(crate) fn run_job(
        &self,
        event_loop: Box<EventLoop>,
        conn: ConnId,
        job: Job,
    ) -> Option<(Box<EventLoop>, Box<Finished>, bool)> {
        let mut state = self.watchdog.state();
        state.event_loop = Some(event_loop);
        state.begun += 1;
        let asleep = mem::take(&mut state.asleep);
        drop(state);
        if asleep {
            self.watchdog.wake.notify_one();
        }
        let mut finished = Box::new(exec::run_with_notice(job, &self.request_handoff));
        let mut state = self.watchdog.state();
        // Check the generation, because a parked loop may belong to the thread that took over.
        if state.generation == self.number
            && let Some(event_loop) = state.event_loop.take()
        {
            return Some((
                event_loop,
                finished,
                mem::take(&mut state.handoff_requested),
            ));
        }
        let mailbox = state.mailbox.clone();
        drop(state);
        // Loading the schema or waiting for the disk does not predict the next run, and a high step count is recorded
        // separately.
        if !self.requested_handoff.load(Ordering::Relaxed) {
            finished.mark_slow();
        }
        if let Some(mailbox) = mailbox {
            mailbox.send(Mail::Finished(conn, finished));
        }
        None
    }
}

/// Stops the node if a thread that may own its event loop panics.
struct Panicking<'a>(&'a Watchdog);

impl Drop for Panicking<'_> {
    fn drop(&mut self) {
        let Panicking(watchdog) = self;
        let mut state = watchdog.state();
        state.ended = true;
        let event_loop = state.event_loop.take();
        let mailbox = state.mailbox.take();
        drop(state);
        watchdog.wake.notify_one();
        drop((event_loop, mailbox));
        watchdog.exit.set(Err(LoopError::Panicked));
    }
}
