//! The parameters of a simulation run: cluster shape, timing and fault mix.

use dq_wire::{Configuration, Role};

use super::targeted::{Rule, TARGETED, aim};
use crate::ReadMode;
use crate::testing::rng::Rng;

/// Microseconds per millisecond.
pub const MS: u64 = 1000;

/// The default election timeout and heartbeat interval, ms. Drivers with these have a failure detector.
pub(super) const DEFAULT_TIMEOUTS: (u64, u64) = (3000, 500);

/// The parameters of a run, derived from its seed. Times are in microseconds unless stated otherwise.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The initial number of voters.
    pub voters: u64,
    /// The initial number of standbys. They and the spares may be promoted later.
    pub standbys: u64,
    pub spares: u64,
    /// The nodes that run C dqlite.
    pub c_nodes: Vec<u64>,
    /// Read modes. A node picks one each time it starts.
    pub modes: Vec<ReadMode>,
    /// Pairs of election timeout and heartbeat interval, in ms. A node's first start uses the first pair, and each
    /// restart a random one.
    pub timeouts: Vec<(u64, u64)>,
    /// The maximum clock drift, in thousandths.
    pub skew: u64,
    /// Whether every clock drifts by exactly the maximum.
    pub extreme: bool,
    /// After some pauses, nodes use a stale time for a few inputs. This models reading the clock once per loop
    /// iteration, which callers must not do.
    pub clock_per_turn: bool,
    /// The minimum and maximum message delay.
    pub delay: (u64, u64),
    /// Extra delays, as (from, to, delay).
    pub late: Vec<(u64, u64, u64)>,
    /// The minimum and maximum duration of a disk write.
    pub disk: (u64, u64),
    /// The minimum and maximum time to persist a new lease bound.
    pub bound: (u64, u64),
    /// How many vote requests per thousand falsely set `disrupt_leader`.
    pub disrupt: u64,
    /// Nodes that, like C dqlite, neither acknowledge heartbeats nor grant leases.
    pub silent: Vec<u64>,
    /// Mean time between reads.
    pub read_interval: u64,
    /// Mean time between writes. With 0, new leaders do not write either.
    pub write_interval: u64,
    /// Mean time between bursts of faults.
    pub fault_interval: u64,
    /// The maximum time between two faults in a burst.
    pub burst: u64,
    /// The kinds of faults; a kind that is listed twice is twice as frequent.
    pub faults: Vec<Fault>,
    /// How many faults per thousand target the leader, if there is one. Such crashes hit a follower instead.
    pub at_leader: u64,
    /// Duration of the run.
    pub length: u64,
    /// How many messages per thousand reset their connection.
    pub loss: u64,
    /// Whether drivers cache only a few entries, so that lagging followers are served from disk or sent a snapshot.
    pub short_log: bool,
    /// Whether the test forges messages, after which a leader may contradict what a follower has committed.
    pub has_forgeries: bool,
    /// Entries between two snapshots, with a short log.
    pub snapshot_every: u64,
    /// Whether a node without a log asks its leader if it is a voter.
    pub inquires: bool,
    /// Whether to round-trip every message and check log matching on every entry.
    pub examines: bool,
    /// Whether to print events.
    pub verbose: bool,
}

/// Three voters, a lease almost as long as the election timeout, and a fast network.
impl Default for Plan {
    fn default() -> Plan {
        Plan {
            voters: 3,
            standbys: 0,
            spares: 0,
            c_nodes: Vec::new(),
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
            has_forgeries: false,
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
    /// A node is partitioned from all others in both directions.
    Isolate,
    /// A node receives nothing.
    Deaf,
    /// Nothing that a node sends arrives.
    Mute,
    /// Two nodes are partitioned from each other.
    Cut,
    /// All messages from one node to another are delayed.
    Hold,
    /// All messages from a node, to it, or both are delayed.
    HoldAll,
    /// A connection is reset. Its messages are lost, or arrive after those of the next connection.
    Reset,
    /// A process crashes and restarts.
    Crash,
    /// A leader is asked to transfer its leadership.
    Transfer,
    /// A server is added, removed or given another role.
    Change,
    /// The leader demotes or removes itself.
    Leave,
    /// A server is removed and comes back with an empty disk. Only in three-node clusters without other changes,
    /// because an empty server with an old id votes for any candidate that has missed two changes.
    Wipe,
    /// A voter loses its directory and comes back with the same id. Only in three-node clusters without other changes,
    /// and only once the previous victim has its log back. All nodes must also keep the same timeouts, as the manual
    /// tells operators, because the length of the lost lease is unknown.
    Lose,
    /// A disk stalls.
    SlowDisk,
    /// A process is paused while its clock keeps running.
    Pause,
    /// A machine is suspended along with its clock, which breaks leases.
    Freeze,
}

/// The faults that must never violate an invariant.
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
    /// Returns the plan for a seed: either a random one or one that targets some rule.
    pub fn new(rng: &mut Rng) -> Plan {
        if rng.chance(500) {
            let rule = *rng.pick(&TARGETED);
            Plan::targeted(rng, rule)
        } else {
            Plan::any(rng)
        }
    }

    /// Returns a plan whose faults target a rule.
    pub fn targeted(rng: &mut Rng, rule: Rule) -> Plan {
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

    /// Returns a plan for a test that injects all events itself, with every check enabled.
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

    /// Makes these nodes run C dqlite.
    pub fn with_c_nodes(mut self, ids: &[u64]) -> Plan {
        self.c_nodes = ids.to_vec();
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
        crate::testing::testutil::configuration(&(1..).zip(roles).collect::<Vec<_>>())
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
            // 45 is the most that the lease margin allows: 10% between the fastest and the slowest clock.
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
