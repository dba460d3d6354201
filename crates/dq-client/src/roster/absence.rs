//! How long a client has missed the members of a cluster without an identity. Unknown members may be the same cluster or a
//! stranger, so they must not be used while the known ones are merely restarting.

use std::time::{Duration, Instant};

/// How long the known members have to be gone before others take their place.
const TOTAL: Duration = Duration::from_secs(30);

/// The last part of that, during which the client must have kept asking. While it was idle, the cluster may have been back.
/// If it had to ask throughout, a client that is rarely used would always time out just too early.
const WATCHED: Duration = Duration::from_secs(10);

/// A client with a shorter timeout and few calls never asks for that long. This many attempts with idle time between them count instead.
const ATTEMPTS: u32 = 3;

/// A longer pause between two surveys means that the client was idle.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The times of consecutive surveys that have not found the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Absence {
    first: Instant,
    /// The first one since the client was last idle.
    watched_since: Instant,
    last: Instant,
    /// The number of runs of surveys, between which the client was idle.
    attempts: u32,
}

impl Absence {
    /// Adds a survey that ran from `began` to `ended`.
    pub(super) fn after_survey(before: Option<Absence>, began: Instant, ended: Instant) -> Absence {
        let watched = before.filter(|it| it.is_current(began));
        Absence {
            first: before.map_or(ended, |it| it.first),
            watched_since: watched.map_or(ended, |it| it.watched_since),
            last: ended,
            attempts: before.map_or(0, |it| it.attempts) + u32::from(watched.is_none()),
        }
    }

    /// Returns whether the cluster counts as gone for good.
    pub(super) fn is_final(&self, now: Instant) -> bool {
        self.is_current(now)
            && self.last - self.first >= TOTAL
            && (self.last - self.watched_since >= WATCHED || self.attempts >= ATTEMPTS)
    }

    fn is_current(&self, now: Instant) -> bool {
        now - self.last <= PAUSE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the absence is final at second `now`, after a survey in each second of these spans.
    fn is_final(spans: &[(u64, u64)], now: u64) -> bool {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let seconds = spans.iter().flat_map(|&(from, to)| from..=to);
        let add = |before, second| Some(Absence::after_survey(before, at(second), at(second)));
        seconds
            .fold(None, add)
            .is_some_and(|it| it.is_final(at(now)))
    }

    #[test]
    fn idle_time_does_not_prove_that_the_cluster_is_gone() {
        assert!(!is_final(&[(0, 29)], 30));
        assert!(is_final(&[(0, 30)], 30));
        assert!(!is_final(&[(0, 30)], 3600));
        assert!(!is_final(&[(0, 29), (3600, 3609)], 3609));
        assert!(is_final(&[(0, 29), (3600, 3610)], 3610));
    }

    #[test]
    fn client_with_short_and_rare_calls_gives_its_cluster_up() {
        assert!(!is_final(&[(0, 2), (10, 12), (20, 22)], 22));
        assert!(is_final(&[(0, 2), (10, 12), (20, 22), (30, 30)], 30));
        assert!(!is_final(&[(0, 2), (600, 602)], 602));
        assert!(is_final(&[(0, 2), (600, 602), (1200, 1200)], 1200));
    }
}
