//! Tests of in-process reads from tokio tasks.
#![cfg(feature = "tokio")]

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use dq_client::{Cluster, Config, ErrorKind, FromRow, MemStore, Outcome, Result, Role, Row};
use dq_server::{AsyncReader, Node};
use futures_core::Stream;
use tempfile::TempDir;

use crate::common;

const BY_KEY: &str = "SELECT n FROM number WHERE n = ?";

/// A row that records which thread read it.
struct ReadOn(ThreadId);

impl FromRow for ReadOn {
    fn from_row(_: &Row<'_>) -> Result<ReadOn> {
        Ok(ReadOn(thread::current().id()))
    }
}

/// Starts a node with the numbers up to 100,000.
async fn numbers() -> (Node, TempDir, AsyncReader) {
    let (node, dir) = common::alone_async().await;
    let db = node.database("numbers").expect("it opens");
    let fill = "CREATE TABLE number (n INTEGER PRIMARY KEY);
                WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 100000)
                INSERT INTO number SELECT n FROM c";
    db.execute(fill, ()).await.expect("filled");
    let reader = db.read().clone();
    (node, dir, reader)
}

#[tokio::test]
async fn short_reads_stay_on_the_tasks_thread() {
    let (_node, _dir, reader) = numbers().await;
    let task = thread::current().id();
    let mut here = 0;
    for n in 1..=1000 {
        let ReadOn(thread) = reader.query_one(BY_KEY, (n,)).await.expect("there");
        assert!(n > 1 || thread != task, "its duration is not known yet");
        here += usize::from(thread == task);
    }
    // A busy machine may interrupt any of them for longer than a short read takes.
    assert!(here > 0);
}

#[tokio::test]
async fn read_error_of_a_rolled_back_transaction_is_not_done() {
    let (node, _dir, reader) = numbers().await;
    let db = node.database("numbers").expect("it opens");
    // The first read runs on another thread, and later ones on that of the task.
    for _ in 0..3 {
        let rolled_back = db.transaction(async |tx| {
            tx.execute("INSERT INTO number VALUES (0)", ()).await?;
            reader.query_one::<i64>(BY_KEY, (0,)).await
        });
        let error = rolled_back.await.expect_err("the row is not committed");
        assert_eq!(error.kind(), ErrorKind::RowCount);
        assert_eq!(error.outcome(), Outcome::NotDone);
    }
}

/// Returns whether one of many runs of a query is on the task's thread.
async fn runs_on_task(reader: &AsyncReader, sql: &str) -> bool {
    for _ in 0..300 {
        let ReadOn(thread) = reader.query_one(sql, (100_000,)).await.expect(sql);
        if thread == thread::current().id() {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn only_point_reads_run_on_the_tasks_thread() {
    let (node, _dir, reader) = numbers().await;
    let schema =
        "CREATE TABLE user (id INTEGER PRIMARY KEY, name TEXT UNIQUE, score REAL, team INTEGER);
                  CREATE INDEX by_team ON user (team);
                  CREATE TABLE setting (key TEXT PRIMARY KEY, value) WITHOUT ROWID;
                  INSERT INTO user VALUES (100000, '100000', 1.5, 100000);
                  INSERT INTO setting VALUES ('100000', 1)";
    let db = node.database("numbers").expect("it opens");
    db.execute(schema, ()).await.expect("created");
    let reader = reader.local();
    for sql in [
        "SELECT * FROM user WHERE name = ? LIMIT 1",
        "/* first */ SELECT value FROM setting WHERE key = ?",
        "SELECT name || 1, score * 2, value FROM user LEFT JOIN setting ON key = name WHERE id = ?",
    ] {
        assert!(runs_on_task(&reader, sql).await, "{sql}");
    }
    // All of these are fast with this parameter, but not with every other.
    for sql in [
        "SELECT sum(n) FROM number WHERE n >= ?",
        "SELECT name FROM user WHERE team = ?",
        "SELECT (SELECT count(*) FROM user), ?",
        "SELECT value FROM json_each(?)",
        "SELECT ? LIKE '%1%'",
        "WITH RECURSIVE c(n) AS (SELECT ? UNION ALL SELECT n + 1 FROM c WHERE n < 100000) SELECT n FROM c",
    ] {
        assert!(!runs_on_task(&reader, sql).await, "{sql}");
    }
}

#[tokio::test]
async fn dropped_read_is_cancelled() {
    static LIVE: AtomicU32 = AtomicU32::new(0);
    /// The first row of an endless query, which exists until that is cancelled.
    struct First;
    impl FromRow for First {
        fn from_row(_: &Row<'_>) -> Result<First> {
            LIVE.fetch_add(1, Ordering::SeqCst);
            Ok(First)
        }
    }
    impl Drop for First {
        fn drop(&mut self) {
            LIVE.fetch_sub(1, Ordering::SeqCst);
        }
    }
    let running = |count| {
        tokio::time::timeout(common::TIMEOUT, async move {
            while LIVE.load(Ordering::SeqCst) != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
    };

    let (_node, _dir, reader) = numbers().await;
    let sql = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT n FROM c WHERE n = 1";
    let mut watch = reader.watch(sql, ()).expect("it is valid");
    tokio::select! {
        _ = reader.query::<First>(sql, ()) => panic!("the read has ended"),
        _ = watch.next::<First>() => panic!("the watch's run has ended"),
        started = running(2) => started.expect("both start"),
    }
    drop(watch);
    running(0).await.expect("both end");
}

#[tokio::test]
async fn slow_watch_progresses_when_repeatedly_dropped() {
    let (node, _dir, reader) = numbers().await;
    let db = node.database("numbers").expect("it opens");
    let sql = "SELECT count(*) FROM number, (VALUES (1), (2), (3), (4)) WHERE n + column1 > 0";
    let mut watch = reader.watch(sql, ()).expect("it is valid");
    let began = Instant::now();
    for left in [100_000, 99_999] {
        let rows = loop {
            assert!(began.elapsed().as_secs() < 60, "no result with {left} rows");
            // The future is polled once, and dropped.
            tokio::select! {
                biased;
                rows = watch.next::<i64>() => break rows.expect("a result"),
                () = std::future::ready(()) => {}
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        assert_eq!(rows, [4 * left]);
        let delete = "DELETE FROM number WHERE n = ?";
        db.execute(delete, (left,)).await.expect("deleted");
    }
}

#[tokio::test]
async fn handles_share_node_and_fail_after_stop() {
    let (node, _dir, _) = numbers().await;
    let db = node.database("numbers").expect("it opens");
    let state = node.clone();
    drop(node);
    let insert = "INSERT INTO number VALUES (0)";
    db.execute(insert, ()).await.expect("it runs");
    state.clone().stop_async().await.expect("stopped");
    assert!(state.is_finished());
    let began = Instant::now();
    let error = db.execute(insert, ()).await.expect_err("it has stopped");
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    // Otherwise the search for a leader takes half a minute.
    assert!(began.elapsed() < Duration::from_secs(29));
    state.stop_async().await.expect("stopped already");
}

#[tokio::test]
async fn commit_inside_transaction_is_reported() {
    let (node, _dir, _) = numbers().await;
    let db = node.database("numbers").expect("it opens");
    let sql = "INSERT INTO number VALUES (?)";
    let done: Result<()> = db
        .transaction(async |tx| {
            tx.execute(sql, (-1,)).await?;
            tx.execute("COMMIT", ()).await?;
            tx.execute(sql, (-2,)).await?;
            Ok(())
        })
        .await;
    let error = done.expect_err("the second row is not there");
    assert_eq!(error.outcome(), Outcome::Done, "{error}");
    assert!(error.message().contains("COMMIT"), "{error}");
    let negative = "SELECT n FROM number WHERE n < 0";
    let rows: Vec<i64> = db.read().query(negative, ()).await.expect("read");
    assert_eq!(rows, [-1]);
    let error = db.execute(negative, ()).await.expect_err("it has rows");
    assert!(error.message().contains("query"), "{error}");
}

#[tokio::test]
async fn bootstrap_node_is_ready_once_majority_votes() {
    let addresses = [(); 3].map(|()| common::address());
    let dirs = [0; 3].map(|_| tempfile::tempdir().expect("a directory"));
    let mut nodes = Vec::new();
    for (dir, address) in dirs.iter().zip(&addresses) {
        let builder = Node::builder(dir.path())
            .address(address)
            .peers(&addresses)
            .network_latency(Duration::from_millis(20));
        nodes.push(builder.start_async().await.expect("it starts"));
    }
    let founder = addresses.iter().min().expect("three");
    let founder = nodes.iter().find(|node| node.address() == founder);
    let founder = founder.expect("one of them");
    founder.ready().await.expect("it runs");
    let pool = founder.pool("any");
    let members = tokio::task::spawn_blocking(move || pool.cluster().members());
    let members = members.await.expect("no panic").expect("they answer");
    let voters = members.iter().filter(|one| one.role == Role::Voter);
    assert!(voters.count() >= 2, "{members:?}");
    for node in nodes {
        node.stop_async().await.expect("stopped");
    }
}

#[tokio::test]
async fn in_process_connections_need_no_socket() {
    let (node, _dir, _) = numbers().await;
    let db = node.database("numbers").expect("it opens");
    let cluster = Cluster::new(Config::new(), MemStore::new([node.address()]));
    let clients = || {
        let listed = cluster.statements_at(node.address()).expect("answered");
        let listed = listed.expect("it is dq").into_iter();
        listed.map(|one| one.client).collect::<Vec<_>>()
    };
    let open = db.begin().await.expect("begun");
    assert_eq!(clients(), ["a local process"]);
    open.commit().await.expect("committed");

    // More than a pipe can buffer, in both directions.
    let blob: Vec<u8> = (0..3_000_000u32).map(|i| (i % 251) as u8).collect();
    let echo = db.leader().query_one::<Vec<u8>>("SELECT ?", (&blob,));
    assert!(echo.await.expect("answered") == blob);
    let all = db.leader().query::<i64>("SELECT n FROM number", ()).await;
    assert!(all.expect("read").into_iter().eq(1..=100_000));

    // After a huge row the node steps ahead: no row is lost or repeated.
    let sql = "SELECT n, zeroblob(n % 3 * 5000000) FROM number WHERE n <= 5";
    let rows = db.leader().query::<(i64, Vec<u8>)>(sql, ()).await;
    let sizes = rows
        .expect("read")
        .into_iter()
        .map(|(n, blob)| (n, blob.len() as i64));
    assert!(sizes.eq((1..=5).map(|n| (n, n % 3 * 5_000_000))));

    // Dropping a write's future cancels it and releases the write lock.
    let endless = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c)
                   INSERT INTO number SELECT -count(*) FROM c";
    let dropped = tokio::time::timeout(Duration::from_millis(100), db.execute(endless, ()));
    dropped.await.expect_err("it does not end");
    let mut tasks = tokio::task::JoinSet::new();
    for db in vec![db.clone(); 200] {
        tasks.spawn(async move { db.execute("INSERT INTO number VALUES (NULL)", ()).await });
    }
    for done in tasks.join_all().await {
        done.expect("more tasks than connections are served");
    }
    let count = db.read().query_one("SELECT count(*) FROM number", ());
    assert_eq!(count.await.ok(), Some(100_200));
}

#[tokio::test]
async fn row_panic_reaches_the_task_once() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    struct Panics;
    impl FromRow for Panics {
        fn from_row(_: &Row<'_>) -> Result<Panics> {
            CALLS.fetch_add(1, Ordering::Relaxed);
            panic!("on purpose")
        }
    }

    let (node, _dir) = common::alone_async().await;
    let db = node.database("d").expect("it opens");
    for (way, calls) in ["watch", "read", "leader"].into_iter().zip(1..) {
        let task_db = db.clone();
        let task = tokio::spawn(async move {
            match way {
                "watch" => task_db.watch("SELECT 1", ())?.next::<Panics>().await,
                "read" => task_db.read().query("SELECT 1", ()).await,
                _ => task_db.leader().query("SELECT 1", ()).await,
            }
        });
        let ended = tokio::time::timeout(common::TIMEOUT, task).await;
        assert!(ended.expect(way).is_err_and(|error| error.is_panic()));
        assert_eq!(CALLS.load(Ordering::Relaxed), calls, "{way}");
    }
    assert_eq!(db.read().query_one("SELECT 2", ()).await.ok(), Some(2));
    assert_eq!(db.leader().query_one("SELECT 3", ()).await.ok(), Some(3));
}

#[tokio::test]
async fn watch_stream_has_each_result_and_ends_with_the_node() {
    async fn next<S: Stream + Unpin>(stream: &mut S) -> Option<S::Item> {
        poll_fn(|context| Pin::new(&mut *stream).poll_next(context)).await
    }

    let (node, _dir) = common::alone_async().await;
    let db = node.database("d").expect("it opens");
    let watch = db.watch("SELECT n FROM t", ()).expect("valid");
    let mut stream = watch.into_stream::<i64>();
    next(&mut stream)
        .await
        .expect("an item")
        .expect_err("no table");
    db.execute("CREATE TABLE t AS SELECT 7 AS n", ())
        .await
        .expect("created");
    assert_eq!(
        next(&mut stream).await.expect("an item").expect("rows"),
        [7]
    );

    let endless = "WITH c (n) AS (SELECT 1 UNION ALL SELECT n FROM c) SELECT count(*) FROM c";
    let mut running = db.watch(endless, ()).expect("valid");
    let running = tokio::spawn(async move { running.next::<i64>().await });
    tokio::time::sleep(Duration::from_millis(50)).await;
    node.stop_async().await.expect("stopped");
    let last = next(&mut stream).await.expect("an item");
    for result in [last, running.await.expect("no panic")] {
        assert_eq!(result.expect_err("stopped").kind(), ErrorKind::Closed);
    }
    assert!(next(&mut stream).await.is_none());
}

#[tokio::test]
async fn watches_share_a_bounded_number_of_threads() {
    static RUNNING: AtomicU32 = AtomicU32::new(0);
    /// A row that records how many were being read at the same time.
    struct Among(u32);
    impl FromRow for Among {
        fn from_row(_: &Row<'_>) -> Result<Among> {
            RUNNING.fetch_add(1, Ordering::SeqCst);
            thread::sleep(Duration::from_millis(100));
            Ok(Among(RUNNING.fetch_sub(1, Ordering::SeqCst)))
        }
    }
    let (_node, _dir, reader) = numbers().await;
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..64 {
        let mut watch = reader
            .watch("SELECT sum(n) FROM number WHERE n < 20000", ())
            .expect("valid");
        tasks.spawn(async move { watch.next::<Among>().await.expect("a row")[0].0 });
    }
    let most = tasks.join_all().await.into_iter().max();
    assert!(most <= Some(32), "{most:?}");
}
