//! Congestion control for the write pipeline.
//!
//! Small batches repeat pages that a large one would hold once, so pipelining trades bandwidth for latency. No fixed
//! limit suits both fast and slow links. The leader therefore times one entry per round trip to each follower, and
//! reduces the pipeline's depth when entries queue up. The slowest follower decides, even if the quorum does not need it:
//! otherwise it would fall ever further behind, and stall the writes when another one fails.

use std::collections::BTreeMap;

use dq_raft::PeerProgress;

/// The depth without congestion. See [`Head::is_due`](super::head::Head::is_due).
pub(super) const DEPTH_MAX: u64 = 16;

/// Delays up to this long are put down to scheduling and the clock's resolution.
const JITTER_MS: u64 = 2;

/// The state of the link to each follower.
#[derive(Debug, Default)]
pub(super) struct Congestion(BTreeMap<u64, Link>);

#[derive(Debug)]
struct Link {
    depth: u64,
    /// The round-trip time without queueing.
    base_ms: Option<u64>,
    sample: Option<Sample>,
}

/// An entry that is being timed.
#[derive(Debug)]
struct Sample {
    index: u64,
    sent_ms: u64,
    /// The follower had acknowledged all earlier entries.
    is_alone: bool,
}

impl Congestion {
    /// Records that entries were proposed, starting at `index`.
    pub(super) fn sent(&mut self, now: u64, peers: &[PeerProgress], index: u64) {
        self.0.retain(|id, _| peers.iter().any(|it| it.id == *id));
        for peer in peers {
            let link = self.0.entry(peer.id).or_insert(Link {
                depth: DEPTH_MAX,
                base_ms: None,
                sample: None,
            });
            link.sample.get_or_insert(Sample {
                index,
                sent_ms: now,
                is_alone: peer.match_index + 1 == index,
            });
        }
    }

    /// Records the acknowledgements, and returns the depth. Followers that are silent for `timeout_ms` do not count.
    pub(super) fn update(&mut self, now: u64, peers: &[PeerProgress], timeout_ms: u64) -> u64 {
        let depths = peers.iter().filter_map(|peer| {
            let link = self.0.get_mut(&peer.id)?;
            if let Some(sample) = link.sample.take_if(|it| it.index <= peer.match_index) {
                link.adjust(now.saturating_sub(sample.sent_ms), sample.is_alone);
            }
            (now.saturating_sub(peer.last_contact_ms?) < timeout_ms).then_some(link.depth)
        });
        depths.min().unwrap_or(DEPTH_MAX)
    }
}

impl Link {
    /// Additive increase, multiplicative decrease.
    fn adjust(&mut self, took_ms: u64, is_alone: bool) {
        let base = took_ms.min(match self.base_ms {
            // It did not queue, so the route may have become longer. But one outage must not set the standard.
            Some(base) if is_alone => 2 * base + JITTER_MS,
            Some(base) => base,
            None => took_ms,
        });
        self.base_ms = Some(base);
        self.depth = if took_ms > base + base / 4 + JITTER_MS {
            self.depth * base / took_ms
        } else {
            DEPTH_MAX.min(self.depth + 1)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT_MS: u64 = 1000;

    /// Sends an entry every `gap` ms to a near follower and a far one, whose round-trip time depends on when the entry
    /// is sent. Returns the depth after three seconds.
    fn depth(gap: u64, far: fn(u64) -> u64) -> u64 {
        let mut peers = [2, 3].map(|id| PeerProgress {
            id,
            match_index: 0,
            next_index: 0,
            last_contact_ms: None,
        });
        let (mut congestion, mut depth) = (Congestion::default(), 0);
        for now in 0..3000 {
            for (peer, delay) in peers.iter_mut().zip([|_| 1, far]) {
                while peer.match_index * gap + delay(peer.match_index * gap) <= now {
                    peer.match_index += 1;
                    peer.last_contact_ms = Some(now);
                }
            }
            depth = congestion.update(now, &peers, TIMEOUT_MS);
            if now % gap == 0 {
                congestion.sent(now, &peers, now / gap + 1);
            }
        }
        depth
    }

    #[test]
    fn distance_is_not_congestion() {
        assert_eq!(depth(2, |at| 100 + at % 7), DEPTH_MAX);
        assert_eq!(depth(50, |at| if at < 500 { 1 } else { 40 }), DEPTH_MAX);
    }

    #[test]
    fn one_queue_stops_pipelining_until_it_drains_or_its_follower_fails() {
        assert_eq!(depth(2, |at| 20 + at / 10), 0);
        let drains = |at| if at < 1000 { 20 + at / 10 } else { 20 };
        assert_eq!(depth(2, drains), DEPTH_MAX);
        let fails = |at| if at < 1000 { 20 + at / 10 } else { 9000 };
        assert_eq!(depth(2, fails), DEPTH_MAX);
    }
}
