//! Versions that are built incrementally.
//!
//! A [`PartialVersion`] collects a transaction that is replicated in chunks. No reader sees it before the last chunk,
//! so its size can be arbitrary until then: it grows as pages arrive and is set at the end. Its pages count against the
//! memory limit and spill like any others.
//!
//! A [`Replacement`] collects the pages that a client sends to replace a whole database on commit.

use super::{has_valid_header_prefix, is_unchanged, restored_page_one, size_after, size_field};
use crate::pages::slab::bulk_pages;
use crate::{ApplyError, PAGE_SIZE, Page, PageNo, Version};

/// A version that is still receiving pages.
#[derive(Clone, Debug)]
pub struct PartialVersion {
    version: Version,
    /// The database before the transaction.
    base: Version,
    /// The number of pages added so far.
    added: usize,
    /// The size field of the new page 1, if there is one.
    stated_size: Option<u32>,
}

impl PartialVersion {
    /// Starts from the pages of `base`.
    pub fn new(base: &Version) -> PartialVersion {
        PartialVersion {
            version: base.clone(),
            base: base.clone(),
            added: 0,
            stated_size: None,
        }
    }

    /// Adds pages of the transaction.
    ///
    /// # Errors
    /// A page has the number 0.
    pub fn add(&mut self, pages: &[(PageNo, Page)]) -> Result<(), ApplyError> {
        let mut size = self.version.page_count();
        for (page_no, page) in pages {
            match page_no.0 {
                0 => return Err(ApplyError::PageZero),
                1 => self.stated_size = Some(size_field(page)),
                _ => {}
            }
            size = size.max(page_no.0);
        }
        self.version = self.version.successor(self.version.number(), pages, size);
        let was_bulk = self.added > bulk_pages();
        self.added += pages.len();
        if was_bulk {
            self.version
                .spill(pages.iter().map(|(page_no, _)| page_no.0 - 1));
        } else if self.added > bulk_pages() {
            let mut own = Vec::new();
            (self.version.tree).difference(&self.base.tree, is_unchanged, &mut |at| own.push(at));
            self.version.spill(own);
        }
        Ok(())
    }

    /// Returns the finished version, the same that [`Version::apply`] would produce from all pages at once.
    ///
    /// # Errors
    /// The database grows, but its last page is missing.
    pub fn finish(self, number: u64) -> Result<Version, ApplyError> {
        let page_count = size_after(self.base.page_count(), self.stated_size);
        if page_count > self.version.page_count() {
            return Err(ApplyError::LastPageMissing { page_count });
        }
        let version = self.version.successor(number, &[], page_count);
        // Start a new history: a chunk may already have started one under the base's number.
        Ok(version.with_number(number))
    }
}

impl Version {
    /// [Spills](Page::spill) the pages at these positions.
    fn spill(&mut self, positions: impl IntoIterator<Item = u32>) {
        for position in positions {
            if let Some((mut page, hash)) = self.tree.with_hash(position).cloned() {
                page.spill();
                self.tree.set(position, page, hash);
            }
        }
    }
}

/// Why replacement pages were rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplacementError {
    /// The call is invalid; the message says why.
    Misuse(&'static str),
    /// The transaction is too large.
    Full,
}

/// The new content of a database, from page 1. Empty unless the open transaction replaces the database.
#[derive(Default)]
pub(crate) struct Replacement(Vec<Page>);

impl Replacement {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of pages.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds consecutive pages starting at `first`. Existing pages are overwritten, because a statement may be retried.
    pub(crate) fn put(&mut self, first: i64, bytes: &[u8]) -> Result<(), ReplacementError> {
        let start = usize::try_from(first).ok().and_then(|n| n.checked_sub(1));
        let start = start.filter(|start| *start <= self.0.len());
        let (Some(start), true) = (start, bytes.len().is_multiple_of(PAGE_SIZE)) else {
            return Err(ReplacementError::Misuse(
                "dq_put_pages needs whole 4096-byte pages, starting at page 1 and without gaps",
            ));
        };
        let was_bulk = self.0.len() > bulk_pages();
        for (offset, page) in bytes.chunks(PAGE_SIZE).enumerate() {
            let page = Page::copy_from(page);
            match self.0.get_mut(start + offset) {
                Some(existing) => *existing = page,
                None => self.0.push(page),
            }
        }
        if self.0.len() > bulk_pages() {
            let first = if was_bulk { start } else { 0 };
            self.0[first..].iter_mut().for_each(Page::spill);
        }
        Ok(())
    }

    /// Returns whether the pages form a complete database, judging by its header.
    pub(crate) fn is_complete(&self) -> bool {
        let first = self.0.first();
        first.is_some_and(|page| {
            size_field(page) as usize == self.0.len()
                && has_valid_header_prefix(&restored_page_one(page, None))
        })
    }

    /// Turns the pages into the successor of a version whose page 1 is `old`.
    pub(crate) fn into_version(mut self, number: u64, old: Option<&Page>) -> Version {
        if let Some(first) = self.0.first_mut() {
            *first = restored_page_one(first, old);
        }
        Version::from_pages(number, self.0)
    }
}

/// Returns all pages of a version in the form of a write set.
pub(crate) fn all_pages(version: &Version) -> Vec<(PageNo, Page)> {
    let numbered = (1..).map(PageNo).zip(version.pages().cloned());
    // SQLite never writes the lock-byte page.
    numbered
        .filter(|(page_no, _)| *page_no != crate::PENDING_BYTE_PAGE)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(fill: u8) -> Page {
        Page::copy_from(&[fill; PAGE_SIZE])
    }

    /// Returns a page 1 that states this size.
    fn first(size: u32) -> (PageNo, Page) {
        let mut bytes = [7; PAGE_SIZE];
        bytes[28..32].copy_from_slice(&size.to_be_bytes());
        (PageNo(1), Page::copy_from(&bytes))
    }

    #[test]
    fn partial_version_matches_apply() {
        let base = Version::from_pages(1, (0..40).map(page));
        let changes: [Vec<(PageNo, Page)>; 5] = [
            vec![first(60), (PageNo(3), page(9)), (PageNo(60), page(8))],
            vec![first(5), (PageNo(2), page(9)), (PageNo(5), page(8))],
            vec![(PageNo(7), page(9)), (PageNo(40), page(8))],
            vec![first(0)],
            vec![first(50), (PageNo(41), page(9))],
        ];
        for pages in changes {
            let at_once = base.apply(2, &pages);
            for size in 1..=pages.len() {
                let mut partial = PartialVersion::new(&base);
                for chunk in pages.chunks(size) {
                    partial.add(chunk).expect("no page 0");
                }
                match (&at_once, partial.finish(2)) {
                    (Ok(one), Ok(other)) => {
                        assert_eq!(one.fingerprint(), other.fingerprint());
                        assert_eq!(one.page_count(), other.page_count());
                        assert!(one.pages().eq(other.pages()));
                    }
                    (one, other) => assert_eq!(one.as_ref().err(), other.as_ref().err()),
                }
            }
        }
        let mut partial = PartialVersion::new(&base);
        assert_eq!(
            partial.add(&[(PageNo(0), page(1))]),
            Err(ApplyError::PageZero)
        );
    }
}
