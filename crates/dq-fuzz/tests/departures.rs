//! Clients that disconnect or cancel while their statements are running. The node's clock is simulated.

use dq_fuzz::shell::{Setup, Shell, query, request};
use dq_server::internals::exec::Outcome;
use dq_wire::header::response_type;
use dq_wire::request::Request;

/// An endless query whose rows each take a while.
const ENDLESS: &str = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) \
    SELECT n, hex(zeroblob(4000)) FROM c WHERE n % 50000 = 0";

/// Returns an endless query followed by an INTERRUPT.
fn interrupted_query() -> Vec<u8> {
    [query(ENDLESS), request(&Request::Interrupt { db: 0 })].concat()
}

/// Returns a node with a table, and two clients.
fn node(move_jobs: bool) -> (Shell, u64, u64) {
    let mut setup = Setup::of(0, true);
    setup.move_jobs = move_jobs;
    let mut shell = Shell::start(setup);
    shell.machine.set_busy_timeout(60_000);
    let (first, second) = (shell.client("d"), shell.client("d"));
    shell.write(first, "CREATE TABLE t (a, b)");
    (shell, first, second)
}

#[test]
fn a_long_write_is_undone_once_its_client_has_left() {
    for closes in [true, false] {
        let (mut shell, leaver, other) = node(true);
        let before = shell.contents();
        shell.defer_jobs = true;
        shell.exec(leaver, &format!("INSERT INTO t {ENDLESS}"));
        if closes {
            shell.close(leaver);
        } else {
            shell.end_sending(leaver);
        }
        let (id, finished) = shell.run_while_time_passes().expect("a worker's");
        let outcome = &finished.outcome;
        let is_interrupted = matches!(outcome, Outcome::Failed { code: 9, .. });
        assert!(is_interrupted, "{outcome:?}");
        shell.job_is_back(id, finished);
        shell.settle();
        assert!(shell.contents() == before, "nothing of it is there");
        shell.write(other, "INSERT INTO t VALUES (1, 2)");
    }
}

#[test]
fn a_write_that_waits_is_dropped_once_its_client_has_left_for_long() {
    for (ms, is_done) in [(1000, true), (3000, false)] {
        let (mut shell, holder, leaver) = node(false);
        let before = shell.contents();
        shell.exec(holder, "BEGIN IMMEDIATE");
        shell.exec(leaver, "INSERT INTO t VALUES (1, 2)");
        shell.close(leaver);
        shell.pass(ms);
        shell.exec(holder, "COMMIT");
        shell.settle();
        assert_eq!(shell.contents() != before, is_done, "after {ms} ms");
    }
}

#[test]
fn an_interrupt_before_the_first_row_ends_a_query() {
    for move_jobs in [false, true] {
        let (mut shell, reader, _) = node(move_jobs);
        shell.defer_jobs = true;
        shell.send(reader, &interrupted_query());
        shell.turn();
        // Its first rows may be ready before the interrupt.
        for _ in 0..2 {
            if let Some((id, finished)) = shell.run_while_time_passes() {
                shell.job_is_back(id, finished);
                shell.turn();
            }
        }
        let answers = shell.answers(reader);
        assert_eq!(answers.last(), Some(&response_type::EMPTY), "{answers:?}");
        assert!(shell.take_job().is_none(), "no more rows are made");
    }
}

#[test]
fn rows_can_be_cut_in_a_transaction_that_has_written() {
    let (mut shell, reader, _) = node(false);
    shell.write(reader, "BEGIN; INSERT INTO t VALUES (1, 2)");
    shell.read(reader, false);
    shell.send(reader, &interrupted_query());
    shell.settle();
    shell.read(reader, true);
    shell.settle();
    assert_eq!(shell.answers(reader).last(), Some(&response_type::EMPTY));
    let before = shell.contents();
    shell.write(reader, "COMMIT");
    assert!(shell.contents() != before, "the transaction was still open");
}
