//! The leader's side of read leases: granting them in rounds, and holding commits back for their holders.

use std::collections::BTreeMap;

use dq_wire::Role;
use dq_wire::raft_rpc::{Moment, ReadLease};

use super::LEASE_MS_MAX;
use super::lateness::Lateness;
use crate::driver::Driver;

/// A holder reads for one part in this many of its lease. The rest is the margin.
const PARTS: u64 = 5;

/// A lease is renewed this often during that part.
const RENEWALS: u64 = 5;

/// A member that has been silent for this long gets no more offers.
const SILENCE_MS: u64 = 2_000;

/// The state of one leadership. Times are in ms.
#[derive(Debug, Default)]
pub(super) struct Granting {
    /// The last receipt of each member on its current connection.
    requests: BTreeMap<u64, Request>,
    lateness: BTreeMap<u64, Lateness>,
    /// By member and process.
    leases: BTreeMap<(u64, u64), Lease>,
    has_granted: bool,
    next_round: u64,
    /// The commit index at the last round.
    committed_before: u64,
    /// The last index that a quorum has stored. It is above the commit index while a commit is held.
    stored: u64,
    held_since: Option<u64>,
    /// An entry that is being timed, and when it was proposed.
    timed: Option<(u64, u64)>,
    /// How long a quorum took to store the last such entry.
    commit_ms: u64,
}

#[derive(Debug, Clone, Copy)]
struct Request {
    receipt: ReadLease,
    arrived: u64,
}

impl Request {
    fn is_withdrawn(&self) -> bool {
        self.receipt.sent.ms <= self.receipt.time
    }
}

#[derive(Debug, Default)]
struct Lease {
    /// When the last receipt that it was granted for was sent, on the holder's clock.
    asked_at: u64,
    until: u64,
    received: u64,
}

impl Granting {
    pub(super) fn forget(&mut self, id: u64) {
        self.requests.remove(&id);
    }

    /// Records that a quorum has stored the entries up to `index`, and so which members would keep their writers waiting.
    fn quorum_stored(&mut self, index: u64, now: u64) {
        self.stored = index;
        if let Some((_, proposed)) = self.timed.take_if(|(timed, _)| *timed <= index) {
            self.commit_ms = now - proposed;
        }
        for (id, request @ Request { receipt, arrived }) in &self.requests {
            if !request.is_withdrawn() && now < arrived + LEASE_MS_MAX {
                let lateness = self.lateness.entry(*id).or_default();
                lateness.quorum_stored(index, now, self.commit_ms);
                lateness.received(receipt.index, now);
            }
        }
    }
}

impl Driver {
    /// Returns whether this leader has granted a read lease. Holders may show committed entries before it has applied them.
    pub fn has_granted_read_lease(&self) -> bool {
        self.read_leases.granting.has_granted
    }

    /// Returns when the last lease that this leader has granted ends, or 0 if there is none.
    pub(in crate::driver) fn read_leases_end(&self) -> u64 {
        let leases = self.read_leases.granting.leases.values();
        leases.map(|lease| lease.until).max().unwrap_or(0)
    }

    /// Returns whether members have asked this leader for leases recently.
    pub(in crate::driver) fn is_asked_for_read_leases(&self) -> bool {
        let mut requests = self.read_leases.granting.requests.values();
        self.read_leases_end() > 0
            || requests.any(|it| !it.is_withdrawn() && self.clock.now() < it.arrived + SILENCE_MS)
    }

    /// Forgets the leases at the end of a leadership, and returns when the last one ends.
    pub(in crate::driver) fn end_granting(&mut self) -> u64 {
        let end = self.read_leases_end();
        self.read_leases.granting = Granting::default();
        end
    }

    /// Returns whether a call into raft-rs has to be followed by [`Driver::hold_commit`].
    pub(in crate::driver) fn may_hold_commit(&self) -> bool {
        let granting = &self.read_leases.granting;
        !granting.leases.is_empty() || granting.held_since.is_some()
    }

    /// Sets the commit index to the last entry that a quorum has stored and all holders have received. `before` is its value before
    /// the last call into raft-rs, which knows only of the quorum, and has not announced anything if `was_silent`.
    pub(in crate::driver) fn hold_commit(&mut self, before: u64, was_silent: bool) {
        let (now, log) = (self.clock.now(), &mut self.raw.raft.raft_log);
        let granting = &mut self.read_leases.granting;
        if log.committed > granting.stored {
            granting.quorum_stored(log.committed, now);
        }
        if log.last_index() > granting.stored {
            granting.timed.get_or_insert((log.last_index(), now));
        }
        granting.leases.retain(|_, lease| lease.until > now);
        let received = granting.leases.values().map(|lease| lease.received);
        log.committed = received.fold(granting.stored, u64::min).max(before);
        if let Some(since) = granting.held_since.take() {
            self.read_leases.held_ms += now - since;
        }
        granting.held_since = (log.committed < granting.stored).then_some(now);
        if was_silent && log.committed > before {
            self.raw.raft.bcast_append();
        }
    }

    pub(super) fn receipt_received(&mut self, from: u64, receipt: &ReadLease) {
        let now = self.clock.now();
        let is_member = self.configuration().server(from).is_some();
        let granting = &mut self.read_leases.granting;
        let key = (from, receipt.sent.run);
        if let Some(lease) = granting.leases.get_mut(&key) {
            lease.received = lease.received.max(receipt.index);
            if lease.asked_at <= receipt.time {
                granting.leases.remove(&key);
            }
        }
        if is_member {
            let (receipt, arrived) = (*receipt, now);
            (granting.requests).insert(from, Request { receipt, arrived });
            (granting.lateness.entry(from).or_default()).received(receipt.index, now);
            self.contacts.insert(from, now);
        }
        self.call(|_| ());
    }

    /// Returns when [`Driver::renew_read_leases`] has something to do.
    pub(in crate::driver) fn read_lease_deadline(&self) -> u64 {
        let granting = &self.read_leases.granting;
        if granting.leases.is_empty() && self.applicants().next().is_none() {
            return u64::MAX;
        }
        let ends = granting.leases.values().map(|lease| lease.until);
        ends.fold(granting.next_round, u64::min)
    }

    /// Ends the leases that have run out, and renews the others if a round is due.
    pub(in crate::driver) fn renew_read_leases(&mut self) {
        let now = self.clock.now();
        if self.read_lease_deadline() > now {
            return;
        }
        self.call(|_| ());
        if self.read_leases.granting.next_round <= now {
            self.send_numbered_heartbeats();
            self.send_grants();
        }
    }

    /// Asks the holders to give their leases up. The caller has made sure that none is renewed.
    pub(in crate::driver) fn recall_leases(&mut self) {
        if self.read_leases_end() > 0 {
            self.send_grants();
        }
    }

    /// Returns the members that want a lease, and can be offered one.
    fn applicants(&self) -> impl Iterator<Item = u64> {
        let peers = self.peers.iter().filter(|(id, peer)| {
            let is_recent = |at: &u64| self.clock.now() < at + SILENCE_MS;
            peer.features.wants_lease
                && self.uses_read_leases()
                && self.numbers_heartbeats(**id)
                && self.contacts.get(id).is_some_and(is_recent)
        });
        peers.map(|(id, _)| *id)
    }

    fn read_lease_ms(&self) -> u64 {
        self.lease_ms().min(LEASE_MS_MAX)
    }

    fn send_grants(&mut self) {
        let granting = &self.read_leases.granting;
        let holders = granting.leases.keys().map(|(id, _)| *id);
        let holders = holders.filter(|id| granting.requests.contains_key(id));
        let mut members = Vec::from_iter(self.applicants().chain(holders));
        members.sort_unstable();
        members.dedup();
        let committed = self.commit_index();
        for id in members {
            let request = self.read_leases.granting.requests.get(&id).copied();
            let time = request.and_then(|request| self.grant(id, &request));
            let echo = request.map_or(Moment::default(), |it| it.receipt.sent);
            self.send_read_lease(id, echo, committed, time.unwrap_or(0));
        }
        let interval = (self.read_lease_ms() / (PARTS * RENEWALS)).max(1);
        let granting = &mut self.read_leases.granting;
        (granting.next_round, granting.committed_before) = (self.clock.now() + interval, committed);
    }

    /// Grants or renews a lease if it can, and returns when the holder has to stop reading, on its own clock.
    fn grant(&mut self, id: u64, request: &Request) -> Option<u64> {
        let (now, length) = (self.clock.now(), self.read_lease_ms());
        let Request { receipt, arrived } = *request;
        let role = self.configuration().server(id)?.role;
        let may_grant = self.uses_read_leases()
            && role != Role::Spare
            && !self.transferring()
            && !self.membership.is_changing()
            && self.raw.raft.commit_to_current_term()
            && self.can_promise(length);
        // Counting from the arrival keeps a dead holder's lease from being renewed.
        let until = self.promised_until().min(arrived + length);
        let margin = length - length / PARTS;
        let usable = until.checked_sub(arrived + margin)?;
        let granting = &mut self.read_leases.granting;
        let key = (id, receipt.sent.run);
        let keeps_up =
            receipt.index >= granting.committed_before || granting.leases.contains_key(&key);
        let is_late = granting.lateness.entry(id).or_default().is_late(now);
        let is_asked = !request.is_withdrawn() && now < arrived + usable;
        if !may_grant || !keeps_up || is_late || !is_asked {
            return None;
        }
        let lease = granting.leases.entry(key).or_default();
        lease.asked_at = lease.asked_at.max(receipt.sent.ms);
        lease.until = lease.until.max(until);
        lease.received = lease.received.max(receipt.index);
        granting.has_granted = true;
        Some(receipt.sent.ms.saturating_add(usable))
    }
}
