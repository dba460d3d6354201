//! A cluster of drivers in one thread, with a lossy network, slow disks and crashes, and checks
//! after each step.
//!
//! Connections keep their order but each has its own delays; a broken one loses the messages on it.
//! A disk keeps accepted work apart from durable work, and a crash loses the difference. Every
//! message is encoded and decoded.

mod effects;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dq_wire::raft_rpc::{self, Preamble};
use dq_wire::{Configuration, EntryKind, Role};

use crate::c_node::{self, CNode, Program};
use crate::driver::{
    Driver, Effect, Options, RaftRole, ReadMode, ReadOptions, ReadRequest, ReadState, ReceiveError,
};
use crate::log::cache::Trailing;
use crate::message::Message;
use crate::types::{DiskOp, LogEntry, LogRange, Payload, Persist, Recovered, SnapshotMeta};

pub(crate) use super::kit::*;

/// Room for a few entries only, so that followers that lag are served from disk.
const LOG_BYTES_MAX: u64 = 40;

/// A disk that knows which of its work is durable.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) durable: Recovered,
    pub(crate) queue: Vec<Persist>,
}

impl Disk {
    /// Makes the first piece of work durable; returns its id.
    pub(crate) fn complete_one(&mut self) -> Option<u64> {
        if self.queue.is_empty() {
            return None;
        }
        let persist = self.queue.remove(0);
        let state = &mut self.durable;
        for op in persist.ops {
            match op {
                DiskOp::HardState { term, vote } => (state.term, state.vote) = (term, vote),
                DiskOp::Truncate { from } => state.entries.retain(|entry| entry.index < from),
                DiskOp::Append { entries } => {
                    let next = match (state.entries.last(), &state.snapshot) {
                        (Some(last), _) => last.index + 1,
                        (None, Some(meta)) => meta.index + 1,
                        (None, None) => 1,
                    };
                    assert_eq!(entries[0].index, next, "an append leaves no gap");
                    state.entries.extend(entries);
                }
                DiskOp::InstallSnapshot { meta } => {
                    state.entries.clear();
                    state.snapshot = Some(meta);
                }
                DiskOp::Prune {
                    snapshot_index,
                    trailing,
                } => {
                    let keep = (snapshot_index + 1).saturating_sub(trailing);
                    state.entries.retain(|entry| entry.index >= keep);
                }
                DiskOp::LostLog { goal } => state.lost_log = goal,
            }
        }
        Some(persist.id)
    }
}

struct Node {
    driver: Option<Driver>,
    /// Set for a C dqlite node, instead of `driver`.
    c: Option<CNode>,
    program: Option<Program>,
    disk: Disk,
    applied: u64,
    disk_busy: bool,
    /// The rate of its clock, in thousandths.
    rate: u64,
    /// The longest lease that is durable, in a file of its own.
    bound_ms: u64,
    reads: Vec<Read>,
}

/// A read that waits for confirmation.
struct Read {
    ticket: ReadRequest,
    /// The applied index that it must see: the highest one that a client knew of when it arrived.
    at_least: u64,
}

impl Node {
    fn local(&self, now: u64) -> u64 {
        now * self.rate / 1000
    }

    /// Returns the time at which the node's clock will show its driver's deadline.
    fn deadline(&self) -> Option<u64> {
        let deadline = match (&self.driver, &self.c) {
            (Some(driver), _) => driver.deadline(),
            (None, Some(c)) => c.deadline(),
            (None, None) => return None,
        };
        let scaled = deadline.checked_mul(1000);
        Some(scaled.map_or(u64::MAX, |d| d.div_ceil(self.rate)))
    }
}

enum Event {
    Deliver {
        from: u64,
        to: u64,
        connection: u64,
        message: Message,
    },
    Disk {
        id: u64,
        life: u64,
    },
    Read {
        id: u64,
        life: u64,
        range: LogRange,
    },
    /// Node `id` has asked a leader for its members.
    Inquiry {
        id: u64,
        life: u64,
        leader: u64,
    },
}

/// The rates of faults, and other properties of a simulated world.
#[derive(Clone, Copy)]
pub(crate) struct World {
    pub(crate) loss_percent: usize,
    pub(crate) delay_ms: u64,
    pub(crate) disk_ms: u64,
    pub(crate) snapshot_every: u64,
    pub(crate) reads: ReadMode,
    /// Largest deviation of a clock's rate from the true one, in thousandths, either way.
    pub(crate) skew: u64,
}

impl World {
    pub(crate) const KIND: World = World {
        loss_percent: 0,
        delay_ms: 1,
        disk_ms: 1,
        snapshot_every: u64::MAX,
        reads: ReadMode::Quorum,
        skew: 0,
    };
}

/// Numbers of events by name: a test in which nothing happens proves nothing.
#[derive(Debug, Default)]
pub(crate) struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    pub(crate) fn add(&mut self, event: &'static str, count: u64) {
        *self.0.entry(event).or_default() += count;
    }

    pub(crate) fn get(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    #[track_caller]
    pub(crate) fn must_have(&self, events: &[&str]) {
        let missing = events.iter().find(|event| self.get(event) == 0);
        assert_eq!(missing, None, "{self:?}");
    }
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        for (event, count) in other.0 {
            self.add(event, count);
        }
    }
}

/// A cluster, with its checks.
pub(crate) struct Network {
    pub(crate) now: u64,
    pub(crate) random: Rng,
    pub(crate) world: World,
    nodes: BTreeMap<u64, Node>,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    connections: BTreeMap<(u64, u64), u64>,
    last_arrival: BTreeMap<(u64, u64), u64>,
    lives: BTreeMap<u64, u64>,
    pub(crate) cut: BTreeSet<u64>,
    /// The nodes of other programs.
    c_nodes: BTreeMap<u64, Program>,
    leaders: BTreeMap<u64, u64>,
    pub(crate) committed: BTreeMap<u64, LogEntry>,
    everything: BTreeMap<(u64, u64), (u64, Payload)>,
    pub(crate) done: Vec<Effect>,
    pub(crate) messages: u64,
    pub(crate) counts: Counts,
    /// The highest index that a client knows to be applied.
    known: u64,
}

impl Network {
    pub(crate) fn new(seed: u64, world: World) -> Network {
        Network {
            now: 1000,
            random: Rng::new(seed),
            world,
            nodes: BTreeMap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            connections: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            lives: BTreeMap::new(),
            cut: BTreeSet::new(),
            c_nodes: BTreeMap::new(),
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            everything: BTreeMap::new(),
            done: Vec::new(),
            messages: 0,
            counts: Counts::default(),
            known: 0,
        }
    }

    /// Starts a cluster of so many voters.
    pub(crate) fn of_voters(count: u64, seed: u64, world: World) -> Network {
        Network::mixed(count, &[], seed, world)
    }

    /// Starts a cluster of so many voters, some of them C dqlite nodes.
    pub(crate) fn mixed(count: u64, c_nodes: &[u64], seed: u64, world: World) -> Network {
        Network::of(&voters(count), c_nodes, seed, world)
    }

    /// Starts a cluster, some of whose nodes may be C dqlite nodes.
    pub(crate) fn of(
        configuration: &Configuration,
        c_nodes: &[u64],
        seed: u64,
        world: World,
    ) -> Network {
        let c_nodes: Vec<(u64, Program)> = c_nodes.iter().map(|id| (*id, Program::C)).collect();
        Network::of_programs(configuration, &c_nodes, seed, world)
    }

    /// Starts a cluster, some of whose nodes run other programs.
    pub(crate) fn of_programs(
        configuration: &Configuration,
        others: &[(u64, Program)],
        seed: u64,
        world: World,
    ) -> Network {
        let mut network = Network::new(seed, world);
        network.c_nodes.extend(others.iter().copied());
        for server in &configuration.servers {
            network.insert(server.id, bootstrapped(configuration));
            network.start(server.id);
        }
        network
    }

    pub(crate) fn insert(&mut self, id: u64, durable: Recovered) {
        let disk = Disk {
            durable,
            queue: Vec::new(),
        };
        let rate = 1000 - self.world.skew + self.random.below(2 * self.world.skew + 1);
        let node = Node {
            driver: None,
            c: None,
            program: self.c_nodes.get(&id).copied(),
            disk,
            applied: 0,
            disk_busy: false,
            rate,
            bound_ms: 0,
            reads: Vec::new(),
        };
        self.nodes.insert(id, node);
    }

    pub(crate) fn start(&mut self, id: u64) {
        let seed = self.random.word();
        let mode = self.world.reads;
        let node = self.nodes.get_mut(&id).expect("inserted");
        let now = node.local(self.now);
        if let Some(program) = node.program {
            let options = c_node::Options {
                program,
                id,
                election_ms: 300,
                heartbeat_ms: 50,
                seed,
                snapshot_threshold: self.world.snapshot_every,
                snapshot_trailing: 4,
                transfers_early: program == c_node::Program::C && seed % 2 == 1,
            };
            node.c = Some(CNode::new(options, &node.disk.durable, now));
            let snapshot = node.disk.durable.snapshot.as_ref();
            node.applied = snapshot.map_or(0, |meta| meta.index);
            return self.carry_out(id);
        }
        let options = Options {
            seed,
            log_bytes_max: LOG_BYTES_MAX,
            ..options(id)
        };
        let driver = Driver::new(options, node.disk.durable.clone()).expect("recovers");
        let snapshot = node.disk.durable.snapshot.as_ref();
        node.applied = snapshot.map_or(0, |meta| meta.index);
        let found = node.bound_ms;
        if mode == ReadMode::Lease {
            node.bound_ms = found.max(ReadOptions::lease_ms(&self::options(id)));
        }
        let driver = driver.with_reads(ReadOptions {
            mode,
            lease_found_ms: found,
            lease_bound_ms: node.bound_ms,
        });
        let mut driver = driver.with_inquiry();
        driver.start(now);
        node.driver = Some(driver);
        self.carry_out(id);
    }

    pub(crate) fn crash(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("inserted");
        node.driver = None;
        node.c = None;
        node.reads.clear();
        node.disk.queue.clear();
        node.disk_busy = false;
        *self.lives.entry(id).or_default() += 1;
        self.break_connections(id);
    }

    /// Ends all faults, and starts all nodes that are down.
    pub(crate) fn heal(&mut self) {
        self.world.loss_percent = 0;
        self.cut.clear();
        for id in self.ids() {
            if !self.is_up(id) {
                self.start(id);
            }
        }
    }

    pub(crate) fn is_up(&self, id: u64) -> bool {
        self.nodes[&id].driver.is_some() || self.nodes[&id].c.is_some()
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn driver(&self, id: u64) -> &Driver {
        self.nodes[&id].driver.as_ref().expect("is up")
    }

    /// Returns a line about a node, for the messages of failed tests.
    pub(crate) fn describe(&self, id: u64) -> String {
        let node = &self.nodes[&id];
        let state = match (&node.driver, &node.c) {
            (Some(driver), _) => {
                let state = (driver.role(), driver.leader_id(), driver.term());
                let log = (driver.commit_index(), driver.last_index());
                format!("{state:?}, log {log:?}, {:?}", driver.progress())
            }
            (None, Some(c)) => format!("{:?} of C dqlite, term {}", c.role, c.term),
            (None, None) => "down".to_owned(),
        };
        format!("\nnode {id}: {state}, applied {}", node.applied)
    }

    pub(crate) fn applied(&self, id: u64) -> u64 {
        self.nodes[&id].applied
    }

    /// Makes one call on a node, and carries out its effects.
    pub(crate) fn with<R>(&mut self, id: u64, f: impl FnOnce(&mut Driver, u64) -> R) -> R {
        let node = self.nodes.get_mut(&id).expect("inserted");
        let now = node.local(self.now);
        let result = f(node.driver.as_mut().expect("is up"), now);
        self.carry_out(id);
        result
    }

    fn driver_mut(&mut self, id: u64) -> Option<&mut Driver> {
        self.nodes.get_mut(&id)?.driver.as_mut()
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        let leads = |id: &&u64| {
            let driver = self.nodes[id].driver.as_ref();
            driver.is_some_and(|driver| driver.leadership().is_some())
        };
        let term = |id: &&u64| self.driver(**id).term();
        self.nodes.keys().filter(leads).max_by_key(term).copied()
    }

    /// Returns the node that leads in the highest term, of either kind.
    fn any_leader(&self) -> Option<u64> {
        let ours = self.leader().map(|id| (self.driver(id).term(), id));
        let leads = |c: &&CNode| c.role == RaftRole::Leader;
        let c = |(id, node): (&u64, &Node)| node.c.as_ref().filter(leads).map(|c| (c.term, *id));
        let (_, leader) = self.nodes.iter().filter_map(c).chain(ours).max()?;
        Some(leader)
    }

    /// Returns the servers that get entries, as the leader sees it.
    pub(crate) fn members(&self) -> Vec<u64> {
        let Some(leader) = self.any_leader() else {
            return Vec::new();
        };
        let configuration = self.configuration_of(leader).expect("it is up");
        let servers = configuration.servers.iter();
        servers
            .filter(|server| server.role != Role::Spare)
            .map(|server| server.id)
            .collect()
    }

    /// Returns the configuration in effect at a node that is up.
    fn configuration_of(&self, id: u64) -> Option<Configuration> {
        let node = &self.nodes[&id];
        let c = node.c.as_ref().map(CNode::configuration);
        let ours = node.driver.as_ref().map(Driver::configuration);
        c.or(ours).cloned()
    }

    /// Has a client ask the leader `id`, which runs another program, to add node `to`, or to make it a voter. Returns
    /// whether it begins to.
    pub(crate) fn give_vote(&mut self, id: u64, to: u64) -> bool {
        let node = self.nodes.get_mut(&id).expect("inserted");
        let now = node.local(self.now);
        let began = node.c.as_mut().is_some_and(|c| c.give_vote(now, &peer(to)));
        self.carry_out(id);
        began
    }

    /// Proposes a command at the node that leads in the highest term. Returns the entry's index.
    pub(crate) fn propose(&mut self, number: u64) -> Option<u64> {
        let leader = self.any_leader()?;
        let node = self.nodes.get_mut(&leader).expect("listed");
        let now = node.local(self.now);
        if let Some(c) = &mut node.c {
            let index = c.propose(now, command(number).to_bytes());
            self.carry_out(leader);
            return index;
        }
        let entries = vec![(EntryKind::Command, command(number))];
        self.with(leader, |driver, now| driver.propose(now, entries))
            .ok()
    }

    pub(crate) fn break_connections(&mut self, id: u64) {
        let ids = self.ids();
        for other in ids.into_iter().filter(|other| *other != id) {
            *self.connections.entry((id, other)).or_default() += 1;
            *self.connections.entry((other, id)).or_default() += 1;
            if self.nodes[&other].driver.is_some() {
                self.with(other, |driver, _| driver.unreachable(id));
            }
        }
    }

    /// Runs until `done` returns true, or for so many ms. Returns whether it did.
    pub(crate) fn run_until(&mut self, ms: u64, mut done: impl FnMut(&Network) -> bool) -> bool {
        let end = self.now + ms;
        while !done(self) {
            let timers = self.nodes.values().filter_map(Node::deadline);
            let timer = timers.min().unwrap_or(u64::MAX);
            let event = self.events.keys().next().map_or(u64::MAX, |(at, _)| *at);
            let next = timer.min(event);
            if next > end {
                self.now = end;
                return done(self);
            }
            self.now = self.now.max(next);
            if event <= timer {
                let (_, event) = self.events.pop_first().expect("just looked at");
                self.happen(event);
            } else {
                let due = |(_, node): &(&u64, &Node)| node.deadline().is_some_and(|at| at <= next);
                let (id, _) = self.nodes.iter().find(due).expect("some timer is due");
                self.tick(*id);
            }
        }
        true
    }

    pub(crate) fn run(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Deliver {
                from,
                to,
                connection,
                message,
            } => {
                let current = self.connections.get(&(from, to)).copied().unwrap_or(0);
                let cut = self.cut.contains(&from) || self.cut.contains(&to);
                if connection == current && !cut && self.is_up(to) {
                    self.receive(to, from, message);
                }
            }
            Event::Disk { id, life } => {
                if self.lives.get(&id).copied().unwrap_or(0) != life {
                    return;
                }
                let node = self.nodes.get_mut(&id).expect("inserted");
                node.disk_busy = false;
                if let Some(persist) = node.disk.complete_one() {
                    self.check_durable(id);
                    self.durable(id, persist);
                }
            }
            Event::Read { id, life, range } => {
                if self.lives.get(&id).copied().unwrap_or(0) != life {
                    return;
                }
                // Reads may fail only where there are snapshots to send instead.
                let fails = self.world.snapshot_every != u64::MAX && self.random.percent(3);
                let node = self.nodes.get_mut(&id).expect("inserted");
                let now = node.local(self.now);
                let wanted = range.first..=range.last;
                let entries = &node.disk.durable.entries;
                let found: Vec<LogEntry> = entries
                    .iter()
                    .filter(|entry| wanted.contains(&entry.index))
                    .cloned()
                    .collect();
                self.counts.add("entries read back", found.len() as u64);
                let driver = node.driver.as_mut().expect("is up");
                driver.log_read(now, range, Some(found).filter(|_| !fails));
                self.carry_out(id);
            }
            Event::Inquiry { id, life, leader } => {
                if self.lives.get(&id).copied().unwrap_or(0) != life {
                    return;
                }
                let is_cut = self.cut.contains(&id) || self.cut.contains(&leader);
                let members = self.configuration_of(leader).filter(|_| !is_cut);
                self.with(id, |driver, now| {
                    driver.answered(now, leader, members.as_ref())
                });
            }
        }
    }

    fn tick(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("inserted");
        let now = node.local(self.now);
        match &mut node.c {
            Some(c) => c.tick(now),
            None => node.driver.as_mut().expect("is up").tick(now),
        }
        self.carry_out(id);
    }

    fn receive(&mut self, id: u64, from: u64, message: Message) {
        let result = self.forge(id, from, message);
        assert_eq!(result, Ok(()), "drivers say nothing malformed");
    }

    /// Delivers a message to node `id` on a connection that claims to be from node `from`.
    pub(crate) fn forge(
        &mut self,
        id: u64,
        from: u64,
        message: Message,
    ) -> Result<(), ReceiveError> {
        let node = self.nodes.get_mut(&id).expect("inserted");
        let now = node.local(self.now);
        let result = match &mut node.c {
            Some(c) => {
                c.receive(now, &peer(from), message);
                Ok(())
            }
            None => {
                let driver = node.driver.as_mut().expect("is up");
                driver.receive(now, &peer(from), message)
            }
        };
        self.carry_out(id);
        result
    }

    fn durable(&mut self, id: u64, persist: u64) {
        let node = self.nodes.get_mut(&id).expect("inserted");
        let now = node.local(self.now);
        match &mut node.c {
            Some(c) => c.durable(now, persist),
            None => node.driver.as_mut().expect("is up").durable(persist),
        }
        self.carry_out(id);
    }
}
