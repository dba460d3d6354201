//! Keeps a read of a version that may not be committed from seeing any page that is not.
//!
//! A wait for an entry ends when the node has applied its index, or when a leader has confirmed the read. If the entry is not
//! committed by then, the read *falls back*: it goes on with the version after the entries that are. The pages that it has read so
//! far are the same in that version.

use std::sync::{Arc, OnceLock};

use dq_raft::LogEntry;
use dq_vfs::{PageNo, Version};

use crate::node::databases::FINGERPRINT_TAG;
use crate::node::databases::apply;

/// Set once the node has applied an entry's index: to whether it was this entry, or to `None` if a snapshot hides that.
pub(super) type Fate = OnceLock<Option<bool>>;

/// What an entry in flight changes.
#[derive(Debug)]
struct Change {
    index: u64,
    fate: Arc<Fate>,
    /// The pages, in order, with their previous content.
    replaced: Vec<(PageNo, dq_vfs::Page)>,
}

impl Change {
    fn replaced(&self, number: PageNo) -> Option<&dq_vfs::Page> {
        let found = self.replaced.binary_search_by_key(&number, |(no, _)| *no);
        found.ok().map(|at| &self.replaced[at].1)
    }

    fn is_committed(&self) -> bool {
        self.fate.get() == Some(&Some(true))
    }
}

/// The version of a database after all its entries in flight.
#[derive(Debug, Clone)]
pub struct Head {
    version: Version,
    changes: Arc<[Change]>,
}

impl Head {
    /// Applies entries to `base`. Returns `None` if a read has to wait for them whichever pages it needs.
    pub(super) fn build(base: &Version, entries: &[(LogEntry, Arc<Fate>)]) -> Option<Head> {
        let (mut version, mut changes) = (base.clone(), Vec::new());
        for (entry, fate) in entries {
            let apply::Change::Frames(frames) = apply::change(&entry.payload).ok()? else {
                return None;
            };
            // The fingerprint proves that `base` is the right version.
            if frames.chunk.is_some() || frames.tx_id & FINGERPRINT_TAG == 0 {
                return None;
            }
            let name = frames.database.clone();
            let next = frames.apply_to(&version, version.number()).ok()?;
            if next.page_hash(PageNo(1)) != version.page_hash(PageNo(1)) {
                return None;
            }
            let numbers = version.changes_to(&next);
            if version.is_any_on_disk(numbers.iter().copied()) {
                return None;
            }
            let previous = |number| {
                let page = version.try_read(&name, number).ok()??;
                Some((number, dq_vfs::Page::copy_from(page.bytes())))
            };
            changes.push(Change {
                index: entry.index,
                fate: fate.clone(),
                replaced: numbers.into_iter().map(previous).collect::<Option<_>>()?,
            });
            version = next;
        }
        Some(Head {
            version: version.aged_like(base),
            changes: changes.into(),
        })
    }

    /// Returns the version, which must only be read through a [guard](Head::guard).
    pub fn version(&self) -> &Version {
        &self.version
    }

    /// Returns the guard for one read.
    pub fn guard(&self) -> Guard {
        Guard {
            changes: self.changes.clone(),
            kept: None,
        }
    }
}

/// Where a read gets a page.
#[derive(Debug, Clone)]
pub enum Page {
    /// From the head.
    OfHead,
    /// The read has fallen back, and this is the page.
    Earlier(dq_vfs::Page),
    /// The read has to wait for this log index, call [`Guard::waited`], and ask again.
    After(u64),
}

/// The node has installed a snapshot, and cannot tell whether an entry that a read depends on was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownFate;

/// The state of one read of a [`Head`].
#[derive(Debug, Clone)]
pub struct Guard {
    changes: Arc<[Change]>,
    /// How many of the changes the read sees, once it has fallen back.
    kept: Option<usize>,
}

impl Guard {
    /// Decides about a page.
    pub fn page(&self, number: PageNo) -> Page {
        if let Some(kept) = self.kept {
            let mut undone = self.changes[kept..].iter();
            let earlier = undone.find_map(|change| change.replaced(number));
            return earlier.cloned().map_or(Page::OfHead, Page::Earlier);
        }
        let last = (self.changes.iter()).rfind(|change| change.replaced(number).is_some());
        match last.filter(|change| !change.is_committed()) {
            Some(change) => Page::After(change.index),
            None => Page::OfHead,
        }
    }

    /// Returns the index to wait for before it is known whether the whole head can be used.
    pub fn undecided(&self) -> Option<u64> {
        let last = self.changes.last().filter(|_| self.kept.is_none())?;
        (!last.is_committed()).then_some(last.index)
    }

    /// Reports that a wait for this index has ended.
    ///
    /// # Errors
    /// The read cannot go on.
    pub fn waited(&mut self, index: u64) -> Result<(), UnknownFate> {
        let kept = self.changes.iter().take_while(|it| it.is_committed());
        let kept = kept.count();
        match self.changes.get(kept).filter(|next| next.index <= index) {
            Some(next) if next.fate.get() == Some(&None) => return Err(UnknownFate),
            Some(_) => self.kept = Some(kept),
            None => {}
        }
        Ok(())
    }

    /// Returns whether the read has fallen back. It must then not write, and SQLite must not keep its pages.
    pub fn has_fallen_back(&self) -> bool {
        self.kept.is_some()
    }
}

#[cfg(test)]
mod tests;
