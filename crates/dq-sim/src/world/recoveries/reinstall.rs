//! Machines that are reinstalled, and then form a cluster of their own at the addresses of the previous one.

use dq_raft::log::generation::Generation;
use dq_wire::Configuration;

use super::Scenario;
use super::command::voter;
use super::operator::{Change, Directory, Operator, Outcome};
use crate::world::*;

impl Scenario<'_> {
    /// Starts an empty node that bootstraps a cluster of its own, as happens when a machine is reinstalled. Half of these
    /// clusters are in the first generation.
    pub(super) fn start_empty_node(&mut self, machine: usize, id: u64) -> Outcome {
        let (cluster, is_first_generation) =
            (self.operator.new_cluster(), self.operator.chance(500));
        self.bootstrap(machine, id, cluster, is_first_generation)
    }

    fn bootstrap(
        &mut self,
        machine: usize,
        id: u64,
        cluster: usize,
        is_first_generation: bool,
    ) -> Outcome {
        self.operator.world.nodes[machine].bootstraps_at_once = is_first_generation;
        let disk = SimDisk::new();
        self.operator
            .start(machine, Directory { disk, id, cluster }, None);
        let has_led = |operator: &Operator<'_>| operator.leader(cluster).is_some();
        self.operator.expect("the empty node leads", has_led)
    }

    /// Reinstalls a machine while the cluster is down, with the id of any member. The others start one after the other.
    pub(super) fn reinstall_machine(&mut self) -> Outcome {
        if self.operator.chance(500) {
            self.drop_identity()?;
        }
        let mut stopped = self.stop_all();
        let id = self.operator.world.rng.pick(&stopped).1.id;
        let (machine, _) = stopped.remove(0);
        self.start_empty_node(machine, id)?;
        for (machine, directory) in stopped {
            self.operator.start(machine, directory, None);
            self.operator.pause(2 * SECOND)?;
        }
        self.operator.settle(self.operator.production).map(drop)
    }

    /// Tries to recover a directory at the address of a working leader, while an empty node leads at a member's address.
    pub(super) fn recover_beside_empty_node(&mut self) -> Outcome {
        self.drop_identity()?;
        let mut directory = self.operator.stop(0);
        let leader = self.operator.settle(directory.cluster)?;
        // The C library does not yield to the cluster that lists its address.
        self.operator.world.c_library_machines.insert(0);
        let (id, cluster) = (self.operator.new_id(), self.operator.new_cluster());
        self.bootstrap(0, id, cluster, true)?;
        let servers = vec![voter(directory.id, self.operator.address(leader))];
        // This fails if the working cluster raises no objection.
        self.recover(&mut directory, &Configuration::from(servers))
            .map(drop)
    }

    /// Starts a new cluster with the ids and addresses of two members of one without an identity. A third member returns.
    pub(super) fn reinstall_majority(&mut self) -> Outcome {
        self.drop_identity()?;
        let is_first_generation = self.operator.chance(500);
        // Only a generation of its own protects the new cluster from a node that leads without its votes.
        let leads_alone = !is_first_generation && self.operator.chance(700);
        if leads_alone {
            self.make_third_node_sole_voter()?;
        }
        let mut old = self.stop_all();
        let (first, second) = (old.remove(0), old.remove(0));
        let cluster = self.operator.new_cluster();
        self.bootstrap(first.0, first.1.id, cluster, is_first_generation)?;
        self.operator.production = cluster;
        self.operator.add(cluster, second.1.id, second.0)?;
        let new = self.stop_all();
        for (machine, directory) in old.into_iter().take(1).chain(new) {
            self.operator.start(machine, directory, None);
            self.operator
                .pause(4 * self.operator.world.plan.election_ms * MS)?;
        }
        self.operator.settle(cluster).map(drop)
    }

    fn make_third_node_sole_voter(&mut self) -> Outcome {
        let cluster = self.operator.production;
        let leader = self.operator.settle(cluster)?;
        let third = self.operator.running(cluster)[2];
        let id = self.operator.world.nodes[third].local_node.id;
        if leader != third {
            self.operator.change(cluster, Change::Transfer(id))?;
        }
        for member in self.operator.members_at(third).servers {
            if member.id != id {
                self.operator.change(cluster, Change::Demote(member.id))?;
            }
        }
        self.operator.settle(cluster).map(drop)
    }

    /// Reinstalls the first node with the C library, which commits entries of its own before the leader reaches it.
    pub(super) fn reinstall_first_node_with_c_library(&mut self) -> Outcome {
        let Directory { id, cluster, .. } = self.operator.stop(0);
        self.operator.settle(cluster)?;
        self.operator.world.c_library_machines.insert(0);
        self.operator.world.nodes[0].bootstraps_at_once = true;
        let disk = SimDisk::new();
        self.operator
            .start(0, Directory { disk, id, cluster }, None);
        self.operator.pause(4 * SECOND)?;
        self.operator.settle(cluster).map(drop)
    }

    /// Gives the ids and addresses to a cluster of the C library. One of its machines then starts on its previous directory.
    pub(super) fn reinstall_with_c_library(&mut self) -> Outcome {
        let mut old = self.stop_all();
        self.operator.world.c_library_machines = old.iter().map(|(machine, _)| *machine).collect();
        let (machine, first) = old.remove(0);
        let cluster = self.operator.new_cluster();
        self.operator.production = cluster;
        self.bootstrap(machine, first.id, cluster, true)?;
        for (machine, directory) in &old {
            self.operator.add(cluster, directory.id, *machine)?;
        }
        let (machine, leftover) = old.remove(0);
        self.operator.stop(machine);
        self.operator.world.c_library_machines.remove(&machine);
        self.operator.settle(cluster)?;
        self.operator.start(machine, leftover, None);
        self.operator
            .pause(4 * SECOND + 4 * self.operator.world.plan.election_ms * MS)?;
        let leader = self.operator.settle(cluster)?;
        let process = self.operator.world.nodes[leader].process.as_ref();
        let generation = process.map(|process| process.machine.known_cluster().generation);
        if generation > Some(Generation::FIRST) {
            return Err("a leftover node's term reaches a cluster that has a leader".to_owned());
        }
        Ok(())
    }
}
