//! Fair scheduling of statements that run on workers.
//!
//! There are three lanes. Statements that hold a write lock have their own, so that they never wait for readers while
//! blocking every other writer. Short reads that were merely diverted from the event loop also have their own, so that
//! long reads cannot take their slots.
//!
//! - Within a lane, clients are served round-robin. A client may only start a statement while it runs fewer than there
//!   are free slots.
//! - After [`LONG_MS`], a statement stops counting against the core threads, so the next one starts soon even if many
//!   never finish. While there are as many long statements as threads, that time drops to [`BRIEF_MS`], so that a burst
//!   drains quickly.
//! - While long statements are running, a client's queue alternates between its oldest and newest entries, so a
//!   statement that follows a burst from the same address does not wait for all of it.
//! - An interrupted statement that is stuck in an uninterruptible step does not count at all.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;

/// The maximum number of concurrent statements per lane. At that point most are long and run at low priority.
pub(crate) const RUNNING_MAX: usize = 128;

/// A statement counts as long after running for this time.
pub(crate) const LONG_MS: u64 = 25;

/// While many long statements are running, a statement lets the next one start after this time.
pub(crate) const BRIEF_MS: u64 = 2;

/// The address that a client connects from; `None` for all unix sockets.
pub(crate) type Client = Option<IpAddr>;

/// The lane of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LaneKind {
    /// Its connection holds a write lock.
    Write,
    /// A read that is expected to be short. If it turns out to be slow, it pauses and is requeued as a `Read`.
    ShortRead,
    Read,
}

impl LaneKind {
    /// Returns the lane of a long statement.
    pub(crate) fn of_long(has_write_lock: bool) -> LaneKind {
        if has_write_lock {
            LaneKind::Write
        } else {
            LaneKind::Read
        }
    }
}

/// The queued and running statements.
#[derive(Debug)]
pub(crate) struct Schedule<T> {
    /// How many statements may run per lane, not counting long ones.
    threads: usize,
    /// By [`LaneKind`].
    lanes: [Lane<T>; 3],
}

#[derive(Debug)]
struct Lane<T> {
    waiting: BTreeMap<Client, VecDeque<Waiting<T>>>,
    running: Vec<Running>,
    /// The client that was served last.
    last: Client,
}

#[derive(Debug)]
struct Waiting<T> {
    /// Serial number of its session.
    session: u64,
    /// A newer statement has already overtaken it once at the front of the queue.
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

    /// Queues a statement. Its session must have no other statement in the schedule.
    pub(crate) fn push(&mut self, client: Client, session: u64, kind: LaneKind, statement: T) {
        let lane = &mut self.lanes[kind as usize];
        let queue = lane.waiting.entry(client).or_default();
        queue.push_back(Waiting {
            session,
            was_passed: false,
            statement,
        });
    }

    /// Adds a long statement that is already running.
    pub(crate) fn began(&mut self, now: u64, client: Client, session: u64, kind: LaneKind) {
        self.lanes[kind as usize].running.push(Running {
            session,
            client,
            long_at: now,
        });
    }

    /// Returns whether the client has not used up its share of a lane.
    pub(crate) fn has_capacity(&self, client: Client, kind: LaneKind) -> bool {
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

    /// Returns the next statement to start, if one may start now.
    pub(crate) fn next(&mut self, now: u64) -> Option<T> {
        let mut lanes = self.lanes.iter_mut();
        lanes.find_map(|lane| lane.next(now, self.threads))
    }

    /// Records that this session's statement has finished.
    pub(crate) fn ended(&mut self, session: u64) {
        for lane in &mut self.lanes {
            lane.running.retain(|running| running.session != session);
        }
    }

    /// Returns when the next statement may start even if none finishes.
    pub(crate) fn deadline(&self, now: u64) -> Option<u64> {
        let lanes = self.lanes.iter();
        let blocked = lanes.filter(|lane| !lane.waiting.is_empty());
        // If only long statements are running, poll: an interrupt may free a slot without any event.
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
    pub(crate) fn running(&self) -> usize {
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

    /// Returns, for each statement that still counts against the core threads, when it stops counting.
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
    fn waiting(
        threads: usize,
        kind: LaneKind,
        sessions: impl Iterator<Item = u64>,
    ) -> Schedule<u64> {
        let mut schedule = Schedule::new(threads);
        for session in sessions {
            schedule.push(client(1), session, kind, session);
        }
        schedule
    }

    /// Starts and returns all statements that may start at `now`.
    fn start(schedule: &mut Schedule<u64>, now: u64) -> Vec<u64> {
        std::iter::from_fn(|| schedule.next(now)).collect()
    }

    #[test]
    fn endless_readers_delay_the_next_only_briefly() {
        let mut schedule = waiting(2, LaneKind::Read, 1..=3);
        assert_eq!(start(&mut schedule, 1000), [1, 2]);
        assert_eq!(schedule.deadline(1000), Some(1000 + LONG_MS));
        assert_eq!(start(&mut schedule, 1000 + LONG_MS), [3]);
        assert_eq!((schedule.waiting(), schedule.running()), (0, 3));
        assert_eq!(schedule.deadline(1000 + LONG_MS), None);
    }

    #[test]
    fn burst_of_long_statements_starts_within_100_ms() {
        let mut schedule = waiting(2, LaneKind::Write, 0..40);
        let mut now = 0;
        assert_eq!(start(&mut schedule, now).len(), 2);
        while let Some(next) = schedule.deadline(now) {
            now = next;
            assert_eq!(start(&mut schedule, now).len(), 2, "at {now}");
        }
        assert_eq!(now, LONG_MS + 18 * BRIEF_MS);
    }

    #[test]
    fn writer_does_not_wait_for_readers() {
        let mut schedule = waiting(1, LaneKind::Read, 1..=9);
        assert_eq!(start(&mut schedule, 0), [1]);
        schedule.push(client(2), 10, LaneKind::Write, 10);
        assert_eq!(start(&mut schedule, 0), [10]);
    }

    #[test]
    fn client_cannot_take_all_slots() {
        let mut schedule = waiting(RUNNING_MAX, LaneKind::Read, 0..100);
        assert_eq!(start(&mut schedule, 0).len(), RUNNING_MAX / 2);
        schedule.push(client(2), 200, LaneKind::Read, 200);
        assert_eq!(start(&mut schedule, 0), [200]);
        schedule.ended(0);
        let started = start(&mut schedule, 0);
        assert_eq!(started.len(), 1, "the first has its share again");
    }

    #[test]
    fn long_reads_leave_slots_for_short_reads() {
        let mut schedule = waiting(RUNNING_MAX, LaneKind::Read, 0..100);
        assert_eq!(start(&mut schedule, 0).len(), RUNNING_MAX / 2);
        schedule.push(client(1), 200, LaneKind::ShortRead, 200);
        assert_eq!(schedule.next(0), Some(200));
    }

    #[test]
    fn queue_alternates_oldest_and_newest_under_load() {
        let mut schedule = waiting(1, LaneKind::Write, 1..=6);
        let order = (0..6).flat_map(|turn| start(&mut schedule, turn * LONG_MS));
        assert_eq!(order.collect::<Vec<_>>(), [1, 6, 2, 5, 3, 4]);
    }

    #[test]
    fn clients_are_served_round_robin() {
        let mut schedule = Schedule::new(1);
        for (session, number) in [(1, 1), (2, 1), (3, 1), (4, 2), (5, 3)] {
            schedule.push(client(number), session, LaneKind::Read, session);
        }
        let mut order = Vec::new();
        while let Some(session) = schedule.next(0) {
            order.push(session);
            schedule.ended(session);
        }
        assert_eq!(order, [1, 4, 5, 2, 3]);
    }

    #[test]
    fn lane_limit_holds_for_many_clients() {
        let mut schedule = Schedule::new(RUNNING_MAX * 2);
        for session in 0..200 {
            schedule.push(client(session as u8), session, LaneKind::Read, session);
        }
        assert_eq!(start(&mut schedule, 0).len(), RUNNING_MAX);
    }
}
