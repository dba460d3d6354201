//! Decides when a batch is sent and when a call returns.
//!
//! A batch fills while the one before it is in flight, and follows it at once if it is full. A barrier therefore waits
//! for at most three, and their size is limited to what the cluster stores in a short time. No thread waits for a call:
//! its reply is parked.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, mem};

use dq_os::lock;
use nix::errno::Errno;

use crate::batch::{Batch, Sealer};
use crate::files::{Files, Wait};
use crate::metrics::Number;
use crate::{Error, Metrics};

/// How long a full batch should take after a recent barrier, and otherwise.
const SHORT_BATCH: Duration = Duration::from_millis(25);
const LONG_BATCH: Duration = Duration::from_millis(200);
const RECENT: Duration = Duration::from_secs(1);
/// The bounds for the weight of a full batch. For a larger one, a node would map fresh buffers instead of reusing
/// its heap, and pay a page fault for every 4 KiB.
const LIMIT_MIN: u64 = 256 << 10;
const LIMIT_MAX: u64 = 768 << 10;

pub(crate) struct Queue {
    state: Mutex<State>,
    /// Wakes the sender that seals the next batch.
    due: Condvar,
    /// Wakes the senders that wait for an earlier batch.
    completed: Condvar,
    pub(crate) metrics: Arc<Metrics>,
}

struct State {
    files: Files,
    /// The barriers that wait for the next batch.
    barriers: Vec<Parked>,
    /// The oldest is first.
    in_flight: VecDeque<Flight>,
    /// The calls that wait until the next batch is sealed.
    throttled: Vec<Parked>,
    /// The weight at which a batch is full.
    limit: u64,
    /// The head start that a batch gets, since one that overtakes it has to be sent again.
    spacing: Duration,
    last_barrier: Option<Instant>,
    /// Has the program killed. It is `None` after a failure.
    end: Option<Box<dyn FnOnce(Error) + Send>>,
    is_closed: bool,
}

/// A batch that is sealed, and not known to be committed.
struct Flight {
    barriers: Vec<Parked>,
    weight: u64,
    since: Instant,
    has_failed: bool,
}

struct Parked {
    since: Instant,
    reply: Box<dyn FnOnce(io::Result<()>) + Send>,
}

impl State {
    fn is_running(&self) -> bool {
        self.end.is_some() && !self.is_closed
    }

    fn is_full(&self) -> bool {
        !self.throttled.is_empty() || self.files.marks.weight() >= self.limit
    }

    fn is_due(&self) -> bool {
        self.is_full() || self.in_flight.is_empty() && !self.barriers.is_empty()
    }

    fn fail(&mut self, error: Error) {
        if let Some(end) = self.end.take().filter(|_| !self.is_closed) {
            end(error);
        }
    }

    /// Returns the list in which a call has to wait, if any.
    fn list_for(&mut self, wait: Wait) -> Option<&mut Vec<Parked>> {
        match wait {
            _ if self.is_closed => None,
            // The program is to be killed before it sees a call fail.
            _ if self.end.is_none() => Some(&mut self.barriers),
            Wait::Nothing => None,
            Wait::Barrier if self.files.is_dirty() => Some(&mut self.barriers),
            Wait::Barrier => self.in_flight.back_mut().map(|it| &mut it.barriers),
            Wait::Room(ino) => {
                // Those who have filled the batch wait first, so that a small transaction can still join it.
                let (marks, limit) = (&self.files.marks, self.limit);
                let must_wait = marks.weight() >= limit
                    && (marks.weight_of(ino) >= limit / 2 || marks.weight() >= limit * 3);
                must_wait.then_some(&mut self.throttled)
            }
        }
    }
}

impl Queue {
    pub(crate) fn new(
        files: Files,
        metrics: Arc<Metrics>,
        end: impl FnOnce(Error) + Send + 'static,
    ) -> Queue {
        let state = State {
            files,
            barriers: Vec::new(),
            in_flight: VecDeque::new(),
            throttled: Vec::new(),
            limit: 2 * LIMIT_MIN,
            spacing: Duration::MAX,
            last_barrier: None,
            end: Some(Box::new(end)),
            is_closed: false,
        };
        metrics.active.set(1);
        Queue {
            state: Mutex::new(state),
            due: Condvar::new(),
            completed: Condvar::new(),
            metrics,
        }
    }

    /// Runs an operation whose caller waits for nothing.
    pub(crate) fn with<T>(&self, operation: impl FnOnce(&mut Files) -> T) -> T {
        operation(&mut lock(&self.state).files)
    }

    /// Runs an operation, and passes its result to `reply` once its wait is over.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut Files) -> io::Result<T>,
        reply: impl FnOnce(io::Result<T>) + Send + 'static,
    ) {
        let mut state = lock(&self.state);
        state.files.wait = Wait::Nothing;
        let result = if state.is_closed {
            Err(Errno::EIO.into())
        } else {
            operation(&mut state.files)
        };
        if let Some(error) = state.files.replica.contents.fault().map(Error::fault) {
            state.fail(error);
        }
        let (wait, since) = (state.files.wait, Instant::now());
        if wait == Wait::Barrier {
            state.last_barrier = Some(since);
            self.metrics.barriers.add(1);
        }
        let ready = match state.list_for(wait) {
            Some(list) => {
                let reply = Box::new(move |waited: io::Result<()>| reply(waited.and(result)));
                list.push(Parked { since, reply });
                None
            }
            None => Some((reply, result)),
        };
        let must_wake = state.is_due();
        self.unlock(state);
        if must_wake {
            self.due.notify_one();
        }
        if let Some((reply, result)) = ready {
            reply(result);
        }
    }

    /// Stops sending, and fails all waiting and later calls.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let mut parked = Vec::from_iter(state.in_flight.drain(..).flat_map(|it| it.barriers));
        parked.append(&mut state.barriers);
        parked.append(&mut state.throttled);
        self.unlock(state);
        self.due.notify_all();
        self.completed.notify_all();
        self.metrics.active.set(0);
        for call in parked {
            (call.reply)(Err(Errno::EIO.into()));
        }
    }

    /// Stops sending, and has the program killed. Calls stay parked until the queue is closed.
    pub(crate) fn fail(&self, error: Error) {
        lock(&self.state).fail(error);
    }

    pub(crate) fn is_running(&self) -> bool {
        lock(&self.state).is_running()
    }

    /// Waits until a batch is due, and returns it with its number. After `linger`, any change is due. Returns `None` if
    /// there is none and no batch is in flight, or if the queue has stopped.
    pub(crate) fn next(&self, sealer: &mut Sealer, linger: Duration) -> Option<(u64, Batch)> {
        let (mut state, start) = (lock(&self.state), Instant::now());
        while state.is_running() {
            let may_follow = state.is_full() && !state.in_flight.iter().any(|it| it.has_failed);
            let delay = match state.in_flight.back() {
                None if state.is_due() => break,
                None => linger.saturating_sub(start.elapsed()),
                Some(last) if may_follow && state.files.is_dirty() => {
                    state.spacing.saturating_sub(last.since.elapsed())
                }
                Some(_) => Duration::MAX,
            };
            if delay.is_zero() {
                break;
            }
            (state, _) = self
                .due
                .wait_timeout(state, delay)
                .unwrap_or_else(PoisonError::into_inner);
        }
        if !state.is_running() || !state.files.is_dirty() {
            return None;
        }
        let flight = Flight {
            barriers: mem::take(&mut state.barriers),
            weight: state.files.marks.weight(),
            since: Instant::now(),
            has_failed: false,
        };
        state.in_flight.push_back(flight);
        // A failure has lost the marks, so the queue must stop before it is unlocked.
        let sealed = sealer.seal(&mut state.files);
        let batch = sealed
            .map_err(|error| state.fail(Error::fault(error)))
            .ok()?;
        let (number, throttled) = (state.files.sealed, mem::take(&mut state.throttled));
        self.unlock(state);
        resume(throttled, &self.metrics.throttled_micros);
        Some((number, batch))
    }

    /// Holds back further batches until those in flight are committed.
    pub(crate) fn note_failure(&self) {
        if let Some(last) = lock(&self.state).in_flight.back_mut() {
            last.has_failed = true;
        }
    }

    /// Waits until all batches up to this number are committed. Returns false if the queue is closed instead.
    pub(crate) fn wait_for(&self, number: u64) -> bool {
        let must_wait = |state: &mut State| state.files.stored < number && !state.is_closed;
        let waited = self.completed.wait_while(lock(&self.state), must_wait);
        !waited.unwrap_or_else(PoisonError::into_inner).is_closed
    }

    /// Notes that the oldest batch in flight is committed.
    pub(crate) fn complete(&self) {
        let mut state = lock(&self.state);
        let Some(flight) = state.in_flight.pop_front() else {
            return;
        };
        state.files.stored += 1;
        if flight.weight >= LIMIT_MIN {
            let elapsed = flight.since.elapsed();
            let is_urgent = state
                .last_barrier
                .is_some_and(|time| time.elapsed() < RECENT + elapsed);
            let goal = if is_urgent { SHORT_BATCH } else { LONG_BATCH };
            let fitting = flight.weight as f64 * goal.div_duration_f64(elapsed);
            state.limit = (fitting as u64).clamp(LIMIT_MIN, LIMIT_MAX);
            state.spacing = elapsed / 3;
        }
        self.unlock(state);
        resume(flight.barriers, &self.metrics.barrier_micros);
        self.completed.notify_all();
        self.due.notify_one();
    }

    /// Updates the gauges, and releases the lock.
    fn unlock(&self, state: MutexGuard<'_, State>) {
        let weight: u64 = state.in_flight.iter().map(|it| it.weight).sum();
        let calls: usize = state.in_flight.iter().map(|it| it.barriers.len()).sum();
        let calls = calls + state.barriers.len() + state.throttled.len();
        self.metrics.waiting_calls.set(calls as u64);
        self.metrics
            .queued_bytes
            .set(weight + state.files.marks.weight());
        self.metrics.used_bytes.set(state.files.usage.bytes);
    }
}

fn resume(calls: Vec<Parked>, micros: &Number) {
    for call in calls {
        micros.add(call.since.elapsed().as_micros() as u64);
        (call.reply)(Ok(()));
    }
}
