//! Checks the leases of followers directly. A read finds a broken one only if it happens to fall into the gap.

use super::*;

impl World {
    /// Checks that no node has committed an entry that the holder of a lease lacks, after a step of this one.
    pub(super) fn check_read_leases(&mut self, node: usize, process: &Process) {
        if !self.plan.checks_read_leases {
            return;
        }
        let driver = process.machine.driver();
        let committed = driver.commit_index();
        if committed > self.last_committed.0
            && let Some(term) = driver.term_at(committed)
        {
            self.last_committed = (committed, term);
        }
        let (index, term) = self.last_committed;
        let is_broken = |(other, slot): &(usize, &Slot)| {
            let own = (*other == node).then_some(process);
            let Some(process) = own.or(slot.process.as_deref()) else {
                return false;
            };
            let driver = process.machine.driver();
            let has_entry = driver.term_at(index) == Some(term) || driver.commit_index() >= index;
            slot.clock.millis(self.now) < driver.read_lease_until() && !has_entry
        };
        if let Some((holder, _)) = self.nodes.iter().enumerate().find(is_broken) {
            let why = format!("holds a lease, but lacks the committed entry {index}");
            self.fail_at(holder, &why);
        }
        if driver.has_clock_stopped() {
            self.fail_at(node, "believes that its clock has stopped");
        }
    }
}
