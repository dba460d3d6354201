//! The plan of a seed: the cluster, the times, the mix of faults.

use dq_wire::{Configuration, Role};

use super::aimed::{AIMED, Rule, aim};
use crate::ReadMode;
use crate::c_node::Program;
use crate::rng::Rng;

/// Microseconds per millisecond.
pub const MS: u64 = 1000;

/// The default election timeout and heartbeat interval, ms. Drivers with these have a failure detector.
pub(super) const DEFAULT_TIMEOUTS: (u64, u64) = (3000, 500);

/// The plan of a run, decided by its seed. Times in microseconds unless named.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Nodes that vote at the beginning.
    pub voters: u64,
    /// Nodes that do not, but may be made voters.
    pub standbys: u64,
    pub spares: u64,
    /// The nodes that run other programs.
    pub models: Vec<(u64, Program)>,
    /// Modes of reads; every start of a node takes one of them.
    pub modes: Vec<ReadMode>,
    /// Election timeout and heartbeat interval, ms: the first start takes the first pair, every later start of a node
    /// any of them.
    pub timeouts: Vec<(u64, u64)>,
    /// Largest deviation of a clock's rate, in thousandths.
    pub skew: u64,
    /// Every clock deviates by exactly that much.
    pub extreme: bool,
    /// After some pauses, nodes go by an old time for a few inputs: they read their clocks once a turn, as no program
    /// may.
    pub clock_per_turn: bool,
    /// Shortest and longest delay of a message.
    pub delay: (u64, u64),
    /// Additional delays, each from one node to another.
    pub late: Vec<(u64, u64, u64)>,
    /// Shortest and longest duration of a piece of disk work.
    pub disk: (u64, u64),
    /// Shortest and longest time until another bound on leases is durable.
    pub bound: (u64, u64),
    /// Requests for votes of a thousand that claim to be the leader's wish.
    pub disrupt: u64,
    /// Nodes, by number, that neither acknowledge heartbeats nor grant leases, like those of C dqlite.
    pub silent: Vec<u64>,
    /// Mean time between reads.
    pub read_interval: u64,
    /// Mean time between writes; with 0 a new leader makes none either.
    pub write_interval: u64,
    /// Mean time between two groups of faults.
    pub fault_interval: u64,
    /// Longest time between two faults of a group.
    pub burst: u64,
    /// The kinds of faults; a kind that is listed twice is twice as frequent.
    pub faults: Vec<Fault>,
    /// Faults of a thousand that hit the leader, if there is one; crashes then hit the others.
    pub at_leader: u64,
    /// Duration of the run.
    pub length: u64,
    /// Messages of a thousand that break their connection.
    pub loss: u64,
    /// Drivers have room for a few entries only, so that followers that lag are served from disk, or get a snapshot.
    pub short_log: bool,
    /// Entries between two snapshots, with a short log.
    pub snapshot_every: u64,
    /// A node without a log asks its leader whether it has a vote.
    pub inquires: bool,
    /// Each message is encoded and decoded, and each entry compared with all others of its index and term.
    pub examines: bool,
    /// Events are printed.
    pub verbose: bool,
}

/// Three voters, a lease that lasts almost as long as an election timeout, and a quick network.
impl Default for Plan {
    fn default() -> Plan {
        Plan {
            voters: 3,
            standbys: 0,
            spares: 0,
            models: Vec::new(),
            modes: vec![ReadMode::Lease],
            timeouts: vec![(300, 100)],
            skew: 0,
            extreme: false,
            clock_per_turn: false,
            delay: (20, 2 * MS),
            late: Vec::new(),
            disk: (20, MS),
            bound: (20, 2 * MS),
            disrupt: 0,
            silent: Vec::new(),
            read_interval: 60 * MS,
            write_interval: 100 * MS,
            fault_interval: 150 * MS,
            burst: 20 * MS,
            faults: Vec::new(),
            at_leader: 500,
            length: 4000 * MS,
            loss: 0,
            short_log: false,
            snapshot_every: u64::MAX,
            inquires: false,
            examines: false,
            verbose: false,
        }
    }
}

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A node reaches no other, and none reaches it.
    Isolate,
    /// A node hears nothing.
    Deaf,
    /// A node is not heard.
    Mute,
    /// Two nodes do not reach each other.
    Cut,
    /// All messages from one node to another are delayed.
    Hold,
    /// All messages from a node are delayed, or to it, or both.
    HoldAll,
    /// A connection breaks; its messages are lost, or arrive after those of the next one.
    Reset,
    /// A process dies and restarts.
    Crash,
    /// A leader is asked to transfer its leadership.
    Transfer,
    /// A server gets another role, or is removed, or added.
    Change,
    /// The leader takes its own vote away.
    Leave,
    /// A server is removed and comes back with an empty disk. Only in clusters of three, and without other changes: an
    /// empty server under an old id votes for any candidate that has not heard of two changes.
    Wipe,
    /// A voter loses its directory and comes back under its id. Only in clusters of three, without other changes, and
    /// one directory at a time: the next one when the last has its log again. And only if all nodes always have the
    /// same timeouts, as operators are told: the length of the lost lease is unknown.
    Lose,
    /// A disk takes long.
    SlowDisk,
    /// A process does not run for a while; its clock continues.
    Pause,
    /// A machine stops together with its clock, which breaks a lease.
    Freeze,
}

/// All kinds that must never break an invariant.
const FAULTS: [Fault; 15] = [
    Fault::Isolate,
    Fault::Deaf,
    Fault::Mute,
    Fault::Cut,
    Fault::Hold,
    Fault::HoldAll,
    Fault::Reset,
    Fault::Crash,
    Fault::Transfer,
    Fault::Change,
    Fault::Leave,
    Fault::Wipe,
    Fault::Lose,
    Fault::SlowDisk,
    Fault::Pause,
];

impl Plan {
    /// Returns the plan of a seed: a random one, or one aimed at some rule.
    pub fn new(rng: &mut Rng) -> Plan {
        if rng.chance(500) {
            let rule = *rng.pick(&AIMED);
            Plan::aimed(rng, rule)
        } else {
            Plan::any(rng)
        }
    }

    /// Returns a plan with the faults that matter to a rule.
    pub fn aimed(rng: &mut Rng, rule: Rule) -> Plan {
        let mut plan = Plan::quick(rng);
        aim(&mut plan, rule);
        plan
    }

    /// Returns the default plan, with random faults.
    pub fn quick(rng: &mut Rng) -> Plan {
        let faults = Plan::any(rng).faults;
        Plan {
            faults,
            ..Plan::default()
        }
    }

    /// Returns a plan for a test that causes all events itself, with every check.
    pub fn calm(voters: u64) -> Plan {
        Plan {
            voters,
            modes: vec![ReadMode::Quorum],
            timeouts: vec![(300, 50)],
            delay: (0, MS),
            write_interval: 0,
            short_log: true,
            inquires: true,
            examines: true,
            ..Plan::default()
        }
    }

    /// Lets these nodes run C dqlite.
    pub fn with_c_nodes(mut self, ids: &[u64]) -> Plan {
        self.models = ids.iter().map(|id| (*id, Program::C)).collect();
        self
    }

    pub(super) fn configuration(&self) -> Configuration {
        let roles = [
            (Role::Voter, self.voters),
            (Role::Standby, self.standbys),
            (Role::Spare, self.spares),
        ];
        let roles = roles
            .into_iter()
            .flat_map(|(role, count)| (0..count).map(move |_| role));
        crate::kit::configuration(&(1..).zip(roles).collect::<Vec<_>>())
    }

    /// Returns a random plan.
    fn any(rng: &mut Rng) -> Plan {
        let voters = *rng.pick(&[1, 2, 3, 3, 3, 3, 3, 5]);
        let modes = match rng.below(8) {
            0 => vec![ReadMode::Quorum],
            1 => vec![ReadMode::Lease, ReadMode::Quorum],
            _ => vec![ReadMode::Lease],
        };
        let mut timeouts = Vec::new();
        for _ in 0..*rng.pick(&[1, 1, 3]) {
            let election = *rng.pick(&[60, 150, 300, 1000]);
            // A lease lasts three heartbeats, or a little less than the election timeout.
            timeouts.push((election, election / *rng.pick(&[2, 3, 3, 5, 10])));
        }
        let election = timeouts[0].0 * MS;
        let mut faults: Vec<Fault> = FAULTS.into_iter().filter(|_| rng.chance(400)).collect();
        let spares = *rng.pick(&[0, 0, 1, 2]);
        if (voters, spares) == (3, 0) && rng.chance(500) {
            let other = match timeouts.len() {
                1 => *rng.pick(&[Fault::Wipe, Fault::Lose]),
                _ => Fault::Lose,
            };
            faults
                .retain(|fault| !matches!(fault, Fault::Change | Fault::Leave) && *fault != other);
        } else {
            faults.retain(|fault| !matches!(fault, Fault::Wipe | Fault::Lose));
        }
        if faults.is_empty() {
            faults.push(Fault::Isolate);
        }
        let mut late = Vec::new();
        while late.len() < 3 && rng.chance(300) {
            let (from, to) = (rng.between(1, voters), rng.between(1, voters));
            late.push((from, to, rng.below(election)));
        }
        let longest = *rng.pick(&[200, 2 * MS, election / 20, election / 4]);
        Plan {
            voters,
            spares,
            modes,
            timeouts: timeouts.clone(),
            // The largest that the margin allows: a tenth between the fastest and the slowest.
            skew: *rng.pick(&[0, 0, 45]),
            extreme: rng.chance(500),
            delay: (20, longest),
            late,
            disk: (20, *rng.pick(&[100, 2 * MS, election / 4])),
            bound: (20, *rng.pick(&[2 * MS, election / 4, 4 * election])),
            disrupt: *rng.pick(&[0, 0, 300, 1000]),
            silent: (1..=voters).filter(|_| rng.chance(60)).collect(),
            read_interval: election / *rng.pick(&[4, 20]),
            write_interval: election / *rng.pick(&[1, 4, 20]),
            fault_interval: election / *rng.pick(&[1, 3]),
            burst: *rng.pick(&[2 * longest, 1000 * timeouts[0].1, election]),
            faults,
            at_leader: *rng.pick(&[0, 300, 800]),
            length: 12 * election,
            ..Plan::default()
        }
    }
}
