//! Operator errors that cause split brain: machines started in the wrong order, and members that return after a
//! recovery has excluded them. Also one case where both clusters are meant to remain: a member recovered for a separate
//! use.
//!
//! Each cluster can have a leader and a majority of what it believes to be its members. In the end there must be one
//! cluster with every previously acknowledged write, and each of the other nodes must have exited with an explanation,
//! which the operator follows.

use dq_raft::DataDir;
use dq_raft::log::data_dir::last_entry;
use dq_raft::log::{identity, lost, succession};
use dq_server::internals::plan::objections_to_recovery;
use dq_wire::{Configuration, Role, Server};

use super::corruption::NEXT_ID;
use super::operator_errors::FOREVER;
use super::*;

/// The index in [`World::checks`] of a cluster created by mistake.
const ACCIDENTAL: usize = 1;

/// An address that no member has.
const ELSEWHERE: &str = "10.0.0.98:9000";

/// The database of the client that uses it.
pub(super) const OWN: &str = "own";

impl World {
    /// Starts the first node alone with an empty directory while the others are down. In half of the seeds it knows no
    /// addresses either.
    pub(crate) fn start_first_alone(&mut self) -> bool {
        let all_run = self.members().iter().all(|slot| slot.process.is_some());
        if !self.is_intact() || !all_run {
            return false;
        }
        for node in 1..self.plan.nodes {
            self.crash(node, Crash::Kill);
            self.nodes[node].away_until = self.now + self.rng.between(100 * MS, 8 * SECOND);
        }
        self.lose_directory(0);
        if self.rng.chance(500) {
            self.write_to_first();
        }
        true
    }

    /// Has a client create a table on the first node alone.
    fn write_to_first(&mut self) {
        let address = self.nodes[0].local_node.address.clone();
        self.spawn(OWN, SECOND, |client| async move {
            while client.phase() <= Phase::Chaos {
                // Refused until the node leads; the others may be back by then.
                if client.connect(&address).await && client.open().await.is_ok() {
                    let _ = client.exec("CREATE TABLE own (a)", &[]).await;
                    break;
                }
                client.sleep(50 * MS).await;
            }
            client.progress();
        });
    }

    /// Records that a node has bootstrapped a cluster. If one already exists, the operator has caused split brain.
    pub(super) fn has_begun(&mut self, node: usize) {
        if self.checks[0].committed() == 0 || self.nodes[node].cluster != 0 {
            return;
        }
        if self.plan.peers {
            // It knows the others, and has to wait for them.
            return self.fail(format!("node {} bootstraps a second cluster", node + 1));
        }
        self.nodes[node].cluster = ACCIDENTAL;
        self.checks[ACCIDENTAL] = Checks::default();
        for id in self.net.links.ids() {
            let ends = self.net.links.get_mut(id).map(|link| link.ends);
            if let Some([End::Client(_), End::Accepted { node: there, .. }]) = ends
                && there == node
            {
                self.at(self.now, Event::Broken(id, 0));
                self.at(self.now, Event::Broken(id, 1));
            }
        }
    }

    /// Returns whether a client may use a node. The main cluster's clients avoid a node that has bootstrapped another
    /// cluster, where they would find no tables.
    pub(super) fn serves(&self, node: usize, client: usize) -> bool {
        let database = self.tasks[client].client.database;
        self.nodes[node].cluster != ACCIDENTAL || node == self.plan.nodes || database == OWN
    }

    /// Recovers the cluster with the node that has the latest data, and lets the others return.
    pub(crate) fn recover_alone(&mut self) -> bool {
        let all_run = self.members().iter().all(|slot| slot.process.is_some());
        // The others must not return before this node is up, since nothing could tell them of the recovery. All nodes
        // return when the faults end.
        let up = self.now + 4 * self.plan.election_ms * MS;
        if !self.is_intact() || !all_run || up > self.phase_since + self.plan.chaos {
            return false;
        }
        for node in 0..self.plan.nodes {
            self.crash(node, Crash::Kill);
        }
        let options = recover_options(self.plan.segment_size);
        let last =
            |slot: &Slot| last_entry(&slot.disk, &options).map(|(index, term)| (term, index));
        let best = (0..self.plan.nodes).max_by_key(|node| last(&self.nodes[*node]).ok());
        let Some(best) = best else { return false };
        self.trace(|| format!("n{} is all that is left", best + 1));
        if self.seed.is_multiple_of(4) {
            self.ask_voters_without_logs(best);
        }
        if self.plan.new_id_after_recovery {
            self.give_new_id(best);
            self.shared.borrow_mut().ids[best] = self.nodes[best].local_node.id;
        }
        self.recover(best, &self.only(best));
        for node in (0..self.plan.nodes).filter(|node| *node != best) {
            let away = self.rng.below(10 * SECOND);
            let id = self.nodes[node].local_node.id;
            self.shared.borrow_mut().left_out.insert(id);
            let slot = &mut self.nodes[node];
            (slot.disk_problem, slot.away_until) = (Some(DiskProblem::LeftOut), up + away);
            // They may elect their own leader before learning that they were excluded.
            if self.plan.lost_questions > 0 {
                slot.cluster = ACCIDENTAL;
                self.checks[ACCIDENTAL] = Checks::default();
            }
        }
        true
    }

    /// Checks that `recover` on a stopped node would not be refused if the others ran, but had lost a part of their logs.
    fn ask_voters_without_logs(&mut self, node: usize) {
        let others: Vec<usize> = (0..self.plan.nodes)
            .filter(|other| *other != node)
            .collect();
        let mut goals = Vec::new();
        for &other in &others {
            let disk = &self.nodes[other].disk;
            goals.push(lost::read(disk).expect("the disk is intact"));
            lost::store(disk, Some((0, 0))).expect("the disk is intact");
            self.boot(other);
        }
        if let Some(why) = self.objection_to_recovering(node) {
            self.fail(format!(
                "a recovery is refused although nobody can lead: {why}"
            ));
        }
        for (other, goal) in others.into_iter().zip(goals) {
            self.crash(other, Crash::Kill);
            lost::store(&self.nodes[other].disk, goal).expect("the disk is intact");
        }
    }

    fn objection_to_recovering(&self, node: usize) -> Option<String> {
        let views: Vec<_> = (0..self.plan.nodes)
            .filter_map(|other| self.probe_response(other))
            .collect();
        let cluster = ClusterId::read(&self.nodes[node].disk).ok().flatten();
        objections_to_recovery(cluster, &self.only(node), &views).pop_first()
    }

    /// Returns the members of a cluster that has only this node.
    fn only(&self, node: usize) -> Configuration {
        let Identity { id, address } = self.nodes[node].local_node.clone();
        let role = Role::Voter;
        Configuration::from(vec![Server { id, address, role }])
    }

    /// Like [`World::only`], at an address that no member has.
    fn only_elsewhere(&self, node: usize) -> Configuration {
        let mut members = self.only(node);
        ELSEWHERE.clone_into(&mut members.servers[0].address);
        members
    }

    /// Changes the id of a stopped node, before its members are replaced.
    fn give_new_id(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        slot.local_node.id += NEXT_ID;
        slot.claims = Claims::default();
        identity::write(&slot.disk, slot.local_node.id).expect("the disk is intact");
    }

    /// Gives a stopped node new members.
    fn recover(&mut self, node: usize, members: &Configuration) {
        let options = recover_options(self.plan.segment_size);
        let dir = DataDir::with_disk(self.nodes[node].disk.clone());
        let recovered =
            dir.map(|dir| succession::replace_members(&dir, members, self.rng.word(), &options));
        if !matches!(recovered, Ok(Ok(_))) {
            self.fail(format!("a recovery fails: {recovered:?}"));
        }
    }

    /// Stops a member in order to recover it as a separate cluster. With five members, another one may be down
    /// meanwhile.
    pub(crate) fn stop_for_recovery(&mut self, node: usize) -> bool {
        let all_run = self.members().iter().all(|slot| slot.process.is_some());
        if !self.is_intact() || !all_run {
            return false;
        }
        self.crash(node, Crash::Kill);
        let slot = &mut self.nodes[node];
        (slot.disk_problem, slot.away_until) = (Some(DiskProblem::ToBeRecovered), FOREVER);
        // That member relies on the others' responses when it returns.
        if self.plan.nodes == 5 && self.plan.lost_questions == 0 {
            let other = (node + 1) % 5;
            self.crash(other, Crash::Kill);
            self.nodes[other].away_until =
                self.now + self.rng.below(20 * self.plan.election_ms * MS);
        }
        true
    }

    /// Runs `recover` on the stopped member, and removes the member if it is refused.
    pub(super) fn continue_concurrent_recovery(&mut self) {
        for node in 0..self.plan.nodes {
            match self.nodes[node].disk_problem {
                Some(DiskProblem::Recovered(until)) if until <= self.now => {
                    self.end_concurrent_recovery()
                }
                Some(DiskProblem::ToBeRecovered) => self.try_to_recover(node),
                _ => {}
            }
        }
    }

    fn try_to_recover(&mut self, node: usize) {
        let id = self.nodes[node].local_node.id;
        let is_committed = |process: &Process| {
            process
                .machine
                .driver()
                .committed_configuration()
                .0
                .server(id)
                .is_none()
        };
        if self.shared.borrow().ids[node] != id && !self.serving().is_some_and(is_committed) {
            return; // `member remove` has not returned
        }
        let is_refused = self.objection_to_recovering(node).is_some();
        let is_member = is_refused && self.shared.borrow().ids[node] == id;
        let is_moved = is_member && self.seed % 4 == 1 && self.plan.lost_questions == 0;
        let mut members = self.only(node);
        if is_moved {
            // It gets another address, but is then started with its usual command.
            members = self.only_elsewhere(node);
        } else if is_member && self.seed % 4 == 2 {
            self.give_new_id(node);
            members = self.only(node);
        } else if is_refused {
            // The administrator removes the member, and does not add its successor yet.
            let mut shared = self.shared.borrow_mut();
            shared.ids[node] = id + NEXT_ID;
            shared.left_out.insert(id + NEXT_ID);
            shared.needs_reconfiguration = true;
            return;
        } else if self.seed % 4 == 3 {
            self.return_without_leader((node + 1) % self.plan.nodes);
        }
        self.trace(|| format!("n{} becomes a cluster of its own", node + 1));
        self.recover(node, &members);
        self.checks[ACCIDENTAL] = Checks::default();
        let until = self.now
            + self
                .rng
                .between(2 * SECOND, 30 * self.plan.election_ms * MS);
        let slot = &mut self.nodes[node];
        (slot.disk_problem, slot.cluster) = (Some(DiskProblem::Recovered(until)), ACCIDENTAL);
        // Otherwise it is started without --peers, as the manual says.
        (slot.away_until, slot.booting, slot.searches) = (0, false, is_moved);
        self.boot_in(node, MS);
    }

    /// Lets a member that is away return when the others have no leader, and no majority without it.
    fn return_without_leader(&mut self, away: usize) {
        let back = self.now + 4 * self.plan.election_ms * MS;
        if let Some(leader) = self.leader().filter(|_| !self.nodes[away].runs()) {
            self.crash(leader, Crash::Kill);
            self.nodes[leader].away_until = back + SECOND;
            (self.nodes[away].away_until, self.nodes[away].booting) = (back, false);
            self.boot_in(away, MS);
        }
    }

    /// Returns whether a recovered member runs as a cluster of its own.
    pub(crate) fn has_concurrent_recovery(&self) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|slot| matches!(slot.disk_problem, Some(DiskProblem::Recovered(_))))
    }

    /// Gives the machine of the recovered member back to the cluster, with an empty directory.
    pub(crate) fn end_concurrent_recovery(&mut self) {
        for node in 0..self.plan.nodes {
            let slot = &mut self.nodes[node];
            if matches!(
                slot.disk_problem,
                Some(DiskProblem::ToBeRecovered | DiskProblem::Recovered(_))
            ) {
                (slot.cluster, slot.away_until) = (0, 0);
                (slot.booting, slot.searches) = (false, true);
                self.shared
                    .borrow_mut()
                    .left_out
                    .remove(&(slot.local_node.id + NEXT_ID));
                self.crash(node, Crash::Kill);
                self.replace(node);
            }
        }
    }

    /// Handles the exit of a node that believes its cluster has continued without it. Returns false if the node is
    /// wrong.
    pub(super) fn is_right_to_end(&mut self, node: usize) -> bool {
        let slot = &mut self.nodes[node];
        let is_right = match slot.disk_problem {
            Some(DiskProblem::LeftOut) => true,
            Some(DiskProblem::Recovered(_)) => false,
            _ => slot.cluster == ACCIDENTAL,
        };
        if is_right {
            slot.cluster = 0;
            self.shared
                .borrow_mut()
                .left_out
                .remove(&slot.local_node.id);
            self.crash(node, Crash::Kill);
            self.replace(node);
        }
        is_right
    }
}
