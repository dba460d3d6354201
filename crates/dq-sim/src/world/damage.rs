//! Damaged disks and misdirected writes, and the operator who replaces nodes that do not start.
//!
//! One disk at a time is damaged, and no other until that node has started despite the damage or is replaced, so that a
//! majority is always intact. The consequence depends on the damaged data:
//!
//! - *A start notices, or misses nothing*: closed segments, snapshots, batches that others follow, the older metadata,
//!   parts that were never written to. The node may continue and start again. Either every acknowledged entry is there,
//!   or the start is refused by the name of a damaged file, with the files untouched. With automatic recovery, a damaged
//!   end of the log may be missing; then no other disk is damaged before the node has it again.
//! - *The last batch of an open segment*, which may pass for torn: if every other node has its entries, as above, but
//!   those may be missing.
//! - *Anything else*: term and vote, which have no checksum, entries that others may lack, writes that are nowhere. Its
//!   disk has reported errors, so the operator does not let it start again: one start is tried, to look for panics, and
//!   then the files are deleted.
//!
//! The operator follows `docs/OPERATING.md`: the member is removed, and only then a new one added, at the same address,
//! with a new id, and started on an empty disk.

use dq_raft::disk::Operation;
use dq_raft::sim_disk::{Aim, Fault as DiskFault};
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{FileName, LOCK_FILE};
use dq_wire::disk::segment::Batches;

use super::*;

/// The damage of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Damage {
    /// A start notices it or misses nothing, except perhaps the entries from this index on.
    Noticed(Option<u64>),
    /// Reads may return wrong data.
    Unnoticed,
    /// A write will land elsewhere.
    Ahead,
    /// The node is being replaced.
    Replaced,
    /// The directory is a new or an older one, until the node has applied this entry.
    Lost(u64),
    /// The directory is that of another node.
    Exchanged(usize),
    /// The cluster has gone on without this node, which does not know it yet.
    LeftOut,
    /// The operator wants to recover this directory on its own, and has not got past the refusal yet.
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
    /// Returns whether the node's disk is damaged.
    pub(super) fn is_damaged(&self) -> bool {
        matches!(self.damage, Some(Damage::Noticed(_) | Damage::Unnoticed))
    }
}

impl World {
    /// Returns whether this node's disk may be damaged now. If the node is to be replaced, another node of dq has to
    /// lead.
    fn may_be_damaged(&self, node: usize) -> bool {
        let ours = self.members().iter().filter(|slot| !slot.is_c).count();
        let may_lead = ours > 1 || self.plan.nodes == 1;
        self.nodes[node].process.is_some() && may_lead && self.is_undamaged()
    }

    /// Returns whether all disks are in order, and all nodes members.
    pub(super) fn is_undamaged(&self) -> bool {
        self.members().iter().all(|slot| slot.damage.is_none())
    }

    /// Flips bits in a file.
    pub(crate) fn rot(&mut self, node: usize) -> bool {
        if !self.may_be_damaged(node) {
            return false;
        }
        let disk = self.nodes[node].disk.clone();
        let mut names = disk.names();
        names.retain(|name| **name != *LOCK_FILE && !disk.durable(name).is_empty());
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
        let damage = self.consequence(node, name, at);
        // The acknowledged entries of a sole node cannot be replaced.
        if self.plan.nodes == 1 && (damage != Damage::Noticed(None) || self.plan.c_library) {
            return false;
        }
        // If the position of the byte matters, only that one is hit.
        let is_many = damage == Damage::Noticed(None) && !is_log(name);
        let count = if is_many { count } else { 1 };
        let places: Vec<usize> = (at..content.len()).step_by(step).take(count).collect();
        for at in &places {
            disk.rot(name, *at, 1 << self.rng.below(8));
        }
        self.trace(|| {
            let (node, bytes) = (node + 1, places.len());
            format!("n{node}: {bytes} bytes of {name} from {at} on decay: {damage:?}")
        });
        self.nodes[node].damage = Some(damage);
        true
    }

    /// Returns the consequence of a damaged byte.
    fn consequence(&self, node: usize, name: &str, at: usize) -> Damage {
        let disk = &self.nodes[node].disk;
        match FileName::parse(name) {
            Some(FileName::Metadata1 | FileName::Metadata2) => {
                let version = |name| Metadata::decode(&disk.durable(name)).map_or(0, |m| m.version);
                let newest = version("metadata1").max(version("metadata2"));
                // The other file reveals format and version of the newest.
                if version(name) == newest && at >= 16 {
                    Damage::Unnoticed
                } else {
                    Damage::Noticed(None)
                }
            }
            Some(FileName::OpenSegment { .. }) => {
                let content = disk.durable(name);
                let batches = Batches::new(&content).into_iter().flatten();
                let last = batches.map_while(Result::ok).last();
                match last.filter(|last| last.range.contains(&at)) {
                    Some(last) => self.loss_of_last(node, last.entries.len() as u64),
                    None => Damage::Noticed(None),
                }
            }
            _ => Damage::Noticed(None),
        }
    }

    /// Returns the consequence if a node's last entries, so many, pass for torn.
    fn loss_of_last(&self, node: usize, count: u64) -> Damage {
        let Some(process) = &self.nodes[node].process else {
            return Damage::Unnoticed;
        };
        let last = process.host.log.writer.last_index();
        let term = process.machine.driver().term_at(last);
        let have = |slot: &Slot| {
            slot.process.as_ref().is_some_and(|other| {
                let has = other.on_disk().certain >= last;
                has && other.machine.driver().term_at(last) == term
            })
        };
        let certain = self.nodes[node].disk.pending() == 0 && process.on_disk().certain == last;
        if certain && term.is_some() && self.members().iter().all(have) {
            Damage::Noticed(Some(last + 1 - count))
        } else {
            Damage::Unnoticed
        }
    }

    /// Misdirects a node's next write of some kind.
    pub(crate) fn misdirect(&mut self, node: usize) -> bool {
        if self.plan.nodes == 1 || !self.may_be_damaged(node) {
            return false;
        }
        let aim = *self.rng.pick(&WRITES);
        let choice = self.rng.word();
        let slot = &mut self.nodes[node];
        slot.disk.fail_when(aim, DiskFault::Misdirected(choice));
        slot.damage = Some(Damage::Ahead);
        true
    }

    /// Determines before a start whether a misdirected write has happened, and its consequence.
    pub(super) fn look_for_damage(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        if slot.damage != Some(Damage::Ahead) {
            return;
        }
        // A power cut, for example, cancels it.
        slot.disk.clear_faults();
        let misdirected = slot.disk.misdirected();
        let is_noticed = misdirected.iter().all(|write| {
            let lost = is_log(&write.meant_for) || write.meant_for.ends_with(".meta");
            (write.is_no_loss || !lost) && !is_log(&write.landed_in)
        });
        slot.damage = match is_noticed {
            _ if misdirected.is_empty() => None,
            true => Some(Damage::Noticed(None)),
            false => Some(Damage::Unnoticed),
        };
        let damage = self.nodes[node].damage;
        self.trace(|| format!("n{}: {misdirected:?}: {damage:?}", node + 1));
    }

    /// Handles a refused start on a damaged disk.
    pub(super) fn refused(&mut self, node: usize, before: &BTreeMap<String, Vec<u8>>, why: &str) {
        self.trace(|| format!("n{} is refused: {why}", node + 1));
        let slot = &self.nodes[node];
        if slot.disk.files() != *before {
            let why = format!("a start is refused and has changed files: {why}");
            return self.fail_at(node, &why);
        }
        let damaged = slot.disk.damaged();
        let is_named = damaged.iter().any(|name| why.contains(name.as_str()));
        if matches!(slot.damage, Some(Damage::Noticed(_))) && !is_named {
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

    /// Handles a damaged disk on which a start would succeed, with the log up to `last`. Returns false if the operator does
    /// not let the node start.
    pub(super) fn starts_all_the_same(&mut self, node: usize, last: u64) -> bool {
        let slot = &mut self.nodes[node];
        let damaged = slot.disk.damaged();
        let is_set_aside = damaged.iter().any(|name| name.starts_with("corrupt-"));
        match slot.damage {
            // Automatic recovery may have lost entries. The disk counts as damaged until the node has them again.
            Some(Damage::Noticed(_)) if is_set_aside && self.plan.c_library => {
                slot.damage = Some(Damage::Lost(slot.said.last()));
                slot.said.excuse(last + 1);
                slot.disk.forget_damage();
                true
            }
            Some(Damage::Noticed(missing)) => {
                if let Some(from) = missing {
                    slot.said.excuse(from);
                }
                slot.damage = None;
                slot.disk.forget_damage();
                true
            }
            Some(Damage::Unnoticed) => {
                self.replace(node);
                false
            }
            _ => true,
        }
    }

    /// Deletes the directory, and lets another node take the place.
    pub(super) fn replace(&mut self, node: usize) {
        self.count_hits();
        let slot = &mut self.nodes[node];
        slot.us.id += NEXT_ID;
        slot.disk = SimDisk::new();
        slot.said = Said::default();
        slot.damage = Some(Damage::Replaced);
        let id = slot.us.id;
        self.trace(|| format!("n{} is to be replaced by node {id}", node + 1));
        let mut shared = self.shared.borrow_mut();
        shared.ids[node] = id;
        shared.outside.insert(id);
        shared.disordered = true;
    }

    /// Returns whether a node must not start yet, because it has not been added.
    pub(super) fn is_outside(&self, node: usize) -> bool {
        let id = self.nodes[node].us.id;
        self.shared.borrow().outside.contains(&id)
    }

    /// Starts nodes that were added, and checks whether they have their roles.
    pub(super) fn go_on_replacing(&mut self) {
        self.look_for_whole();
        for node in 0..self.plan.nodes {
            if self.nodes[node].damage != Some(Damage::Replaced) || self.is_outside(node) {
                continue;
            }
            if self.nodes[node].process.is_none() {
                self.boot_in(node, MS);
            }
            if !self.shared.borrow().disordered {
                self.nodes[node].damage = None;
                if self.shared.borrow().phase == Phase::Healing {
                    // The last fault ends only now.
                    self.phase_since = self.now;
                }
            }
        }
    }

    /// Restarts a node whose disk was damaged, at the end of the run, to look for unnoticed damage.
    pub(crate) fn start_damaged_again(&mut self, node: usize) {
        if self.nodes[node].damage == Some(Damage::Ahead) {
            self.look_for_damage(node);
        }
        let slot = &self.nodes[node];
        if slot.is_damaged() && slot.process.is_some() {
            self.die(node, Death::Kill);
        }
    }
}
