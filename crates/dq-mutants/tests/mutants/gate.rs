//! Mutants of each verdict of the gate, and of the refusal of go-dqlite's repeats.

#[path = "../../../dq-fuzz/tests/steps/gate.rs"]
mod table;

use dq_sim::{Plan, seeded};

use crate::{cases, is_found};

cases! {
    client_gets_in_during_the_index_check: OpenDuringIndexCheck => simulate;
    client_gets_in_before_the_location_is_read: OpenBeforeLocation => simulate;
    application_writes_before_the_restore: LockBeforeRestore => simulate;
    lock_is_granted_during_a_handover: LockDuringHandover => compare;
    lock_is_granted_on_a_full_disk: LockWithoutSpace => compare;
    lock_is_granted_despite_unread_results: LockDespiteResults => compare;
    database_shrinks_beside_c_dqlite: ShrinkBesideC => compare;
    large_commit_trusts_an_old_measurement: CommitUnmeasured => compare;
    deposed_instance_commits: PublishWithoutLease => compare;
    unreadable_lease_counts_as_held: PublishDespiteUnreadableLease => compare;
    repeated_write_is_stored_twice: RunAnyRepeat => |mutant| is_found(mutant, 50, |seed| {
        let mut plan = Plan::with_default_timeouts(&mut seeded(seed), &[]);
        plan.stress_repeats();
        dq_sim::run_plan(seed, plan, seeded(!seed), false).failures.into_iter().next()
    });
}

fn simulate(mutant: &str) {
    is_found(mutant, 50, |seed| {
        let plan = Plan::with_guards(&mut seeded(seed));
        dq_sim::run_plan(seed, plan, seeded(!seed), false)
            .failures
            .into_iter()
            .next()
    });
}

fn compare(mutant: &str) {
    is_found(mutant, 1, |_| table::check().err());
}
