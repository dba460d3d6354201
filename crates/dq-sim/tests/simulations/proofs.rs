//! The requirements of reads on clocks: without them a lease makes reads stale, and a quorum does not.
//!
//! The rules of dq itself are tested by the crate `dq-mutants`, which breaks them one at a time.

use dq_raft::ReadMode;
use dq_raft::testing::cluster::{Fault, Plan, Rule};
use dq_raft::testing::coverage::Coverage;
use dq_sim::proofs;

/// Machines that stop together with their clocks, as a virtual machine may.
fn frozen(plan: &mut Plan) {
    plan.faults = vec![Fault::Freeze, Fault::Mute];
    plan.at_leader = 800;
}

/// Clocks of which some run more than half as fast again as others.
fn drifting(plan: &mut Plan) {
    plan.skew = 250;
    plan.extreme = true;
    plan.faults = vec![Fault::Isolate, Fault::Mute];
    plan.at_leader = 800;
}

/// Checks that a lease gives stale reads under this plan, with all rules intact, and a quorum does
/// not.
fn assert_only_leases_break(change: fn(&mut Plan)) {
    let run = |seed, mode| {
        proofs::run(seed, |rng| {
            let mut plan = Plan::quick(rng);
            change(&mut plan);
            plan.modes = vec![mode];
            plan
        })
    };
    let stale = |seed| run(seed, ReadMode::Lease).is_err_and(|why| why.starts_with("stale"));
    assert!((1..=2000).any(stale), "no seed produced a stale lease read");
    let mut coverage = Coverage::default();
    for seed in 1..=500 {
        coverage
            .add(&run(seed, ReadMode::Quorum).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
    }
    let enough = coverage.get("reads") > 5000 && coverage.get("reads at a deposed leader") > 50;
    assert!(enough, "too little coverage:\n{coverage}");
}

#[test]
fn stopped_clock_breaks_only_lease_reads() {
    assert_only_leases_break(frozen);
}

#[test]
fn clock_drift_breaks_only_lease_reads() {
    assert_only_leases_break(drifting);
}

#[test]
fn cached_clock_breaks_lease_reads() {
    let run = |seed, clock_per_turn| {
        let plan = |rng: &mut _| Plan {
            clock_per_turn,
            ..Plan::targeted(rng, Rule::ClockPerTurn)
        };
        proofs::run(seed, plan).err()
    };
    let stale = (1..=2000).find_map(|seed| Some((seed, run(seed, true)?)));
    let (stale, why) = stale.expect("no seed produced a stale lease read");
    assert!(why.starts_with("stale"), "{why}");
    for seed in 1..=stale {
        assert_eq!(run(seed, false), None, "seed {seed}");
    }
}
