//! The configurable limits in docs/REFERENCE.md, each tested just below and just above. The node's clock is simulated.

use dq_fuzz::shell::{MEMORY_MAX, Setup, Shell, query};
use dq_wire::header::response_type::{FAILURE, ROWS};

/// Returns a node with a table, and two clients.
fn node(setup: Setup) -> (Shell, u64, u64) {
    let mut shell = Shell::start(setup);
    let (first, second) = (shell.client("d"), shell.client("d"));
    shell.write(first, "CREATE TABLE t (a)");
    (shell, first, second)
}

/// Returns the error code of the only response since the last call, or `None` if it is a success.
#[track_caller]
fn code(shell: &mut Shell, id: u64) -> Option<u64> {
    shell.settle();
    let [(kind, code)] = shell.results(id)[..] else {
        panic!("not one answer");
    };
    (kind == FAILURE).then_some(code)
}

#[test]
fn duration_of_a_statement() {
    for (ms, wanted) in [(4999, None), (5000, Some(9))] {
        let mut setup = Setup::of(0, true);
        (setup.statement_timeout_ms, setup.move_jobs) = (5000, true);
        let (mut shell, id, _) = node(setup);
        shell.defer_jobs = true;
        // An interrupt stays in effect while a statement has more rows, so the clock can advance between two jobs.
        let rows = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 10000) SELECT n FROM c";
        shell.send(id, &query(rows));
        shell.turn();
        while shell.answers(id).is_empty() {
            assert!(shell.run_job());
        }
        let (_, job) = shell.take_job().expect("more rows");
        shell.pass(ms);
        shell.job_is_back(id, job.run());
        shell.settle();
        let (kind, code) = *shell.results(id).last().expect("answers");
        assert_eq!((kind == FAILURE).then_some(code), wanted, "after {ms} ms");
    }
}

#[test]
fn wait_for_an_open_transaction() {
    for (ms, wanted) in [(4999, None), (5000, Some(5))] {
        let (mut shell, holder, waiter) = node(Setup::of(0, true));
        shell.machine.set_busy_timeout(5000);
        shell.write(holder, "BEGIN IMMEDIATE");
        shell.exec(waiter, "INSERT INTO t VALUES (1)");
        shell.pass(ms);
        shell.write(holder, "COMMIT");
        assert_eq!(code(&mut shell, waiter), wanted, "after {ms} ms");
    }
}

#[test]
fn open_transaction_without_a_request() {
    for (ms, stays) in [(59_999, true), (60_000, false)] {
        let (mut shell, holder, waiter) = node(Setup::of(0, true));
        shell.machine.set_busy_timeout(600_000);
        shell.write(holder, "BEGIN IMMEDIATE");
        shell.exec(waiter, "INSERT INTO t VALUES (1)");
        shell.pass(ms);
        let is_connected = shell.connections().contains(&holder);
        assert_eq!(is_connected, stays, "after {ms} ms");
        assert_eq!(shell.answers(waiter).is_empty(), stays);
    }
}

#[test]
fn old_pages() {
    // The harness keeps 1,024 pages. A row takes one, and the table a few more.
    for (rows, wanted) in [(1020, None), (1025, Some(10))] {
        let (mut shell, writer, reader) = node(Setup::of(0, true));
        let half = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 520) \
            INSERT INTO t SELECT zeroblob(3000) FROM c";
        for _ in 0..2 {
            shell.write(writer, half);
        }
        shell.write(reader, "BEGIN");
        shell.send(reader, &query("SELECT count(*) FROM t"));
        assert_eq!(code(&mut shell, reader), None);
        for rest in 0..2 {
            let some = format!("rowid <= {rows} AND rowid % 2 = {rest}");
            let update = format!("UPDATE t SET a = randomblob(3000) WHERE {some}");
            shell.write(writer, &update);
        }
        shell.send(reader, &query("SELECT count(*) FROM t"));
        assert_eq!(code(&mut shell, reader), wanted, "{rows} rows");
    }
}

#[test]
fn requests_of_all_clients() {
    for (more, wanted) in [(0, None), (1, Some(7))] {
        let (mut shell, large, small) = node(Setup::of(0, true));
        let bytes = query(&format!("SELECT 1 -- {}", "x".repeat(MEMORY_MAX)));
        shell.send(large, &bytes[..MEMORY_MAX - 1000]);
        shell.send(small, &bytes[..1000 + more]);
        shell.close(small);
        assert_eq!(shell.results(large).pop().map(|(_, code)| code), wanted);
    }
}

#[test]
fn unread_responses_of_all_clients() {
    for (half, left) in [(MEMORY_MAX / 2 - 100, 2), (MEMORY_MAX / 2, 1)] {
        let (mut shell, first, second) = node(Setup::of(0, true));
        for id in [first, second] {
            shell.read(id, false);
            shell.send(id, &query(&format!("SELECT zeroblob({half}) AS a")));
            shell.settle();
        }
        assert_eq!(shell.connections().len(), left, "twice {half} bytes");
        let id = shell.connections()[0];
        shell.read(id, true);
        assert_eq!(shell.answers(id).last(), Some(&ROWS));
    }
}

#[test]
fn transaction() {
    // The harness allows 1,024 pages. A row takes one, and the table a few more.
    for (rows, wanted) in [(1019, None), (1024, Some(13))] {
        let (mut shell, id, _) = node(Setup::of(0, true));
        let numbers =
            format!("WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT {rows})");
        let insert = format!("{numbers} INSERT INTO t SELECT zeroblob(3000) FROM c");
        shell.exec(id, &insert);
        assert_eq!(code(&mut shell, id), wanted, "{rows} rows");
    }
}
