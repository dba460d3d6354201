//! Mutants that take a foreign backup for the owner's. Each case names the test of `dq-backup` that has to fail.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use dq_mutants::copy;

use crate::{cases, test_fails};

const MIXED: &str = "each_restore_is_of_the_owners_lineage";

cases! {
    foreign_run_is_restored: AnyRunIsInherited => |mutant| fails(mutant, MIXED);
    ticks_after_a_take_over_are_restored: InheritedRunNeverEnds => |mutant| fails(mutant, MIXED);
    foreign_backup_expires: AnyBackupIsInherited => |mutant| {
        fails(mutant, "predecessors_backups_are_restored_and_expire_but_foreign_ones_stay")
    };
    outdated_owner_is_restored: OverlookSuccessor => |mutant| {
        fails(mutant, "copy_that_keeps_the_first_owners_files_is_refused_until_it_is_handed_over")
    };
    run_goes_on_outside_the_lineage: RunOutlastsTenure => |mutant| {
        fails(mutant, "run_ends_when_its_own_cluster_claims_the_store_again")
    };
}

fn fails(mutant: &str, test: &str) {
    static BUILT: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| {
        copy::build_unit_tests(Path::new(env!("CARGO_TARGET_TMPDIR")), "dq-backup")
    });
    let tests = BUILT.as_ref().unwrap_or_else(|why| panic!("{why}"));
    let test = format!("writer::tests::owners::{test}");
    test_fails(mutant, &test, || Command::new(tests));
}
