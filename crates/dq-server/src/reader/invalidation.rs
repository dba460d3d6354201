//! Invalidation of [watched queries](crate::Watch), using an index of the pages that each one read.
//!
//! Registrations are one-shot: a watch is notified when one of its pages changes, and is then forgotten until the host
//! application reruns the query. A slow consumer therefore costs nothing and needs no queue.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atomic_waker::AtomicWaker;
use bytes::Bytes;
use dq_vfs::{PageNo, Version};

use crate::node::request::read_confirmation::ReadId;

/// A watch that read more pages than this is not indexed, and is notified on every change to its database.
pub const PAGES_MAX: usize = 1_000;

/// The maximum number of indexed pages per database. Watches that do not fit are notified on every change.
const PAGES_SUM_MAX: usize = 2_000_000;

/// A wildcard that matches every page.
const ANY: PageNo = PageNo(0);

/// Identifies a watch in this process.
pub type WatchId = u64;

/// Tells the host application that a query's result may have changed.
#[derive(Debug, Default)]
pub struct Alarm {
    /// Wakes the host application. It is also used for other events.
    pub waker: Arc<AtomicWaker>,
    notified: AtomicBool,
}

/// The event loop's handle to an [`Alarm`]. Dropping it wakes the host application.
#[derive(Debug)]
pub struct Bell(pub Arc<Alarm>);

/// A watched query that has just been run.
#[derive(Debug)]
pub struct Watched {
    /// The watch.
    pub id: WatchId,
    /// The database.
    pub database: Bytes,
    /// The version that was read.
    pub version: Version,
    /// The pages that were read, sorted, or `None` if there were more than [`PAGES_MAX`].
    pub pages: Option<Vec<PageNo>>,
    /// Notified when one of them changes.
    pub bell: Bell,
}

/// The watches of one database.
#[derive(Debug, Default)]
pub struct Watches {
    by_page: BTreeSet<(PageNo, WatchId)>,
    all: HashMap<WatchId, (Vec<PageNo>, Bell)>,
}

impl Alarm {
    /// Returns whether it has been triggered since the last call.
    pub fn take(&self) -> bool {
        self.notified.swap(false, Ordering::Acquire)
    }
}

impl Bell {
    fn notify(self) {
        self.0.notified.store(true, Ordering::Release);
    }
}

impl Drop for Bell {
    fn drop(&mut self) {
        self.0.waker.wake();
    }
}

impl Watches {
    /// Adds a watch, or notifies it immediately if one of its pages has already changed in `newest`.
    pub fn add(&mut self, watched: Watched, newest: &Version) {
        let (id, version, bell) = (watched.id, watched.version, watched.bell);
        self.remove(id);
        let capacity = PAGES_SUM_MAX.saturating_sub(self.by_page.len());
        let pages = watched.pages.filter(|pages| pages.len() <= capacity);
        let pages = pages.unwrap_or_else(|| vec![ANY]);
        let has_changed = version.number() != newest.number()
            && (version.changes_to(newest).iter())
                .any(|page| pages[0] == ANY || pages.binary_search(page).is_ok());
        if has_changed {
            return bell.notify();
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

    /// Notifies the watches that read a page that differs between the two versions.
    pub fn applied(&mut self, before: &Version, after: &Version) {
        let changed = before.changes_to(after);
        let any = (!changed.is_empty()).then_some(ANY);
        for page in any.into_iter().chain(changed) {
            let found = self.by_page.range((page, 0)..=(page, WatchId::MAX));
            let ids: Vec<WatchId> = found.map(|(_, id)| *id).collect();
            for bell in ids.into_iter().filter_map(|id| self.remove(id)) {
                bell.notify();
            }
        }
    }
}

/// Watches waiting for confirmation that the local data is current. One request serves all of them.
#[derive(Debug, Default)]
pub struct Confirmation {
    /// The request in flight, and its start time in microseconds.
    asked: Option<(ReadId, u64)>,
    waiting: HashMap<WatchId, Bell>,
    /// Watches that arrived after that request was sent.
    next: HashMap<WatchId, Bell>,
}

impl Confirmation {
    /// Adds a watch, to be woken when the result arrives.
    pub fn wait(&mut self, id: WatchId, bell: Bell) {
        self.next.insert(id, bell);
    }

    /// Returns whether a request is needed and none is in flight.
    pub fn is_due(&self) -> bool {
        self.asked.is_none() && !self.next.is_empty()
    }

    /// Starts the next request with this id.
    pub fn begin(&mut self, id: ReadId, now: u64) {
        self.asked = Some((id, now));
        self.waiting = std::mem::take(&mut self.next);
    }

    /// Completes a request. Returns its start time and the watches to wake, or `None` if `id` is some other read.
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
    fn watch_is_notified_once_on_page_change() {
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
        let notified = || [&four, &nine, &any].map(|alarm| alarm.take());
        watches.applied(&first, &second);
        assert_eq!(notified(), [true, false, true]);
        watches.applied(&second, &third);
        assert_eq!(notified(), [false, true, false], "the last page is gone");
        assert!(watches.is_empty() && watches.by_page.is_empty());
    }

    #[test]
    fn change_before_registration_notifies_immediately() {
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
    fn confirmation_covers_all_earlier_watches() {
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
