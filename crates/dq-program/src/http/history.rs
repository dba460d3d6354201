//! Throughput and latency over the last hour, sampled from the counters of this node and the leader.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use dq_client::RequestReport;
use dq_server::metrics::BOUNDS_US;

use crate::json::array;
use crate::lock;

/// Time between two samples.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);

/// One hour of samples.
const SAMPLES_MAX: usize = 361;

/// The counters of each sample, the oldest first.
#[derive(Debug, Default)]
pub(super) struct History(Mutex<VecDeque<Sample>>);

#[derive(Debug)]
struct Sample {
    at: Instant,
    nodes: Vec<Counters>,
}

/// The counters of the node with this id.
pub(super) type Counters = (u64, RequestReport);

impl History {
    /// Records a sample.
    pub(super) fn record(&self, at: Instant, nodes: Vec<Counters>) {
        let mut samples = lock(&self.0);
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(Sample { at, nodes });
    }

    /// Returns one element per interval: seconds before `now`, writes per second, reads per second, and the 99th
    /// percentile latency of each in ms, or null.
    pub(super) fn json(&self, now: Instant) -> String {
        let samples = lock(&self.0);
        let intervals = samples.iter().zip(samples.iter().skip(1));
        array(intervals, |(before, after)| {
            let seconds = (after.at - before.at).as_secs_f64().max(0.001);
            let writes = Part::between(before, after, |requests| &requests.writes);
            let reads = Part::between(before, after, |requests| &requests.reads);
            format!(
                "[{:.0},{:.1},{:.1},{},{}]",
                now.saturating_duration_since(after.at).as_secs_f64(),
                writes.count as f64 / seconds,
                reads.count as f64 / seconds,
                writes.percentile(),
                reads.percentile()
            )
        })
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
    fn percentile(&self) -> String {
        if self.count == 0 {
            return "null".to_owned();
        }
        let wanted = self.count as f64 * 0.99;
        let (mut seen, mut lower) = (0.0, 0.0);
        // The last bucket has no bound.
        for (&count, &upper) in self.counts.iter().zip(&BOUNDS_US) {
            let (count, upper) = (count as f64, upper as f64);
            if seen + count >= wanted {
                let part = (wanted - seen) / count;
                return format!("{:.2}", (lower + (upper - lower) * part) / 1000.0);
            }
            (seen, lower) = (seen + count, upper);
        }
        format!("{:.2}", lower / 1000.0)
    }
}

#[cfg(test)]
mod tests {
    use dq_server::metrics::Histogram;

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
        assert_eq!(between(&before, &after).percentile(), "null");
        for micros in [200; 100] {
            after.record(micros);
        }
        assert_eq!(between(&before, &after).percentile(), "0.25");
        for micros in [2_000; 100] {
            after.record(micros);
        }
        assert_eq!(between(&before, &after).percentile(), "2.47");
        let mut slow = after;
        slow.record(9_000_000);
        assert_eq!(between(&after, &slow).percentile(), "5000.00");
    }

    #[test]
    fn a_new_leader_counts_from_its_second_sample_on() {
        let mut writes = Histogram::default();
        writes.record(200);
        let (first, mut second) = (sample(&writes), sample(&writes));
        second.nodes[0].0 = 2;
        let part = Part::between(&first, &second, |requests| &requests.writes);
        assert_eq!(part.count, 0);
    }
}
