//! Mutants that tell a client a false outcome for a write whose response it has lost.

use dq_sim::{Plan, seeded};

use crate::{cases, is_found};

cases! {
    resolved_before_first_entry_of_term: GateOpensAtElection => |mutant| check(mutant, |_| ());
    request_runs_after_it_was_ruled_out: KeepFormerSession => |mutant| check(mutant, |_| ());
    resolved_before_head_is_committed: ResolveBeforeCommit => |mutant| check(mutant, |_| ());
    receipt_in_snapshot_taken_for_absent: AbsentAfterSnapshot => |mutant| check(mutant, |_| ());
    evicted_receipt_taken_for_absent: AbsentAfterEviction => |mutant| {
        check(mutant, |plan| plan.limits.receipts = 1 << 10)
    };
    receipt_in_another_log_taken_for_absent: AbsentInAnyLog => |mutant| check(mutant, |_| ());
    partly_committed_script_taken_for_absent: AbsentIfUnfinished => |mutant| check(mutant, |plan| plan.deferred = 500);
    previous_receipt_taken_for_own: AnyReceiptIsOurs => |mutant| check(mutant, |_| ());
}

fn check(mutant: &str, change: fn(&mut Plan)) {
    is_found(mutant, 50, |seed| {
        let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
        plan.stress_receipts();
        change(&mut plan);
        let report = dq_sim::run_plan(seed, plan, seeded(!seed), false);
        report.failures.into_iter().next()
    });
}
