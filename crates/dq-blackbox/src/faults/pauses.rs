//! The availability check: measures the gaps between acknowledged writes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The longest gap allowed while a majority is connected. An election takes up to 0.6 s here, and the simulator checks
/// such durations. This limit only detects a failover that does not happen, or that waits for TCP to give up after 30 s.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(25);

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
        while self.state().last.is_none_or(|last| last < began) && since.elapsed() <= PAUSE_MAX {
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
