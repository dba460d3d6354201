//! Keeps the event loop going when a statement on its thread takes long.
//!
//! Short statements run on the event loop's thread, since passing one to another thread costs more than running it. Which
//! ones are short is not known in advance, and a statement cannot be aborted and run again without a difference. So while a
//! statement runs, the loop's state is put down here. If the statement exceeds its budget of steps or is about to wait for a
//! disk, or if a single step keeps the loop here for [`PATIENCE`], a second thread, the watchdog, picks the loop up, starts the
//! next watchdog and continues as the event loop. The first thread finishes the statement as an SQL worker does.
//!
//! ```text
//!  loop ── statement ── loop ── statement ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─▶ reports the outcome, ends
//!          put down   picked up  put down
//!                                   └── the watchdog ── loop ── statement ── …
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem};

use crossbeam_channel::{Receiver, Sender, bounded};
use dq_vfs::Notice;

use super::event_loop::{Ended, EventLoop};
use super::mailbox::{Mail, Mailbox};
use super::threads::{lock, named_thread};
use super::workers::AtWork;
use crate::exec::{self, Finished, Job};
use crate::node::session::ConnId;

/// Time that the event loop waits for a statement: at least this, at most twice as long.
const PATIENCE: Duration = Duration::from_millis(20);

/// The same time for a watchdog's first checks after a statement was stuck: those of a burst would add up.
const HURRIED: Duration = Duration::from_millis(4);

/// Number of those checks.
const HURRIED_LOOKS: usize = 8;

/// Number of checks without a new statement after which the watchdog sleeps until there is one.
const QUIET_LOOKS: u32 = 10;

/// State that the event loop's thread and the watchdog share.
pub(crate) struct Watchdog {
    state: Mutex<State>,
    wake: Condvar,
    /// Notified when the watchdog has taken the event loop over.
    taken: Condvar,
    /// Name of the threads.
    name: String,
    /// Takes the event loop's result.
    result: Sender<Ended>,
}

#[derive(Default)]
struct State {
    /// The event loop, while a statement runs on its thread.
    event_loop: Option<Box<EventLoop>>,
    /// Number of times that the event loop has changed threads.
    shift: u64,
    /// Number of statements that were begun.
    begun: u64,
    /// The statement has exceeded its budget, and the event loop is to go on at once.
    leaves: bool,
    /// The last statement that lost the event loop was stuck.
    was_stuck: bool,
    /// The watchdog waits until the next one begins.
    asleep: bool,
    /// The event loop has ended.
    ended: bool,
    /// The watchdog.
    thread: Option<JoinHandle<()>>,
    /// The mailbox of the event loop. It is dropped with the loop, so that nothing of the node stays open.
    mailbox: Option<Mailbox>,
}

impl Watchdog {
    /// Runs an event loop on a thread of this name. Its result is sent when all its resources are closed, or if it
    /// panics.
    pub(crate) fn run(
        event_loop: EventLoop,
        name: String,
        mailbox: Mailbox,
    ) -> io::Result<Receiver<Ended>> {
        let (sender, result) = bounded(1);
        let watchdog = Arc::new(Watchdog {
            state: Mutex::new(State {
                mailbox: Some(mailbox),
                ..State::default()
            }),
            wake: Condvar::new(),
            taken: Condvar::new(),
            name,
            result: sender,
        });
        let thread = watchdog.spawn(Watchdog::watch)?;
        watchdog.state().thread = Some(thread);
        let event_loop = Box::new(event_loop);
        let spawned = watchdog.spawn(move |watchdog| watchdog.run_loop(event_loop, false));
        if spawned.is_err() {
            watchdog.end();
        }
        spawned.map(|_| result)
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

    /// Runs the event loop on this thread until it ends, or goes on without this thread. `is_stuck`: the statement that
    /// it leaves behind is in a single step that takes long.
    fn run_loop(self: &Arc<Watchdog>, event_loop: Box<EventLoop>, is_stuck: bool) {
        let panicking = Panicking(self);
        let (watchdog, number) = (Arc::clone(self), self.state().shift);
        let has_left = Arc::new(AtomicBool::new(false));
        let shift = Shift {
            watchdog: self,
            number,
            has_left: has_left.clone(),
            leave: Arc::new(move || {
                has_left.store(true, Ordering::Relaxed);
                watchdog.leave(number);
            }),
            _at_work: event_loop.at_work(),
        };
        if let Some(result) = event_loop.run(shift, is_stuck) {
            self.end();
            // There is room for one result, and no other was sent.
            let _ = self.result.try_send(result);
        }
        mem::forget(panicking);
    }

    /// Makes the event loop go on without the thread of this shift, unless it has done so already. The
    /// statement there waits for that: the processor is the loop's first.
    fn leave(&self, shift: u64) {
        let mut state = self.state();
        let is_here = |state: &mut State| state.shift == shift && state.event_loop.is_some();
        if is_here(&mut state) {
            state.leaves = true;
            self.wake.notify_one();
            // The statement goes on in any case: there may be no thread for the loop.
            drop(self.taken.wait_timeout_while(state, PATIENCE, is_here));
        }
    }

    /// Waits for a statement that takes too long, and takes the event loop over.
    fn watch(self: &Arc<Watchdog>) {
        let (mut seen, mut quiet) = (0, 0);
        let mut state = self.state();
        let looks = if state.was_stuck { HURRIED_LOOKS } else { 0 };
        let mut hurried = std::iter::repeat_n(HURRIED, looks);
        while !state.ended {
            if state.begun != seen && !state.leaves {
                (seen, quiet) = (state.begun, 0);
            } else if state.event_loop.is_some() {
                // The statement leaves, or was running at the last check.
                match self.spawn(Watchdog::watch) {
                    Ok(thread) => {
                        state.thread = Some(thread);
                        let is_stuck = !mem::take(&mut state.leaves);
                        state.was_stuck = is_stuck;
                        state.shift += 1;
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
            state.asleep = quiet >= QUIET_LOOKS;
            state = if state.asleep {
                quiet = 0;
                let awake = |state: &mut State| state.asleep && !state.ended;
                let woken = self.wake.wait_while(state, awake);
                woken.unwrap_or_else(PoisonError::into_inner)
            } else {
                let patience = hurried.next().unwrap_or(PATIENCE);
                let woken = self.wake.wait_timeout(state, patience);
                woken.unwrap_or_else(PoisonError::into_inner).0
            };
        }
    }

    /// Ends the watchdog after the event loop.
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

/// The time in which the event loop runs on one thread, and the statement that the loop may leave there.
pub(crate) struct Shift<'w> {
    watchdog: &'w Watchdog,
    number: u64,
    leave: Notice,
    /// A statement has called `leave`.
    has_left: Arc<AtomicBool>,
    _at_work: AtWork,
}

impl Shift<'_> {
    /// Runs a job on the event loop's thread, and returns the loop and the outcome, and whether the loop should have left
    /// this thread meanwhile. `None` if it has: then the outcome is sent as mail.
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
        let mut finished = Box::new(exec::run_with_notice(job, &self.leave));
        let mut state = self.watchdog.state();
        // The loop here may have been put down by the thread that runs it now.
        if state.shift == self.number
            && let Some(event_loop) = state.event_loop.take()
        {
            return Some((event_loop, finished, mem::take(&mut state.leaves)));
        }
        let mailbox = state.mailbox.clone();
        drop(state);
        // Loading the schema or waiting for a disk says nothing about the next run, and many steps are counted anyway.
        if !self.has_left.load(Ordering::Relaxed) {
            finished.mark_slow();
        }
        if let Some(mailbox) = mailbox {
            mailbox.send(Mail::Finished(conn, finished));
        }
        None
    }
}

/// Ends the node when a thread that may have its event loop panics.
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
        let why = "the event loop panicked".to_owned();
        let _ = watchdog.result.try_send(Err(why));
    }
}
