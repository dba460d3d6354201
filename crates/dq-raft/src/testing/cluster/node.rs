//! A simulated node: its process, disk and clock.

use std::collections::VecDeque;

use dq_wire::request::FollowerState;
use dq_wire::{Configuration, EntryKind};

use super::Plan;
use super::plan::DEFAULT_TIMEOUTS;
use crate::testing::c_node::{self, CNode};
use crate::testing::testutil::{last_index, peer, perform};
use crate::{
    DiskOp, Driver, LogEntry, Message, Options, Payload, PeerId, Persist, ReadMode, ReadOptions,
    ReadRequest, ReceiveError, Recovered,
};

/// A millisecond clock with its own drift.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    /// In thousandths of the true rate.
    rate: u64,
    /// Its reading at time 0, in microseconds.
    offset: u64,
    /// The total time it has been frozen, in its own microseconds.
    stopped: u64,
}

impl Clock {
    pub(super) fn new(rate: u64, offset: u64) -> Clock {
        Clock {
            rate,
            offset,
            stopped: 0,
        }
    }

    pub(super) fn millis(&self, now: u64) -> u64 {
        (self.offset + now * self.rate / 1000 - self.stopped) / 1000
    }

    /// Returns the true time at which it will read `millis`.
    pub(super) fn time_of(&self, millis: u64) -> u64 {
        if millis > u64::MAX / 1_000_000_000 {
            return u64::MAX;
        }
        let left = (millis * 1000 + self.stopped).saturating_sub(self.offset);
        (left * 1000).div_ceil(self.rate)
    }

    /// Freezes it for this many microseconds of true time.
    pub(super) fn stop(&mut self, length: u64) {
        self.stopped += length * self.rate / 1000;
    }
}

/// The durable state and in-flight writes.
#[derive(Default)]
pub(super) struct Disk {
    pub(super) durable: Recovered,
    pub(super) queue: VecDeque<Persist>,
    /// Whether the first write in the queue is in progress.
    pub(super) busy: bool,
    /// The lease bound, which has its own file.
    pub(super) bound_ms: u64,
    /// Whether a new lease bound is being written.
    pub(super) storing_bound: bool,
    /// No write completes before this time.
    pub(super) slow_until: u64,
}

impl Disk {
    pub(super) fn entry(&self, index: u64) -> Option<&LogEntry> {
        let entries = &self.durable.entries;
        entries.get(index.checked_sub(entries.first()?.index)? as usize)
    }

    /// Returns the last entry on disk that no in-flight write removes or overwrites.
    pub(super) fn stable_index(&self) -> u64 {
        let ops = self.queue.iter().flat_map(|persist| &persist.ops);
        crate::testing::testutil::untouched(last_index(&self.durable), ops)
    }

    /// Completes the first write in the queue and returns its id.
    pub(super) fn complete_one(&mut self) -> u64 {
        self.busy = false;
        let persist = self.queue.pop_front().expect("the disk was busy");
        for op in persist.ops {
            if let DiskOp::Append { entries } = &op {
                let next = last_index(&self.durable) + 1;
                assert_eq!(entries[0].index, next, "an append leaves no gap");
            }
            perform(&mut self.durable, op);
        }
        persist.id
    }
}

pub(super) enum Process {
    Driver(Box<Driver>),
    /// The model of C dqlite.
    Model(Box<CNode>),
}

impl Process {
    pub(super) fn driver(&mut self) -> Option<&mut Driver> {
        match self {
            Process::Driver(driver) => Some(driver),
            Process::Model(_) => None,
        }
    }

    pub(super) fn deadline(&self) -> u64 {
        match self {
            Process::Driver(driver) => driver.deadline(),
            Process::Model(model) => model.deadline(),
        }
    }

    pub(super) fn tick(&mut self, now: u64) {
        match self {
            Process::Driver(driver) => driver.tick(now),
            Process::Model(model) => model.tick(now),
        }
    }

    pub(super) fn durable(&mut self, now: u64, persist: u64) {
        match self {
            Process::Driver(driver) => driver.durable(persist),
            Process::Model(model) => model.durable(now, persist),
        }
    }

    pub(super) fn receive(
        &mut self,
        now: u64,
        from: &PeerId,
        message: Message,
    ) -> Result<(), ReceiveError> {
        match self {
            Process::Driver(driver) => return driver.receive(now, from, message),
            Process::Model(model) => model.receive(now, from, message),
        }
        Ok(())
    }

    /// Returns the entry's index if the node is the leader. A model only accepts commands.
    pub(super) fn propose(&mut self, now: u64, kind: EntryKind, payload: Payload) -> Option<u64> {
        match self {
            Process::Driver(driver) => driver.propose(now, vec![(kind, payload)]).ok(),
            Process::Model(model) => model.propose(now, payload.to_bytes()),
        }
    }
}

pub(super) struct Node {
    pub(super) peer: PeerId,
    pub(super) process: Option<Process>,
    pub(super) disk: Disk,
    pub(super) clock: Clock,
    /// The process's deadline, in true time.
    pub(super) deadline: u64,
    /// The process's incarnation. Events for earlier ones are dropped.
    pub(super) generation: u64,
    /// The term in which it believes that it is the leader.
    pub(super) led_term: Option<u64>,
    pub(super) applied: u64,
    /// The index of the last applied write.
    pub(super) applied_write: u64,
    /// Reads awaiting confirmation, each with the highest index that clients had seen when it was sent.
    pub(super) reads: Vec<(ReadRequest, u64)>,
    /// The last read index request of this node, with the index that its client had seen.
    pub(super) read_index_request: Option<(FollowerState, u64)>,
    pub(super) paused_until: u64,
    /// A clock reading from before a pause, and how many more inputs will use it. Only for nodes that read the clock
    /// once per loop iteration.
    pub(super) sampled: Option<(u64, u64)>,
}

impl Node {
    pub(super) fn new(id: u64, durable: Recovered, clock: Clock) -> Node {
        Node {
            peer: peer(id),
            process: None,
            disk: Disk {
                durable,
                ..Disk::default()
            },
            clock,
            deadline: u64::MAX,
            generation: 0,
            led_term: None,
            applied: 0,
            applied_write: 0,
            reads: Vec::new(),
            read_index_request: None,
            paused_until: 0,
            sampled: None,
        }
    }

    pub(super) fn start(
        &mut self,
        now: u64,
        plan: &Plan,
        mode: ReadMode,
        timeouts: (u64, u64),
        seed: u64,
    ) {
        let (id, now, durable) = (self.peer.id, self.clock.millis(now), &self.disk.durable);
        self.applied = durable.snapshot.as_ref().map_or(0, |meta| meta.index);
        if plan.c_nodes.contains(&id) {
            let options = c_node::Options {
                id,
                election_ms: timeouts.0,
                heartbeat_ms: timeouts.1,
                seed,
                snapshot_threshold: plan.snapshot_every,
                snapshot_trailing: 4,
                transfers_early: seed % 2 == 1,
            };
            self.process = Some(Process::Model(Box::new(CNode::new(options, durable, now))));
            return;
        }
        let options = Options {
            id,
            election_timeout_ms: timeouts.0,
            heartbeat_ms: timeouts.1,
            seed,
            log_bytes_max: if plan.short_log { 40 } else { 1 << 30 },
        };
        let driver = Driver::new(options, durable.clone()).expect("the disk is intact");
        let mut driver = driver.with_reads(ReadOptions {
            mode,
            lease_found_ms: self.disk.bound_ms,
            lease_bound_ms: self.disk.bound_ms,
        });
        if timeouts == DEFAULT_TIMEOUTS {
            driver = driver.with_failure_detector();
        }
        if plan.inquires {
            driver = driver.with_inquiry();
        }
        driver.start(now);
        self.process = Some(Process::Driver(Box::new(driver)));
    }

    pub(super) fn crash(&mut self) {
        let durable = std::mem::take(&mut self.disk.durable);
        let mut next = Node::new(self.peer.id, durable, self.clock);
        (next.generation, next.paused_until) = (self.generation + 1, self.paused_until);
        (next.disk.bound_ms, next.disk.slow_until) = (self.disk.bound_ms, self.disk.slow_until);
        *self = next;
    }

    pub(super) fn driver(&self) -> Option<&Driver> {
        match self.process.as_ref()? {
            Process::Driver(driver) => Some(driver),
            Process::Model(_) => None,
        }
    }

    pub(super) fn driver_mut(&mut self) -> Option<&mut Driver> {
        self.process.as_mut()?.driver()
    }

    /// Returns the effective configuration, if the node is up.
    pub(super) fn configuration(&self) -> Option<&Configuration> {
        Some(match self.process.as_ref()? {
            Process::Driver(driver) => driver.configuration(),
            Process::Model(model) => model.configuration(),
        })
    }

    /// Returns whether the node holds every entry that a node with its id may have acknowledged.
    pub(super) fn has_its_log(&self) -> bool {
        match self.driver() {
            Some(driver) => !driver.has_lost_log(),
            None => self.disk.durable.lost_log.is_none() && !self.disk.durable.entries.is_empty(),
        }
    }
}
