//! A few fixed seeds, and the check that a seed determines a run.

/// Runs a seed and requires that it passes.
#[track_caller]
fn check(seed: u64) -> dq_sim::Report {
    let report = dq_sim::run(seed, false);
    assert!(
        report.failures.is_empty(),
        "seed {seed}: {:?}; run `cargo run --release -p dq-sim -- --first {seed} --seeds 1 --verbose`",
        report.failures
    );
    report
}

#[test]
fn clusters_survive_a_few_fixed_seeds() {
    let mut compared = 0;
    let mut faults = 0;
    let mut deleted = 0;
    for seed in 1..=4 {
        let report = check(seed);
        compared += report.compared;
        faults += report.faults.values().sum::<u64>();
        deleted += report.deleted;
    }
    assert!(deleted > 0, "no database was deleted");
    assert!(compared > 100, "{compared} comparisons are too few");
    assert!(faults > 10, "{faults} faults are too few");
}

#[test]
fn excluded_member_without_cluster_id_exits() {
    let report =
        dq_sim::run_with_operator_error(1_798_257_621_844_387, dq_sim::Fault::LeftOut, false);
    assert!(report.failures.is_empty(), "{:?}", report.failures);
}

#[test]
fn repeated_recoveries_harm_no_cluster() {
    for seed in 1..=50 {
        let report = dq_sim::run_with_operator_error(seed, dq_sim::Fault::RepeatedRecovery, false);
        assert!(
            report.failures.is_empty(),
            "{:?}; run `dq-sim --operator-errors RepeatedRecovery --first {seed} --seeds 1 --verbose`",
            report.failures
        );
    }
}

#[test]
fn cluster_runs_are_deterministic() {
    let hashes = [check(2).hash, check(2).hash];
    assert_eq!(hashes[0], hashes[1]);
    assert_ne!(hashes[0], check(3).hash, "another seed gives another run");
}

#[test]
fn reads_are_never_stale_across_leader_changes() {
    let (coverage, failed) = dq_sim::proofs::many(1..2001, 1, None);
    assert!(
        failed.is_empty(),
        "{failed:?}; run `cargo run --release -p dq-sim -- --proofs --first SEED --seeds 1 --verbose`"
    );
    let least = [
        ("elections", 2000),
        ("reads", 50_000),
        ("reads at a deposed leader", 200),
    ];
    let enough = least
        .iter()
        .all(|(what, least)| coverage.get(what) > *least);
    assert!(enough, "too little coverage:\n{coverage}");
}

#[test]
fn driver_runs_are_deterministic() {
    let run = |seed| dq_sim::proofs::run(seed, dq_raft::testing::cluster::Plan::new);
    for seed in 1..50 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}
