//! Leases: a follower grants one by not voting for a while, and a leader with leases of a majority answers reads at
//! once.
//!
//! ```text
//!  leader    heartbeat 8, sent at s ----> follower: grants a lease of L ms, from the receipt on
//!            |<-- acknowledges 8, L ------|
//!            the lease expires here at s + 0.9 L, before it does there
//! ```
//!
//! Clocks have to count: a machine that was stopped with its clock frozen may answer with old data for the rest of a
//! lease.
//!
//! Invariants:
//! - The expiries are looked at for each read, with the configuration that is in effect then. One stored end for all
//!   would be wrong after two changes of the membership.
//! - While a lease runs, the follower neither votes nor stands, also after a restart: then for the longest lease that
//!   it may have granted. Only the leader of the present term can end it.
//! - That leader also ends leases of earlier ones. They are of no use: a majority voted for the present leader, so
//!   their leases had expired, and none of these followers grants an earlier leader another one. Any majority that
//!   could confirm a read for an earlier leader has one of them.
//! - Releasing the leases before a transfer of leadership is final for the term, so a late message cannot end a lease
//!   that was granted after a transfer that failed.

use std::collections::BTreeMap;

use super::read_index::ReadMode;
use super::{Driver, Options};
use crate::message::{AppendEntries, AppendEntriesResult, Echo, Message};

/// Settings of reads and leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadOptions {
    /// How this node answers reads, and whether it grants leases.
    pub mode: ReadMode,
    /// The longest lease, ms, that was durable when this process started; 0 without one. For so long after its start
    /// the node neither votes nor stands for election.
    pub lease_found_ms: u64,
    /// The longest lease that is durable now, ms: no lease is longer. [`Driver::lease_bound_wanted`] asks for
    /// another one.
    pub lease_bound_ms: u64,
}

impl ReadOptions {
    /// The lease that a node with these timeouts grants in mode [`ReadMode::Lease`], ms.
    pub fn lease_ms(options: &Options) -> u64 {
        let two_ticks = 2 * (options.heartbeat_ms / 5).max(1);
        let election = options.election_timeout_ms.saturating_sub(two_ticks);
        election.min(3 * options.heartbeat_ms)
    }
}

/// The leases that a leader holds.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// When the lease of each follower expires, ms.
    expiry: BTreeMap<u64, u64>,
    /// They are released for the rest of the term.
    pub(super) released: bool,
}

/// The lease that a follower has granted.
#[derive(Debug, Default)]
pub(super) struct Granted {
    until: u64,
    /// Until when leases of the process before may run.
    held_until: u64,
    /// A longer lease that was not granted, as its length was not durable, ms.
    wanted: u64,
    /// The acknowledgement in the next result to this leader.
    acknowledgement: Option<(u64, Echo)>,
}

/// The state of leases.
#[derive(Debug, Default)]
pub(super) struct Lease {
    pub(super) options: ReadOptions,
    pub(super) held: Held,
    granted: Granted,
}

impl Held {
    /// Keeps the leases of these followers.
    pub(super) fn retain(&mut self, keep: impl Fn(&u64) -> bool) {
        self.expiry.retain(|id, _| keep(id));
    }

    fn runs_beyond(&self, id: u64, time: u64) -> bool {
        self.expiry.get(&id).is_some_and(|until| *until > time)
    }
}

impl Driver {
    /// Sets how reads are answered; before [`Driver::start`].
    pub fn with_reads(mut self, options: ReadOptions) -> Driver {
        self.lease.options = options;
        self
    }

    /// Until when this leader answers reads without a question, ms: one that arrives before then is confirmed as it
    /// arrives. 0 if none is; without end for a sole voter, and in mode [`ReadMode::Leader`].
    ///
    /// It depends on the configuration in effect and on leases that may be released: to be asked for again after each
    /// input, before anything leaves for other nodes.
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
        if options.mode != ReadMode::Lease || held.released {
            return 0;
        }
        let expiries = held.expiry.values().copied();
        let confirmed =
            |until: &u64| self.majority(|id| held.runs_beyond(id, until.saturating_sub(1)));
        expiries.filter(confirmed).max().unwrap_or(0)
    }

    /// Whether a majority's leases run beyond this time.
    pub(super) fn has_lease_beyond(&self, time: u64) -> bool {
        let held = &self.lease.held;
        self.lease.options.mode == ReadMode::Lease
            && !held.released
            && self.majority(|id| held.runs_beyond(id, time))
    }

    /// Takes note of a lease that a follower has granted with its acknowledgement of a heartbeat sent at `sent`.
    pub(super) fn renew_lease(&mut self, from: u64, sent: u64, lease_ms: u32) {
        if lease_ms > 0 {
            // A tenth less, since clocks may differ in rate.
            let until = sent + u64::from(lease_ms) * 9 / 10;
            let expiry = self.lease.held.expiry.entry(from).or_default();
            *expiry = (*expiry).max(until);
        }
    }

    /// Releases all leases for the rest of the term. Returns the last sequence number used before, if there is a
    /// follower to tell.
    pub(super) fn release(&mut self) -> Option<u32> {
        let now = self.clock.now();
        self.lease.held.released = true;
        let before = self.last_sequence();
        if !self.lease.held.expiry.values().any(|until| *until > now) {
            return None;
        }
        self.ask_for_acknowledgements();
        Some(before)
    }

    /// Resets the state at the start of a leadership: no number has been used in this term, and no lease was granted.
    pub(super) fn reset_lead(&mut self) {
        self.read_index.heartbeats = Default::default();
        self.lease.held = Held::default();
    }

    /// Returns the end of the lease that this node has granted, ms. A clean stop keeps the directory locked until then,
    /// since another program on it would know nothing of the lease.
    pub fn granted_until(&self) -> u64 {
        self.lease.granted.until
    }

    /// Grants a lease for an append that has been stepped and not yet drained, and acknowledges at once unless the
    /// answer is about to leave anyway.
    pub(super) fn echo_append(&mut self, from: u64, append: &AppendEntries, prev_matches: bool) {
        let raft = &self.raw.raft;
        let accepted = raft.term == append.term && raft.leader_id == from;
        let numbered = append.stamp.seq != 0 && self.may_acknowledge();
        let mut echo = Echo::default();
        if accepted && numbered {
            echo = Echo {
                seq: append.stamp.seq,
                lease_ms: self.grant_lease(append),
                ..Echo::default()
            };
            self.lease.granted.acknowledgement = Some((from, echo));
        }
        let raft = &self.raw.raft;
        let term_durable =
            raft.term == self.hard_state.0 && !self.pending.iter().any(|p| p.hard_state);
        let waits = !self.pending.is_empty() || !append.entries.is_empty();
        let early = numbered || append.entries.is_empty();
        // A refusal waits for the disk too. If all disks stall, the leader must still hear from a majority.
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

    /// Renews the lease of the current term's leader; returns its length, ms.
    fn grant_lease(&mut self, append: &AppendEntries) -> u32 {
        let now = self.clock.now();
        let Lease {
            options, granted, ..
        } = &mut self.lease;
        if append.stamp.release {
            granted.until = granted.until.min(now);
            return 0;
        }
        let whole = match options.mode {
            ReadMode::Lease => ReadOptions::lease_ms(&self.options),
            ReadMode::Quorum | ReadMode::Leader => 0,
        };
        if whole > options.lease_bound_ms {
            granted.wanted = whole;
        }
        let length = u32::try_from(whole.min(options.lease_bound_ms)).unwrap_or(u32::MAX);
        if length > 0 {
            granted.until = granted.until.max(now + u64::from(length));
        }
        length
    }

    /// Returns the acknowledgement that the next result to this leader carries.
    pub(super) fn take_echo(&mut self, to: u64) -> Echo {
        let due = &mut self.lease.granted.acknowledgement;
        match due.take_if(|(leader, _)| *leader == to) {
            Some((_, echo)) => echo,
            None => Echo::default(),
        }
    }

    /// Drops an acknowledgement that no result has carried: it does not belong to the next append.
    pub(super) fn drop_echo(&mut self) {
        self.lease.granted.acknowledgement = None;
    }

    /// Holds the longest lease that the process before may have granted, to whichever leader.
    pub(super) fn hold_old_lease(&mut self) {
        let Lease {
            options, granted, ..
        } = &mut self.lease;
        granted.until = self.clock.now() + options.lease_found_ms;
        granted.held_until = granted.until;
    }

    /// The longest lease, ms, that the shell is to make durable, if it is not what is durable now: a longer one before
    /// a longer lease can be granted; a shorter one when the leases of the process before have expired; none for a
    /// node that leads alone, so that it waits for nothing at its next start.
    ///
    /// A shorter one is taken by [`Driver::set_lease_bound`] before it is written, a longer one after.
    pub fn lease_bound_wanted(&self) -> Option<u64> {
        let Lease {
            options, granted, ..
        } = &self.lease;
        let bound = options.lease_bound_ms;
        if self.leadership.is_some() && self.is_sole_voter() {
            return (bound > 0).then_some(0);
        }
        if granted.wanted > bound {
            return Some(granted.wanted);
        }
        let enough = match options.mode {
            ReadMode::Lease => ReadOptions::lease_ms(&self.options),
            ReadMode::Quorum | ReadMode::Leader => 0,
        };
        let over = self.clock.now() >= granted.held_until;
        (bound > enough && over).then_some(enough)
    }

    /// Returns the longest lease that is durable now, ms.
    pub fn lease_bound(&self) -> u64 {
        self.lease.options.lease_bound_ms
    }

    /// Limits leases to this length from now on.
    pub fn set_lease_bound(&mut self, bound_ms: u64) {
        self.lease.options.lease_bound_ms = bound_ms;
        self.lease.granted.wanted = 0;
    }

    /// Returns whether a lease forbids this node to vote and to stand.
    pub(super) fn is_bound(&self) -> bool {
        self.clock.now() < self.lease.granted.until
    }

    /// Ends the lease, since the leader has asked this node to stand for election.
    pub(super) fn end_lease(&mut self) {
        let now = self.clock.now();
        self.lease.granted.until = self.lease.granted.until.min(now);
    }

    /// Returns the highest index below everything that outstanding disk work changes.
    pub(super) fn stored_index(&self) -> u64 {
        let touched = self
            .pending
            .iter()
            .filter_map(|pending| pending.touches)
            .min();
        touched.map_or(u64::MAX, |first| first.saturating_sub(1))
    }
}
