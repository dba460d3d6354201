//! Batch requests, step by step: when the response is sent, and what a failure implies about the statements.

use dq_fuzz::harness::{Harness, MEMORY_MAX, Setup, exec};
use dq_wire::batch::{Batch, Counted, Expectation, Options, put_expectations, put_script};
use dq_wire::header::response_type::{FAILURE, RESULT, RESULTS};

const INSERT: &str = "INSERT INTO t VALUES (1)";

pub(crate) fn batch(options: Options, statements: &[&str]) -> Vec<u8> {
    let mut body = options.begin();
    if options.checked {
        let one_row = Expectation {
            counted: Counted::Changed,
            min: 1,
            max: 1,
        };
        put_expectations(&mut body, statements.iter().map(|_| one_row));
    }
    for sql in statements {
        put_script(&mut body, sql.as_bytes(), []);
    }
    let batch = Batch::decode(&body, options.read_only).expect("valid");
    let mut message = Vec::new();
    batch.encode(&mut message);
    message
}

fn options(transaction: bool) -> Options {
    Options {
        isolated: true,
        transaction,
        ..Options::default()
    }
}

/// Returns a checked batch in which each statement must change one row.
fn checked(statements: &[&str]) -> Vec<u8> {
    let options = Options {
        checked: true,
        ..Options::default()
    };
    batch(options, statements)
}

/// Starts a node with the table `t`, and two clients.
fn start() -> (Harness, [u64; 2]) {
    let mut harness = Harness::start(Setup::with_workers());
    let clients = [(); 2].map(|()| harness.client("d"));
    harness.exec(clients[0], "CREATE TABLE t (a)");
    assert_eq!(harness.responses(clients[0]), [RESULT]);
    harness.pass(1000);
    (harness, clients)
}

/// Returns the number of rows in `t` after a restart.
fn rows_found(harness: &Harness) -> u64 {
    let mut again = harness.reopened();
    let id = again.connect_to(b"d", &[exec("DELETE FROM t")]);
    again.settle();
    let results = again.results(id);
    assert_eq!(results[1].0, RESULT);
    results[1].1
}

/// Sends a batch of inserts, and runs the first few.
fn begin_inserts(harness: &mut Harness, id: u64, transaction: bool) {
    harness.defer_jobs = true;
    harness.send(id, &batch(options(transaction), &[INSERT; 200]));
    for _ in 0..20 {
        assert!(harness.run_job());
        harness.turn();
    }
    assert!(harness.responses(id).is_empty());
}

#[test]
fn response_waits_for_commits_but_other_writers_do_not() {
    let (mut harness, [first, second]) = start();
    harness.defer_disk = true;
    harness.send(first, &batch(options(false), &[INSERT, "nonsense", INSERT]));
    harness.turn();
    harness.exec(second, "DELETE FROM t");
    assert!(harness.responses(first).is_empty());
    while harness.finish_disk() {}
    harness.settle();
    assert_eq!(harness.responses(first), [RESULTS]);
    assert_eq!(harness.results(second), [(RESULT, 2)]);
}

#[test]
fn checked_batches_run_ahead_of_the_disk_but_respond_after_it() {
    let (mut harness, [first, second]) = start();
    let third = harness.client("d");
    harness.defer_disk = true;
    // The second fails because of the first one's row, which it must not reveal before that is committed.
    for (id, statements) in [
        (first, &[INSERT][..]),
        (second, &[INSERT, "DELETE FROM t"]),
        (third, &["UPDATE t SET a = 2", INSERT]),
    ] {
        harness.send(id, &checked(statements));
        harness.turn();
        assert!(harness.responses(id).is_empty());
    }
    // All of their statements have run by now.
    harness.defer_jobs = true;
    while harness.finish_disk() {
        harness.turn();
    }
    for id in [first, second, third] {
        assert_eq!(harness.responses(id), [RESULTS]);
    }
    assert_eq!(rows_found(&harness), 2);
}

#[test]
fn checked_batch_commits_nothing_early() {
    let (mut harness, [first, second]) = start();
    harness.send(first, &checked(&[INSERT, "COMMIT", INSERT]));
    harness.settle();
    assert_eq!(harness.responses(first), [RESULTS]);

    harness.exec(second, &format!("BEGIN; {INSERT}"));
    harness.send(
        second,
        &[checked(&[INSERT]), exec(INSERT), exec("COMMIT")].concat(),
    );
    harness.settle();
    assert_eq!(rows_found(&harness), 0);
}

#[test]
fn stop_reports_not_done_only_if_nothing_was_committed() {
    for (transaction, code) in [(false, 10506), (true, 10250)] {
        let (mut harness, [first, _]) = start();
        begin_inserts(&mut harness, first, transaction);
        harness.stop();
        harness.pass(3000);
        assert_eq!(harness.results(first), [(FAILURE, code)]);
        assert_eq!(rows_found(&harness) == 0, transaction);
    }
}

#[test]
fn batch_stops_when_the_sending_side_closes() {
    for transaction in [false, true] {
        let (mut harness, [first, second]) = start();
        begin_inserts(&mut harness, first, transaction);
        harness.end_sending(first);
        harness.defer_jobs = false;
        harness.settle();
        harness.exec(second, "DELETE FROM t");
        let [(RESULT, rows)] = harness.results(second)[..] else {
            panic!("the write lock is free");
        };
        assert!(rows < 200 && (rows == 0) == transaction, "{rows}");
    }
}

#[test]
fn long_batch_lets_a_waiting_writer_go_first() {
    let (mut harness, [first, second]) = start();
    begin_inserts(&mut harness, first, false);
    harness.send(second, &exec("DELETE FROM t"));
    harness.pass(100);
    harness.defer_jobs = false;
    harness.settle();
    assert_eq!(harness.responses(first), [RESULTS]);
    let [(RESULT, deleted)] = harness.results(second)[..] else {
        panic!("it has waited for the write lock");
    };
    assert!((1..200).contains(&deleted), "{deleted}");
    assert_eq!(rows_found(&harness), 200 - deleted);
}

/// Starts a node whose database has a schema of which only a few copies fit within the memory limit.
fn with_large_schema() -> (Harness, u64) {
    let (mut harness, [first, _]) = start();
    let columns: Vec<_> = (0..100)
        .map(|n| format!("column_{n} DEFAULT {n}"))
        .collect();
    let table = |n| format!("CREATE TABLE t{n} ({});", columns.join(","));
    let tables: String = (0..20).map(table).collect();
    harness.write(first, &format!("BEGIN; {tables} COMMIT"));
    (harness, first)
}

#[test]
fn spare_sessions_give_up_their_memory_and_stay_usable() {
    let (mut harness, working) = with_large_schema();
    harness.write(working, "BEGIN; CREATE TEMP TABLE own (a)");
    let spares = [(); 20].map(|()| harness.client("d"));
    for spare in [spares, spares].concat() {
        harness.send(spare, &batch(options(false), &["SELECT * FROM t"]));
        harness.settle();
        assert_eq!(harness.responses(spare), [RESULTS]);
        assert!(harness.machine.held_bytes() <= MEMORY_MAX);
    }
    assert!(
        harness.machine.held_bytes() > MEMORY_MAX / 2,
        "the limit was reached"
    );
    harness.write(working, &format!("{INSERT}; DROP TABLE own; COMMIT"));
}

#[test]
fn idle_connections_are_closed_before_one_in_a_transaction() {
    let (mut harness, working) = with_large_schema();
    harness.write(working, "BEGIN; CREATE TEMP TABLE own (a)");
    let others = [(); 20].map(|()| harness.client("d"));
    for other in others {
        harness.exec(other, "DELETE FROM no_such_table");
        harness.settle();
    }
    assert!(others.iter().any(|id| !harness.connections().contains(id)));
    harness.write(working, &format!("{INSERT}; COMMIT"));
}
