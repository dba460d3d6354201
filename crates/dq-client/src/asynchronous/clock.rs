//! Waiting for other threads and machines, even in a test that has paused tokio's clock.
//!
//! An idle runtime with a paused clock jumps to its next timer. A task that waits for a node looks idle, so its timeout
//! would expire at once, and so would the application's timers. Two rules prevent that:
//!
//! - dq's timeouts count real time, because the node works in real time.
//! - While a task waits, a paused clock is held, as tokio itself holds it during `spawn_blocking`. After each second it
//!   may advance by a second, since the wait may be for a task that sleeps inside a transaction.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time;

/// How long a paused clock is held at a time, and how far it may advance then.
const STEP: Duration = Duration::from_secs(1);

thread_local! {
    /// A runtime with a paused clock has one thread. Its tasks share a hold, which takes one blocking thread.
    static HOLD: RefCell<Weak<Sender<()>>> = const { RefCell::new(Weak::new()) };
}

/// Keeps a paused clock from running faster than real time, until it is dropped.
#[derive(Debug)]
pub struct Hold {
    _shared: Arc<Sender<()>>,
}

/// Holds the runtime's clock if it is paused.
pub fn hold() -> Option<Hold> {
    is_paused().then(|| {
        let shared = HOLD.with_borrow(Weak::upgrade).unwrap_or_else(|| {
            let (held, released) = mpsc::channel();
            tokio::spawn(pace(released));
            Arc::new(held)
        });
        HOLD.set(Arc::downgrade(&shared));
        Hold { _shared: shared }
    })
}

/// Returns the future's output, or `None` after `limit` of real time.
pub async fn timeout<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    let (mut future, mut timer) = (pin!(future), pin!(None));
    let (mut began, mut held) = (None, None);
    poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        loop {
            if let Some(timer) = timer.as_mut().as_pin_mut()
                && time::Sleep::poll(timer, context).is_pending()
            {
                return Poll::Pending;
            }
            // The timer also fires when a test advances the clock.
            let left = match began {
                None => limit,
                Some(began) => limit.saturating_sub(Instant::elapsed(&began)),
            };
            if left.is_zero() {
                return Poll::Ready(None);
            }
            began.get_or_insert_with(Instant::now);
            if held.is_none() {
                held = hold();
            }
            timer.set(Some(time::sleep(left)));
        }
    })
    .await
}

/// Waits for a short pause of real time, such as that before a retry.
pub async fn sleep(pause: Duration) {
    if is_paused() {
        // It only fails if the runtime is shutting down.
        let _ = spawn_blocking(move || std::thread::sleep(pause)).await;
    } else {
        time::sleep(pause).await;
    }
}

/// Returns whether tokio's clock stands still while real time passes. tokio has no function that says so.
fn is_paused() -> bool {
    let real = Instant::now();
    let before = time::Instant::now();
    let is_real = (real..=Instant::now()).contains(&before.into_std());
    if is_real || time::Instant::now() != before {
        return false;
    }
    // It may have been resumed, and the system's clock may just be coarse.
    let real = Instant::now();
    while Instant::now() == real {
        std::hint::spin_loop();
    }
    time::Instant::now() == before
}

/// Lets the clock advance by one step for each step of real time, until the hold is dropped.
async fn pace(mut released: Receiver<()>) {
    loop {
        let wait = move || (released.recv_timeout(STEP), released);
        let Ok((Err(RecvTimeoutError::Timeout), receiver)) = spawn_blocking(wait).await else {
            return;
        };
        released = receiver;
        time::sleep(STEP).await;
    }
}
