//! Scheduled events by time; those of the same time in the order in which they were scheduled.
//!
//! Most requested times never come: a client has its answer long before its timeout, and every message moves a node's
//! deadline. An [`Alarm`] remembers the requested times, and only the next ones of them are events.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::Event;

/// The queue of events.
#[derive(Default)]
pub(super) struct Events {
    queue: BinaryHeap<Reverse<(u64, u64, usize)>>,
    /// The events, at the positions that the queue names.
    events: Vec<Option<Event>>,
    /// Free positions.
    free: Vec<usize>,
    scheduled: u64,
    /// Time and number of the last event that was taken.
    taken: (u64, u64),
}

/// The requested times of a wake, of which any may be the one that counts.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    /// Requested times that have not come, and the number that each one's event would have had; in order.
    asked: VecDeque<(u64, u64)>,
    /// Times with an event, the next one last.
    queued: Vec<u64>,
}

impl Alarm {
    /// Returns the position of the first time after `at`: most often one of the first, or behind the last.
    fn first_after(&self, at: (u64, u64)) -> usize {
        let is_before = |place: usize| self.asked.get(place).is_some_and(|asked| *asked <= at);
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
    /// Adds an event, which is not before the one that was taken last.
    pub(super) fn push(&mut self, time: u64, event: Event) {
        self.scheduled += 1;
        self.push_at((time, self.scheduled), event);
    }

    fn push_at(&mut self, (time, number): (u64, u64), event: Event) {
        let place = match self.free.pop() {
            Some(place) => {
                self.events[place] = Some(event);
                place
            }
            None => {
                self.events.push(Some(event));
                self.events.len() - 1
            }
        };
        self.queue.push(Reverse((time, number, place)));
    }

    pub(super) fn pop(&mut self) -> Option<(u64, Event)> {
        let Reverse((time, number, place)) = self.queue.pop()?;
        self.taken = (time, number);
        self.free.push(place);
        Some((time, self.events[place].take()?))
    }

    /// Requests a wake. The event comes at that time, or before.
    pub(super) fn ask(&mut self, alarm: &mut Alarm, time: u64, event: Event) {
        self.scheduled += 1;
        let at = (time, self.scheduled);
        let place = alarm.first_after(at);
        alarm.asked.insert(place, at);
        self.set(alarm, time, event);
    }

    /// Takes note that the alarm's event was taken.
    pub(super) fn rings(&self, alarm: &mut Alarm) {
        alarm.queued.pop();
        while alarm
            .asked
            .front()
            .is_some_and(|asked| *asked <= self.taken)
        {
            alarm.asked.pop_front();
        }
    }

    /// Schedules the event at a requested time, or before, in the place of the first event that was requested for this
    /// time.
    pub(super) fn set(&mut self, alarm: &mut Alarm, time: u64, event: Event) {
        if alarm.queued.last().is_some_and(|queued| *queued <= time) {
            return;
        }
        let first = self.taken.max((time, 0));
        let place = alarm.first_after(first);
        if let Some(at) = alarm.asked.get(place).filter(|at| at.0 == time) {
            alarm.queued.push(time);
            self.push_at(*at, event);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use dq_raft::rng::Rng;

    /// Compares two runs in which wakes are requested repeatedly, and the last requested time counts: one with all
    /// events in the queue, one with those that an alarm puts there.
    #[test]
    fn an_alarm_wakes_like_one_event_per_requested_time() {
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
            // The next event, without those of the alarm that wake nothing.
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
                        events.rings(&mut alarm);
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
        assert!(woken > 10_000 && last > 10_000, "{woken} {last} is no test");
    }
}
