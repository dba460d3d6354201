//! The schedule of long statements.
//!
//! Statements whose connection holds a write lock have a lane of their own, so that they never wait for readers: all
//! writers of their database wait for them. So have reads that are expected to be short, and are here only because the
//! event loop takes none for now: long reads cannot take their slots. Within a lane clients take turns, and each may run no more
//! statements than others could still start. A statement that has run for [`LONG_MS`] does not count against the threads that
//! always exist: even with many endless statements, the next one begins soon.
//! While there are as many long ones as threads, that time is [`BRIEF_MS`], so that a burst of them passes quickly.
//! Beside long statements, a client's oldest and newest waiting ones take turns: one that follows a burst of long ones from
//! its address does not wait for all of them.
//! A statement that was interrupted, and is in a step that cannot end, counts for nothing.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;

/// Largest number of statements of a lane that run at the same time. Most of them are long then, and run after all other
/// threads.
pub(crate) const RUNNING_MAX: usize = 128;

/// Running time after which a statement counts as long, ms.
pub(crate) const LONG_MS: u64 = 25;

/// Running time after which a statement lets the next one begin, beside many long ones, ms.
pub(crate) const BRIEF_MS: u64 = 2;

/// The address that a client connects from; `None` for all unix sockets.
pub(crate) type Client = Option<IpAddr>;

/// The lane of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Its connection holds a write lock.
    Write,
    /// It pauses if it turns out to be slow, and then waits as a `Read`.
    ShortRead,
    Read,
}

impl Kind {
    /// Returns the lane of a long statement.
    pub(crate) fn of_long(has_write_lock: bool) -> Kind {
        if has_write_lock {
            Kind::Write
        } else {
            Kind::Read
        }
    }
}

/// The statements that wait and that run.
#[derive(Debug)]
pub(crate) struct Schedule<T> {
    /// Statements of a lane that may run while none of them is long.
    threads: usize,
    /// By [`Kind`].
    lanes: [Lane<T>; 3],
}

#[derive(Debug)]
struct Lane<T> {
    waiting: BTreeMap<Client, VecDeque<Waiting<T>>>,
    running: Vec<Running>,
    /// The client whose turn was last.
    last: Client,
}

#[derive(Debug)]
struct Waiting<T> {
    /// Serial number of its session.
    session: u64,
    /// A newer statement has begun before it, when it was the oldest.
    was_passed: bool,
    statement: T,
}

#[derive(Debug)]
struct Running {
    session: u64,
    client: Client,
    /// The time from which it counts as long.
    long_at: u64,
}

impl<T> Schedule<T> {
    /// Returns a schedule without statements.
    pub(crate) fn new(threads: usize) -> Schedule<T> {
        Schedule {
            threads,
            lanes: std::array::from_fn(|_| Lane {
                waiting: BTreeMap::new(),
                running: Vec::new(),
                last: None,
            }),
        }
    }

    /// Adds a statement of a session, which has no other one here.
    pub(crate) fn push(&mut self, client: Client, session: u64, kind: Kind, statement: T) {
        let lane = &mut self.lanes[kind as usize];
        let queue = lane.waiting.entry(client).or_default();
        queue.push_back(Waiting {
            session,
            was_passed: false,
            statement,
        });
    }

    /// Adds a statement that runs already, and is long.
    pub(crate) fn began(&mut self, now: u64, client: Client, session: u64, kind: Kind) {
        self.lanes[kind as usize].running.push(Running {
            session,
            client,
            long_at: now,
        });
    }

    /// Returns whether the client has not used up its share of a lane.
    pub(crate) fn has_capacity(&self, client: Client, kind: Kind) -> bool {
        self.lanes[kind as usize].has_capacity(client)
    }

    /// Removes the waiting statement of a session, if there is one.
    pub(crate) fn withdraw(&mut self, client: Client, session: u64) {
        for lane in &mut self.lanes {
            if let Some(queue) = lane.waiting.get_mut(&client) {
                queue.retain(|waiting| waiting.session != session);
                if queue.is_empty() {
                    lane.waiting.remove(&client);
                }
            }
        }
    }

    /// Returns the statement that begins now, if one may.
    pub(crate) fn next(&mut self, now: u64) -> Option<T> {
        let mut lanes = self.lanes.iter_mut();
        lanes.find_map(|lane| lane.next(now, self.threads))
    }

    /// Notes that the statement of this session has ended.
    pub(crate) fn ended(&mut self, session: u64) {
        for lane in &mut self.lanes {
            lane.running.retain(|running| running.session != session);
        }
    }

    /// Returns the time at which the next statement may begin although none has ended.
    pub(crate) fn deadline(&self, now: u64) -> Option<u64> {
        let lanes = self.lanes.iter();
        let blocked = lanes.filter(|lane| !lane.waiting.is_empty());
        // With only long ones at work, an interrupt may free a place, and there is no event for that.
        let at = |lane: &Lane<T>| lane.short(now, self.threads).min().unwrap_or(now + LONG_MS);
        blocked.map(at).min()
    }

    /// Returns the number of waiting statements.
    pub(crate) fn waiting(&self) -> usize {
        let lanes = self.lanes.iter();
        lanes
            .flat_map(|lane| lane.waiting.values())
            .map(VecDeque::len)
            .sum()
    }

    /// Returns the number of running statements.
    #[cfg(test)]
    pub(super) fn running(&self) -> usize {
        self.lanes.iter().map(|lane| lane.running.len()).sum()
    }
}

impl<T> Lane<T> {
    fn has_capacity(&self, client: Client) -> bool {
        let own = self
            .running
            .iter()
            .filter(|running| running.client == client);
        own.count() < RUNNING_MAX.saturating_sub(self.running.len())
    }

    fn long(&self, now: u64) -> usize {
        let running = self.running.iter();
        running.filter(|running| running.long_at <= now).count()
    }

    /// Returns the times until which statements count against the threads.
    fn short(&self, now: u64, threads: usize) -> impl Iterator<Item = u64> {
        let sooner = if self.long(now) >= threads {
            LONG_MS - BRIEF_MS
        } else {
            0
        };
        let times = self.running.iter();
        let times = times.map(move |running| running.long_at.saturating_sub(sooner));
        times.filter(move |at| *at > now)
    }

    fn next(&mut self, now: u64, threads: usize) -> Option<T> {
        if self.waiting.is_empty() || self.short(now, threads).count() >= threads {
            return None;
        }
        let after = (Bound::Excluded(self.last), Bound::Unbounded);
        let in_turn = self.waiting.range(after);
        let mut in_turn = in_turn.chain(self.waiting.range(..=self.last));
        let client = *in_turn.find(|(client, _)| self.has_capacity(**client))?.0;
        let has_long = self.long(now) > 0;
        let queue = self.waiting.get_mut(&client)?;
        let passes = has_long && !std::mem::replace(&mut queue.front_mut()?.was_passed, true);
        let next = if passes {
            queue.pop_back()?
        } else {
            queue.pop_front()?
        };
        if queue.is_empty() {
            self.waiting.remove(&client);
        }
        self.last = client;
        self.running.push(Running {
            session: next.session,
            client,
            long_at: now + LONG_MS,
        });
        Some(next.statement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u8) -> Client {
        Some(IpAddr::from([10, 0, 0, number]))
    }

    /// Returns a schedule in which these sessions of the first client wait.
    fn waiting(threads: usize, kind: Kind, sessions: impl Iterator<Item = u64>) -> Schedule<u64> {
        let mut schedule = Schedule::new(threads);
        for session in sessions {
            schedule.push(client(1), session, kind, session);
        }
        schedule
    }

    /// Starts all that may begin at `now`, and returns them.
    fn start(schedule: &mut Schedule<u64>, now: u64) -> Vec<u64> {
        std::iter::from_fn(|| schedule.next(now)).collect()
    }

    #[test]
    fn two_endless_readers_delay_the_next_by_a_moment() {
        let mut schedule = waiting(2, Kind::Read, 1..=3);
        assert_eq!(start(&mut schedule, 1000), [1, 2]);
        assert_eq!(schedule.deadline(1000), Some(1000 + LONG_MS));
        assert_eq!(start(&mut schedule, 1000 + LONG_MS), [3]);
        assert_eq!((schedule.waiting(), schedule.running()), (0, 3));
        assert_eq!(schedule.deadline(1000 + LONG_MS), None);
    }

    #[test]
    fn a_burst_of_long_statements_has_begun_within_100_ms() {
        let mut schedule = waiting(2, Kind::Write, 0..40);
        let mut now = 0;
        assert_eq!(start(&mut schedule, now).len(), 2);
        while let Some(next) = schedule.deadline(now) {
            now = next;
            assert_eq!(start(&mut schedule, now).len(), 2, "at {now}");
        }
        assert_eq!(now, LONG_MS + 18 * BRIEF_MS);
    }

    #[test]
    fn a_statement_with_the_write_lock_does_not_wait_for_readers() {
        let mut schedule = waiting(1, Kind::Read, 1..=9);
        assert_eq!(start(&mut schedule, 0), [1]);
        schedule.push(client(2), 10, Kind::Write, 10);
        assert_eq!(start(&mut schedule, 0), [10]);
    }

    #[test]
    fn one_client_cannot_have_all_threads() {
        let mut schedule = waiting(RUNNING_MAX, Kind::Read, 0..100);
        assert_eq!(start(&mut schedule, 0).len(), RUNNING_MAX / 2);
        schedule.push(client(2), 200, Kind::Read, 200);
        assert_eq!(start(&mut schedule, 0), [200]);
        schedule.ended(0);
        let started = start(&mut schedule, 0);
        assert_eq!(started.len(), 1, "the first has its share again");
    }

    #[test]
    fn long_reads_leave_places_for_short_ones_of_their_address() {
        let mut schedule = waiting(RUNNING_MAX, Kind::Read, 0..100);
        assert_eq!(start(&mut schedule, 0).len(), RUNNING_MAX / 2);
        schedule.push(client(1), 200, Kind::ShortRead, 200);
        assert_eq!(schedule.next(0), Some(200));
    }

    #[test]
    fn beside_long_statements_the_oldest_and_the_newest_take_turns() {
        let mut schedule = waiting(1, Kind::Write, 1..=6);
        let order = (0..6).flat_map(|turn| start(&mut schedule, turn * LONG_MS));
        assert_eq!(order.collect::<Vec<_>>(), [1, 6, 2, 5, 3, 4]);
    }

    #[test]
    fn clients_take_turns() {
        let mut schedule = Schedule::new(1);
        for (session, number) in [(1, 1), (2, 1), (3, 1), (4, 2), (5, 3)] {
            schedule.push(client(number), session, Kind::Read, session);
        }
        let mut order = Vec::new();
        while let Some(session) = schedule.next(0) {
            order.push(session);
            schedule.ended(session);
        }
        assert_eq!(order, [1, 4, 5, 2, 3]);
    }

    #[test]
    fn no_more_run_than_the_bound_allows_however_many_clients() {
        let mut schedule = Schedule::new(RUNNING_MAX * 2);
        for session in 0..200 {
            schedule.push(client(session as u8), session, Kind::Read, session);
        }
        assert_eq!(start(&mut schedule, 0).len(), RUNNING_MAX);
    }
}
