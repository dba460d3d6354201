//! What the clients of an embedded node have been told, so that the node's own reads need not fall behind it.

use std::sync::atomic::{AtomicU64, Ordering};

/// Updated before a response is passed on.
#[derive(Debug, Default)]
pub struct Progress {
    index: AtomicU64,
    page_commits: AtomicU64,
}

impl Progress {
    /// Returns a log index that includes everything that an SQL session has read or committed, and the other commits.
    pub fn index(&self) -> u64 {
        self.index.load(Ordering::SeqCst)
    }

    /// Returns the number of commits of page sessions whose responses have had no index.
    pub fn page_commits(&self) -> u64 {
        self.page_commits.load(Ordering::SeqCst)
    }

    pub(crate) fn note_index(&self, index: u64) {
        self.index.fetch_max(index, Ordering::SeqCst);
    }

    pub(crate) fn note_page_commit(&self) {
        self.page_commits.fetch_add(1, Ordering::SeqCst);
    }
}
