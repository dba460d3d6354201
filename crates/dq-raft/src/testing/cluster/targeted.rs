//! Plans whose faults target one safety rule.
//!
//! The coincidence that exposes a broken rule occurs once in ten thousand random plans, but once in a few dozen of
//! these. They are also the most likely to find a real bug, so half of all seeds use one.

use super::plan::Fault::*;
use super::plan::{DEFAULT_TIMEOUTS, MS, Plan};
use crate::ReadMode;

/// A safety rule for read confirmation, named after the mutant that breaks it (see the `dq-mutants` crate).
/// `ClockPerTurn` is a rule for the driver's caller, and has no mutant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    NoProof,
    ForgetPromise,
    WaitNewPromise,
    PromiseUnstored,
    LowerBoundAtOnce,
    VoteDespitePromise,
    ObeyDisrupt,
    SoleVoterAtOnce,
    CoverFromAnswer,
    LeaseAfterRelease,
    ReleaseEnds,
    NoMargin,
    EchoOfAnyTerm,
    CountOneself,
    ClockPerTurn,
    StoredLease,
    OldEntryProves,
    KeepStrangers,
    ProofBeforeOwnEntry,
    SecondChange,
    AnswerWithoutLog,
    SuspectDespiteLease,
    MarkReleasesLease,
    FollowerOfAnyTerm,
    StandbyConfirms,
}

/// The rules that random plans target.
pub(super) const TARGETED: [Rule; 23] = [
    Rule::NoProof,
    Rule::ForgetPromise,
    Rule::WaitNewPromise,
    Rule::PromiseUnstored,
    Rule::LowerBoundAtOnce,
    Rule::VoteDespitePromise,
    Rule::ObeyDisrupt,
    Rule::SoleVoterAtOnce,
    Rule::CoverFromAnswer,
    Rule::LeaseAfterRelease,
    Rule::ReleaseEnds,
    Rule::NoMargin,
    Rule::EchoOfAnyTerm,
    Rule::CountOneself,
    Rule::ClockPerTurn,
    Rule::StoredLease,
    Rule::OldEntryProves,
    Rule::KeepStrangers,
    Rule::ProofBeforeOwnEntry,
    Rule::SecondChange,
    Rule::AnswerWithoutLog,
    Rule::SuspectDespiteLease,
    Rule::MarkReleasesLease,
];

/// Uses long leases, and nodes that restart with short timeouts.
fn long_leases_short_restarts(plan: &mut Plan) {
    plan.timeouts = vec![(1000, 333), (60, 20), (60, 20)];
    plan.burst = 100 * MS;
    plan.at_leader = 800;
    plan.length = 6000 * MS;
}

/// Adjusts a quick plan to target a rule.
pub(super) fn aim(plan: &mut Plan, rule: Rule) {
    match rule {
        Rule::NoProof => plan.faults = vec![Isolate, Transfer],
        Rule::ForgetPromise | Rule::WaitNewPromise => {
            long_leases_short_restarts(plan);
            plan.faults = vec![Crash, Crash, Mute, HoldAll];
        }
        Rule::PromiseUnstored => {
            long_leases_short_restarts(plan);
            plan.silent = vec![3];
            plan.bound = (20, 4000 * MS);
            plan.faults = vec![Crash, Crash, Mute];
        }
        Rule::LowerBoundAtOnce => {
            long_leases_short_restarts(plan);
            plan.silent = vec![3];
            plan.faults = vec![Crash, Crash, Crash, Isolate];
        }
        Rule::VoteDespitePromise | Rule::ObeyDisrupt => {
            long_leases_short_restarts(plan);
            plan.disrupt = 500;
            plan.faults = vec![Crash, Cut, Mute];
        }
        Rule::SoleVoterAtOnce => {
            plan.faults = vec![Change, Leave, Mute, Deaf];
            plan.at_leader = 800;
        }
        Rule::CoverFromAnswer => {
            long_leases_short_restarts(plan);
            plan.disrupt = 500;
            plan.faults = vec![SlowDisk, Hold, HoldAll, Crash, Isolate];
        }
        Rule::LeaseAfterRelease => {
            plan.faults = vec![Transfer, Mute, Deaf];
            plan.at_leader = 800;
        }
        Rule::ReleaseEnds => {
            plan.faults = vec![Transfer, Deaf];
            plan.at_leader = 800;
            plan.read_interval = 30 * MS;
            plan.length = 2000 * MS;
        }
        Rule::NoMargin => {
            long_leases_short_restarts(plan);
            plan.skew = 50;
            plan.extreme = true;
            plan.silent = vec![3];
            plan.disrupt = 1000;
            plan.faults = vec![Crash, Cut, Isolate];
        }
        Rule::EchoOfAnyTerm => {
            plan.modes = vec![ReadMode::Quorum];
            plan.read_interval = 3 * MS;
            plan.write_interval = 10 * MS;
            // Messages from node 2 to node 1 arrive a few leaderships later.
            plan.late = vec![(2, 1, 150 * MS), (3, 1, 20 * MS)];
            plan.burst = 40 * MS;
            plan.fault_interval = 10 * MS;
            plan.faults = vec![Transfer];
            plan.length = 2000 * MS;
        }
        Rule::FollowerOfAnyTerm | Rule::StandbyConfirms => {
            // The standby learns late of a new leader.
            plan.standbys = 1;
            plan.late = (1..=3).map(|from| (from, 4, 40 * MS)).collect();
            plan.modes = vec![ReadMode::Quorum];
            plan.faults = vec![Isolate, Deaf, Transfer, Change];
            plan.at_leader = 800;
        }
        Rule::CountOneself => {
            plan.faults = vec![Leave, Change, Mute, Deaf, Transfer];
            plan.at_leader = 800;
        }
        Rule::ClockPerTurn => {
            plan.faults = vec![Pause, Pause, Mute];
            plan.at_leader = 800;
        }
        Rule::StoredLease => {
            // Node 3 has granted no lease. When it is the only other voter left, the others find out late.
            plan.silent = vec![3];
            plan.late = vec![(3, 1, 20 * MS), (3, 2, 20 * MS)];
            plan.timeouts = vec![(1000, 333)];
            plan.faults = vec![Change, Leave];
            plan.at_leader = 400;
            plan.length = 8000 * MS;
        }
        Rule::OldEntryProves => {
            plan.modes = vec![ReadMode::Quorum];
            // The others do not acknowledge heartbeats, so only a new entry can confirm node 2. Node 1 is soon known to
            // be up to date, and is elected while most acknowledgements are still in flight.
            plan.voters = 5;
            plan.silent = vec![1, 3, 4, 5];
            plan.late = vec![
                (1, 2, 40 * MS),
                (3, 2, 90 * MS),
                (4, 2, 90 * MS),
                (5, 2, 90 * MS),
            ];
            plan.read_interval = 20 * MS;
            plan.write_interval = 20 * MS;
            plan.burst = 200 * MS;
            plan.fault_interval = 100 * MS;
            plan.faults = vec![Transfer];
        }
        Rule::KeepStrangers => {
            long_leases_short_restarts(plan);
            plan.silent = vec![3];
            plan.disrupt = 1000;
            plan.burst = 50 * MS;
            plan.faults = vec![Wipe, Wipe, Wipe, Mute, HoldAll, Crash];
            plan.at_leader = 300;
            plan.length = 4000 * MS;
        }
        Rule::ProofBeforeOwnEntry => {
            plan.modes = vec![ReadMode::Quorum];
            plan.disk = (20, 40 * MS);
            plan.write_interval = 20 * MS;
            plan.faults = vec![Transfer, Isolate];
        }
        Rule::SecondChange => {
            plan.spares = 1;
            plan.modes = vec![ReadMode::Quorum];
            plan.burst = 5 * MS;
            plan.faults = vec![Change, Change, Isolate];
            plan.at_leader = 300;
        }
        Rule::SuspectDespiteLease | Rule::MarkReleasesLease => {
            // With these timeouts, a partition may look like a crash, which is suspected while leases still run.
            plan.timeouts = vec![DEFAULT_TIMEOUTS];
            plan.modes = vec![ReadMode::Lease, ReadMode::Lease, ReadMode::Quorum];
            plan.faults = vec![Isolate, Mute, Crash];
            plan.at_leader = 900;
            (plan.burst, plan.fault_interval) = (2000 * MS, 1000 * MS);
            (plan.read_interval, plan.write_interval) = (300 * MS, 300 * MS);
            plan.length = 16_000 * MS;
        }
        Rule::AnswerWithoutLog => {
            // A paused leader resumes without knowing that it was deposed. Node 3 learns late that node 2 is the
            // leader.
            plan.late = vec![(2, 3, 60 * MS)];
            plan.write_interval = 10 * MS;
            plan.burst = 100 * MS;
            plan.faults = vec![Lose, Pause, Cut];
            plan.length = 8000 * MS;
        }
    }
}
