//! The state of a simulated disk: durable content, visible content, and the pending changes between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Aim, Fault, Loss, Misdirected, SimFile};
use crate::disk::{Operation, libc_errno};
use crate::testing::rng::Rng;

/// Inodes by name.
pub(super) type Names = BTreeMap<Arc<str>, usize>;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) inodes: Vec<Inode>,
    pub(super) names: Names,
    pub(super) durable_names: Names,
    pub(super) pending: Vec<Change>,
    pub(super) operations: u64,
    pub(super) faults: BTreeMap<u64, Fault>,
    pub(super) targeted: Vec<(Aim, Fault)>,
    pub(super) misdirected: Vec<Misdirected>,
    pub(super) hits: Vec<(Fault, Operation, String)>,
    /// The seed for misdirecting the current write, if it is to be misdirected.
    pub(super) misdirect_seed: Option<u64>,
    pub(super) power_is_off: bool,
    pub(super) space: Option<u64>,
    pub(super) is_opaque: bool,
    /// A file that the next listing misses.
    pub(super) unlisted: Option<String>,
    pub(super) locks: BTreeMap<String, Arc<()>>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Inode {
    /// Copy-on-write, shared with forks.
    pub(super) durable: Arc<Vec<u8>>,
    pub(super) current: Arc<Vec<u8>>,
    pub(super) is_corrupt: bool,
    /// A byte that cannot be read until it is written again.
    pub(super) unreadable: Option<usize>,
    /// Pages whose sync failed. They, and any later writes to them, exist only in `current`.
    pub(super) lost: BTreeSet<usize>,
}

#[derive(Debug, Clone)]
pub(super) enum Change {
    Write {
        inode: usize,
        offset: usize,
        bytes: Vec<u8>,
    },
    Resize {
        inode: usize,
        size: u64,
    },
    Link {
        name: Arc<str>,
        inode: usize,
    },
    Unlink {
        name: Arc<str>,
        inode: usize,
    },
    Rename {
        from: Arc<str>,
        to: Arc<str>,
        inode: usize,
    },
}

pub(super) const SECTOR: usize = 512;

/// The unit of kernel writeback.
pub(super) const PAGE: usize = 4096;

impl State {
    /// Makes a change visible to reads and records it as pending.
    pub(super) fn change(&mut self, change: Change) {
        match &change {
            Change::Write { inode, .. } | Change::Resize { inode, .. } => {
                apply_content(Arc::make_mut(&mut self.inodes[*inode].current), &change);
            }
            _ => apply_name(&mut self.names, &change),
        }
        match change {
            Change::Write {
                inode,
                offset,
                bytes,
            } if !self.inodes[inode].lost.is_empty() => {
                let lost = &self.inodes[inode].lost;
                let kept = pages(offset, &bytes).filter(|(at, _)| !lost.contains(&(at / PAGE)));
                self.pending
                    .extend(kept.map(|(offset, bytes)| Change::Write {
                        inode,
                        offset,
                        bytes: bytes.to_vec(),
                    }));
            }
            change => self.pending.push(change),
        }
    }

    pub(super) fn resize(&mut self, inode: usize, size: u64) {
        self.change(Change::Resize { inode, size });
    }

    /// Models a failed sync: the file's writes are no longer pending, but only some of their pages became durable.
    pub(super) fn lose_writes(&mut self, file: usize) {
        let seed = self.operations << 32;
        let is_hit =
            |change: &mut Change| matches!(change, Change::Write { inode, .. } if *inode == file);
        let hit: Vec<Change> = self.pending.extract_if(.., is_hit).collect();
        let Inode { durable, lost, .. } = &mut self.inodes[file];
        for change in hit {
            let Change::Write { offset, bytes, .. } = change else {
                continue;
            };
            for (offset, bytes) in pages(offset, &bytes) {
                let page = offset / PAGE;
                if Rng::new(seed ^ page as u64).word().is_multiple_of(4) {
                    put(Arc::make_mut(durable), offset, bytes);
                } else {
                    lost.insert(page);
                }
            }
        }
    }

    /// Misdirects a write: its sectors durably overwrite those of a random file. Only the size of the intended file
    /// changes.
    pub(super) fn write_misdirected(
        &mut self,
        file: &SimFile,
        offset: usize,
        bytes: &[u8],
        choice: u64,
    ) {
        let mut random = Rng::new(choice);
        let mut below = |end: usize| (random.word() % end.max(1) as u64) as usize;
        let end = offset + bytes.len();
        let mut content = self.inodes[file.inode].current.to_vec();
        if content.len() < end {
            self.resize(file.inode, end as u64);
            content.resize(end, 0);
        }
        let is_no_loss = content[offset..end] == *bytes;
        content[offset..end].copy_from_slice(bytes);
        content.resize(content.len().next_multiple_of(SECTOR), 0);
        let (first, last) = (offset / SECTOR, end.div_ceil(SECTOR));
        let sectors = &content[first * SECTOR..last * SECTOR];

        let targets: Vec<(&Arc<str>, &usize)> = self
            .names
            .iter()
            .filter(|(_, inode)| !self.inodes[**inode].durable.is_empty())
            .collect();
        let mut landed_in = String::new();
        if !targets.is_empty() {
            let (name, inode) = targets[below(targets.len())];
            let hit = &mut self.inodes[*inode];
            let mut sector = below(hit.durable.len().div_ceil(SECTOR));
            if *inode == file.inode && sector == first {
                sector += 1;
            }
            for content in [&mut hit.durable, &mut hit.current] {
                let content = Arc::make_mut(content);
                let start = (sector * SECTOR).min(content.len());
                let size = sectors.len().min(content.len() - start);
                content[start..start + size].copy_from_slice(&sectors[..size]);
            }
            hit.is_corrupt = true;
            landed_in = name.to_string();
        }
        self.inodes[file.inode].is_corrupt = true;
        self.misdirected.push(Misdirected {
            meant_for: file.name.clone(),
            landed_in,
            is_no_loss,
        });
    }

    /// Returns the total size of all files.
    pub(super) fn used(&self) -> u64 {
        let size = |inode: &usize| self.inodes[*inode].current.len() as u64;
        self.names.values().map(size).sum()
    }

    pub(super) fn charge(&self, more: u64) -> Result<(), i32> {
        if self.space.is_some_and(|space| self.used() + more > space) {
            return Err(libc_errno::ENOSPC);
        }
        Ok(())
    }

    pub(super) fn power_cut(&mut self, loss: Loss) {
        let mut random = match loss {
            Loss::Random(seed) => Rng::new(seed),
            _ => Rng::new(0),
        };
        let mut inodes_renamed_lost = BTreeSet::new();
        let pending = std::mem::take(&mut self.pending);
        for (number, change) in pending.into_iter().enumerate() {
            let keep = match loss {
                Loss::Nothing => true,
                Loss::Everything => false,
                Loss::AllAfter(count) => number < count,
                Loss::Random(_) => random.word() % 4 != 0,
            };
            match &change {
                Change::Write {
                    inode,
                    offset,
                    bytes,
                } => {
                    let durable = Arc::make_mut(&mut self.inodes[*inode].durable);
                    if let Loss::Random(_) = loss {
                        tear(durable, *offset, bytes, &mut random);
                    } else if keep {
                        apply_content(durable, &change);
                    }
                }
                Change::Resize { inode, .. } if keep => {
                    apply_content(Arc::make_mut(&mut self.inodes[*inode].durable), &change);
                }
                Change::Resize { .. } => {}
                // Once a directory operation on a file is lost, so are the later ones on that file.
                Change::Link { inode, .. }
                | Change::Unlink { inode, .. }
                | Change::Rename { inode, .. } => {
                    if keep && !inodes_renamed_lost.contains(inode) {
                        apply_name(&mut self.durable_names, &change);
                    } else {
                        inodes_renamed_lost.insert(*inode);
                    }
                }
            }
        }
        for inode in &mut self.inodes {
            inode.current.clone_from(&inode.durable);
            inode.lost.clear();
        }
        self.names = self.durable_names.clone();
        self.faults.clear();
        self.targeted.clear();
        self.power_is_off = false;
        self.locks.clear();
    }
}

impl Change {
    /// Returns whether this change overwrites the byte at offset `at` of the file.
    pub(super) fn covers(&self, file: usize, at: usize) -> bool {
        match self {
            Change::Write {
                inode,
                offset,
                bytes,
            } => *inode == file && (*offset..offset + bytes.len()).contains(&at),
            Change::Resize { inode, size } => *inode == file && *size <= at as u64,
            _ => false,
        }
    }

    pub(super) fn inode_written(&self) -> Option<usize> {
        match self {
            Change::Write { inode, .. } | Change::Resize { inode, .. } => Some(*inode),
            _ => None,
        }
    }
}

pub(super) fn put(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

pub(super) fn apply_content(content: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Write { offset, bytes, .. } => put(content, *offset, bytes),
        Change::Resize { size, .. } => {
            let size = *size as usize;
            if content.is_empty() {
                // This lets the allocator hand out already zeroed memory.
                *content = vec![0; size]
            } else {
                content.resize(size, 0)
            }
            // A closed segment is much smaller than its preallocation.
            content.shrink_to(2 * size);
        }
        _ => {}
    }
}

pub(super) fn apply_name(names: &mut Names, change: &Change) {
    match change {
        Change::Link { name, inode } => {
            names.insert(name.clone(), *inode);
        }
        Change::Unlink { name, .. } => {
            names.remove(name);
        }
        Change::Rename { from, to, inode } => {
            names.remove(from);
            names.insert(to.clone(), *inode);
        }
        Change::Write { .. } | Change::Resize { .. } => {}
    }
}

/// Writes a random subset of the sectors that `bytes` touches. The size may grow without content.
pub(super) fn tear(content: &mut Vec<u8>, offset: usize, bytes: &[u8], random: &mut Rng) {
    // Keep everything, nothing, a prefix, or any subset. The first three would be rare if only subsets were drawn.
    let mode = random.word() % 4;
    let end = offset + bytes.len();
    let mut at = offset;
    let mut beginning_is_over = false;
    let mut reached = 0;
    while at < end {
        let sector_end = ((at / SECTOR + 1) * SECTOR).min(end);
        let keep = match mode {
            0 => true,
            1 => false,
            2 => {
                beginning_is_over |= random.word().is_multiple_of(4);
                !beginning_is_over
            }
            _ => random.word().is_multiple_of(2),
        };
        if keep {
            put(content, at, &bytes[at - offset..sector_end - offset]);
            reached = sector_end;
        }
        at = sector_end;
    }
    if reached < end && content.len() < end && random.word().is_multiple_of(2) {
        content.resize(end, 0);
    }
}

/// Splits a write at page boundaries.
pub(super) fn pages(offset: usize, bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let end = offset + bytes.len();
    let first = offset / PAGE * PAGE;
    (first..end).step_by(PAGE).map(move |page| {
        let (start, stop) = (page.max(offset), (page + PAGE).min(end));
        (start, &bytes[start - offset..stop - offset])
    })
}
