//! Cluster discovery, using the decision logic of `dq_server::join`. It runs at startup, and whenever a node meets one
//! from another cluster.
//!
//! In the simulation the admin client adds members, so a node that would ask to be added just waits. Only a node that
//! an operator starts by hand on an existing log asks by itself.

use dq_client::Member;
use dq_raft::log::generation::Generation;
use dq_raft::log::{lost, succession};
use dq_server::internals::offline;
use dq_server::internals::plan::{
    Found, LocalNode, NodeView, Responder, Step, Verdict, addresses_of_original, addresses_to_hear,
    asks_claimant, begins, claimed, left_behind, members_to_ask, next_step, verdict,
};

use super::operator_errors::FOREVER;
use super::split_brain::OWN;
use super::*;

/// Time between two rounds of probes.
const ROUND: u64 = SECOND;

/// How long a node that knows no addresses waits before bootstrapping a cluster.
const QUIET: u64 = 1200 * MS;

/// How long to wait for another process at the node's address to exit.
const LINGER: u64 = 10 * SECOND;

/// The decision after a round of probes.
enum Decision {
    /// It is a member of the cluster with this identity, or alone in its own.
    Member(Option<ClusterId>),
    Begin,
    /// It asks again later.
    Wait,
    Refuse(String),
    /// It removes this member, whose address it has.
    Replace(u64),
    /// It asks the leader on this machine to add it, or to record its new address.
    Ask(usize, Step),
    /// It makes itself a member of a cluster that its log does not belong to.
    Intrude,
}

impl World {
    /// Runs a round of probes.
    pub(super) fn search(&mut self, node: usize) {
        match self.decide(node) {
            Decision::Member(id) => {
                if let Some(process) = &mut self.nodes[node].process {
                    process.search = None;
                    if let Some(id) = id {
                        process.machine.join_cluster(id);
                    }
                }
            }
            Decision::Begin => {
                let Some(mut process) = self.nodes[node].process.take() else {
                    return;
                };
                let local = self.nodes[node].clock.millis(self.now);
                // If a leader has sent the log in the meantime, no cluster is bootstrapped.
                let is_new = process.machine.driver().last_index() == 0;
                let begun = process.machine.begin_cluster(local);
                if begun.is_ok() && is_new {
                    self.has_begun(node);
                }
                self.trace(|| format!("n{} bootstraps a cluster: {begun:?}", node + 1));
                if begun.is_ok() {
                    process.search = None;
                } else {
                    self.defer(ROUND, node, Deferred::Discovery);
                }
                // The first term of a cluster has no election.
                let cluster = self.nodes[node].cluster;
                self.checks[cluster].started(node, process.machine.driver().term());
                let flow = self.execute_outputs(node, &mut process);
                self.put_back(node, process, flow);
            }
            Decision::Wait => self.defer(ROUND, node, Deferred::Discovery),
            Decision::Ask(leader, step) => {
                self.ask_leader(node, leader, step == Step::Move);
                self.defer(ROUND, node, Deferred::Discovery);
            }
            Decision::Intrude => self.fail_at(node, "brings its log into another cluster"),
            Decision::Refuse(why) => self.rejected(node, &why),
            Decision::Replace(former) => {
                let runs = |(position, slot): (usize, &Slot)| {
                    position != node
                        && slot.local_node.id == former
                        && self.is_reachable(node, position)
                };
                // An operator removes a member before reusing its address in the same cluster.
                if self.nodes[node].manual.is_some() {
                    self.fail_at(
                        node,
                        "removes a member of a cluster that it was not told to join",
                    );
                } else if self.nodes.iter().enumerate().any(runs) {
                    let node = node + 1;
                    self.fail(format!("node {node} removes node {former}, which runs"));
                }
                self.defer(ROUND, node, Deferred::Discovery);
            }
        }
    }

    /// Asks the leader to add a node, or to record its new address. The next round of probes shows the result.
    fn ask_leader(&mut self, node: usize, leader: usize, has_moved: bool) {
        let Identity { id, address } = self.nodes[node].local_node.clone();
        let leader = self.nodes[leader].local_node.address.clone();
        self.spawn(OWN, ROUND, move |client| async move {
            let address = address.as_bytes();
            let request = if has_moved {
                Request::Move { id, address }
            } else {
                Request::Add { id, address }
            };
            if client.connect(&leader).await {
                let _ = client.call(&request).await;
            }
        });
    }

    /// Returns whether the network drops or delays a probe that `node` sends now. `salt` distinguishes probes. This
    /// uses a hash instead of the PRNG, so it does not affect plans without lost probes.
    pub(super) fn is_probe_disrupted(&self, node: usize, salt: u64) -> bool {
        let roll = mix(self.seed ^ mix(self.now) ^ mix(salt << 8 | node as u64)) % 1000;
        roll < self.plan.lost_questions && self.shared.borrow().phase == Phase::Chaos
    }

    /// Returns whether a reachable node responds to a probe in time.
    pub(super) fn gets_response(&self, node: usize, there: usize) -> bool {
        let is_paused = self.plan.lost_questions > 0 && self.nodes[there].paused_until > self.now;
        !is_paused && !self.is_probe_disrupted(node, !(there as u64))
    }

    /// Probes the node at this address.
    pub(super) fn probe(&self, node: usize, address: &str) -> Option<NodeView> {
        let there = self.reachable_at(node, address)?;
        self.gets_response(node, there)
            .then(|| self.probe_response(there))?
    }

    fn probe_members(&self, node: usize, local_node: &LocalNode) -> Vec<NodeView> {
        local_node
            .other_members()
            .filter_map(|address| self.probe(node, address))
            .collect()
    }

    /// Makes the checks before raft starts. Returns false if the node does not start now.
    pub(super) fn passes_start_checks(&mut self, node: usize, process: &Process) -> bool {
        let Some(search) = &process.search else {
            return true;
        };
        let local_node = &search.local_node;
        let asked = addresses_to_hear(local_node, search.targets.iter().chain(&search.earlier));
        let views = asked.iter().filter_map(|address| self.probe(node, address));
        let views: Vec<NodeView> = views.collect();
        let check_node = |address: String| (address.clone(), self.responder_at(node, &address));
        let responses: Vec<_> = addresses_of_original(local_node, &views)
            .into_iter()
            .map(check_node)
            .collect();
        // No original is gone for good here, so a copy never has waited long enough.
        match verdict(
            local_node,
            process.machine.driver().log_end(),
            &views,
            &responses,
            false,
        ) {
            Verdict::Start => return true,
            Verdict::CatchUp if local_node.is_catching_up => return true,
            Verdict::CatchUp => {
                // The same state as that of `Replica::mark_as_old_copy`. If the disk fails, the next start tries again.
                let _ = lost::store(&self.nodes[node].disk, Some((0, 0)));
                self.boot_in(node, MS);
            }
            Verdict::Wait(_) => self.boot_in(node, ROUND),
            Verdict::Refuse(why) if self.nodes[node].manual.is_some() => self.rejected(node, &why),
            Verdict::Refuse(_) if node < self.plan.nodes && local_node.moved_from().is_some() => {
                self.end_concurrent_recovery()
            }
            // The operator follows the advice for a copy.
            Verdict::Refuse(_) if node < self.plan.nodes && self.has_concurrent_recovery() => {
                self.end_concurrent_recovery();
                self.boot_in(node, ROUND);
            }
            Verdict::Refuse(why) => self.rejected(node, &why),
            Verdict::End(why) => self.stop_permanently(node, &why),
        }
        false
    }

    /// Returns a node's description of its cluster, if it is running.
    pub(super) fn probe_response(&self, node: usize) -> Option<NodeView> {
        let slot = &self.nodes[node];
        let (configuration, cluster, leader) = match (&slot.process, &slot.c) {
            (Some(process), _) => {
                let driver = process.machine.driver();
                let cluster = process.machine.cluster_id();
                (driver.configuration().clone(), cluster, driver.leader_id())
            }
            (None, Some(c)) => (c.node.configuration().clone(), None, 0),
            (None, None) => return None,
        };
        let members = configuration.servers.into_iter().map(|server| Member {
            id: server.id,
            address: server.address,
            role: server.role,
        });
        let driver = slot
            .process
            .as_ref()
            .map(|process| process.machine.driver());
        Some(NodeView {
            id: driver.map(|_| slot.local_node.id),
            is_catching_up: driver.is_some_and(|driver| driver.has_lost_log()),
            last_index: driver.map_or(0, |driver| driver.last_index()),
            last_term: driver.map(|driver| driver.log_end().0),
            address: slot.local_node.address.clone(),
            members: members.collect(),
            cluster,
            leader,
        })
    }

    /// Returns who responds when a node dials this address.
    fn responder_at(&self, node: usize, address: &str) -> Responder {
        match self.node_at(address) {
            Some(there) if there == node => Responder::ThisNode,
            Some(there) if !self.is_reachable(node, there) => Responder::Unreachable,
            Some(there) if self.nodes[there].local_node.id != self.nodes[node].local_node.id => {
                Responder::AnotherId
            }
            Some(_) => Responder::AnotherNode,
            None => Responder::Unreachable,
        }
    }

    /// Finds a leader among these members, and returns it with its description of the cluster. Any of them may respond
    /// first.
    fn find(&self, node: usize, members: &[Member]) -> Option<(usize, Found)> {
        let first = mix(self.seed ^ self.now) as usize % members.len().max(1);
        let (last, first) = members.split_at(first);
        first.iter().chain(last).find_map(|member| {
            let there = self.reachable_at(node, &member.address)?;
            let leader = &self.nodes[there].process.as_ref()?.machine;
            let view = self.probe(node, &member.address)?;
            let found = Found {
                members: view.members,
                cluster: view.cluster,
                generation: view.last_term.map(Generation::of),
                has_data: !leader.known_cluster().is_empty,
            };
            leader.is_serving().then_some((there, found))
        })
    }

    /// Rechecks whether a node is in the right cluster, after it has met the node at this address.
    pub(super) fn recheck_cluster(&mut self, node: usize, address: &str) {
        let runs_discovery = !self.c_library_machines.contains(&node);
        let Some(process) = self.nodes[node].process.as_ref().filter(|_| runs_discovery) else {
            return;
        };
        let membership = process.machine.known_cluster();
        let local_node = LocalNode {
            id: self.nodes[node].local_node.id,
            address: self.nodes[node].local_node.address.clone(),
            members: membership.members,
            cluster: membership.cluster,
            generation: membership.generation,
            rejoin: false,
            is_catching_up: membership.is_catching_up,
        };
        if local_node.members.servers.is_empty() {
            let process = self.nodes[node].process.as_mut();
            if let Some(search) = process.and_then(|process| process.search.as_mut()) {
                search.claimant = Some(address.to_owned());
            }
            return;
        }
        let Some(view) = self.probe(node, address) else {
            return;
        };
        let why = if local_node.is_alone() {
            let is_other = |member: &Member| member.address != local_node.address;
            let others: Vec<Member> = view.members.into_iter().filter(is_other).collect();
            let found = self.find(node, &others);
            found.and_then(|(_, found)| claimed(&local_node, membership.is_empty, &found))
        } else {
            left_behind(&local_node, membership.log_end, &[view]).and_then(|_| {
                left_behind(
                    &local_node,
                    membership.log_end,
                    &self.probe_members(node, &local_node),
                )
            })
        };
        if let Some(why) = why {
            self.stop_permanently(node, &why);
        }
    }

    /// Permanently stops a node whose cluster has continued without it.
    fn stop_permanently(&mut self, node: usize, why: &str) {
        let slot = &self.nodes[node];
        // If this write fails, the next start rediscovers the reason.
        let _ = succession::set_end(&slot.disk, why);
        let mut databases = slot
            .process
            .iter()
            .flat_map(|process| process.machine.databases());
        let has_data = databases.any(|(_, version)| !version.holds_nothing());
        drop(databases);
        // Predict what its next start will do.
        if node < self.plan.nodes
            && slot.manual.is_none()
            && offline::set_aside_if_unused(&slot.disk.fork(), slot.local_node.id, 0) == Ok(true)
        {
            self.trace(|| format!("n{} begins anew: {why}", node + 1));
            if has_data {
                self.fail_at(
                    node,
                    "gives up a log with acknowledged writes, without an operator",
                );
            }
            self.crash(node, Crash::Kill);
            self.nodes[node].cluster = 0;
            self.nodes[node].claims = Claims::default();
        } else {
            self.rejected(node, why);
        }
    }

    fn decide(&self, node: usize) -> Decision {
        let Some(process) = &self.nodes[node].process else {
            return Decision::Wait;
        };
        let Some(search) = &process.search else {
            return Decision::Member(None);
        };
        let local_node = &search.local_node;
        let targets = search.targets.iter();
        let responses: Vec<_> = targets.map(|address| self.probe(node, address)).collect();
        let mut all_respond = responses.iter().all(Option::is_some);
        let mut views: Vec<NodeView> = responses.into_iter().flatten().collect();
        let asked: Vec<&str> = search.targets.iter().map(String::as_str).collect();
        if let Some(claimant) = &search.claimant
            && asks_claimant(claimant, &asked, &views)
        {
            let response = self.probe(node, claimant);
            all_respond &= response.is_some();
            views.extend(response.filter(|view| view.lists(&local_node.address)));
        }
        let listed = members_to_ask(local_node, &views);
        if !listed.is_empty() {
            let Some((leader, found)) = self.find(node, &listed) else {
                return Decision::Wait;
            };
            let has_waited = self.now >= search.began + LINGER;
            // Nodes that an operator starts by hand have `--rejoin`, so that nothing else holds them back.
            let is_manual = self.nodes[node].manual.is_some();
            let local_node = &LocalNode {
                rejoin: is_manual,
                ..local_node.when_joining(&process.machine.known_cluster())
            };
            let asks_by_itself = is_manual && !search.local_node.members.servers.is_empty();
            let is_intruder =
                asks_by_itself && self.nodes[leader].cluster != self.nodes[node].cluster;
            return match next_step(local_node, &found, has_waited, |address| {
                self.responder_at(node, address)
            }) {
                Step::Add | Step::Move | Step::Replace { .. } if is_intruder => Decision::Intrude,
                step @ (Step::Add | Step::Move) if asks_by_itself => Decision::Ask(leader, step),
                Step::Done => Decision::Member(found.cluster),
                Step::Refuse(why) => Decision::Refuse(why),
                Step::Replace { former } => Decision::Replace(former),
                Step::Add | Step::Move | Step::Wait(_) => Decision::Wait,
            };
        }
        if !local_node.members.servers.is_empty() {
            return if search.targets.is_empty() {
                Decision::Member(None)
            } else {
                Decision::Wait
            };
        }
        let is_quiet = !search.targets.is_empty() || self.now >= search.began + QUIET;
        if all_respond
            && search.may_begin
            && is_quiet
            && begins(&local_node.address, &search.targets)
        {
            Decision::Begin
        } else {
            Decision::Wait
        }
    }

    /// Handles the exit of a node that was told it does not belong to the cluster. That is a failure unless the
    /// scenario expects it.
    fn rejected(&mut self, node: usize, why: &str) {
        self.trace(|| format!("n{} ends: {why}", node + 1));
        if let Some(manual) = &mut self.nodes[node].manual {
            manual.exit = Some(why.to_owned());
            self.nodes[node].away_until = FOREVER;
            self.crash(node, Crash::Kill);
        } else if node == self.plan.nodes {
            self.end_guest();
        } else if !self.is_right_to_end(node) {
            self.fail(format!("node {} was wrongly rejected: {why}", node + 1));
        }
    }
}
