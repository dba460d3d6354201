//! Waiting for the write lock, whatever the leader's own busy timeout is.

use std::time::{Duration, Instant};

use dq_client::internals::RetryOn;
use dq_client::{Result, Session};

/// How long an HTTP write or a load waits at least for another client's open transaction, in ms.
pub(crate) const BUSY_TIMEOUT_MS: u32 = 2500;

/// The pause between attempts on a leader that does not support batches.
const PAUSE: Duration = Duration::from_millis(20);

/// Begins a transaction that holds the write lock.
pub(crate) fn begin(session: &mut Session) -> Result<()> {
    const BEGIN: &str = "BEGIN IMMEDIATE";
    if let Some((_, error)) = session.execute_each_waiting(&[BEGIN], BUSY_TIMEOUT_MS)? {
        return error.map_or(Ok(()), Err);
    }
    retry_busy(BUSY_TIMEOUT_MS, || session.execute_batch(BEGIN))
}

/// Retries a statement while another client's transaction holds the write lock.
pub(crate) fn retry_busy<T>(timeout_ms: u32, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + Duration::from_millis(timeout_ms.into());
    loop {
        match attempt() {
            Err(error) if RetryOn::Busy.allows(&error, false) && Instant::now() < end => {}
            done => return done,
        }
        std::thread::sleep(PAUSE);
    }
}
