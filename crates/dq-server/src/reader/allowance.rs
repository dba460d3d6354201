//! The CPU time that all watches of a node share.
//!
//! A run is paid for afterwards: the watch then rests until the node's debt, including that run, is paid off. So a watch
//! whose rows seldom change still responds at once. A resting watch stays due, and reads the latest state when it runs.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Mutex;

use dq_os::lock;

/// Watches may use 1/`SHARE` of the machine's CPUs.
const SHARE: u64 = 4;

/// The debt that causes no rest, in microseconds of elapsed time.
const BURST: u64 = 50_000;

/// An estimate of what a run costs besides its query, in microseconds: wake-ups, and the event loop's index of pages.
const OVERHEAD: u64 = 50;

#[derive(Debug)]
pub(super) struct Allowance {
    cpus: u64,
    debt: Mutex<Debt>,
}

/// Times are in microseconds.
#[derive(Debug, Default)]
struct Debt {
    paid_off_at: u64,
    /// When each resting watch may run again.
    rests: BinaryHeap<Reverse<u64>>,
}

impl Allowance {
    pub(super) fn new(cpus: usize) -> Allowance {
        Allowance {
            cpus: cpus as u64,
            debt: Mutex::default(),
        }
    }

    /// Charges a run of one of the node's `watches`, and returns when that watch may run again. Times are in microseconds.
    pub(super) fn charge(&self, began: u64, cpu_time: u64, watches: usize) -> u64 {
        let cost = ((cpu_time + OVERHEAD) * SHARE).div_ceil(self.cpus);
        let Debt { paid_off_at, rests } = &mut *lock(&self.debt);
        *paid_off_at = began.max(*paid_off_at) + cost;
        // Watches that were dropped leave their rests behind, which must not pile up.
        while rests
            .peek()
            .is_some_and(|end| end.0 <= began || rests.len() >= watches)
        {
            rests.pop();
        }
        // Each watch is sure of half an equal share, so a cheap one need not sit out the debt of an expensive one. It
        // shares only with those that rest, since idle watches use nothing.
        let own_share = began + 2 * cost * (rests.len() as u64 + 1);
        let rested = paid_off_at.saturating_sub(BURST).min(own_share);
        rests.push(Reverse(rested));
        rested
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const TEN_SECONDS: u64 = 10_000_000;

    /// Returns how often watches with these CPU times run in ten seconds on two CPUs, if they are always due. Another
    /// `idle` watches never run.
    fn runs(cpu_times: &[u64], idle: usize) -> Vec<u64> {
        let (allowance, mut runs) = (Allowance::new(2), vec![0; cpu_times.len()]);
        let mut next: BTreeSet<_> = (0..runs.len()).map(|watch| (0, watch)).collect();
        while let Some((now @ ..TEN_SECONDS, watch)) = next.pop_first() {
            runs[watch] += 1;
            let rested = allowance.charge(now, cpu_times[watch], runs.len() + idle);
            next.insert((rested.max(now + cpu_times[watch]), watch));
        }
        runs
    }

    #[test]
    fn watches_share_a_quarter_of_the_cpus_evenly() {
        for count in [20, 2000] {
            let runs = runs(&vec![200 - OVERHEAD; count], 5000);
            let percent = 100 * 200 * runs.iter().sum::<u64>() / (2 * TEN_SECONDS);
            assert!((24..=27).contains(&percent), "{percent} % for {count}");
            assert!(runs.iter().all(|it| it.abs_diff(runs[0]) <= 2));
        }
    }

    #[test]
    fn cheap_watch_does_not_wait_for_an_expensive_one() {
        for idle in [0, 5000] {
            let runs = runs(&[1_000_000, 50], idle);
            assert!(runs[0] >= 3 && runs[1] >= 10_000, "{runs:?}, {idle} idle");
        }
    }

    #[test]
    fn expensive_watches_are_charged_in_full() {
        for cheap in [0, 1, 20, 500] {
            let cpu_times = [vec![50_000; 10], vec![50; cheap]].concat();
            let runs = runs(&cpu_times, 5000).into_iter().zip(cpu_times);
            let used: u64 = runs.map(|(runs, time)| runs * (time + OVERHEAD)).sum();
            let percent = 100 * used / (2 * TEN_SECONDS);
            // The last run of each is still unpaid.
            assert!((24..=30).contains(&percent), "{percent} % with {cheap}");
        }
    }
}
