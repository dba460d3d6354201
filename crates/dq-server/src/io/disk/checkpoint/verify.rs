//! Checks every page of a checkpoint against its hash. The page file is not mapped, because a running node may shorten it.
//! It is read past the kernel's cache, so that the result is what the disk has.

use std::fs::File;
use std::io;

use bytes::Bytes;
use dq_raft::SnapshotError;
use dq_raft::disk::Disk;
use dq_vfs::{PAGE_SIZE, PageNo, SlotReader, Version};
use dq_wire::disk::checkpoint::StoredPage;
use dq_wire::disk::names::{FileName, PAGE_FILE, SnapshotName};

use super::list::{self, Fault};
use crate::io::disk::snapshot::PageCounts;

/// How many pages are sorted by slot at a time, and how many are read with one call.
const SORTED_PAGES: usize = 1 << 16;
const READ_PAGES: u32 = 256;

/// Reading this many slots between two that are wanted costs less than another call, since nothing is read ahead.
const GAP_MAX: u32 = 16;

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
    /// How many pages of the last checkpoint that was read to its end did not match.
    damaged: u64,
}

impl Verifier {
    /// Returns whether some pages of a checkpoint do not match, but no more than one in ten. Its page file is then taken to
    /// be damaged rather than another copy's, even if the seal cannot show that.
    pub(crate) fn is_partly_damaged<D: Disk>(disk: &D, name: SnapshotName) -> bool {
        let mut verifier = Verifier::default();
        // The counts tell more than the result.
        let _ = verifier.verify(disk, name);
        let matched = verifier.matched.iter().filter(|hash| **hash != 0).count();
        verifier.damaged > 0 && 9 * verifier.damaged <= matched as u64
    }

    /// Reads the pages of a checkpoint.
    ///
    /// # Errors
    /// Why a node would not start from it.
    pub fn verify<D: Disk>(
        &mut self,
        disk: &D,
        name: SnapshotName,
    ) -> Result<Verdict, SnapshotError> {
        let opened = list::page_file_path(disk).and_then(|path| Ok((File::open(&path)?, path)));
        let mut source = (opened.as_ref()).map(|(file, path)| (file, SlotReader::new(file, path)));
        let (mut sizes, mut seal, mut pages) =
            (PageCounts::new(), Tally::default(), Tally::default());
        list::read(disk, name, |database, entries| {
            let source = source.as_mut().map_err(|error| *error)?;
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
                    Some(database) => self.compare(source, database, batch, &mut pages)?,
                    None => self.compare(source, &Bytes::new(), batch, &mut seal)?,
                }
            }
            sizes.extend(database.map(|name| (name.clone(), count.into())));
            Ok(())
        })?;
        self.damaged = pages.damaged;
        // Another copy of the file has other pages in the place of these. A hole has zeros, and leaves some pages alone.
        let is_known = seal.damaged == seal.with_intact_start
            || pages.damaged == pages.zeroed && pages.has_match;
        let what = match pages.first {
            Some((database, page_no)) if !is_known => {
                // A seal that cannot be read does not show that the file is another's.
                let fault = seal.read_error.as_ref().map(Fault::unreadable);
                return Err((fault.unwrap_or(Fault::Foreign(database, page_no))).error(name));
            }
            Some((database, page_no)) => {
                let database = String::from_utf8_lossy(&database);
                let others = match pages.damaged - 1 {
                    0 => String::new(),
                    others => format!(" ({} pages are damaged in all)", others + 1),
                };
                Some(format!(
                    "page {page_no} of database {database:?} does not match its hash{others}"
                ))
            }
            None => (seal.damaged > 0).then(|| "its seal does not match its hash".to_owned()),
        };
        let what = what.map(|what| match pages.read_error.or(seal.read_error) {
            Some(error) => format!("{what}; the disk fails to read the file: {error}"),
            None => what,
        });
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
        (file, reader): &mut (&File, SlotReader<'_>),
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
        let are_near = |(_, one): &(_, StoredPage), (_, next): &(_, StoredPage)| {
            next.slot - one.slot <= GAP_MAX && one.slot / READ_PAGES == next.slot / READ_PAGES
        };
        for run in pages.chunk_by(are_near) {
            let (first, last) = (run[0].1.slot, run[run.len() - 1].1.slot);
            if let Ok(contents) = reader.read(first, (last - first) as usize + 1) {
                for entry @ (_, page) in run {
                    let content = &contents[(page.slot - first) as usize];
                    self.judge(database, entry, Ok(content), tally);
                }
                continue;
            }
            for entry @ (_, page) in run {
                let content = reader.read(page.slot, 1).map(|it| &it[0]);
                self.judge(database, entry, content, tally);
            }
        }
        Ok(())
    }

    fn judge(
        &mut self,
        database: &Bytes,
        (page_no, page): &(PageNo, StoredPage),
        read: io::Result<&[u8; PAGE_SIZE]>,
        tally: &mut Tally,
    ) {
        let mut content = match read {
            Ok(content) if Version::hash_of(*page_no, content) == page.hash => {
                self.matched[page.slot as usize] = page.hash;
                tally.has_match |= page.hash != 0;
                return;
            }
            Ok(content) => *content,
            Err(error) => {
                tally.read_error.get_or_insert(error);
                [0; PAGE_SIZE]
            }
        };
        (tally.first).get_or_insert_with(|| (database.clone(), *page_no));
        tally.damaged += 1;
        tally.zeroed += u64::from(content == [0; PAGE_SIZE]);
        content[SEAL_BYTES..].fill(0);
        tally.with_intact_start += u64::from(Version::hash_of(*page_no, &content) == page.hash);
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
    /// Why the first of those that cannot be read has failed.
    read_error: Option<io::Error>,
    /// How many of them are all zeros.
    zeroed: u64,
    /// How many of them are seals whose random bytes are intact.
    with_intact_start: u64,
}
