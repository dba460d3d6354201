//! The CPU time that all watches of a node share.
//!
//! A run is paid for afterwards: the watch then rests until the node's debt, including that run, is paid off. So a watch
//! whose rows seldom change still responds at once. A resting watch stays due, and reads the latest state when it runs.

use std::sync::Mutex;

use crate::io::sys::threads::lock;

/// Watches may use 1/`SHARE` of the machine's CPUs.
const SHARE: u64 = 4;

/// The debt that causes no rest, in microseconds of elapsed time.
const BURST: u64 = 50_000;

/// An estimate of what a run costs besides its query, in microseconds: wake-ups, and the event loop's index of pages.
const OVERHEAD: u64 = 50;

#[derive(Debug)]
pub(super) struct Allowance {
    cpus: u64,
    /// When the debt is paid off, in microseconds.
    paid_off_at: Mutex<u64>,
}

impl Allowance {
    pub(super) fn new(cpus: usize) -> Allowance {
        Allowance {
            cpus: cpus as u64,
            paid_off_at: Mutex::default(),
        }
    }

    /// Charges a run of one of the node's `watches`, and returns when that watch may run again. Times are in microseconds.
    pub(super) fn charge(&self, began: u64, cpu_time: u64, watches: usize) -> u64 {
        let cost = ((cpu_time + OVERHEAD) * SHARE).div_ceil(self.cpus);
        let mut paid_off_at = lock(&self.paid_off_at);
        *paid_off_at = began.max(*paid_off_at) + cost;
        // Each watch is sure of half an equal share, so a cheap one need not sit out the debt of an expensive one.
        let own_share = began + 2 * cost * watches as u64;
        paid_off_at.saturating_sub(BURST).min(own_share)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const TEN_SECONDS: u64 = 10_000_000;

    /// Returns how often watches with these CPU times run in ten seconds on two CPUs, if they are always due.
    fn runs(cpu_times: &[u64]) -> Vec<u64> {
        let (allowance, mut runs) = (Allowance::new(2), vec![0; cpu_times.len()]);
        let mut next: BTreeSet<_> = (0..runs.len()).map(|watch| (0, watch)).collect();
        while let Some((now @ ..TEN_SECONDS, watch)) = next.pop_first() {
            runs[watch] += 1;
            let rested = allowance.charge(now, cpu_times[watch], runs.len());
            next.insert((rested.max(now + cpu_times[watch]), watch));
        }
        runs
    }

    #[test]
    fn watches_share_a_quarter_of_the_cpus_evenly() {
        for count in [20, 2000] {
            let runs = runs(&vec![200 - OVERHEAD; count]);
            let percent = 100 * 200 * runs.iter().sum::<u64>() / (2 * TEN_SECONDS);
            assert!((24..=27).contains(&percent), "{percent} % for {count}");
            assert!(runs.iter().all(|it| it.abs_diff(runs[0]) <= 2));
        }
    }

    #[test]
    fn cheap_watch_does_not_wait_for_an_expensive_one() {
        let runs = runs(&[1_000_000, 50]);
        assert!(runs[0] >= 3 && runs[1] >= 10_000, "{runs:?}");
    }
}
