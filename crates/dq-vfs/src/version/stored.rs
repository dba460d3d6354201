//! Versions whose pages are in a [`PageFile`]: storing, loading, and checking pages against their hashes.
//!
//! A start reads no page, so damage is found when a page is used. It is checked every time, because the kernel may have
//! evicted it and read it again since the last. A page that the disk cannot read is damaged too.

use std::io::{self, Read};
use std::sync::OnceLock;
use std::time::Instant;

use dq_wire::disk::checkpoint::StoredPage;

use super::radix::{Entry, Tree};
use super::zero_page;
use crate::pages::mmap::{self, PREFETCH_PAGES};
use crate::pages::sigbus;
use crate::{
    DamagedPage, DamagedSlot, PAGE_SIZE, PENDING_BYTE_PAGE, Page, PageFile, PageNo, Version,
};

/// Gets the slots that are about to be written. An error ends the work.
pub type Admit<'a> = &'a mut dyn FnMut(&[u32]) -> io::Result<()>;

/// Stands in for the pages that a [salvaged](PageFile::salvage) file has lost with its end.
static LOST: OnceLock<Page> = OnceLock::new();

impl PageFile {
    /// Returns a version with the same content and number, all of whose pages are in this file. It takes time in proportion
    /// to the difference from `earlier`, a version of the same database that has been stored in this file.
    ///
    /// # Errors
    /// The disk is full or has failed, `admit` has refused, or a page in another file is damaged. The slots that were written are free again.
    pub fn store(
        &self,
        version: &Version,
        earlier: Option<&Version>,
        admit: Admit<'_>,
    ) -> io::Result<Version> {
        let none = Tree::default();
        let earlier = earlier.map_or(&none, |it| &it.tree);
        let entry_at = |position| version.tree.with_hash(position).expect("it was just found");
        let mut elsewhere = Vec::new();
        let is_shared = |here: &Entry, there: &Entry| here.0.is_same(&there.0);
        (version.tree).difference(earlier, is_shared, &mut |position| {
            if self.slot_of(&entry_at(position).0).is_none() {
                elsewhere.push(position);
            }
        });
        let (mut stored, mut contents) = (version.clone(), Vec::new());
        for batch in elsewhere.chunks(PREFETCH_PAGES as usize) {
            let twin_at = |at| earlier.with_hash(at).filter(|it| it.1 == entry_at(at).1);
            let entries =
                (batch.iter()).flat_map(|at| twin_at(*at).into_iter().chain([entry_at(*at)]));
            Page::prefetch(entries.map(|(page, _)| page));
            let mut positions = Vec::new();
            contents.clear();
            for &position in batch {
                let entry = entry_at(position);
                // The log that could repair it is about to be deleted.
                check_before_storing(PageNo(position + 1), entry)?;
                let is_equal = |twin: &&Entry| twin.0.try_bytes(false) == Some(entry.0.bytes());
                match twin_at(position).filter(is_equal) {
                    // The version has missed its relocation.
                    Some((twin, hash)) => _ = stored.tree.set(position, twin.clone(), *hash),
                    None => {
                        positions.push(position);
                        contents.push(*entry.0.bytes());
                    }
                }
            }
            match self.write(&contents, admit) {
                Ok(pages) => {
                    for (position, page) in positions.into_iter().zip(pages) {
                        stored.tree.set(position, page, entry_at(position).1);
                    }
                }
                Err(error) => {
                    self.discard(stored);
                    return Err(error);
                }
            }
        }
        Ok(stored)
    }

    /// Reads a database file of `page_count` pages into this file. The version has the number 1.
    ///
    /// # Errors
    /// As for [`PageFile::store`], or the stream has failed or ended early.
    pub fn receive(
        &self,
        stream: &mut dyn Read,
        page_count: u32,
        admit: Admit<'_>,
    ) -> io::Result<Version> {
        let mut version = Version::from_pages(1, []);
        let mut buffer = vec![[0; PAGE_SIZE]; page_count.min(PREFETCH_PAGES) as usize];
        while version.page_count < page_count {
            let run = &mut buffer[..PREFETCH_PAGES.min(page_count - version.page_count) as usize];
            let read = stream.read_exact(run.as_flattened_mut());
            match read.and_then(|()| self.write(run, admit)) {
                Ok(pages) => {
                    for (page, content) in pages.into_iter().zip(run) {
                        let hash = Version::hash_of(PageNo(version.page_count + 1), content);
                        version.push(Some((page, hash)));
                    }
                }
                Err(error) => {
                    self.discard(version);
                    return Err(error);
                }
            }
        }
        Ok(version)
    }

    /// Returns where each page of a version is, in order.
    ///
    /// # Panics
    /// If the version has not been stored in this file.
    pub fn list<'a>(
        &'a self,
        version: &'a Version,
    ) -> impl Iterator<Item = Option<StoredPage>> + 'a {
        (0..version.page_count).map(|position| {
            let (page, hash) = version.tree.with_hash(position)?;
            let slot = self.slot_of(page).expect("the version has been stored");
            Some(StoredPage { slot, hash: *hash })
        })
    }

    /// The reverse of [`PageFile::list`], for at most 2³² − 1 pages. It reads none of them, and the version has the number 1.
    /// Returns `None` if the file is too short.
    pub fn load(&self, pages: impl IntoIterator<Item = Option<StoredPage>>) -> Option<Version> {
        let mut version = Version::from_pages(1, []);
        for page in pages {
            version.push(match page {
                Some(StoredPage { slot, hash }) => Some((self.page_at(slot)?, hash)),
                None => None,
            });
        }
        Some(version)
    }

    /// Like [`PageFile::load`], but the pages that the file is too short for are damaged ones, and hold zeros.
    pub fn salvage(&self, pages: impl IntoIterator<Item = Option<StoredPage>>) -> Version {
        let mut version = Version::from_pages(1, []);
        for page in pages {
            let page_no = PageNo(version.page_count + 1);
            version.push(page.map(|StoredPage { slot, hash }| {
                // The last slot cannot be read in place without the padding that follows it.
                let copy = || {
                    self.read_slot(slot)
                        .filter(|it| Version::hash_of(page_no, it) == hash)
                };
                let page = self
                    .page_at(slot)
                    .or_else(|| Some(Page::copy_from(&copy()?)));
                let lost = || LOST.get_or_init(|| Page::copy_from(&[])).clone();
                (page.unwrap_or_else(lost), hash)
            }));
        }
        version
    }
}

impl Version {
    /// Replaces the pages that this version shares with `original` by those of `stored`, which [`PageFile::store`] has made
    /// of it. The originals are freed once no other version has them. It takes time in proportion to what has changed since
    /// `original`.
    pub fn relocate(&mut self, original: &Version, stored: &Version) {
        self.tree.relocate(&original.tree, &stored.tree);
    }

    /// Returns whether both are clones, so that they have the very same pages.
    pub fn is_same(&self, other: &Version) -> bool {
        self.tree.is_same(&other.tree)
    }

    /// Returns whether the first page is in a [`PageFile`], as all pages of a checkpoint are.
    pub fn is_stored(&self) -> bool {
        self.unread_page(PageNo(1)).is_some_and(Page::is_stored)
    }

    /// Returns whether a page can be trusted. Only one in a [`PageFile`] is read for that. A spilled one is verified when
    /// its [content](Page::bytes) is taken.
    pub fn is_intact(&self, page_no: PageNo) -> bool {
        (self.entry(page_no)).is_none_or(|entry| is_intact(page_no, entry))
    }

    /// Like [`Version::page`], for a version that may have pages in a [`PageFile`]. It does not wait for a repair.
    ///
    /// # Errors
    /// The page is damaged. It has been reported for repair, as one of `database`.
    pub fn try_read(&self, database: &[u8], page_no: PageNo) -> Result<Option<&Page>, DamagedPage> {
        match self.entry(page_no) {
            Some(entry) if is_intact(page_no, entry) => Ok(Some(&entry.0)),
            Some(_) => Err(self.report_damage(database, page_no, true)),
            None => Ok(self.unread_page(page_no)),
        }
    }

    /// Like [`Version::try_read`], but waits a few seconds for a repair.
    ///
    /// # Errors
    /// The page is still damaged.
    pub fn read(&self, database: &[u8], page_no: PageNo) -> Result<Option<&Page>, DamagedPage> {
        self.try_read(database, page_no).or_else(|_| {
            if let Some((file, slot)) = self.unread_page(page_no).and_then(Page::home) {
                file.damages.await_repair(slot as u32);
            }
            self.try_read(database, page_no)
        })
    }

    /// [Reads](Version::read) all pages in order, in a single pass: pages from a file do not evict the working set.
    pub fn scan(&self, database: &[u8]) -> impl Iterator<Item = Result<&Page, DamagedPage>> {
        mmap::scan(self).filter_map(|page_no| self.read(database, page_no).transpose())
    }

    /// Like [`Version::scan`], but returns damaged pages as they are, and zeros for unreadable ones. Each page comes with
    /// whether it is intact.
    pub fn scan_as_found(&self) -> impl Iterator<Item = (&Page, bool)> {
        mmap::scan(self).filter_map(|no| {
            let (page, is_intact) = (self.unread_page(no)?, self.is_intact(no));
            let is_readable = is_intact || page.try_bytes(false).is_some();
            Some((if is_readable { page } else { zero_page() }, is_intact))
        })
    }

    /// Reports a page for repair. `is_needed` says that a reader wants it now.
    #[cold]
    pub fn report_damage(&self, database: &[u8], page_no: PageNo, is_needed: bool) -> DamagedPage {
        let home = self.unread_page(page_no).and_then(Page::home);
        let is_being_repaired = home.is_some_and(|(file, slot)| {
            file.damages.record(DamagedSlot {
                slot: slot as u32,
                database: database.into(),
                page_no,
                hash: self.page_hash(page_no),
                is_needed,
                awaited_since: Some(Instant::now()),
            })
        });
        DamagedPage {
            database: database.into(),
            page_no,
            is_being_repaired,
        }
    }

    fn push(&mut self, entry: Option<Entry>) {
        self.page_count += 1;
        if let Some((page, hash)) = entry.filter(|_| self.page_count != PENDING_BYTE_PAGE.0) {
            self.tree.set(self.page_count - 1, page, hash);
        }
        if self.page_count == 1 {
            self.header = self.read_header();
        }
    }
}

fn is_intact(page_no: PageNo, (page, hash): &Entry) -> bool {
    if page.is_stored() {
        matches(page_no, page.try_bytes(false), *hash)
    } else {
        LOST.get().is_none_or(|lost| !lost.is_same(page))
    }
}

/// Returns whether a page could be read, and has this hash.
pub(crate) fn matches(page_no: PageNo, content: Option<&[u8; PAGE_SIZE]>, hash: u64) -> bool {
    match content {
        // This saves looking for a page of zeros, whose hash is 0.
        Some(content) if hash != 0 => super::hash::xxh3(page_no, content) == hash,
        Some(content) => Version::hash_of(page_no, content) == 0,
        None => false,
    }
}

/// Checks a page wherever it is. If it is in memory, nothing in the process can be trusted, and a restart replays the log.
fn check_before_storing(page_no: PageNo, (page, hash): &Entry) -> io::Result<()> {
    if matches(page_no, page.try_bytes(false), *hash) {
        return Ok(());
    }
    let what = format!("page {page_no} of a database has been damaged");
    if page.is_stored() {
        return Err(io::Error::other(what));
    }
    sigbus::exit_with_message(&[
        what.as_bytes(),
        b". Exiting; check the memory and the disk\n",
    ]);
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::FileExt;

    use proptest::prelude::*;

    use super::*;

    /// The new size, and the numbers of some pages to write.
    type Step = (u32, Vec<u32>);

    fn advance(version: &Version, (size, numbers): &Step) -> Version {
        let number = version.number() + 1;
        let page = |no: &u32| (PageNo(*no), Page::copy_from(&number.to_le_bytes()));
        version.successor(number, &Vec::from_iter(numbers.iter().map(page)), *size)
    }

    fn steps() -> impl Strategy<Value = Step> {
        // Around the sizes at which the page table gains a level.
        let size = prop_oneof![1..20_u32, 250..270_u32];
        (
            size,
            prop::collection::vec(prop_oneof![1..20_u32, 240..270_u32], 0..30),
        )
    }

    #[test]
    fn repair_takes_only_the_content_with_the_right_hash() {
        let path = std::env::temp_dir().join(format!("dq-repair-{}", std::process::id()));
        let behind = File::create(&path).unwrap();
        let file = PageFile::open(&path).unwrap();
        let original =
            Version::from_pages(1, [1, 2].map(|fill| Page::copy_from(&[fill; PAGE_SIZE])));
        let stored = file.store(&original, None, &mut |_| Ok(())).unwrap();
        behind.write_all_at(&[9], PAGE_SIZE as u64).unwrap();
        assert_eq!(file.scrub(&stored, 1..=2), [PageNo(2)]);
        fs::remove_file(path).unwrap();
        assert!(stored.read(b"db", PageNo(2)).is_err());

        // The content of another page, and a slot that is not damaged.
        let wrong = [(1, [1; PAGE_SIZE]), (0, [2; PAGE_SIZE])];
        assert!(file.repair(&wrong).unwrap().is_empty());
        assert_eq!(file.read_slot(1).unwrap()[..2], [9, 2]);
        assert_eq!(file.repair(&[(1, [2; PAGE_SIZE])]).unwrap().len(), 1);
        assert!(stored.pages().eq(original.pages()) && file.damaged_slots().is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn relocation_moves_exactly_the_unchanged_pages(
            rounds in prop::collection::vec((steps(), steps(), any::<bool>()), 1..5),
        ) {
            let path = std::env::temp_dir().join(format!("dq-stored-{}", std::process::id()));
            File::create(&path).unwrap();
            let file = PageFile::open(&path).unwrap();
            fs::remove_file(path).unwrap();
            let (mut live, mut earlier) = (Version::from_pages(1, []), None::<Version>);
            for (before, during, relocates) in rounds {
                let original = advance(&live, &before);
                let mut written = 0;
                let stored = file.store(&original, earlier.as_ref(), &mut |slots| {
                    written += slots.len();
                    Ok(())
                });
                let stored = stored.unwrap();
                let is_new = |no: &PageNo| {
                    let hash = original.page_hash(*no);
                    hash != 0 && earlier.as_ref().is_none_or(|it| it.page_hash(*no) != hash)
                };
                prop_assert_eq!(written, (1..270).map(PageNo).filter(is_new).count());
                let loaded = file.load(file.list(&stored)).unwrap();
                prop_assert!(loaded.pages().eq(original.pages()));
                prop_assert_eq!(loaded.fingerprint(), original.fingerprint());

                let unmoved = advance(&original, &during);
                live = unmoved.clone();
                if relocates {
                    live.relocate(&original, &stored);
                    prop_assert!(live.pages().eq(unmoved.pages()));
                    prop_assert_eq!(original.changes_to(&live), original.changes_to(&unmoved));
                    for no in (1..270).map(PageNo).filter(|no| live.page_hash(*no) != 0) {
                        let is_unchanged = live.page_hash(no) == original.page_hash(no);
                        prop_assert_eq!(live.page(no).unwrap().is_stored(), is_unchanged);
                    }
                }
                earlier = Some(stored);
                file.trim();
            }
        }
    }
}
