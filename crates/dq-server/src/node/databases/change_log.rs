//! Versions as page clients see them, and the log of recent changes with which they keep their caches valid and
//! continue a read on another node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dq_vfs::{PageNo, Version};
use dq_wire::pages::VersionId;

use crate::node::sessions::connection::ConnId;

/// The most changes, and the most page numbers in them, that a log keeps. That takes about a MiB.
const CHANGES_MAX: usize = 32 * 1024 - 1;
const PAGES_MAX: usize = 96 * 1024;

/// A commit that replaces more pages than this empties the log, because listing them would hold up the event loop.
const COMMIT_PAGES_MAX: usize = 16 * 1024;

/// Returns a version as it is shown to page clients. A database without content has different bytes on different nodes,
/// depending on whether they remember its deletion, so it is always shown as a new one.
pub(crate) fn canonical(version: Version) -> Version {
    if version.holds_nothing() {
        Version::empty(version.number())
    } else {
        version
    }
}

/// Returns the id of a version, which is the same on every node.
pub(crate) fn version_id(version: &Version) -> VersionId {
    let id = |version: &Version| VersionId {
        fingerprint: version.fingerprint(),
        page_count: version.page_count(),
    };
    if version.holds_nothing() {
        id(&Version::empty(0))
    } else {
        id(version)
    }
}

/// The pages that a database's most recent commits have replaced or removed.
///
/// Older commits are merged into one entry for each page, for as long as an idle session has cached a version from
/// before them. Its cache therefore survives any number of commits to few pages, and no old page is kept for it.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    /// Each commit's base and number of pages, oldest first.
    changes: VecDeque<(VersionId, usize)>,
    /// The pages of those commits, in the same order.
    pages: VecDeque<PageNo>,
    /// The number of commits that have left `changes`.
    expired: u64,
    /// The last of those commits that changed each page.
    merged: BTreeMap<PageNo, u64>,
    bookmarks: BTreeMap<ConnId, Bookmark>,
}

/// What a log needs to know about the version that a commit replaces.
pub(crate) struct Base {
    id: VersionId,
    history: u64,
    /// The hash of page 1.
    page_one: u64,
}

impl Base {
    pub(crate) fn of(version: &Version) -> Base {
        Base {
            id: version_id(version),
            history: version.schema_id().0,
            page_one: version.page_hash(PageNo(1)),
        }
    }
}

/// The version that a session has pinned last.
#[derive(Debug)]
struct Bookmark {
    version: VersionId,
    /// The number of the commit on top of it, once that is merged.
    merged_from: Option<u64>,
}

impl ChangeLog {
    /// Records a commit, in a log that gets one of `shares` equal parts of the limits.
    pub(crate) fn record(&mut self, old: &Version, new: &Version, shares: usize) {
        let pages = || old.changes_to(new);
        self.record_pages(&Base::of(old), new, shares, new.replaced_since(old), pages);
    }

    /// Like [`ChangeLog::record`], without the old version. `pages` lists the `count` pages that were replaced or removed.
    pub(crate) fn record_pages(
        &mut self,
        old: &Base,
        new: &Version,
        shares: usize,
        count: u64,
        pages: impl FnOnce() -> Vec<PageNo>,
    ) {
        // A client that finds its version in the log also keeps its parsed schema, so the log must not reach back
        // across a deletion.
        let is_related = old.history == new.schema_id().0 && !new.holds_nothing();
        if !is_related || count > COMMIT_PAGES_MAX.min(PAGES_MAX / shares) as u64 {
            (self.changes, self.pages) = Default::default();
            self.forget_merged();
            return;
        }
        let mut pages = pages();
        // The first page counts whenever it differs, if only in its counters.
        if pages.first() != Some(&PageNo(1)) && old.page_one != new.page_hash(PageNo(1)) {
            pages.push(PageNo(1));
        }
        self.changes.push_back((old.id, pages.len()));
        self.pages.extend(pages);
        while (self.changes.len() > CHANGES_MAX / shares || self.pages.len() > PAGES_MAX / shares)
            && let Some((base, count)) = self.changes.pop_front()
        {
            self.expire(base, count);
        }
        if self.merged.len() > COMMIT_PAGES_MAX.min(PAGES_MAX / shares) {
            self.forget_merged();
        }
    }

    /// Removes the pages of the oldest commit, and merges them if a bookmark needs them.
    fn expire(&mut self, base: VersionId, count: usize) {
        self.expired += 1;
        let mut is_needed = false;
        for bookmark in self.bookmarks.values_mut() {
            if bookmark.version == base {
                bookmark.merged_from = Some(self.expired);
            }
            is_needed |= bookmark.merged_from.is_some();
        }
        let pages = self.pages.drain(..count);
        if is_needed {
            self.merged.extend(pages.map(|no| (no, self.expired)));
        } else {
            self.merged.clear();
        }
    }

    fn forget_merged(&mut self) {
        self.merged.clear();
        self.bookmarks.retain(|_, it| it.merged_from.is_none());
    }

    /// Keeps the changes since this version for a session, instead of those since its previous one.
    pub(crate) fn set_bookmark(&mut self, id: ConnId, version: VersionId) {
        self.bookmarks.insert(
            id,
            Bookmark {
                version,
                merged_from: None,
            },
        );
    }

    pub(crate) fn remove_bookmark(&mut self, id: ConnId) {
        self.bookmarks.remove(&id);
    }

    /// Returns the pages of an earlier version that have changed since, if the log reaches back that far.
    pub(crate) fn since(&self, earlier: VersionId) -> Option<BTreeSet<PageNo>> {
        let Some(first) = self.changes.iter().rposition(|(id, _)| *id == earlier) else {
            let bookmarks = self.bookmarks.values().filter(|it| it.version == earlier);
            let from = bookmarks.filter_map(|it| it.merged_from).max()?;
            let merged = self.merged.iter().filter(|(_, last)| **last >= from);
            return Some(
                merged
                    .map(|(no, _)| no)
                    .chain(&self.pages)
                    .copied()
                    .collect(),
            );
        };
        let count = self.changes.range(first..).map(|(_, count)| count).sum();
        Some(self.pages.iter().rev().take(count).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::{PAGE_SIZE, Page};

    use super::*;

    fn page(fill: u32) -> Page {
        Page::copy_from(&fill.to_be_bytes().repeat(PAGE_SIZE / 4))
    }

    #[test]
    fn change_log_names_every_page_that_differs() {
        let mut versions = vec![Version::from_pages(1, (0..20).map(page))];
        let mut log = ChangeLog::default();
        let shares = 32;
        for n in 2..(CHANGES_MAX / shares) as u32 + 100 {
            let old = versions.last().expect("there is one");
            let size = 15 + n * 7 % 6;
            let numbers = (old.page_count() + 1..=size).chain([1 + n * 11 % 15]);
            let pages: Vec<_> = numbers.map(|no| (PageNo(no), page(n + 100))).collect();
            let new = old.successor(n.into(), &pages, size);
            log.record(old, &new, shares);
            versions.push(new);
        }
        let latest = versions.pop().expect("there is one");
        for (age, old) in versions.iter().rev().enumerate() {
            let changed = log.since(version_id(old));
            assert_eq!(changed.is_some(), age < CHANGES_MAX / shares);
            for no in (1..=old.page_count()).map(PageNo) {
                let is_listed = changed.as_ref().is_none_or(|pages| pages.contains(&no));
                assert!(is_listed || old.page(no) == latest.page(no));
            }
        }
    }

    #[test]
    fn bookmark_outlasts_many_commits_to_few_pages() {
        let shares = 1024;
        let (mut log, mut latest) = (
            ChangeLog::default(),
            Version::from_pages(1, (1..=300).map(page)),
        );
        let mut commit = |log: &mut ChangeLog, numbers: &[u32]| {
            for no in numbers {
                let n = latest.number() + 1;
                let new = latest.successor(n, &[(PageNo(*no), page(1000 + n as u32))], 300);
                log.record(&latest, &new, shares);
                latest = new;
            }
            version_id(&latest)
        };
        let [first, unmarked, second] = [2, 3, 4].map(|no| commit(&mut log, &[no]));
        log.set_bookmark(1, first);
        log.set_bookmark(2, second);
        commit(&mut log, &[5]);
        commit(&mut log, &[6; 500]);
        commit(&mut log, &[7]);
        assert_eq!(log.since(first), Some((3..=7).map(PageNo).collect()));
        assert_eq!(log.since(second), Some((5..=7).map(PageNo).collect()));
        assert_eq!(log.since(unmarked), None);
        log.remove_bookmark(1);
        assert_eq!(log.since(first), None);
        commit(&mut log, &Vec::from_iter(2..300));
        assert_eq!((log.since(second), log.merged.len()), (None, 0));
    }

    #[test]
    fn change_log_ends_at_a_deletion() {
        let first = Version::from_pages(1, (1..4).map(page));
        let second = first.successor(2, &[(PageNo(2), page(9))], 3);
        let deleted = second.successor(3, &[(PageNo(1), page(0))], 1);
        let mut log = ChangeLog::default();
        log.record(&first, &second, 1);
        assert!(log.since(version_id(&first)).is_some());
        log.record(&second, &deleted, 1);
        assert_eq!(log.since(version_id(&first)), None);
        assert_eq!(version_id(&deleted), version_id(&Version::empty(7)));
    }
}
