//! Snapshots of readers, and streams of rows.

use std::time::Duration;

use dq_blackbox::metrics;
use dq_blackbox::testutil::wait_for;
use dq_client::ErrorKind;
use dq_server::{Node, ReadMode, TemporaryCluster};

use crate::common::{TIMEOUT, alone_with, execute, three};

const ENDLESS: &str = "WITH RECURSIVE c(x) AS (VALUES (1) UNION ALL SELECT x + 1 FROM c) SELECT x FROM c, (SELECT 1 FROM t LIMIT 1)";
const FILL: &str =
    "CREATE TABLE t AS WITH RECURSIVE c(x) AS (VALUES (1) UNION ALL SELECT x + 1 FROM c LIMIT 500)
                    SELECT x, randomblob(3000) AS b FROM c";

fn old_bytes(node: &Node) -> f64 {
    metrics::parse(&node.metrics().unwrap().to_string())["dq_memory_bytes{part=\"old_pages\"}"]
}

#[tokio::test]
async fn queries_see_one_version_whatever_is_written() {
    for mode in [ReadMode::Quorum, ReadMode::Lease] {
        let (_cluster, nodes, pool) = three(mode);
        let db = nodes[2].database("d").unwrap();
        let mut snapshots = Vec::new();
        for sql in [
            "CREATE TABLE t AS SELECT 1 AS n",
            "UPDATE t SET n = 2",
            "DROP TABLE t; CREATE TABLE other (a); CREATE TABLE t AS SELECT 0 AS m, 3 AS n",
            "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT; CREATE TABLE t AS SELECT 0 AS m, 4 AS n",
        ] {
            execute(&pool, sql);
            snapshots.push(db.read().snapshot().await.unwrap());
        }
        for at in [0, 3, 1, 2, 0, 0, 3, 0, 2] {
            let (snapshot, sql) = (&snapshots[at], "SELECT n FROM t WHERE rowid = 1");
            assert_eq!(snapshot.query_one::<usize>(sql, ()).await.unwrap(), at + 1);
            assert_eq!(
                snapshot
                    .local()
                    .stream::<usize>(sql, ())
                    .next()
                    .await
                    .unwrap()
                    .unwrap(),
                at + 1
            );
        }
        let mut watch = snapshots[0].watch("SELECT n FROM t", ()).unwrap();
        assert_eq!(watch.next::<i64>().await.unwrap(), [4]);
        let refused = snapshots[3]
            .query::<i64>("DELETE FROM t RETURNING n", ())
            .await;
        assert_eq!(refused.unwrap_err().sqlite_code(), Some(8));
    }
}

#[test]
fn snapshot_needs_a_leader_only_when_it_is_taken() {
    let cluster = TemporaryCluster::start().unwrap();
    let node = cluster.node(0).unwrap();
    execute(&node.pool("d"), FILL);
    let reader = node.reader("d").unwrap();
    let snapshot = reader.snapshot().unwrap();
    (1..3).for_each(|index| cluster.kill(index).unwrap());
    let count = snapshot.query_one::<i64>("SELECT count(*) FROM t", ());
    assert_eq!(count.unwrap(), 500);
    let impatient = reader.timeout(Duration::from_millis(100));
    assert_eq!(
        impatient.snapshot().unwrap_err().kind(),
        ErrorKind::NoLeader
    );
    impatient.local().snapshot().unwrap();
}

#[tokio::test]
async fn dropping_releases_the_version() {
    let node = Node::temporary().unwrap();
    let (pool, db) = (node.pool("d"), node.database("d").unwrap());
    execute(&pool, FILL);
    let snapshot = db.read().snapshot().await.unwrap();
    execute(&pool, "UPDATE t SET b = randomblob(3000)");
    wait_for(TIMEOUT, "it is kept", || old_bytes(&node) > 1e6);
    drop(snapshot);
    wait_for(TIMEOUT, "it is released", || old_bytes(&node) == 0.0);

    let mut stream = db.read().stream::<i64>(ENDLESS, ());
    stream.next().await.unwrap().unwrap();
    execute(&pool, "UPDATE t SET b = randomblob(3000)");
    wait_for(TIMEOUT, "it is kept", || old_bytes(&node) > 1e6);
    drop(stream);
    wait_for(TIMEOUT, "it is released", || old_bytes(&node) == 0.0);
}

#[tokio::test]
async fn beyond_the_limit_on_old_pages_both_fail_and_writers_go_on() {
    let (node, _dir, pool) = alone_with(|node| node.old_pages_memory(1 << 20));
    execute(&pool, FILL);
    let db = node.database("d").unwrap();
    let snapshot = db.read().snapshot().await.unwrap();
    let mut stream = db.read().stream::<i64>(ENDLESS, ());
    stream.next().await.unwrap().unwrap();
    for _ in 0..3 {
        execute(&pool, "UPDATE t SET b = randomblob(3000)");
    }
    let streamed = loop {
        if let Err(error) = stream.next().await.unwrap() {
            break error;
        }
    };
    assert!(stream.next().await.is_none());
    let queried = snapshot.query::<i64>("SELECT x FROM t", ()).await;
    for error in [streamed, queried.unwrap_err()] {
        assert_eq!(error.sqlite_code(), Some(10));
        assert!(error.message().contains("old_pages_memory"), "{error}");
    }
}

#[tokio::test]
async fn stream_has_the_rows_of_the_query_and_ends_with_its_error() {
    let node = Node::temporary().unwrap();
    let db = node.database("d").unwrap();
    db.execute(FILL, ()).await.unwrap();
    let sql = "SELECT x, b, iif(x % 2, 'odd', NULL) FROM t WHERE x > ?";
    type Row = (i64, Vec<u8>, Option<String>);
    for first in [0, 499, 500] {
        let (mut stream, mut rows) = (db.read().stream::<Row>(sql, (first,)), Vec::new());
        while let Some(row) = stream.next().await {
            rows.push(row.unwrap());
        }
        assert!(rows == db.read().query::<Row>(sql, (first,)).await.unwrap());
    }
    for (sql, good_rows, kind) in [
        (
            "SELECT iif(x < 300, x, abs(-1 << 63)) FROM t",
            299,
            ErrorKind::Sql,
        ),
        (
            "SELECT iif(x < 300, x, 'text') FROM t",
            299,
            ErrorKind::Type,
        ),
        ("SELECT ?", 0, ErrorKind::Type),
        ("DELETE FROM t RETURNING x", 0, ErrorKind::Sql),
    ] {
        let mut stream = db.read().stream::<i64>(sql, ());
        for x in 1..=good_rows {
            assert_eq!(stream.next().await.unwrap().unwrap(), x);
        }
        assert_eq!(stream.next().await.unwrap().unwrap_err().kind(), kind);
        assert!(stream.next().await.is_none());
    }
    node.stop_async().await.unwrap();
    let after_stop = db.read().stream::<i64>("SELECT 1", ()).next().await;
    assert_eq!(after_stop.unwrap().unwrap_err().kind(), ErrorKind::Closed);
}
