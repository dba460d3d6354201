//! A lost node that returns after the recovery has given its id to one member and its address to another.

use dq_raft::disk::Disk;
use dq_wire::Configuration;

use super::Scenario;
use super::command::{remove_identity, text, voter};
use super::operator::{Change, Operator, Outcome};
use crate::world::*;

impl Scenario<'_> {
    /// Starts the lost node, on an earlier release, while both of those members are down. It responds to the messages for
    /// its address, and that must not keep the leader's majority alive.
    pub(super) fn return_to_reused_address(&mut self) -> Outcome {
        let mut old = self.stop_all();
        let ((home, mut survivor), (machine, mut lost)) = (old.remove(0), old.remove(0));
        let (moved, new_id) = (self.operator.unused_machine()?, self.operator.new_id());
        let members = [(survivor.id, home), (lost.id, moved), (new_id, machine)];
        let servers = members.map(|(id, machine)| voter(id, self.operator.address(machine)));
        let members = Configuration {
            servers: servers.into(),
        };
        if let Some(why) = self.recover(&mut survivor, &members)?.first() {
            return Err(format!("recover refuses without a reason: {why}"));
        }
        // A member that joined after the recovery has no record of it.
        if self.operator.chance(500) {
            survivor.disk.remove("dq-left-out").map_err(text)?;
        }
        let cluster = survivor.cluster;
        self.operator.production = cluster;
        self.start_copies(&survivor, &members, false);
        self.operator.settle(cluster)?;
        self.operator.stop(machine);
        if self.operator.settle(cluster)? != home {
            self.operator
                .change(cluster, Change::Transfer(survivor.id))?;
        }
        self.operator.settle(cluster)?;

        // Nothing stops it from following the leader, so it counts as a node of that cluster.
        lost.cluster = cluster;
        remove_identity(&lost)?;
        self.operator.world.c_library_machines.insert(machine);
        self.operator.world.ignores_greetings.insert(machine);
        self.operator.start(machine, lost, None);
        self.operator.pause(3 * SECOND)?;
        self.operator.stop(moved);
        let has_no_leader = |operator: &Operator<'_>| operator.leader(cluster).is_none();
        (self.operator).expect("the leader misses its majority", has_no_leader)
    }
}
