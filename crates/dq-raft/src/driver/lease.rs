//! Leader leases. A follower grants a lease by promising not to vote for a while, and a leader that holds leases from a
//! quorum serves reads without a round trip.
//!
//! ```text
//!  leader    heartbeat 8, sent at s ----> follower: grants a lease of L ms, from the receipt on
//!            |<-- acknowledges 8, L ------|
//!            the lease expires here at s + 0.9 L, before it does there
//! ```
//!
//! The leader passes parts of its lease on to the members that read: see [`read_lease`](super::read_lease).
//!
//! This relies on clocks: a machine that is suspended with its clock frozen may serve stale reads for the rest of a
//! lease.
//!
//! Invariants:
//! - Lease expiries are evaluated for each read, against the configuration in effect at that time. A single cached
//!   expiry would be wrong after two membership changes.
//! - While its lease is running, a follower neither votes nor campaigns. After a restart it waits out the longest lease
//!   that it could have granted. Only the leader of the current term can end a lease early.
//! - That leader also ends leases granted to earlier leaders, which are useless by then. A quorum voted for the current
//!   leader, so their leases had expired, and none of them will grant an earlier leader another. Any quorum that could
//!   confirm a read for an earlier leader includes one of them.
//! - Releasing the leases before a leadership transfer is final for the term. Otherwise a delayed release could end a
//!   lease granted after the transfer had failed.

use std::collections::BTreeMap;

use super::failure_detector::SILENCE_MS_MIN;
use super::read_index::ReadMode;
use super::read_lease::LEASE_MS_MAX;
use super::{Driver, Options};
use crate::message::{AppendEntries, AppendEntriesResult, HeartbeatAck, Message};

/// Settings for reads and leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadOptions {
    /// How this node serves reads, and whether it grants leases.
    pub mode: ReadMode,
    /// The maximum lease length found on disk at startup, or 0 if there was none. The node neither votes nor campaigns
    /// for this long after it starts.
    pub lease_found_ms: u64,
    /// The maximum lease length that is durable now. No lease is granted for longer. [`Driver::lease_bound_wanted`]
    /// requests a change.
    pub lease_bound_ms: u64,
}

impl ReadOptions {
    /// Returns the longest lease that a node with these timeouts grants in [`ReadMode::Lease`].
    pub fn lease_ms(options: &Options) -> u64 {
        let two_ticks = 2 * (options.heartbeat_ms / 5).max(1);
        let election = options.election_timeout_ms.saturating_sub(two_ticks);
        election.min(3 * options.heartbeat_ms)
    }
}

/// The leases that a leader holds.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// When each follower's lease expires, in ms.
    expiry: BTreeMap<u64, u64>,
    /// The same without an allowance for clock drift, which the margin of a read lease includes.
    promised: BTreeMap<u64, u64>,
    /// Whether the leases are released for the rest of the term.
    pub(super) released: bool,
}

/// The lease that a follower has granted.
#[derive(Debug, Default)]
pub(super) struct Granted {
    until: u64,
    /// When the leases granted by the previous process have certainly expired.
    held_until: u64,
    /// A lease length that could not be granted because it exceeds the durable bound, in ms.
    wanted: u64,
    /// The acknowledgement to attach to the next response to this leader.
    acknowledgement: Option<(u64, HeartbeatAck)>,
}

/// The state of leases.
#[derive(Debug, Default)]
pub(super) struct Lease {
    pub(super) options: ReadOptions,
    pub(super) held: Held,
    granted: Granted,
    /// Whether leases are granted in any mode.
    always_grants: bool,
}

impl Held {
    /// Keeps only the leases of these followers.
    pub(super) fn retain(&mut self, keep: impl Fn(&u64) -> bool) {
        self.expiry.retain(|id, _| keep(id));
        self.promised.retain(|id, _| keep(id));
    }

    fn runs_beyond(&self, id: u64, time: u64) -> bool {
        self.expiry.get(&id).is_some_and(|until| *until > time)
    }
}

impl Driver {
    /// Sets how reads are served. Call it before [`Driver::start`].
    pub fn with_reads(mut self, options: ReadOptions) -> Driver {
        self.lease.options = options;
        self
    }

    /// Returns how reads are served.
    pub fn read_mode(&self) -> ReadMode {
        self.lease.options.mode
    }

    /// Makes this node grant leases even if it does not rely on them as a leader, for leaders that do.
    pub fn granting_leases(mut self) -> Driver {
        self.lease.always_grants = true;
        self
    }

    /// Returns the time until which this leader can serve reads without a round trip, in ms. It is 0 without a lease,
    /// and `u64::MAX` for a sole voter and in [`ReadMode::Leader`].
    ///
    /// The value depends on the current configuration and on leases that may be released. Query it again after each
    /// input, before sending anything to other nodes.
    pub fn confirmed_until(&self) -> u64 {
        let Some(leadership) = self.leadership else {
            return 0;
        };
        let Lease { options, held, .. } = &self.lease;
        if self.applied_index() < leadership.first_index {
            return 0;
        }
        if options.mode == ReadMode::Leader || self.majority(|_| false) {
            return u64::MAX;
        }
        if !self.relies_on_leases() {
            return 0;
        }
        let expiries = held.expiry.values().copied();
        let confirmed =
            |until: &u64| self.majority(|id| held.runs_beyond(id, until.saturating_sub(1)));
        expiries.filter(confirmed).max().unwrap_or(0)
    }

    /// Returns whether a quorum's leases extend beyond this time.
    pub(super) fn has_lease_beyond(&self, time: u64) -> bool {
        let held = &self.lease.held;
        self.relies_on_leases() && self.majority(|id| held.runs_beyond(id, time))
    }

    /// Returns whether this leader serves reads under its leases. With a clock that stops it still grants some, since that only
    /// makes those longer.
    fn relies_on_leases(&self) -> bool {
        let Lease { options, held, .. } = &self.lease;
        options.mode == ReadMode::Lease && !held.released && !self.has_clock_stopped()
    }

    /// Returns whether this leader uses leases, and has to renew them to hold them beyond this time.
    pub(super) fn needs_lease_beyond(&self, time: u64) -> bool {
        self.relies_on_leases() && !self.has_lease_beyond(time)
    }

    /// Records a lease that a follower granted when acknowledging a heartbeat sent at `sent`.
    pub(super) fn renew_lease(&mut self, from: u64, sent: u64, lease_ms: u32) {
        if lease_ms > 0 {
            // Subtract a tenth to allow for clock drift.
            let until = sent + u64::from(lease_ms) * 9 / 10;
            let expiry = self.lease.held.expiry.entry(from).or_default();
            *expiry = (*expiry).max(until);
            let promised = self.lease.held.promised.entry(from).or_default();
            *promised = (*promised).max(sent + u64::from(lease_ms).min(LEASE_MS_MAX));
        }
    }

    /// Returns the time until which no other leader can be elected, provided that this node does not vote either.
    pub(super) fn promised_until(&self) -> u64 {
        let held = &self.lease.held;
        let by_quorum = |until: &u64| self.majority(|id| held.promised.get(&id) >= Some(until));
        let ends = held.promised.values().copied().chain([u64::MAX]);
        let end = ends.filter(by_quorum).max().filter(|_| !held.released);
        end.unwrap_or(0)
    }

    /// Returns whether this node would keep a promise of this length even after a crash. If not, it has the bound raised.
    pub(super) fn can_promise(&mut self, length: u64) -> bool {
        let can = length <= self.lease.options.lease_bound_ms;
        if !can {
            self.lease.granted.wanted = self.lease_ms();
        }
        can
    }

    /// Keeps this node from voting and campaigning before this time.
    pub(super) fn promise_until(&mut self, time: u64) {
        self.lease.granted.until = self.lease.granted.until.max(time);
    }

    /// Releases all leases for the rest of the term. If any follower has to be told, returns the last sequence number
    /// used before the release.
    pub(super) fn release(&mut self) -> Option<u32> {
        let now = self.clock.now();
        self.lease.held.released = true;
        let before = self.last_sequence();
        if !self.lease.held.expiry.values().any(|until| *until > now) {
            return None;
        }
        self.send_numbered_heartbeats();
        Some(before)
    }

    /// Resets the sequence numbers and held leases at the start of a leadership.
    pub(super) fn reset_leader_state(&mut self) {
        self.read_index.heartbeats = Default::default();
        self.lease.held = Held::default();
    }

    /// Returns when the lease granted by this node expires, in ms. A clean shutdown keeps the directory locked until
    /// then, because another implementation started on it would not know about the lease.
    pub fn granted_until(&self) -> u64 {
        self.lease.granted.until.max(self.read_leases_end())
    }

    /// Grants a lease for an append that has been stepped but not yet drained. Acknowledges it immediately if the
    /// regular response would have to wait for the disk.
    pub(super) fn acknowledge_append(
        &mut self,
        from: u64,
        append: &AppendEntries,
        prev_matches: bool,
    ) {
        let raft = &self.raw.raft;
        let accepted = raft.term == append.term && raft.leader_id == from;
        let numbered = append.stamp.seq != 0 && self.may_acknowledge();
        let mut echo = HeartbeatAck::default();
        if accepted && numbered {
            echo = HeartbeatAck {
                seq: append.stamp.seq,
                lease_ms: self.grant_lease(append),
                ..HeartbeatAck::default()
            };
            self.lease.granted.acknowledgement = Some((from, echo));
        }
        let raft = &self.raw.raft;
        let term_durable =
            raft.term == self.hard_state.0 && !self.pending.iter().any(|p| p.hard_state);
        let waits = !self.pending.is_empty() || !append.entries.is_empty();
        let early = numbered || append.entries.is_empty();
        // Rejections wait for the disk too. If all disks stall, the leader must still hear from a quorum.
        let since = self.pending.front().map(|pending| pending.since);
        let stalls = since.is_some_and(|since| {
            2 * (self.clock.now() - since) >= self.options.election_timeout_ms
        });
        let is_useful = prev_matches || stalls;
        if accepted && is_useful && term_durable && waits && early {
            let matching = if prev_matches { append.prev_index } else { 0 };
            self.lease.granted.acknowledgement = None;
            let result = AppendEntriesResult {
                term: append.term,
                rejected: 0,
                last_index: matching.min(self.stored_index()),
                echo: Some(echo),
            };
            self.send(from, Message::AppendEntriesResult(result));
        }
    }

    /// Returns the length of the leases that this node grants. A lease delays an election, so it is no longer than the
    /// silence that the failure detector waits for anyway.
    pub(super) fn lease_ms(&self) -> u64 {
        let longest = ReadOptions::lease_ms(&self.options);
        match self.lease.options.mode == ReadMode::Lease || self.lease.always_grants {
            true if self.detector.is_enabled => longest.min(SILENCE_MS_MIN),
            true => longest,
            false => 0,
        }
    }

    /// Renews the current leader's lease and returns its length in ms.
    fn grant_lease(&mut self, append: &AppendEntries) -> u32 {
        let now = self.clock.now();
        let whole = self.lease_ms();
        let Lease {
            options, granted, ..
        } = &mut self.lease;
        if append.stamp.release {
            granted.until = granted.until.min(now);
            return 0;
        }
        if whole > options.lease_bound_ms {
            granted.wanted = whole;
        }
        let length = u32::try_from(whole.min(options.lease_bound_ms)).unwrap_or(u32::MAX);
        if length > 0 {
            granted.until = granted.until.max(now + u64::from(length));
        }
        length
    }

    /// Takes the acknowledgement to attach to the next response to this leader.
    pub(super) fn take_heartbeat_ack(&mut self, to: u64) -> HeartbeatAck {
        let due = &mut self.lease.granted.acknowledgement;
        match due.take_if(|(leader, _)| *leader == to) {
            Some((_, echo)) => echo,
            None => HeartbeatAck::default(),
        }
    }

    /// Drops an acknowledgement that no response carried, so that it is not attached to the response to a later append.
    pub(super) fn drop_heartbeat_ack(&mut self) {
        self.lease.granted.acknowledgement = None;
    }

    /// Honors the longest lease that the previous process could have granted to any leader.
    pub(super) fn honor_previous_lease(&mut self) {
        let Lease {
            options, granted, ..
        } = &mut self.lease;
        granted.until = self.clock.now() + options.lease_found_ms;
        granted.held_until = granted.until;
    }

    /// Returns a new maximum lease length for the caller to persist, if one is needed. It is raised before a longer
    /// lease can be granted, and lowered once the previous process's leases have expired. A sole voter that leads sets
    /// it to 0, so that its next start does not wait, unless standbys read under its leases.
    ///
    /// Pass a lower value to [`Driver::set_lease_bound`] before writing it, and a higher one afterwards.
    pub fn lease_bound_wanted(&self) -> Option<u64> {
        let Lease {
            options, granted, ..
        } = &self.lease;
        let bound = options.lease_bound_ms;
        if self.leadership.is_some() && self.is_sole_voter() && !self.is_asked_for_read_leases() {
            return (bound > 0).then_some(0);
        }
        if granted.wanted > bound {
            return Some(granted.wanted);
        }
        let enough = self.lease_ms();
        let over = self.clock.now() >= granted.held_until;
        (bound > enough && over).then_some(enough)
    }

    /// Returns the maximum lease length that is durable now, in ms.
    pub fn lease_bound(&self) -> u64 {
        self.lease.options.lease_bound_ms
    }

    /// Limits leases to this length from now on.
    pub fn set_lease_bound(&mut self, bound_ms: u64) {
        self.lease.options.lease_bound_ms = bound_ms;
        self.lease.granted.wanted = 0;
    }

    /// Returns whether a granted lease forbids this node to vote or campaign.
    pub(super) fn is_bound_by_lease(&self) -> bool {
        self.clock.now() < self.granted_until()
    }

    /// Ends the granted lease, because the leader has told this node to campaign.
    pub(super) fn end_lease(&mut self) {
        let now = self.clock.now();
        self.lease.granted.until = self.lease.granted.until.min(now);
    }

    /// Returns the highest index that no in-flight disk write affects.
    pub(super) fn stored_index(&self) -> u64 {
        let touched = self
            .pending
            .iter()
            .filter_map(|pending| pending.touches)
            .min();
        touched.map_or(u64::MAX, |first| first.saturating_sub(1))
    }
}
