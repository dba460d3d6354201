//! The event queue and virtual time.

use super::Cluster;
use super::node::Process;
use crate::{LogRange, Message};

pub(super) enum Event {
    /// Delivers a message from the first node to the second, unless that connection has since been reset.
    Deliver(u64, u64, u64, Message),
    /// The first node has reconnected to the second.
    Reconnect(u64, u64),
    /// A node's work completes, unless the node has since restarted.
    Done(u64, u64, Work),
    Start(u64),
    /// A read reaches a node that was paused when it was sent. The client had seen this index by then.
    Ask(u64, u64),
    Read,
    Write,
    Fault,
}

/// An asynchronous operation of a node.
pub(super) enum Work {
    /// The first write in the disk's queue.
    Persist,
    /// Persisting this lease bound, in ms.
    Bound(u64),
    ReadLog(LogRange),
    /// Asking this leader for its members.
    VoterCheck(u64),
}

impl Event {
    /// Returns the node that must not be paused for this event to happen.
    fn runs_on(&self) -> Option<u64> {
        match *self {
            Event::Deliver(_, id, ..) | Event::Reconnect(id, _) => Some(id),
            Event::Done(id, ..) | Event::Ask(id, _) => Some(id),
            Event::Start(_) | Event::Read | Event::Write | Event::Fault => None,
        }
    }
}

impl Cluster {
    pub(super) fn schedule(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    /// Schedules the completion of some work after a random delay in this range.
    pub(super) fn begin(&mut self, id: u64, (shortest, longest): (u64, u64), work: Work) {
        let at = self.now + self.rng.between(shortest, longest);
        let node = self.node(id);
        self.schedule(
            at.max(node.disk.slow_until),
            Event::Done(id, node.generation, work),
        );
    }

    /// Handles the next event or deadline. Returns false if there is none before `end`.
    pub(super) fn step(&mut self, end: u64) -> bool {
        let timers = self.nodes.iter().map(|node| (node.deadline, node.peer.id));
        let (timer, id) = timers.min().expect("a cluster has a node");
        let next = self.events.keys().next().map_or(u64::MAX, |(at, _)| *at);
        if timer.min(next) > end {
            return false;
        }
        self.now = self.now.max(timer.min(next));
        if timer < next {
            if self.input(id, Process::tick).is_none() {
                self.node_mut(id).deadline = self.node(id).paused_until;
            }
        } else if let Some((_, event)) = self.events.pop_first() {
            match event.runs_on().map(|id| self.node(id).paused_until) {
                Some(until) if until > self.now => self.schedule(until, event),
                _ => self.handle_event(event),
            }
        }
        self.probe_deposed_leaders();
        true
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Deliver(from, to, generation, message) => {
                self.arrive(from, to, generation, message)
            }
            Event::Reconnect(from, to) => _ = self.with(from, |driver, _| driver.unreachable(to)),
            Event::Done(id, generation, work) if self.node(id).generation == generation => {
                self.finish(id, work)
            }
            Event::Done(..) => {}
            Event::Start(id) => self.start(id),
            Event::Ask(id, at_least) => self.ask(id, at_least),
            Event::Read => {
                self.read();
                self.again(self.plan.read_interval, event);
            }
            Event::Write => {
                self.ids().for_each(|id| self.write(id));
                self.again(self.plan.write_interval, event);
            }
            Event::Fault => {
                let wait = self.fault();
                self.schedule(self.now + wait, event);
            }
        }
    }

    fn again(&mut self, mean: u64, event: Event) {
        let at = self.now + 1 + self.rng.below(2 * mean);
        self.schedule(at, event);
    }

    fn finish(&mut self, id: u64, work: Work) {
        let disk = &mut self.nodes[id as usize - 1].disk;
        match work {
            Work::Persist => {
                let persist = disk.complete_one();
                self.check_durable(id);
                self.input(id, |process, now| process.durable(now, persist));
            }
            Work::Bound(bound_ms) => {
                (disk.storing_bound, disk.bound_ms) = (false, bound_ms);
                self.with(id, |driver, _| driver.set_lease_bound(bound_ms));
            }
            Work::ReadLog(range) => {
                let found = (range.first..=range.last).filter_map(|index| disk.entry(index));
                let found: Vec<_> = found.cloned().collect();
                self.reached
                    .note_many("entries read back", found.len() as u64);
                // Reads may only fail if a snapshot can be sent instead.
                let fails = self.plan.snapshot_every != u64::MAX && self.rng.percent(3);
                let found = (!fails).then_some(found);
                self.with(id, |driver, now| driver.log_read(now, range, found));
            }
            Work::VoterCheck(leader) => {
                let responses = self.ids().contains(&leader) && self.are_plugged(id, leader);
                let members = responses.then(|| self.node(leader).configuration().cloned());
                let members = members.flatten();
                self.with(id, |driver, now| {
                    driver.answered(now, leader, members.as_ref())
                });
            }
        }
    }
}
