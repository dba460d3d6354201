//! Decides in which order the writers of one database run in this process, and which of them commit together.
//!
//! This is a state machine without threads, clocks or sockets. The writers' own threads poll it and do what it says.
//!
//! ```text
//!   enqueue ─▶ admit ─┬─ Ask ─▶ granted ─┬─▶ commits alone
//!                     └─ Run ────────────┴─▶ finish ─▶ advance ─┬─ Send ─▶ settle ─▶ Done
//!                                                               └─ TakeOver ─▶ commits or unlocks alone
//! ```
//!
//! One waiter at a time asks the leader for the lock. It can then name a recent version, and the grant has few pages.
//!
//! A grant starts a *turn*, in which the waiters run one after another. The turn serves everyone who was waiting when it
//! began, as the leader's own queue would have. Otherwise a process would get one transaction for each long one of another.
//!
//! With group commit, each runs on the version of the one before, and later arrivals are admitted for a short time. Those
//! that have finished form a *group*, which is one commit to the leader. If a writer is still at work after a short pause,
//! the group is sent without it, and keeps the lock for it. A writer without group commit is a group of its own, and the
//! turn *pauses* before and after it until nothing is pending.
//!
//! Invariants, of which `invariants.rs` asserts those that show in the state:
//! - A turn has at most one writer at work, one group that is gathering, and one in flight.
//! - A writer that has run on a group returns only when that group's outcome is known, and fails if the group does.
//! - A writer runs only on a version that the leader confirms after the writer has arrived, with a grant or by accepting
//!   a group. The lock may have been lost since any earlier confirmation, and then its reads would be stale. The
//!   exception is the first writer on an unconfirmed grant. If it changes nothing, it takes the session over, to confirm it.
//! - A read that the writer at work may be waiting for sees everything that this writer has seen.

mod invariants;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use dq_client::internals::pages::{NumberedPage, VersionId};
use dq_vfs::Version;

use crate::ahead::{Pages, copy, id_of, overlay};
use crate::{Error, NOT_DONE};

/// How long a group waits for the writer that is at work. The pause starts again with each writer, because splitting a
/// turn that makes progress would cost a second round of replication.
const GATHER: Duration = Duration::from_millis(5);

/// For how long a turn admits later arrivals, so that other machines and dq's own clients get theirs. A group waits
/// no longer than this and one pause.
const TURN: Duration = Duration::from_millis(25);

/// A turn admits no later arrivals once it has changed this many pages, and a group no more members. A larger
/// transaction is committed alone, so that its refusal fails no other.
pub(crate) const TURN_PAGES: usize = 256;

/// A request that takes this much longer than it may wait for the lock has no leader. The other waiters then ask for
/// themselves, so that each gets the full time for a failover, and an error that says what is wrong.
const OVERDUE: Duration = Duration::from_secs(1);

/// Identifies a connection.
pub(crate) type Writer = u64;

/// The writers that wait or take part in a turn. `S` is a session with the leader.
pub(crate) struct Turns<S> {
    queue: VecDeque<Waiter<S>>,
    /// How many writers have arrived so far.
    arrivals: u64,
    /// The waiters up to this arrival have been passed over by a grant that could not be shared. Each asks for itself.
    passed_over: u64,
    /// There are several while an earlier one is being committed, or has lost its lock unnoticed.
    turns: Vec<Turn<S>>,
    /// The results that their writers have yet to collect.
    outcomes: BTreeMap<Writer, Result<VersionId, Error>>,
    /// The waiters whose time is up, but who wait for the response to another's request.
    await_response: Vec<Writer>,
    /// The writers that have to poll again.
    pub(crate) woken: Vec<Writer>,
}

struct Waiter<S> {
    id: Writer,
    arrival: u64,
    /// Whether it has group commit.
    joins: bool,
    request: Option<Request<S>>,
}

/// A place in the leader's queue.
struct Request<S> {
    /// `None` during a call.
    session: Option<S>,
    /// The grant confirms its version for the writers up to this arrival.
    confirmed: u64,
    /// Set during a call.
    overdue_at: Option<Instant>,
}

struct Turn<S> {
    /// `None` while a group is in flight.
    session: Option<S>,
    /// The version with all transactions that have finished.
    head: Version,
    /// As in [`Request`]. Sending a group raises it.
    confirmed: u64,
    /// The writers up to this arrival were waiting when it began, and are served however long that takes.
    owed: u64,
    closes_at: Instant,
    /// If it has called nobody by then, the first waiter asks the leader, which may have taken the lock away.
    stalls_at: Instant,
    served: Vec<Writer>,
    /// The pages of the groups that were sent.
    sent_pages: usize,
    /// The writer that is at work, or is called to be. Without one, the turn ends with its last group.
    holder: Option<Writer>,
    /// Whether the holder has group commit.
    holder_joins: bool,
    /// There is no holder, but the next is called once the groups are settled.
    is_paused: bool,
    /// The reads that wait until the holder has finished, or the groups are settled.
    held_reads: Vec<Writer>,
    /// The holder has finished, and takes the session over once the groups are settled.
    is_ending: bool,
    gathering: Option<Group>,
    in_flight: Vec<Member>,
}

struct Group {
    base: VersionId,
    pages: Pages,
    members: Vec<Member>,
    began: Instant,
    due_at: Instant,
}

struct Member {
    id: Writer,
    /// The version after its transaction.
    version: VersionId,
    has_changes: bool,
}

/// What a waiter does next.
pub(crate) enum Admission<S> {
    /// It holds the lock in a turn, on this version.
    Run(Version),
    /// It asks the leader, with this session if that has a place in the leader's queue already.
    Ask(Option<S>),
    /// It polls again when it is woken, or at this time.
    Wait(Instant),
    /// Its time is up. It keeps its place until it leaves.
    Busy,
}

/// What a writer does next that has finished its transaction in a turn.
pub(crate) enum Step<S> {
    /// It commits a group, and calls [`Turns::settle`].
    Send(S, Commit),
    /// Everything before it is committed, and the lock is its own. Its changes, if any, are in no group.
    TakeOver(S),
    /// It returns this result.
    Done(Result<VersionId, Error>),
    /// It polls again when it is woken, or at this time.
    Wait(Option<Instant>),
}

/// A group as the leader sees it.
pub(crate) struct Commit {
    pub(crate) base: VersionId,
    pub(crate) page_count: u32,
    pub(crate) pages: Pages,
    pub(crate) keeps_lock: bool,
}

/// What a transaction has written.
#[derive(Clone, Copy)]
pub(crate) struct Change<'a> {
    /// The new size of the database.
    pub(crate) page_count: u32,
    /// The number of pages.
    pub(crate) size: usize,
    /// They are only needed up to a size of [`TURN_PAGES`], since a larger transaction joins no group.
    pub(crate) pages: &'a [NumberedPage<'a>],
}

impl<S> Turns<S> {
    pub(crate) fn new() -> Turns<S> {
        Turns {
            queue: VecDeque::new(),
            arrivals: 0,
            passed_over: 0,
            turns: Vec::new(),
            outcomes: BTreeMap::new(),
            await_response: Vec::new(),
            woken: Vec::new(),
        }
    }

    pub(crate) fn enqueue(&mut self, id: Writer, joins: bool) {
        self.arrivals += 1;
        self.queue.push_back(Waiter {
            id,
            arrival: self.arrivals,
            joins,
            request: None,
        });
    }

    pub(crate) fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Returns whether a writer is at work on commits that a read would not see yet.
    pub(crate) fn has_holder_ahead(&self) -> bool {
        self.turns.iter().any(|turn| turn.is_ahead(&self.queue))
    }

    /// Holds back a read that begins now, since it may be on behalf of such a writer, which would then overwrite what it
    /// has missed. It is woken once that writer has finished without it, or the commits are settled.
    pub(crate) fn hold_read(&mut self, id: Writer) {
        for turn in self.turns.iter_mut().filter(|it| it.is_ahead(&self.queue)) {
            turn.held_reads.push(id);
        }
    }

    pub(crate) fn is_read_held(&self, id: Writer) -> bool {
        self.turns.iter().any(|turn| turn.held_reads.contains(&id))
    }

    /// Tells a waiter what to do that may wait for the lock until `until`.
    pub(crate) fn admit(&mut self, id: Writer, now: Instant, until: Instant) -> Admission<S> {
        if let Some(head) = self.answer_call(id, now) {
            return Admission::Run(head);
        }
        let at = self.position(id);
        if self.queue[at].request.is_none()
            && let Some(later) = self.blocked_until(at, now)
        {
            if now < until {
                return Admission::Wait(later.min(until));
            }
            // Only the leader can tell that the lock is taken. Waiting for a leader must not use up the busy timeout.
            let calls = self
                .queue
                .iter()
                .filter_map(|it| it.request.as_ref()?.overdue_at);
            if calls
                .min()
                .is_none_or(|overdue_at| now + OVERDUE < overdue_at)
            {
                return Admission::Busy;
            }
            self.await_response.push(id);
            return Admission::Wait(later);
        }
        let request = self.queue[at].request.get_or_insert(Request {
            session: None,
            confirmed: self.arrivals,
            overdue_at: None,
        });
        request.overdue_at = Some(until.max(now) + OVERDUE);
        Admission::Ask(request.session.take())
    }

    /// If a turn has called this waiter, takes it from the queue and returns the version that it runs on.
    pub(crate) fn answer_call(&mut self, id: Writer, now: Instant) -> Option<Version> {
        let head = self
            .turns
            .iter()
            .find(|it| it.holder == Some(id))?
            .head
            .clone();
        self.queue.remove(self.position(id));
        self.wake_first(now);
        Some(head)
    }

    /// Returns when to look again, if the waiter at this position must not ask the leader yet.
    fn blocked_until(&self, at: usize, now: Instant) -> Option<Instant> {
        if self.queue[at].arrival <= self.passed_over {
            return None;
        }
        let mut requests = self
            .queue
            .iter()
            .filter_map(|it| it.request.as_ref())
            .peekable();
        if requests.peek().is_some() {
            let overdue_at = requests.filter_map(|it| it.overdue_at).min();
            return Some(overdue_at.unwrap_or(now + OVERDUE)).filter(|at| *at > now);
        }
        if at > 0 {
            return Some(now + OVERDUE);
        }
        let waiter = &self.queue[at];
        let hoped_for = self.turns.iter().filter(|it| it.may_serve(waiter, now));
        let until = |turn: &Turn<S>| {
            if waiter.arrival <= turn.owed {
                turn.stalls_at
            } else {
                turn.closes_at
            }
        };
        hoped_for.map(until).max().filter(|at| *at > now)
    }

    /// Records that the leader has not granted the lock yet.
    pub(crate) fn keep_place(&mut self, id: Writer, session: S) {
        let request = self.request(id);
        (request.session, request.overdue_at) = (Some(session), None);
        self.woken.append(&mut self.await_response);
    }

    /// Returns whether a waiter may use its grant. One that has inherited a request from before its arrival has to ask
    /// once more.
    pub(crate) fn accepts_grant(&mut self, id: Writer) -> bool {
        let (arrival, arrivals) = (self.queue[self.position(id)].arrival, self.arrivals);
        let request = self.request(id);
        let is_confirmed = arrival <= request.confirmed;
        if !is_confirmed {
            request.confirmed = arrivals;
        }
        is_confirmed
    }

    /// Ends a waiter's request. This starts a turn if there is a session, with the version that was granted to it, and
    /// whether the leader was confirmed.
    pub(crate) fn end_request(
        &mut self,
        id: Writer,
        now: Instant,
        turn: Option<(S, Version, bool)>,
    ) {
        let (confirmed, at) = (self.request(id).confirmed, self.position(id));
        let holder_joins = self.queue[at].joins;
        self.queue.remove(at);
        self.woken.append(&mut self.await_response);
        match turn {
            Some((session, head, is_confirmed)) => self.turns.push(Turn {
                confirmed: if is_confirmed { confirmed } else { 0 },
                owed: self.arrivals,
                holder_joins,
                ..Turn::new(id, now, session, head)
            }),
            None => self.pass_over(self.arrivals),
        }
        self.wake_first(now);
    }

    fn pass_over(&mut self, arrival: u64) {
        let newly = self.passed_over + 1..=arrival;
        let waiters = self.queue.iter().filter(|it| newly.contains(&it.arrival));
        self.woken.extend(waiters.map(|it| it.id));
        self.passed_over = self.passed_over.max(arrival);
    }

    /// Starts a turn for a transaction that has got the lock after reading. The leader confirms nothing for that.
    pub(crate) fn upgraded(&mut self, id: Writer, now: Instant, session: S, head: Version) {
        self.turns.push(Turn::new(id, now, session, head));
    }

    /// Removes a waiter that gives up, and that no turn has called. Its place at the leader goes to the next one, or with
    /// short busy timeouts nobody would ever get to the front. Returns the session if there is no next one.
    pub(crate) fn leave(&mut self, id: Writer, now: Instant) -> Option<S> {
        let request = self.queue.remove(self.position(id))?.request;
        let is_called = |id| self.turns.iter().any(|turn| turn.holder == Some(id));
        let heir = (self.queue.iter_mut()).find(|it| it.request.is_none() && !is_called(it.id));
        match (request, heir) {
            (Some(request), Some(heir)) => {
                heir.request = Some(request);
                self.woken.push(heir.id);
                None
            }
            (request, _) => {
                self.wake_first(now);
                request?.session
            }
        }
    }

    /// Ends the holder's transaction, and calls the next waiter if the turn goes on.
    pub(crate) fn finish(&mut self, id: Writer, now: Instant, change: Option<Change<'_>>) {
        // Without its turn, it has an outcome already.
        let Some(at) = self.turns.iter().position(|it| it.holder == Some(id)) else {
            return;
        };
        let (turn, size) = (&self.turns[at], change.map_or(0, |it| it.size));
        let is_gathering = turn.gathering.is_some();
        let next = self
            .next_waiter(turn, now, size)
            .map(|it| (it.id, it.joins));

        let turn = &mut self.turns[at];
        self.woken.append(&mut turn.held_reads);
        if size > TURN_PAGES {
            turn.is_ending = true;
            let owed = turn.owed;
            self.pass_over(owed);
        } else if next.is_none() && !is_gathering {
            turn.is_ending = true;
        } else {
            if let Some(version) = turn.add(id, now, change) {
                self.outcomes.insert(id, Ok(version));
            }
            turn.holder = None;
            if let Some((next, joins)) = next {
                let may_share = joins && turn.holder_joins && turn.gathered_pages() < TURN_PAGES;
                turn.is_paused = turn.has_pending() && !may_share;
                if !turn.is_paused {
                    turn.call(next, joins, now);
                    self.woken.push(next);
                }
            }
        }
        self.wake_first(now);
    }

    /// Returns whom a turn serves next, after a transaction with this many pages.
    fn next_waiter(&self, turn: &Turn<S>, now: Instant, size: usize) -> Option<&Waiter<S>> {
        let has_room = turn.sent_pages + turn.gathered_pages() + size < TURN_PAGES;
        let will_send = turn.gathering.is_some() || size > 0;
        self.queue.iter().find(|it| {
            turn.may_serve(it, now)
                && (has_room || it.arrival <= turn.owed)
                && (will_send || it.arrival <= turn.confirmed)
                && self.turns.iter().all(|other| other.holder != Some(it.id))
        })
    }

    /// Tells a writer what to do after [`Turns::finish`].
    pub(crate) fn advance(&mut self, id: Writer, now: Instant) -> Step<S> {
        if let Some(outcome) = self.outcomes.remove(&id) {
            return Step::Done(outcome);
        }
        let at = self.turn_of(id);
        let turn = &mut self.turns[at];
        let is_due = |group: &Group| turn.holder.is_none() || turn.is_ending || group.due_at <= now;
        if let Some(group) = turn.gathering.as_ref().filter(|group| !is_due(group)) {
            // One timer is enough. While a group is in flight, its end wakes this writer instead.
            let keeps_time = group.members[0].id == id && turn.session.is_some();
            return Step::Wait(keeps_time.then_some(group.due_at));
        }
        let Some(session) = turn.session.take() else {
            return Step::Wait(None);
        };
        let Some(Group {
            base,
            mut pages,
            members,
            ..
        }) = turn.gathering.take()
        else {
            self.turns.swap_remove(at);
            return Step::TakeOver(session);
        };
        let page_count = turn.head.page_count();
        pages.retain(|number, _| number.0 <= page_count);
        turn.sent_pages += pages.len();
        (turn.in_flight, turn.confirmed) = (members, self.arrivals);
        let keeps_lock = turn.holder.is_some() || turn.is_paused;
        Step::Send(
            session,
            Commit {
                base,
                page_count,
                pages,
                keeps_lock,
            },
        )
    }

    /// Records the result of the group that this writer has sent, which says whether the session still has the lock.
    /// Returns the session if the turn is over.
    pub(crate) fn settle(
        &mut self,
        id: Writer,
        now: Instant,
        session: S,
        result: Result<bool, Error>,
    ) -> Option<S> {
        let at = self.turn_of(id);
        let turn = &mut self.turns[at];
        let members = std::mem::take(&mut turn.in_flight);
        let error = match result {
            Ok(has_lock) => {
                for member in members {
                    self.conclude(member.id, Ok(member.version));
                }
                return self.go_on(at, now, session, has_lock);
            }
            Err(error) => error,
        };
        let turn = self.turns.swap_remove(at);
        self.woken.extend(turn.held_reads);
        let message = format!(
            "the transaction ran on top of a commit that failed: {}",
            error.message
        );
        let not_done = Error::new(NOT_DONE, message);
        for member in members {
            let error = if member.has_changes {
                &error
            } else {
                &not_done
            };
            self.conclude(member.id, Err(error.clone()));
        }
        let later = turn.gathering.into_iter().flat_map(|group| group.members);
        // A holder that has not answered its call has seen nothing, and goes on waiting.
        let holder = (turn.holder).filter(|id| self.queue.iter().all(|it| it.id != *id));
        for id in later.map(|member| member.id).chain(holder) {
            self.conclude(id, Err(not_done.clone()));
        }
        self.wake_first(now);
        Some(session)
    }

    /// Continues a turn after one of its groups has committed. Returns the session if the turn is over.
    fn go_on(&mut self, at: usize, now: Instant, session: S, has_lock: bool) -> Option<S> {
        let turn = &self.turns[at];
        let next = (turn.is_paused && has_lock).then(|| self.next_waiter(turn, now, 0));
        let next = next.flatten().map(|it| (it.id, it.joins));
        let turn = &mut self.turns[at];
        if let Some(group) = &turn.gathering {
            self.woken.push(group.members[0].id);
        } else if let Some(holder) = turn.holder {
            self.woken.append(&mut turn.held_reads);
            self.woken.extend(turn.is_ending.then_some(holder));
        } else if let Some((next, joins)) = next {
            turn.call(next, joins, now);
            self.woken.push(next);
        } else {
            self.turns.swap_remove(at);
            self.wake_first(now);
            return Some(session);
        }
        turn.session = Some(session);
        None
    }

    fn conclude(&mut self, id: Writer, outcome: Result<VersionId, Error>) {
        self.outcomes.insert(id, outcome);
        self.woken.push(id);
    }

    /// Wakes the first waiter if it is to ask the leader.
    fn wake_first(&mut self, now: Instant) {
        if let Some(first) = self.queue.front()
            && first.request.is_none()
            && self.blocked_until(0, now).is_none()
        {
            self.woken.push(first.id);
        }
    }

    fn position(&self, id: Writer) -> usize {
        let at = self.queue.iter().position(|it| it.id == id);
        at.expect("a writer stays in the queue until it runs or leaves")
    }

    fn request(&mut self, id: Writer) -> &mut Request<S> {
        let at = self.position(id);
        self.queue[at].request.as_mut().expect("it was told to ask")
    }

    fn turn_of(&self, id: Writer) -> usize {
        let at = self.turns.iter().position(|turn| {
            let gathered = turn.gathering.iter().flat_map(|group| &group.members);
            turn.holder == Some(id) || gathered.chain(&turn.in_flight).any(|it| it.id == id)
        });
        at.expect("a writer belongs to its turn until it has an outcome")
    }
}

impl<S> Turn<S> {
    fn new(holder: Writer, now: Instant, session: S, head: Version) -> Turn<S> {
        Turn {
            session: Some(session),
            head,
            confirmed: 0,
            owed: 0,
            stalls_at: now + TURN,
            closes_at: now + TURN,
            served: vec![holder],
            sent_pages: 0,
            holder: Some(holder),
            holder_joins: true,
            is_paused: false,
            held_reads: Vec::new(),
            is_ending: false,
            gathering: None,
            in_flight: Vec::new(),
        }
    }

    fn may_serve(&self, waiter: &Waiter<S>, now: Instant) -> bool {
        let is_open = self.is_paused || self.holder.is_some() && !self.is_ending;
        let is_in_time = waiter.joins && self.holder_joins && now < self.closes_at;
        let is_admitted =
            waiter.arrival <= self.owed || is_in_time && !self.served.contains(&waiter.id);
        is_open && is_admitted && waiter.request.is_none()
    }

    fn call(&mut self, id: Writer, joins: bool, now: Instant) {
        (self.holder, self.holder_joins) = (Some(id), joins);
        (self.is_paused, self.stalls_at) = (false, now + TURN);
        self.served.push(id);
    }

    fn has_pending(&self) -> bool {
        self.gathering.is_some() || !self.in_flight.is_empty()
    }

    /// Returns whether its holder has answered its call, and is at work on pending commits.
    fn is_ahead(&self, queue: &VecDeque<Waiter<S>>) -> bool {
        let has_answered = |id| queue.iter().all(|it| it.id != id);
        self.has_pending() && !self.is_ending && self.holder.is_some_and(has_answered)
    }

    fn gathered_pages(&self) -> usize {
        self.gathering.as_ref().map_or(0, |group| group.pages.len())
    }

    /// Adds a finished transaction to the group whose outcome is its own. Returns its version if there is none, because
    /// it has neither made nor seen a pending change.
    fn add(&mut self, id: Writer, now: Instant, change: Option<Change<'_>>) -> Option<VersionId> {
        if let Some(change) = change {
            let group = self.gathering.get_or_insert_with(|| Group {
                base: id_of(&self.head),
                pages: Pages::new(),
                members: Vec::new(),
                began: now,
                due_at: now,
            });
            let pages = copy(change.pages);
            self.head = overlay(&self.head, &pages, change.page_count);
            group.pages.extend(pages);
        }
        let (version, has_changes) = (id_of(&self.head), change.is_some());
        let members = match &mut self.gathering {
            Some(group) => {
                group.due_at = now.min(group.began + TURN) + GATHER;
                &mut group.members
            }
            None if self.in_flight.is_empty() => return Some(version),
            None => &mut self.in_flight,
        };
        members.push(Member {
            id,
            version,
            has_changes,
        });
        None
    }
}
