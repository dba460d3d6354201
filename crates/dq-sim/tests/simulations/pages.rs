//! Clients that run their own SQLite share databases with SQL clients, under faults.

use std::collections::BTreeMap;

use dq_sim::{Fault, Limits, Plan, seeded};

const MS: u64 = 1000;

/// Runs seeds on three dq nodes, until each event has occurred, and requires that they pass.
#[track_caller]
pub(crate) fn check(events: &[&str], change: fn(&mut Plan)) {
    let mut counts = BTreeMap::<String, u64>::new();
    for seed in 1..=50 {
        let mut rng = seeded(seed);
        let mut plan = Plan::with_default_timeouts(&mut rng, &[]);
        (plan.page_clients, plan.limits) = (4, Limits::default());
        change(&mut plan);
        let report = dq_sim::run_plan(seed, plan, rng, false);
        let failures = &report.failures;
        assert!(failures.is_empty(), "seed {seed}: {failures:?}");
        for (event, count) in report.sites {
            *counts.entry(event).or_default() += count;
        }
        if events.iter().all(|event| counts.contains_key(*event)) {
            return;
        }
    }
    panic!("not all of {events:?} are in {counts:?}");
}

#[test]
fn page_clients_are_linearizable_across_failovers() {
    let events = [
        "page-cache-dropped",
        "page-cache-updated",
        "page-commit-in-chunks",
        "page-commit-in-parts",
        "page-commit-not-done",
        "page-commit-unknown",
        "page-holder-died",
        "page-lock-confirmed-without-waiting",
        "page-lock-polled",
        "page-lock-unconfirmed",
        "page-lock-upgraded",
        "page-read",
    ];
    check(&events, |plan| {
        (plan.election_ms, plan.heartbeat_ms) = (300, 50);
        (plan.chaos, plan.first_fault) = (5000 * MS, 1);
        (plan.think, plan.bursts) = (20 * MS, (MS, MS));
        (plan.fault_interval, plan.at_leader) = (300 * MS, 700);
        plan.limits.chunks = 16 << 10;
        plan.faults = vec![Fault::Isolate, Fault::Kill, Fault::Transfer, Fault::Pause];
    });
}

#[test]
fn page_transactions_resume_and_apply_at_most_once() {
    let events = [
        "page-read-resumed-on-newer-version",
        "page-resume-after-identical-commit",
        "page-resume-committed",
        "page-resume-committed-and-undone",
        "page-resume-granted",
        "page-resume-on-new-leader",
        "page-resume-overtaken",
        "page-resume-unknown",
    ];
    check(&events, Plan::stress_page_resumption);
}

#[test]
fn page_lock_is_lost_by_silence_and_kept_by_keepalives() {
    let events = [
        "page-holder-silent-and-closed",
        "page-commit-of-slow-holder",
        "page-resume-evicted",
    ];
    check(&events, |plan| {
        plan.page_stalls = 700;
        plan.idle_transaction_timeout_ms = 0;
    });
}

#[test]
fn page_commits_keep_the_lock_across_failovers() {
    let events = [
        "page-commit-in-chunks",
        "page-commit-kept-lock",
        "page-keeping-commit-resumed",
        "page-resume-on-new-leader",
        "page-resume-overtaken",
        "page-transaction-after-keeping",
    ];
    check(&events, |plan| {
        plan.stress_page_resumption();
        (plan.page_keeps, plan.page_flips, plan.limits.chunks) = (700, 300, 16 << 10);
    });
}

#[test]
fn page_client_runs_are_deterministic() {
    let [one, other] = [(); 2].map(|()| dq_sim::run_with_page_clients(4, false));
    assert!(one.failures.is_empty(), "{:?}", one.failures);
    assert_eq!(one.hash, other.hash);
}
