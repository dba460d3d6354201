//! The writers of one database in this process. They block here, and talk to the leader when [`Turns`] tells them to.
//!
//! There is no thread of its own, which would cost a lone writer two context switches for each request.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dq_client::internals::pages::{
    NumberedPage, OwnNode, PageClient, PageSession, Update, VersionId,
};
use dq_os::lock;
use dq_server::internals::pages::{PageReader, PinnedVersion};
use dq_vfs::{PAGE_SIZE, Page, PageNo, Version};

use crate::ahead::{AHEAD_PAGES_MAX, Ahead, Pages, copy, id_of};
use crate::turns::{Admission, Change, Commit, Step, TURN_PAGES, Turns, Writer};
use crate::{Error, NOT_DONE, Options, Reads, convert};

/// How many missing pages are fetched in one round trip, and in all for each writer that waits, on top of what a grant
/// can bring. Beyond that, it is cheaper to read only those that a transaction needs.
const FETCH_PAGES: usize = 256;

/// What the connections to one database share, if they have the same kind of reads and the same timeout.
pub(crate) struct Writers {
    pub(crate) client: PageClient,
    pub(crate) database: String,
    pub(crate) reads: Reads,
    pub(crate) timeout: Duration,
    node: Arc<dyn OwnNode>,
    state: Mutex<State>,
    ahead: Mutex<Ahead>,
    idle: Mutex<Vec<PageSession>>,
    /// A transaction keeps a clone while it has the lock.
    pub(crate) holders: Arc<()>,
    /// The log index of the latest grant.
    granted: AtomicU64,
    /// A write that changed nothing has had to confirm the leader by itself.
    pub(crate) wants_confirmation: AtomicBool,
}

struct State {
    turns: Turns<Link>,
    /// One for each connection, so that passing the lock on wakes one thread.
    signals: BTreeMap<Writer, Arc<Condvar>>,
    next_id: Writer,
}

impl State {
    fn add_signal(&mut self) -> Writer {
        self.next_id += 1;
        self.signals.insert(self.next_id, Arc::default());
        self.next_id
    }
}

/// A session that has the lock, or a place in its queue.
struct Link {
    session: PageSession,
    /// The version that it has named in its request.
    named: PinnedVersion,
}

impl Link {
    fn new(session: PageSession, version: &Version) -> Link {
        let named = PinnedVersion::from(version);
        Link { session, named }
    }
}

/// How a writer has got the lock.
pub(crate) enum Grant {
    /// In a turn, which it leaves with [`Writers::finish`].
    Turn(Version),
    /// For itself, on a version that this process lacks, and that the session has pinned. Its history is known if it
    /// descends from a local one.
    Remote(Box<PageSession>, VersionId, Option<u64>),
}

/// How a writer has left its turn.
pub(crate) enum Finished {
    /// Its transaction is committed, with this version.
    Committed(VersionId),
    /// It is the last, and has to commit or unlock with this session.
    Alone(Box<PageSession>),
}

impl Writers {
    pub(crate) fn new(
        client: PageClient,
        node: Arc<dyn OwnNode>,
        database: &str,
        options: Options,
    ) -> Writers {
        Writers {
            client,
            database: database.to_owned(),
            reads: options.reads,
            timeout: options.timeout,
            node,
            state: Mutex::new(State {
                turns: Turns::new(),
                signals: BTreeMap::new(),
                next_id: 0,
            }),
            ahead: Mutex::default(),
            idle: Mutex::default(),
            holders: Arc::default(),
            granted: AtomicU64::default(),
            wants_confirmation: AtomicBool::default(),
        }
    }

    pub(crate) fn add_connection(&self) -> Writer {
        self.state().add_signal()
    }

    pub(crate) fn remove_connection(&self, id: Writer) {
        self.state().signals.remove(&id);
    }

    /// Returns a session with the leader. They are pooled, because one can outlive the transaction that started a turn.
    pub(crate) fn session(&self) -> PageSession {
        let idle = lock(&self.idle).pop();
        idle.unwrap_or_else(|| {
            let mut session = self.client.writer(&self.database);
            session.set_reads(self.reads);
            session.set_timeout(self.timeout);
            session.set_own_node(self.node.clone());
            session
        })
    }

    /// Takes a session back, and gives up its lock and its pin.
    pub(crate) fn put_back(&self, mut session: PageSession) {
        session.release();
        session.confirm_locks(false);
        lock(&self.idle).push(session);
    }

    /// Holds a read back for as long as [`Turns::hold_read`] says.
    pub(crate) fn await_holder(&self, timeout: Duration) -> Result<(), Error> {
        let mut state = self.state();
        if !state.turns.has_holder_ahead() {
            return Ok(());
        }
        // The reader's connection may belong to other writers.
        let (id, until) = (state.add_signal(), Instant::now() + timeout);
        state.turns.hold_read(id);
        while state.turns.is_read_held(id) && Instant::now() < until {
            state = self.wait(state, id, Some(until));
        }
        state.signals.remove(&id);
        if state.turns.is_read_held(id) {
            let message = format!(
                "the read has waited {timeout:?} for the cluster to store this process's pending commits"
            );
            return Err(Error::new(NOT_DONE, message));
        }
        Ok(())
    }

    /// Records the grant that a session has just got.
    pub(crate) fn record_grant(&self, session: &PageSession) {
        self.granted.store(session.granted_index(), SeqCst);
    }

    /// Makes a local read wait for the version on which a writer is at work. A writer with local reads has seen to that.
    pub(crate) fn show_grant(&self) {
        if self.reads != Reads::Local && Arc::strong_count(&self.holders) > 1 {
            self.client.watermark().raise(self.granted.load(SeqCst));
        }
    }

    pub(crate) fn enqueue(&self, id: Writer, joins: bool) {
        self.state().turns.enqueue(id, joins);
    }

    /// Waits for the lock. The writer stays in the queue only if the result is `Ok(None)`.
    pub(crate) fn lock(
        &self,
        id: Writer,
        wait: Duration,
        local: &PageReader,
    ) -> Result<Option<Grant>, Error> {
        let until = Instant::now() + wait;
        let mut state = self.state();
        loop {
            let now = Instant::now();
            let link = match state.turns.admit(id, now, until) {
                Admission::Run(head) => return Ok(Some(Grant::Turn(head))),
                Admission::Busy => return Ok(None),
                Admission::Wait(later) => {
                    state = self.wait(state, id, Some(later));
                    continue;
                }
                Admission::Ask(link) => link,
            };
            let has_company = state.turns.waiting() > 1;
            drop(state);
            let mut link = link.unwrap_or_else(|| {
                let mut session = self.session();
                // Workers that poll an empty queue then share one confirmation, and one turn.
                session.confirm_locks(self.wants_confirmation.swap(false, SeqCst) && has_company);
                Link::new(session, &self.latest(local))
            });
            let left = until.saturating_duration_since(now);
            let response = link.session.lock_and_complete(link.named.id, left);
            state = self.state();
            match response {
                Ok(Some(update)) if state.turns.accepts_grant(id) => {
                    let waiting = state.turns.waiting();
                    drop(state);
                    let version = self.complete(&mut link, &update, waiting, local);
                    if version.is_none() {
                        // The kept version is too far behind to build on, and could pass for the latest after the node has overtaken it.
                        *lock(&self.ahead) = Ahead::default();
                    }
                    return Ok(Some(self.start(id, link, &update, version)));
                }
                Ok(Some(_)) => state.turns.keep_place(id, link),
                Ok(None) => {
                    state.turns.keep_place(id, link);
                    return Ok(None);
                }
                Err(error) => {
                    state.turns.end_request(id, Instant::now(), None);
                    drop(state);
                    self.put_back(link.session);
                    return Err(convert(error));
                }
            }
        }
    }

    /// Returns the latest committed version of which this process has every page.
    pub(crate) fn latest(&self, local: &PageReader) -> Version {
        lock(&self.ahead).latest(local.applied())
    }

    /// Builds a granted version from this node's and the leader's pages, without waiting for this node.
    fn complete(
        &self,
        link: &mut Link,
        update: &Update,
        waiting: usize,
        local: &PageReader,
    ) -> Option<Version> {
        let (granted, mut changed) = (update.version, Pages::new());
        let is_applied = || id_of(&local.applied()) == granted;
        if !is_applied() {
            let changes = update.changes.as_ref()?;
            let sent = changes
                .iter()
                .filter_map(|(number, page)| Some((*number, page.as_deref()?)));
            changed = copy(&Vec::from_iter(sent));
            let kept = link.named.id.page_count.min(granted.page_count);
            let outdated = changes
                .iter()
                .map(|(number, _)| *number)
                .filter(|it| *it <= kept);
            let needed = outdated.chain((kept..granted.page_count).map(|index| index + 1));
            let most = (2 * TURN_PAGES + FETCH_PAGES * waiting).min(AHEAD_PAGES_MAX);
            let missing = needed.filter(|number| !changed.contains_key(&PageNo(*number)));
            let missing = Vec::from_iter(missing.take(most + 1));
            if missing.len() > most {
                return None;
            }
            let mut insert = |number, page: &[u8; PAGE_SIZE]| {
                changed.insert(PageNo(number), Page::copy_from(page));
            };
            for part in missing.chunks(FETCH_PAGES).take_while(|_| !is_applied()) {
                // The transaction then reads from the leader, which resumes it or reports the failure.
                link.session.read_each(part, &mut insert).ok()?;
            }
        }
        lock(&self.ahead).grant(local.applied(), granted, changed)
    }

    /// Uses a grant, for a turn if possible.
    fn start(&self, id: Writer, link: Link, update: &Update, version: Option<Version>) -> Grant {
        self.record_grant(&link.session);
        let is_confirmed = link.session.unconfirmed().is_none();
        let (grant, turn) = match version {
            Some(head) => (Grant::Turn(head.clone()), Some((link, head, is_confirmed))),
            None => {
                let history = update.changes.as_ref().map(|_| link.named.history);
                (
                    Grant::Remote(Box::new(link.session), update.version, history),
                    None,
                )
            }
        };
        self.state().turns.end_request(id, Instant::now(), turn);
        grant
    }

    /// Starts a turn with a session that has upgraded on `base`. Returns the session if that is not possible.
    pub(crate) fn upgraded(
        &self,
        id: Writer,
        session: PageSession,
        base: VersionId,
        local: &PageReader,
    ) -> Option<PageSession> {
        let head = self.latest(local);
        if id_of(&head) != base {
            return Some(session);
        }
        let link = Link::new(session, &head);
        self.state().turns.upgraded(id, Instant::now(), link, head);
        None
    }

    /// Leaves the queue. Returns false if a turn has just called the writer, which then has to [finish](Writers::finish).
    pub(crate) fn leave(&self, id: Writer) -> bool {
        let (mut state, now) = (self.state(), Instant::now());
        let has_left = state.turns.answer_call(id, now).is_none();
        let link = has_left.then(|| state.turns.leave(id, now)).flatten();
        drop(state);
        if let Some(link) = link {
            self.put_back(link.session);
        }
        has_left
    }

    /// Ends a transaction in a turn, and waits for the outcome of everything that it has written or seen.
    pub(crate) fn finish(&self, id: Writer, change: Option<Change<'_>>) -> Result<Finished, Error> {
        let mut state = self.state();
        state.turns.finish(id, Instant::now(), change);
        loop {
            state = match state.turns.advance(id, Instant::now()) {
                Step::Done(outcome) => return outcome.map(Finished::Committed),
                Step::TakeOver(link) => return Ok(Finished::Alone(Box::new(link.session))),
                Step::Wait(until) => self.wait(state, id, until),
                Step::Send(mut link, commit) => {
                    drop(state);
                    let result = self.send(&mut link.session, commit);
                    let mut state = self.state();
                    let ended = state.turns.settle(id, Instant::now(), link, result);
                    drop(state);
                    if let Some(link) = ended {
                        self.put_back(link.session);
                    }
                    self.state()
                }
            };
        }
    }

    /// Commits a group. Returns whether the session still has the lock.
    fn send(&self, session: &mut PageSession, commit: Commit) -> Result<bool, Error> {
        let pages = Vec::from_iter(commit.pages.iter().map(|(no, page)| (no.0, page.bytes())));
        let result = if commit.keeps_lock {
            session.commit_and_keep(commit.base, commit.page_count, &pages)
        } else {
            session.commit(commit.base, commit.page_count, &pages)
        };
        let version = result.map_err(convert)?;
        lock(&self.ahead).commit(commit.base, version, commit.pages);
        if commit.keeps_lock {
            self.record_grant(session);
        }
        Ok(session.can_keep_lock())
    }

    /// Records a small commit that a writer has sent by itself, so that the next grant need not bring its pages back.
    pub(crate) fn committed(
        &self,
        base: VersionId,
        version: VersionId,
        pages: &[NumberedPage<'_>],
    ) {
        lock(&self.ahead).commit(base, version, copy(pages));
    }

    fn state(&self) -> Locked<'_> {
        Locked(Some(lock(&self.state)))
    }

    /// Blocks until a writer is woken, or the time has come. It may return early.
    fn wait<'a>(&'a self, mut state: Locked<'a>, id: Writer, until: Option<Instant>) -> Locked<'a> {
        if !state.turns.woken.is_empty() {
            drop(state);
            return self.state();
        }
        let signal = state.signals[&id].clone();
        let guard = state.0.take().expect("only waiting and dropping take it");
        Locked(Some(
            match until.map(|until| until.saturating_duration_since(Instant::now())) {
                Some(left) => {
                    signal
                        .wait_timeout(guard, left)
                        .unwrap_or_else(PoisonError::into_inner)
                        .0
                }
                None => signal.wait(guard).unwrap_or_else(PoisonError::into_inner),
            },
        ))
    }
}

/// The locked state. Unlocking it wakes the writers that have to look at it, so that no path can forget them.
struct Locked<'a>(Option<MutexGuard<'a, State>>);

impl Deref for Locked<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.0.as_ref().expect("only waiting and dropping take it")
    }
}

impl DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut State {
        self.0.as_mut().expect("only waiting and dropping take it")
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        let Some(mut state) = self.0.take() else {
            return;
        };
        let State { turns, signals, .. } = &mut *state;
        if cfg!(debug_assertions) && !std::thread::panicking() {
            turns.assert_invariants();
        }
        let woken = turns
            .woken
            .drain(..)
            .filter_map(|id| signals.get(&id).cloned());
        let woken = Vec::from_iter(woken);
        // A thread that woke up now would only block on the mutex.
        drop(state);
        woken.iter().for_each(|signal| signal.notify_one());
    }
}
