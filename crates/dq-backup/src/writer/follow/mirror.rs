//! The copy of one database. An update that is interrupted continues from the next pin, so a database can take longer
//! to copy than a leader or a pin lasts.

use std::collections::BTreeSet;

use dq_client::internals::pages::{Update, VersionId};
use dq_vfs::{PAGE_SIZE, Page, PageNo, Version};

use crate::Result;

/// The most pages that are requested in one round trip.
const BATCH_PAGES: usize = 512;

/// Receives a page that was read.
pub(super) type Take<'a> = &'a mut dyn FnMut(u32, &[u8; PAGE_SIZE]);

pub(super) struct Mirror {
    /// The version that was pinned last.
    pinned: Option<VersionId>,
    /// Its pages, except for the missing ones.
    version: Version,
    missing: BTreeSet<u32>,
}

impl Mirror {
    pub(super) fn new() -> Mirror {
        Mirror {
            pinned: None,
            version: Version::from_pages(0, []),
            missing: BTreeSet::new(),
        }
    }

    pub(super) fn pinned(&self) -> Option<VersionId> {
        self.pinned
    }

    /// Records the response to a pin whose cached version was [`Mirror::pinned`].
    pub(super) fn set_pinned(&mut self, update: Update) {
        let page_count = update.version.page_count;
        let known = match update.changes {
            Some(_) => self.version.page_count(),
            None => 0,
        };
        self.missing.extend((known..page_count).map(|at| at + 1));
        let mut pages = Vec::new();
        for (number, content) in update.changes.into_iter().flatten() {
            if let Some(content) = content {
                pages.extend(self.if_changed(number, &content));
                self.missing.remove(&number);
            } else {
                self.missing.insert(number);
            }
        }
        self.missing.retain(|number| *number <= page_count);
        self.pinned = Some(update.version);
        self.write(&pages, page_count);
    }

    /// Reads the missing pages, and returns the pinned version.
    pub(super) fn complete(
        &mut self,
        mut read: impl FnMut(&[u32], Take<'_>) -> Result<()>,
    ) -> Result<Version> {
        while !self.missing.is_empty() {
            let numbers: Vec<u32> = self.missing.iter().take(BATCH_PAGES).copied().collect();
            self.version.prefetch(numbers.iter().copied().map(PageNo));
            let mut pages = Vec::new();
            read(&numbers, &mut |number, content| {
                pages.extend(self.if_changed(number, content));
            })?;
            self.write(&pages, self.version.page_count());
            for number in &numbers {
                self.missing.remove(number);
            }
        }
        if self.pinned.map(|id| id.fingerprint) != Some(self.version.fingerprint()) {
            // The next update reads every page.
            self.pinned = None;
            bail!("the pages of a database do not match its fingerprint");
        }
        Ok(self.version.clone())
    }

    /// Unchanged pages stay shared with earlier versions, so reading a database again takes no more space.
    fn if_changed(&self, number: u32, content: &[u8; PAGE_SIZE]) -> Option<(PageNo, Page)> {
        let old = self.version.page(PageNo(number)).map(Page::bytes);
        (old != Some(content)).then(|| (PageNo(number), Page::copy_from(content)))
    }

    fn write(&mut self, pages: &[(PageNo, Page)], page_count: u32) {
        let number = self.version.number() + 1;
        self.version = self.version.successor(number, pages, page_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(byte: u8) -> Page {
        Page::copy_from(&[byte; PAGE_SIZE])
    }

    fn pin(mirror: &mut Mirror, version: &Version, outdated: Option<&[u32]>) {
        mirror.set_pinned(Update {
            version: VersionId {
                fingerprint: version.fingerprint(),
                page_count: version.page_count(),
            },
            changes: outdated.map(|all| all.iter().map(|&number| (number, None)).collect()),
        });
    }

    /// Completes the mirror over a connection that breaks after this many pages.
    fn copy(mirror: &mut Mirror, version: &Version, mut pages: usize) -> Result<Version> {
        mirror.complete(|numbers, take| {
            for &number in numbers {
                pages = pages.checked_sub(1).ok_or("disconnected")?;
                take(
                    number,
                    version.page(PageNo(number)).expect("a page").bytes(),
                );
            }
            Ok(())
        })
    }

    #[test]
    fn interrupted_copy_continues_from_a_later_version() {
        let first = Version::from_pages(1, vec![page(1); 600]);
        let second = first.successor(2, &[(PageNo(7), page(2))], 590);
        let mut mirror = Mirror::new();
        pin(&mut mirror, &first, None);
        copy(&mut mirror, &first, 550).expect_err("interrupted");
        pin(&mut mirror, &second, Some(&[7, 595]));
        let copied = copy(&mut mirror, &second, 590 - BATCH_PAGES + 1).expect("complete");
        assert!(copied.pages().eq(second.pages()));
    }

    #[test]
    fn missed_change_is_detected_and_reading_again_shares_the_other_pages() {
        let first = Version::from_pages(1, vec![page(1); 9]);
        let second = first.successor(2, &[(PageNo(7), page(2))], 9);
        let mut mirror = Mirror::new();
        pin(&mut mirror, &first, None);
        let before = copy(&mut mirror, &first, 9).expect("complete");
        pin(&mut mirror, &second, Some(&[]));
        copy(&mut mirror, &second, 9).expect_err("a wrong fingerprint");
        assert_eq!(mirror.pinned(), None);
        pin(&mut mirror, &second, None);
        let after = copy(&mut mirror, &second, 9).expect("complete");
        assert_eq!(before.changes_to(&after), [PageNo(7)]);
    }
}
