//! The event queue, ordered by time and then by scheduling order.
//!
//! Most timers never fire: a client gets its response long before its timeout, and every message moves a node's
//! deadline. As an optimisation, an [`Alarm`] records the requested times and only queues events for the earliest ones.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::Event;

/// The queue of events.
#[derive(Default)]
pub(super) struct Events {
    queue: BinaryHeap<Reverse<(u64, u64, usize)>>,
    /// A slab of events, indexed by the queue's entries.
    events: Vec<Option<Event>>,
    /// Free slab slots.
    free: Vec<usize>,
    scheduled: u64,
    /// Time and sequence number of the last popped event.
    taken: (u64, u64),
}

/// A timer that is rescheduled often. Any of its requested times may turn out to be the one that matters.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    /// The pending requested times in order, each with the sequence number that its event would have had.
    asked: VecDeque<(u64, u64)>,
    /// Times with an event, the next one last.
    queued: Vec<u64>,
}

impl Alarm {
    /// Returns the index of the first time after `at`. Uses exponential search, since it is usually near the front or
    /// past the end.
    fn first_after(&self, at: (u64, u64)) -> usize {
        let is_before =
            |position: usize| self.asked.get(position).is_some_and(|asked| *asked <= at);
        if self.asked.back().is_none_or(|last| *last <= at) {
            return self.asked.len();
        }
        let (mut from, mut to) = (0, 1);
        while is_before(to - 1) {
            (from, to) = (to, 2 * to);
        }
        // The times before `from` are not after it, and the one at `to - 1` is.
        while from + 1 < to {
            let middle = from + (to - from) / 2;
            if is_before(middle - 1) {
                from = middle
            } else {
                to = middle
            }
        }
        from
    }
}

impl Events {
    /// Adds an event, which must not be earlier than the last popped one.
    pub(super) fn push(&mut self, time: u64, event: Event) {
        self.scheduled += 1;
        self.push_at((time, self.scheduled), event);
    }

    fn push_at(&mut self, (time, number): (u64, u64), event: Event) {
        let position = match self.free.pop() {
            Some(position) => {
                self.events[position] = Some(event);
                position
            }
            None => {
                self.events.push(Some(event));
                self.events.len() - 1
            }
        };
        self.queue.push(Reverse((time, number, position)));
    }

    pub(super) fn pop(&mut self) -> Option<(u64, Event)> {
        let Reverse((time, number, position)) = self.queue.pop()?;
        self.taken = (time, number);
        self.free.push(position);
        Some((time, self.events[position].take()?))
    }

    /// Requests a wakeup. The event fires at that time or earlier.
    pub(super) fn ask(&mut self, alarm: &mut Alarm, time: u64, event: Event) {
        self.scheduled += 1;
        let at = (time, self.scheduled);
        let position = alarm.first_after(at);
        alarm.asked.insert(position, at);
        self.set(alarm, time, event);
    }

    /// Records that the alarm's event has fired.
    pub(super) fn fired(&self, alarm: &mut Alarm) {
        alarm.queued.pop();
        while alarm
            .asked
            .front()
            .is_some_and(|asked| *asked <= self.taken)
        {
            alarm.asked.pop_front();
        }
    }

    /// Ensures that an event fires at or before a requested time, using the sequence number of the first request for
    /// that time.
    pub(super) fn set(&mut self, alarm: &mut Alarm, time: u64, event: Event) {
        if alarm.queued.last().is_some_and(|queued| *queued <= time) {
            return;
        }
        let first = self.taken.max((time, 0));
        let position = alarm.first_after(first);
        if let Some(at) = alarm.asked.get(position).filter(|at| at.0 == time) {
            alarm.queued.push(time);
            self.push_at(*at, event);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use dq_raft::testing::rng::Rng;

    /// Differential test with a repeatedly rescheduled timer: an alarm must wake at the same points as a queue that
    /// holds one event per request.
    #[test]
    fn alarm_matches_one_event_per_request() {
        const ALARM: usize = usize::MAX;
        let mut rng = Rng::new(1);
        let mut events = Events::default();
        let mut alarm = Alarm::default();
        let mut expected = BTreeMap::new();
        let (mut now, mut last, mut woken) = (0, 0, 0);
        let mut wanted = None;
        let mut push = |events: &mut Events, expected: &mut BTreeMap<_, _>, time| {
            last += 1;
            events.push(time, Event::Turn(last));
            expected.insert((time, events.scheduled), last);
        };
        for _ in 0..100_000 {
            // At least one: a run ends when there are no more events.
            let far = *rng.pick(&[0, 3, 30, 1000]);
            push(&mut events, &mut expected, now + rng.below(far));
            if rng.below(3) > 0 {
                let far = *rng.pick(&[1, 3, 30, 1000]);
                let time = now + rng.below(far);
                wanted = Some(time);
                events.ask(&mut alarm, time, Event::Turn(ALARM));
                expected.insert((time, events.scheduled), ALARM);
            }
            // The model's next event, skipping obsolete wakeups.
            let next = loop {
                let next = expected.pop_first();
                now = next.map_or(now, |((time, _), _)| time);
                match next {
                    Some(((time, _), ALARM)) if wanted != Some(time) => {}
                    next => break next,
                }
            };
            let found = loop {
                match events.pop() {
                    Some((time, Event::Turn(ALARM))) => {
                        events.fired(&mut alarm);
                        match wanted {
                            Some(at) if at == time => break Some((time, ALARM)),
                            Some(at) => events.set(&mut alarm, at, Event::Turn(ALARM)),
                            None => {}
                        }
                    }
                    Some((time, Event::Turn(number))) => break Some((time, number)),
                    _ => break None,
                }
            };
            assert_eq!(found, next.map(|((time, _), number)| (time, number)));
            if let Some((_, ALARM)) = found {
                wanted = None;
                woken += 1;
            }
        }
        assert!(
            woken > 10_000 && last > 10_000,
            "{woken} {last}: too few events"
        );
    }
}
