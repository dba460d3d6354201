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

/// A seal has this many random bytes, and zeros after them.
const SEAL_BYTES: usize = 16;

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
        let (mut sizes, mut seal, mut pages) =
            (PageCounts::new(), Tally::default(), Tally::default());
        list::read(disk, name, |database, entries| {
            let file = file.as_ref()?;
            let mut count = 0;
            let mut entries = entries.filter_map(|page| {
                count += 1;
                Some((PageNo(count), page?))
            });
            loop {
                let batch = Vec::from_iter(entries.by_ref().take(SORTED_PAGES));
                if batch.is_empty() {
                    break;
                }
                match database {
                    Some(database) => self.compare(file, database, batch, &mut pages)?,
                    None => self.compare(file, &Bytes::new(), batch, &mut seal)?,
                }
            }
            sizes.extend(database.map(|name| (name.clone(), count.into())));
            Ok(())
        })?;
        // Another copy of the file has other pages in the place of these. A hole has zeros, and leaves some pages alone.
        let is_known = seal.damaged == seal.with_intact_start
            || pages.damaged == pages.zeroed && pages.has_match;
        let what = match pages.first {
            Some((database, page_no)) if !is_known => {
                return Err(Fault::Foreign(database, page_no).error(name));
            }
            Some((database, page_no)) => {
                let database = String::from_utf8_lossy(&database);
                let others = match pages.damaged - 1 {
                    0 => String::new(),
                    others => format!(", nor do {others} more"),
                };
                Some(format!(
                    "page {page_no} of database {database:?} does not match its hash{others}"
                ))
            }
            None => (seal.damaged > 0).then(|| "its seal does not match its hash".to_owned()),
        };
        let list = FileName::Snapshot(name);
        let damage = what.map(|what| SnapshotError::Corrupt {
            file: PAGE_FILE.to_owned(),
            detail: format!("{PAGE_FILE}, which holds the data of {list}, is damaged: {what}"),
        });
        Ok(Verdict { sizes, damage })
    }

    /// Compares pages with their hashes. One that the disk cannot read counts as zeroed.
    fn compare(
        &mut self,
        file: &File,
        database: &Bytes,
        mut pages: Vec<(PageNo, StoredPage)>,
        tally: &mut Tally,
    ) -> Result<(), Fault> {
        // As at a start, the last slot must be followed by a page of padding.
        let size = file.metadata().map_err(|error| Fault::from(&error))?.len();
        let slots = (size as usize / PAGE_SIZE).saturating_sub(1);
        if pages.iter().any(|(_, page)| page.slot as usize >= slots) {
            return Err(Fault::TooShort);
        }
        self.matched.resize(self.matched.len().max(slots), 0);
        let listed = pages.len();
        pages.retain(|(_, page)| page.hash == 0 || self.matched[page.slot as usize] != page.hash);
        tally.has_match |= pages.len() < listed;
        pages.sort_unstable_by_key(|(_, page)| page.slot);
        let read = |slot: u32, into: &mut [u8]| {
            (file.read_exact_at(into, u64::from(slot) * PAGE_SIZE as u64)).is_ok()
        };
        let mut buffer = vec![[0; PAGE_SIZE]; pages.len().min(READ_PAGES)];
        let runs = pages.chunk_by(|(_, one), (_, next)| one.slot + 1 == next.slot);
        for run in runs.flat_map(|run| run.chunks(READ_PAGES)) {
            let contents = &mut buffer[..run.len()];
            let is_run_read = read(run[0].1.slot, contents.as_flattened_mut());
            for ((page_no, page), content) in run.iter().zip(contents) {
                if !is_run_read && !read(page.slot, content) {
                    content.fill(0);
                }
                if Version::hash_of(*page_no, content) == page.hash {
                    self.matched[page.slot as usize] = page.hash;
                    tally.has_match |= page.hash != 0;
                    continue;
                }
                tally
                    .first
                    .get_or_insert_with(|| (database.clone(), *page_no));
                tally.damaged += 1;
                tally.zeroed += u64::from(*content == [0; PAGE_SIZE]);
                content[SEAL_BYTES..].fill(0);
                tally.with_intact_start +=
                    u64::from(Version::hash_of(*page_no, content) == page.hash);
            }
        }
        Ok(())
    }
}

/// The result of comparing pages with their hashes.
#[derive(Default)]
struct Tally {
    /// A page with content has matched.
    has_match: bool,
    /// The first damaged page.
    first: Option<(Bytes, PageNo)>,
    damaged: u64,
    /// How many of them are all zeros.
    zeroed: u64,
    /// How many of them are seals whose random bytes are intact.
    with_intact_start: u64,
}
