//! Lets the caller delay, replace or refuse each page of the main file before SQLite sees it.

use std::cell::RefCell;

use crate::{Page, PageNo};

/// The guard does not let SQLite read a page, so the read fails with SQLITE_IOERR_READ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refused;

/// Returns the content of a page, or `None` for that of the pinned version. It may block, and is asked more than once.
pub type PageGuard = Box<dyn FnMut(PageNo) -> Result<Option<Page>, Refused> + Send>;

/// The guard of the current grant, if it has one.
#[derive(Default)]
pub(crate) struct GuardSlot(RefCell<Option<PageGuard>>);

impl GuardSlot {
    pub(crate) fn set(&self, guard: Option<PageGuard>) {
        self.0.replace(guard);
    }

    #[inline]
    pub(crate) fn ask(&self, page_no: PageNo) -> Result<Option<Page>, Refused> {
        (self.0.borrow_mut().as_mut()).map_or(Ok(None), |guard| guard(page_no))
    }
}
