//! The configurable limits in docs/REFERENCE.md, each tested just below and just above. The node's clock is simulated.

use dq_fuzz::harness::{Harness, MEMORY_MAX, Setup, query};
use dq_wire::header::response_type::{FAILURE, ROWS};

/// Returns a node with a table, and two clients.
fn node(setup: Setup) -> (Harness, u64, u64) {
    let mut harness = Harness::start(setup);
    let (first, second) = (harness.client("d"), harness.client("d"));
    harness.write(first, "CREATE TABLE t (a)");
    (harness, first, second)
}

/// Returns the error code of the only response since the last call, or `None` if it is a success.
#[track_caller]
fn code(harness: &mut Harness, id: u64) -> Option<u64> {
    harness.settle();
    let [(kind, code)] = harness.results(id)[..] else {
        panic!("expected exactly one response");
    };
    (kind == FAILURE).then_some(code)
}

#[test]
fn statement_timeout() {
    for (ms, wanted) in [(4999, None), (5000, Some(9))] {
        let mut setup = Setup::of(0, true);
        (setup.statement_timeout_ms, setup.move_jobs) = (5000, true);
        let (mut harness, id, _) = node(setup);
        harness.defer_jobs = true;
        // An interrupt stays in effect while a statement has more rows, so the clock can advance between two jobs.
        let rows = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 10000) SELECT n FROM c";
        harness.send(id, &query(rows));
        harness.turn();
        while harness.responses(id).is_empty() {
            assert!(harness.run_job());
        }
        let (_, job) = harness.take_job().expect("more rows");
        harness.pass(ms);
        harness.finish_job(id, job.run());
        harness.settle();
        let (kind, code) = *harness.results(id).last().expect("responses");
        assert_eq!((kind == FAILURE).then_some(code), wanted, "after {ms} ms");
    }
}

#[test]
fn busy_timeout() {
    for (ms, wanted) in [(4999, None), (5000, Some(5))] {
        let (mut harness, holder, waiter) = node(Setup::of(0, true));
        harness.machine.set_busy_timeout(5000);
        harness.write(holder, "BEGIN IMMEDIATE");
        harness.exec(waiter, "INSERT INTO t VALUES (1)");
        harness.pass(ms);
        harness.write(holder, "COMMIT");
        assert_eq!(code(&mut harness, waiter), wanted, "after {ms} ms");
    }
}

#[test]
fn idle_transaction_timeout() {
    for (ms, stays) in [(59_999, true), (60_000, false)] {
        let (mut harness, holder, waiter) = node(Setup::of(0, true));
        harness.machine.set_busy_timeout(600_000);
        harness.write(holder, "BEGIN IMMEDIATE");
        harness.exec(waiter, "INSERT INTO t VALUES (1)");
        harness.pass(ms);
        let is_connected = harness.connections().contains(&holder);
        assert_eq!(is_connected, stays, "after {ms} ms");
        assert_eq!(harness.responses(waiter).is_empty(), stays);
    }
}

#[test]
fn old_pages() {
    // The harness keeps 1,024 pages. A row takes one, and the table a few more. The client names no VFS, so code 10 reaches it as 1.
    for (rows, wanted) in [(1020, None), (1025, Some(1))] {
        let (mut harness, writer, reader) = node(Setup::of(0, true));
        let half = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 520) \
            INSERT INTO t SELECT zeroblob(3000) FROM c";
        for _ in 0..2 {
            harness.write(writer, half);
        }
        harness.write(reader, "BEGIN");
        harness.send(reader, &query("SELECT count(*) FROM t"));
        assert_eq!(code(&mut harness, reader), None);
        for rest in 0..2 {
            let some = format!("rowid <= {rows} AND rowid % 2 = {rest}");
            let update = format!("UPDATE t SET a = randomblob(3000) WHERE {some}");
            harness.write(writer, &update);
        }
        harness.send(reader, &query("SELECT count(*) FROM t"));
        assert_eq!(code(&mut harness, reader), wanted, "{rows} rows");
    }
}

#[test]
fn request_memory() {
    for (more, wanted) in [(0, None), (1, Some(7))] {
        let (mut harness, large, small) = node(Setup::of(0, true));
        let bytes = query(&format!("SELECT 1 -- {}", "x".repeat(MEMORY_MAX - 100)));
        harness.send(large, &bytes[..MEMORY_MAX - 1000]);
        harness.send(small, &bytes[..1000 + more]);
        harness.close(small);
        assert_eq!(harness.results(large).pop().map(|(_, code)| code), wanted);
    }
}

#[test]
fn response_memory() {
    for (half, left) in [(MEMORY_MAX / 2 - 100, 2), (MEMORY_MAX / 2, 1)] {
        let (mut harness, first, second) = node(Setup::of(0, true));
        for id in [first, second] {
            harness.read(id, false);
            harness.send(id, &query(&format!("SELECT zeroblob({half}) AS a")));
            harness.settle();
        }
        assert_eq!(harness.connections().len(), left, "twice {half} bytes");
        let id = harness.connections()[0];
        harness.read(id, true);
        assert_eq!(harness.responses(id).last(), Some(&ROWS));
    }
}

#[test]
fn transaction() {
    // The harness allows 1,024 pages. A row takes one, and the table a few more.
    for (rows, wanted) in [(1019, None), (1024, Some(13))] {
        let (mut harness, id, _) = node(Setup::of(0, true));
        let numbers =
            format!("WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT {rows})");
        let insert = format!("{numbers} INSERT INTO t SELECT zeroblob(3000) FROM c");
        harness.exec(id, &insert);
        assert_eq!(code(&mut harness, id), wanted, "{rows} rows");
    }
}
