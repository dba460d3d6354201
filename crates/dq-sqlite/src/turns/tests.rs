//! Runs the state machine on seeded schedules, against a model of the leader that loses locks and commits.
//!
//! Each transaction appends its token to a list on page 2. A writer polls only when it is woken or its timer fires, so a
//! missing wake-up stalls the run.

use std::collections::BTreeSet;

use dq_blackbox::rng::Rng;
use dq_blackbox::testutil::setting;
use dq_vfs::{PAGE_SIZE, Page, PageNo};

use super::*;

const WRITERS: usize = 6;
const UNKNOWN: i32 = crate::OUTCOME_UNKNOWN;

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
        let result = changed.as_ref().map_or(Ok(()), |changed| {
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
        let (id, now, joins) = (at as Writer, self.now, at > 0);
        self.connections[at].stage = match std::mem::take(&mut self.connections[at].stage) {
            Stage::Idle => {
                self.connections[at].token = self.next();
                self.connections[at].must_see = tokens(&self.committed).len();
                self.connections[at].is_waiting_for_others = self.rng.percent(15);
                self.turns.enqueue(id, joins);
                Stage::Queued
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
                Admission::Run(head) => Stage::Working(head, None),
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
                        pages.as_ref().map(|(size, pages)| (*size, &pages[..])),
                    );
                    Stage::Finished(seen, changed)
                }
            }
            Stage::Finished(seen, changed) => self.advance(at, seen, changed),
            Stage::Sending(seen, changed, session, commit) => {
                let result = self.commit(session, &commit);
                self.events.extend(result.is_err().then_some("group lost"));
                let ended = self.turns.settle(id, now, session, result);
                assert!(
                    ended.is_none_or(|session| !self.queue.contains(&session)),
                    "a lock is left behind"
                );
                Stage::Finished(seen, changed)
            }
        };
        for id in std::mem::take(&mut self.turns.woken) {
            self.connections[id as usize].asleep = None;
        }
    }

    fn ask(&mut self, at: usize, session: u32) -> Stage {
        let id = at as Writer;
        match self.grants.remove(&session) {
            Some(version) if self.turns.accepts_grant(id) => {
                let turn = (at > 0).then(|| (session, version.clone()));
                self.turns.end_request(id, self.now, turn);
                return Stage::Working(version, (at == 0).then_some(session));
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
                assert!(!turn.served.contains(&0), "that one has no group commit");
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
        events
            .iter()
            .eq(&["group lost", "inherited grant", "large group", "lock kept"]),
        "{events:?}"
    );
}
