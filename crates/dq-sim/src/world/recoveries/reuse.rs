//! A test cluster that reuses the address of a member of the real one.

use dq_wire::Configuration;

use super::Scenario;
use super::command::voter;
use super::operator::{Change, Directory, Operator, Outcome};
use crate::world::*;

impl Scenario<'_> {
    /// Turns a member's directory into a test cluster, and gives that member's address to a new node there. The test
    /// cluster's leader stops early in the node's catch-up, when its log may still list the real cluster's members.
    pub(super) fn stall_test_member(&mut self) -> Outcome {
        let production = self.operator.production;
        for _ in 0..2 * self.operator.world.plan.snapshot_trailing {
            self.operator.change(production, Change::Write)?;
        }
        let (machine, mut copy) = self.stop_any();
        self.operator.settle(production)?;
        let elsewhere = self.operator.unused_machine()?;
        let servers = vec![voter(copy.id, self.operator.address(elsewhere))];
        if let Some(why) = self
            .recover(&mut copy, &Configuration::from(servers))?
            .first()
        {
            return Err(format!("recover refuses without a reason: {why}"));
        }
        let (cluster, id, disk) = (copy.cluster, self.operator.new_id(), SimDisk::new());
        self.operator.start(elsewhere, copy, None);
        (self.operator).start(machine, Directory { disk, id, cluster }, Some(elsewhere));
        let address = self.operator.address(machine).to_owned();
        self.operator.change(cluster, Change::Add(id, address))?;
        self.operator.request(cluster, Change::Promote(id))?;
        let has_log = |operator: &Operator<'_>| !operator.members_at(machine).servers.is_empty();
        self.operator.expect("the new node has a log", has_log)?;
        self.operator.stop(elsewhere);
        self.operator.pause(4 * SECOND)?;
        self.operator.settle(production).map(drop)
    }
}
