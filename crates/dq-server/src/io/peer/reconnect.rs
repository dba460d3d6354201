//! The reconnect policy for peer streams, and the messages queued while a peer is disconnected. It does no I/O, so the
//! event loop and the simulator share it.
//!
//! ```text
//!   idle ──message──▶ dialling ──▶ connected ──ends──▶ pause ──▶ idle
//!                        └──fails──▶ pause ──▶ idle
//! ```
//!
//! Reconnects use exponential backoff. The delay starts at one heartbeat interval and doubles while attempts fail or
//! streams close early, up to four heartbeats and at most one second. A leader that waited longer could lose its
//! leadership before reaching a member that has come back. Reconnecting is not immediate, because a stopping node
//! closes its streams before it stops accepting, and go-dqlite applications that handle their own connections panic if
//! a new one arrives in between. Only a follower that may have seen its leader crash
//! [skips the delay](Outbound::redial).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

/// The maximum backoff, as in C dqlite. A stream that lasts this long also resets the backoff.
pub const PAUSE_MS_MAX: u64 = 1000;

/// How many messages are queued for a disconnected peer.
const MESSAGES_UNCONNECTED: usize = 8;

/// How many bytes are queued for a disconnected peer. A single larger message is still kept.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// The outgoing stream of type `S` to each peer.
#[derive(Debug)]
pub struct Outbound<S> {
    peers: BTreeMap<u64, Peer<S>>,
    attempts: u64,
    /// The minimum and maximum backoff.
    backoff_ms: (u64, u64),
    /// How long to keep reconnecting a lost stream without a message to send. This is longer than an election, so that
    /// a cluster's first node that has lost its directory learns of the cluster before bootstrapping another one.
    reopen_ms: u64,
}

/// A stream to open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dial {
    /// The peer's id.
    pub peer: u64,
    /// Identifies the attempt. Only a peer's latest attempt counts.
    pub attempt: u64,
    /// The peer's address.
    pub address: String,
}

#[derive(Debug)]
struct Peer<S> {
    address: String,
    state: State<S>,
    /// The backoff after the next failure.
    backoff_ms: u64,
    /// Until this time, a lost stream is reconnected even without a message to send.
    reopen_until: u64,
    waiting: VecDeque<Vec<Bytes>>,
    /// When the newest message was queued.
    queued_at: u64,
}

#[derive(Debug)]
enum State<S> {
    Idle {
        retry_at: u64,
    },
    Dialling {
        attempt: u64,
    },
    /// `for_message` is set if a message was waiting for the stream.
    Connected {
        stream: S,
        since: u64,
        for_message: bool,
    },
}

impl<S> Peer<S> {
    /// Returns the time of the next attempt, if one is needed.
    fn retry_at(&self) -> Option<u64> {
        match self.state {
            State::Idle { retry_at } => {
                let wanted = !self.waiting.is_empty() || retry_at < self.reopen_until;
                wanted.then_some(retry_at)
            }
            _ => None,
        }
    }

    /// Schedules the next attempt and doubles the backoff, up to `longest` milliseconds. Returns the old stream.
    fn pause(&mut self, now: u64, longest: u64) -> Option<S> {
        let retry_at = now + self.backoff_ms;
        self.backoff_ms = (2 * self.backoff_ms).min(longest);
        match std::mem::replace(&mut self.state, State::Idle { retry_at }) {
            State::Connected { stream, .. } => Some(stream),
            _ => None,
        }
    }
}

impl<S> Outbound<S> {
    /// Returns an empty set of peers. `heartbeat_ms` is the leader's heartbeat interval, which scales the backoff.
    pub fn new(heartbeat_ms: u64) -> Outbound<S> {
        Outbound {
            peers: BTreeMap::new(),
            attempts: 0,
            backoff_ms: (
                heartbeat_ms.clamp(1, PAUSE_MS_MAX),
                (4 * heartbeat_ms).clamp(1, PAUSE_MS_MAX),
            ),
            reopen_ms: 20 * heartbeat_ms,
        }
    }

    /// Forgets a peer if its address has changed, and returns its stream.
    pub fn moved(&mut self, id: u64, address: &str) -> Option<S> {
        let known = self.peers.get(&id)?;
        if known.address == address {
            return None;
        }
        match self.peers.remove(&id)?.state {
            State::Connected { stream, .. } => Some(stream),
            _ => None,
        }
    }

    /// Returns the stream to a peer, if it is open.
    pub fn stream(&mut self, id: u64) -> Option<&mut S> {
        match &mut self.peers.get_mut(&id)?.state {
            State::Connected { stream, .. } => Some(stream),
            _ => None,
        }
    }

    /// Returns the open streams, each with its peer.
    pub fn streams(&mut self) -> impl Iterator<Item = (u64, &mut S)> {
        let peers = self.peers.iter_mut();
        peers.filter_map(|(id, peer)| match &mut peer.state {
            State::Connected { stream, .. } => Some((*id, stream)),
            _ => None,
        })
    }

    /// Queues a message until the peer is connected.
    pub fn wait(&mut self, now: u64, id: u64, address: &str, message: Vec<Bytes>) {
        let peer = self.peers.entry(id).or_insert_with(|| Peer {
            address: address.to_owned(),
            state: State::Idle { retry_at: now },
            backoff_ms: self.backoff_ms.0,
            reopen_until: 0,
            waiting: VecDeque::new(),
            queued_at: now,
        });
        peer.queued_at = now;
        peer.waiting.push_back(message);
        limit(&mut peer.waiting);
    }

    /// Returns the time at which [`Outbound::dial`] has something to do.
    pub fn deadline(&self) -> Option<u64> {
        self.peers.values().filter_map(Peer::retry_at).min()
    }

    /// Returns a stream to open now. Report the result with [`connected`](Outbound::connected) or
    /// [`ended`](Outbound::ended).
    pub fn dial(&mut self, now: u64) -> Option<Dial> {
        let mut peers = self.peers.iter_mut();
        let is_due = |peer: &Peer<S>| peer.retry_at().is_some_and(|at| at <= now);
        let (id, peer) = peers.find(|(_, peer)| is_due(peer))?;
        self.attempts += 1;
        peer.state = State::Dialling {
            attempt: self.attempts,
        };
        Some(Dial {
            peer: *id,
            attempt: self.attempts,
            address: peer.address.clone(),
        })
    }

    /// Ends the pause before the next attempt to reach a peer.
    pub fn redial(&mut self, now: u64, id: u64) {
        if let Some(peer) = self.peers.get_mut(&id)
            && let State::Idle { retry_at } = &mut peer.state
        {
            *retry_at = now;
            peer.reopen_until = peer.reopen_until.max(now + 1);
        }
    }

    /// Returns a peer's address, or an empty string if the peer is unknown.
    pub fn address(&self, id: u64) -> &str {
        self.peers.get(&id).map_or("", |peer| &peer.address)
    }

    /// Returns whether this is the peer's latest attempt and is still in progress.
    pub fn is_dialling(&self, id: u64, attempt: u64) -> bool {
        let state = self.peers.get(&id).map(|peer| &peer.state);
        matches!(state, Some(State::Dialling { attempt: last }) if *last == attempt)
    }

    /// Records a successful dial, and returns the messages that were queued for it.
    pub fn connected(&mut self, now: u64, id: u64, stream: S) -> VecDeque<Vec<Bytes>> {
        let Some(peer) = self.peers.get_mut(&id) else {
            return VecDeque::new();
        };
        peer.state = State::Connected {
            stream,
            since: now,
            for_message: !peer.waiting.is_empty(),
        };
        std::mem::take(&mut peer.waiting)
    }

    /// Records that a dial failed or a stream closed, and returns the stream.
    pub fn ended(&mut self, now: u64, id: u64) -> Option<S> {
        let peer = self.peers.get_mut(&id)?;
        if let State::Connected {
            since, for_message, ..
        } = peer.state
        {
            let has_lasted = now >= since + PAUSE_MS_MAX;
            // A different node at a former member's address closes every stream immediately, and must not be redialled
            // forever.
            if has_lasted || for_message {
                peer.reopen_until = now + self.reopen_ms;
            }
            if has_lasted {
                peer.backoff_ms = self.backoff_ms.0;
            }
        }
        // Raft repeats what it still needs, and a removed member must not be dialled forever.
        if now >= peer.queued_at + self.reopen_ms {
            peer.waiting.clear();
        }
        peer.pause(now, self.backoff_ms.1)
    }
}

/// Drops the oldest messages until the queue is within its limits.
fn limit(waiting: &mut VecDeque<Vec<Bytes>>) {
    let mut bytes: usize = waiting.iter().flatten().map(Bytes::len).sum();
    while waiting.len() > MESSAGES_UNCONNECTED || waiting.len() > 1 && bytes > WAITING_BYTES_MAX {
        let oldest = waiting.pop_front().unwrap_or_default();
        bytes -= oldest.iter().map(Bytes::len).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT_MS: u64 = 300;

    fn heartbeat() -> Vec<Bytes> {
        vec![Bytes::from_static(b"heartbeat"); 2]
    }

    /// Returns the time from `now` to the next dial, which must not happen before.
    fn pause(streams: &mut Outbound<()>, now: u64) -> u64 {
        let at = streams.deadline().expect("a message waits");
        assert_eq!(streams.dial(at - 1), None);
        assert_eq!(streams.dial(at).map(|dial| dial.peer), Some(2));
        assert_eq!(streams.deadline(), None, "it is being dialled");
        at - now
    }

    #[test]
    fn backoff_grows_until_a_stream_lasts() {
        let mut streams = Outbound::new(HEARTBEAT_MS);
        let mut now = 5000;
        streams.wait(now, 2, "b", heartbeat());
        assert_eq!(pause(&mut streams, now), 0);
        // Each stream's lifetime, and the backoff expected after it.
        for (lasts, want) in [
            (60_000, HEARTBEAT_MS),
            (0, 2 * HEARTBEAT_MS),
            (10, PAUSE_MS_MAX),
            (10, PAUSE_MS_MAX),
            (PAUSE_MS_MAX, HEARTBEAT_MS),
        ] {
            streams.connected(now, 2, ());
            now += lasts;
            streams.ended(now, 2).expect("it was open");
            streams.wait(now, 2, "b", heartbeat());
            let found = pause(&mut streams, now);
            assert_eq!(found, want, "after a stream of {lasts} ms");
            now += want;
        }
    }

    #[test]
    fn backoff_grows_while_dials_fail() {
        for (heartbeat_ms, longest) in [(HEARTBEAT_MS, PAUSE_MS_MAX), (30, 120)] {
            let mut streams = Outbound::new(heartbeat_ms);
            let mut now = 5000;
            streams.wait(now, 2, "b", heartbeat());
            assert_eq!(pause(&mut streams, now), 0);
            for want in [heartbeat_ms, 2 * heartbeat_ms, longest, longest] {
                assert_eq!(streams.ended(now, 2), None, "there was no stream");
                assert_eq!(pause(&mut streams, now), want);
                now += want;
            }
        }
    }

    #[test]
    fn lost_stream_is_redialled_for_twenty_heartbeats() {
        let mut streams = Outbound::new(30);
        streams.wait(1000, 2, "b", heartbeat());
        assert_eq!(pause(&mut streams, 1000), 0);
        assert_eq!(streams.connected(1000, 2, ()).len(), 1);
        streams.ended(5000, 2);
        let mut now = 5000;
        while streams.deadline().is_some() {
            now += pause(&mut streams, now);
            streams.ended(now, 2);
        }
        let last = now - 5000;
        assert!((600 - 120..600).contains(&last), "for {last} ms");
    }

    #[test]
    fn redialling_stops_if_peer_closes_every_stream() {
        let mut streams = Outbound::new(30);
        let mut now = 1000;
        streams.wait(now, 2, "b", heartbeat());
        while streams.deadline().is_some() {
            now += pause(&mut streams, now);
            streams.connected(now, 2, ());
            streams.ended(now, 2);
            assert!(now <= 1600);
        }
    }

    #[test]
    fn dead_peer_is_dialled_only_while_it_gets_messages() {
        let mut streams = Outbound::new(30);
        let mut now = 1000;
        streams.wait(now, 2, "b", heartbeat());
        while streams.deadline().is_some() {
            now += pause(&mut streams, now);
            streams.ended(now, 2);
            if now < 3000 {
                streams.wait(now, 2, "b", heartbeat());
            }
            assert!(now < 3720);
        }
        assert!(now > 3000);
        streams.wait(9000, 2, "b", heartbeat());
        assert!(streams.dial(9000).is_some());
        assert_eq!(streams.connected(9000, 2, ()).len(), 1);
    }

    #[test]
    fn redial_skips_one_pause() {
        let mut streams = Outbound::new(HEARTBEAT_MS);
        streams.wait(1000, 2, "b", heartbeat());
        assert_eq!(pause(&mut streams, 1000), 0);
        streams.connected(1000, 2, ());
        streams.redial(2000, 2);
        assert_eq!(streams.deadline(), None, "the stream is open");
        streams.ended(5000, 2);
        streams.redial(5000, 2);
        assert_eq!(pause(&mut streams, 5000), 0);
        streams.ended(5000, 2);
        assert_eq!(pause(&mut streams, 5000), 2 * HEARTBEAT_MS);
    }

    #[test]
    fn address_change_resets_peer() {
        let mut streams = Outbound::new(30);
        streams.wait(0, 2, "b", heartbeat());
        let old = streams.dial(0).expect("due");
        assert_eq!(streams.moved(2, "b"), None);
        assert!(streams.is_dialling(2, old.attempt));
        assert_eq!(streams.moved(2, "c"), None::<()>);
        streams.wait(0, 2, "c", heartbeat());
        let new = streams.dial(0).expect("due");
        assert_eq!(new.address, "c");
        assert!(!streams.is_dialling(2, old.attempt));
        assert!(streams.is_dialling(2, new.attempt));
        assert_eq!(streams.connected(0, 2, ()).len(), 1);
        assert_eq!(streams.moved(2, "b"), Some(()));
        assert!(streams.stream(2).is_none());
    }

    #[test]
    fn queue_for_disconnected_peer_is_bounded() {
        let large = Bytes::from(vec![0; WAITING_BYTES_MAX / 2]);
        let mut waiting = VecDeque::new();
        for count in 1..20 {
            waiting.push_back(heartbeat());
            limit(&mut waiting);
            assert_eq!(waiting.len(), count.min(MESSAGES_UNCONNECTED));
        }
        for _ in 0..3 {
            waiting.push_back(vec![large.clone()]);
            limit(&mut waiting);
        }
        assert_eq!(waiting.len(), 2, "as many as fit");
        waiting.push_back(vec![large.clone(), large.clone(), large]);
        limit(&mut waiting);
        assert_eq!(waiting.len(), 1, "the newest, however large");
    }
}
