//! Mutants caught by the simulator's page clients, which run their own SQLite.

use dq_sim::{Fault, Plan, seeded};

use crate::{cases, is_found};

const MS: u64 = 1000;

cases! {
    lock_granted_before_head_is_committed: GrantBeforeCommit => |mutant| {
        is_found(mutant, 10, |seed| failure(seed, |_| ()))
    };
    lock_granted_by_deposed_leader: GrantUnconfirmed => |mutant| {
        is_found(mutant, 200, |seed| failure(seed, paused_leaders))
    };
    deposed_leader_claims_confirmation: GrantClaimsConfirmation => |mutant| {
        is_found(mutant, 200, |seed| failure(seed, paused_leaders))
    };
    lock_confirmed_by_node_in_later_term: LockOfAnyTerm => |mutant| {
        is_found(mutant, 200, |seed| failure(seed, paused_leaders))
    };
    change_log_without_first_page: ForgetPageOne => |mutant| {
        is_found(mutant, 10, |seed| failure(seed, |_| ()))
    };
    silent_holder_keeps_lock: KeepSilentHolder => |mutant| {
        is_found(mutant, 10, |seed| failure(seed, |plan| plan.page_stalls = 700))
    };
    undone_commit_sent_again: ResendOnEqualBase => |mutant| {
        is_found(mutant, 50, |seed| failure(seed, Plan::stress_page_resumption))
    };
    commit_in_snapshot_taken_for_absent: AbsentAfterSnapshot => |mutant| {
        is_found(mutant, 50, |seed| failure(seed, Plan::stress_page_resumption))
    };
    resumed_before_outcome_is_known: ResumeBeforeOutcome => |mutant| {
        is_found(mutant, 50, |seed| failure(seed, Plan::stress_page_resumption))
    };
    kept_lock_keeps_its_commit_id: KeptLockKeepsId => |mutant| {
        is_found(mutant, 10, |seed| failure(seed, |plan| plan.page_keeps = 700))
    };
    kept_lock_outlasts_silence: KeptLockIsNotWatched => |mutant| {
        is_found(mutant, 20, |seed| failure(seed, |plan| (plan.page_keeps, plan.page_stalls) = (900, 300)))
    };
    commit_of_another_client_taken_for_own: AnyCommitIsOurs => |mutant| {
        is_found(mutant, 50, |seed| failure(seed, Plan::stress_page_resumption))
    };
}

/// Cuts leaders off while clients are idle on their connections. Only page clients write the second database, so an old
/// leader seldom has an uncommitted write that holds its grants back.
fn paused_leaders(plan: &mut Plan) {
    // The old leader has to outlast the time for which the new one reserves the lock.
    (plan.election_ms, plan.heartbeat_ms) = (1500, 150);
    (plan.page_clients, plan.clients, plan.loyal) = (12, 0, 0);
    (plan.think, plan.bursts) = (1500 * MS, (MS, MS));
    (plan.first_fault, plan.fault_interval) = (1, 4000 * MS);
    plan.chaos = 100_000 * MS;
    plan.faults = vec![Fault::Pause, Fault::Isolate];
}

/// Returns the failure of a seed.
fn failure(seed: u64, change: fn(&mut Plan)) -> Option<String> {
    let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
    (plan.page_clients, plan.pipelines) = (4, 0);
    (plan.idle_transaction_timeout_ms, plan.chaos) = (0, 10_000 * MS);
    (plan.program_reads, plan.interrupts) = (false, 0);
    change(&mut plan);
    let report = dq_sim::run_plan(seed, plan, seeded(!seed), false);
    report.failures.into_iter().next()
}
