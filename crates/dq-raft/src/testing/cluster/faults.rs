//! Fault injection. Faults come in bursts, to provoke coincidences.

use dq_wire::Role;

use super::Cluster;
use super::events::Event;
use super::node::Node;
use super::plan::{Fault, MS};
use crate::Recovered;
use crate::testing::testutil::address;

impl Cluster {
    /// Injects one fault. Returns the delay until the next, which is often short.
    pub(super) fn fault(&mut self) -> u64 {
        let fault = *self.rng.pick(&self.plan.faults);
        let at = self.target(fault);
        self.reached.note("faults");
        self.trace(format_args!("{fault:?} at {at}"));
        self.inject(fault, at);
        let longest = if self.rng.chance(700) {
            self.plan.burst
        } else {
            4 * self.plan.fault_interval
        };
        1 + self.rng.below(longest)
    }

    fn inject(&mut self, fault: Fault, at: u64) {
        // Faults last on the order of a heartbeat or an election timeout.
        let (election, heartbeat) = self.plan.timeouts[0];
        let longest = *self
            .rng
            .pick(&[heartbeat, election, election, 3 * election]);
        let length = 1 + self.rng.below(longest * MS);
        let (until, other) = (self.now + length, self.other(at));
        match fault {
            Fault::Isolate | Fault::Deaf | Fault::Mute => self.partition(fault, at, length),
            Fault::Cut => {
                let lost = self.rng.chance(500);
                self.cut(at, other, lost, length);
                if self.rng.chance(700) {
                    self.cut(other, at, lost, length);
                }
            }
            Fault::Hold if self.rng.chance(500) => self.link(at, other).held_until = until,
            Fault::Hold => self.link(other, at).held_until = until,
            Fault::HoldAll => {
                let ways = self.rng.below(3);
                for peer in self.ids().filter(|peer| *peer != at) {
                    if ways != 0 {
                        self.link(at, peer).held_until = until;
                    }
                    if ways != 1 {
                        self.link(peer, at).held_until = until;
                    }
                }
            }
            Fault::Reset => {
                let lost = self.rng.chance(500);
                self.reset(at, other, lost);
                if self.rng.chance(500) {
                    self.reset(other, at, lost);
                }
            }
            Fault::Crash => {
                let longest = if self.rng.chance(700) { 2000 } else { length };
                let after = self.rng.between(0, longest);
                self.restart(at, after);
            }
            Fault::Transfer => {
                let to = if self.rng.chance(200) { 0 } else { other };
                if let Some(leader) = self.leader() {
                    let to = if to == leader { 0 } else { to };
                    self.with(leader, |driver, now| driver.transfer(now, to));
                }
            }
            Fault::Change => self.change(at),
            Fault::Leave => self.leave(),
            Fault::Wipe => self.remove_or_bring_back(at),
            Fault::Lose => {
                let mut others = self.nodes.iter().filter(|node| node.peer.id != at);
                if others.all(Node::has_its_log) {
                    self.wipe(at);
                }
            }
            Fault::SlowDisk => self.node_mut(at).disk.slow_until = until,
            Fault::Pause | Fault::Freeze => self.pause(fault, at, length),
        }
    }

    /// Picks the node for a fault: the leader or a random one. A crash aimed at the leader hits a follower instead,
    /// since what matters is the state that followers lose.
    fn target(&mut self, fault: Fault) -> u64 {
        let any = 1 + self.rng.below(self.nodes.len() as u64);
        let targeted = self.rng.chance(self.plan.at_leader);
        match self.leader().filter(|_| targeted) {
            Some(leader) if matches!(fault, Fault::Crash | Fault::Lose) => self.other(leader),
            Some(leader) => leader,
            None => any,
        }
    }

    /// Returns a different node, or the same one if there is no other.
    fn other(&mut self, id: u64) -> u64 {
        let count = self.nodes.len() as u64;
        1 + (id + self.rng.below((count - 1).max(1))) % count
    }

    fn partition(&mut self, fault: Fault, id: u64, length: u64) {
        let lost = self.rng.chance(500);
        for peer in self.ids().filter(|peer| *peer != id) {
            if fault != Fault::Mute {
                self.cut(peer, id, lost, length);
            }
            if fault != Fault::Deaf {
                self.cut(id, peer, lost, length);
            }
        }
    }

    /// Kills a process. Its in-flight messages are dropped if `lost` is set.
    pub fn crash(&mut self, id: u64, lost: bool) {
        self.node_mut(id).crash();
        self.reset_all(id, lost);
    }

    fn restart(&mut self, id: u64, after: u64) {
        if self.is_up(id) {
            let lost = self.rng.chance(500);
            self.crash(id, lost);
            self.schedule(self.now + after, Event::Start(id));
        }
    }

    /// Replaces a node with one that has the same id and an empty disk.
    fn wipe(&mut self, id: u64) {
        self.to_wipe = None;
        let after = self.rng.below(1000);
        self.restart(id, after);
        let disk = &mut self.node_mut(id).disk;
        (disk.durable, disk.bound_ms) = (Recovered::default(), 0);
        self.trace(format_args!("{id} is wiped"));
    }

    /// Wipes the server scheduled for it, if the change that this leader just committed removed that server.
    pub(super) fn wipe_if_removed(&mut self, leader: u64) {
        if let Some(id) = self.to_wipe.filter(|id| *id != leader)
            && self.driver(leader).configuration().server(id).is_none()
        {
            self.wipe(id);
        }
    }

    fn change(&mut self, at: u64) {
        let Some(leader) = self.leader() else { return };
        let roles = [Role::Voter, Role::Voter, Role::Standby, Role::Spare];
        let role = *self.rng.pick(&roles);
        let removes = self.rng.chance(200) && self.to_wipe.is_none();
        self.with(leader, |driver, now| {
            match driver.configuration().server(at) {
                None => driver.add(now, at, &address(at)),
                Some(_) if removes => driver.remove(now, at),
                Some(_) => driver.assign(now, at, role),
            }
        });
    }

    fn leave(&mut self) {
        let Some(leader) = self.leader() else { return };
        let role = *self.rng.pick(&[Role::Standby, Role::Spare]);
        if self.rng.chance(300) {
            self.with(leader, |driver, now| driver.remove(now, leader));
        } else {
            self.with(leader, |driver, now| driver.assign(now, leader, role));
        }
    }

    /// Re-adds a missing server or promotes a non-voter. If there is neither, removes a server, which is then wiped.
    fn remove_or_bring_back(&mut self, id: u64) {
        let Some(leader) = self.leader() else { return };
        let ids = self.ids();
        let removed = self.with(leader, |driver, now| {
            let role = |id| driver.configuration().server(id).map(|server| server.role);
            let missing = ids.clone().find(|id| role(*id).is_none());
            let waiting = ids.clone().find(|id| role(*id) != Some(Role::Voter));
            match (missing, waiting) {
                (Some(missing), _) => _ = driver.add(now, missing, &address(missing)),
                (_, Some(waiting)) => _ = driver.assign(now, waiting, Role::Voter),
                _ => return id != leader && driver.remove(now, id).is_ok(),
            }
            false
        });
        if removed == Some(true) {
            self.to_wipe = Some(id);
        }
    }

    fn pause(&mut self, fault: Fault, id: u64, length: u64) {
        let (between, inputs) = (self.rng.chance(500), self.rng.between(1, 20));
        let node = &mut self.nodes[id as usize - 1];
        if node.paused_until > self.now {
            return;
        }
        node.paused_until = self.now + length;
        if between {
            node.sampled = Some((node.clock.millis(self.now), inputs));
        }
        if fault == Fault::Freeze {
            node.clock.stop(length);
        }
    }
}
