//! Transactions that read before they write stay serializable through elections.

use std::collections::BTreeSet;

use dq_sim::{Plan, seeded};

fn check(early_results: bool) {
    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|it| it.parse().expect("a number"))
    };
    let first = number("DQ_SEED").unwrap_or(1);
    let mut events = BTreeSet::new();
    for seed in first..first + number("DQ_SEEDS").unwrap_or(4) {
        let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
        plan.stress_transactions(early_results);
        let report = dq_sim::run_plan(seed, plan, seeded(!seed), false);
        let failures = &report.failures;
        assert!(failures.is_empty(), "seed {seed}: {failures:?}");
        events.extend(report.sites.into_keys());
    }
    for event in ["conflict", "lost-after-a-count", "refreshed"] {
        let event = format!("transaction-{event}");
        assert!(events.contains(&event), "no {event} in {events:?}");
    }
}

#[test]
fn transactions_see_only_committed_data() {
    check(false);
}

#[test]
fn transactions_with_early_results_end_only_on_committed_data() {
    check(true);
}
