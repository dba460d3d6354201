//! A deterministic simulation of a cluster of drivers, on one thread and in virtual time, with invariants checked after
//! every step.
//!
//! A node consists of a [`Driver`] or a model of C dqlite, a list-based disk, and a clock. The cluster replaces the
//! event loop: it supplies the time, executes the effects, persists the lease bound, and reports connection changes.
//! Each connection preserves message order and has its own delays. A crash loses whatever is not durable.
//!
//! A test either injects its own events or lets [`run`] generate them from a [`Plan`]. The latter finds stale reads,
//! which need a coincidence: a lease that is running or released, a network that is slow in one direction, an election
//! within milliseconds. Simulating whole nodes is too slow for that, whereas thousands of these runs take a second.
//!
//! ```text
//!   writes ─▶ each node that thinks it leads ── applied ─▶ acknowledged: the log is at least this long
//!                                                                │
//!   a read at every other node that thinks it leads ◀────────────┘   confirmed with less: stale
//! ```
//!
//! A failed check panics. Databases and real clients are left to the whole-node simulator.

#![allow(missing_docs, reason = "for tests")]

mod effects;
mod events;
mod faults;
mod links;
mod node;
mod plan;
mod reads;
mod targeted;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use dq_wire::{EntryKind, Role};

use crate::testing::coverage::Coverage;
use crate::testing::rng::Rng;
use crate::testing::testutil::{bootstrapped, command, peer};
use crate::{Driver, Effect, LogEntry, Message, Payload, ReadMode, ReceiveError, Recovered};
use events::Event;
use links::Link;
use node::{Clock, Node, Process};
pub use plan::{Fault, MS, Plan};
pub use targeted::Rule;

/// The maximum number of nodes.
const NODES_MAX: usize = 8;

/// The nodes, their links, and the history that the checks need.
pub struct Cluster {
    pub plan: Plan,
    pub rng: Rng,
    /// The current time in microseconds.
    pub now: u64,
    pub reached: Coverage,
    /// Messages to and from these nodes are silently dropped.
    pub unplugged: Vec<u64>,
    nodes: Vec<Node>,
    links: [[Link; NODES_MAX]; NODES_MAX],
    /// Ordered by time, then by when they were scheduled.
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    /// The server that restarts with an empty disk once its removal is committed.
    to_wipe: Option<u64>,
    /// The highest index that a client has seen acknowledged or read.
    known: u64,
    /// The same for writes only, and whether it has grown since deposed leaders were last probed.
    known_write: (u64, bool),
    leaders: BTreeMap<u64, u64>,
    committed: BTreeMap<u64, LogEntry>,
    /// Every entry that was sent or stored, by index and term, with its predecessor's term and its payload.
    seen: BTreeMap<(u64, u64), (u64, Payload)>,
    /// A reusable buffer for effects.
    effects: Vec<Effect>,
}

/// Runs a cluster with the clients and faults of its plan, and returns the event counts.
pub fn run(plan: Plan, rng: Rng) -> Coverage {
    let mut cluster = Cluster::new(plan, rng);
    cluster.schedule(cluster.plan.read_interval, Event::Read);
    cluster.schedule(cluster.plan.write_interval, Event::Write);
    // Most clusters have a leader by then.
    let election = MS * cluster.plan.timeouts[0].0;
    let first = cluster.rng.between(election, 3 * election);
    cluster.schedule(first, Event::Fault);
    while cluster.now < cluster.plan.length {
        cluster.step(u64::MAX);
    }
    cluster.reached.note_many("microseconds", cluster.now);
    cluster.reached
}

impl Cluster {
    /// Starts the nodes of a plan.
    pub fn new(plan: Plan, rng: Rng) -> Cluster {
        let configuration = plan.configuration();
        let mut cluster = Cluster {
            plan,
            rng,
            now: 0,
            reached: Coverage::default(),
            unplugged: Vec::new(),
            nodes: Vec::new(),
            links: Default::default(),
            events: BTreeMap::new(),
            scheduled: 0,
            to_wipe: None,
            known: 0,
            known_write: (0, false),
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            seen: BTreeMap::new(),
            effects: Vec::new(),
        };
        for (from, to, late) in cluster.plan.late.clone() {
            cluster.link(from, to).late = late;
        }
        for _ in &configuration.servers {
            cluster.add(bootstrapped(&configuration));
        }
        cluster.ids().for_each(|id| cluster.start(id));
        cluster
    }

    /// Starts `count` voters with [`Plan::calm`].
    pub fn of_voters(count: u64, seed: u64) -> Cluster {
        Cluster::new(Plan::calm(count), Rng::new(seed))
    }

    /// Adds a stopped node with the next id.
    pub fn add(&mut self, durable: Recovered) {
        let skew = self.plan.skew;
        let off = if self.plan.extreme {
            *self.rng.pick(&[0, 2 * skew])
        } else {
            self.rng.between(0, 2 * skew)
        };
        let clock = Clock::new(1000 - skew + off, self.rng.between(1000 * MS, 2000 * MS));
        let id = self.nodes.len() as u64 + 1;
        self.nodes.push(Node::new(id, durable, clock));
    }

    /// Returns the durable state of a stopped node, for a test that acts as the operator.
    pub fn directory(&mut self, id: u64) -> &mut Recovered {
        &mut self.node_mut(id).disk.durable
    }

    /// Starts a node, if it is down.
    pub fn start(&mut self, id: u64) {
        if self.is_up(id) {
            return;
        }
        let mode = if self.plan.silent.contains(&id) {
            ReadMode::Leader
        } else {
            *self.rng.pick(&self.plan.modes)
        };
        let node = &mut self.nodes[id as usize - 1];
        let timeouts = match node.generation {
            0 => self.plan.timeouts[0],
            _ => *self.rng.pick(&self.plan.timeouts),
        };
        node.start(self.now, &self.plan, mode, timeouts, self.rng.word());
        self.trace(format_args!("{id} starts: {mode:?} {timeouts:?}"));
        self.execute_effects(id);
    }

    /// Ends the faults that a test has injected, and starts all nodes that are down.
    pub fn heal(&mut self) {
        self.plan.loss = 0;
        self.unplugged.clear();
        self.ids().for_each(|id| self.start(id));
    }

    /// Runs until `done` returns true or `ms` have passed. Returns whether `done` did.
    pub fn run_until(&mut self, ms: u64, mut done: impl FnMut(&Cluster) -> bool) -> bool {
        let end = self.now + ms * MS;
        while !done(self) {
            if !self.step(end) {
                self.now = end;
                return false;
            }
        }
        true
    }

    pub fn run(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    /// Feeds an input to a node's driver and executes the effects. Returns `None` if no driver is running there.
    pub fn with<R>(&mut self, id: u64, input: impl FnOnce(&mut Driver, u64) -> R) -> Option<R> {
        let input = |process: &mut Process, now| process.driver().map(|d| input(d, now));
        self.input(id, input).flatten()
    }

    /// Like [`Cluster::with`], for either a driver or a model.
    fn input<R>(&mut self, id: u64, input: impl FnOnce(&mut Process, u64) -> R) -> Option<R> {
        if !self.is_up(id) || self.node(id).paused_until > self.now {
            return None;
        }
        let now = self.clock(id);
        let result = input(self.node_mut(id).process.as_mut()?, now);
        self.execute_effects(id);
        Some(result)
    }

    /// Delivers a message on a connection that claims to be from node `from`.
    pub fn deliver(&mut self, to: u64, from: u64, message: Message) -> Result<(), ReceiveError> {
        let from = self
            .nodes
            .get((from as usize).wrapping_sub(1))
            .map_or_else(|| peer(from), |node| node.peer.clone());
        let result = self.input(to, |process, now| process.receive(now, &from, message));
        result.unwrap_or(Ok(()))
    }

    /// Proposes a command at the leader with the highest term. Returns the entry's index.
    pub fn propose(&mut self, number: u64) -> Option<u64> {
        let leader = self.leader_among(|_| true)?;
        let payload = command(number);
        self.input(leader, |process, now| {
            process.propose(now, EntryKind::Command, payload)
        })?
    }

    /// Asks the modeled leader `id` to add node `to` or promote it to voter. Returns whether the change started.
    pub fn give_vote(&mut self, id: u64, to: u64) -> bool {
        let began = self.input(id, |process, now| match process {
            Process::Model(model) => model.give_vote(now, &peer(to)),
            Process::Driver(_) => false,
        });
        began == Some(true)
    }

    /// Returns the driver that is leader in the highest term.
    pub fn leader(&self) -> Option<u64> {
        self.leader_among(|node| node.driver().is_some())
    }

    fn leader_among(&self, counts: impl Fn(&&Node) -> bool) -> Option<u64> {
        let nodes = self.nodes.iter().filter(counts);
        let terms = nodes.filter_map(|node| Some((node.led_term?, node.peer.id)));
        terms.max().map(|(_, id)| id)
    }

    /// Returns the servers that receive entries, according to the leader.
    pub fn members(&self) -> Vec<u64> {
        let leader = self.leader_among(|_| true);
        let configuration = leader.and_then(|id| self.node(id).configuration());
        let servers = configuration.iter().flat_map(|all| &all.servers);
        let members = servers.filter(|server| server.role != Role::Spare);
        members.map(|server| server.id).collect()
    }

    /// Returns the last index that any node has applied.
    pub fn committed(&self) -> u64 {
        self.committed.keys().next_back().copied().unwrap_or(0)
    }

    pub fn ids(&self) -> RangeInclusive<u64> {
        1..=self.nodes.len() as u64
    }

    pub fn is_up(&self, id: u64) -> bool {
        self.node(id).process.is_some()
    }

    pub fn driver(&self, id: u64) -> &Driver {
        self.node(id).driver().expect("a driver runs there")
    }

    pub fn applied(&self, id: u64) -> u64 {
        self.node(id).applied
    }

    /// Describes a node in one line, for test failure messages.
    pub fn describe(&self, id: u64) -> String {
        let state = match &self.node(id).process {
            Some(Process::Driver(driver)) => {
                let state = (driver.role(), driver.leader_id(), driver.term());
                let log = (driver.commit_index(), driver.last_index());
                format!("{state:?}, log {log:?}, {:?}", driver.progress())
            }
            Some(Process::Model(c)) => format!("{:?} of C dqlite, term {}", c.role, c.term),
            None => "down".to_owned(),
        };
        format!("\nnode {id}: {state}, applied {}", self.applied(id))
    }

    /// Returns the time on a node's clock, as read after the input arrived.
    fn clock(&mut self, id: u64) -> u64 {
        let node = &mut self.nodes[id as usize - 1];
        if let Some((then, left)) = node.sampled.filter(|_| self.plan.clock_per_turn) {
            node.sampled = (left > 1).then_some((then, left - 1));
            return then;
        }
        node.clock.millis(self.now)
    }

    fn node(&self, id: u64) -> &Node {
        &self.nodes[id as usize - 1]
    }

    fn node_mut(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    fn trace(&self, what: std::fmt::Arguments<'_>) {
        if self.plan.verbose {
            println!("{:>9.3} {what}", self.now as f64 / MS as f64);
        }
    }
}
