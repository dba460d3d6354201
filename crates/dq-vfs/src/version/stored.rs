//! Versions whose pages are in a [`PageFile`]: storing, loading, and checking pages against their hashes.
//!
//! A start reads no page, so damage is found when a page is used. It is checked every time, because the kernel may have
//! evicted it and read it again since the last.

use std::io::{self, Read};

use dq_wire::disk::checkpoint::StoredPage;

use super::radix::{Entry, Tree};
use crate::pages::mmap::{self, PREFETCH_PAGES};
use crate::{PAGE_SIZE, PENDING_BYTE_PAGE, Page, PageFile, PageNo, Version};

/// Gets the slots that are about to be written. An error ends the work.
pub type Admit<'a> = &'a mut dyn FnMut(&[u32]) -> io::Result<()>;

impl PageFile {
    /// Returns a version with the same content and number, all of whose pages are in this file. It takes time in proportion
    /// to the difference from `earlier`, a version of the same database that has been stored in this file.
    ///
    /// # Errors
    /// The disk is full or has failed, or `admit` has refused. The slots that were written are free again.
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
                check(PageNo(position + 1), entry);
                match twin_at(position).filter(|twin| twin.0 == entry.0) {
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

    /// Returns whether a page matches its hash. Unlike [`Version::page`], this survives a mismatch.
    pub fn is_intact(&self, page_no: PageNo) -> bool {
        let entry = self.entry(page_no);
        entry.is_none_or(|(page, hash)| Version::hash_of(page_no, page.bytes()) == *hash)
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

/// Ends the process if a page does not match its hash. Like an unreadable page, it cannot be replaced here, and the caller
/// may be any thread of the application.
pub(super) fn check(page_no: PageNo, (page, hash): &Entry) {
    let home = page.home();
    if Version::hash_of(page_no, page.bytes()) == *hash {
        return;
    }
    let message = match home {
        Some((file, slot)) => format!(
            "{}: slot {slot} does not hold page {page_no} of its database: the file is damaged, or from another copy of the \
             directory. Exiting; check the disk, and replace this member or restore a backup\n",
            file.path.display()
        ),
        None => format!(
            "page {page_no} of a database has been damaged. Exiting; check the memory and the disk\n"
        ),
    };
    mmap::exit_with_message(message.as_bytes());
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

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
