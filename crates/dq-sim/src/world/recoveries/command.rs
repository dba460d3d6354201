//! The `recover` command as an operator uses it, and the history of each directory that it has run on.

use dq_raft::disk::Disk;
use dq_raft::log::recover::analyze;
use dq_raft::log::{identity, succession};
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{DataDir, RecoverOptions};
use dq_server::internals::plan::objections_to_recovery;
use dq_wire::{Configuration, Role, Server};

use super::Scenario;
use super::operator::{Directory, Outcome};
use crate::host::recover_options;

/// An address that no machine has.
const MISTYPED: &str = "10.0.0.200:9000";

/// The clusters that a recovery replaces, with their members. The first is the last one in which the directory had a
/// leader, and the others are earlier attempts.
pub(super) type Replaced = Vec<(usize, Configuration)>;

/// A recovery that has been applied.
pub(super) struct Recovery {
    /// The index of its entry.
    entry: u64,
    pub(super) replaced: Replaced,
}

impl Scenario<'_> {
    /// Returns the clusters that a recovery of this directory would replace.
    pub(super) fn replaced(&self, directory: &Directory) -> Outcome<Replaced> {
        let options = recover_options(self.operator.world.plan.segment_size);
        let analysis = analyze(&directory.disk, &options).map_err(text)?;
        let previous = self.recoveries.get(&directory.cluster);
        let previous = previous.filter(|previous| previous.entry == analysis.last_entry().0);
        let mut replaced = previous.map_or_else(Vec::new, |previous| previous.replaced.clone());
        let members = identity::configuration(&analysis.recovered).unwrap_or_default();
        replaced.push((directory.cluster, members));
        Ok(replaced)
    }

    /// Returns whether the log of a recovered directory still names all these members.
    pub(super) fn remembers(
        &self,
        directory: &Directory,
        members: &Configuration,
    ) -> Outcome<bool> {
        let options = recover_options(self.operator.world.plan.segment_size);
        let log = analyze(&directory.disk, &options).map_err(text)?.recovered;
        let known = succession::earlier_addresses(&directory.disk, &log).map_err(text)?;
        Ok(members.servers.iter().all(|s| known.contains(&s.address)))
    }

    /// Runs `recover` without `--force`. Returns the objections, which are empty if it has changed the directory.
    pub(super) fn recover(
        &mut self,
        directory: &mut Directory,
        members: &Configuration,
    ) -> Outcome<Vec<String>> {
        let replaced = self.replaced(directory)?;
        let (operator, disk) = (&mut self.operator, &directory.disk);
        let options = recover_options(operator.world.plan.segment_size);
        let analysis = analyze(disk, &options).map_err(text)?;
        let (before, log) = (analysis.comparable_last_entry().1, analysis.recovered);
        let affected = succession::affected_addresses(disk, &log, members).map_err(text)?;
        let machines = affected.iter().filter_map(|at| operator.world.node_at(at));
        let views: Vec<_> = machines
            .filter(|machine| operator.responds(*machine))
            .filter_map(|machine| operator.world.probe_response(machine))
            .collect();
        let ours = identity::ClusterId::read(disk).map_err(text)?;
        let objections = Vec::from_iter(objections_to_recovery(ours, members, &views));
        // `--force` overrides all objections, so each working cluster that it would stop must have one.
        let is_wanted = |address: &str| members.servers.iter().any(|s| s.address == address);
        let is_at_risk = |cluster: &&usize| {
            operator.leader(**cluster).is_some_and(|leader| {
                let theirs = operator.members_at(leader).servers;
                affected.contains(operator.address(leader))
                    && theirs.iter().any(|s| is_wanted(&s.address))
            })
        };
        let clusters = self.recoveries.keys().chain(&[0]);
        if clusters.filter(is_at_risk).count() > objections.len() {
            return Err(format!(
                "recover overlooks a working cluster: {members:?}, {objections:?}"
            ));
        }
        let (id, cluster) = (directory.id, directory.cluster);
        let line =
            || format!("recover on node {id} of cluster {cluster}: {members:?}, {objections:?}");
        operator.world.trace(line);
        if objections.is_empty() {
            let dir = DataDir::with_disk(disk.clone()).map_err(text)?;
            let random = operator.world.rng.word();
            let (entry, _) = if self.is_earlier_release {
                recover_as_earlier_release(&dir, members, random, &options)?
            } else {
                succession::replace_members(&dir, members, random, &options).map_err(text)?
            };
            // The manual has the operator compare directories by this entry, and start again after a mistake.
            let after = analyze(disk, &options).map_err(text)?;
            if !self.is_earlier_release && after.comparable_last_entry().1 != before {
                return Err("a recovery makes the directory look more up to date".to_owned());
            }
            directory.cluster = operator.new_cluster();
            let recovery = Recovery { entry, replaced };
            self.recoveries.insert(directory.cluster, recovery);
        }
        Ok(objections)
    }

    /// Chooses members for a recovery, in any order: the directory's node, and up to two others. Any of them may be a
    /// former member, with its old address or another. Sometimes the choice is the directory's current membership.
    pub(super) fn choose_members(&mut self, directory: &Directory) -> Outcome<Configuration> {
        let mut replaced = self.replaced(directory)?;
        let all = replaced.iter().flat_map(|(_, members)| &members.servers);
        let (own, former): (Vec<_>, Vec<_>) = all.cloned().partition(|s| s.id == directory.id);
        // After a recovery by an earlier release, a lost node would pass for a member with its id.
        let reuses_ids = !self.is_earlier_release;
        if let Some((_, current)) = replaced
            .pop()
            .filter(|_| reuses_ids && self.operator.chance(150))
        {
            return Ok(current);
        }
        let mut servers = vec![self.choose_address(directory.id, &own)];
        for _ in 0..*self.operator.world.rng.pick(&[0, 0, 1, 2, 2]) {
            let id = match self.operator.pick(&former) {
                Some(member) if reuses_ids && self.operator.chance(400) => member.id,
                _ => self.operator.new_id(),
            };
            let member = self.choose_address(id, &former);
            if (servers.iter()).all(|s| s.id != member.id && s.address != member.address) {
                let position = self.operator.world.rng.below(servers.len() + 1);
                servers.insert(position, member);
            }
        }
        Ok(Configuration::from(servers))
    }

    fn choose_address(&mut self, id: u64, former: &[Server]) -> Server {
        let kept: Vec<&Server> = former.iter().filter(|member| member.id == id).collect();
        let address = match self.operator.pick(&kept) {
            Some(member) if self.operator.chance(600) => member.address.clone(),
            _ if self.operator.chance(100) => MISTYPED.to_owned(),
            _ => {
                let machine = self.choose_machine();
                self.operator.address(machine).to_owned()
            }
        };
        voter(id, &address)
    }

    /// Chooses one of the first idle machines, so that addresses are often reused.
    pub(super) fn choose_machine(&mut self) -> usize {
        let idle = self.operator.idle();
        *self.operator.world.rng.pick(&idle[..4])
    }

    /// Chooses an idle machine for a node, which is often one that it has had before.
    pub(super) fn choose_home(&mut self, id: u64, replaced: &Replaced) -> usize {
        let former = replaced
            .iter()
            .filter_map(|(_, members)| members.server(id));
        let homes: Vec<usize> = former
            .filter_map(|member| self.operator.idle_at(&member.address))
            .collect();
        match self.operator.pick(&homes) {
            Some(home) if self.operator.chance(700) => home,
            _ => self.choose_machine(),
        }
    }
}

/// Recovers a directory of a cluster without an identity as dq did before 0.1: within the current term.
fn recover_as_earlier_release(
    dir: &DataDir<SimDisk>,
    members: &Configuration,
    random: u64,
    options: &RecoverOptions,
) -> Outcome<(u64, u64)> {
    let entry = dir
        .force_configuration_in_term(members, 0, options)
        .map_err(text)?;
    let cluster = identity::ClusterId::after_recovery(None, random);
    cluster.write(dir.disk()).map_err(text)?;
    Ok(entry)
}

/// Deletes the identity from a directory, if it has one.
pub(super) fn remove_identity(directory: &Directory) -> Outcome {
    match directory.disk.remove(identity::CLUSTER_FILE) {
        Err(error) if !error.is_not_found() => Err(text(error)),
        _ => Ok(()),
    }
}

pub(super) fn voter(id: u64, address: &str) -> Server {
    Server {
        id,
        address: address.to_owned(),
        role: Role::Voter,
    }
}

pub(super) fn text(error: impl ToString) -> String {
    error.to_string()
}
