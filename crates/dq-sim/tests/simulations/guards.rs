//! The gate's guards hold among all faults, and stop no healthy cluster.

use std::collections::BTreeSet;

use dq_sim::{Plan, seeded};

use crate::pages::check;

#[test]
fn indexes_are_checked_and_an_empty_cluster_waits_for_its_restore() {
    let mut events = BTreeSet::new();
    for seed in 1..=std::env::var("DQ_SEEDS").map_or(8, |it| it.parse().expect("a number")) {
        let mut rng = seeded(seed);
        let report = dq_sim::run_plan(seed, Plan::with_guards(&mut rng), rng, false);
        assert!(
            report.failures.is_empty(),
            "seed {seed}: {:?}",
            report.failures
        );
        events.extend(report.sites.into_keys());
    }
    assert!(
        events.contains("index-checks") && events.contains("refused-before-restore"),
        "{events:?}"
    );
}

#[test]
fn write_that_go_repeats_after_a_crash_is_stored_once() {
    check(&["go-repeat-refused"], Plan::stress_repeats);
}
