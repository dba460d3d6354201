//! The availability check: measures the gaps between acknowledged writes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::testutil::setting;

/// Returns the longest gap allowed while a majority is connected. The default suits any machine, and detects a failover
/// that does not happen. An election takes up to 0.6 s here, so the soak run, on an idle machine, sets a limit that also
/// detects one that waits for a socket's timeout.
pub(super) fn pause_max() -> Duration {
    Duration::from_secs(setting("DQ_FAULTS_PAUSE_SECONDS").unwrap_or(25))
}

/// The times of acknowledged writes.
#[derive(Debug, Default)]
pub(crate) struct Pauses(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The last acknowledgement; `None` before the first one.
    last: Option<Instant>,
    longest: Duration,
}

impl Pauses {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note_write(&self) {
        let (mut state, now) = (self.state(), Instant::now());
        let pause = state.last.replace(now).map(|last| now - last);
        state.longest = state.longest.max(pause.unwrap_or_default());
    }

    /// Waits for the next write, or until the pause is too long.
    pub(super) fn await_write(&self) {
        let began = Instant::now();
        let since = self.state().last.unwrap_or(began);
        while self.state().last.is_none_or(|last| last < began) && since.elapsed() <= pause_max() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the longest gap since the last call, including the current one.
    pub(super) fn take_longest(&self) -> Duration {
        let mut state = self.state();
        let present = state.last.map(|last| last.elapsed()).unwrap_or_default();
        std::mem::take(&mut state.longest).max(present)
    }

    /// Forgets the pauses so far, and measures from now on.
    pub(super) fn restart(&self) {
        *self.state() = State {
            last: Some(Instant::now()),
            longest: Duration::ZERO,
        };
    }
}
