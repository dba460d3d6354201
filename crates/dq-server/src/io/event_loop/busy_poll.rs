//! Adaptive busy polling.
//!
//! Waking a thread costs more than a point read. So while most events arrive within microseconds, as they do from a
//! client that waits for each response, the event loop spins briefly before blocking. It blocks immediately when the
//! node is idle or the CPUs have other work. It also blocks when there are many clients, because fewer and longer
//! iterations then gain more than spinning.

use std::io;
use std::time::Duration;

use mio::{Events, Poll};

use crate::io::sys::clock::now_micros;

/// The longest time to spin, in microseconds.
const SPIN_MICROS: u64 = 60;

/// How long a blocked thread takes to wake up, in microseconds.
const WAKEUP_MICROS: u64 = 40;

/// Spinning pays off if at least this many of the last 16 waits were short.
const SHORT_MIN: usize = 12;

/// Spinning pays off for up to this many event sources: one client, the other nodes and the log writer.
const SOURCES_MAX: u32 = 5;

/// A gap of this many microseconds between two polls means that another thread was using the CPU.
const PREEMPTED_MICROS: u64 = 20;

/// Decides whether to spin, based on the most recent waits.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    /// For each wait, a bitmask of its event sources, or 0 if the wait was long.
    sources: [u64; 16],
    next: usize,
}

impl BusyPoll {
    /// Waits up to `timeout` for events, and returns the time at which the wait ended. `since` is the end of the last
    /// iteration. Both times are in microseconds.
    ///
    /// # Errors
    /// See [`Poll::poll`].
    pub(crate) fn wait(
        &mut self,
        poll: &mut Poll,
        events: &mut Events,
        timeout: Duration,
        since: u64,
    ) -> io::Result<u64> {
        if timeout.is_zero() {
            return poll.poll(events, Some(timeout)).map(|()| since);
        }
        let should_spin = self.should_spin();
        if should_spin && let Some(now) = self.spin(poll, events, since)? {
            self.record(sources(events));
            return Ok(now);
        }
        poll.poll(events, Some(timeout))?;
        let now = now_micros();
        let is_short = !should_spin && now.saturating_sub(since) < SPIN_MICROS + WAKEUP_MICROS;
        self.record(if is_short { sources(events) } else { 0 });
        Ok(now)
    }

    /// Spins briefly. Returns the time of the poll that found events, if any did.
    fn spin(
        &mut self,
        poll: &mut Poll,
        events: &mut Events,
        since: u64,
    ) -> io::Result<Option<u64>> {
        let mut before = since;
        loop {
            poll.poll(events, Some(Duration::ZERO))?;
            if !events.is_empty() {
                return Ok(Some(before));
            }
            let now = now_micros();
            if now.saturating_sub(before) >= PREEMPTED_MICROS {
                self.sources = [0; 16];
                return Ok(None);
            }
            if now.saturating_sub(since) >= SPIN_MICROS {
                return Ok(None);
            }
            before = now;
        }
    }

    fn should_spin(&self) -> bool {
        let short = self.sources.iter().filter(|sources| **sources != 0);
        let all = self.sources.iter().fold(0, |all, sources| all | sources);
        short.count() >= SHORT_MIN && all.count_ones() <= SOURCES_MAX
    }

    fn record(&mut self, sources: u64) {
        self.sources[self.next] = sources;
        self.next = (self.next + 1) % self.sources.len();
    }
}

/// Returns a bitmask of the sources of these events.
fn sources(events: &Events) -> u64 {
    let bits = events.iter().map(|event| 1 << (event.token().0 % 64));
    bits.fold(0, |all, source: u64| all | source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spinning_needs_short_waits_and_few_sources() {
        let mut busy_poll = BusyPoll::default();
        assert!(!busy_poll.should_spin(), "nothing is known yet");
        for _ in 0..SHORT_MIN {
            busy_poll.record(1);
        }
        assert!(busy_poll.should_spin());
        for _ in 0..=16 - SHORT_MIN {
            busy_poll.record(0);
        }
        assert!(!busy_poll.should_spin());
        for client in 0..16 {
            busy_poll.record(1 << client);
        }
        assert!(!busy_poll.should_spin(), "there are many clients");
    }

    #[test]
    fn events_arrive_with_and_without_spinning() {
        let mut poll = Poll::new().expect("made");
        let waker = mio::Waker::new(poll.registry(), mio::Token(7)).expect("made");
        let mut events = Events::with_capacity(4);
        for sources in [[0; 16], [1; 16]] {
            let mut busy_poll = BusyPoll { sources, next: 0 };
            waker.wake().expect("woken");
            let long = Duration::from_secs(60);
            let waited = busy_poll.wait(&mut poll, &mut events, long, now_micros());
            waited.expect("no signal comes");
            assert_eq!(events.iter().count(), 1);
            let brief = Duration::from_millis(1);
            let waited = busy_poll.wait(&mut poll, &mut events, brief, now_micros());
            waited.expect("no signal comes");
            assert!(events.is_empty());
        }
    }
}
