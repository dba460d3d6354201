//! The rate limit for failed logins, and for log messages.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// A token bucket for each key.
#[derive(Debug)]
pub(super) struct RateLimit<K> {
    burst: u32,
    /// The time in which a bucket regains one token.
    interval: Duration,
    /// When each bucket will be full again. Full ones need no entry.
    full_at: HashMap<K, Instant>,
}

impl<K: Hash + Eq> RateLimit<K> {
    /// Allows `burst` events at once, and then one per `interval`.
    pub(super) fn new(burst: u32, interval: Duration) -> RateLimit<K> {
        RateLimit {
            burst,
            interval,
            full_at: HashMap::new(),
        }
    }

    pub(super) fn allows(&self, key: &K, now: Instant) -> bool {
        let full_at = self.full_at.get(key);
        full_at.is_none_or(|at| *at <= now + self.interval * (self.burst - 1))
    }

    /// Takes a token.
    pub(super) fn record(&mut self, key: K, now: Instant) {
        if self.full_at.len() == self.full_at.capacity() {
            self.full_at.retain(|_, at| *at > now);
            // Otherwise a map that stays almost full would be scanned on every call.
            self.full_at.reserve(self.full_at.len());
        }
        let at = self.full_at.entry(key).or_insert(now);
        *at = now.max(*at) + self.interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn burst_is_followed_by_steady_rate() {
        let (mut limit, start) = (RateLimit::new(3, SECOND), Instant::now());
        for (seconds, wanted) in [(0, 3), (1, 1), (3, 2), (100, 3)] {
            let now = start + SECOND * seconds;
            for _ in 0..wanted {
                assert!(limit.allows(&'a', now), "at {seconds} s");
                limit.record('a', now);
            }
            assert!(!limit.allows(&'a', now), "at {seconds} s");
            assert!(limit.allows(&'b', now));
        }
    }

    #[test]
    fn full_buckets_are_forgotten() {
        let (mut limit, start) = (RateLimit::new(3, SECOND), Instant::now());
        for key in 0..10_000 {
            limit.record(key, start + SECOND * key);
        }
        assert!(limit.full_at.len() < 100);
    }
}
