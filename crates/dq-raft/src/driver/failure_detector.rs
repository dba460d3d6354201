//! A failure detector that starts an election long before Raft's election timeout does.
//!
//! It is a second timer next to that of raft-rs, so everything that is derived from the election timeout keeps its
//! duration. All it can do is make a follower forget its leader and start a pre-vote. The leader is therefore deposed only
//! if a majority suspects it, and never while a follower of that majority has granted it a lease.
//!
//! The leader sends *fast heartbeats* to the voters that have a detector, and marks them unless some voter lacks one. A
//! follower that receives marked heartbeats suspects the leader in two cases:
//!
//! - *Crash.* The leader's stream to it has closed, and its own attempt to connect to the leader has failed. Either alone
//!   is what a reset, a firewall or a restarting proxy looks like.
//! - *Silence.* No byte has arrived for three times the longest recent gap, within [`SILENCE_MS_MIN`] and
//!   [`SILENCE_MS_MAX`]. Time in which the follower itself did not run is not counted.
//!
//! A network that resets and refuses everything for a moment looks like a crash. A node that learns of such a false alarm
//! ignores its detector until there has been none for [`MEMORY_MS`], which prevents repeated elections.
//!
//! Candidates are staggered by 20 ms, in order of their ids. If two requests cross, the node with the shorter log withdraws,
//! or else the one with the higher id. If an election fails anyway, Raft's own timer repeats it.

use bytes::Bytes;
use dq_wire::{BARRIER_PAYLOAD, EntryKind};
use raft::StateRole;

use super::Driver;
use super::lost_log::rank;
use crate::log::cache::EntryId;
use crate::membership::voters;
use crate::message::{AppendEntries, HeartbeatSeq, Message, RequestVote};
use crate::translate::{self, PeerState};

/// Interval of fast heartbeats.
const HEARTBEAT_MS: u64 = 100;

/// Shortest silence after which the leader is suspected.
pub(super) const SILENCE_MS_MIN: u64 = 500;

/// A leader renews leases that have less than this left. Raft's own heartbeats are too rare for short leases.
const RENEWAL_MS: u64 = 300;

/// Time in which an election normally ends.
const ELECTION_MS: u64 = 500;

/// Longest silence that recent gaps can excuse, so that one outage does not turn the detector off.
const SILENCE_MS_MAX: u64 = 1_500;

/// Shortest silence after the leader's stream has closed: a live leader needs time to reconnect.
const RECONNECT_MS: u64 = 1_500;

/// Interval at which a follower checks that it still runs, while it hears nothing.
const CHECK_MS: u64 = 150;

/// A follower stops watching a leader that has sent only unmarked appends for this long.
const MARK_MS: u64 = 1_000;

/// Delay between the first pre-votes of two followers.
const STAGGER_MS: u64 = 20;

/// Time for which gaps and false alarms are remembered at least.
const MEMORY_MS: u64 = 60_000;

/// The state of the detector. Times are in ms.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    pub(super) is_enabled: bool,
    next_heartbeat: u64,
    /// A stream has broken so recently that losing leadership before this time counts as a false alarm.
    disturbed_until: u64,
    /// Suspicions are not acted on before this time.
    ignored_until: u64,
    /// The election that follows the last suspicion should have ended by this time.
    elected_by: u64,
    gaps: RecentMaximum,
    watch: Option<Watch>,
    /// The last leader that was suspected, to recognize a false alarm.
    suspected: Option<Watch>,
    retry: Option<Retry>,
}

/// What a follower has observed of the leader of one term.
#[derive(Debug, Clone, Copy, Default)]
struct Watch {
    leader: u64,
    term: u64,
    marked_at: u64,
    /// The leader's last sign of life, moved forward by the time in which this node did not run.
    silent_since: u64,
    checked_at: u64,
    /// The last sign of life was the end of a stream from the leader.
    is_closed: bool,
    /// An immediate reconnect may be requested.
    may_redial: bool,
    /// A stream to the leader has been opened since its own ended.
    has_reopened: bool,
    outbound: Connection,
}

/// The state of a stream to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Connection {
    #[default]
    Open,
    Lost,
    Refused,
}

/// The next pre-vote of a follower that suspects the leader of `term`.
#[derive(Debug, Clone, Copy)]
struct Retry {
    term: u64,
    at: u64,
    backoff: u64,
}

/// The largest value of the current period of [`MEMORY_MS`] and of the one before.
#[derive(Debug, Default)]
struct RecentMaximum {
    current: u64,
    previous: u64,
    period_end: u64,
}

impl RecentMaximum {
    fn record(&mut self, now: u64, value: u64) {
        if now >= self.period_end {
            let is_adjacent = now < self.period_end + MEMORY_MS;
            self.previous = if is_adjacent { self.current } else { 0 };
            (self.current, self.period_end) = (0, now + MEMORY_MS);
        }
        self.current = self.current.max(value);
    }

    fn get(&self) -> u64 {
        self.current.max(self.previous)
    }
}

impl Watch {
    /// Discounts the time by which this check is late: the leader may have been stalled together with this node.
    fn check(&mut self, now: u64) {
        self.silent_since += now.saturating_sub(self.checked_at + CHECK_MS);
        self.checked_at = now;
    }

    fn shows_crash(&self) -> bool {
        self.is_closed && self.outbound == Connection::Refused
    }
}

/// Returns whether a voter gets fast heartbeats. One that is being sent a snapshot would refuse them, which looks like refusing
/// the snapshot.
fn watches(peer: &PeerState) -> bool {
    peer.features.failure_detector && peer.snapshot.is_none()
}

impl Driver {
    /// Enables the failure detector; before [`Driver::start`]. Its durations are meant for the default timeouts.
    pub fn with_failure_detector(mut self) -> Driver {
        self.detector.is_enabled = true;
        self
    }

    /// Reports that bytes have arrived from a peer. Heartbeats wait behind a large entry, so a part of one counts too.
    pub fn bytes_arrived(&mut self, now_ms: u64, from: u64) {
        let FailureDetector { watch, gaps, .. } = &mut self.detector;
        if let Some(watch) = watch.as_mut().filter(|watch| watch.leader == from) {
            let now = now_ms.max(watch.checked_at);
            watch.check(now);
            gaps.record(now, now - watch.silent_since);
            (watch.silent_since, watch.is_closed) = (now, false);
        }
    }

    /// Reports that a stream from a peer has ended, which shows that its machine still runs.
    pub fn stream_closed(&mut self, now_ms: u64, from: u64) {
        self.bytes_arrived(now_ms, from);
        if let Some(watch) = self.detector.watch.as_mut().filter(|w| w.leader == from) {
            (watch.is_closed, watch.may_redial, watch.has_reopened) = (true, true, false);
        }
    }

    /// Reports that an attempt to connect to a peer has failed.
    pub fn dial_failed(&mut self, id: u64) {
        self.note_connection(id, Connection::Refused);
    }

    /// Returns the leader when the streams in both directions have ended. Reconnecting at once shows whether it has crashed.
    pub fn take_redial(&mut self) -> Option<u64> {
        let watch = self.detector.watch.as_mut()?;
        let is_due = watch.is_closed && watch.outbound == Connection::Lost;
        (is_due && std::mem::take(&mut watch.may_redial)).then_some(watch.leader)
    }

    /// Returns whether the leader seems to have failed just now, so that there should soon be another. This lasts only
    /// as long as a lease and an election take, since there may be no majority left.
    pub fn expects_new_leader(&self, now_ms: u64) -> bool {
        match self.current_watch() {
            Some(watch) => {
                let end = watch.silent_since + SILENCE_MS_MIN + ELECTION_MS;
                let is_cut_off = watch.is_closed && watch.outbound != Connection::Open;
                is_cut_off && (self.detector.ignored_until..end).contains(&now_ms)
            }
            None => self.leader_id() == 0 && now_ms < self.detector.elected_by,
        }
    }

    /// Returns whether this node is a follower with a detector and a vote that has no leader to watch yet.
    pub fn awaits_fast_heartbeat(&self) -> bool {
        let could_watch = self.detector.is_enabled && self.raw.raft.promotable();
        could_watch && self.leadership.is_none() && self.current_watch().is_none()
    }

    pub(super) fn note_connection(&mut self, id: u64, state: Connection) {
        if let Some(watch) = self.detector.watch.as_mut().filter(|w| w.leader == id) {
            watch.outbound = state;
            // A dying process may close its listener last, so the first attempt can succeed, and a second has to decide.
            if state == Connection::Open && !std::mem::replace(&mut watch.has_reopened, true) {
                watch.may_redial = true;
            }
        }
        if state == Connection::Lost && self.leadership.is_some() {
            // A leader without a majority steps down within two election timeouts.
            self.detector.disturbed_until = self.clock.now() + 2 * self.options.election_timeout_ms;
        }
    }

    /// Notes the end of a leadership. If broken streams have caused it, the followers took them for a crash.
    pub(super) fn note_deposed(&mut self) {
        let now = self.clock.now();
        if self.transfer.is_none() && now < self.detector.disturbed_until {
            self.detector.ignored_until = now + MEMORY_MS;
        }
    }

    /// Notes an append of any term, before it is handled.
    pub(super) fn watch_append(&mut self, from: u64, append: &AppendEntries) {
        let now = self.clock.now();
        let is_sender = |watch: &mut Watch| (watch.leader, watch.term) == (from, append.term);
        if let Some(watch) = self.detector.suspected.take_if(is_sender) {
            self.note_false_alarm(&watch);
        }
        if !self.detector.is_enabled || append.term < self.raw.raft.term {
            return;
        }
        self.bytes_arrived(now, from);
        let detector = &mut self.detector;
        detector.retry = None;
        (detector.watch).take_if(|watch| !is_sender(watch) || watch.marked_at + MARK_MS < now);
        if append.stamp == HeartbeatSeq::FAST_HEARTBEAT {
            if detector.watch.is_none() {
                let id = self.options.id;
                ::log::debug!("node {id}: the failure detector watches node {from}");
            }
            let watch = detector.watch.get_or_insert(Watch {
                leader: from,
                term: append.term,
                silent_since: now,
                checked_at: now,
                ..Watch::default()
            });
            watch.marked_at = now;
        }
    }

    fn note_false_alarm(&mut self, watch: &Watch) {
        let now = self.clock.now();
        let gap = now.saturating_sub(watch.silent_since);
        if gap >= 2 * self.options.election_timeout_ms {
            return; // a real outage: no timeout would have outlasted it
        }
        if watch.is_closed {
            self.detector.ignored_until = now + MEMORY_MS;
        } else {
            self.detector.gaps.record(now, gap);
        }
    }

    /// Lets another candidate go first, if this node is about to grant its pre-vote. Of two whose requests cross, the one
    /// with the longer log goes first, or else the one with the lower id.
    pub(super) fn give_way(&mut self, request: &RequestVote) {
        let term = self.raw.raft.term;
        if self.pending_retry().is_none() || !request.pre_vote || request.term != term + 1 {
            return;
        }
        let theirs = EntryId {
            index: request.last_index,
            term: request.last_term,
        };
        let stands = self.raw.raft.state == StateRole::PreCandidate;
        let loses_tie = !stands || request.candidate < self.options.id;
        let order = rank(theirs).cmp(&rank(self.view().last));
        if order.is_gt() || order.is_eq() && loses_tie {
            self.call(|raw| raw.raft.become_follower(term, 0));
            if let Some(retry) = &mut self.detector.retry {
                retry.at = self.clock.now() + SILENCE_MS_MIN;
            }
        }
    }

    /// Returns the time at which [`Driver::run_detector`] has something to do.
    pub(super) fn detector_deadline(&self) -> u64 {
        if self.leadership.is_some() {
            let is_wanted = self.detector.is_enabled && self.watching_voters().next().is_some();
            return if is_wanted {
                self.detector.next_heartbeat
            } else {
                u64::MAX
            };
        }
        if let Some(watch) = self.current_watch() {
            return self.suspect_at(watch).min(watch.checked_at + CHECK_MS);
        }
        let retry = self.pending_retry().filter(|_| self.disk_is_idle());
        retry.map_or(u64::MAX, |retry| retry.at)
    }

    /// Sends fast heartbeats, suspects the leader, or starts a pre-vote, whichever is due.
    pub(super) fn run_detector(&mut self) {
        let now = self.clock.now();
        if self.detector_deadline() > now {
            return;
        }
        if self.leadership.is_some() {
            return self.send_fast_heartbeats();
        }
        if let Some(mut watch) = self.current_watch().copied() {
            watch.check(now);
            self.detector.watch = Some(watch);
            if self.suspect_at(&watch) <= now {
                self.suspect(watch);
            }
        } else if let Some(retry) = self.pending_retry() {
            let next = Retry {
                at: now + retry.backoff,
                backoff: 2 * retry.backoff,
                ..retry
            };
            self.detector.retry = (next.backoff < self.options.election_timeout_ms).then_some(next);
            self.campaign();
        }
    }

    /// Returns the watch, if this node still follows that leader and has a vote.
    fn current_watch(&self) -> Option<&Watch> {
        let raft = &self.raw.raft;
        let watch = self.detector.watch.as_ref()?;
        let follows = (watch.leader, watch.term) == (raft.leader_id, raft.term);
        (follows && raft.promotable() && !self.has_lost_log()).then_some(watch)
    }

    /// Returns the next pre-vote. There is none once a real election has begun: that may take long on slow disks, and
    /// Raft's own timer repeats it if it fails.
    fn pending_retry(&self) -> Option<Retry> {
        let raft = &self.raw.raft;
        let retry = self.detector.retry.filter(|retry| retry.term == raft.term);
        retry.filter(|_| raft.leader_id == 0)
    }

    /// Returns the time from which the leader is suspected unless it is heard before.
    fn suspect_at(&self, watch: &Watch) -> u64 {
        let adapted = (3 * self.detector.gaps.get()).min(SILENCE_MS_MAX);
        let silence = match watch.is_closed {
            _ if watch.shows_crash() => 0,
            true => adapted.max(RECONNECT_MS),
            false => adapted.max(SILENCE_MS_MIN),
        };
        (watch.silent_since + silence).max(self.granted_until())
    }

    fn suspect(&mut self, watch: Watch) {
        let (id, now) = (self.options.id, self.clock.now());
        self.detector.suspected = self.detector.watch.take();
        if now < self.detector.ignored_until {
            return;
        }
        self.detector.elected_by = now + ELECTION_MS;
        let leader = self.configuration().name(watch.leader);
        if watch.shows_crash() {
            ::log::info!("node {id}: the leader, {leader}, has closed its connections");
        } else {
            let silence = now.saturating_sub(watch.silent_since);
            ::log::info!("node {id}: the leader, {leader}, has been silent for {silence} ms");
        }
        let followers = || voters(self.configuration()).filter(|voter| *voter != watch.leader);
        let before = followers().filter(|voter| *voter < id).count();
        self.detector.retry = Some(Retry {
            term: watch.term,
            at: now + before as u64 * STAGGER_MS,
            backoff: followers().count() as u64 * STAGGER_MS,
        });
        // Without a leader, raft-rs answers the other followers' requests.
        self.call(|raw| raw.raft.become_follower(watch.term, 0));
    }

    /// Returns the other voters that have answered this leader.
    fn responsive_voters(&self) -> impl Iterator<Item = (u64, &PeerState)> {
        let peers = voters(self.configuration()).filter_map(|id| Some((id, self.peers.get(&id)?)));
        peers.filter(|(_, peer)| peer.runs_dq.is_some())
    }

    /// Returns the voters that get fast heartbeats.
    fn watching_voters(&self) -> impl Iterator<Item = u64> {
        let voters = self.responsive_voters();
        voters.filter(|(_, peer)| watches(peer)).map(|(id, _)| id)
    }

    /// Returns whether a majority has answered this leader within the last two heartbeats. If not, it is probably cut off.
    pub fn hears_majority(&self, now_ms: u64) -> bool {
        self.majority(|id| {
            let is_fast = self.detector.is_enabled && self.peers.get(&id).is_some_and(watches);
            let interval = if is_fast {
                HEARTBEAT_MS
            } else {
                self.options.heartbeat_ms
            };
            let heard_at = self.contacts.get(&id);
            heard_at.is_some_and(|at| now_ms <= at + 2 * interval)
        })
    }

    /// Appends a barrier if a voter that has just responded needs one before its heartbeats can be marked again. In an
    /// idle cluster, its detector would otherwise stay off.
    pub(super) fn resume_marking(&mut self, id: u64) {
        if self.detector.is_enabled
            && self.needs_entry_to_number(id)
            && self.watching_voters().any(|voter| voter == id)
            && !self.is_out_of_space()
            && !self.is_leaving()
        {
            let payload = Bytes::from_static(&BARRIER_PAYLOAD).into();
            // If this fails, the next response tries again.
            let _ = self.append(vec![(EntryKind::Barrier, payload)]);
        }
    }

    fn send_fast_heartbeats(&mut self) {
        self.detector.next_heartbeat = self.clock.now() + HEARTBEAT_MS;
        let all_detect = (self.responsive_voters()).all(|(_, peer)| peer.features.failure_detector);
        let renews = self.needs_lease_beyond(self.clock.now() + RENEWAL_MS);
        for id in self.watching_voters().collect::<Vec<_>>() {
            // The mark takes the place of the sequence number, so a renewal needs a heartbeat of its own.
            if renews
                && self.numbers_heartbeats(id)
                && let Some(mut append) = self.heartbeat_for(id)
            {
                append.stamp = self.stamp(id);
                self.send_when_durable(id, Message::AppendEntries(append));
            }
            if let Some(mut append) = self.heartbeat_for(id) {
                // Like a sequence number, the mark must not reach C dqlite.
                if all_detect && self.numbers_heartbeats(id) {
                    append.stamp = HeartbeatSeq::FAST_HEARTBEAT;
                }
                self.send_when_durable(id, Message::AppendEntries(append));
            }
        }
    }

    /// Returns a heartbeat for a follower, apart from those of raft-rs.
    pub(super) fn heartbeat_for(&mut self, id: u64) -> Option<AppendEntries> {
        let mut peer = self.peers.remove(&id).unwrap_or_default();
        let progress = self.raw.raft.prs().get(id);
        let append =
            progress.and_then(|pr| translate::heartbeat_out(&self.view(), &mut peer, pr.into()));
        self.peers.insert(id, peer);
        append
    }
}
