//! Batches on a real node: their results, and that a failed one stores nothing.

use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::wait_until;
use dq_client::{Batch, Error, ErrorKind, Outcome, Pool, RetryPolicy, named};
use dq_server::ReadMode;

use crate::common;

const TABLE: &str = "CREATE TABLE item (id INTEGER PRIMARY KEY, value)";
const INSERT: &str = "INSERT INTO item (value) VALUES (?)";
const IDS: &str = "SELECT id FROM item";

/// Runs two inserts followed by what `add` adds, and checks that the batch fails without a trace.
#[track_caller]
fn refused<T>(pool: &Pool, add: impl FnOnce(&mut Batch) -> T) -> Error {
    let mut batch = Batch::new();
    batch.execute(INSERT, (1,));
    batch.execute(INSERT, (2,));
    add(&mut batch);
    let error = pool.batch(batch).expect_err("it fails");
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    // This also needs the write lock to be free, and the connection to be outside a transaction.
    let left = pool.transaction(RetryPolicy::never(), |tx| {
        tx.query(IDS, ())?.collect::<i64>()
    });
    assert!(left.expect("it reads").is_empty(), "{error}");
    error
}

#[track_caller]
fn check<T>(pool: &Pool, kind: ErrorKind, message: &str, add: impl FnOnce(&mut Batch) -> T) {
    let error = refused(pool, add);
    assert_eq!(
        (error.kind(), error.statement()),
        (kind, Some(2)),
        "{error}"
    );
    assert!(error.message().contains(message), "{error}");
    assert!(
        error
            .to_string()
            .starts_with("batch statement at index 2: ")
    );
}

#[test]
fn each_statement_has_its_own_result() {
    let (_node, _dir, pool) = common::alone();
    let mut batch = Batch::new();
    batch.execute(TABLE, ());
    let none = batch.query_optional::<i64>(IDS, ());
    let first = batch.execute_one(
        "INSERT INTO item VALUES (:id, :id);; -- one",
        named! { id: 7 },
    );
    let second = batch.query_one::<i64>(&format!("{INSERT} RETURNING id"), ("b",));
    let mistyped = batch.query::<i64>("SELECT value FROM item", ());
    // The leader needs several jobs for these rows.
    let large = batch.query::<Vec<u8>>("SELECT zeroblob(2000000) FROM item", ());
    batch.expect_rows(large, 2..3);
    let setting = batch.query_one::<bool>("PRAGMA foreign_keys; -- only read", ());
    let results = pool.batch(batch).unwrap();
    assert!(results.get(setting).unwrap());
    assert_eq!(results.get(none).unwrap(), None);
    assert_eq!(results.get(first).unwrap().last_insert_id, 7);
    assert_eq!(results.get(second).unwrap(), 8);
    assert_eq!(results.get(large).unwrap().concat().len(), 4_000_000);

    let error = results.get(mistyped).unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome()),
        (ErrorKind::Type, Outcome::Done)
    );
    assert_eq!(error.statement(), Some(mistyped.index()));
    let error = pool.batch(Batch::new()).unwrap().get(first).unwrap_err();
    assert_eq!(error.message(), "the step belongs to another batch");
}

#[test]
fn unexpected_row_count_rolls_back() {
    let (_node, _dir, pool) = common::alone();
    common::execute(&pool, TABLE);
    let kind = ErrorKind::RowCount;
    check(&pool, kind, "changed 0 rows, expected 1", |it| {
        it.execute_one("DELETE FROM item WHERE id = 9", ())
    });
    check(&pool, kind, "changed 2 rows, expected 1", |it| {
        it.execute_one("UPDATE item SET value = 0", ())
    });
    check(&pool, kind, "returned 2 rows, expected 1", |it| {
        it.query_one::<i64>(IDS, ())
    });
    check(&pool, kind, "returned 0 rows, expected 1", |it| {
        it.query_one::<i64>(INSERT, (3,))
    });
    check(&pool, kind, "expected at most 1", |it| {
        it.query_optional::<i64>(IDS, ())
    });
}

#[test]
fn mistakes_are_refused() {
    use ErrorKind::{Sql, Type};
    let (_node, _dir, pool) = common::alone();
    common::execute(&pool, TABLE);
    for (sql, kind, message) in [
        ("COMMIT", Sql, "already a transaction"),
        ("; /**/ end transaction", Sql, "already a transaction"),
        ("ROLLBACK", Sql, "already a transaction"),
        ("BEGIN", Sql, "already a transaction"),
        ("DELETE FROM item; COMMIT", Sql, "has 2 statements"),
        ("PRAGMA foreign_keys = OFF", Sql, "has no effect"),
        ("/**/ pragma main.[Foreign_Keys](0)", Sql, "has no effect"),
        ("-- nothing", Sql, "has 0 statements"),
        ("DELETE FROM item\0 WHERE id = 1", Type, "NUL"),
        ("DELETE FROM item RETURNING id", Sql, "use `query`"),
        (INSERT, Type, "1 parameter in the SQL, 0 given"),
    ] {
        check(&pool, kind, message, |it| it.execute(sql, ()));
    }
    check(&pool, Type, "no parameter id", |it| {
        it.execute(INSERT, named! { id: 1 })
    });
    check(&pool, Type, "above i64::MAX", |it| {
        it.execute(INSERT, (u64::MAX,))
    });
    check(&pool, Sql, "only an INSERT", |it| {
        it.execute_one("SELECT 1 WHERE 0", ())
    });
    check(&pool, Sql, "no row count can meet", |it| {
        let step = it.query_one::<i64>(IDS, ());
        it.expect_rows(step, 2..);
    });
    let foreign = Batch::new().execute(INSERT, (1,));
    assert_eq!(
        refused(&pool, |it| it.expect_rows(foreign, 1..)).kind(),
        Type
    );
    let nested = pool.transaction(RetryPolicy::never(), |_| pool.batch(Batch::new()));
    assert_eq!(nested.unwrap_err().kind(), Sql);
}

#[test]
fn oversized_result_is_refused() {
    let (_node, _dir, pool) = common::alone();
    common::execute(&pool, TABLE);
    let sql = "UPDATE item SET value = 0 RETURNING zeroblob(9000000)";
    check(
        &pool,
        ErrorKind::Sql,
        "the result has more than 16 MiB",
        |it| it.query::<Vec<u8>>(sql, ()),
    );
}

#[test]
fn batch_beyond_the_memory_limit_is_refused() {
    let (_node, _dir, pool) = common::alone_with(|node| node.client_memory(1 << 20));
    common::execute(&pool, TABLE);
    let error = refused(&pool, |it| it.execute(INSERT, (vec![0u8; 2 << 20],)));
    assert_eq!((error.sqlite_code(), error.statement()), (Some(18), None));
}

#[test]
fn statement_timeout_leaves_no_aborted_transaction() {
    let limit = Duration::from_millis(200);
    let (_node, _dir, pool) = common::alone_with(|node| node.statement_timeout(limit));
    let error = pool.batch(endless()).unwrap_err();
    assert_eq!(
        (error.sqlite_code(), error.outcome()),
        (Some(9), Outcome::NotDone)
    );
    while let Err(error) = pool.execute(TABLE, ()) {
        assert_eq!(
            error.sqlite_code(),
            Some(9),
            "only a stall may fail it: {error}"
        );
    }
}

#[cfg(feature = "tokio")]
#[tokio::test]
async fn dropped_batch_is_stopped() {
    let (node, _dir) = common::alone_async().await;
    let db = node.database("d").unwrap();
    let cluster = db.leader().blocking().cluster();
    let is_running = async {
        let running = || cluster.statements_at(node.address()).unwrap().unwrap();
        let is_endless = |sql: String| sql.contains("RECURSIVE");
        while !running()
            .into_iter()
            .filter_map(|it| it.sql)
            .any(is_endless)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        result = db.batch(endless()) => panic!("it has ended: {result:?}"),
        () = is_running => {}
    }
    db.execute(TABLE, ()).await.expect("it was rolled back");
}

/// Returns a batch that creates the table, and then never ends.
fn endless() -> Batch {
    let sql = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i FROM c) \
               INSERT INTO item (value) SELECT count(*) FROM c";
    let mut batch = Batch::new();
    batch.execute(TABLE, ());
    batch.execute(sql, ());
    batch
}

#[test]
fn slow_statement_among_short_ones_is_listed_timed_out_and_logged() {
    const ENDLESS: &str =
        "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i FROM c) SELECT count(*) FROM c";
    let limit = Duration::from_secs(2);
    let (node, _dir, pool) =
        common::alone_with(|it| it.statement_timeout(limit).slow_statements(limit / 2));
    common::execute(&pool, TABLE);
    let mut batch = Batch::new();
    for value in 0..50 {
        batch.execute(INSERT, (value,));
    }
    batch.query_one::<i64>(ENDLESS, ());
    batch.execute(INSERT, (0,));
    let error = thread::scope(|scope| {
        let running = scope.spawn(|| pool.batch(batch));
        let list = || {
            pool.cluster()
                .statements_at(node.address())
                .unwrap()
                .unwrap()
        };
        wait_until(common::TIMEOUT, list, |all| {
            all.iter().any(|it| it.sql.as_deref() == Some(ENDLESS))
        });
        running.join().unwrap().unwrap_err()
    });
    assert_eq!(
        (error.statement(), error.sqlite_code()),
        (Some(50), Some(9))
    );
    let logged = node.metrics().unwrap().levels.slow_statements;
    assert_eq!(logged.last().map(|it| &*it.sql), Some(ENDLESS));
    assert_eq!(pool.query_optional::<i64>(IDS, ()).unwrap(), None);
}

#[test]
fn outcomes_are_true_while_leadership_moves() {
    // So many that the leader handles other events in the middle of a batch.
    const ROWS: i64 = 300;
    let (_cluster, _, pool) = common::three(ReadMode::default());
    common::execute(&pool, TABLE);
    let write = |key: i64| {
        let mut batch = Batch::new();
        for _ in 0..ROWS {
            batch.execute_one(INSERT, (key,));
        }
        (
            key,
            pool.batch(batch)
                .map_or_else(|error| error.outcome(), |_| Outcome::Done),
        )
    };
    let mut outcomes = Vec::new();
    for round in 0..5 {
        thread::scope(|scope| {
            let keys = (0..8).map(|writer| round * 8 + writer);
            let writers: Vec<_> = keys.map(|key| scope.spawn(move || write(key))).collect();
            for (at, writer) in writers.into_iter().enumerate() {
                outcomes.push(writer.join().unwrap());
                if at == 0 {
                    // A transfer that times out disturbs the writers too.
                    let _ = pool.cluster().transfer(None);
                }
            }
        });
    }
    assert!(
        outcomes
            .iter()
            .any(|(_, outcome)| *outcome == Outcome::Done)
    );
    for (key, outcome) in outcomes {
        let stored = pool.query_one("SELECT count(*) FROM item WHERE value = ?", (key,));
        match (outcome, stored.unwrap()) {
            (Outcome::Done | Outcome::Unknown, ROWS) | (Outcome::NotDone | Outcome::Unknown, 0) => {
            }
            wrong => panic!("batch {key}: {wrong:?}"),
        }
    }
}
