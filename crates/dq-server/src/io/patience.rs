//! Waiting for events, for a moment without sleep where that pays.
//!
//! To wake a sleeping thread takes longer than to read a row. So while most events come within microseconds, as those of
//! a client that waits for each answer, the event loop asks for them again and again before it sleeps. An idle node
//! sleeps at once, and so does one whose processors have other work. With many clients, the sleep makes turns longer and
//! fewer, which is worth more.

use std::io;
use std::time::Duration;

use mio::{Events, Poll};

use super::clock::now_micros;

/// Longest time without sleep, µs.
const MOMENT: u64 = 60;

/// Time in which a sleeping thread notices an event, µs.
const WAKING: u64 = 40;

/// Short waits, of the last 16, from which on a moment without sleep pays.
const SHORT_MIN: usize = 12;

/// Sources of their events up to which it does: a client, other nodes, and the log writer.
const SOURCES_MAX: u32 = 5;

/// Time between two questions in which another thread must have had the processor, µs.
const DISTURBED: u64 = 20;

/// The last waits.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    /// The sources of each one's events, a bit for each; none if it was long.
    sources: [u64; 16],
    next: usize,
}

impl Patience {
    /// Waits for events up to `timeout`. The last turn ended at `since`, µs. Returns the end of the wait.
    ///
    /// # Errors
    /// As [`Poll::poll`].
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
        let pays = self.pays();
        if pays && let Some(now) = self.ask(poll, events, since)? {
            self.note(sources(events));
            return Ok(now);
        }
        poll.poll(events, Some(timeout))?;
        let now = now_micros();
        let is_short = !pays && now.saturating_sub(since) < MOMENT + WAKING;
        self.note(if is_short { sources(events) } else { 0 });
        Ok(now)
    }

    /// Asks for events for a moment. Returns the time of the question that has found some.
    fn ask(&mut self, poll: &mut Poll, events: &mut Events, since: u64) -> io::Result<Option<u64>> {
        let mut before = since;
        loop {
            poll.poll(events, Some(Duration::ZERO))?;
            if !events.is_empty() {
                return Ok(Some(before));
            }
            let now = now_micros();
            if now.saturating_sub(before) >= DISTURBED {
                self.sources = [0; 16];
                return Ok(None);
            }
            if now.saturating_sub(since) >= MOMENT {
                return Ok(None);
            }
            before = now;
        }
    }

    fn pays(&self) -> bool {
        let short = self.sources.iter().filter(|sources| **sources != 0);
        let all = self.sources.iter().fold(0, |all, sources| all | sources);
        short.count() >= SHORT_MIN && all.count_ones() <= SOURCES_MAX
    }

    fn note(&mut self, sources: u64) {
        self.sources[self.next] = sources;
        self.next = (self.next + 1) % self.sources.len();
    }
}

/// Returns a bit for each source of these events.
fn sources(events: &Events) -> u64 {
    let bits = events.iter().map(|event| 1 << (event.token().0 % 64));
    bits.fold(0, |all, source: u64| all | source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_pays_while_most_waits_are_short_and_for_few() {
        let mut patience = Patience::default();
        assert!(!patience.pays(), "nothing is known yet");
        for _ in 0..SHORT_MIN {
            patience.note(1);
        }
        assert!(patience.pays());
        for _ in 0..=16 - SHORT_MIN {
            patience.note(0);
        }
        assert!(!patience.pays());
        for client in 0..16 {
            patience.note(1 << client);
        }
        assert!(!patience.pays(), "there are many clients");
    }

    #[test]
    fn events_are_found_with_and_without_sleep() {
        let mut poll = Poll::new().expect("made");
        let waker = mio::Waker::new(poll.registry(), mio::Token(7)).expect("made");
        let mut events = Events::with_capacity(4);
        for sources in [[0; 16], [1; 16]] {
            let mut patience = Patience { sources, next: 0 };
            waker.wake().expect("woken");
            let long = Duration::from_secs(60);
            let waited = patience.wait(&mut poll, &mut events, long, now_micros());
            waited.expect("no signal comes");
            assert_eq!(events.iter().count(), 1);
            let brief = Duration::from_millis(1);
            let waited = patience.wait(&mut poll, &mut events, brief, now_micros());
            waited.expect("no signal comes");
            assert!(events.is_empty());
        }
    }
}
