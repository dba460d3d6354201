//! The slots of a page file that are known to be damaged, and the readers that wait for their repair.
//!
//! Whoever finds a damaged page records it here. A *repairer*, if the file has one, is told, and looks for content that
//! matches the page's hash. If that takes long, it gives up on the page: it keeps trying, but readers no longer wait.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{fmt, io};

use crate::{Notice, PageNo, Version};

/// The longest that a reader waits for a repair. It covers a few members that do not respond.
const WAIT: Duration = Duration::from_secs(5);

/// The error for a stored page that does not match its hash, or that the disk cannot read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedPage {
    /// The name of its database.
    pub database: Arc<[u8]>,
    /// Its number.
    pub page_no: PageNo,
    /// Whether a repair is under way, so that it is worth trying again shortly.
    pub is_being_repaired: bool,
}

impl fmt::Display for DamagedPage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (page_no, name) = (self.page_no, String::from_utf8_lossy(&self.database));
        write!(f, "page {page_no} of database {name:?} is damaged on disk")
    }
}

impl std::error::Error for DamagedPage {}

impl From<DamagedPage> for io::Error {
    fn from(page: DamagedPage) -> io::Error {
        io::Error::other(page)
    }
}

/// A slot that needs a repair.
#[derive(Debug, Clone)]
pub struct DamagedSlot {
    /// Its number.
    pub slot: u32,
    /// The database whose page it should hold.
    pub database: Arc<[u8]>,
    /// The number of that page.
    pub page_no: PageNo,
    /// The hash of that page.
    pub hash: u64,
    /// A reader has needed it.
    pub is_needed: bool,
    /// Since when readers have waited for it, or `None` if the repairer has given up.
    pub awaited_since: Option<Instant>,
}

impl DamagedSlot {
    /// Returns whether this is what the slot should hold.
    pub fn accepts(&self, content: &[u8]) -> bool {
        Version::hash_of(self.page_no, content) == self.hash
    }
}

#[derive(Default)]
pub(crate) struct Damages {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
pub(crate) struct State {
    /// It may include slots that have been freed, but none that has been reused.
    pub(crate) slots: BTreeMap<u32, DamagedSlot>,
    pub(crate) repairer: Option<Notice>,
}

impl State {
    fn is_being_repaired(&self, slot: u32) -> bool {
        let known = self.slots.get(&slot);
        self.repairer.is_some() && known.is_some_and(|it| it.awaited_since.is_some())
    }
}

impl Damages {
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        dq_os::lock(&self.state)
    }

    /// Changes the state, and wakes the readers.
    pub(crate) fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    /// Records a slot that the caller keeps in use. Returns whether it is being repaired.
    pub(crate) fn record(&self, found: DamagedSlot) -> bool {
        let (mut state, slot, is_needed) = (self.lock(), found.slot, found.is_needed);
        let is_news = match state.slots.get_mut(&slot) {
            Some(known) => is_needed && !std::mem::replace(&mut known.is_needed, true),
            None => state.slots.insert(slot, found).is_none(),
        };
        if let Some(repairer) = state.repairer.as_ref().filter(|_| is_news) {
            repairer();
        }
        state.is_being_repaired(slot)
    }

    /// Blocks until a slot has been repaired, or that is no longer expected.
    pub(crate) fn await_repair(&self, slot: u32) {
        let is_pending = |state: &mut State| state.is_being_repaired(slot);
        drop(
            self.changed
                .wait_timeout_while(self.lock(), WAIT, is_pending),
        );
    }
}

/// Formats page numbers for a message, as in "page 7" or "pages 2, 5-9".
pub fn page_list(pages: impl IntoIterator<Item = PageNo>) -> String {
    let mut numbers = Vec::from_iter(pages.into_iter().map(|page_no| page_no.0));
    numbers.sort_unstable();
    numbers.dedup();
    let runs = numbers
        .chunk_by(|one, next| one + 1 == *next)
        .map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
    let noun = if numbers.len() == 1 { "page" } else { "pages" };
    format!("{noun} {}", Vec::from_iter(runs).join(", "))
}
