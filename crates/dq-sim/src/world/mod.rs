//! The simulation's event loop, which connects nodes, disks, links and clients in virtual time.
//!
//! ```text
//!   events, by time ──▶ deliver bytes ──▶ a node's mail ──▶ turn: Replica::step, outputs
//!        ▲                    │                                  │  │  │
//!        │                    └──▶ a client's future             │  │  └─ links: delay, cuts
//!        └── later ◀─────────────────────────────────────────────┘  └──── disk: queue, fsync
//! ```
//!
//! Runs are deterministic because there is one thread, no real time, and only ordered maps, and all randomness is drawn
//! from the seeded PRNG in event order.
//!
//! [`Checks`] examines a node after each of its steps. Fault injection is in [`crate::chaos`].

mod c_nodes;
mod c_streams;
mod clients;
mod corruption;
pub(crate) mod departures;
mod discovery;
mod disks;
mod events;
mod false_alarms;
mod guards;
mod links;
mod liveness;
mod log_end;
mod nodes;
mod non_members;
mod one_follower;
mod operator_errors;
mod phases;
mod read_leases;
pub(crate) mod reads;
mod rebuilds;
mod recoveries;
mod safeguards;
mod split_brain;
mod streams;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::{Bytes, BytesMut};
use dq_raft::log::identity::ClusterId;
use dq_raft::testing::rng::{Rng, mix};
use dq_raft::testing::sim_disk::{Loss, SimDisk};
use dq_raft::{Message, SnapshotMeta};
use dq_server::internals::exec::{self, Job};
use dq_server::internals::node::codec;
use dq_server::internals::node::connection::Origin;
use dq_server::internals::node::{Input, Output};
use dq_server::internals::{snapshot, storage};
use dq_vfs::{Version, Vfs};
use dq_wire::{PROTOCOL_V1, Request};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::c_node::{CDisk, CProcess, Databases};
use crate::checks::Checks;
use crate::checks::history::History;
use crate::checks::messages::Claims;
use crate::client::{Client, Command, Incoming, Phase, Port, Shared};
use crate::host::{DiskWork, Left, recover_options};
use crate::net::{End, Item, LinkId, Net, Site};
use crate::node::{BootError, Clock, CommandLine, Identity, Mail, Process, Running, StartArgs};
use crate::plan::{Fault, MS, Plan, SECOND};
use crate::workload;
use corruption::DiskProblem;
use events::{Alarm, Events};

/// A C dqlite node's delay between dials to a peer, ms.
const RETRY_MS: u64 = 1000;

/// Duration of one iteration of a node's event loop.
const TURN: u64 = 20;
/// Bytes of a snapshot that are sent at a time.
const SNAPSHOT_CHUNK: usize = 64 << 10;

pub(crate) enum Event {
    /// A node handles its inputs.
    Turn(usize),
    /// An input for one incarnation of a node. Dropped if the node has restarted.
    Mail(usize, u64, Box<Mail>),
    /// A deferred action for one incarnation of a node. Dropped if the node has restarted.
    Deferred(usize, u64, Box<Deferred>),
    /// A node's disk work is done.
    Disk(usize, u64),
    /// A link delivers on one of its lanes.
    Deliver(LinkId, usize),
    /// This end of a link finds out that it broke.
    Broken(LinkId, usize),
    /// A node tries its peers again.
    Redial(usize, u64),
    ClientDialled(usize, LinkId, bool),
    /// A client's wait ends.
    Wake(usize),
    Boot(usize),
    Fault,
    FollowUp(FollowUp),
    /// An in-process read.
    ProgramRead,
    /// Checks whether the run's phase is over.
    Phase,
}

/// A rare action that a node defers.
pub(crate) enum Deferred {
    /// A deferred job is run.
    Job(u64, Box<Job>),
    Snapshot(Box<SnapshotMeta>, Vec<(Bytes, Version)>),
    CSnapshot(SnapshotMeta, Databases),
    /// A C dqlite node has read a snapshot back, to send it.
    CSendSnapshot(u64, String, u64),
    SendSnapshot(u64, String, u64, SnapshotMeta),
    Dialled(u64, u64),
    /// A delayed response to the probe that precedes a stream: the peer, the attempt, and the peer's cluster at that
    /// time.
    Responded(u64, u64, Option<ClusterId>),
    /// A bound on leases is stored.
    Lease(u64),
    /// Runs a round of cluster discovery.
    Discovery,
    /// Checks whether the disk has free space again.
    Space,
    /// Probes the node at this address, which may belong to another cluster.
    RecheckCluster(String),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum FollowUp {
    HealPartition(u64),
    Space(usize),
    /// Power is lost once more.
    Power(usize),
    /// A disk that was stuck on one write resumes.
    ResumeDisk(u64),
    /// The guest process is stopped.
    Guest,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crash {
    /// The process is killed or exits.
    Kill,
    Power,
    /// The machine loses power, and all unsynced data.
    Blackout,
}

/// A node's machine: its disk, clock and address, and its process if one is running.
#[derive(Default)]
pub(crate) struct Slot {
    pub(crate) local_node: Identity,
    pub(crate) disk: SimDisk,
    pub(crate) process: Option<Box<Process>>,
    /// It runs the model of C dqlite.
    pub(crate) is_c: bool,
    pub(crate) c_disk: CDisk,
    pub(crate) c: Option<Box<CProcess>>,
    pub(crate) incarnation: u64,
    pub(crate) clock: Clock,
    turn_at: Option<u64>,
    alarm: Alarm,
    pub(crate) paused_until: u64,
    pub(crate) slow_until: u64,
    /// Its disk hangs until this time.
    pub(crate) hangs_until: u64,
    /// Its disk hangs or is full until then.
    pub(crate) unhealthy_until: u64,
    /// Statements that begin before then end after it.
    pub(crate) jobs_late_until: u64,
    /// The process dies after this many more outputs.
    pub(crate) crashes_in: Option<u64>,
    /// The next restart comes at once, and power is lost soon after it.
    pub(crate) restarts_quickly: bool,
    pub(crate) booting: bool,
    /// The damage of its disk, until a start has succeeded despite it or the node is replaced.
    pub(crate) disk_problem: Option<DiskProblem>,
    /// Its attempts to heal that damage by itself.
    healing: rebuilds::Healing,
    /// The claims of its messages.
    claims: Claims,
    command: CommandLine,
    pub(crate) away_until: u64,
    /// Its machine has power, so connections to a process that does not run are refused at once.
    is_host_up: bool,
    /// It runs cluster discovery at startup.
    searches: bool,
    /// Its next start bootstraps a cluster in the first generation, as C dqlite does.
    bootstraps_at_once: bool,
    /// An older copy of its directory.
    copy: Option<SimDisk>,
    /// Index of its cluster's checks in [`World::checks`].
    cluster: usize,
    /// Set if an operator starts it by hand; see `recoveries`.
    manual: Option<Manual>,
}

/// A node that is not restarted when it exits.
#[derive(Default)]
struct Manual {
    /// Its `--join`. Without one, a node with an empty directory bootstraps a cluster.
    join: Option<String>,
    /// Why it has exited.
    exit: Option<String>,
}

impl Slot {
    /// Returns a node that has never run, on an empty disk.
    fn new(local_node: Identity, clock: Clock, plan: &Plan) -> Slot {
        Slot {
            local_node,
            clock,
            command: CommandLine {
                divisor: 1,
                mode: plan.mode,
                read_leases: !plan.c_library,
                busy_timeout_ms: plan.busy_timeout_ms,
            },
            is_host_up: true,
            searches: true,
            ..Slot::default()
        }
    }
}

struct Task {
    client: Client,
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    link: Option<LinkId>,
    alarm: Alarm,
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) seed: u64,
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    /// A separate PRNG for in-process reads.
    reading: Rng,
    /// Number of completed in-process reads.
    pub(crate) program_reads_done: u64,
    /// The index and term of the last entry that any node has committed.
    last_committed: (u64, u64),
    read_memory: reads::ReadMemory,
    events: Events,
    /// The plan's members, optionally followed by a guest; see `operator_errors`.
    pub(crate) nodes: Vec<Slot>,
    pub(crate) net: Net,
    tasks: Vec<Task>,
    pub(crate) shared: Rc<RefCell<Shared>>,
    vfs: Arc<Vfs>,
    /// The checkers for the main cluster, for an unrelated one, and for any that `recoveries` makes.
    pub(crate) checks: Vec<Checks>,
    /// The machines that run the C library, whatever the plan says.
    c_library_machines: BTreeSet<usize>,
    pub(crate) faults: BTreeMap<Fault, u64>,
    /// Counts of faults by role of the node, and by operation of its disk.
    pub(crate) sites: BTreeMap<String, u64>,
    pub(crate) verbose: bool,
    /// Hash of all events.
    pub(crate) hash: u64,
    phase_since: u64,
    /// A leader that reaches one follower only.
    pub(crate) single_follower: Option<one_follower::SingleFollowerScenario>,
    /// Active scenarios in which a safeguard must do no harm.
    pub(crate) scenarios: safeguards::Scenarios,
    pub(crate) disturbance: false_alarms::Disturbance,
    /// The highest term at the start of the faults, and now.
    pub(crate) terms: Option<(u64, u64)>,
    /// Time without a leader during the faults.
    pub(crate) leaderless: u64,
    /// A leader has served since the faults ended.
    led: bool,
    /// The numbers of responses and of committed entries, each with the time when it last grew.
    progress: [(u64, u64); 2],
    /// The time since which a majority of the machines has been up.
    majority_since: u64,
    /// The time that each liveness check took, in thousandths of its limit.
    pub(crate) shares: BTreeMap<&'static str, u64>,
    /// Number of clients that must get responses after the faults end.
    workers: usize,
    pub(crate) failures: Vec<String>,
}

fn joined(chunks: &[Bytes]) -> Bytes {
    match chunks {
        [one] => one.clone(),
        many => many.concat().into(),
    }
}

impl World {
    pub(crate) fn new(seed: u64, plan: Plan, mut rng: Rng, vfs: Arc<Vfs>, verbose: bool) -> World {
        let count = plan.nodes;
        let addresses: Vec<String> = (1..=count).map(|i| format!("10.0.0.{i}:9000")).collect();
        let mut nodes = Vec::new();
        for (i, address) in addresses.iter().enumerate() {
            let skew = rng.between(0, 2 * plan.skew);
            let clock = Clock::new(rng.below(1000 * SECOND), 1_000_000 + skew - plan.skew);
            let local_node = Identity {
                id: i as u64 + 1,
                address: address.clone(),
            };
            let mut slot = Slot {
                is_c: plan.c_nodes.contains(&(i + 1)),
                ..Slot::new(local_node, clock, &plan)
            };
            if i == 0 && slot.is_c {
                slot.c_disk = CDisk::of_sole_voter();
            }
            nodes.push(slot);
        }
        let shared = Rc::new(RefCell::new(Shared {
            ids: (1..).take(addresses.len()).collect(),
            addresses,
            bursts: plan.bursts,
            verbose,
            ..Shared::default()
        }));
        let mut world = World {
            plan,
            seed,
            now: 0,
            reading: rng.aside(1),
            program_reads_done: 0,
            last_committed: (0, 0),
            read_memory: reads::ReadMemory::default(),
            rng,
            events: Events::default(),
            nodes,
            net: Net::default(),
            tasks: Vec::new(),
            shared,
            vfs,
            checks: vec![Checks::default(), Checks::default()],
            c_library_machines: BTreeSet::new(),
            faults: BTreeMap::new(),
            sites: BTreeMap::new(),
            verbose,
            hash: seed,
            phase_since: 0,
            single_follower: None,
            scenarios: Default::default(),
            disturbance: Default::default(),
            terms: None,
            leaderless: 0,
            led: false,
            progress: [(0, 0); 2],
            majority_since: 0,
            shares: BTreeMap::new(),
            workers: 0,
            failures: Vec::new(),
        };
        for i in 0..count {
            let at = world.rng.below(50 * MS);
            world.nodes[i].booting = true;
            world.at(at, Event::Boot(i));
        }
        world.spawn_admin();
        world.after(10 * MS, Event::Phase);
        world
    }

    /// Returns the nodes that belong to the cluster.
    pub(crate) fn members(&self) -> &[Slot] {
        &self.nodes[..self.plan.nodes]
    }

    /// Returns the processes of those members that run dq.
    fn processes(&self) -> impl Iterator<Item = &Process> {
        let members = self.members().iter();
        members.filter_map(|slot| slot.process.as_deref())
    }

    pub(crate) fn at(&mut self, time: u64, event: Event) {
        self.events.push(time.max(self.now), event);
    }

    pub(crate) fn after(&mut self, micros: u64, event: Event) {
        self.at(self.now + micros, event);
    }

    /// Defers an action for a node's current incarnation.
    pub(crate) fn defer(&mut self, micros: u64, node: usize, later: Deferred) {
        let incarnation = self.nodes[node].incarnation;
        self.after(micros, Event::Deferred(node, incarnation, Box::new(later)));
    }

    /// Prints a trace line in verbose mode.
    pub(crate) fn trace(&self, line: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>12.6} {}", self.now as f64 / 1e6, line());
        }
    }

    /// Adds an event to the run's hash.
    fn note(&mut self, kind: u64, words: &[u64]) {
        for word in [self.now, kind].iter().chain(words) {
            self.hash = mix(self
                .hash
                .wrapping_add(*word)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15));
        }
    }

    pub(crate) fn fail(&mut self, why: String) {
        self.trace(|| format!("WRONG: {why}"));
        if self.failures.len() < 10 {
            self.failures.push(why);
        }
    }

    fn fail_at(&mut self, node: usize, why: &str) {
        self.fail(format!("node {}: {why}", node + 1));
    }

    /// Fails the run if a node's check failed.
    fn require(&mut self, node: usize, checked: Result<(), String>) {
        if let Err(why) = checked {
            self.fail_at(node, &why);
        }
    }

    /// Runs to the end, or to the first failure.
    pub(crate) fn run(&mut self) {
        if self.plan.faults == [Fault::RepeatedRecovery] {
            return self.run_recoveries();
        }
        if let Some(Err(why)) = self.plan.departure.map(|it| self.run_departure(it)) {
            return self.fail(why);
        }
        while let Some((time, event)) = self.events.pop() {
            self.now = time;
            crate::trace::set_time(time);
            self.handle(event);
            if !self.failures.is_empty() || self.shared.borrow().phase == Phase::Done {
                return;
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            // These belong to an earlier incarnation.
            Event::Mail(node, incarnation, _)
            | Event::Deferred(node, incarnation, _)
            | Event::Disk(node, incarnation)
            | Event::Redial(node, incarnation)
                if self.nodes[node].incarnation != incarnation => {}
            Event::Mail(node, _, mail) => self.post(node, *mail),
            Event::Deferred(node, _, later) => self.later(node, *later),
            Event::Disk(node, _) => self.disk_done(node),
            Event::Redial(node, _) => self.redial(node),
            Event::Turn(node) => self.turn(node),
            Event::Deliver(link, lane) => self.deliver(link, lane),
            Event::Broken(link, end) => self.broken(link, end),
            Event::ClientDialled(client, link, up) => self.client_dialled(client, link, up),
            Event::Wake(client) => self.wake(client),
            Event::Boot(node) => self.boot(node),
            Event::Fault => self.fault(),
            Event::FollowUp(FollowUp::HealPartition(cut)) => {
                self.trace(|| "a partition heals".to_owned());
                self.net.heal(cut);
            }
            Event::FollowUp(FollowUp::ResumeDisk(number)) => self.end_single_follower(number),
            Event::FollowUp(FollowUp::Guest) => self.end_guest(),
            Event::FollowUp(FollowUp::Space(node)) => {
                self.nodes[node].disk.set_space(None);
                self.nodes[node].c_disk.full = false;
            }
            Event::FollowUp(FollowUp::Power(node)) => {
                let chaos = self.shared.borrow().phase == Phase::Chaos;
                if chaos && self.nodes[node].runs() {
                    self.crash(node, Crash::Blackout);
                }
            }
            Event::ProgramRead => self.program_reads(),
            Event::Phase => self.next_phase(),
        }
    }

    fn later(&mut self, node: usize, later: Deferred) {
        match later {
            Deferred::Job(conn, job) => {
                let finished = self.run_job(None, *job);
                self.post(node, Mail::Input(Input::Finished(conn, finished)));
            }
            Deferred::Snapshot(meta, databases) => self.snapshot_due(node, meta, databases),
            Deferred::CSnapshot(meta, databases) => self.c_snapshot_due(node, meta, databases),
            Deferred::CSendSnapshot(to, address, term) => {
                self.c_send_snapshot(node, to, &address, term);
            }
            Deferred::SendSnapshot(to, address, term, meta) => {
                self.send_snapshot(node, to, &address, term, meta);
            }
            Deferred::Dialled(to, attempt) => self.dialled(node, to, attempt),
            Deferred::Responded(to, attempt, theirs) => {
                self.connect(node, to, attempt, Some(theirs))
            }
            Deferred::Lease(bound_ms) => self.lease_due(node, bound_ms),
            Deferred::Discovery => self.search(node),
            Deferred::Space => self.check_free_space(node),
            Deferred::RecheckCluster(address) => self.recheck_cluster(node, &address),
        }
    }
}
