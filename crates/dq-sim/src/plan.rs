//! The parameters of a run: cluster shape, timing and fault mix.
//!
//! This is swarm testing. Faults mask each other if they always occur together (a cluster that is constantly
//! partitioned never fills its log), so each seed enables only some of them, at its own rates.

use dq_raft::ReadMode;
use dq_raft::testing::rng::Rng;

use crate::Departure;
pub(crate) use faults::FAULTS;
pub use faults::{Fault, OPERATOR_ERRORS};

mod faults;

/// Microseconds per millisecond.
pub(crate) const MS: u64 = 1000;
/// Microseconds per second.
pub(crate) const SECOND: u64 = 1000 * MS;

/// The default election timeout. Nodes with this one have a failure detector.
pub(crate) const DEFAULT_ELECTION_MS: u64 = 3000;

/// Number of kinds of clients.
const WORKLOADS: u64 = 6;

/// The parameters of a run, generated from its seed. Times are in microseconds unless stated otherwise.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Number of nodes: 1, 3 or 5, except in some departures.
    pub nodes: usize,
    /// How nodes confirm reads.
    pub mode: ReadMode,
    /// Election timeout, ms.
    pub election_ms: u64,
    /// Heartbeat interval, ms.
    pub heartbeat_ms: u64,
    /// `busy_timeout` of the nodes, ms.
    pub busy_timeout_ms: u64,
    /// Nodes refresh stale transactions.
    pub refresh_transactions: bool,
    /// Nodes report changed rows before earlier commits are durable.
    pub early_results: bool,
    /// Timeout for an idle transaction that blocks others, ms.
    pub idle_transaction_timeout_ms: u64,
    /// Shortest and longest delay of a message.
    pub delay: (u64, u64),
    /// Shortest and longest duration of a disk write.
    pub disk: (u64, u64),
    /// Entries between snapshots.
    pub snapshot_threshold: u64,
    /// Entries kept before a snapshot.
    pub snapshot_trailing: u64,
    /// Snapshots are checkpoints, whose pages the disk damages now and then.
    pub checkpoints: bool,
    /// Size of log segments.
    pub segment_size: u64,
    /// Per mille of statements that are moved to a worker and take longer.
    pub deferred: u64,
    /// Longest duration of those.
    pub deferred_for: u64,
    /// Largest deviation of a clock's rate, in parts per million.
    pub skew: u64,
    /// Clients of each workload.
    pub clients: usize,
    /// Number of sticky clients, which stay on their connection when its node loses leadership.
    pub loyal: usize,
    /// Mean pause between a client's operations.
    pub think: u64,
    /// Clients work in synchronized bursts: the period, and the busy time in each period.
    pub bursts: (u64, u64),
    /// The membership changes all the time.
    pub churn: bool,
    /// The membership shrinks to one voter and grows again, all the time.
    pub alone: bool,
    /// Only the first node votes, the others are standbys.
    pub standbys: bool,
    /// The 1-based numbers of the C dqlite nodes. If node 1 is among them, it has bootstrapped the cluster.
    pub c_nodes: Vec<usize>,
    /// Per mille of starts in which a node has page deltas turned on.
    pub page_deltas: u64,
    /// Nodes restart with other timeouts.
    pub retuned: bool,
    /// Per mille of faults that target the leader, if there is one.
    pub at_leader: u64,
    /// Duration of the phase with faults.
    pub chaos: u64,
    /// Time from the start of that phase to the first fault.
    pub first_fault: u64,
    /// Mean time between two faults.
    pub fault_interval: u64,
    /// The kinds of faults; a kind that is listed twice is twice as frequent.
    pub faults: Vec<Fault>,
    /// Per mille of response chunks that a client leaves unread for a while. If nonzero, a client also runs large
    /// queries.
    pub slow_reading: u64,
    /// Per mille of appends that overlap earlier ones, as those of C dqlite may.
    pub overlaps: u64,
    /// Clients that interrupt their requests.
    pub interrupts: usize,
    /// Number of clients that pipeline their requests.
    pub pipelines: usize,
    /// Number of clients that run their own SQLite and send page requests.
    pub page_clients: usize,
    /// Per mille of their transactions that hold the write lock for seconds, silently or with keepalives.
    pub page_stalls: u64,
    /// Per mille of their reads and commits that lose their connection.
    pub page_drops: u64,
    /// Per mille of their transactions that all make the same change, which undoes itself when it is repeated.
    pub page_flips: u64,
    /// How many of a thousand page commits keep the lock for another transaction, as with group commit.
    pub page_keeps: u64,
    /// Number of clients that lose responses and ask for their receipts.
    pub receipt_clients: usize,
    /// Number of clients whose transactions read before they write, and act on what they are told.
    pub transaction_clients: usize,
    /// Number of clients that keep asking for a token that others have seen. Each comes with an impatient writer.
    pub polling_clients: usize,
    /// Number of clients that open and repeat as go-dqlite does. No fault may come between a crash and their repeats.
    pub go_clients: usize,
    /// Nodes check indexes, and each start may bring another version of SQLite.
    pub checks_indexes: bool,
    /// The backup location belongs to another cluster, so this one takes only a restore at first.
    pub has_foreign_location: bool,
    /// Run in-process reads on the nodes.
    pub program_reads: bool,
    /// Check after every step that the holders of leases have all committed entries. Operators can break that.
    pub checks_read_leases: bool,
    /// Per mille of starts in which a node has the read mode `quorum`, and again of those in which it holds and grants no read lease.
    pub without_read_leases: u64,
    /// Bounds on the memory of nodes.
    pub limits: Limits,
    /// Faults affect only a minority of the nodes, but for a long time. The majority must keep making progress.
    pub spares_majority: bool,
    /// Faults affect only the leader's disk, for a long time.
    pub leaders_disks: bool,
    /// The leader assigns the roles of the members.
    pub roles: bool,
    /// Use the defaults of the C library and go-dqlite instead of those of `dq-server` and the Rust library: a corrupt
    /// log tail is set aside, reads use leases, writers wait for the lock, the first node bootstraps immediately, and
    /// the cluster has no identity.
    pub c_library: bool,
    /// All nodes are started with `--peers` listing every address. Otherwise the others join node 1, which knows no
    /// addresses and bootstraps a cluster unless another node contacts it first.
    pub peers: bool,
    /// The first node writes more log than fits into one message before the others are added.
    pub early_log: bool,
    /// Per mille of cluster discovery probes that get no response. As many responses again are delayed.
    pub lost_questions: u64,
    /// After [`Fault::LeftOut`], the recovered node has a new id, so its identity names none of the others' members.
    pub new_id_after_recovery: bool,
    /// A scenario that runs instead of the faults.
    pub departure: Option<Departure>,
    /// How many nodes are capped at standby. They are the last ones.
    pub capped: usize,
    /// The nodes' weights, if they have any.
    pub weights: Vec<u64>,
    /// The number of voters that role management maintains.
    pub voters: usize,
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
    /// Bytes of requests and of responses.
    pub clients: usize,
    /// Bytes of snapshots and messages that arrive from other nodes.
    pub peers: usize,
    /// Bytes of old pages that readers need.
    pub old_pages: usize,
    /// A transaction larger than this is split into chunks of half this size, but at least a page.
    pub chunks: usize,
    /// Bytes of receipts.
    pub receipts: usize,
}

impl Default for Limits {
    /// The production limits, except that the log cache is so small that followers are often served from disk.
    fn default() -> Limits {
        Limits {
            log: 64 << 10,
            unstored: 64 << 20,
            ahead: 64 << 20,
            clients: 256 << 20,
            peers: 64 << 20,
            old_pages: 256 << 20,
            chunks: 256 << 20,
            receipts: 16 << 20,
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
            chunks: *rng.pick(&[4 << 10, 16 << 10, all.chunks, all.chunks]),
            receipts: all.receipts,
        }
    }
}

impl Plan {
    /// Returns the plan of a seed.
    pub fn new(rng: &mut Rng) -> Plan {
        // Draw from separate PRNG streams, so that existing seeds keep generating the same plans.
        let limits = Limits::new(&mut rng.aside(1));
        let spares = rng.aside(3).chance(150);
        let peers = rng.aside(4).chance(500);
        let program_reads = rng.aside(5).chance(300);
        let c_library = rng.aside(6).chance(350);
        let lost_questions = *rng.aside(7).pick(&[0, 0, 0, 300]);
        let page_deltas = *rng.aside(8).pick(&[0, 0, 500, 1000]);
        let early_results = rng.aside(9).chance(400);
        let refresh_transactions = rng.aside(10).chance(500);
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
            faults.extend(corruption_faults(rng.aside(2), nodes));
        }
        let snapshot_threshold = *rng.pick(&[8, 30, 100, 1024]);
        let clients = *rng.pick(&[1, 2, 4]);
        let think = *rng.pick(&[MS, 5 * MS, 40 * MS]);
        let disk_max = *rng.pick(&[100, 2 * MS, 20 * MS]);
        let chaos = rng.between(6, 20) * election_ms * MS;
        // Cap the number of operations, since CPU time is better spent on more seeds than on longer runs.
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
            refresh_transactions,
            early_results,
            idle_transaction_timeout_ms,
            delay: (*rng.pick(&[20, 100]), delay_max),
            disk: (30, disk_max),
            snapshot_threshold,
            snapshot_trailing: snapshot_threshold + *rng.pick(&[0, 10, 500]),
            checkpoints: false,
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
            page_deltas,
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
            page_clients: 0,
            page_stalls: 0,
            page_drops: 0,
            page_flips: 0,
            page_keeps: 0,
            receipt_clients: 0,
            transaction_clients: 0,
            polling_clients: 0,
            go_clients: 0,
            checks_indexes: false,
            has_foreign_location: false,
            program_reads,
            checks_read_leases: false,
            without_read_leases: 0,
            spares_majority: false,
            leaders_disks: false,
            roles: false,
            c_library,
            peers,
            early_log: false,
            lost_questions,
            new_id_after_recovery: false,
            departure: None,
            capped: 0,
            weights: Vec::new(),
            voters: 3,
        };
        let mut others = rng.aside(6);
        plan.choose_first_node(&mut others);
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
            page_deltas: 0,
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

    /// Returns the plan of a cluster with the default settings, whose nodes leave in this way.
    pub fn with_departure(rng: &mut Rng, departure: Departure) -> Plan {
        let has_timeout = departure != Departure::DeadHolderWithoutTimeout;
        let (nodes, c_nodes) = departure.nodes();
        let (mut capped, mut weights) = (0, Vec::new());
        if let Departure::BesideCapped(_) = departure {
            capped = rng.between(1, 2) as usize;
            weights.extend((0..nodes).map(|_| rng.between(0, 2)));
        }
        Plan {
            nodes: nodes + capped,
            capped,
            weights,
            voters: if capped > 0 && nodes == 5 {
                *rng.pick(&[3, 5])
            } else {
                3
            },
            c_nodes,
            roles: true,
            mode: *rng.pick(&[ReadMode::Quorum, ReadMode::Lease]),
            busy_timeout_ms: 5000,
            idle_transaction_timeout_ms: if has_timeout { 60_000 } else { 0 },
            think: 500 * MS,
            // They can keep a standby from catching up for seconds.
            overlaps: 0,
            pipelines: 0,
            loyal: 1,
            interrupts: 0,
            program_reads: false,
            checks_read_leases: false,
            without_read_leases: 0,
            snapshot_threshold: 100,
            snapshot_trailing: 500,
            bursts: (SECOND, SECOND),
            chaos: 0,
            departure: Some(departure),
            ..Plan::with_default_timeouts(rng, &[])
        }
    }

    /// Returns the plan of a cluster of servers whose disks are damaged again and again, amid crashes and partitions.
    pub fn with_rebuilds(rng: &mut Rng) -> Plan {
        let faults = [
            Fault::BitRot,
            Fault::BitRot,
            Fault::Kill,
            Fault::PowerCut,
            Fault::Isolate,
        ];
        Plan {
            nodes: *rng.pick(&[3, 3, 5]),
            peers: rng.chance(500),
            election_ms: 300,
            heartbeat_ms: 50,
            snapshot_threshold: *rng.pick(&[30, 1024]),
            snapshot_trailing: 30,
            think: 100 * MS,
            at_leader: 500,
            chaos: 20 * SECOND,
            fault_interval: 200 * MS,
            ..Plan::with_default_timeouts(rng, &faults)
        }
    }

    /// Returns the plan of a seed, with page clients in addition to the others.
    pub fn with_page_clients(rng: &mut Rng) -> Plan {
        let mut plan = Plan::new(rng);
        plan.page_clients = *rng.pick(&[2, 4, 8]);
        plan.page_stalls = *rng.pick(&[0, 0, 20, 100]);
        plan.page_drops = *rng.pick(&[0, 50, 300]);
        plan.page_flips = *rng.pick(&[0, 300, 950]);
        plan.page_keeps = *rng.aside(1).pick(&[0, 300, 700]);
        plan
    }

    /// Makes page clients send identical commits and lose their connections, amid frequent snapshots and failovers.
    pub fn stress_page_resumption(&mut self) {
        (self.page_clients, self.clients, self.loyal, self.pipelines) = (12, 0, 0, 0);
        (self.page_drops, self.page_flips) = (300, 900);
        (self.snapshot_threshold, self.snapshot_trailing) = (8, 8);
        (self.election_ms, self.heartbeat_ms) = (150, 15);
        (self.chaos, self.first_fault) = (8000 * MS, 1);
        (self.think, self.bursts) = (40 * MS, (MS, MS));
        (self.fault_interval, self.at_leader) = (400 * MS, 700);
        self.faults = vec![Fault::Isolate, Fault::Kill, Fault::Transfer, Fault::Pause];
    }

    /// Returns the plan of a seed, with clients that ask for receipts in addition to the others.
    pub fn with_receipts(rng: &mut Rng) -> Plan {
        let mut plan = Plan::new(rng);
        plan.receipt_clients = *rng.pick(&[2, 4, 8]);
        plan.limits.receipts = *rng.pick(&[1 << 10, 8 << 10, plan.limits.receipts]);
        plan
    }

    /// Leaves only clients that ask for receipts, amid frequent snapshots and failovers.
    pub fn stress_receipts(&mut self) {
        self.stress_page_resumption();
        (self.receipt_clients, self.page_clients, self.interrupts) = (8, 0, 0);
        (self.chaos, self.program_reads) = (4000 * MS, false);
    }

    /// Leaves only clients with interactive transactions, under leaders that are often deposed with commits in flight.
    pub fn stress_transactions(&mut self, refresh_transactions: bool, early_results: bool) {
        self.stress_receipts();
        (self.transaction_clients, self.receipt_clients) = (8, 0);
        self.refresh_transactions = refresh_transactions;
        (self.early_results, self.busy_timeout_ms) = (early_results, 5000);
        // A leader that holds a lease, or needs none for a transaction that it has confirmed, goes on when it is cut off.
        (self.mode, self.think) = (ReadMode::Lease, 10 * MS);
        (self.snapshot_threshold, self.snapshot_trailing) = (100, 500);
        (self.chaos, self.fault_interval) = (2000 * MS, 200 * MS);
    }

    /// Returns the plan of a seed, with the index check and another cluster's backup location.
    pub fn with_guards(rng: &mut Rng) -> Plan {
        Plan {
            checks_indexes: true,
            has_foreign_location: true,
            ..Plan::new(rng)
        }
    }

    /// Kills the leader once, among clients that repeat a write whose response they have lost.
    pub fn stress_repeats(&mut self) {
        (
            self.go_clients,
            self.clients,
            self.page_clients,
            self.loyal,
            self.pipelines,
        ) = (12, 0, 0, 0, 0);
        (self.think, self.bursts) = (10 * MS, (MS, MS));
        (self.snapshot_threshold, self.snapshot_trailing) = (1024, 1024);
        (self.faults, self.first_fault, self.fault_interval) =
            (vec![Fault::Kill], 300 * MS, 3600 * SECOND);
        self.chaos = 1000 * MS;
    }

    /// Lets clients poll leaders that are cut off, and that take longer to step down than the others take to replace them.
    pub fn stress_confirmations(&mut self) {
        self.mode = ReadMode::Quorum;
        self.polling_clients = 6;
        self.think = 10 * MS;
        self.bursts = (MS, MS);
        self.faults = vec![Fault::Isolate];
        self.first_fault = SECOND;
        self.chaos = 3000 * MS;
        // A second fault would leave no majority to replace the leader.
        self.fault_interval = 10 * SECOND;
    }

    /// Returns a plan in which followers read under leases all the time, among any faults that leave clocks and disks truthful.
    pub fn with_read_leases(rng: &mut Rng) -> Plan {
        let mut plan = Plan::new(rng);
        plan.nodes = *rng.pick(&[3, 3, 5]);
        (plan.mode, plan.c_library) = (ReadMode::Lease, false);
        (plan.program_reads, plan.checks_read_leases) = (true, true);
        plan.without_read_leases = *rng.pick(&[0, 0, 150]);
        plan.c_nodes = Vec::from_iter(rng.chance(200).then_some(2));
        // With short timeouts or long delays, little of a lease would be left to use.
        (plan.election_ms, plan.heartbeat_ms) = *rng.pick(&[(1000, 166), (3000, 500)]);
        (plan.delay, plan.think) = ((100, *rng.pick(&[300, 2 * MS])), 10 * MS);
        (plan.chaos, plan.fault_interval) = (6000 * MS, 500 * MS);
        plan.bursts = (200 * MS, 40 * MS);
        (plan.faults).retain(|fault| FAULTS.contains(fault) && *fault != Fault::ClockJump);
        plan.faults
            .extend([Fault::Isolate, Fault::Transfer, Fault::Kill]);
        plan
    }

    /// Returns a plan that injects one operator error repeatedly, among other faults.
    pub fn with_operator_error(rng: &mut Rng, mistake: Fault) -> Plan {
        let mut plan = Plan::new(rng);
        plan.nodes = plan.nodes.max(3);
        (plan.churn, plan.alone, plan.standbys) = (false, false, false);
        plan.c_nodes = Vec::new();
        // With those defaults, node 1 would bootstrap a second cluster on an empty directory.
        plan.c_library = false;
        plan.faults.retain(|fault| FAULTS.contains(fault));
        plan.add_mistake(mistake);
        plan
    }

    /// Adds an operator error, half as frequent as all other faults together.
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
            Fault::RepeatedRecovery => {
                (self.nodes, self.peers, self.limits) = (3, true, Limits::default());
                (self.snapshot_threshold, self.snapshot_trailing) = (8, 8);
                (self.segment_size, self.deferred_for) = (32 << 10, 20 * MS);
                (self.lost_questions, self.retuned, self.roles) = (0, false, false);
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
            // Unless node 1 knows the others, it cannot tell a partition from a cluster that does not exist yet.
            Fault::LostDirectory if !self.peers => {
                self.faults = vec![mistake];
                return;
            }
            _ => {}
        }
        let count = self.faults.len().div_ceil(2);
        self.faults.extend(vec![mistake; count]);
    }

    /// Takes machines down and up under automatic role management. A machine counts as offline after a few seconds.
    fn leave_roles_to_leader(&mut self) {
        self.roles = true;
        self.lost_questions = 0;
        self.faults = vec![Fault::LongAbsence];
        self.fault_interval = 20 * SECOND;
        self.last_for(200 * SECOND);
        // Tables grow during such a long run, and so does SQLite's memory for each client that reads them.
        self.limits.clients = self.limits.clients.max(256 << 10);
    }

    /// Sometimes lets a C dqlite node bootstrap the cluster.
    fn choose_first_node(&mut self, rng: &mut Rng) {
        if self.nodes > 1 && !self.standbys && rng.chance(120) {
            self.c_nodes.insert(0, 1);
            // One node has to execute SQL.
            self.c_nodes.retain(|number| *number != 2);
        }
    }

    fn can_spare_majority(&self) -> bool {
        let changes = self.churn || self.alone || self.standbys || self.retuned;
        let corrupts = self.faults.iter().any(|fault| !FAULTS.contains(fault));
        self.nodes > 1 && !changes && !corrupts && self.c_nodes.is_empty()
    }

    /// Restricts faults to a minority, for several times as long as the majority may need to recover.
    pub fn spare_majority(&mut self) {
        self.last_for(3 * (4 * SECOND + 28 * self.election_ms * MS));
        self.spares_majority = true;
        self.lost_questions = 0;
    }

    /// Makes the leader's disk fill up or hang for longer than the others need to resume accepting writes.
    pub fn hit_disks_of_leaders(&mut self) {
        self.leaders_disks = true;
        self.faults = vec![Fault::DiskFull, Fault::HungDisk];
    }

    /// Sets the duration of the fault phase, keeping the number of operations the same.
    fn last_for(&mut self, chaos: u64) {
        let busy = self.bursts.1 * self.chaos / chaos;
        self.bursts.1 = busy.clamp((4 * MS).min(self.bursts.1), self.bursts.0);
        self.chaos = chaos;
    }
}

/// Per mille of plans in which the membership changes or not all nodes vote.
const SHAPES_END: u64 = 430;

/// Picks the disk corruption faults. Only for plans where replacing one voter still leaves a majority.
fn corruption_faults(mut own: Rng, nodes: usize) -> Vec<Fault> {
    let mut faults = Vec::new();
    if own.chance(350) {
        faults.push(Fault::BitRot);
    }
    // A single-node cluster could silently lose acknowledged entries to a misdirected write.
    if nodes > 1 && own.chance(250) {
        faults.push(Fault::Misdirected);
    }
    faults
}
