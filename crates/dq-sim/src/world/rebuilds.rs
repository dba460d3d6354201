//! Nodes that find a damaged file at their start, and heal themselves with the real decisions and file operations.

use dq_raft::log::rebuild::Rebuild;
use dq_raft::testing::sim_disk::Fault as DiskFault;
use dq_server::internals::Damage;
use dq_server::internals::confirmation::{Unconfirmed, confirm};
use dq_wire::Role;

use super::*;

/// How often a node asks for the confirmation, once a second, before it refuses to start.
const ROUNDS_MAX: u32 = 12;

/// About how many disk operations a rebuild takes.
const OPERATIONS_MAX: u64 = 20;

/// A node's attempts to heal its current damage.
#[derive(Debug, Default)]
pub(super) struct Healing {
    rounds: u32,
    /// It has begun to set its files aside.
    has_begun: bool,
}

impl World {
    /// Lets a node ask its cluster, and heal itself if it may. Returns false if it refuses to start instead.
    pub(super) fn tries_to_heal(&mut self, node: usize, damage: &Damage) -> bool {
        if !matches!(self.nodes[node].disk_problem, Some(DiskProblem::Noticed(_))) {
            return false;
        }
        let addresses = self.shared.borrow().addresses.clone();
        let views = Vec::from_iter(addresses.iter().filter_map(|it| self.probe(node, it)));
        let leader = match confirm(damage, &views) {
            Ok(leader) => leader,
            Err(Unconfirmed::NotYet(_)) if self.nodes[node].healing.rounds < ROUNDS_MAX => {
                self.nodes[node].healing.rounds += 1;
                self.boot_in(node, SECOND);
                return true;
            }
            Err(_) => {
                self.nodes[node].healing = Healing::default();
                return false;
            }
        };
        if !self.has_majority_without(node) {
            self.fail_at(node, "gives up its data while the cluster needs it");
        }
        self.trace(|| format!("n{} heals itself: {}", node + 1, damage.detail));
        self.nodes[node].healing.has_begun = damage.needs_rebuild();
        let disk = self.nodes[node].disk.clone();
        let mut rng = self.rng.aside(self.now);
        if rng.chance(500) {
            disk.fail(
                disk.operations() + rng.below(OPERATIONS_MAX),
                DiskFault::PowerCut,
            );
        }
        let healed = damage.heal(&disk, leader, self.now);
        disk.clear_faults();
        if healed.is_err() && !disk.has_power() {
            *self.sites.entry("rebuilds-cut".to_owned()).or_default() += 1;
            disk.power_cut(Loss::Random(rng.word()));
        }
        self.boot_in(node, MS);
        true
    }

    /// Returns whether some node leads, and most of its voters are running with their whole logs, not counting this one.
    fn has_majority_without(&self, node: usize) -> bool {
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let views = Vec::from_iter(others.filter_map(|other| {
            Some((self.nodes[other].local_node.id, self.probe_response(other)?))
        }));
        let is_whole = |id: u64| {
            views
                .iter()
                .any(|(own, it)| *own == id && !it.is_catching_up)
        };
        let mut leaders = views.iter().filter(|(id, view)| view.leader == *id);
        leaders.any(|(_, view)| {
            let voters = view.members.iter().filter(|it| it.role == Role::Voter);
            2 * voters.clone().filter(|it| is_whole(it.id)).count() > voters.count()
        })
    }

    /// Handles a start after a rebuild, and returns whether this is one. The node then counts as damaged until it has caught up.
    pub(super) fn started_after_rebuild(&mut self, node: usize, last: u64) -> bool {
        let committed = self.checks[0].committed();
        let slot = &mut self.nodes[node];
        if !std::mem::take(&mut slot.healing).has_begun || last > 0 {
            return false;
        }
        slot.disk_problem = Some(DiskProblem::Lost(slot.claims.last().max(committed)));
        slot.disk.forget_damage();
        match Rebuild::last(&slot.disk) {
            Ok(Some(rebuild)) => slot.claims.rebuilt(rebuild.keeps_vote),
            _ => self.fail_at(node, "has lost its log without a record of a rebuild"),
        }
        *self.sites.entry("rebuilds".to_owned()).or_default() += 1;
        true
    }
}
