//! What becomes of a transaction when other clients hold the node's memory for large values.

use dq_blackbox::assert_contains;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{Sql, TIMEOUT, fails_with, pool, retry, single};
use dq_blackbox::wire::{HANDSHAKE, Wire, encoded, exec, query};
use dq_wire::Request;
use dq_wire::header::response_type::DB;

const LARGE: &str = "SELECT length(randomblob(12000000 + n)) FROM source";

fn opened(server: &Server, name: &[u8], vfs: &[u8]) -> Wire {
    let mut wire = Wire::connect(server).expect("connects");
    wire.send(&HANDSHAKE).expect("sent");
    let flags = 0;
    wire.expect(&encoded(&Request::Open { name, flags, vfs }), DB);
    wire
}

/// Inserts a row in a new transaction, until the request that follows it fails. Returns that code.
fn fail_in_transaction(wire: &mut Wire, request: &[u8]) -> u64 {
    retry(TIMEOUT, || {
        wire.exec("BEGIN; INSERT INTO t VALUES (1)");
        let failure = wire.exchange(request).expect("a response").failure();
        failure
            .map(|(code, _)| code)
            .ok_or_else(|| wire.exec("ROLLBACK"))
    })
}

#[test]
fn lack_of_memory_ends_a_transaction_only_where_sqlite_does() {
    let node = single(&["--client-memory-mib=8"]);
    let direct = pool([&node], "app");
    direct.run("CREATE TABLE t (v NOT NULL); CREATE TABLE source AS SELECT 1 AS n UNION SELECT 2");
    let _greedy = [b"a", b"b"].map(|name| {
        let mut wire = opened(&node, name, b"volatile");
        wire.exec("CREATE TABLE t (v)");
        let endless = "WITH RECURSIVE c(b) AS (SELECT randomblob(12000000) UNION ALL SELECT b FROM c) \
            INSERT INTO t SELECT count(*) FROM c";
        wire.send(&exec(endless)).expect("sent");
        wire
    });

    // SQLite undoes only a statement that has a journal of its own. Python would take code 7 for a rollback.
    for (vfs, code) in [(&b"volatile"[..], 7), (b"", 1)] {
        let mut wire = opened(&node, b"app", vfs);
        let insert = exec(format!("INSERT INTO t {LARGE}"));
        assert_eq!(fail_in_transaction(&mut wire, &insert), code);
        wire.exec("INSERT INTO t VALUES (2); COMMIT");
        assert_eq!(direct.rows::<i64>("DELETE FROM t RETURNING v"), [1, 2]);
    }

    // For a query it rolls back. Python still has to send its COMMIT, so that the program learns of the loss.
    let mut python = opened(&node, b"app", b"");
    assert_eq!(fail_in_transaction(&mut python, &query(LARGE)), 1);
    assert_eq!(python.refusal(&exec("COMMIT")).0, 516);
    assert_eq!(direct.number("SELECT count(*) FROM t"), 0);
}

#[test]
fn long_list_is_refused_whereas_a_long_literal_loads() {
    let node = single(&["--client-memory-mib=32"]);
    let db = pool([&node], "app");
    db.run(&format!(
        "CREATE TABLE t AS SELECT x'{}' AS v",
        "ab".repeat(12_000_000)
    ));
    let list = format!(
        "SELECT count(*) FROM t WHERE v IN ({}0)",
        "1234567,".repeat(1_000_000)
    );
    let error = fails_with(7, db.query_one::<i64>(&list, ()));
    assert_contains!(error.to_string(), "preparing this statement");
    assert_eq!(db.number("SELECT length(v) FROM t"), 12_000_000);
}

#[test]
fn rows_that_writes_return_share_the_limit() {
    const DELETE: &str = "DELETE FROM t RETURNING zeroblob(100000)";
    let node = dq_blackbox::testutil::single(&["--client-memory-mib=64"]);
    let pools =
        Vec::from_iter((0..16).map(|n| dq_blackbox::testutil::pool([&node], &format!("db{n}"))));
    let fill = "CREATE TABLE t AS WITH c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 150) SELECT i FROM c";
    let count = |pool: &dq_client::Pool| {
        pool.query_one::<i64>("SELECT count(*) FROM t", ())
            .expect("a row")
    };
    let delete =
        |pool: &dq_client::Pool, sql: &str| pool.query(sql, (), |_| Ok(())).map(|rows| rows.len());
    for pool in &pools {
        pool.execute(fill, ()).expect("filled");
    }
    // Each takes long enough for the others to begin.
    let slow = format!("{DELETE}, length(randomblob(100000))");
    let results = std::thread::scope(|scope| {
        let running = Vec::from_iter(pools.iter().map(|pool| scope.spawn(|| delete(pool, &slow))));
        Vec::from_iter(running.into_iter().map(|it| it.join().expect("no panic")))
    });
    for (pool, result) in pools.iter().zip(results) {
        if let Err(error) = result {
            assert_eq!(
                (error.sqlite_code(), count(pool)),
                (Some(7), 150),
                "{error}"
            );
            assert_eq!(delete(pool, DELETE).expect("there is room again"), 150);
        }
        assert_eq!(count(pool), 0);
    }
}
