//! Looks for damaged slots, and writes their content again.
//!
//! Nothing here reads through the mapping, so a sector that the disk cannot read is only another damaged slot.

use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::{Mapping, PageFile, SlotReader, UNKNOWN, offset_of};
use crate::pages::{RUN_PAGES, sigbus};
use crate::{DamagedSlot, Notice, PAGE_SIZE, PageNo, Version};

impl PageFile {
    /// Sets the function that is called when there is a new slot to repair. Readers wait for repairs only while there is one.
    pub fn set_repairer(&self, repairer: Option<Notice>) {
        (self.mapping().damages).update(|state| state.repairer = repairer);
    }

    /// Returns the slots in use that are known to be damaged, in order.
    pub fn damaged_slots(&self) -> Vec<DamagedSlot> {
        let mapping = self.mapping();
        let mut state = mapping.damages.lock();
        (state.slots).retain(|slot, _| !mapping.is_free(*slot as usize));
        state.slots.values().cloned().collect()
    }

    /// Sets whether readers wait for the repair of these slots, or fail at once.
    pub fn set_awaited<'a>(&self, slots: impl Iterator<Item = &'a DamagedSlot>, is_awaited: bool) {
        self.mapping().damages.update(|state| {
            for damaged in slots {
                if let Some(known) = state.slots.get_mut(&damaged.slot) {
                    known.awaited_since = is_awaited.then(Instant::now);
                }
            }
        });
    }

    /// Returns what a slot holds according to the kernel, whose cache may still have what the disk has lost.
    pub fn read_slot(&self, slot: u32) -> Option<[u8; PAGE_SIZE]> {
        let mut content = [0; PAGE_SIZE];
        let read = (self.mapping().file).read_exact_at(&mut content, offset_of(slot));
        read.ok()?;
        self.mapping().note_readable(slot);
        Some(content)
    }

    /// Writes those of the contents that match their slot's hash, and syncs them. Returns the slots that it has repaired.
    ///
    /// A crash leaves each slot repaired or still damaged.
    ///
    /// # Errors
    /// The file is closed, or the disk has failed. The slots still count as damaged.
    pub fn repair(&self, contents: &[(u32, [u8; PAGE_SIZE])]) -> io::Result<Vec<DamagedSlot>> {
        let (mapping, mut repaired) = (self.mapping(), Vec::new());
        // While this is locked, no slot is reused.
        let space = self.writable_space()?;
        for (slot, content) in contents {
            let known = mapping.damages.lock().slots.get(slot).cloned();
            if let Some(damaged) = known.filter(|_| !mapping.is_free(*slot as usize))
                && damaged.accepts(content)
            {
                // The slots beyond the end of a truncated file cannot be read either.
                if mapping.file.metadata()?.len() <= offset_of(space.slots as u32) {
                    mapping.resize(space.slots)?;
                }
                mapping.file.write_all_at(content, offset_of(*slot))?;
                mapping.note_readable(*slot);
                repaired.push(damaged);
            }
        }
        drop(space);
        if !repaired.is_empty() {
            mapping.file.sync_data()?;
            mapping.damages.update(|state| {
                for damaged in &repaired {
                    state.slots.remove(&damaged.slot);
                }
            });
        }
        Ok(repaired)
    }

    /// Returns those of these pages whose slot in this file does not match its hash on the disk. Where the file system
    /// allows it, this bypasses the kernel's cache, which would hide damage, and lose the pages that are in use.
    pub fn scrub(&self, version: &Version, numbers: RangeInclusive<u32>) -> Vec<PageNo> {
        let slot_of = |page_no| Some((self.slot_of(version.unread_page(page_no)?)?, page_no));
        let mut pages = Vec::from_iter(numbers.map(PageNo).filter_map(slot_of));
        pages.sort_unstable();
        // This is called regularly, also in a process that opens no more connections.
        sigbus::stay_in_front();
        let mut reader = SlotReader::new(&self.mapping().file, &self.mapping().path);
        let mut damaged = Vec::new();
        let runs = pages.chunk_by(|one, next| one.0 + 1 == next.0);
        for run in runs.flat_map(|run| run.chunks(RUN_PAGES)) {
            let matches = |page_no, content: &[u8]| {
                Version::hash_of(page_no, content) == version.page_hash(page_no)
            };
            let is_whole = reader
                .read(run[0].0, run.len())
                .is_ok_and(|bytes| (run.iter().zip(bytes)).all(|((_, no), it)| matches(*no, it)));
            for (slot, page_no) in run.iter().filter(|_| !is_whole) {
                if !reader
                    .read(*slot, 1)
                    .is_ok_and(|it| matches(*page_no, &it[0]))
                {
                    damaged.push(*page_no);
                }
            }
        }
        damaged.sort_unstable();
        damaged
    }
}

impl Mapping {
    /// Lets readers try a slot again.
    fn note_readable(&self, slot: u32) {
        if (slot as usize) < self.capacity {
            self.hint(slot as usize).store(UNKNOWN, Ordering::Relaxed);
        }
    }
}
