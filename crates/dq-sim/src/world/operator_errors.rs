//! Operator errors and emergencies: lost, restored or swapped directories, a second process with a member's ID or
//! address, a node from another cluster, changed options, and long outages. Errors that result in two clusters are in
//! `split_brain`.
//!
//! At most a minority of the directories is lost at a time. A directory counts as lost until its node has applied every
//! entry that it may have acknowledged before, and votes again. An old copy is restored only while every other member
//! has all those entries, because a node cannot detect that its directory was rolled back.
//!
//! The *guest* is a process outside the cluster. There is at most one, stored after the members in [`World::nodes`].

use dq_raft::{DataDir, DiskOp, Persist, RaftRole, ReadMode, RecoverError};
use dq_server::StartError;
use dq_server::internals::node::{self, Polled};
use dq_wire::Role;

use super::*;
use crate::client::Reply;

const GUEST_ADDRESS: &str = "10.0.0.99:9000";

/// The id of a node that belongs to another cluster.
const FOREIGN_ID: u64 = 99;

/// A restart time that never comes, used for the guest.
pub(super) const FOREVER: u64 = u64::MAX;

/// The leader's timeout for polling a member, as in the real event loop.
const POLL_TIMEOUT: u64 = 2 * SECOND;

impl World {
    /// Returns the last entry that this node may have acknowledged, or that is committed; `None` if its directory must
    /// not be lost now.
    fn end_if_lost(&self, node: usize) -> Option<u64> {
        let process = self.nodes[node].process.as_ref()?;
        let mut lost = 0;
        for (position, slot) in self.members().iter().enumerate() {
            match slot.disk_problem {
                None => {}
                Some(DiskProblem::Lost(_)) => lost += usize::from(position != node),
                Some(_) => return None,
            }
        }
        let is_minority = lost < (self.plan.nodes - 1) / 2;
        let last = process.machine.driver().last_index();
        is_minority.then(|| last.max(self.checks[0].committed()))
    }

    /// Kills a node and gives it another directory of its own.
    fn change_disk(&mut self, node: usize, disk: SimDisk, until: u64) {
        self.crash(node, Crash::Kill);
        self.count_hits();
        let slot = &mut self.nodes[node];
        let until = match slot.disk_problem {
            Some(DiskProblem::Lost(before)) => until.max(before),
            _ => until,
        };
        slot.disk = disk;
        slot.claims = Claims::default();
        slot.disk_problem = Some(DiskProblem::Lost(until));
    }

    /// Loses a directory. The node restarts with its id and its usual command.
    pub(crate) fn lose_directory(&mut self, node: usize) -> bool {
        let Some(until) = self.end_if_lost(node) else {
            return false;
        };
        self.change_disk(node, SimDisk::new(), until);
        // Any cluster that it had bootstrapped by mistake is gone too.
        self.nodes[node].cluster = 0;
        true
    }

    /// Restores an older copy of the directory, or makes one.
    pub(crate) fn restore_old_copy(&mut self, node: usize) -> bool {
        let Some(until) = self.end_if_lost(node) else {
            return false;
        };
        let Some(copy) = self.nodes[node].copy.take() else {
            self.crash(node, Crash::Kill);
            let slot = &mut self.nodes[node];
            slot.copy = Some(slot.disk.fork());
            return true;
        };
        if !self.others_have_all(node, until) {
            self.nodes[node].copy = Some(copy);
            return false;
        }
        self.change_disk(node, copy, until);
        true
    }

    /// Returns whether all other members run, are in the same term, and have every entry up to `last`.
    fn others_have_all(&self, node: usize, last: u64) -> bool {
        let Some(process) = &self.nodes[node].process else {
            return false;
        };
        let driver = process.machine.driver();
        let (term, last_term) = (driver.term(), driver.term_at(last));
        let has_all = |other: &Process| {
            let driver = other.machine.driver();
            let stands = matches!(driver.role(), RaftRole::Candidate | RaftRole::PreCandidate);
            let same = driver.term_at(last) == last_term || last_term.is_none();
            driver.term() == term && !stands && other.on_disk().certain >= last && same
        };
        self.members().iter().enumerate().all(|(position, slot)| {
            position == node
                || slot.disk_problem.is_none() && slot.process.as_deref().is_some_and(has_all)
        })
    }

    /// Clears the damage of nodes that have caught up after losing their directory.
    pub(super) fn clear_caught_up(&mut self) {
        for node in 0..self.plan.nodes {
            let slot = &mut self.nodes[node];
            if let (Some(DiskProblem::Lost(until)), Some(process)) =
                (slot.disk_problem, &slot.process)
                && process.machine.status().applied_index >= until
                && !process.machine.driver().has_lost_log()
            {
                slot.disk_problem = None;
                self.trace(|| format!("n{} has caught up", node + 1));
            }
        }
    }

    /// Starts two nodes on each other's directories.
    pub(crate) fn exchange_directories(&mut self, node: usize) -> bool {
        let count = self.plan.nodes;
        let other = (node + 1 + self.rng.below(count as u64 - 1) as usize) % count;
        let has_begun = |slot: &Slot| slot.process.is_some();
        if !self.is_intact() || ![node, other].iter().all(|n| has_begun(&self.nodes[*n])) {
            return false;
        }
        self.crash(node, Crash::Kill);
        self.crash(other, Crash::Kill);
        self.swap_disks(node, other);
        self.nodes[node].disk_problem = Some(DiskProblem::Exchanged(other));
        self.nodes[other].disk_problem = Some(DiskProblem::Exchanged(node));
        true
    }

    fn swap_disks(&mut self, node: usize, other: usize) {
        let disk = self.nodes[node].disk.clone();
        self.nodes[node].disk = std::mem::replace(&mut self.nodes[other].disk, disk);
    }

    /// Handles a node's refusal to start on another node's directory. If the directories really were swapped, the
    /// operator swaps them back.
    pub(super) fn refused_as_foreign(&mut self, node: usize, why: &str) {
        self.trace(|| format!("n{} is refused: {why}", node + 1));
        if node == self.plan.nodes {
            return;
        }
        let Some(DiskProblem::Exchanged(other)) = self.nodes[node].disk_problem else {
            return self.fail(format!("node {} does not start: {why}", node + 1));
        };
        if !why.contains(&format!("node {}", self.nodes[other].local_node.id)) {
            return self.fail(format!(
                "a refusal does not say whose directory it is: {why}"
            ));
        }
        self.swap_disks(node, other);
        for node in [node, other] {
            self.nodes[node].disk_problem = None;
            self.boot_in(node, MS);
        }
    }

    /// Starts the guest, unless one is already running.
    fn start_guest(
        &mut self,
        (id, address): (u64, &str),
        disk: SimDisk,
        cluster: usize,
        searches: bool,
    ) -> bool {
        let position = self.plan.nodes;
        let is_there = |guest: &Slot| guest.runs() || guest.booting;
        if self.nodes.get(position).is_some_and(is_there) {
            return false;
        }
        let local_node = Identity {
            id,
            address: address.to_owned(),
        };
        let clock = Clock::new(self.rng.below(1000 * SECOND), 1_000_000);
        let mut guest = Slot::new(local_node, clock, &self.plan);
        guest.disk = disk;
        guest.cluster = cluster;
        guest.searches = searches;
        match self.nodes.get_mut(position) {
            Some(before) => {
                // Invalidate the previous guest's pending events.
                guest.incarnation = before.incarnation + 1;
                guest.alarm = std::mem::take(&mut before.alarm);
                *before = guest;
            }
            None => self.nodes.push(guest),
        }
        self.checks[1] = Checks::default();
        self.boot_in(position, MS);
        true
    }

    /// Stops the guest permanently.
    pub(crate) fn end_guest(&mut self) {
        let position = self.plan.nodes;
        if position < self.nodes.len() {
            self.nodes[position].away_until = FOREVER;
            if self.nodes[position].runs() {
                self.crash(position, Crash::Kill);
            }
        }
    }

    /// Starts a second process with the id of a member, on a copy of its directory, or on none.
    pub(crate) fn start_twice(&mut self, node: usize) -> bool {
        if self.rng.chance(500) {
            return self.start_copy(node);
        }
        // Use separate checks, since node 1 would bootstrap its own cluster.
        self.start_with_id_of(node, SimDisk::new(), 1)
    }

    /// Starts a second process on a copy of a member's directory.
    pub(crate) fn start_copy(&mut self, node: usize) -> bool {
        let is_started = self.start_with_id_of(node, self.nodes[node].disk.fork(), 0);
        // The original of a sole voter sometimes restarts at the same moment.
        if is_started && self.plan.standbys && self.nodes[node].runs() && self.rng.chance(300) {
            self.crash(node, Crash::Kill);
        }
        is_started
    }

    fn start_with_id_of(&mut self, node: usize, disk: SimDisk, cluster: usize) -> bool {
        let invited = self.start_guest(
            (self.nodes[node].local_node.id, GUEST_ADDRESS),
            disk,
            cluster,
            true,
        );
        if invited {
            let later = self.rng.between(1, 20 * self.plan.election_ms) * MS;
            self.after(later, Event::FollowUp(FollowUp::Guest));
        }
        invited
    }

    /// Starts a new node with the command line of a member, and another address to listen on.
    pub(crate) fn start_at_address_of(&mut self, node: usize) -> bool {
        let member = self.nodes[node].local_node.clone();
        let id = *self.rng.pick(&[member.id, FOREIGN_ID]);
        self.start_guest((id, &member.address), SimDisk::new(), 1, true)
    }

    /// Tells a node with a cluster of its own to join this one.
    pub(crate) fn join_from_another_cluster(&mut self) -> bool {
        let term = self.rng.between(1, 40);
        let disk = match directory_of_another_cluster(term) {
            Ok(disk) => disk,
            Err(why) => {
                self.fail(format!("another cluster cannot be made: {why:?}"));
                return false;
            }
        };
        let searches = self.rng.chance(500);
        if !self.start_guest((FOREIGN_ID, GUEST_ADDRESS), disk, 1, searches) {
            return false;
        }
        if searches {
            return true;
        }
        // A client adds it.
        self.spawn(workload::MAIN, SECOND, |client| async move {
            let (id, address) = (FOREIGN_ID, GUEST_ADDRESS.as_bytes());
            while client.phase() <= Phase::Chaos {
                if client.find_leader().await
                    && let Ok(Reply::Empty) = client.call(&Request::Add { id, address }).await
                {
                    break;
                }
                client.sleep(50 * MS).await;
            }
            client.progress();
        });
        true
    }

    /// Restarts a node with other options.
    pub(crate) fn restart_with_other_options(&mut self, node: usize) {
        self.crash(node, Crash::Kill);
        let command = CommandLine {
            divisor: 1,
            mode: *self.rng.pick(&[ReadMode::Quorum, ReadMode::Lease]),
            read_leases: true,
            busy_timeout_ms: *self.rng.pick(&[0, 50, 1000]),
        };
        self.trace(|| format!("n{} will have {command:?}", node + 1));
        self.nodes[node].command = command;
    }

    /// Takes a machine down for a long time. If not all members vote, this waits until the leader has replaced the
    /// previous lost voter.
    pub(crate) fn take_offline(&mut self, node: usize) -> bool {
        let runs = |address: &str| {
            let there = self.node_at(address);
            there.is_some_and(|there| self.nodes[there].runs())
        };
        // Between promoting the new voter and demoting the old one there are four voters, and losing a second would
        // break the quorum.
        let all_vote = self.serving().is_some_and(|leader| {
            let servers = leader.machine.driver().configuration().servers.iter();
            let mut voters = servers.filter(|server| server.role == Role::Voter);
            voters.clone().count() >= 3 && voters.all(|voter| runs(&voter.address))
        });
        if self.plan.nodes > 3 && !all_vote {
            return false;
        }
        self.crash(node, Crash::Kill);
        let away = self.rng.between(SECOND, 60 * SECOND);
        self.nodes[node].away_until = self.now + away;
        true
    }

    /// Returns a node's description of itself and its cluster.
    fn describe(&self, node: usize) -> node::ProbeResponse {
        let slot = &self.nodes[node];
        match (&slot.process, &slot.c) {
            (Some(process), _) => {
                let driver = process.machine.driver();
                node::ProbeResponse {
                    id: Some(slot.local_node.id),
                    cluster: process.machine.cluster_id(),
                    leader: driver.leader_id(),
                    members: driver.configuration().clone(),
                    has_disk_trouble: driver.disk_trouble().is_some(),
                    has_no_vote: driver.has_lost_log(),
                    weight: self.plan.weights.get(node).copied().unwrap_or(0),
                    ..node::ProbeResponse::default()
                }
            }
            (None, Some(c)) => node::ProbeResponse {
                leader: c.node.leader().map_or(0, |leader| leader.id),
                members: c.node.configuration().clone(),
                ..node::ProbeResponse::default()
            },
            (None, None) => node::ProbeResponse::default(),
        }
    }

    /// Responds to the leader's poll of the members.
    pub(super) fn ask_members(&mut self, node: usize, members: &[(u64, String)]) {
        let mut responses = Vec::new();
        for (id, address) in members {
            let there = self.resolve(node, address);
            let response = there.filter(|there| self.nodes[*there].paused_until <= self.now);
            responses.push(Polled {
                id: *id,
                response: response.map(|there| self.describe(there)),
            });
        }
        let later = if responses.iter().all(|polled| polled.response.is_some()) {
            2 * self.delay()
        } else {
            POLL_TIMEOUT
        };
        self.mail_after(later, node, Mail::Input(Input::Polled(responses)));
    }
}

/// Returns the directory of a node that is alone in its cluster, which has reached this term.
fn directory_of_another_cluster(term: u64) -> Result<SimDisk, StartError> {
    let disk = SimDisk::new();
    let dir = DataDir::with_disk(disk.clone()).map_err(StartError::directory)?;
    let options = recover_options(32 << 10);
    dir.bootstrap(FOREIGN_ID, GUEST_ADDRESS, &options)?;
    let (_, mut writer) = dir.recover(&options)?;
    let ops = vec![DiskOp::HardState {
        term,
        vote: FOREIGN_ID,
    }];
    let of_disk = RecoverError::Disk;
    writer.write(&[Persist { id: 1, ops }]).map_err(of_disk)?;
    ClusterId([FOREIGN_ID; 2]).write(&disk).map_err(of_disk)?;
    Ok(disk)
}
