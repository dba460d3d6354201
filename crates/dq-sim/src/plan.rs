//! The plan of a seed: the cluster, the times, the mix of faults.
//!
//! Faults hide each other if they always occur together: a cluster that is cut in two all the time never fills a log.
//! So each seed takes some kinds only, at its own rates.

use dq_raft::ReadMode;
use dq_raft::c_node::Program;
use dq_raft::rng::Rng;

pub(crate) use faults::FAULTS;
pub use faults::{Fault, PEOPLE};

mod faults;

/// Microseconds per millisecond.
pub(crate) const MS: u64 = 1000;
/// Microseconds per second.
pub(crate) const SECOND: u64 = 1000 * MS;

/// The default election timeout. Nodes with this one have a failure detector.
pub(crate) const DEFAULT_ELECTION_MS: u64 = 3000;

/// Number of kinds of clients.
const WORKLOADS: u64 = 6;

/// The plan of a run, decided by its seed. Times in microseconds unless named.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Number of nodes: 1, 3 or 5.
    pub nodes: usize,
    /// How nodes answer reads.
    pub mode: ReadMode,
    /// Election timeout, ms.
    pub election_ms: u64,
    /// Heartbeat interval, ms.
    pub heartbeat_ms: u64,
    /// `busy_timeout` of the nodes, ms.
    pub busy_timeout_ms: u64,
    /// Time after which idle transactions end that keep others waiting, ms.
    pub idle_transaction_timeout_ms: u64,
    /// Shortest and longest delay of a message.
    pub delay: (u64, u64),
    /// Shortest and longest duration of a piece of disk work.
    pub disk: (u64, u64),
    /// Entries between snapshots.
    pub snapshot_threshold: u64,
    /// Entries kept before a snapshot.
    pub snapshot_trailing: u64,
    /// Size of log segments.
    pub segment_size: u64,
    /// Statements of a thousand that run on a worker and take longer.
    pub deferred: u64,
    /// Longest duration of those.
    pub deferred_for: u64,
    /// Largest deviation of a clock's rate, in parts per million.
    pub skew: u64,
    /// Clients of each workload.
    pub clients: usize,
    /// Clients that stay on their connection when leadership is lost there.
    pub loyal: usize,
    /// Mean pause between a client's operations.
    pub think: u64,
    /// Clients are busy at the same times: for the second duration in every first.
    pub bursts: (u64, u64),
    /// The membership changes all the time.
    pub churn: bool,
    /// The membership shrinks to one voter and grows again, all the time.
    pub alone: bool,
    /// Only the first node votes, the others are standbys.
    pub standbys: bool,
    /// Numbers, from 1, of the nodes of C dqlite. If the first node is one, it has begun the cluster.
    pub c_nodes: Vec<usize>,
    /// Those among them that run an early release of dq instead.
    pub early_nodes: Vec<(usize, Program)>,
    /// Nodes restart with other timeouts.
    pub retuned: bool,
    /// Faults of a thousand that hit the leader, if there is one.
    pub at_leader: u64,
    /// Duration of the phase with faults.
    pub chaos: u64,
    /// Time from the start of that phase to the first fault.
    pub first_fault: u64,
    /// Mean time between two faults.
    pub fault_interval: u64,
    /// The kinds of faults; a kind that is listed twice is twice as frequent.
    pub faults: Vec<Fault>,
    /// Pieces of a thousand of an answer that a client leaves unread for a while. If any, there is a client that reads
    /// much.
    pub slow_reading: u64,
    /// Appends of a thousand that begin earlier than necessary, as those of C dqlite may.
    pub overlaps: u64,
    /// Clients that interrupt their requests.
    pub interrupts: usize,
    /// Clients that do not wait for an answer before they send the next request.
    pub pipelines: usize,
    /// Programs read in the processes of their nodes.
    pub program_reads: bool,
    /// Bounds on the memory of nodes.
    pub limits: Limits,
    /// Faults hit only a minority of the nodes, and for long: the others have to keep working.
    pub spares_majority: bool,
    /// Faults hit the disk of the leader only, and for long.
    pub leaders_disks: bool,
    /// The leader assigns the roles of the members.
    pub roles: bool,
    /// Nodes start with the defaults of the C library, which go-dqlite has as well: a damaged end of the log is set aside,
    /// reads rely on leases, writers wait for transactions, the first node begins its cluster at once, and the cluster has
    /// no identity. Otherwise the defaults are those of the program and the Rust library.
    pub c_library: bool,
    /// All nodes are started with `--peers` and the addresses of all. Otherwise the others join, and node 1 knows no
    /// address: it begins a cluster unless another node contacts it first.
    pub peers: bool,
    /// The first node writes more log than fits into one message before the others are added.
    pub early_log: bool,
    /// Questions of a thousand for a node's cluster that get no answer; as many answers are late.
    pub lost_questions: u64,
}

/// Bounds on the memory of nodes.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Bytes of the log.
    pub log: u64,
    /// Bytes of a leader's entries that are not durable.
    pub unstored: u64,
    /// Bytes executed and not applied.
    pub ahead: usize,
    /// Bytes of requests, and of answers.
    pub clients: usize,
    /// Bytes of snapshots and messages that arrive from other nodes.
    pub peers: usize,
    /// Bytes of old pages that readers need.
    pub old_pages: usize,
    /// Bytes of a transaction above which it takes several entries, each of half as many or a page.
    pub pieces: usize,
}

impl Default for Limits {
    /// The bounds of real nodes, except the log's, which is so low that followers are often served from disk.
    fn default() -> Limits {
        Limits {
            log: 64 << 10,
            unstored: 64 << 20,
            ahead: 64 << 20,
            clients: 256 << 20,
            peers: 64 << 20,
            old_pages: 256 << 20,
            pieces: 256 << 20,
        }
    }
}

impl Limits {
    /// Returns bounds of which some are low enough to be reached.
    fn new(rng: &mut Rng) -> Limits {
        let all = Limits::default();
        Limits {
            log: *rng.pick(&[0, all.log, all.log, 1 << 20]),
            unstored: *rng.pick(&[32 << 10, 256 << 10, all.unstored]),
            ahead: *rng.pick(&[16 << 10, 128 << 10, all.ahead]),
            clients: *rng.pick(&[16 << 10, 256 << 10, all.clients, all.clients]),
            peers: *rng.pick(&[8 << 10, 64 << 10, all.peers]),
            old_pages: *rng.pick(&[128 << 10, 1 << 20, all.old_pages]),
            pieces: *rng.pick(&[4 << 10, 16 << 10, all.pieces, all.pieces]),
        }
    }
}

impl Plan {
    /// Returns the plan of a seed.
    pub fn new(rng: &mut Rng) -> Plan {
        // A generator of its own, so that the seeds of earlier reports keep their meaning.
        let limits = Limits::new(&mut rng.aside(1));
        let spares = rng.aside(3).chance(150);
        let peers = rng.aside(4).chance(500);
        let program_reads = rng.aside(5).chance(300);
        let c_library = rng.aside(6).chance(350);
        let lost_questions = *rng.aside(7).pick(&[0, 0, 0, 300]);
        let nodes = *rng.pick(&[1, 3, 3, 3, 3, 5]);
        let mode = match *rng.pick(&[ReadMode::Quorum, ReadMode::Quorum, ReadMode::Lease]) {
            _ if c_library => ReadMode::Lease,
            mode => mode,
        };
        let election_ms = *rng.pick(&[150, 300, 1000, 3000]);
        let delay_max = (*rng.pick(&[300, 2 * MS, 10 * MS])).min(election_ms * MS / 15);
        let mut faults: Vec<Fault> = FAULTS
            .into_iter()
            .filter(|_| rng.chance(400))
            // A lease relies on clocks that do not jump.
            .filter(|fault| *fault != Fault::ClockJump || mode != ReadMode::Lease)
            .collect();
        if faults.is_empty() {
            faults.push(Fault::Kill);
        }
        let shape = rng.below(1000);
        if shape >= SHAPES_END {
            faults.extend(damages(rng.aside(2), nodes));
        }
        let snapshot_threshold = *rng.pick(&[8, 30, 100, 1024]);
        let clients = *rng.pick(&[1, 2, 4]);
        let think = *rng.pick(&[MS, 5 * MS, 40 * MS]);
        let disk_max = *rng.pick(&[100, 2 * MS, 20 * MS]);
        let chaos = rng.between(6, 20) * election_ms * MS;
        // The number of operations is limited: more of the same finds little, and the time is better spent on other
        // seeds.
        let operations = *rng.pick(&[150, 500, 500, 2000]);
        let one = think + 2 * delay_max + disk_max;
        let period = election_ms * MS;
        let busy = period * operations * one / (chaos * WORKLOADS * clients as u64);
        let mut later = rng.aside(3);
        if later.chance(250) {
            faults.push(Fault::Confide);
        }
        let interrupts = usize::from(later.chance(250));
        let overlaps = *later.pick(&[0, 0, 0, 200]);
        let idle_transaction_timeout_ms = *later.pick(&[0, 0, 20, 500]);
        let mut plan = Plan {
            nodes,
            mode,
            election_ms,
            heartbeat_ms: election_ms / *rng.pick(&[6, 10]),
            busy_timeout_ms: match *rng.pick(&[0, 0, 50, 1000]) {
                _ if c_library => 5000,
                timeout => timeout,
            },
            idle_transaction_timeout_ms,
            delay: (*rng.pick(&[20, 100]), delay_max),
            disk: (30, disk_max),
            snapshot_threshold,
            snapshot_trailing: snapshot_threshold + *rng.pick(&[0, 10, 500]),
            segment_size: *rng.pick(&[32 << 10, 64 << 10, 256 << 10]),
            deferred: *rng.pick(&[0, 50, 500]),
            deferred_for: *rng.pick(&[MS, 20 * MS, 2 * election_ms * MS]),
            skew: *rng.pick(&[0, 1000, 40_000]),
            clients,
            loyal: *rng.pick(&[1, 1, 3]),
            think,
            bursts: (period, busy.clamp(4 * MS, period)),
            churn: shape < 250,
            alone: (250..350).contains(&shape),
            standbys: (350..SHAPES_END).contains(&shape),
            c_nodes: (2..=nodes).filter(|_| rng.chance(200)).collect(),
            early_nodes: Vec::new(),
            retuned: election_ms >= 1000 && rng.chance(300),
            at_leader: *rng.pick(&[0, 500, 800]),
            chaos,
            first_fault: 1,
            fault_interval: rng.between(election_ms / 4, election_ms * 2) * MS,
            faults,
            slow_reading: *rng.pick(&[0, 0, 500]),
            limits,
            overlaps,
            interrupts,
            pipelines: 2,
            program_reads,
            spares_majority: false,
            leaders_disks: false,
            roles: false,
            c_library,
            peers,
            early_log: false,
            lost_questions,
        };
        let mut others = rng.aside(6);
        plan.choose_programs(&mut others);
        if spares && plan.can_spare_majority() {
            plan.spare_majority();
            if others.chance(400) {
                plan.hit_disks_of_leaders();
            }
        }
        if later.chance(250) {
            plan.faults.push(Fault::Stop);
        }
        plan
    }

    /// Returns the plan of a healthy cluster with the default settings, whose leader is hit by these faults.
    pub fn with_default_timeouts(rng: &mut Rng, faults: &[Fault]) -> Plan {
        Plan {
            nodes: 3,
            mode: ReadMode::Quorum,
            election_ms: DEFAULT_ELECTION_MS,
            heartbeat_ms: 500,
            delay: (20, 300),
            disk: (30, 2 * MS),
            deferred_for: 20 * MS,
            clients: 1,
            think: 40 * MS,
            bursts: (5 * SECOND, 300 * MS),
            churn: false,
            alone: false,
            standbys: false,
            c_nodes: Vec::new(),
            early_nodes: Vec::new(),
            retuned: false,
            at_leader: 1000,
            chaos: 30 * SECOND,
            first_fault: if faults.is_empty() { 3600 } else { 1 } * SECOND,
            fault_interval: 500 * MS,
            faults: faults.to_vec(),
            slow_reading: 0,
            limits: Limits::default(),
            spares_majority: false,
            leaders_disks: false,
            c_library: false,
            lost_questions: 0,
            ..Plan::new(rng)
        }
    }

    /// Returns the plan of a seed in which operators repeat one mistake, among some other faults.
    pub fn with_people(rng: &mut Rng, mistake: Fault) -> Plan {
        let mut plan = Plan::new(rng);
        plan.nodes = plan.nodes.max(3);
        (plan.churn, plan.alone, plan.standbys) = (false, false, false);
        plan.c_nodes = Vec::new();
        // Its first node would begin another cluster on an empty directory.
        plan.c_library = false;
        plan.faults.retain(|fault| FAULTS.contains(fault));
        plan.add_mistake(mistake);
        plan
    }

    /// Adds an operator's mistake, half as frequent as all other faults together.
    pub fn add_mistake(&mut self, mistake: Fault) {
        match mistake {
            // A lease relies on clocks that do not jump.
            Fault::OtherOptions => self.faults.retain(|fault| *fault != Fault::ClockJump),
            Fault::LongAbsence => return self.leave_roles_to_leader(),
            Fault::StuckStandby => {
                self.leave_roles_to_leader();
                (self.nodes, self.faults) = (5, vec![mistake]);
                return;
            }
            Fault::HalfLog => {
                (self.early_log, self.peers, self.limits) = (true, true, Limits::default());
                (self.snapshot_threshold, self.snapshot_trailing) = (1 << 20, 1 << 20);
                self.faults = vec![mistake];
                return;
            }
            Fault::CopyOfSoleVoter => {
                (self.standbys, self.faults) = (true, vec![mistake]);
                return;
            }
            Fault::AllDisksSlow => {
                (self.faults, self.retuned) = (vec![mistake], false);
                self.lost_questions = 0;
                return self.last_for(60 * SECOND);
            }
            Fault::FirstAlone | Fault::LeftOut | Fault::RecoverBeside => {
                self.program_reads = false;
                self.faults = vec![mistake];
                self.fault_interval = 30 * SECOND;
                return self.last_for(60 * SECOND);
            }
            // Unless node 1 knows the others, it cannot tell a cut from a missing cluster.
            Fault::LostDirectory if !self.peers => {
                self.faults = vec![mistake];
                return;
            }
            _ => {}
        }
        let count = self.faults.len().div_ceil(2);
        self.faults.extend(vec![mistake; count]);
    }

    /// Lets machines come and go while the leader assigns the roles. A machine counts as missing after some seconds.
    fn leave_roles_to_leader(&mut self) {
        self.roles = true;
        self.lost_questions = 0;
        self.faults = vec![Fault::LongAbsence];
        self.fault_interval = 20 * SECOND;
        self.last_for(200 * SECOND);
        // Tables grow in this time, and SQLite keeps more for each client that has read them.
        self.limits.clients = self.limits.clients.max(256 << 10);
    }

    /// Lets some clusters begin on another program, and some of its nodes run an early release of dq.
    fn choose_programs(&mut self, rng: &mut Rng) {
        if self.nodes > 1 && !self.standbys && rng.chance(120) {
            self.c_nodes.insert(0, 1);
            // One node has to execute SQL.
            self.c_nodes.retain(|number| *number != 2);
        }
        for number in &self.c_nodes {
            let programs = [
                Program::C,
                Program::C,
                Program::DqWithoutPieces,
                Program::DqWithPieces,
            ];
            match *rng.pick(&programs) {
                Program::C => {}
                early => {
                    // The later one takes the first one for itself, and sends it entries that end it.
                    let other = self.early_nodes.first().map(|(_, program)| *program);
                    self.early_nodes.push((*number, other.unwrap_or(early)));
                }
            }
        }
    }

    /// Returns the program of a node, by its number from 1; `None` for the real one.
    pub(crate) fn program(&self, number: usize) -> Option<Program> {
        let early = self.early_nodes.iter().find(|(early, _)| *early == number);
        let program = early.map_or(Program::C, |(_, program)| *program);
        self.c_nodes.contains(&number).then_some(program)
    }

    fn can_spare_majority(&self) -> bool {
        let changes = self.churn || self.alone || self.standbys || self.retuned;
        let damage = self.faults.iter().any(|fault| !FAULTS.contains(fault));
        self.nodes > 1 && !changes && !damage && self.c_nodes.is_empty()
    }

    /// Makes faults hit only a minority, for several times as long as the others may need to recover.
    pub fn spare_majority(&mut self) {
        self.last_for(3 * (4 * SECOND + 28 * self.election_ms * MS));
        self.spares_majority = true;
        self.lost_questions = 0;
    }

    /// Lets the disk of the leader be full, or not answer, for longer than the others need to take writes again.
    pub fn hit_disks_of_leaders(&mut self) {
        self.leaders_disks = true;
        self.faults = vec![Fault::DiskFull, Fault::HungDisk];
    }

    /// Sets the duration of faults, with as many operations as before.
    fn last_for(&mut self, chaos: u64) {
        let busy = self.bursts.1 * self.chaos / chaos;
        self.bursts.1 = busy.clamp((4 * MS).min(self.bursts.1), self.bursts.0);
        self.chaos = chaos;
    }
}

/// Plans of a thousand in which the members change, or not all of them vote.
const SHAPES_END: u64 = 430;

/// Returns the faults that damage disks, for plans in which a majority of the voters is left when one is replaced.
fn damages(mut own: Rng, nodes: usize) -> Vec<Fault> {
    let mut faults = Vec::new();
    if own.chance(350) {
        faults.push(Fault::BitRot);
    }
    // The acknowledged entries of a sole node must not be lost without a trace.
    if nodes > 1 && own.chance(250) {
        faults.push(Fault::Misdirected);
    }
    faults
}
