//! Programs that read in the processes of their nodes see what was acknowledged, whatever happens to leaders.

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
