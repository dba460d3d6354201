//! The follower's side of a read lease: wanting one, taking it, and sending receipts.

use dq_wire::raft_rpc::ReadLease;

use super::LEASE_MS_MAX;
use crate::driver::Driver;

/// A lease is wanted for this long after the last read.
const DEMAND_MS: u64 = 2_000;

/// Without a lease, a follower still exchanges a grant and a receipt this often, so that a leader that serves all reads can compare
/// [clocks](super::clocks).
const COMPARISON_MS: u64 = 1_000;

/// The state of a follower. Times are in ms.
#[derive(Debug, Default)]
pub(super) struct Holding {
    wanted_until: u64,
    /// The last grant, and its sender.
    grant: Option<(u64, ReadLease)>,
    /// When the last receipt was sent.
    asked_at: u64,
    /// The index in that receipt.
    reported: u64,
    /// Grants for receipts up to this time are void.
    withdrawn: u64,
}

impl Holding {
    pub(super) fn forget(&mut self, id: u64) {
        self.grant.take_if(|(leader, _)| *leader == id);
    }
}

impl Driver {
    /// Reports that this node has been asked for a linearizable read. Returns whether there may be effects.
    pub fn want_read_lease(&mut self, now_ms: u64) -> bool {
        if self.failed || !self.uses_read_leases() {
            return false;
        }
        let wanted_until = &mut self.read_leases.holding.wanted_until;
        let is_new = std::mem::replace(wanted_until, now_ms + DEMAND_MS) <= now_ms;
        if is_new {
            // A standby's next response could be half a second away.
            self.send_empty_response();
        }
        is_new
    }

    /// Returns the time, in ms, until which every entry that is committed anywhere is in this follower's log. It is 0 without a lease.
    ///
    /// Readers must learn of this value and of [`Driver::last_index`] after each input, before anything is sent to other nodes.
    pub fn read_lease_until(&self) -> u64 {
        let Some((_, grant)) = self.current_grant() else {
            return 0;
        };
        let is_valid = grant.echo.run == self.read_leases.run
            && grant.echo.ms > self.read_leases.holding.withdrawn
            && self.received_index() >= grant.index.max(1)
            && self.membership.effective().1 <= grant.index;
        if is_valid && !self.failed {
            grant.time
        } else {
            0
        }
    }

    pub(in crate::driver) fn wants_offer(&self) -> bool {
        let is_due = self.clock.now() >= self.read_leases.holding.asked_at + COMPARISON_MS;
        self.wants_read_lease() || self.uses_read_leases() && is_due
    }

    fn wants_read_lease(&self) -> bool {
        self.uses_read_leases()
            && self.clock.now() < self.read_leases.holding.wanted_until
            && !self.has_lost_log()
    }

    fn current_grant(&self) -> Option<&(u64, ReadLease)> {
        let grant = self.read_leases.holding.grant.as_ref();
        grant.filter(|(_, it)| it.term == self.term())
    }

    /// Returns the last index up to which the log is known to be the leader's. Only that leader creates entries of this term.
    fn received_index(&self) -> u64 {
        let last = self.view().last;
        if last.term == self.term() {
            last.index
        } else {
            0
        }
    }

    pub(super) fn grant_received(&mut self, grant: &ReadLease) {
        let time = grant.time.min(self.clock.now() + LEASE_MS_MAX);
        let grant = ReadLease { time, ..*grant };
        self.read_leases.holding.grant = Some((self.leader_id(), grant));
        let is_wanted = self.wants_read_lease();
        if time == 0 || !is_wanted {
            self.withdraw_requests();
        }
        self.send_receipt();
        if !is_wanted {
            // Its features end the offers.
            self.send_empty_response();
        }
    }

    /// Gives up the lease, and any that is on its way.
    pub(super) fn withdraw_requests(&mut self) {
        let holding = &mut self.read_leases.holding;
        holding.withdrawn = holding.asked_at;
    }

    /// Tells the leader about new entries, if it may be waiting for that.
    pub(in crate::driver) fn report_received_entries(&mut self) {
        let holding = &self.read_leases.holding;
        let is_offered = self.clock.now() < holding.asked_at + LEASE_MS_MAX;
        let has_asked = holding.asked_at > holding.withdrawn;
        if is_offered && has_asked && self.received_index() != holding.reported {
            self.send_receipt();
        }
    }

    pub(super) fn send_receipt(&mut self) {
        let Some(&(leader, grant)) = self.current_grant() else {
            return;
        };
        let (index, is_wanted) = (self.received_index(), self.wants_read_lease());
        let holding = &mut self.read_leases.holding;
        (holding.asked_at, holding.reported) = (self.clock.now(), index);
        if !is_wanted {
            self.withdraw_requests();
        }
        let withdrawn = self.read_leases.holding.withdrawn;
        self.send_read_lease(leader, grant.sent, index, withdrawn);
    }
}
