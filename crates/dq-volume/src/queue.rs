//! Decides when a batch is sent and when a call returns.
//!
//! One batch is in flight while the next one fills. A barrier therefore waits for at most two, and their size is limited
//! to what the cluster stores in a short time. No thread waits for a call: its reply is parked.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use nix::errno::Errno;

use crate::batch::{Batch, Sealer};
use crate::files::{Files, Wait};
use crate::metrics::Number;
use crate::store::{Prepared, Store};
use crate::{Error, Metrics, Result, lock};

/// How long a change may stay unsent if nobody waits for it.
const LINGER: Duration = Duration::from_millis(200);
/// How often an idle holder checks the fence.
const IDLE_CHECK: Duration = Duration::from_millis(800);
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// How long a full batch should take after a recent barrier, and otherwise.
const SHORT_BATCH: Duration = Duration::from_millis(12);
const LONG_BATCH: Duration = Duration::from_millis(100);
const RECENT: Duration = Duration::from_secs(1);
/// The bounds for the weight of a full batch.
const LIMIT_MIN: u64 = 256 << 10;
const LIMIT_MAX: u64 = 2 << 20;

pub(crate) struct Queue {
    state: Mutex<State>,
    due: Condvar,
    metrics: Arc<Metrics>,
}

struct State {
    files: Files,
    /// The barriers that wait for the next batch.
    barriers: Vec<Parked>,
    /// The barriers that wait for the batch in flight, if there is one, and its weight.
    in_flight: Option<(Vec<Parked>, u64)>,
    /// The calls that wait until the next batch is sealed.
    throttled: Vec<Parked>,
    /// The weight at which a batch is full.
    limit: u64,
    last_barrier: Option<Instant>,
    is_closed: bool,
}

struct Parked {
    since: Instant,
    reply: Box<dyn FnOnce(io::Result<()>) + Send>,
}

impl State {
    fn is_due(&self) -> bool {
        !self.barriers.is_empty()
            || !self.throttled.is_empty()
            || self.files.marks.weight() >= self.limit
    }

    /// Returns the list in which a call has to wait, if any.
    fn list_for(&mut self, wait: Wait) -> Option<&mut Vec<Parked>> {
        match wait {
            Wait::Nothing => None,
            Wait::Barrier if self.files.is_dirty() => Some(&mut self.barriers),
            Wait::Barrier => self.in_flight.as_mut().map(|(barriers, _)| barriers),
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
    pub(crate) fn new(files: Files, metrics: Arc<Metrics>) -> Queue {
        let state = State {
            files,
            barriers: Vec::new(),
            in_flight: None,
            throttled: Vec::new(),
            limit: 2 * LIMIT_MIN,
            last_barrier: None,
            is_closed: false,
        };
        metrics.active.set(1);
        Queue {
            state: Mutex::new(state),
            due: Condvar::new(),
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
        let must_wake = state.in_flight.is_none() && state.is_due();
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
        let (mut parked, _) = state.in_flight.take().unwrap_or_default();
        parked.append(&mut state.barriers);
        parked.append(&mut state.throttled);
        self.unlock(state);
        self.metrics.active.set(0);
        for call in parked {
            (call.reply)(Err(Errno::EIO.into()));
        }
    }

    /// Sends batches until the queue is closed. After an error, calls stay parked, so that the program can be killed
    /// before it sees one fail.
    pub(crate) fn send(&self, mut sealer: Sealer, mut store: Store) -> Result<()> {
        let mut confirmed = Instant::now();
        loop {
            let waited = self
                .due
                .wait_timeout_while(lock(&self.state), LINGER, |state| !state.is_due());
            let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if state.is_closed {
                return Ok(());
            }
            let start = Instant::now();
            if let Some(batch) = self.seal(state, &mut sealer)? {
                let weight = batch.weight;
                let prepared = store.prepare(batch);
                self.commit(&mut store, &prepared)?;
                self.complete(weight, start.elapsed());
                confirmed = start;
            } else if start - confirmed >= IDLE_CHECK {
                match store.is_current() {
                    Ok(true) | Err(Error::Transient(_)) => confirmed = start,
                    Ok(false) => return Err(fenced()),
                    Err(error) => return Err(error),
                }
            }
        }
    }

    fn seal(&self, mut state: MutexGuard<'_, State>, sealer: &mut Sealer) -> Result<Option<Batch>> {
        if !state.files.is_dirty() {
            return Ok(None);
        }
        // This comes first: if sealing fails, the marks are gone, and no later barrier may pass.
        state.in_flight = Some((mem::take(&mut state.barriers), state.files.marks.weight()));
        let batch = sealer.seal(&mut state.files)?;
        let throttled = mem::take(&mut state.throttled);
        self.unlock(state);
        resume(throttled, &self.metrics.throttled_micros);
        Ok(Some(batch))
    }

    /// Outlasts any outage, and a full cluster.
    fn commit(&self, store: &mut Store, prepared: &Prepared) -> Result<()> {
        let (mut delay, mut has_warned) = (RETRY_MIN, false);
        let start = Instant::now();
        loop {
            match store.commit(prepared) {
                Ok(true) => break,
                Err(Error::Transient(why)) if !lock(&self.state).is_closed => {
                    if start.elapsed() > RECENT && !mem::replace(&mut has_warned, true) {
                        log::warn!("the volume's changes are waiting for the cluster: {why}");
                    }
                    self.metrics.retries.add(1);
                    thread::sleep(delay);
                    delay = RETRY_MAX.min(delay * 2);
                }
                Err(error) => return Err(error),
                Ok(false) => return Err(fenced()),
            }
        }
        if has_warned {
            log::info!("the volume's changes are being replicated again");
        }
        self.metrics.batches.add(1);
        self.metrics.sent_bytes.add(prepared.size());
        Ok(())
    }

    fn complete(&self, weight: u64, elapsed: Duration) {
        let mut state = lock(&self.state);
        if weight >= LIMIT_MIN {
            let is_urgent = state
                .last_barrier
                .is_some_and(|time| time.elapsed() < RECENT + elapsed);
            let goal = if is_urgent { SHORT_BATCH } else { LONG_BATCH };
            let fitting = weight as f64 * goal.div_duration_f64(elapsed);
            state.limit = (fitting as u64).clamp(LIMIT_MIN, LIMIT_MAX);
        }
        let (barriers, _) = state.in_flight.take().unwrap_or_default();
        self.unlock(state);
        resume(barriers, &self.metrics.barrier_micros);
    }

    /// Updates the gauges, and releases the lock.
    fn unlock(&self, state: MutexGuard<'_, State>) {
        let (calls, weight) = state
            .in_flight
            .as_ref()
            .map_or((0, 0), |(calls, weight)| (calls.len(), *weight));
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

fn fenced() -> Error {
    Error::Permanent("the volume was restored, deleted or taken over".into())
}
