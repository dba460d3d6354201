//! Mistakes of operators after which two clusters have the same nodes: machines that start in the wrong order, and members
//! that come back although a recovery has left them out.
//!
//! Both clusters can have a leader, and a majority of what each takes for its members. In the end there is one cluster,
//! with everything that was acknowledged before, and each of the other nodes has ended with the reason. The operator does
//! what it says.

use dq_raft::DataDir;
use dq_raft::log::data_dir::last_entry;
use dq_raft::log::succession;
use dq_wire::{Configuration, Role, Server};

use super::*;

/// The cluster that the first node begins by mistake, in [`World::checks`].
const ACCIDENTAL: usize = 1;

/// The database of the client that uses it.
const OWN: &str = "own";

impl World {
    /// Has the first node start alone, without its directory, while the others are off. In half of the seeds it knows no
    /// address either.
    pub(crate) fn start_first_alone(&mut self) -> bool {
        let all_run = self.members().iter().all(|slot| slot.process.is_some());
        if !self.is_undamaged() || !all_run {
            return false;
        }
        for node in 1..self.plan.nodes {
            self.die(node, Death::Kill);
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
        let address = self.nodes[0].us.address.clone();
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

    /// Notes that a node has begun a cluster. If there is one already, the operator has made two.
    pub(super) fn has_begun(&mut self, node: usize) {
        if self.checks[0].committed() == 0 || self.nodes[node].cluster != 0 {
            return;
        }
        if self.plan.peers {
            // It knows the others, and has to wait for them.
            return self.fail(format!("node {} begins a second cluster", node + 1));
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

    /// Returns whether a client may use a node. Those of the cluster do not ask one that has begun another: they would find
    /// no tables there.
    pub(super) fn serves(&self, node: usize, client: usize) -> bool {
        let database = self.tasks[client].client.database;
        self.nodes[node].cluster != ACCIDENTAL || node == self.plan.nodes || database == OWN
    }

    /// Recovers the cluster with the node that has the latest data, and lets the others return.
    pub(crate) fn recover_alone(&mut self) -> bool {
        let all_run = self.members().iter().all(|slot| slot.process.is_some());
        // The others return when this node is up, and all do when the faults end. Before that, nothing tells them.
        let up = self.now + 4 * self.plan.election_ms * MS;
        if !self.is_undamaged() || !all_run || up > self.phase_since + self.plan.chaos {
            return false;
        }
        for node in 0..self.plan.nodes {
            self.die(node, Death::Kill);
        }
        let options = recover_options(self.plan.segment_size);
        let last =
            |slot: &Slot| last_entry(&slot.disk, &options).map(|(index, term)| (term, index));
        let best = (0..self.plan.nodes).max_by_key(|node| last(&self.nodes[*node]).ok());
        let Some(best) = best else { return false };
        let us = self.nodes[best].us.clone();
        self.trace(|| format!("n{} is all that is left", best + 1));
        let members = Configuration {
            servers: vec![Server {
                id: us.id,
                address: us.address,
                role: Role::Voter,
            }],
        };
        let dir = DataDir::with_disk(self.nodes[best].disk.clone());
        let recovered =
            dir.map(|dir| succession::replace_members(&dir, &members, self.rng.word(), &options));
        if !matches!(recovered, Ok(Ok(_))) {
            self.fail(format!("a recovery fails: {recovered:?}"));
        }
        for node in (0..self.plan.nodes).filter(|node| *node != best) {
            let away = self.rng.below(10 * SECOND);
            let id = self.nodes[node].us.id;
            self.shared.borrow_mut().left_out.insert(id);
            let slot = &mut self.nodes[node];
            (slot.damage, slot.away_until) = (Some(Damage::LeftOut), up + away);
        }
        true
    }

    /// Handles the end of a node whose cluster goes on without it. Returns false if that is wrong.
    pub(super) fn is_right_to_end(&mut self, node: usize) -> bool {
        let slot = &mut self.nodes[node];
        let is_right = slot.damage == Some(Damage::LeftOut) || slot.cluster == ACCIDENTAL;
        if is_right {
            slot.cluster = 0;
            self.shared.borrow_mut().left_out.remove(&slot.us.id);
            self.die(node, Death::Kill);
            self.replace(node);
        }
        is_right
    }
}
