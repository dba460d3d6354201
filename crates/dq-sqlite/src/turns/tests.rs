//! Runs the state machine on seeded schedules, against a model of the leader that loses locks and commits.
//!
//! Each transaction appends its token to a list on page 2. A writer polls only when it is woken or its timer fires, so a
//! missing wake-up stalls the run.

use std::collections::BTreeSet;

use dq_blackbox::rng::Rng;
use dq_blackbox::testutil::setting;
use dq_vfs::{PAGE_SIZE, Page, PageNo};

use super::*;

const WRITERS: usize = 7;
/// The first so many have no group commit.
const LONERS: usize = 2;
const UNKNOWN: i32 = crate::OUTCOME_UNKNOWN;

fn change<'a>(page_count: u32, pages: &'a [NumberedPage<'a>]) -> Change<'a> {
    Change {
        page_count,
        size: pages.len(),
        pages,
    }
}

fn tokens(version: &Version) -> Vec<u16> {
    let words = version
        .page(PageNo(2))
        .unwrap()
        .bytes()
        .as_chunks()
        .0
        .iter();
    words
        .map(|it| u16::from_le_bytes(*it))
        .take_while(|it| *it != 0)
        .collect()
}

/// The new size and the pages of a transaction.
struct Changed(u32, Vec<(u32, [u8; PAGE_SIZE])>);

impl Changed {
    fn new(base: &Version, token: u16, size: u32) -> Changed {
        let mut list = *base.page(PageNo(2)).unwrap().bytes();
        list[2 * tokens(base).len()..][..2].copy_from_slice(&token.to_le_bytes());
        let added = (base.page_count() + 1..=size).map(|number| (number, list));
        Changed(size, [(2, list)].into_iter().chain(added).collect())
    }

    fn pages(&self) -> Vec<NumberedPage<'_>> {
        self.1
            .iter()
            .map(|(number, page)| (*number, page))
            .collect()
    }
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    Queued,
    Asking(u32),
    /// It has a version, and its own session unless it is in a turn.
    Working(Version, Option<u32>),
    /// It reads through another connection, while it works on this version in a turn or without the lock.
    Reading(Option<Version>),
    Finished(Version, Option<Changed>),
    Sending(Version, Option<Changed>, u32, Commit),
}

#[derive(Default)]
struct Connection {
    stage: Stage,
    /// Set while it is blocked, to its timer if it has one.
    asleep: Option<Option<Instant>>,
    /// How many tokens were committed when it arrived.
    must_see: usize,
    /// It does not finish until all earlier transactions have returned.
    is_waiting_for_others: bool,
    /// Whether its own grant came from a leader that may have been replaced.
    is_unconfirmed: bool,
    token: u16,
}

struct World {
    rng: Rng,
    now: Instant,
    turns: Turns<u32>,
    connections: [Connection; WRITERS],
    committed: Version,
    /// The sessions in the leader's queue. The first has the lock.
    queue: VecDeque<u32>,
    /// The grants that are on their way.
    grants: BTreeMap<u32, Version>,
    /// What a replaced leader takes for the latest version.
    stale: Option<Version>,
    /// The last session and the last token.
    counter: u16,
    stored: BTreeSet<u16>,
    unknown: BTreeSet<u16>,
    events: BTreeSet<&'static str>,
}

impl World {
    fn next(&mut self) -> u16 {
        self.counter += 1;
        self.counter
    }

    fn release(&mut self, session: u32) {
        self.queue.retain(|other| *other != session);
        self.grants.remove(&session);
    }

    /// Commits at the leader, if the session still has the lock.
    fn commit(&mut self, session: u32, commit: &Commit) -> Result<(), Error> {
        let is_locked = self.queue.front() == Some(&session);
        let fault = self.rng.below(25);
        if is_locked && fault > 1 {
            assert_eq!(commit.base, id_of(&self.committed));
            let mut added = commit.base.page_count + 1..=commit.page_count;
            assert!(added.all(|number| commit.pages.contains_key(&PageNo(number))));
            assert!(
                commit
                    .pages
                    .keys()
                    .all(|number| number.0 <= commit.page_count)
            );
            self.committed = overlay(&self.committed, &commit.pages, commit.page_count);
        }
        let code = match fault {
            1 | 2 => UNKNOWN,
            3.. if is_locked => 0,
            _ => NOT_DONE,
        };
        if code != 0 || !commit.keeps_lock {
            self.release(session);
        }
        (code == 0).then_some(()).ok_or(Error::new(code, "a fault"))
    }

    /// Ends a transaction that had the lock to itself.
    fn end_alone(&mut self, at: usize, session: u32, seen: &Version, changed: Option<Changed>) {
        // This stands for the confirmation, which only a writer that has the session can ask for.
        let is_stale = self.connections[at].is_unconfirmed && id_of(seen) != id_of(&self.committed);
        let unchanged = if is_stale {
            Err(Error::new(NOT_DONE, "stale"))
        } else {
            Ok(())
        };
        let result = changed.as_ref().map_or(unchanged, |changed| {
            let (base, page_count, pages) = (id_of(seen), changed.0, copy(&changed.pages()));
            self.commit(
                session,
                &Commit {
                    base,
                    page_count,
                    pages,
                    keeps_lock: false,
                },
            )
        });
        self.release(session);
        self.returned(at, seen, changed.is_some(), result);
    }

    fn returned(
        &mut self,
        at: usize,
        seen: &Version,
        has_changes: bool,
        result: Result<(), Error>,
    ) {
        let Connection {
            token, must_see, ..
        } = self.connections[at];
        match result.map_err(|error| error.code) {
            Ok(()) => {
                let (seen, committed) = (tokens(seen), tokens(&self.committed));
                assert!(
                    committed.starts_with(&seen),
                    "it has read what is not committed"
                );
                assert!(seen.len() >= must_see, "it has read a stale version");
                assert_eq!(committed.get(seen.len()) == Some(&token), has_changes);
                self.stored.extend(has_changes.then_some(token));
            }
            Err(UNKNOWN) => assert!(has_changes && self.unknown.insert(token)),
            Err(code) => assert_eq!(code, NOT_DONE),
        }
    }

    fn step(&mut self, at: usize) {
        let (id, now, joins) = (at as Writer, self.now, at >= LONERS);
        self.connections[at].asleep = None;
        self.connections[at].stage = match std::mem::take(&mut self.connections[at].stage) {
            Stage::Idle if self.rng.percent(10) => {
                self.turns.hold_read(id);
                Stage::Reading(None)
            }
            Stage::Working(seen, None) if self.rng.percent(10) => {
                self.turns.hold_read(id);
                Stage::Reading(Some(seen))
            }
            Stage::Reading(seen) if self.turns.is_read_held(id) => {
                self.events.insert("read held");
                self.connections[at].asleep = Some(None);
                Stage::Reading(seen)
            }
            Stage::Reading(None) => Stage::Idle,
            Stage::Reading(Some(seen)) => {
                let is_doomed = self.turns.outcomes.get(&id).is_some_and(Result::is_err);
                assert!(
                    is_doomed || tokens(&self.committed).starts_with(&tokens(&seen)),
                    "the read misses what its writer sees"
                );
                Stage::Working(seen, None)
            }
            Stage::Idle => {
                self.connections[at].token = self.next();
                self.connections[at].must_see = tokens(&self.committed).len();
                self.connections[at].is_waiting_for_others = self.rng.percent(15);
                self.connections[at].is_unconfirmed = false;
                if joins && self.queue.is_empty() && self.rng.percent(40) {
                    self.events.insert("upgrade");
                    let session = self.next().into();
                    self.queue.push_back(session);
                    let version = self.unconfirmed(at, session, self.committed.clone());
                    self.turns.upgraded(id, now, session, version.clone());
                    Stage::Working(version, None)
                } else {
                    self.turns.enqueue(id, joins);
                    Stage::Queued
                }
            }
            Stage::Queued if self.rng.percent(3) => match self.turns.answer_call(id, now) {
                Some(head) => {
                    self.turns.finish(id, now, None);
                    Stage::Finished(head, None)
                }
                None => {
                    self.turns
                        .leave(id, now)
                        .inspect(|session| self.release(*session));
                    Stage::Idle
                }
            },
            Stage::Queued => match self.turns.admit(id, now, now + OVERDUE * self.rng.below(2)) {
                Admission::Busy => Stage::Queued,
                Admission::Run(head) => {
                    self.events.extend((!joins).then_some("lock passed on"));
                    assert!(joins || tokens(&self.committed).starts_with(&tokens(&head)));
                    Stage::Working(head, None)
                }
                Admission::Ask(session) => {
                    Stage::Asking(session.unwrap_or_else(|| self.next().into()))
                }
                Admission::Wait(until) => {
                    self.connections[at].asleep = Some(Some(until));
                    Stage::Queued
                }
            },
            Stage::Asking(session) => self.ask(at, session),
            Stage::Working(seen, session) => {
                let size = match self.rng.below(30) {
                    0 => seen.page_count() + TURN_PAGES as u32 + 1,
                    1 => seen.page_count() + TURN_PAGES as u32 / 2,
                    _ => 2 + self.rng.below(4),
                };
                let changed = (self.rng.percent(70))
                    .then(|| Changed::new(&seen, self.connections[at].token, size));
                if let Some(session) = session {
                    self.end_alone(at, session, &seen, changed);
                    Stage::Idle
                } else {
                    let pages = changed.as_ref().map(|it| (it.0, it.pages()));
                    self.turns.finish(
                        id,
                        now,
                        pages.as_ref().map(|(size, pages)| change(*size, pages)),
                    );
                    Stage::Finished(seen, changed)
                }
            }
            Stage::Finished(seen, changed) => self.advance(at, seen, changed),
            Stage::Sending(seen, changed, session, commit) => {
                let result = self.commit(session, &commit);
                self.events.extend(result.is_err().then_some("group lost"));
                let has_lock = self.queue.contains(&session);
                let is_paused = self.turns.turns[self.turns.turn_of(id)].is_paused;
                if let Some(session) =
                    self.turns
                        .settle(id, now, session, result.map(|()| has_lock))
                {
                    // The waiter for which a turn has paused may have left.
                    assert!(is_paused || !has_lock, "a lock is left behind");
                    self.release(session);
                }
                Stage::Finished(seen, changed)
            }
        };
        self.turns.assert_invariants();
        for id in std::mem::take(&mut self.turns.woken) {
            self.connections[id as usize].asleep = None;
        }
    }

    /// Returns the version of an unconfirmed grant. Sometimes it is that of a replaced leader, whose lock is worthless.
    fn unconfirmed(&mut self, at: usize, session: u32, version: Version) -> Version {
        self.connections[at].is_unconfirmed = true;
        let Some(stale) = self.stale.take() else {
            return version;
        };
        self.events.insert("stale grant");
        self.release(session);
        stale
    }

    fn ask(&mut self, at: usize, session: u32) -> Stage {
        let id = at as Writer;
        match self.grants.remove(&session) {
            Some(mut version) if self.turns.accepts_grant(id) => {
                let (is_confirmed, is_shared) = (self.rng.percent(80), self.rng.percent(95));
                if !is_confirmed {
                    version = self.unconfirmed(at, session, version);
                }
                let turn = is_shared.then(|| (session, version.clone(), is_confirmed));
                self.turns.end_request(id, self.now, turn);
                return Stage::Working(version, (!is_shared).then_some(session));
            }
            Some(_) => drop(self.events.insert("inherited grant")),
            None if !self.queue.contains(&session) => self.queue.push_back(session),
            None if self.queue[0] == session => {
                drop(self.grants.insert(session, self.committed.clone()))
            }
            None => {}
        }
        self.turns.keep_place(id, session);
        Stage::Queued
    }

    fn advance(&mut self, at: usize, seen: Version, changed: Option<Changed>) -> Stage {
        match self.turns.advance(at as Writer, self.now) {
            Step::Send(session, commit) => {
                assert!(commit.pages.len() < 2 * TURN_PAGES);
                let turn = &self.turns.turns[self.turns.turn_of(at as Writer)];
                assert_eq!(BTreeSet::from_iter(&turn.served).len(), turn.served.len());
                let has_loner = turn.in_flight.iter().any(|it| it.id < LONERS as Writer);
                assert!(
                    !has_loner || turn.in_flight.len() == 1,
                    "that one has no group commit"
                );
                for member in turn.in_flight.iter().filter(|it| it.id != at as Writer) {
                    if let Stage::Finished(_, Some(other)) =
                        &self.connections[member.id as usize].stage
                    {
                        assert!(
                            other.1.len() <= TURN_PAGES,
                            "a large transaction goes alone"
                        );
                    }
                }
                self.events
                    .extend((turn.in_flight.len() > 3).then_some("large group"));
                self.events.extend(commit.keeps_lock.then_some("lock kept"));
                return Stage::Sending(seen, changed, session, commit);
            }
            Step::TakeOver(session) => self.end_alone(at, session, &seen, changed),
            Step::Done(outcome) => {
                let own = |it: &Changed| overlay(&seen, &copy(&it.pages()), it.0);
                let expected = id_of(&changed.as_ref().map_or(seen.clone(), own));
                let result = outcome.map(|version| assert_eq!(version, expected));
                self.returned(at, &seen, changed.is_some(), result);
            }
            Step::Wait(until) => {
                self.connections[at].asleep = Some(until);
                return Stage::Finished(seen, changed);
            }
        }
        Stage::Idle
    }

    /// The holder loses its lock without noticing, and a writer on another machine commits.
    fn overtake(&mut self) {
        self.stale = Some(self.committed.clone());
        let token = self.next();
        let changed = Changed::new(&self.committed, token, 3);
        self.committed = overlay(&self.committed, &copy(&changed.pages()), 3);
        self.stored.insert(token);
        self.queue.pop_front();
    }

    fn can_step(&self, at: usize, may_start: bool) -> bool {
        let is_pending =
            |it: &Connection| matches!(it.stage, Stage::Sending(..) | Stage::Finished(..));
        let connection = &self.connections[at];
        match (&connection.stage, connection.asleep) {
            (_, Some(timer)) => timer.is_some_and(|at| at <= self.now),
            (Stage::Idle, _) => may_start,
            (Stage::Working(..), _) if connection.is_waiting_for_others => {
                !self.connections.iter().any(is_pending)
            }
            _ => true,
        }
    }

    fn run(&mut self, steps: usize) {
        for step in 0.. {
            assert!(step < 10 * steps, "the writers do not come to an end");
            let ready = Vec::from_iter((0..WRITERS).filter(|at| self.can_step(*at, step < steps)));
            if !ready.is_empty() {
                let at = ready[self.rng.below(ready.len())];
                self.step(at);
                let pause = if self.rng.chance(2) {
                    2 * OVERDUE
                } else {
                    GATHER / 20
                };
                self.now += pause;
                if step < steps && self.rng.chance(15) {
                    self.overtake();
                }
            } else if self
                .connections
                .iter()
                .all(|it| matches!(it.stage, Stage::Idle))
            {
                return;
            } else {
                // Everybody waits. Only the pause for gathering may be the reason.
                let timers = self.connections.iter().filter_map(|it| it.asleep?);
                let first = timers.min().filter(|at| *at <= self.now + GATHER);
                self.now = first.expect("a writer was not woken");
            }
        }
    }
}

#[test]
fn waiter_is_not_told_busy_before_a_leader_has_responded() {
    let (mut turns, now) = (Turns::new(), Instant::now());
    (1..=3).for_each(|id| turns.enqueue(id, false));
    assert!(matches!(turns.admit(1, now, now), Admission::Ask(None)));
    assert!(matches!(turns.admit(2, now, now), Admission::Wait(at) if at == now + OVERDUE));
    turns.keep_place(1, "session");
    assert_eq!(turns.woken, [2]);
    assert!(matches!(turns.admit(2, now, now), Admission::Busy));

    // The leader fails while the first one waits in its queue.
    let due = now + GATHER;
    assert!(matches!(turns.admit(1, now, due), Admission::Ask(Some(_))));
    assert!(matches!(turns.admit(2, now, now), Admission::Busy));
    assert!(matches!(turns.admit(2, due, due), Admission::Wait(_)));
    for id in [3, 2] {
        assert!(matches!(
            turns.admit(id, due + OVERDUE, due),
            Admission::Ask(None)
        ));
    }
}

#[test]
fn grant_serves_everyone_who_waited_for_it_however_slow_they_are() {
    for (joins, size) in [(false, 2), (true, 2), (true, TURN_PAGES as u32)] {
        let (mut turns, mut now) = (Turns::new(), Instant::now());
        let mut head = Version::from_pages(1, [Page::copy_from(b"header"), Page::copy_from(&[])]);
        (1..=5).for_each(|id| turns.enqueue(id, joins));
        assert!(matches!(turns.admit(1, now, now), Admission::Ask(None)));
        turns.end_request(1, now, Some(((), head.clone(), true)));
        turns.enqueue(6, joins);
        for id in 1..5 {
            now += 2 * TURN;
            let changed = Changed::new(&head, id as u16, head.page_count() + size - 1);
            turns.finish(id, now, Some(change(changed.0, &changed.pages())));
            now += GATHER;
            assert!(matches!(turns.advance(id, now), Step::Send((), commit) if commit.keeps_lock));
            assert_eq!(turns.settle(id, now, (), Ok(true)), None);
            head = turns.answer_call(id + 1, now).unwrap();
        }
        turns.finish(5, now, None);
        assert!(matches!(turns.advance(5, now), Step::TakeOver(())));
        assert!(matches!(turns.admit(6, now, now), Admission::Ask(None)));
    }
}

#[test]
fn waiters_queue_at_the_leader_after_a_grant_that_cannot_be_shared() {
    let (mut turns, now) = (Turns::<()>::new(), Instant::now());
    (1..=3).for_each(|id| turns.enqueue(id, true));
    assert!(matches!(turns.admit(1, now, now), Admission::Ask(None)));
    turns.end_request(1, now, None);
    for id in [3, 2] {
        assert!(turns.woken.contains(&id));
        assert!(matches!(turns.admit(id, now, now), Admission::Ask(None)));
    }
}

#[test]
fn random_schedules_keep_every_promise() {
    let mut events = BTreeSet::new();
    let first = setting("DQ_SEED").unwrap_or(0);
    for seed in first..first + setting("DQ_SEEDS").unwrap_or(40) {
        println!("DQ_SEED={seed}");
        let mut world = World {
            rng: Rng::new(seed),
            now: Instant::now(),
            turns: Turns::new(),
            connections: Default::default(),
            committed: Version::from_pages(1, [Page::copy_from(b"header"), Page::copy_from(&[])]),
            queue: VecDeque::new(),
            grants: BTreeMap::new(),
            stale: None,
            counter: 0,
            stored: BTreeSet::new(),
            unknown: BTreeSet::new(),
            events,
        };
        world.run(1500);
        let mut found = tokens(&world.committed);
        found.retain(|token| !world.unknown.remove(token));
        found.sort_unstable();
        assert!(found.iter().eq(&world.stored));
        let Turns {
            queue,
            turns,
            outcomes,
            ..
        } = &world.turns;
        assert!(
            queue.is_empty() && turns.is_empty() && outcomes.is_empty() && world.queue.is_empty()
        );
        events = world.events;
    }
    assert!(
        events.iter().eq(&[
            "group lost",
            "inherited grant",
            "large group",
            "lock kept",
            "lock passed on",
            "read held",
            "stale grant",
            "upgrade"
        ]),
        "{events:?}"
    );
}
