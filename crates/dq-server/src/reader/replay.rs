//! Holds local reads back after a restart, so that they do not see older data than before it.
//!
//! The node decides when the wait ends. Meanwhile a read also asks for an ordinary confirmation, which proves more than
//! the replay does, and reveals a leader that runs C dqlite.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use dq_client::{Error, ErrorKind, Result};

use super::TIMEOUT;
use super::shared::Shared;

/// How often a waiting read checks whether the wait has ended.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Shared {
    /// Returns whether local reads have to wait. Once it is false, it stays so.
    pub(super) fn awaits_replay(&self) -> bool {
        self.awaits_replay.load(Ordering::Acquire)
    }

    /// Blocks until local reads may run.
    pub(super) fn await_replay(&self, timeout: Duration) -> Result<()> {
        let mut began = None;
        while self.awaits_replay() {
            check_timeout(&mut began, timeout)?;
            match self.confirm(Duration::ZERO, CHECK_INTERVAL) {
                Err(error) if error.kind() == ErrorKind::NoLeader => {}
                result => return result,
            }
        }
        Ok(())
    }

    /// The async version of [`Shared::await_replay`].
    #[cfg(feature = "tokio")]
    pub(super) async fn replayed(&self, timeout: Duration) -> Result<()> {
        let mut began = None;
        while self.awaits_replay() {
            check_timeout(&mut began, timeout)?;
            match self.confirmed(Duration::ZERO, CHECK_INTERVAL).await {
                Err(error) if error.kind() == ErrorKind::NoLeader => {}
                result => return result,
            }
        }
        Ok(())
    }
}

fn check_timeout(began: &mut Option<Instant>, timeout: Duration) -> Result<()> {
    // With a shorter one, a local read could fail for want of a leader.
    let timeout = timeout.max(TIMEOUT);
    if began.get_or_insert_with(Instant::now).elapsed() < timeout {
        return Ok(());
    }
    let message = format!(
        "this node has restarted, and has not caught up within {timeout:?}: wait, or read on another node"
    );
    Err(Error::new(ErrorKind::NoLeader, message))
}
