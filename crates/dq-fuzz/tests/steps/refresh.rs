//! Transactions that write after another one has committed: when they go on, and what they keep when they do not.

use dq_fuzz::harness::{Harness, Setup, exec, prepare, query};
use dq_wire::Header;
use dq_wire::batch::Options;
use dq_wire::header::response_type::{FAILURE, RESULT, RESULTS};

use crate::batches::batch;
use crate::serial_order;

const SCHEMA: &str = "CREATE TABLE t (k INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 1), (2, 2); \
    CREATE TABLE u (a INTEGER); INSERT INTO u VALUES (1); \
    CREATE TABLE child (k REFERENCES t)";
const READ: &str = "SELECT v FROM t WHERE k = 1";
const WRITE: &str = "UPDATE t SET v = 10 WHERE k = 1";
const OTHER_ROW: &str = "UPDATE t SET v = v + 1 WHERE k = 2";
const SAME_ROW: &str = "UPDATE t SET v = v + 1 WHERE k = 1";

const WRITTEN: (u8, u64) = (RESULT, 1);
const STALE: (u8, u64) = (FAILURE, 517);

/// Values of the counters after one transaction.
const REFRESHED: [u64; 3] = [1, 0, 0];
const CONFLICT: [u64; 3] = [0, 1, 0];
const ABANDONED: [u64; 3] = [0, 0, 1];

fn start<const N: usize>() -> (Harness, [u64; N]) {
    start_with(true)
}

fn start_with<const N: usize>(refresh_transactions: bool) -> (Harness, [u64; N]) {
    let mut harness = Harness::start(Setup {
        refresh_transactions,
        ..Setup::of(0, true)
    });
    harness.machine.set_busy_timeout(5000);
    let clients = [(); N].map(|()| harness.client("d"));
    harness.write(clients[0], SCHEMA);
    (harness, clients)
}

/// Sends a request, and returns its response in full.
fn ask(harness: &mut Harness, id: u64, request: &[u8]) -> Vec<(Header, Vec<u8>)> {
    harness.messages(id);
    harness.send(id, request);
    harness.settle();
    harness.results(id);
    harness.messages(id)
}

#[track_caller]
fn run(harness: &mut Harness, id: u64, sql: &str) -> (u8, u64) {
    harness.exec(id, sql);
    harness.settle();
    let results = harness.results(id);
    assert_eq!(results.len(), 1, "{sql}: {results:?}");
    results[0]
}

/// Lets a transaction send these requests, another client make a change, and the transaction write. Checks the outcome, and that
/// a refused transaction keeps its snapshot, and no lock.
#[track_caller]
fn check(requests: &[Vec<u8>], change: &str, expected: [u64; 3]) {
    let (mut harness, [id, other]) = start();
    harness.write(id, "BEGIN");
    let before = ask(&mut harness, id, &query(READ));
    for request in requests {
        ask(&mut harness, id, request);
    }
    harness.write(other, change);
    let written = run(&mut harness, id, WRITE);
    assert_eq!(harness.machine.counters().refreshes, expected);
    if expected == REFRESHED {
        assert_eq!(written, WRITTEN);
    } else {
        assert_eq!(written, STALE);
        assert_eq!(run(&mut harness, other, SAME_ROW), WRITTEN);
        assert_eq!(ask(&mut harness, id, &query(READ)), before);
        assert_eq!(run(&mut harness, id, WRITE), STALE);
    }
    harness.write(id, "COMMIT");
    harness.check_restart();
}

#[test]
fn without_the_setting_any_commit_is_a_conflict_at_once() {
    for change in [OTHER_ROW, &format!("{OTHER_ROW}; BEGIN IMMEDIATE")] {
        let (mut harness, [id, other]) = start_with(false);
        harness.write(id, "BEGIN");
        ask(&mut harness, id, &query(READ));
        harness.write(other, change);
        harness.exec(id, WRITE);
        assert_eq!(harness.results(id), [STALE]);
    }
}

#[test]
fn without_the_setting_a_first_attempt_reads_the_commit_in_flight() {
    let (mut harness, [id, other]) = start_with(false);
    harness.defer_disk = true;
    harness.exec(other, SAME_ROW);
    harness.send(id, &[exec("BEGIN"), query(READ), exec(WRITE)].concat());
    harness.turn();
    harness.settle();
    assert_eq!(harness.results(id)[2], WRITTEN);
}

#[test]
fn only_a_change_of_what_was_read_is_a_conflict() {
    check(&[], OTHER_ROW, REFRESHED);
    check(&[], SAME_ROW, CONFLICT);
    check(&[], "UPDATE t SET v = 1.0 WHERE k = 1", CONFLICT);
    let absent = [query("SELECT v FROM t WHERE k = 3")];
    check(&absent, "INSERT INTO t VALUES (4, 4)", REFRESHED);
    check(&absent, "INSERT INTO t VALUES (3, 3)", CONFLICT);
    check(&[query("SELECT random()")], OTHER_ROW, CONFLICT);
}

#[test]
fn names_and_types_of_columns_are_compared() {
    let all = [query("SELECT * FROM u")];
    check(&all, "CREATE TABLE more (a)", REFRESHED);
    check(&all, "ALTER TABLE u RENAME a TO b", CONFLICT);
    check(&all, "DROP TABLE u", CONFLICT);
    let retyped = "DROP TABLE u; CREATE TABLE u (a BOOLEAN); INSERT INTO u VALUES (1)";
    check(&all, retyped, CONFLICT);
    let none = [query("SELECT * FROM u WHERE a = 0")];
    check(&none, "ALTER TABLE u ADD b", CONFLICT);
}

#[test]
fn errors_are_compared() {
    let overflows = [query("SELECT abs(-9223372036854775807 - a) FROM u")];
    check(&overflows, OTHER_ROW, REFRESHED);
    check(&overflows, "UPDATE u SET a = 0", CONFLICT);
    let missing = [query("SELECT * FROM more")];
    check(&missing, OTHER_ROW, REFRESHED);
    check(&missing, "CREATE TABLE more (a)", ABANDONED);
    let prepared = [prepare("SELECT * FROM u")];
    check(&prepared, OTHER_ROW, REFRESHED);
    check(&prepared, "DROP TABLE u", ABANDONED);
}

#[test]
fn anything_but_queries_and_savepoints_rules_a_refresh_out() {
    for request in [
        query("PRAGMA user_version"),
        exec("PRAGMA case_sensitive_like = ON"),
        prepare("PRAGMA recursive_triggers = ON"),
        exec("CREATE TEMP TABLE scratch (a)"),
    ] {
        check(&[request], OTHER_ROW, ABANDONED);
    }
}

#[test]
fn deleted_database_is_not_followed() {
    let replace = format!("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT; {SCHEMA}");
    check(&[], &replace, ABANDONED);
}

#[test]
fn queries_beyond_the_limits_are_not_repeated() {
    check(&vec![query(READ); 998], OTHER_ROW, REFRESHED);
    check(&vec![query(READ); 999], OTHER_ROW, ABANDONED);
    let long = query(&format!("SELECT length('{}')", "x".repeat(200 << 10)));
    check(&vec![long.clone(); 2], OTHER_ROW, REFRESHED);
    check(&vec![long; 3], OTHER_ROW, ABANDONED);
    let large = query("SELECT zeroblob(900000)");
    check(&vec![large.clone(); 4], OTHER_ROW, REFRESHED);
    check(&vec![large; 5], OTHER_ROW, ABANDONED);
}

#[test]
fn query_that_has_become_slow_is_cut_off() {
    let counts = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < (SELECT a FROM u)) \
        SELECT count(*) > 0 FROM n";
    check(&[query(counts)], "UPDATE u SET a = 1000", REFRESHED);
    check(&[query(counts)], "UPDATE u SET a = 1e15", ABANDONED);
}

#[test]
fn savepoints_survive_either_outcome() {
    for (change, outcome) in [(OTHER_ROW, WRITTEN), (SAME_ROW, STALE)] {
        let (mut harness, [id, other]) = start();
        harness.write(id, "SAVEPOINT a; SAVEPOINT gone; RELEASE gone");
        ask(&mut harness, id, &query(READ));
        harness.write(id, "SAVEPOINT b");
        harness.write(other, change);
        let before = harness.contents();
        assert_eq!(run(&mut harness, id, WRITE), outcome);
        assert_eq!(run(&mut harness, id, "RELEASE gone"), (FAILURE, 1));
        harness.write(id, "ROLLBACK TO b; RELEASE a");
        assert!(harness.contents() == before);
        assert_eq!(run(&mut harness, id, "COMMIT"), (FAILURE, 1));
    }
}

#[test]
fn foreign_keys_stay_deferred() {
    let (mut harness, [id, other]) = start();
    ask(&mut harness, id, &query(READ));
    harness.write(id, "PRAGMA defer_foreign_keys = ON; BEGIN");
    ask(&mut harness, id, &query(READ));
    harness.write(other, OTHER_ROW);
    let orphan = "INSERT INTO child VALUES (9)";
    assert_eq!(run(&mut harness, id, orphan), WRITTEN);
    assert_eq!(run(&mut harness, id, "COMMIT"), (FAILURE, 787));
}

#[test]
fn batches_are_refreshed() {
    for (change, expected) in [(OTHER_ROW, REFRESHED), (SAME_ROW, CONFLICT)] {
        let (mut harness, [id, other]) = start();
        ask(
            &mut harness,
            id,
            &batch(Options::default(), &["BEGIN", READ]),
        );
        harness.write(other, change);
        let before = harness.contents();
        let last = batch(Options::default(), &[WRITE, "COMMIT"]);
        assert_eq!(ask(&mut harness, id, &last)[0].0.kind, RESULTS);
        assert_eq!(harness.machine.counters().refreshes, expected);
        assert_eq!(harness.contents() != before, expected == REFRESHED);
        assert_eq!(run(&mut harness, other, OTHER_ROW), WRITTEN);
    }
}

#[test]
fn transaction_in_one_request_reads_the_writes_in_flight() {
    let (mut harness, [id, other]) = start();
    harness.defer_disk = true;
    harness.exec(other, SAME_ROW);
    let all = batch(Options::default(), &["BEGIN", READ, WRITE, "COMMIT"]);
    ask(&mut harness, id, &all);
    assert_eq!(harness.machine.counters().refreshes, [0; 3]);
    assert_eq!(harness.machine.counters().failures.get(&517), None);
}

#[test]
fn stale_transactions_get_the_lock_in_turn() {
    let (mut harness, [first, second, holder]) = start();
    for id in [first, second] {
        harness.write(id, "BEGIN");
        ask(&mut harness, id, &query(READ));
    }
    harness.write(holder, &format!("{OTHER_ROW}; BEGIN; {OTHER_ROW}"));
    for id in [first, second] {
        harness.exec(id, "INSERT INTO u VALUES (2)");
    }
    harness.write(holder, "COMMIT");
    assert_eq!(harness.results(first), [WRITTEN]);
    assert_eq!(harness.results(second), []);
    harness.write(first, "COMMIT");
    assert_eq!(harness.results(second), [WRITTEN]);
}

#[test]
fn stale_transaction_that_gets_no_lock_is_told_to_start_over() {
    for timeout in [0, 5000] {
        let (mut harness, [id, holder]) = start();
        harness.machine.set_busy_timeout(timeout);
        harness.write(id, "BEGIN");
        ask(&mut harness, id, &query(READ));
        harness.write(holder, &format!("{OTHER_ROW}; BEGIN IMMEDIATE"));
        harness.exec(id, WRITE);
        harness.pass(timeout);
        assert_eq!(harness.results(id), [STALE]);
        assert_eq!(harness.machine.counters().refreshes, ABANDONED);
    }
}

#[test]
fn rollback_after_a_refusal_waits_until_a_retry_can_succeed() {
    // An UPDATE takes the free lock before it is prepared, and a statement that begins with WITH asks for it afterwards.
    let late_write = &format!("WITH c AS (SELECT 1) {WRITE}")[..];
    let pragma = "PRAGMA user_version";
    for (second, write) in [(READ, WRITE), (pragma, WRITE), (pragma, late_write)] {
        let (mut harness, [id, other]) = start();
        harness.defer_disk = true;
        harness.exec(other, SAME_ROW);
        let attempt = [exec("BEGIN"), query(READ), query(second), exec(write)].concat();
        harness.send(id, &[&attempt[..], &exec("ROLLBACK"), &attempt].concat());
        harness.turn();
        assert_eq!(harness.results(id)[3..], [STALE]);
        harness.settle();
        assert_eq!(harness.results(id).last(), Some(&WRITTEN));
    }
}

#[test]
fn retry_reads_the_commit_that_is_in_flight_by_then() {
    let (mut harness, [id, other]) = start();
    let attempt = [exec("BEGIN"), query(READ), exec(WRITE), exec("ROLLBACK")].concat();
    // After a write that succeeds, the next transaction does not wait again.
    for (round, expected) in [STALE, WRITTEN, STALE].into_iter().enumerate() {
        harness.defer_disk = true;
        harness.exec(other, SAME_ROW);
        harness.send(id, &attempt);
        harness.turn();
        harness.settle();
        assert_eq!(harness.results(id)[2], expected, "{round}");
    }
}

#[test]
fn random_histories_are_serializable() {
    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|it| it.parse().expect("a number"))
    };
    let count = number("DQ_SEEDS").unwrap_or(8);
    let first = number("DQ_SEED").unwrap_or(1);
    for seed in first..first + count {
        let refreshes = serial_order::run(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        assert!(!refreshes.contains(&0), "seed {seed}: {refreshes:?}");
    }
}
