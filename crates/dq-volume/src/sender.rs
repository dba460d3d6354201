//! The threads that carry batches to the cluster.
//!
//! They take turns to seal and encode a batch, and each sends its own. So the link carries one batch while the cluster
//! stores the one before it. The fence keeps them in order: a batch that arrives early is refused, and sent again.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use dq_os::lock;

use crate::batch::Sealer;
use crate::queue::Queue;
use crate::store::{Prepared, Store};
use crate::vacuum::Vacuum;
use crate::{Error, Result};

/// The most batches in flight.
const THREADS: usize = 2;
/// How long a change may stay unsent if nobody waits for it.
const LINGER: Duration = Duration::from_millis(200);
/// How often an idle holder checks the fence.
const IDLE_CHECK: Duration = Duration::from_millis(800);
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(500);
const WARN_AFTER: Duration = Duration::from_secs(1);

/// What only one thread uses at a time.
struct Turn {
    sealer: Sealer,
    store: Store,
    vacuum: Vacuum,
}

/// Starts to send batches, until the queue stops.
pub(crate) fn start(
    queue: &Arc<Queue>,
    sealer: Sealer,
    store: Store,
    vacuum: Vacuum,
) -> io::Result<()> {
    let turn = Arc::new(Mutex::new(Turn {
        sealer,
        store,
        vacuum,
    }));
    for _ in 0..THREADS {
        let (queue, turn) = (queue.clone(), turn.clone());
        let thread = thread::Builder::new().name("dq-volume-send".to_owned());
        thread.spawn(move || send(&queue, &turn).unwrap_or_else(|error| queue.fail(error)))?;
    }
    Ok(())
}

fn send(queue: &Queue, turn: &Mutex<Turn>) -> Result<()> {
    loop {
        let Some((number, prepared)) = lock(turn).prepare(queue)? else {
            return Ok(());
        };
        let attempt = prepared.send().inspect_err(|_| queue.note_failure());
        if queue.wait_for(number - 1) {
            commit(queue, &prepared, attempt)?;
            queue.complete();
        }
    }
}

impl Turn {
    /// Waits for the next batch, and looks after the database meanwhile. Returns `None` once the queue has stopped.
    fn prepare(&mut self, queue: &Queue) -> Result<Option<(u64, Prepared)>> {
        let mut confirmed = Instant::now();
        while queue.is_running() {
            // A batch in flight would time out behind a long step.
            if self.vacuum.delay().is_zero() && queue.wait_for(queue.with(|files| files.sealed)) {
                self.vacuum.step();
            }
            if let Some((number, batch)) =
                queue.next(&mut self.sealer, LINGER.min(self.vacuum.delay()))
            {
                if batch.is_merge {
                    self.vacuum.schedule();
                }
                return Ok(Some((number, self.store.prepare(batch))));
            }
            if confirmed.elapsed() >= IDLE_CHECK {
                match self.store.is_current() {
                    Ok(true) | Err(Error::Transient(_)) => confirmed = Instant::now(),
                    Ok(false) => return Err(fenced()),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(None)
    }
}

/// Follows a first attempt through. It outlasts any outage, and a full cluster.
fn commit(queue: &Queue, prepared: &Prepared, mut attempt: Result<()>) -> Result<()> {
    let (mut delay, mut has_warned) = (Duration::ZERO, false);
    let start = Instant::now();
    loop {
        match prepared.settle(attempt) {
            Ok(true) => break,
            Err(Error::Transient(why)) if queue.is_running() => {
                if start.elapsed() > WARN_AFTER && !mem::replace(&mut has_warned, true) {
                    log::warn!("the volume's changes are waiting for the cluster: {why}");
                }
                queue.metrics.retries.add(1);
                thread::sleep(delay);
                delay = (delay * 2).clamp(RETRY_MIN, RETRY_MAX);
            }
            Err(error) => return Err(error),
            Ok(false) => return Err(fenced()),
        }
        attempt = prepared.send();
    }
    if has_warned {
        log::info!("the volume's changes are being replicated again");
    }
    queue.metrics.batches.add(1);
    queue.metrics.sent_bytes.add(prepared.size());
    Ok(())
}

fn fenced() -> Error {
    Error::Permanent("the volume was restored, deleted or taken over".into())
}
