//! The pages that statements have read, for programs that want to know when a result may have changed.
//!
//! A query is a function of the pages that it reads: as long as each of them is the same, it finds the same pages, and
//! returns the same rows. SQLite fetches a page of the main file each time it needs it. Only page 1 stays in its cache,
//! with the schema, so that page always counts as read.

use std::cell::{Cell, RefCell};

use crate::PageNo;

/// Number of entries at which duplicates are removed for the first time.
const FIRST_CHECK: usize = 256;

/// Notes page numbers while it is on.
#[derive(Default)]
pub(crate) struct ReadSet {
    is_on: Cell<bool>,
    /// Scans fetch a page several times in a row.
    last: Cell<u32>,
    pages: RefCell<Vec<PageNo>>,
    /// The length at which duplicates are removed.
    check_at: Cell<usize>,
    most: Cell<usize>,
    is_over: Cell<bool>,
}

impl ReadSet {
    /// Notes pages from now on, up to this number of distinct ones.
    pub(crate) fn begin(&self, most: usize) {
        self.pages.replace(vec![PageNo(1)]);
        self.check_at.set(FIRST_CHECK);
        self.last.set(1);
        self.most.set(most);
        self.is_over.set(false);
        self.is_on.set(true);
    }

    /// Ends it. Returns the pages in order, or `None` if there were too many.
    pub(crate) fn end(&self) -> Option<Vec<PageNo>> {
        self.is_on.set(false);
        self.remove_duplicates();
        let pages = self.pages.take();
        (!self.is_over.get()).then_some(pages)
    }

    /// Notes a read of something that any transaction may change, such as the number of pages.
    pub(crate) fn note_all(&self) {
        self.is_over.set(true);
    }

    #[inline]
    pub(crate) fn note(&self, page_no: PageNo) {
        if self.is_on.get() && self.last.replace(page_no.0) != page_no.0 {
            self.add(page_no);
        }
    }

    #[cold]
    fn add(&self, page_no: PageNo) {
        self.pages.borrow_mut().push(page_no);
        if self.pages.borrow().len() >= self.check_at.get() {
            self.remove_duplicates();
        }
    }

    fn remove_duplicates(&self) {
        let mut pages = self.pages.borrow_mut();
        pages.sort_unstable();
        pages.dedup();
        self.check_at.set((2 * pages.len()).max(FIRST_CHECK));
        if pages.len() > self.most.get() {
            self.is_over.set(true);
            self.is_on.set(false);
        }
    }
}
