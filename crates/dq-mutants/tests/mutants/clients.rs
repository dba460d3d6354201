//! Mutants of the client's receipts and of the proxy. Each case names the test of `dq-program` that has to fail if the
//! `dq-server` that it starts has the mutant.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use dq_mutants::{copy, root};

use crate::{cases, test_fails};

const WRITES_ONCE: &str = "proxy::state::write_runs_once_and_returns_its_result";
const STAYS_LOST: &str =
    "proxy::transactions::no_statement_of_a_lost_transaction_commits_on_its_own";

cases! {
    write_without_a_receipt: AskForNoReceipt => |mutant| fails(mutant, WRITES_ONCE);
    committed_write_taken_for_absent: IgnoreReceipt => |mutant| fails(mutant, WRITES_ONCE);
    write_in_doubt_taken_for_absent: UnresolvedNotDone => |mutant| {
        fails(mutant, "proxy::operating::sigterm_lets_transactions_finish_and_never_leaves_a_write_unanswered")
    };
    write_with_a_lost_result_runs_again: LostResultNotDone => |mutant| {
        fails(mutant, "proxy::state::lost_result_gets_a_code_that_no_driver_retries")
    };
    go_repeats_a_statement_of_a_lost_transaction: CloseLostTransaction => |mutant| fails(mutant, STAYS_LOST);
    lost_transaction_ends_with_its_first_error: ForgetLostTransaction => |mutant| fails(mutant, STAYS_LOST);
    release_ends_a_lost_transaction: ReleaseEndsLostTransaction => |mutant| {
        fails(mutant, "proxy::transactions::release_does_not_end_a_lost_transaction")
    };
    connection_closes_within_a_row: SplitRowsInTransaction => |mutant| {
        fails(mutant, "proxy::transactions::go_keeps_its_connection_if_rows_are_cut_short")
    };
    abandoned_write_is_sent_again: ResendAbandonedWrite => |mutant| {
        fails(mutant, "proxy::state::write_is_not_sent_again_once_its_client_has_gone")
    };
    lock_is_lost_silently: RepeatAnyBegin => |mutant| {
        fails(mutant, "proxy::transactions::client_that_was_given_the_lock_learns_of_its_loss")
    };
}

fn fails(mutant: &str, test: &str) {
    static BUILT: LazyLock<Result<[PathBuf; 2], String>> = LazyLock::new(|| {
        let scratch = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let tests = copy::build_intact_test(scratch, "program")?;
        Ok([tests, copy::build_server(scratch)?])
    });
    let [tests, server] = BUILT.as_ref().unwrap_or_else(|why| panic!("{why}"));
    test_fails(mutant, test, || {
        let mut command = Command::new(tests);
        (command.current_dir(root().join("crates/dq-program"))).env("DQ_BINARY", server);
        command
    });
}
