//! Finds out afterwards that this node's clock has stopped, as a virtual machine's can while it is paused or migrated.
//!
//! A message that echoes one of this node's was sent after that one. So the peer's clock cannot have run for longer between this
//! message and a later one than this node's has from the echoed message to the later one's arrival. Delays only widen that
//! bracket, so they cause no false alarm.

use std::collections::BTreeMap;

use dq_wire::raft_rpc::{Moment, ReadLease};

use crate::driver::Driver;

/// The time that a clock may miss unnoticed, in ms, besides what the rates of two clocks may differ by.
const TOLERANCE_MS: u64 = 50;

/// What is known about the clocks of the other members.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// For each member, a time on this node's clock, and a later moment on that member's.
    references: BTreeMap<u64, (u64, Moment)>,
    has_stopped: bool,
}

impl Driver {
    /// Returns whether this node has noticed that its clock has stopped. It has used no lease since.
    pub fn has_clock_stopped(&self) -> bool {
        self.read_leases.clocks.has_stopped
    }

    pub(super) fn check_clock(&mut self, from: u64, message: &ReadLease) {
        let (now, configuration) = (self.clock.now(), self.membership.effective().0);
        let clocks = &mut self.read_leases.clocks;
        (clocks.references).retain(|id, _| configuration.server(*id).is_some());
        if clocks.has_stopped || configuration.server(from).is_none() {
            return;
        }
        let reference = clocks.references.get(&from).copied();
        let reference = reference.filter(|(_, theirs)| theirs.run == message.sent.run);
        if let Some((ours, theirs)) = reference {
            let (here, there) = (now - ours, message.sent.ms.saturating_sub(theirs.ms));
            if there > here + here / 4 + TOLERANCE_MS {
                return self.clock_stopped(from, there - here);
            }
        }
        // Messages that queued up during a pause echo the same time, and must not move the reference along in small steps.
        let is_newer = reference.is_none_or(|(ours, _)| ours < message.echo.ms);
        if message.echo.run == self.read_leases.run && message.echo.ms <= now && is_newer {
            (clocks.references).insert(from, (message.echo.ms, message.sent));
        }
    }

    fn clock_stopped(&mut self, witness: u64, missed_ms: u64) {
        ::log::error!(
            "node {}: this machine's clock has missed at least {missed_ms} ms that the clock of {} has counted, as happens when \
             a virtual machine is paused or migrated. Reads just after that may have been stale. This node uses no lease \
             until it is restarted: run the cluster with the read mode `quorum`",
            self.options.id,
            self.configuration().name(witness)
        );
        self.read_leases.clocks.has_stopped = true;
        self.give_up_read_leases();
    }
}
