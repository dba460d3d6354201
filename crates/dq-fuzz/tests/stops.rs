//! Graceful shutdown and leadership transfer, step by step, and what clients are told.

use dq_fuzz::shell::{Answer, Setup, Shell, exec, query, request};
use dq_raft::Message;
use dq_wire::header::response_type::{EMPTY, FAILURE, RESULT};
use dq_wire::request::Request;

/// The response for a write that definitely did not happen.
const NOT_LEADER: (u8, u64) = (FAILURE, 10250);

/// A slow write.
const LONG_WRITE: &str = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c \
    WHERE n < 30000) INSERT INTO t SELECT n FROM c";

const LONG_READ: &str = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c \
    WHERE n < 30000) SELECT count(*) FROM c";

/// Starts a node with table `t` and `N` clients, whose statements run on workers.
fn start<const N: usize>() -> (Shell, [u64; N]) {
    let mut shell = Shell::start(Setup::with_workers());
    let clients = [(); N].map(|()| shell.client("d"));
    shell.exec(clients[0], "CREATE TABLE t (a)");
    assert_eq!(shell.answers(clients[0]), [RESULT]);
    // Let time pass, so that no client has received a response recently.
    shell.pass(1000);
    (shell, clients)
}

/// Returns the number of rows in `t` after a restart.
fn rows_found(shell: &Shell) -> u64 {
    let mut again = shell.reopened();
    let id = again.connect_to(b"d", &[]);
    again.send(id, &exec("DELETE FROM t"));
    again.settle();
    let results = again.results(id);
    assert_eq!(results[1].0, RESULT);
    results[1].1
}

#[test]
fn a_node_without_work_stops_at_once() {
    let (mut shell, [_]) = start();
    shell.stop();
    shell.turn();
    assert!(shell.stopped);
}

#[test]
fn a_stop_waits_for_a_commit_and_refuses_new_requests() {
    let (mut shell, [first, second]) = start();
    shell.defer_disk = true;
    shell.exec(first, "INSERT INTO t VALUES (1)");
    shell.stop();
    shell.exec(second, "INSERT INTO t VALUES (2)");
    assert_eq!(shell.results(second), [NOT_LEADER]);
    assert!(shell.answers(first).is_empty());
    assert!(!shell.stopped);
    while shell.finish_disk() {}
    assert_eq!(shell.results(first), [(RESULT, 1)]);
    // The client may send its next request before it notices the shutdown.
    shell.turn();
    assert!(!shell.stopped);
    shell.send(first, &exec("INSERT INTO t VALUES (3)"));
    assert_eq!(shell.results(first), [NOT_LEADER]);
    shell.pass(50);
    assert!(shell.stopped);
    assert_eq!(rows_found(&shell), 1);
}

#[test]
fn a_stop_answers_the_running_write_and_refuses_queued_ones() {
    let (mut shell, [first, second]) = start();
    shell.defer_jobs = true;
    shell.send(first, &exec(LONG_WRITE));
    assert!(shell.run_job(), "it turns out to need the write lock");
    shell.turn();
    shell.exec(second, "INSERT INTO t VALUES (1)");
    shell.stop();
    shell.turn();
    assert_eq!(shell.results(second), [NOT_LEADER]);
    assert!(shell.run_job(), "a worker has it");
    shell.turn();
    assert_eq!(shell.results(first), [(RESULT, 30_000)]);
    shell.pass(50);
    assert!(shell.stopped);
    assert_eq!(rows_found(&shell), 30_000);
}

#[test]
fn a_write_that_outlasts_a_stop_is_refused_and_undone() {
    let (mut shell, [first]) = start();
    shell.defer_jobs = true;
    shell.send(first, &exec(LONG_WRITE));
    assert!(shell.run_job(), "it turns out to need the write lock");
    shell.stop();
    shell.pass(499);
    assert!(!shell.stopped);
    shell.pass(1);
    assert_eq!(shell.results(first), [NOT_LEADER]);
    assert!(shell.stopped);
    assert!(shell.run_job());
    shell.turn();
    assert_eq!(rows_found(&shell), 0);
}

#[test]
fn a_stop_does_not_wait_for_reads() {
    let (mut shell, [first]) = start();
    shell.defer_jobs = true;
    shell.send(first, &query(LONG_READ));
    shell.stop();
    shell.turn();
    assert_eq!(shell.results(first), [NOT_LEADER]);
    assert!(shell.stopped);
}

#[test]
fn a_write_that_a_stop_leaves_uncommitted_may_be_done() {
    let (mut shell, [first]) = start();
    shell.defer_disk = true;
    shell.exec(first, "INSERT INTO t VALUES (1)");
    shell.stop();
    shell.pass(3000);
    assert_eq!(shell.results(first), [(FAILURE, 10506)]);
    assert!(shell.stopped);
}

/// Returns whether the node has asked another one to take over.
fn has_transferred(shell: &Shell) -> bool {
    let mut said = shell.said.iter();
    said.any(|(_, message)| matches!(message, Message::TimeoutNow { .. }))
}

#[test]
fn a_leader_commits_executed_writes_before_a_transfer() {
    let (mut shell, [first, second]) = start();
    let (id, address) = (2, b"2");
    let mut bytes = request(&Request::Add { id, address });
    Request::Promote { id }.encode(&mut bytes);
    shell.send(second, &bytes);
    for _ in 0..100 {
        shell.pass(10);
        while shell.answer_oldest(Answer::Yes) {}
    }
    assert_eq!(shell.answers(second), [EMPTY, EMPTY], "two voters");

    shell.exec(first, "INSERT INTO t VALUES (1)");
    shell.hand_over();
    shell.turn();
    shell.send(second, &exec("INSERT INTO t VALUES (2)"));
    assert_eq!(shell.results(second), [NOT_LEADER]);
    assert!(!has_transferred(&shell));
    assert!(shell.answers(first).is_empty());
    for _ in 0..100 {
        if has_transferred(&shell) {
            break;
        }
        shell.answer_oldest(Answer::Yes);
        shell.pass(1);
    }
    assert!(has_transferred(&shell));
    assert_eq!(shell.results(first), [(RESULT, 1)]);
}
