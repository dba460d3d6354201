//! Programs that read in the processes of their nodes see what was acknowledged, whatever happens to leaders.

use std::collections::BTreeSet;

use dq_raft::ReadMode;
use dq_sim::{Fault, Plan, seeded};

/// Runs seeds with plans in which leaders change all the time; returns how often a program has read.
#[track_caller]
fn check(mode: ReadMode, seeds: std::ops::RangeInclusive<u64>) -> u64 {
    let mut reads = 0;
    for seed in seeds {
        let mut rng = seeded(seed);
        let mut plan = Plan::new(&mut rng);
        plan.program_reads = true;
        plan.nodes = 3;
        plan.mode = mode;
        plan.think = 5000;
        plan.c_nodes = Vec::new();
        plan.faults = vec![
            Fault::Isolate,
            Fault::OneWay,
            Fault::Pause,
            Fault::Transfer,
            Fault::Kill,
            Fault::SlowDisk,
            Fault::PowerCut,
        ];
        let report = dq_sim::run_plan(seed, plan, rng, false);
        assert!(
            report.failures.is_empty(),
            "seed {seed}, {mode:?}: {:?}",
            report.failures
        );
        reads += report.program_reads;
    }
    reads
}

#[test]
fn in_process_reads_see_acknowledged_writes() {
    for mode in [ReadMode::Quorum, ReadMode::Lease] {
        let reads = check(mode, 1..=3);
        assert!(reads > 300, "{mode:?}: {reads} reads are too few");
    }
}

/// Runs seeds in which followers hold leases, and requires that reads have used them in every way.
#[track_caller]
fn check_leases(change: fn(&mut Plan)) {
    const EVENTS: [&str; 3] = [
        "lease-reads-beside-writes",
        "lease-reads-that-waited",
        "lease-reads-that-fell-back",
    ];
    let seeds = std::env::var("DQ_LEASE_SEEDS").map_or(2, |it| it.parse().expect("a number"));
    let mut seen = BTreeSet::new();
    for seed in 1..=seeds + 20 {
        let mut rng = seeded(seed);
        let mut plan = Plan::with_read_leases(&mut rng);
        (plan.churn, plan.alone, plan.standbys) = (false, false, false);
        change(&mut plan);
        let report = dq_sim::run_plan(seed, plan, rng, false);
        assert_eq!(report.failures, [""; 0], "seed {seed}");
        seen.extend(report.sites.into_keys());
        if seed >= seeds && EVENTS.iter().all(|event| seen.contains(*event)) {
            return;
        }
    }
    panic!("not all of {EVENTS:?} are in {seen:?}");
}

#[test]
fn leases_with_three_and_five_voters() {
    check_leases(|plan| plan.nodes = 3);
    check_leases(|plan| plan.nodes = 5);
}

#[test]
fn leases_of_standbys() {
    check_leases(|plan| (plan.standbys, plan.c_nodes) = (true, Vec::new()));
}

#[test]
fn leases_while_members_change() {
    check_leases(|plan| plan.churn = true);
    check_leases(|plan| plan.alone = true);
}

#[test]
fn leases_with_snapshots_chunks_and_deltas() {
    check_leases(|plan| {
        (plan.snapshot_threshold, plan.snapshot_trailing) = (8, 8);
        (plan.limits.chunks, plan.page_deltas) = (16 << 10, 500);
    });
}

#[test]
fn leases_beside_members_that_have_none() {
    check_leases(|plan| (plan.c_nodes, plan.without_read_leases) = (vec![2], 200));
}
