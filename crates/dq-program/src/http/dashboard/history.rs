//! Throughput and latency over the last hour, sampled from the counters of this node and the leader.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use dq_os::lock;
use dq_server::internals::metrics::BOUNDS_US;
use dq_wire::RequestReport;

/// Time between two samples.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);

/// A latency of this many ms stands for any longer one too, since the last bucket has no bound.
pub(super) const LATENCY_MAX_MS: u64 = BOUNDS_US[BOUNDS_US.len() - 1] / 1000;

/// One hour of samples.
const SAMPLES_MAX: usize = 361;

/// The counters of each sample, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<VecDeque<Sample>>);

#[derive(Debug)]
struct Sample {
    at: Instant,
    nodes: Vec<Counters>,
}

/// The counters of the node with this id.
pub(crate) type Counters = (u64, RequestReport);

/// An interval's age in seconds, its writes and reads per second, and the 99th percentile latency of each in ms.
pub(crate) type Point = (u64, f64, f64, Option<f64>, Option<f64>);

impl History {
    /// Records a sample.
    pub(crate) fn record(&self, at: Instant, nodes: Vec<Counters>) {
        let mut samples = lock(&self.0);
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(Sample { at, nodes });
    }

    /// Returns one point per interval.
    pub(crate) fn points(&self, now: Instant) -> Vec<Point> {
        let samples = lock(&self.0);
        let intervals = samples.iter().zip(samples.iter().skip(1));
        let point = |(before, after): (&Sample, &Sample)| {
            let seconds = (after.at - before.at).as_secs_f64().max(0.001);
            let writes = Part::between(before, after, |requests| &requests.writes);
            let reads = Part::between(before, after, |requests| &requests.reads);
            let rate = |part: &Part| (part.count as f64 / seconds * 10.0).round() / 10.0;
            let age = now.saturating_duration_since(after.at).as_secs();
            (
                age,
                rate(&writes),
                rate(&reads),
                writes.percentile(),
                reads.percentile(),
            )
        };
        intervals.map(point).collect()
    }
}

/// The latency histogram of one interval.
struct Part {
    counts: [u64; BOUNDS_US.len() + 1],
    count: u64,
}

impl Part {
    /// Sums the differences for the nodes that appear in both samples.
    fn between(before: &Sample, after: &Sample, which: fn(&RequestReport) -> &Vec<u64>) -> Part {
        let mut counts = [0; BOUNDS_US.len() + 1];
        for (id, requests) in &after.nodes {
            let Some((_, earlier)) = before.nodes.iter().find(|(other, _)| other == id) else {
                continue;
            };
            let pairs = which(requests).iter().zip(which(earlier));
            for (count, (now, then)) in counts.iter_mut().zip(pairs) {
                // Saturate: counters reset when a node restarts, and another node may send any value.
                *count = now.saturating_sub(*then).saturating_add(*count);
            }
        }
        Part {
            count: counts.iter().copied().fold(0, u64::saturating_add),
            counts,
        }
    }

    /// Returns the 99th percentile in ms, interpolated within its bucket.
    fn percentile(&self) -> Option<f64> {
        let ms = |micros: f64| Some((micros / 10.0).round() / 100.0);
        if self.count == 0 {
            return None;
        }
        let wanted = self.count as f64 * 0.99;
        let (mut seen, mut lower) = (0.0, 0.0);
        // The last bucket has no bound.
        for (&count, &upper) in self.counts.iter().zip(&BOUNDS_US) {
            let (count, upper) = (count as f64, upper as f64);
            if seen + count >= wanted {
                let part = (wanted - seen) / count;
                return ms(lower + (upper - lower) * part);
            }
            (seen, lower) = (seen + count, upper);
        }
        ms(lower)
    }
}

#[cfg(test)]
mod tests {
    use dq_server::internals::metrics::Histogram;

    use super::*;

    /// Returns a sample with these writes of node 1.
    fn sample(writes: &Histogram) -> Sample {
        let mut requests = RequestReport::default();
        requests.writes = writes.counts.to_vec();
        Sample {
            at: Instant::now(),
            nodes: vec![(1, requests)],
        }
    }

    #[test]
    fn percentiles_lie_within_their_bucket() {
        let between = |before: &Histogram, after: &Histogram| {
            Part::between(&sample(before), &sample(after), |r| &r.writes)
        };
        let (before, mut after) = (Histogram::default(), Histogram::default());
        assert_eq!(between(&before, &after).percentile(), None);
        for micros in [200; 100] {
            after.record(micros);
        }
        assert_eq!(between(&before, &after).percentile(), Some(0.25));
        for micros in [2_000; 100] {
            after.record(micros);
        }
        assert_eq!(between(&before, &after).percentile(), Some(2.47));
        let mut slow = after;
        slow.record(9_000_000);
        assert_eq!(between(&after, &slow).percentile(), Some(5000.0));
    }

    #[test]
    fn new_leader_needs_two_samples() {
        let mut writes = Histogram::default();
        writes.record(200);
        let (first, mut second) = (sample(&writes), sample(&writes));
        second.nodes[0].0 = 2;
        let part = Part::between(&first, &second, |requests| &requests.writes);
        assert_eq!(part.count, 0);
    }
}
