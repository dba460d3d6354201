//! Which inodes, names and bytes have changed. Their values are read later, so only the last one is sent.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::BLOCK;
use crate::change::Change;
use crate::tree::Name;

/// Roughly what a row of `inode` or `entry` costs the cluster, in bytes of content.
const ROW_WEIGHT: u64 = 1024;

#[derive(Default)]
pub(crate) struct Marks {
    /// With the smallest size to which each was truncated.
    pub(crate) inodes: BTreeMap<u64, Option<u64>>,
    pub(crate) entries: BTreeSet<(u64, Name)>,
    /// For an inode and a block number, a range of the file that covers the writes to that block.
    pub(crate) blocks: BTreeMap<(u64, u64), Range<u64>>,
}

impl Marks {
    pub(crate) fn inode(&mut self, ino: u64) {
        self.inodes.entry(ino).or_default();
    }

    pub(crate) fn entry(&mut self, parent: u64, name: &[u8]) {
        self.entries.insert((parent, name.into()));
    }

    pub(crate) fn write(&mut self, ino: u64, range: Range<u64>) {
        for n in range.start / BLOCK..range.end.div_ceil(BLOCK) {
            let (start, end) = (range.start.max(n * BLOCK), range.end.min((n + 1) * BLOCK));
            let marked = self.blocks.entry((ino, n)).or_insert(start..end);
            *marked = marked.start.min(start)..marked.end.max(end);
        }
    }

    pub(crate) fn truncate(&mut self, ino: u64, size: u64) {
        let smallest = self.inodes.entry(ino).or_default();
        *smallest = Some(smallest.unwrap_or(size).min(size));
        let beyond = (ino, size.div_ceil(BLOCK))..=(ino, u64::MAX);
        while let Some((&key, _)) = self.blocks.range(beyond.clone()).next() {
            self.blocks.remove(&key);
        }
        // If this is within a block, that block's row changes.
        self.write(ino, size..size);
    }

    pub(crate) fn note(&mut self, change: &Change) {
        match change {
            Change::Inode { ino, .. } => self.inode(*ino),
            Change::Remove { ino } => self.truncate(*ino, 0),
            Change::Entry { parent, name, .. } => self.entry(*parent, name),
            Change::Truncate { ino, size } => self.truncate(*ino, *size),
            Change::Write { ino, offset, data } => {
                self.write(*ino, *offset..offset + data.len() as u64)
            }
            Change::Block { .. } => {}
        }
    }

    pub(crate) fn extend(&mut self, later: &Marks) {
        for (&ino, truncated) in &later.inodes {
            match truncated {
                Some(size) => self.truncate(ino, *size),
                None => self.inode(ino),
            }
        }
        self.entries.extend(later.entries.iter().cloned());
        for (&(ino, _), range) in &later.blocks {
            self.write(ino, range.clone());
        }
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.blocks
            .values()
            .map(|range| range.end - range.start)
            .sum()
    }

    /// Estimates the size of a merge of these changes. It is 0 only if there are none.
    pub(crate) fn weight(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK
            + (self.inodes.len() + self.entries.len()) as u64 * ROW_WEIGHT
    }

    pub(crate) fn weight_of(&self, ino: u64) -> u64 {
        self.blocks.range((ino, 0)..=(ino, u64::MAX)).count() as u64 * BLOCK
    }
}
