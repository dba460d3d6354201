//! Mutants of the leases that followers hold. The simulator catches most. Tests of the driver catch those that need two faults
//! within 100 ms, and tests of `dq-sqlite` those that concern a program's own SQLite.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use dq_mutants::copy;
use dq_sim::{Fault, Plan, seeded};

use crate::{cases, is_found, test_fails};

cases! {
    commit_without_a_receipt: CommitIgnoresHolders => |mutant| simulated(mutant, 5, &[Fault::Isolate]);
    election_during_a_lease: RefusalEndsPromise => |mutant| {
        fails_in_driver(mutant, "no_leader_is_elected_while_a_lease_of_the_last_one_runs")
    };
    lease_forgotten_with_its_connection: ResetEndsLease => |mutant| simulated(mutant, 40, &[Fault::Reset]);
    lease_of_a_deposed_leader: LeaseBeyondPromises => |mutant| simulated(mutant, 40, &[Fault::Partition]);
    transfer_during_a_lease: TransferWithoutRecall => |mutant| {
        fails_in_driver(mutant, "transfer_recalls_the_leases_or_waits_for_them")
    };
    entries_in_flight_are_missed: InFlightIgnored => |mutant| simulated(mutant, 20, &[Fault::SlowDisk]);
    uncommitted_page_is_read: UncommittedPageRead => |mutant| simulated(mutant, 20, &[Fault::SlowDisk]);
    page_of_a_lost_entry_is_read: FallbackReadsHead => |mutant| simulated(mutant, 20, &[Fault::SlowDisk]);
    cache_hides_an_entry: CacheKeptForHead => |mutant| {
        fails(mutant, "leases::cached_version_is_not_taken_for_an_equal_one_in_flight")
    };
    cache_keeps_earlier_pages: CacheKeptAfterFallback => |mutant| {
        fails(mutant, "leases::only_the_changed_page_waits_and_shows_what_is_committed")
    };
    update_is_lost: WriteAfterFallback => |mutant| {
        fails(mutant, "leases::transaction_that_has_read_the_earlier_page_cannot_write")
    };
    uncommitted_size_is_shown: FirstPageFromHead => |mutant| {
        fails(mutant, "leases::size_of_the_database_is_the_committed_one")
    };
}

fn simulated(mutant: &str, seeds: u64, faults: &[Fault]) {
    is_found(mutant, seeds, |seed| {
        let mut rng = seeded(seed);
        let mut plan = Plan::with_read_leases(&mut rng);
        (plan.election_ms, plan.heartbeat_ms) = (3000, 500);
        (plan.c_nodes, plan.without_read_leases) = (Vec::new(), 0);
        (plan.faults, plan.retuned) = (faults.to_vec(), false);
        let report = dq_sim::run_plan(seed, plan, rng, false);
        report.failures.into_iter().next()
    });
}

fn fails_in_driver(mutant: &str, test: &str) {
    static BUILT: LazyLock<Result<PathBuf, String>> =
        LazyLock::new(|| copy::build_unit_tests(Path::new(env!("CARGO_TARGET_TMPDIR")), "dq-raft"));
    let tests = BUILT.as_ref().unwrap_or_else(|why| panic!("{why}"));
    let test = format!("driver::tests::read_leases::{test}");
    test_fails(mutant, &test, || Command::new(tests));
}

fn fails(mutant: &str, test: &str) {
    static BUILT: LazyLock<Result<PathBuf, String>> =
        LazyLock::new(|| copy::build_test(Path::new(env!("CARGO_TARGET_TMPDIR")), "replicated"));
    let tests = BUILT.as_ref().unwrap_or_else(|why| panic!("{why}"));
    test_fails(mutant, test, || Command::new(tests));
}
