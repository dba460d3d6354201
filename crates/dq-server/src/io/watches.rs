//! The queries whose results the program [watches](crate::Watch), by the pages that they have read.
//!
//! A watch rings once, when one of its pages has changed. It is then unknown here until the program has run the query again,
//! so a slow program costs nothing, and needs no queue.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atomic_waker::AtomicWaker;
use bytes::Bytes;
use dq_vfs::{PageNo, Version};

use crate::node::reads::ReadId;

/// Number of pages from which a watch keeps none, and rings at each change of its database.
pub const PAGES_MAX: usize = 1_000;

/// Number of pages of all watches of a database from which more of them do so.
const PAGES_SUM_MAX: usize = 2_000_000;

/// Stands for all pages.
const ANY: PageNo = PageNo(0);

/// Identifies a watch in this process.
pub type WatchId = u64;

/// Tells the program that the result of a query may have changed.
#[derive(Debug, Default)]
pub struct Alarm {
    /// Wakes the program, also for other reasons.
    pub waker: Arc<AtomicWaker>,
    has_rung: AtomicBool,
}

/// The event loop's side of an alarm. Dropping it wakes the program.
#[derive(Debug)]
pub struct Bell(pub Arc<Alarm>);

/// A query that the program has run.
#[derive(Debug)]
pub struct Watched {
    /// The watch.
    pub id: WatchId,
    /// The database.
    pub database: Bytes,
    /// The version that was read.
    pub version: Version,
    /// The pages that were read, in order; `None` if there were more than [`PAGES_MAX`].
    pub pages: Option<Vec<PageNo>>,
    /// Rings when one of them has changed.
    pub bell: Bell,
}

/// The watches of one database.
#[derive(Debug, Default)]
pub struct Watches {
    by_page: BTreeSet<(PageNo, WatchId)>,
    all: HashMap<WatchId, (Vec<PageNo>, Bell)>,
}

impl Alarm {
    /// Returns whether it has rung since the last call.
    pub fn take(&self) -> bool {
        self.has_rung.swap(false, Ordering::Acquire)
    }
}

impl Bell {
    fn ring(self) {
        self.0.has_rung.store(true, Ordering::Release);
    }
}

impl Drop for Bell {
    fn drop(&mut self) {
        self.0.waker.wake();
    }
}

impl Watches {
    /// Adds a watch, or rings at once if one of its pages is different in `newest`.
    pub fn add(&mut self, watched: Watched, newest: &Version) {
        let (id, version, bell) = (watched.id, watched.version, watched.bell);
        self.remove(id);
        let room = PAGES_SUM_MAX.saturating_sub(self.by_page.len());
        let pages = watched.pages.filter(|pages| pages.len() <= room);
        let pages = pages.unwrap_or_else(|| vec![ANY]);
        let has_changed = version.number() != newest.number()
            && (version.changes_to(newest).iter())
                .any(|page| pages[0] == ANY || pages.binary_search(page).is_ok());
        if has_changed {
            return bell.ring();
        }
        self.by_page.extend(pages.iter().map(|page| (*page, id)));
        self.all.insert(id, (pages, bell));
    }

    /// Removes a watch, if it is known.
    pub fn remove(&mut self, id: WatchId) -> Option<Bell> {
        let (pages, bell) = self.all.remove(&id)?;
        for page in pages {
            self.by_page.remove(&(page, id));
        }
        Some(bell)
    }

    /// Returns whether there are no watches.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Rings for the watches that have read a page which is different in the next version.
    pub fn applied(&mut self, before: &Version, after: &Version) {
        let changed = before.changes_to(after);
        let any = (!changed.is_empty()).then_some(ANY);
        for page in any.into_iter().chain(changed) {
            let found = self.by_page.range((page, 0)..=(page, WatchId::MAX));
            let ids: Vec<WatchId> = found.map(|(_, id)| *id).collect();
            for bell in ids.into_iter().filter_map(|id| self.remove(id)) {
                bell.ring();
            }
        }
    }
}

/// Watches that wait until it is confirmed that the data here are the newest. One request serves all of them.
#[derive(Debug, Default)]
pub struct Confirmation {
    /// The request under way, and its time in µs.
    asked: Option<(ReadId, u64)>,
    waiting: HashMap<WatchId, Bell>,
    /// Those that have come since the request.
    next: HashMap<WatchId, Bell>,
}

impl Confirmation {
    /// Adds a watch, which is woken when there is an answer.
    pub fn wait(&mut self, id: WatchId, bell: Bell) {
        self.next.insert(id, bell);
    }

    /// Returns whether a request is needed, and none is under way.
    pub fn is_due(&self) -> bool {
        self.asked.is_none() && !self.next.is_empty()
    }

    /// Begins the next request, with this id.
    pub fn begin(&mut self, id: ReadId, now: u64) {
        self.asked = Some((id, now));
        self.waiting = std::mem::take(&mut self.next);
    }

    /// Ends a request. Returns its time, and the watches to be woken; `None` if it is another's.
    pub fn end(&mut self, id: ReadId) -> Option<(u64, HashMap<WatchId, Bell>)> {
        let (_, at) = self.asked.take_if(|(asked, _)| *asked == id)?;
        Some((at, std::mem::take(&mut self.waiting)))
    }

    /// Removes a watch that has ended.
    pub fn remove(&mut self, id: WatchId) {
        self.waiting.remove(&id);
        self.next.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::{PAGE_SIZE, Page};

    use super::*;

    fn page(fill: u8) -> Page {
        Page::copy_from(&[fill; PAGE_SIZE])
    }

    fn watched(id: WatchId, version: &Version, pages: &[u32]) -> (Arc<Alarm>, Watched) {
        let alarm = Arc::<Alarm>::default();
        let pages = pages.iter().map(|page| PageNo(*page)).collect();
        let watched = Watched {
            id,
            database: Bytes::new(),
            version: version.clone(),
            pages: Some(pages).filter(|pages: &Vec<PageNo>| !pages.is_empty()),
            bell: Bell(alarm.clone()),
        };
        (alarm, watched)
    }

    #[test]
    fn a_watch_rings_once_when_one_of_its_pages_has_changed() {
        let first = Version::from_pages(1, (0..9).map(page));
        let second = first.successor(2, &[(PageNo(4), page(40))], 9);
        let third = second.successor(3, &[(PageNo(4), page(50))], 8);
        let mut watches = Watches::default();
        let (four, watch) = watched(1, &first, &[2, 4]);
        watches.add(watch, &first);
        let (nine, watch) = watched(2, &first, &[9]);
        watches.add(watch, &first);
        let (any, watch) = watched(3, &first, &[]);
        watches.add(watch, &first);
        let rung = || [&four, &nine, &any].map(|alarm| alarm.take());
        watches.applied(&first, &second);
        assert_eq!(rung(), [true, false, true]);
        watches.applied(&second, &third);
        assert_eq!(rung(), [false, true, false], "the last page is gone");
        assert!(watches.is_empty() && watches.by_page.is_empty());
    }

    #[test]
    fn a_change_between_the_run_and_its_report_rings_at_once() {
        let first = Version::from_pages(1, (0..9).map(page));
        let second = first.successor(2, &[(PageNo(4), page(40))], 9);
        let mut watches = Watches::default();
        let (four, watch) = watched(1, &first, &[4]);
        watches.add(watch, &second);
        let (five, watch) = watched(2, &first, &[5]);
        watches.add(watch, &second);
        assert!(four.take() && !five.take());
        drop(watches.remove(2));
        assert!(watches.is_empty() && !five.take());
    }

    #[test]
    fn one_request_confirms_all_watches_that_came_before_it() {
        let mut confirmation = Confirmation::default();
        let bell = || Bell(Arc::default());
        assert!(!confirmation.is_due(), "nothing waits");
        confirmation.wait(1, bell());
        confirmation.wait(2, bell());
        assert!(confirmation.is_due());
        confirmation.begin(2, 20);
        confirmation.wait(3, bell());
        assert!(!confirmation.is_due(), "one at a time");
        assert!(confirmation.end(1).is_none());
        let (at, woken) = confirmation.end(2).expect("it is under way");
        assert_eq!((at, woken.len()), (20, 2));
        assert!(confirmation.is_due(), "for the third");
    }
}
