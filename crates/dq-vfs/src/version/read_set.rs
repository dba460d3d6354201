//! Read sets: the pages that a query has read, which tell a watcher when its result may have changed.
//!
//! A query is a function of the pages it reads: while they are unchanged, it visits the same pages and returns the same
//! rows. SQLite fetches a page from the main file every time it needs it. The exception is page 1, which it caches
//! along with the schema, so page 1 is always in the set.

use std::cell::{Cell, RefCell};

use crate::PageNo;

/// Length at which the set is first deduplicated.
const FIRST_DEDUP: usize = 256;

/// Records the numbers of the pages read between [`ReadSet::begin`] and [`ReadSet::end`].
#[derive(Default)]
pub(crate) struct ReadSet {
    is_recording: Cell<bool>,
    /// The last page recorded. Scans fetch the same page several times in a row.
    last: Cell<u32>,
    pages: RefCell<Vec<PageNo>>,
    /// Length at which the set is next deduplicated.
    dedup_at: Cell<usize>,
    limit: Cell<usize>,
    has_overflowed: Cell<bool>,
}

impl ReadSet {
    /// Starts recording, up to `limit` distinct pages.
    pub(crate) fn begin(&self, limit: usize) {
        self.pages.replace(vec![PageNo(1)]);
        self.dedup_at.set(FIRST_DEDUP);
        self.last.set(1);
        self.limit.set(limit);
        self.has_overflowed.set(false);
        self.is_recording.set(true);
    }

    /// Stops recording. Returns the pages in order, or `None` if there were too many.
    pub(crate) fn end(&self) -> Option<Vec<PageNo>> {
        self.is_recording.set(false);
        self.remove_duplicates();
        let pages = self.pages.take();
        (!self.has_overflowed.get()).then_some(pages)
    }

    /// Records a read of something that any transaction may change, such as the page count.
    pub(crate) fn note_all(&self) {
        self.has_overflowed.set(true);
    }

    #[inline]
    pub(crate) fn note(&self, page_no: PageNo) {
        if self.is_recording.get() && self.last.replace(page_no.0) != page_no.0 {
            self.add(page_no);
        }
    }

    #[cold]
    fn add(&self, page_no: PageNo) {
        self.pages.borrow_mut().push(page_no);
        if self.pages.borrow().len() >= self.dedup_at.get() {
            self.remove_duplicates();
        }
    }

    fn remove_duplicates(&self) {
        let mut pages = self.pages.borrow_mut();
        pages.sort_unstable();
        pages.dedup();
        self.dedup_at.set((2 * pages.len()).max(FIRST_DEDUP));
        if pages.len() > self.limit.get() {
            self.has_overflowed.set(true);
            self.is_recording.set(false);
        }
    }
}
