//! An explicit transaction that fails stays open until the application ends it, and stores nothing.

use crate::cluster::{Cluster, Fault};
use crate::{code, rows, run};
use rusqlite::Connection;

const INCREMENT: &str = "UPDATE t SET n = n + 1";
const SUM: &str = "SELECT sum(n) FROM t";

/// A table with one row on each of 50 pages, and a connection that has read nothing.
fn table() -> (Cluster, Connection) {
    let cluster = Cluster::new();
    run(
        &cluster.connect(),
        "CREATE TABLE t AS WITH RECURSIVE c(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM c LIMIT 50)
         SELECT 0 AS n, zeroblob(3000) AS padding FROM c; ANALYZE",
    );
    let db = cluster.connect();
    (cluster, db)
}

fn code_while_down(cluster: &Cluster, db: &Connection, sql: &str) -> i32 {
    cluster.state().is_down = true;
    let code = code(db, sql);
    cluster.state().is_down = false;
    code
}

/// Checks that nothing was stored, and that the connection works.
#[track_caller]
fn assert_recovered(cluster: &Cluster, db: &Connection) {
    assert!(db.is_autocommit() && cluster.state().queue.is_empty());
    assert_eq!(rows(db, SUM), "0");
    run(db, &format!("BEGIN; {INCREMENT}; COMMIT"));
    assert_eq!(cluster.inspect(|stored| rows(stored, SUM)), "50");
}

#[test]
fn refused_commit_is_busy_once() {
    for (begin, commit) in [("BEGIN IMMEDIATE", "COMMIT"), ("SAVEPOINT s", "RELEASE s")] {
        for (end, expected) in [("ROLLBACK", 0), (commit, 10250)] {
            let (cluster, db) = table();
            run(&db, &format!("PRAGMA cache_size = 5; {begin}; {INCREMENT}"));
            cluster.state().fault = Some(Fault::Refused);
            assert_eq!(code(&db, commit), 5);
            run(&db, "INSERT INTO t SELECT * FROM t");
            assert_eq!(code(&db, end), expected);
            // SQLite does not return to autocommit after any failed RELEASE.
            if end == "RELEASE s" {
                run(&db, "ROLLBACK");
            }
            assert_eq!(rows(&db, "PRAGMA dq_error"), "injected: Refused");
            assert_recovered(&cluster, &db);
        }
    }
}

#[test]
fn statement_that_fails_half_way_is_never_committed() {
    let (cluster, db) = table();
    run(&db, "BEGIN; INSERT INTO t VALUES (1, zeroblob(9000))");
    rows(&db, "SELECT n FROM t LIMIT 10");
    assert_eq!(code_while_down(&cluster, &db, INCREMENT), 517);
    assert_eq!(code(&db, "COMMIT"), 5);
    assert_eq!(code_while_down(&cluster, &db, "ROLLBACK"), 0);
    assert_recovered(&cluster, &db);
}

#[test]
fn half_of_a_statement_does_not_stay_in_another_database() {
    let (cluster, db) = table();
    run(&db, "CREATE TEMP TABLE copy (n); BEGIN");
    rows(&db, "SELECT n FROM t LIMIT 10");
    let copy = "INSERT INTO copy SELECT n FROM t";
    assert_eq!(code_while_down(&cluster, &db, copy) & 0xff, 10);
    assert_eq!(rows(&db, "SELECT count(*) FROM copy"), "0");
}

#[test]
fn error_that_sqlite_drops_does_not_end_the_transaction() {
    let (cluster, db) = table();
    run(&db, "BEGIN IMMEDIATE");
    // This loads the schema, and ignores the failure to read the statistics.
    assert_eq!(code_while_down(&cluster, &db, "SELECT n FROM t WHERE 0"), 0);
    run(&db, INCREMENT);
    run(&db, "ROLLBACK");
    assert_recovered(&cluster, &db);
}

#[test]
fn outage_does_not_end_the_transaction() {
    let (cluster, db) = table();
    rows(&db, SUM);
    run(&db, "BEGIN");
    assert_eq!(code_while_down(&cluster, &db, SUM), 15);
    rows(&db, SUM);
    assert_eq!(code_while_down(&cluster, &db, INCREMENT), 15);
    run(&db, INCREMENT);
    run(&db, "ROLLBACK");
    assert_recovered(&cluster, &db);
}

#[test]
fn commit_is_not_called_undone_after_another_database_has_committed() {
    let ((first, db), (second, _)) = (table(), table());
    run(&db, &format!("ATTACH '{}' AS second", second.uri()));
    let both = format!("BEGIN; {INCREMENT}; UPDATE second.t SET n = 1; COMMIT");
    first.state().fault = Some(Fault::Refused);
    assert_eq!((code(&db, &both), code(&db, "ROLLBACK")), (5, 0));
    second.state().fault = Some(Fault::Refused);
    assert_eq!(code(&db, "UPDATE second.t SET n = 1"), 10250);
    second.state().fault = Some(Fault::Refused);
    assert_eq!(code(&db, &both), 10506);
    let sums = [first, second].map(|it| it.inspect(|stored| rows(stored, SUM)));
    assert_eq!(sums, ["50", "0"]);
}

/// Fails a transaction in such a way that SQLite rolls it back by itself.
fn lose_transaction(cluster: &Cluster, db: &Connection) {
    run(
        db,
        &format!("BEGIN; SAVEPOINT a; SAVEPOINT \"b\"\"\"; {INCREMENT}"),
    );
    cluster.state().fault = Some(Fault::Refused);
    assert_eq!([(); 2].map(|()| code(db, "COMMIT")), [5, 10250]);
    assert!(db.is_autocommit());
}

#[test]
fn rollback_succeeds_after_sqlite_has_rolled_back() {
    let (cluster, db) = table();
    lose_transaction(&cluster, &db);
    run(&db, "ROLLBACK");
    assert_recovered(&cluster, &db);
}

#[test]
fn rollback_to_succeeds_in_a_transaction_that_cannot_commit() {
    for (end, expected) in [
        ("COMMIT", 1),
        ("RELEASE a", 1),
        ("RELEASE dq_stand_in", 1),
        ("BEGIN", 0),
    ] {
        for fails_again in [false, true] {
            let (cluster, db) = table();
            lose_transaction(&cluster, &db);
            run(&db, "ROLLBACK TO [b\"]; ROLLBACK TO a");
            if fails_again {
                assert_ne!(code_while_down(&cluster, &db, SUM), 0);
                run(&db, "ROLLBACK TO a");
            }
            run(&db, INCREMENT);
            assert_eq!(code(&db, end), expected, "{end}");
            assert_eq!(cluster.inspect(|stored| rows(stored, SUM)), "0", "{end}");
            run(&db, "ROLLBACK");
            assert_recovered(&cluster, &db);
        }
    }
}

#[test]
fn later_savepoints_are_not_taken_for_the_lost_ones() {
    let (cluster, db) = table();
    lose_transaction(&cluster, &db);
    run(
        &db,
        &format!("SAVEPOINT a; {INCREMENT}; SAVEPOINT b; {INCREMENT}; ROLLBACK TO b; RELEASE a"),
    );
    assert_eq!(cluster.inspect(|stored| rows(stored, SUM)), "50");
}
