//! The latest committed version that this process knows, which its node may not have applied yet.
//!
//! A writer needs the leader's version, and must not wait for its node while it holds the cluster's lock. So the pages
//! that come with grants, and those of the process's own commits, are laid over the node's version. The fingerprint proves
//! that the result is right. Only the difference is stored, so an idle process pins no old version.

use std::collections::BTreeMap;

use dq_client::internals::pages::{NumberedPage, VersionId};
use dq_server::internals::pages::PinnedVersion;
use dq_vfs::{Page, PageNo, Version};

/// The most pages that are kept, which take 16 MiB.
pub(crate) const AHEAD_PAGES_MAX: usize = 4096;

pub(crate) type Pages = BTreeMap<PageNo, Page>;

/// Returns the name by which the leader knows a version.
pub(crate) fn id_of(version: &Version) -> VersionId {
    PinnedVersion::from(version).id
}

/// Returns `base` with these pages and this size.
pub(crate) fn overlay(base: &Version, pages: &Pages, page_count: u32) -> Version {
    let pages = Vec::from_iter(pages.iter().map(|(number, page)| (*number, page.clone())));
    base.overlaid(&pages, page_count)
}

/// Copies the pages of a commit or of a response.
pub(crate) fn copy(pages: &[NumberedPage<'_>]) -> Pages {
    (pages.iter())
        .map(|(number, page)| (PageNo(*number), Page::copy_from(*page)))
        .collect()
}

/// A committed version, as the pages in which it may differ from the node's.
#[derive(Default)]
pub(crate) struct Ahead {
    id: Option<VersionId>,
    pages: Pages,
}

impl Ahead {
    /// Returns the latest version of which this process has every page, given the one that the node has applied.
    pub(crate) fn latest(&mut self, applied: Version) -> Version {
        if let Some(id) = self.id.filter(|id| *id != id_of(&applied)) {
            let version = overlay(&applied, &self.pages, id.page_count);
            self.pages.retain(|number, _| {
                number.0 <= id.page_count
                    && version.page_hash(*number) != applied.page_hash(*number)
            });
            if id_of(&version) == id && self.pages.len() <= AHEAD_PAGES_MAX {
                return version;
            }
        }
        // Usually the node has got this far, or further.
        self.id = Some(id_of(&applied));
        self.pages.clear();
        applied
    }

    /// Moves on to a granted version, given the pages that have changed since an earlier [`Ahead::latest`]. Returns it
    /// unless pages are missing.
    pub(crate) fn grant(
        &mut self,
        applied: Version,
        id: VersionId,
        changed: Pages,
    ) -> Option<Version> {
        self.id = Some(id);
        self.pages.extend(changed);
        Some(self.latest(applied)).filter(|version| id_of(version) == id)
    }

    /// Moves on to a version that this process has committed on `base`, unless a later grant has already included it.
    pub(crate) fn commit(&mut self, base: VersionId, id: VersionId, changed: Pages) {
        if self.id == Some(base) {
            self.id = Some(id);
            self.pages.extend(changed);
        }
        // Writers that read first never call `latest`, which drops what the node has applied.
        if self.pages.len() > AHEAD_PAGES_MAX {
            *self = Ahead::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use dq_blackbox::rng::Rng;

    use super::*;

    #[test]
    fn overlay_follows_the_leader_however_far_the_node_lags() {
        let mut rng = Rng::new(1);
        let page = |rng: &mut Rng| Page::copy_from(&rng.word().to_le_bytes());
        let mut history = vec![Version::from_pages(0, (0..20).map(|_| page(&mut rng)))];
        let (mut ahead, mut applied) = (Ahead::default(), 0);
        for _ in 0..2000 {
            let base = history[history.len() - 1].clone();
            assert!(
                ahead
                    .latest(history[applied].clone())
                    .pages()
                    .eq(base.pages())
            );
            assert!(ahead.pages.len() <= 7 * (history.len() - 1 - applied));

            let size = 15 + rng.below(6u32);
            let numbers = (base.page_count() + 1..=size).chain([1 + rng.below(15u32)]);
            let changed: Pages = numbers.map(|no| (PageNo(no), page(&mut rng))).collect();
            let next = overlay(&base, &changed, size);
            history.push(next.clone());
            if rng.below(10) == 0 {
                applied += rng.below(history.len() - applied);
            }
            if rng.below(2) == 0 {
                ahead.commit(id_of(&base), id_of(&next), changed);
            } else {
                let granted = ahead.grant(history[applied].clone(), id_of(&next), changed);
                assert!(granted.unwrap().pages().eq(next.pages()));
            }
        }
    }

    #[test]
    fn overlay_stays_bounded_without_grants() {
        let page = Page::copy_from(&[1]);
        let mut ahead = Ahead::default();
        let mut base = id_of(&ahead.latest(Version::from_pages(1, [page.clone()])));
        for page_count in 2..2 * AHEAD_PAGES_MAX as u32 {
            let id = VersionId { page_count, ..base };
            ahead.commit(base, id, Pages::from([(PageNo(page_count), page.clone())]));
            assert!(ahead.pages.len() <= AHEAD_PAGES_MAX);
            base = id;
        }
    }

    #[test]
    fn overlay_with_a_missing_page_is_refused() {
        let page = |byte: u8| Page::copy_from(&[byte]);
        let applied = Version::from_pages(1, [1, 2, 3].map(page));
        let granted = id_of(&Version::from_pages(2, [1, 4, 5].map(page)));
        let mut ahead = Ahead::default();
        let changed = Pages::from([(PageNo(2), page(4))]);
        assert!(ahead.grant(applied.clone(), granted, changed).is_none());
        assert_eq!(id_of(&ahead.latest(applied.clone())), id_of(&applied));
    }
}
