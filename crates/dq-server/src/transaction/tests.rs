//! The rules as tables. In each, version 10 is committed, and 12 is the head.

use dq_wire::codes::wire::{ABORT_ROLLBACK, ERROR, IOERR, NOMEM};

use super::Disclosure::{Beginning, Control, Data, Nothing, Progress};
use super::*;

const COMMITTED: u64 = 10;
const HEAD: u64 = 12;
const UNIQUE: u64 = CONSTRAINT | 8 << 8;

const WRITING: Stage = Stage::Writing { is_explicit: true };
const RETURNING: Stage = Stage::Writing { is_explicit: false };

const DEFAULTS: Circumstances = Circumstances {
    early_results: false,
    hears_majority: true,
};
const EARLY_RESULTS: Circumstances = Circumstances {
    early_results: true,
    ..DEFAULTS
};

/// The first query of a transaction that can be refreshed.
const FIRST_QUERY: Statement = Statement {
    writes: false,
    is_in_transaction: true,
    can_refresh: true,
    is_followed: false,
};

fn reading(version: u64, can_refresh: bool) -> Stage {
    Stage::Reading {
        version,
        can_refresh,
    }
}

/// Runs a job that does `work`, and leaves the transaction at `stage`.
fn run(transaction: &mut Transaction, stage: Stage, work: impl FnOnce(&mut Report)) {
    let mut report = transaction.begin_job();
    work(&mut report);
    transaction.end_job(report, stage, Some(HEAD));
    transaction.check_invariants();
}

/// Returns a session whose first job has pinned `version`.
fn after_job(stage: Stage, version: u64, disclosure: Disclosure) -> Transaction {
    let mut transaction = Transaction::default();
    run(&mut transaction, stage, |report| {
        report.pin(version);
        report.disclose(disclosure);
    });
    transaction
}

#[test]
fn query_reads_the_head_after_its_own_write_or_anybodys_early_result() {
    // What the session has seen, and whether the lock's holder has an early result.
    for (seen, has_early_result, reads_head) in [
        (0, false, false),
        (COMMITTED, false, false),
        (COMMITTED + 1, false, true),
        // Otherwise the holder's program would compute its write from an older version, and lose an update.
        (0, true, true),
        (COMMITTED, true, true),
    ] {
        let transaction = after_job(Stage::None, seen, Data);
        let result = transaction.query_reads_head(COMMITTED, has_early_result);
        assert_eq!(result, reads_head, "{seen}, {has_early_result}");
    }
}

#[test]
fn transaction_begins_on_the_head_unless_it_can_move_there_later() {
    // Whether the statement writes, is in a transaction, can be refreshed and is followed by others; what its job has pinned.
    for (row, pinned, reads_head) in [
        ([false, false, false, false], 0, false),
        ([false, false, false, true], 0, false),
        ([false, false, false, false], HEAD, true),
        ([true, false, false, false], 0, true),
        ([false, true, false, false], 0, true),
        ([false, true, true, false], 0, false),
        ([false, true, true, false], COMMITTED, false),
        ([false, true, true, false], HEAD, true),
        ([false, true, true, true], 0, true),
        ([true, true, true, false], 0, true),
    ] {
        let [writes, is_in_transaction, can_refresh, is_followed] = row;
        let statement = Statement {
            writes,
            is_in_transaction,
            can_refresh,
            is_followed,
        };
        let mut report = Transaction::default().begin_job();
        report.pin(pinned);
        let result = report.reads_head(statement, COMMITTED);
        assert_eq!(result, reads_head, "{statement:?}, {pinned}");
    }
}

#[test]
fn retry_reads_the_head_until_a_write_has_succeeded() {
    let mut transaction = after_job(reading(COMMITTED, true), COMMITTED, Data);
    for is_stale in [true, true, false] {
        run(&mut transaction, Stage::None, |report| {
            report.wants_to_write(is_stale, HEAD)
        });
        transaction.end_request();
        // The ROLLBACK has waited for the head of that time, but a busy row has changed again since.
        assert_eq!(
            transaction
                .response_waits_for(None, false, DEFAULTS)
                .version,
            HEAD
        );
        let retry = transaction.begin_job();
        assert_eq!(
            retry.reads_head(FIRST_QUERY, HEAD),
            is_stale,
            "it would starve"
        );
    }
}

#[test]
fn stale_transaction_waits_for_the_lock_only_if_it_can_be_refreshed() {
    // Whether its write is refused at once; the code if it gets no lock, and what its ROLLBACK then waits for.
    for (stage, version, cannot_write, code, waits_for) in [
        (Stage::None, 0, false, BUSY, 0),
        (Stage::Begun, 0, false, BUSY, 0),
        (reading(HEAD, false), HEAD, false, BUSY, HEAD),
        (
            reading(COMMITTED, false),
            COMMITTED,
            true,
            BUSY_SNAPSHOT,
            HEAD,
        ),
        (
            reading(COMMITTED, true),
            COMMITTED,
            false,
            BUSY_SNAPSHOT,
            HEAD,
        ),
    ] {
        let mut transaction = after_job(stage, version, Nothing);
        assert_eq!(transaction.cannot_write(), cannot_write, "{stage:?}");
        assert_eq!(transaction.refuse_write(HEAD), code, "{stage:?}");
        let wait = transaction.response_waits_for(None, false, DEFAULTS);
        assert_eq!(wait.version, waits_for, "{stage:?}");
    }
}

#[test]
fn response_waits_for_what_it_tells() {
    // The response's error and whether its request has committed; the version that it waits for without and with early results, and
    // whether it waits for a confirmation.
    for (stage, disclosure, failure, has_published, versions, confirmation) in [
        (Stage::None, Data, None, false, [HEAD, HEAD], true),
        (Stage::None, Data, None, true, [HEAD, HEAD], false),
        (Stage::Begun, Progress, None, false, [HEAD, HEAD], true),
        (reading(HEAD, true), Data, None, false, [HEAD, HEAD], true),
        (WRITING, Progress, None, false, [HEAD, 0], true),
        (WRITING, Progress, None, true, [HEAD, HEAD], false),
        (WRITING, Nothing, None, false, [HEAD, HEAD], true),
        (WRITING, Data, None, false, [HEAD, HEAD], true),
        (WRITING, Data, Some(UNIQUE), false, [HEAD, HEAD], true),
        (Stage::None, Data, Some(BUSY), false, [0, 0], false),
        (Stage::None, Data, Some(BUSY_SNAPSHOT), false, [0, 0], false),
        (Stage::None, Data, Some(NOT_LEADER), false, [0, 0], false),
        (
            Stage::None,
            Data,
            Some(LEADERSHIP_LOST),
            true,
            [0, 0],
            false,
        ),
    ] {
        let transaction = after_job(stage, HEAD, disclosure);
        for (node, version) in [DEFAULTS, EARLY_RESULTS].into_iter().zip(versions) {
            let expected = Wait {
                version,
                confirmation,
                is_early: version == 0 && failure.is_none(),
            };
            let wait = transaction.response_waits_for(failure, has_published, node);
            assert_eq!(
                wait, expected,
                "{transaction:?}, {failure:?}, {has_published}"
            );
        }
    }
}

#[test]
fn response_that_tells_nothing_about_the_data_needs_no_confirmation() {
    let cut_off = Circumstances {
        hears_majority: false,
        ..DEFAULTS
    };
    // What a request's statements tell, and whether its response waits for a confirmation.
    for (told, stage, node, confirmation) in [
        (&[Beginning][..], Stage::Begun, DEFAULTS, false),
        (&[Beginning], Stage::Begun, cut_off, true),
        (&[Control], Stage::None, DEFAULTS, false),
        (&[Control], Stage::None, cut_off, false),
        (&[Control], WRITING, EARLY_RESULTS, false),
        (&[Control, Beginning], Stage::Begun, cut_off, true),
        (&[Beginning, Control], Stage::None, cut_off, true),
        (&[Control, Data], Stage::None, DEFAULTS, true),
        (&[Data, Beginning], Stage::Begun, DEFAULTS, true),
        (&[Beginning, Progress], WRITING, DEFAULTS, true),
        (&[], Stage::None, DEFAULTS, true),
    ] {
        let mut transaction = Transaction::default();
        run(&mut transaction, stage, |report| {
            report.pin(HEAD);
            told.iter().for_each(|it| report.disclose(*it));
        });
        let expected = Wait {
            version: HEAD,
            confirmation,
            is_early: false,
        };
        let wait = transaction.response_waits_for(None, false, node);
        assert_eq!(wait, expected, "{told:?}, {node:?}");
    }
}

#[test]
fn disclosure_adds_up_within_a_request() {
    let mut transaction = after_job(WRITING, HEAD, Data);
    for is_early in [false, true] {
        run(&mut transaction, WRITING, |report| {
            report.disclose(Progress)
        });
        assert_eq!(
            transaction
                .response_waits_for(None, false, EARLY_RESULTS)
                .is_early,
            is_early
        );
        transaction.end_request();
    }
}

#[test]
fn confirmation_lasts_as_long_as_the_version_that_it_covers() {
    let snapshot = reading(HEAD, false);
    // The stage when the leader is confirmed, and after the next job.
    for (confirmed, next, needs_another) in [
        (snapshot, snapshot, false),
        (snapshot, WRITING, false),
        (WRITING, WRITING, false),
        (snapshot, Stage::None, true),
        (Stage::None, snapshot, true),
        (Stage::Begun, snapshot, true),
        (Stage::RolledBack, snapshot, true),
        (RETURNING, RETURNING, true),
    ] {
        let mut transaction = after_job(confirmed, HEAD, Data);
        transaction.confirmed();
        run(&mut transaction, next, |_| {});
        let wait = transaction.response_waits_for(None, false, DEFAULTS);
        assert_eq!(wait.confirmation, needs_another, "{confirmed:?}, {next:?}");
        transaction.rolled_back();
        assert!(
            transaction
                .response_waits_for(None, false, DEFAULTS)
                .confirmation
        );
    }
}

#[test]
fn confirmation_does_not_pass_to_the_next_transaction_of_the_same_job() {
    let mut transaction = after_job(reading(HEAD, false), HEAD, Data);
    for begins_anew in [true, false] {
        transaction.confirmed();
        run(&mut transaction, reading(HEAD, false), |report| {
            if begins_anew {
                report.begins_anew();
            }
        });
        let wait = transaction.response_waits_for(None, false, DEFAULTS);
        assert_eq!(wait.confirmation, begins_anew);
    }
}

#[test]
fn error_rolls_back_where_the_client_could_not_tell() {
    // What is left to do if SQLite has kept the transaction, and if it has not; whether a refused write rolls back.
    for (code, kept, ended, refused) in [
        (ERROR, Rollback::None, Rollback::Done, false),
        (BUSY, Rollback::None, Rollback::Done, false),
        (NOMEM, Rollback::None, Rollback::Done, false),
        (INTERRUPT, Rollback::None, Rollback::Done, true),
        (FULL, Rollback::Due, Rollback::Done, true),
        (UNIQUE, Rollback::None, Rollback::None, false),
    ] {
        assert_eq!(
            [true, false].map(|is_open| after_error(code, is_open)),
            [kept, ended],
            "{code}"
        );
        assert_eq!(refusal_rolls_back(code), refused, "{code}");
    }
}

#[test]
fn python_is_not_led_to_drop_a_transaction_in_silence() {
    for (stage, code, for_python) in [
        (Stage::None, INTERRUPT, INTERRUPT),
        (Stage::Begun, NOMEM, ERROR),
        (reading(HEAD, false), INTERRUPT, ERROR),
        (WRITING, INTERRUPT, ERROR),
        (WRITING, UNIQUE, UNIQUE),
        (WRITING, NOT_LEADER, NOT_LEADER),
        (Stage::RolledBack, FULL, ERROR),
        (Stage::RolledBack, IOERR, ERROR),
        (Stage::RolledBack, ABORT_ROLLBACK, ERROR),
    ] {
        let transaction = after_job(stage, HEAD, Nothing);
        let codes = [Driver::Python, Driver::Go, Driver::Other]
            .map(|driver| transaction.error_for(driver, code).0);
        assert_eq!(codes, [for_python, code, code], "{stage:?}");
    }
}

fn pooled(state: PoolState) -> Pooled {
    Pooled {
        state,
        ..Pooled::new(false)
    }
}

#[test]
fn go_continues_no_transaction_that_has_ended() {
    use PoolState::{CommitFailed, Lost, Reported, Usable};
    let (run, succeed) = (None, Some(0));
    let [locked, aborted, elsewhere] = [BUSY_SNAPSHOT, ABORT_ROLLBACK, NOT_LEADER].map(Some);
    for (before, kind, sql, code, after) in [
        (Usable, EXEC_SQL, "INSERT", run, Usable),
        (Lost, EXEC_SQL, "INSERT", locked, Reported),
        (Lost, PREPARE, "INSERT", locked, Reported),
        (Lost, EXEC, "BEGIN", locked, Reported),
        (Lost, EXEC_SQL, "COMMIT; BEGIN", locked, Reported),
        (Lost, EXEC_SQL, "INSERT; COMMIT", locked, Usable),
        (Lost, EXEC_SQL, "COMMIT", elsewhere, Lost),
        (Lost, EXEC, "ROLLBACK", succeed, Usable),
        (Reported, EXEC_SQL, "INSERT", aborted, Reported),
        (Reported, EXEC_SQL, "ROLLBACK TO a", aborted, Reported),
        (Reported, EXEC_SQL, "END", aborted, Usable),
        (Reported, EXEC_SQL, "ROLLBACK;", succeed, Usable),
        (Reported, PREPARE, "ROLLBACK", elsewhere, Reported),
        (Reported, EXEC_SQL, "BEGIN", elsewhere, Reported),
        (CommitFailed, EXEC_SQL, "INSERT", elsewhere, CommitFailed),
        (CommitFailed, EXEC_SQL, "COMMIT", elsewhere, CommitFailed),
        (CommitFailed, PREPARE, "ROLLBACK", run, CommitFailed),
        (CommitFailed, EXEC, "ROLLBACK", run, Usable),
        (CommitFailed, EXEC_SQL, "BEGIN", run, Usable),
    ] {
        let mut pool = pooled(before);
        let found = match pool.admit(before == CommitFailed, kind, || Outline::of(sql)) {
            Admission::Run => run,
            Admission::Succeed => succeed,
            Admission::Refuse(why) => Some(why.code),
        };
        assert_eq!((found, pool.state), (code, after), "{before:?}, {sql}");
    }
}

#[test]
fn go_repeats_only_what_had_no_effect_and_no_transaction() {
    let (not_run, unknown) = (NOT_LEADER, LEADERSHIP_LOST);
    // Whether the request began in a transaction, and whether it has written.
    for (was_open, has_written, sql, code, on_server, in_library) in [
        (false, false, "INSERT", not_run, not_run, not_run),
        (false, true, "INSERT", unknown, IOERR, IOERR),
        (false, true, "BEGIN; INSERT; END", unknown, IOERR, IOERR),
        (false, false, "SELECT", unknown, unknown, unknown),
        (true, false, "INSERT", not_run, BUSY_SNAPSHOT, not_run),
        (true, false, "SELECT", unknown, BUSY_SNAPSHOT, unknown),
        (true, true, "INSERT; COMMIT", unknown, IOERR, IOERR),
        (true, true, "COMMIT", unknown, unknown, unknown),
        (true, false, "COMMIT", not_run, not_run, not_run),
        (true, false, "INSERT", UNIQUE, UNIQUE, UNIQUE),
    ] {
        let codes = [false, true].map(|follows_c_dqlite| {
            let mut pool = Pooled::new(follows_c_dqlite);
            pool.admit(was_open, EXEC_SQL, || Outline::of(sql));
            let (instead, _) = pool.failed(code, has_written, false, || Outline::of(sql));
            instead.map_or(code, |why| why.code)
        });
        assert_eq!(codes, [on_server, in_library], "{sql}, {was_open}, {code}");
    }
}

#[test]
fn go_leaves_no_transaction_open_that_was_to_commit() {
    let trigger = "BEGIN; CREATE TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; END";
    for (was_open, sql, is_open, rolls_back) in [
        (true, "COMMIT", true, true),
        (true, "COMMIT", false, false),
        (true, "COMMIT; BEGIN; INSERT", true, false),
        (true, "INSERT", true, false),
        (true, "RELEASE outer", true, true),
        (true, "INSERT; RELEASE outer", true, true),
        (true, "INSERT; RELEASE a", true, false),
        (true, "INSERT; SAVEPOINT outer; RELEASE outer", true, false),
        (true, "SAVEPOINT a; INSERT; RELEASE a", true, false),
        (false, "SAVEPOINT a; INSERT; RELEASE a", true, true),
        (false, "BEGIN; SAVEPOINT a; INSERT; RELEASE a", true, false),
        (false, "BEGIN; INSERT; END; PRAGMA optimize", true, true),
        (false, "BEGIN; INSERT; ROLLBACK", true, true),
        (false, trigger, true, false),
    ] {
        let mut pool = pooled(PoolState::Usable);
        pool.admit(was_open, EXEC_SQL, || Outline::of(sql));
        let outline = || Outline::within(sql, &["outer", "a"].map(String::from));
        let found = pool.failed(UNIQUE, false, is_open, outline);
        assert_eq!(found, (None, rolls_back), "{sql}");
        assert_eq!(pool.state == PoolState::CommitFailed, rolls_back, "{sql}");
    }
}
