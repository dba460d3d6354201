//! Batch requests, step by step: when the response is sent, and what a failure implies about the statements.

use dq_fuzz::shell::{Setup, Shell, exec};
use dq_wire::batch::{Batch, Options, put_script};
use dq_wire::header::response_type::{FAILURE, RESULT, RESULTS};

const INSERT: &str = "INSERT INTO t VALUES (1)";

fn batch(options: Options, statements: &[&str]) -> Vec<u8> {
    let mut body = options.begin();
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

/// Starts a node with the table `t`, and two clients.
fn start() -> (Shell, [u64; 2]) {
    let mut shell = Shell::start(Setup::with_workers());
    let clients = [(); 2].map(|()| shell.client("d"));
    shell.exec(clients[0], "CREATE TABLE t (a)");
    assert_eq!(shell.answers(clients[0]), [RESULT]);
    shell.pass(1000);
    (shell, clients)
}

/// Returns the number of rows in `t` after a restart.
fn rows_found(shell: &Shell) -> u64 {
    let mut again = shell.reopened();
    let id = again.connect_to(b"d", &[exec("DELETE FROM t")]);
    again.settle();
    let results = again.results(id);
    assert_eq!(results[1].0, RESULT);
    results[1].1
}

/// Sends a batch of inserts, and runs the first few.
fn begin_inserts(shell: &mut Shell, id: u64, transaction: bool) {
    shell.defer_jobs = true;
    shell.send(id, &batch(options(transaction), &[INSERT; 200]));
    for _ in 0..20 {
        assert!(shell.run_job());
        shell.turn();
    }
    assert!(shell.answers(id).is_empty());
}

#[test]
fn response_waits_for_commits_but_other_writers_do_not() {
    let (mut shell, [first, second]) = start();
    shell.defer_disk = true;
    shell.send(first, &batch(options(false), &[INSERT, "nonsense", INSERT]));
    shell.turn();
    shell.exec(second, "DELETE FROM t");
    assert!(shell.answers(first).is_empty());
    while shell.finish_disk() {}
    shell.settle();
    assert_eq!(shell.answers(first), [RESULTS]);
    assert_eq!(shell.results(second), [(RESULT, 2)]);
}

#[test]
fn stop_reports_not_done_only_if_nothing_was_committed() {
    for (transaction, code) in [(false, 10506), (true, 10250)] {
        let (mut shell, [first, _]) = start();
        begin_inserts(&mut shell, first, transaction);
        shell.stop();
        shell.pass(3000);
        assert_eq!(shell.results(first), [(FAILURE, code)]);
        assert_eq!(rows_found(&shell) == 0, transaction);
    }
}

#[test]
fn batch_stops_when_the_sending_side_closes() {
    for transaction in [false, true] {
        let (mut shell, [first, second]) = start();
        begin_inserts(&mut shell, first, transaction);
        shell.end_sending(first);
        shell.defer_jobs = false;
        shell.settle();
        shell.exec(second, "DELETE FROM t");
        let [(RESULT, rows)] = shell.results(second)[..] else {
            panic!("the write lock is free");
        };
        assert!(rows < 200 && (rows == 0) == transaction, "{rows}");
    }
}

#[test]
fn long_batch_lets_a_waiting_writer_go_first() {
    let (mut shell, [first, second]) = start();
    begin_inserts(&mut shell, first, false);
    shell.send(second, &exec("DELETE FROM t"));
    shell.pass(100);
    shell.defer_jobs = false;
    shell.settle();
    assert_eq!(shell.answers(first), [RESULTS]);
    let [(RESULT, deleted)] = shell.results(second)[..] else {
        panic!("it has waited for the write lock");
    };
    assert!((1..200).contains(&deleted), "{deleted}");
    assert_eq!(rows_found(&shell), 200 - deleted);
}
