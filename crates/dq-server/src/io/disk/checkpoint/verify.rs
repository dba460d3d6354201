//! Checks every page of a checkpoint against its hash. The page file is not mapped, because a running node may shorten it.

use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use dq_raft::SnapshotError;
use dq_raft::disk::Disk;
use dq_vfs::{PAGE_SIZE, PageNo, Version};
use dq_wire::disk::checkpoint::StoredPage;
use dq_wire::disk::names::{FileName, PAGE_FILE, SnapshotName};

use super::list::{self, Fault};
use crate::io::disk::snapshot::PageCounts;

/// How many pages are sorted by slot at a time, and how many are read with one call.
const SORTED_PAGES: usize = 1 << 16;
const READ_PAGES: usize = 64;

/// What a checkpoint's pages are like.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The sizes of the databases.
    pub sizes: PageCounts,
    /// The damage that a node would start with.
    pub damage: Option<SnapshotError>,
}

/// Checks successive checkpoints of one page file. It reads no slot again that has matched the same hash before, so it can
/// catch up with a running node.
#[derive(Debug, Default)]
pub struct Verifier {
    /// The hash that each slot has matched, or 0.
    matched: Vec<u64>,
}

impl Verifier {
    /// Reads the pages of a checkpoint.
    ///
    /// # Errors
    /// Why a node would not start from it.
    pub fn verify<D: Disk>(
        &mut self,
        disk: &D,
        name: SnapshotName,
    ) -> Result<Verdict, SnapshotError> {
        let file = list::page_file_path(disk).and_then(File::open);
        let (mut sizes, mut is_seal_damaged) = (PageCounts::new(), false);
        let (mut first, mut damaged) = (None::<(Bytes, PageNo)>, 0);
        list::read(disk, name, |database, entries| {
            let file = file.as_ref()?;
            let mut count = 0;
            let mut pages = entries.filter_map(|page| {
                count += 1;
                Some((PageNo(count), page?))
            });
            loop {
                let batch = Vec::from_iter(pages.by_ref().take(SORTED_PAGES));
                if batch.is_empty() {
                    break;
                }
                let mismatches = self.mismatches(file, batch)?;
                match (database, mismatches.iter().min()) {
                    (_, None) => {}
                    (None, Some(_)) => is_seal_damaged = true,
                    (Some(database), Some(page_no)) => {
                        first.get_or_insert_with(|| (database.clone(), *page_no));
                        damaged += mismatches.len();
                    }
                }
            }
            sizes.extend(database.map(|name| (name.clone(), count.into())));
            Ok(())
        })?;
        let what = match (first, is_seal_damaged) {
            (Some((database, page_no)), true) => {
                return Err(Fault::Foreign(database, page_no).error(name));
            }
            (Some((database, page_no)), false) => {
                let database = String::from_utf8_lossy(&database);
                let others = match damaged - 1 {
                    0 => String::new(),
                    others => format!(", nor do {others} more"),
                };
                Some(format!(
                    "page {page_no} of database {database:?} does not match its hash{others}"
                ))
            }
            (None, true) => Some("its seal does not match its hash".to_owned()),
            (None, false) => None,
        };
        let list = FileName::Snapshot(name);
        let damage = what.map(|what| SnapshotError::Corrupt {
            file: PAGE_FILE.to_owned(),
            detail: format!("{PAGE_FILE}, which holds the data of {list}, is damaged: {what}"),
        });
        Ok(Verdict { sizes, damage })
    }

    /// Returns the pages that do not match their hash, or that the disk cannot read.
    fn mismatches(
        &mut self,
        file: &File,
        mut pages: Vec<(PageNo, StoredPage)>,
    ) -> Result<Vec<PageNo>, Fault> {
        // As at a start, the last slot must be followed by a page of padding.
        let size = file.metadata().map_err(|error| Fault::from(&error))?.len();
        let slots = (size as usize / PAGE_SIZE).saturating_sub(1);
        if pages.iter().any(|(_, page)| page.slot as usize >= slots) {
            return Err(Fault::TooShort);
        }
        self.matched.resize(self.matched.len().max(slots), 0);
        pages.retain(|(_, page)| page.hash == 0 || self.matched[page.slot as usize] != page.hash);
        pages.sort_unstable_by_key(|(_, page)| page.slot);
        let read = |slot: u32, into: &mut [u8]| {
            (file.read_exact_at(into, u64::from(slot) * PAGE_SIZE as u64)).is_ok()
        };
        let mut buffer = vec![[0; PAGE_SIZE]; pages.len().min(READ_PAGES)];
        let mut mismatches = Vec::new();
        let runs = pages.chunk_by(|(_, one), (_, next)| one.slot + 1 == next.slot);
        for run in runs.flat_map(|run| run.chunks(READ_PAGES)) {
            let contents = &mut buffer[..run.len()];
            let is_run_read = read(run[0].1.slot, contents.as_flattened_mut());
            for ((page_no, page), content) in run.iter().zip(contents) {
                let is_read = is_run_read || read(page.slot, content);
                if is_read && Version::hash_of(*page_no, content) == page.hash {
                    self.matched[page.slot as usize] = page.hash;
                } else {
                    mismatches.push(*page_no);
                }
            }
        }
        Ok(mismatches)
    }
}
