//! Ids and addresses that are reused after a recovery, while their former owners or clusters still run.

use dq_raft::disk::Disk;
use dq_wire::Configuration;

use super::Scenario;
use super::command::{remove_identity, text, voter};
use super::operator::{Change, Directory, Operator, Outcome};
use crate::world::*;

impl Scenario<'_> {
    /// Gives the id to one member and the address to another, and starts the lost node on an earlier release while both are
    /// down. It responds to the messages for its address, and that must not keep the leader's majority alive.
    pub(super) fn return_to_reused_address(&mut self) -> Outcome {
        let mut old = self.stop_all();
        let ((home, mut survivor), (machine, mut lost)) = (old.remove(0), old.remove(0));
        let (moved, new_id) = (self.operator.unused_machine()?, self.operator.new_id());
        let members = [(survivor.id, home), (lost.id, moved), (new_id, machine)];
        let servers = members.map(|(id, machine)| voter(id, self.operator.address(machine)));
        let members = Configuration {
            servers: servers.into(),
        };
        self.start_recovered(&mut survivor, &members)?;
        let cluster = survivor.cluster;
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

    /// Gives both to one member. The lost node returns with the C library and meets a member that has missed a write, which
    /// must not be elected with its vote.
    pub(super) fn return_as_voter(&mut self) -> Outcome {
        let mut old = vec![self.stop_any()];
        if self.operator.chance(500) {
            // An earlier release begins no generation, so only this one sets the lost node apart.
            self.adopt_stray_term()?;
            self.is_earlier_release = true;
        }
        old.extend(self.stop_all());
        old.truncate(3);
        let servers =
            (old.iter()).map(|(machine, own)| voter(own.id, self.operator.address(*machine)));
        let members = Configuration {
            servers: servers.collect(),
        };
        let ((machine, lost), (home, mut survivor)) = (old.remove(0), old.remove(0));
        self.start_recovered(&mut survivor, &members)?;
        let (cluster, stale) = (survivor.cluster, self.operator.stop(home));
        self.operator.settle(cluster)?;
        self.stop_all();

        remove_identity(&lost)?;
        self.operator.world.c_library_machines.insert(machine);
        self.operator.start(home, stale, None);
        // The lost node adopts the member's term from its pre-vote.
        let world = &mut *self.operator.world;
        if let Some(process) = &world.nodes[home].process {
            world.checks[lost.cluster].is_in_term(process.machine.driver().term());
        }
        self.operator.start(machine, lost, None);
        self.operator
            .pause(3 * SECOND + 6 * self.operator.world.plan.election_ms * MS)?;
        match self.operator.leader(cluster) {
            Some(_) => Err("a stale member is elected with the vote of a lost node".to_owned()),
            None => Ok(()),
        }
    }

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
        if let Some(why) = self.recover(&mut copy, &Configuration { servers })?.first() {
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

    /// Recovers a directory, and makes its copies the real cluster.
    fn start_recovered(&mut self, survivor: &mut Directory, members: &Configuration) -> Outcome {
        if let Some(why) = self.recover(survivor, members)?.first() {
            return Err(format!("recover refuses without a reason: {why}"));
        }
        // A member that joined after the recovery has no record of it.
        if self.operator.chance(500) {
            survivor.disk.remove("dq-left-out").map_err(text)?;
        }
        self.operator.production = survivor.cluster;
        self.start_copies(survivor, members, false);
        self.operator.settle(survivor.cluster).map(drop)
    }
}
