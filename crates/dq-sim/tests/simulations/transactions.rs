//! Transactions that read before they write stay serializable through elections.

use std::collections::BTreeSet;

use dq_sim::{Plan, seeded};

fn check(refresh_transactions: bool, early_results: bool) {
    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|it| it.parse().expect("a number"))
    };
    let first = number("DQ_SEED").unwrap_or(1);
    let end = first + number("DQ_SEEDS").unwrap_or(4);
    let mut missing =
        BTreeSet::from(["conflict", "lost-after-a-count"].map(|it| format!("transaction-{it}")));
    let refreshed = "transaction-refreshed";
    missing.extend(refresh_transactions.then(|| refreshed.to_owned()));
    // Any change to the node moves the rare events to other seeds.
    for seed in first..end + 50 {
        if seed >= end && missing.is_empty() {
            break;
        }
        let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
        plan.stress_transactions(refresh_transactions, early_results);
        let report = dq_sim::run_plan(seed, plan, seeded(!seed), false);
        let failures = &report.failures;
        assert!(failures.is_empty(), "seed {seed}: {failures:?}");
        assert!(refresh_transactions || !report.sites.contains_key(refreshed));
        missing.retain(|event| !report.sites.contains_key(event));
    }
    assert!(missing.is_empty(), "no seed has {missing:?}");
}

#[test]
fn transactions_see_only_committed_data() {
    check(false, false);
}

#[test]
fn refreshed_transactions_see_only_committed_data() {
    check(true, false);
}

#[test]
fn transactions_with_early_results_end_only_on_committed_data() {
    check(false, true);
}

#[test]
fn refreshed_transactions_with_early_results_end_only_on_committed_data() {
    check(true, true);
}

#[test]
fn replaced_leader_tells_nothing_stale_by_a_row_an_error_or_a_script() {
    for seed in 1..=3 {
        let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
        plan.stress_confirmations();
        let report = dq_sim::run_plan(seed, plan, seeded(!seed), false);
        let failures = &report.failures;
        assert!(failures.is_empty(), "seed {seed}: {failures:?}");
        for sign in ["poll-row", "poll-error", "poll-success"] {
            assert!(report.sites.contains_key(sign), "seed {seed}: no {sign}");
        }
    }
}
