//! Zeros at the end of a log, which only the mark of what was synced tells from a torn write.

use dq_raft::log::recover::analyze;
use dq_wire::disk::segment::Batches;
use dq_wire::{EntryKind, Role};

use super::*;

impl World {
    /// Kills a voter, and turns its last batches into zeros, whether or not other nodes have their entries.
    pub(super) fn zero_end_of_log(&mut self, node: usize) -> bool {
        let slot = &mut self.nodes[node];
        let Some(process) = slot.process.as_mut().filter(|it| it.disk_running.is_none()) else {
            return false;
        };
        let (driver, writer) = (process.machine.driver(), &mut process.host.log.writer);
        let members = driver.configuration();
        let voters = members.servers.iter().filter(|it| it.role == Role::Voter);
        let is_settled = driver.committed_configuration().0 == members && !driver.has_lost_log();
        let mut open = slot.disk.names();
        open.retain(|name| {
            name.starts_with("open-") && slot.disk.durable(name).iter().any(|it| *it != 0)
        });
        let ([name], true) = (&open[..], is_settled && voters.count() > 2) else {
            return false;
        };
        let content = slot.disk.durable(name);
        let batches = Vec::from_iter(
            Batches::new(&content)
                .into_iter()
                .flatten()
                .map_while(Result::ok),
        );
        let lost = &batches[batches
            .len()
            .saturating_sub(self.rng.between(1, 4) as usize)..];
        let entries = || lost.iter().flat_map(|batch| &batch.entries);
        let has_change = entries().any(|entry| entry.header.kind == EntryKind::Change);
        if lost.is_empty() || has_change {
            return false;
        }
        // A second has passed since the last write.
        slot.disk.clear_faults();
        if writer.sync_mark().is_err() || writer.has_unsynced_mark() {
            return false;
        }
        let from = writer.last_index() + 1 - entries().count() as u64;
        for at in lost.iter().flat_map(|batch| batch.range.clone()) {
            slot.disk.rot(name, at, content[at]);
        }
        slot.disk_problem = Some(DiskProblem::Zeroed(from));
        self.trace(|| format!("n{}: the entries from {from} on become zeros", node + 1));
        *self.sites.entry("zeroed-log-ends".to_owned()).or_default() += 1;
        self.crash(node, Crash::Kill);
        true
    }

    /// Checks before a start that the mark proves a loss if there is one, and never on an intact disk.
    pub(super) fn check_mark(&mut self, node: usize) {
        let slot = &self.nodes[node];
        let is_lost = match slot.disk_problem {
            None => false,
            Some(DiskProblem::Zeroed(_)) => true,
            Some(_) => return,
        };
        // A start that has failed may have recorded the loss already.
        match analyze(&slot.disk.fork(), &dq_raft::RecoverOptions::default()) {
            Ok(found) if is_lost && found.recovered.lost_log.is_none() => {
                self.fail_at(node, "it has lost synced entries, and would vote");
            }
            Ok(found) if !is_lost && found.loss.is_some() => {
                self.fail_at(node, "its mark is ahead of an intact log");
            }
            _ => {}
        }
    }
}
