//! Disk corruption, bad sectors and misdirected writes, and the operator who replaces nodes that fail to start.
//!
//! Only one disk is corrupt at a time, until its node has restarted successfully or been replaced, so a majority is
//! always intact. What must happen depends on the data that was hit:
//!
//! - *Detectable or harmless*: closed segments, snapshots, any batch but the last, the older metadata file, and space
//!   that was never written. The node may keep running and restart. It must then either have every acknowledged entry,
//!   or [rebuild itself](super::rebuilds), or refuse to start, naming a corrupt file and leaving the files untouched. Automatic recovery may drop a corrupt
//!   tail of the log, in which case no other disk is corrupted until the node has caught up.
//! - *The last batch of an open segment*, which can look like a torn write. If every other node has its entries, the
//!   same rules apply, except that those entries may be lost.
//! - *[Zeros at the end](super::log_end)*, once the mark of what was synced is durable. The node must not vote until it has
//!   those entries again.
//! - *Anything else*: the term and vote, which have no checksum, entries that other nodes may lack, and lost writes.
//!   The operator has seen disk errors and does not let the node run again. One start is attempted, to check for
//!   panics, and then the files are deleted.
//!
//! The operator follows `docs/OPERATING.md`: remove the member, then add one with a new ID at the same address, and
//! start it on an empty disk.

use dq_raft::disk::Operation;
use dq_raft::log::synced::SYNCED_FILE;
use dq_raft::testing::sim_disk::{Aim, Fault as DiskFault};
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{FileName, LOCK_FILE};
use dq_wire::disk::segment::Batches;

use super::*;

/// What is wrong with a node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskProblem {
    /// Startup detects the corruption or loses nothing, except possibly the entries from this index on.
    Noticed(Option<u64>),
    /// The entries from this index on are zeros, and the mark of what was synced proves it.
    Zeroed(u64),
    /// Reads may return wrong data.
    Unnoticed,
    /// A misdirected write is armed but has not happened yet.
    Ahead,
    /// The node is being replaced.
    Replaced,
    /// The directory is empty or outdated. The node counts as damaged until it has applied this entry.
    Lost(u64),
    /// The directory is that of another node.
    Exchanged(usize),
    /// A recovery has excluded this node, which does not know it yet.
    LeftOut,
    /// The operator wants to recover this directory as a separate cluster, but has been refused so far.
    ToBeRecovered,
    /// The node runs as a cluster of its own until this time.
    Recovered(u64),
}

/// Added to the id of a node that is replaced.
pub(super) const NEXT_ID: u64 = 10;

const WRITES: [Aim; 4] = [
    |operation, _| operation == Operation::Write,
    |operation, name| operation == Operation::Write && name.starts_with("open"),
    |operation, name| operation == Operation::Write && name.starts_with("tmp"),
    |operation, name| operation == Operation::Write && name.contains("metadata"),
];

/// Returns whether this is an open segment, or a file with term and vote.
fn is_log(name: &str) -> bool {
    name.starts_with("open-") || name.contains("metadata")
}

impl Slot {
    /// Returns whether the node's disk is corrupt.
    pub(super) fn has_disk_problem(&self) -> bool {
        matches!(
            self.disk_problem,
            Some(DiskProblem::Noticed(_) | DiskProblem::Zeroed(_) | DiskProblem::Unnoticed)
        )
    }
}

impl World {
    /// Returns whether this node's disk may be corrupted now. Replacing the node requires another dq node to lead.
    fn may_be_corrupt(&self, node: usize) -> bool {
        let ours = self.members().iter().filter(|slot| !slot.is_c).count();
        let may_lead = ours > 1 || self.plan.nodes == 1;
        self.nodes[node].process.is_some() && may_lead && self.is_intact()
    }

    /// Returns whether all disks are intact and all nodes are members.
    pub(super) fn is_intact(&self) -> bool {
        self.members()
            .iter()
            .all(|slot| slot.disk_problem.is_none())
    }

    /// Flips bits in a file, or makes one of its sectors unreadable.
    pub(crate) fn rot(&mut self, node: usize) -> bool {
        if !self.may_be_corrupt(node) {
            return false;
        }
        if self.rng.aside(1).chance(200) && self.zero_end_of_log(node) {
            return true;
        }
        let disk = self.nodes[node].disk.clone();
        let mut names = disk.names();
        let is_read = |name: &str| name != LOCK_FILE && !name.starts_with("damaged-");
        names.retain(|name| is_read(name) && !disk.durable(name).is_empty());
        if names.is_empty() {
            return false;
        }
        let name = self.rng.pick(&names);
        let content = disk.durable(name);
        // Open segments consist mostly of zeros.
        let used = content.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
        let end = if self.rng.chance(900) {
            used
        } else {
            content.len()
        };
        let at = self.rng.below(end);
        // One bit, one in each of four bytes, or one in each sector.
        let step = *self.rng.pick(&[content.len(), content.len(), 1, 512]);
        let count = if step == 512 { usize::MAX } else { 4 };
        let disk_problem = self.consequence(node, name, at);
        // A single-node cluster cannot recover acknowledged entries from anywhere else.
        if self.plan.nodes == 1
            && (disk_problem != DiskProblem::Noticed(None) || self.plan.c_library)
        {
            return false;
        }
        if self.rng.aside(0).chance(250) {
            disk.spoil(name, at);
            self.trace(|| {
                format!(
                    "n{}: byte {at} of {name} is unreadable: {disk_problem:?}",
                    node + 1
                )
            });
            *self.sites.entry("bad-sectors".to_owned()).or_default() += 1;
            self.nodes[node].disk_problem = Some(disk_problem);
            return true;
        }
        // If the position of the byte matters, only that one is hit.
        let is_many = disk_problem == DiskProblem::Noticed(None) && !is_log(name);
        let count = if is_many { count } else { 1 };
        let places: Vec<usize> = (at..content.len()).step_by(step).take(count).collect();
        for at in &places {
            disk.rot(name, *at, 1 << self.rng.below(8));
        }
        self.trace(|| {
            let (node, bytes) = (node + 1, places.len());
            format!("n{node}: {bytes} bytes of {name} from {at} on decay: {disk_problem:?}")
        });
        self.nodes[node].disk_problem = Some(disk_problem);
        true
    }

    /// Classifies the corruption of one byte.
    fn consequence(&self, node: usize, name: &str, at: usize) -> DiskProblem {
        let disk = &self.nodes[node].disk;
        match FileName::parse(name) {
            Some(FileName::Metadata1 | FileName::Metadata2) => {
                let version = |name| Metadata::decode(&disk.durable(name)).map_or(0, |m| m.version);
                let newest = version("metadata1").max(version("metadata2"));
                // The first 16 bytes (format and version) can be inferred from the other metadata file.
                if version(name) == newest && at >= 16 {
                    DiskProblem::Unnoticed
                } else {
                    DiskProblem::Noticed(None)
                }
            }
            Some(FileName::OpenSegment { .. }) => {
                let content = disk.durable(name);
                let batches = Batches::new(&content).into_iter().flatten();
                let last = batches.map_while(Result::ok).last();
                match last.filter(|last| last.range.contains(&at)) {
                    Some(last) => self.loss_of_last(node, last.entries.len() as u64),
                    None => DiskProblem::Noticed(None),
                }
            }
            _ => DiskProblem::Noticed(None),
        }
    }

    /// Classifies corruption that makes a node's last `count` entries look like a torn write.
    fn loss_of_last(&self, node: usize, count: u64) -> DiskProblem {
        let Some(process) = &self.nodes[node].process else {
            return DiskProblem::Unnoticed;
        };
        let last = process.host.log.writer.last_index();
        let term = process.machine.driver().term_at(last);
        let have = |slot: &Slot| {
            slot.process.as_ref().is_some_and(|other| {
                let has = other.on_disk().certain >= last;
                has && other.machine.driver().term_at(last) == term
            })
        };
        let certain = process.disk_running.is_none() && process.on_disk().certain == last;
        if certain && term.is_some() && self.members().iter().all(have) {
            DiskProblem::Noticed(Some(last + 1 - count))
        } else {
            DiskProblem::Unnoticed
        }
    }

    /// Misdirects a node's next write of some kind.
    pub(crate) fn misdirect(&mut self, node: usize) -> bool {
        if self.plan.nodes == 1 || !self.may_be_corrupt(node) {
            return false;
        }
        let aim = *self.rng.pick(&WRITES);
        let choice = self.rng.word();
        let slot = &mut self.nodes[node];
        slot.disk.fail_when(aim, DiskFault::Misdirected(choice));
        slot.disk_problem = Some(DiskProblem::Ahead);
        true
    }

    /// Determines before a start whether a misdirected write has happened, and its consequence.
    pub(super) fn classify_misdirected_write(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        if slot.disk_problem != Some(DiskProblem::Ahead) {
            return;
        }
        // Disarm it if it has not happened yet.
        slot.disk.clear_faults();
        let misdirected = slot.disk.misdirected();
        let is_noticed = misdirected.iter().all(|write| {
            let lost = is_log(&write.meant_for) || write.meant_for.ends_with(".meta");
            (write.is_no_loss || !lost) && !is_log(&write.landed_in)
        });
        slot.disk_problem = match is_noticed {
            _ if misdirected.is_empty() => None,
            true => Some(DiskProblem::Noticed(None)),
            false => Some(DiskProblem::Unnoticed),
        };
        let disk_problem = self.nodes[node].disk_problem;
        self.trace(|| format!("n{}: {misdirected:?}: {disk_problem:?}", node + 1));
    }

    /// Checks and handles a node's refusal to start on a corrupt disk.
    pub(super) fn refused(&mut self, node: usize, before: &BTreeMap<String, Vec<u8>>, why: &str) {
        self.trace(|| format!("n{} is refused: {why}", node + 1));
        let slot = &self.nodes[node];
        if slot.disk.files() != *before {
            let why = format!("a start is refused and has changed files: {why}");
            return self.fail_at(node, &why);
        }
        let damaged = slot.disk.damaged();
        // The snapshot that replaces one with a corrupt `.meta` file may have decayed earlier.
        let is_fallback = |name: &str| name.ends_with(".meta") && why.contains("snapshot-");
        let is_named = damaged.iter().any(|name| {
            why.contains(name.as_str()) || is_fallback(name) || why.contains(SYNCED_FILE)
        });
        if matches!(slot.disk_problem, Some(DiskProblem::Noticed(_))) && !is_named {
            let why = format!("{damaged:?} damaged, a start is refused for another reason: {why}");
            return self.fail_at(node, &why);
        }
        match self.plan.nodes {
            1 => {
                self.enter(Phase::Done);
                self.check_history();
            }
            _ => self.replace(node),
        }
    }

    /// Handles a successful start on a corrupt disk, with the log ending at `last`. Returns false if the operator does
    /// not let the node run.
    pub(super) fn started_despite_disk_problem(&mut self, node: usize, last: u64) -> bool {
        if self.started_after_rebuild(node, last) {
            return true;
        }
        let slot = &mut self.nodes[node];
        let damaged = slot.disk.damaged();
        let is_set_aside = damaged.iter().any(|name| name.starts_with("corrupt-"));
        match slot.disk_problem {
            // Automatic recovery may have lost entries. The disk counts as damaged until the node has them again.
            Some(DiskProblem::Noticed(_)) if is_set_aside && self.plan.c_library => {
                slot.disk_problem = Some(DiskProblem::Lost(slot.claims.last()));
                slot.claims.excuse(last + 1);
                slot.disk.forget_damage();
                true
            }
            // It has no vote until it has the entries again.
            Some(DiskProblem::Noticed(Some(from)) | DiskProblem::Zeroed(from)) => {
                slot.disk_problem = Some(DiskProblem::Lost(slot.claims.last()));
                slot.claims.excuse(from);
                slot.disk.forget_damage();
                true
            }
            Some(DiskProblem::Noticed(None)) => {
                slot.disk_problem = None;
                slot.disk.forget_damage();
                true
            }
            Some(DiskProblem::Unnoticed) => {
                self.replace(node);
                false
            }
            _ => true,
        }
    }

    /// Deletes the directory and replaces the node with a new member.
    pub(super) fn replace(&mut self, node: usize) {
        self.count_hits();
        let slot = &mut self.nodes[node];
        slot.local_node.id += NEXT_ID;
        slot.disk = SimDisk::new();
        slot.claims = Claims::default();
        slot.disk_problem = Some(DiskProblem::Replaced);
        let id = slot.local_node.id;
        self.trace(|| format!("n{} is to be replaced by node {id}", node + 1));
        let mut shared = self.shared.borrow_mut();
        shared.ids[node] = id;
        shared.outside.insert(id);
        shared.needs_reconfiguration = true;
    }

    /// Returns whether a node must not start yet, because it has not been added.
    pub(super) fn is_outside(&self, node: usize) -> bool {
        let id = self.nodes[node].local_node.id;
        self.shared.borrow().outside.contains(&id)
    }

    /// Starts nodes that were added, and checks whether they have their roles.
    pub(super) fn continue_replacements(&mut self) {
        self.clear_caught_up();
        for node in 0..self.plan.nodes {
            if self.nodes[node].disk_problem != Some(DiskProblem::Replaced) || self.is_outside(node)
            {
                continue;
            }
            if self.nodes[node].process.is_none() {
                self.boot_in(node, MS);
            }
            if !self.shared.borrow().needs_reconfiguration {
                self.nodes[node].disk_problem = None;
                if self.shared.borrow().phase == Phase::Healing {
                    // The last fault ends only now.
                    self.phase_since = self.now;
                }
            }
        }
    }

    /// Restarts a node with a corrupt disk when the faults end, to expose latent corruption.
    pub(crate) fn restart_corrupt(&mut self, node: usize) {
        if self.nodes[node].disk_problem == Some(DiskProblem::Ahead) {
            self.classify_misdirected_write(node);
        }
        let slot = &self.nodes[node];
        if slot.has_disk_problem() && slot.process.is_some() {
            self.crash(node, Crash::Kill);
        }
    }
}
