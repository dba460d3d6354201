//! Mutants that let a transaction act on data that has changed, on a commit that is lost, or on what a replaced leader says.

#[path = "../../../dq-fuzz/tests/steps/serial_order.rs"]
mod serial_order;

use dq_fuzz::harness::{Harness, Setup};
use dq_sim::{Plan, seeded};

use crate::{cases, is_found};

cases! {
    refreshed_transaction_differs_from_sqlite: RefreshUncompared => |mutant| compare(mutant);
    refresh_ignores_column_names: RefreshIgnoresColumns => |mutant| compare(mutant);
    refused_transaction_loses_its_snapshot: ConflictStaysOnHead => |mutant| compare(mutant);
    refreshed_transaction_loses_an_update: RefreshUncompared => |mutant| simulate(mutant, false);
    commit_answered_early: EarlyCommit => |mutant| waits(mutant, "COMMIT");
    rollback_answered_early: EarlyRollback => |mutant| simulate(mutant, true);
    zero_count_answered_early: EarlyZeroCount => |mutant| waits(mutant, "DELETE FROM t WHERE a = 0");
    early_results_without_the_setting: EarlyResultsUnasked => |mutant| simulate(mutant, false);
    query_needs_no_confirmation: QueryIndependent => poll;
    error_needs_no_confirmation: ErrorIndependent => poll;
    query_after_commit_needs_no_confirmation: ScriptIndependent => poll;
}

fn compare(mutant: &str) {
    is_found(mutant, 50, |seed| serial_order::run(seed).err());
}

fn simulate(mutant: &str, early_results: bool) {
    is_found(mutant, 100, |seed| {
        let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
        plan.stress_transactions(true, early_results);
        let report = dq_sim::run_plan(seed, plan, seeded(!seed), false);
        report.failures.into_iter().next()
    });
}

fn poll(mutant: &str) {
    is_found(mutant, 30, |seed| {
        let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
        plan.stress_confirmations();
        let report = dq_sim::run_plan(seed, plan, seeded(!seed), false);
        report.failures.into_iter().next()
    });
}

/// Runs a statement in a transaction that builds on a commit in flight, and has changed no page. The simulator rarely loses
/// a leader at just that moment.
fn waits(mutant: &str, sql: &str) {
    is_found(mutant, 1, |_| {
        let mut harness = Harness::start(Setup {
            early_results: true,
            ..Setup::of(0, true)
        });
        let [other, id] = [(); 2].map(|()| harness.client("d"));
        harness.write(other, "CREATE TABLE t (a)");
        harness.defer_disk = true;
        harness.exec(other, "INSERT INTO t VALUES (1)");
        harness.exec(id, "BEGIN IMMEDIATE");
        harness.exec(id, sql);
        let is_early = harness.responses(id).len() == 2;
        is_early.then(|| format!("{sql} is answered before the commit is durable"))
    });
}
