//! Tests of watched queries on leaders and followers.

use std::thread;
use std::time::{Duration, Instant};

use dq_client::ErrorKind;
use dq_server::{Node, ReadMode, Watch};
use nix::time::ClockId;

use crate::common::{self, TIMEOUT, alone, execute, three};

const TOTAL: &str = "SELECT ifnull(sum(n), 0) FROM counter";

/// How long to wait when checking that nothing happens.
const MOMENT: Duration = Duration::from_millis(100);

fn next(watch: &mut Watch) -> Vec<i64> {
    let rows = watch.wait(TIMEOUT).expect("a result");
    rows.expect("it comes in time")
}

/// Waits until the watch returns this result, skipping earlier ones.
fn follow(watch: &mut Watch, want: i64) {
    while next(watch) != [want] {}
}

fn runs(node: &Node) -> u64 {
    node.metrics().expect("it runs").shell.watch_runs
}

#[test]
fn watch_follows_writes_across_leader_changes() {
    let (cluster, mut nodes, pool) = three(ReadMode::Quorum);
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    execute(&pool, "INSERT INTO counter VALUES (0)");
    let sql = "SELECT n FROM counter WHERE n >= ?";
    let watch = |node: &Node| node.reader("d")?.watch(sql, (0,));
    let mut watches: Vec<Watch> = nodes
        .iter()
        .map(|node| watch(node).expect("it runs"))
        .collect();
    for round in 0..2 {
        for n in (1..6).map(|n| round * 10 + n) {
            pool.execute("UPDATE counter SET n = ?", (n,))
                .expect("a leader writes it");
            watches.iter_mut().for_each(|watch| follow(watch, n));
        }
        if round == 1 {
            return;
        }
        let leader = cluster.leader().expect("one leads");
        nodes.remove(leader).stop().expect("it stops");
        let ended = watches.remove(leader).wait::<i64>(TIMEOUT);
        assert_eq!(ended.expect_err("it has").kind(), ErrorKind::Closed);
    }
}

#[test]
fn watch_survives_create_and_drop_table() {
    let (node, _dir, pool) = alone();
    let mut watch = (node.reader("d").expect("it runs"))
        .watch("SELECT n FROM counter", ())
        .expect("it is valid");
    let is_missing = |watch: &mut Watch| {
        let error = watch.wait::<i64>(TIMEOUT).expect_err("no table");
        assert_eq!(error.message(), "no such table: counter");
        assert!(watch.wait::<i64>(MOMENT).expect("no news").is_none());
    };
    for n in 1..4 {
        is_missing(&mut watch);
        execute(&pool, "CREATE TABLE counter (n INTEGER)");
        assert_eq!(next(&mut watch), [0i64; 0]);
        pool.execute("INSERT INTO counter VALUES (?)", (n,))
            .expect("inserted");
        assert_eq!(next(&mut watch), [n]);
        execute(&pool, "DROP TABLE counter");
    }
    is_missing(&mut watch);
    // So may the whole database.
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    assert_eq!(next(&mut watch), [0i64; 0]);
    let mut connection = pool.get().expect("a connection");
    for sql in ["BEGIN IMMEDIATE", "PRAGMA delete_database", "COMMIT"] {
        connection.execute(sql, ()).expect("deleted");
    }
    is_missing(&mut watch);
}

#[test]
fn watch_ignores_changes_to_other_pages() {
    let (node, _dir, pool) = alone();
    let fill = "CREATE TABLE counter (n INTEGER PRIMARY KEY, text TEXT);
                CREATE TABLE other (n INTEGER);
                WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 20000)
                INSERT INTO counter SELECT n, printf('%0200d', n) FROM c";
    execute(&pool, fill);
    let reader = node.reader("d").expect("it runs");
    let mut one = reader
        .watch("SELECT n FROM counter WHERE n = ?", (7,))
        .expect("valid");
    let mut all = reader
        .watch("SELECT sum(length(text)) FROM counter", ())
        .expect("valid");
    assert_eq!((next(&mut one), next(&mut all)), (vec![7], vec![4_000_000]));
    let before = runs(&node);
    for n in 0..50 {
        pool.execute("INSERT INTO other VALUES (?)", (n,))
            .expect("inserted");
        assert!(one.wait::<i64>(Duration::ZERO).expect("no news").is_none());
    }
    assert_eq!(runs(&node), before);
    // A query that reads more than 1,000 pages is rerun anyway, but its rows are unchanged.
    assert!(all.wait::<i64>(MOMENT * 10).expect("no news").is_none());
    assert!(runs(&node) > before);
    execute(&pool, "UPDATE counter SET text = '' WHERE n = 20000");
    assert_eq!(next(&mut all), [3_999_800]);
    execute(&pool, "DELETE FROM counter WHERE n = 7");
    assert_eq!(next(&mut one), [0i64; 0]);
    drop((one, all));
    assert_eq!(node.metrics().expect("it runs").shell.watches, 0);
}

#[test]
fn watch_reports_lost_quorum() {
    let (cluster, nodes, pool) = three(ReadMode::Quorum);
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    execute(&pool, "INSERT INTO counter VALUES (7)");
    let reader = nodes[2].reader("d").expect("it runs");
    let age = Duration::from_secs(2);
    let mut watch = reader.at_most(age).watch(TOTAL, ()).expect("valid");
    let mut local = reader.local().watch(TOTAL, ()).expect("valid");
    follow(&mut watch, 7);
    follow(&mut local, 7);
    // While there is a quorum, the watch keeps being confirmed.
    assert!(watch.wait::<i64>(age * 2).expect("confirmed").is_none());

    (0..2).for_each(|index| cluster.kill(index).expect("it runs"));
    let error = watch.wait::<i64>(TIMEOUT).expect_err("nobody confirms");
    assert_eq!(error.kind(), ErrorKind::NoLeader, "{error}");
    assert!(local.wait::<i64>(MOMENT).expect("it never asks").is_none());

    // The rows are the same, but confirmed again.
    (0..2).for_each(|index| drop(cluster.restart(index).expect("it starts")));
    let began = Instant::now();
    let rows = loop {
        match watch.wait::<i64>(TIMEOUT) {
            Err(error) if error.kind() == ErrorKind::NoLeader && began.elapsed() < TIMEOUT => {}
            rows => break rows,
        }
    };
    assert_eq!(rows.expect("a majority"), Some(vec![7]));
}

#[test]
fn watch_limits_give_the_reason() {
    let (node, _dir, _pool) = alone();
    let reader = node.reader("d").expect("it runs");
    let large = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 20)
                 SELECT zeroblob(1000000) FROM c";
    let mut watch = reader.watch(large, ()).expect("valid");
    let error = watch.wait::<Vec<u8>>(TIMEOUT).expect_err("too large");
    assert!(error.message().contains("16 MiB"), "{error}");
    assert!(watch.wait::<Vec<u8>>(MOMENT).expect("no news").is_none());
    for sql in [
        "DELETE FROM sqlite_schema",
        "DELETE FROM missing",
        "CREATE TABLE t (a)",
        "BEGIN",
        "PRAGMA foreign_keys = OFF",
        "SELECT 1; SELECT 2",
        "SELECT FROM",
        "",
    ] {
        let error = reader.watch(sql, ()).expect_err(sql);
        assert_eq!(error.kind(), ErrorKind::Sql, "{sql}: {error}");
    }
    let error = reader
        .watch("SELECT ?", ())
        .expect_err("a value is missing");
    assert_eq!(error.kind(), ErrorKind::Type);

    let watches: Vec<Watch> = (1..10_000)
        .map(|n| reader.watch("SELECT ?", (n,)).expect("below the limit"))
        .collect();
    let error = reader.watch("SELECT 1", ()).expect_err("one too many");
    assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
    drop(watches);
    assert_eq!(next(&mut reader.watch("SELECT 1", ()).expect("again")), [1]);
}

#[test]
fn watch_is_rate_limited_after_long_run() {
    let (node, _dir, pool) = alone();
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    let slow = "SELECT count(*) + (SELECT count(*) FROM counter) FROM
                (WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 100000) SELECT n FROM c)";
    let reader = node.reader("d").expect("it runs");
    let mut slow = reader.watch(slow, ()).expect("valid");
    let mut rare = reader.watch(TOTAL, ()).expect("valid");
    rare = rare.at_most_every(Duration::from_secs(3600));
    follow(&mut slow, 100_000);
    follow(&mut rare, 0);
    let cpu_time = || Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("a clock"));
    let (before, began, cpu_before) = (runs(&node), Instant::now(), cpu_time());
    let (mut n, mut shown) = (0, vec![100_000]);
    while n < 50 || began.elapsed() < Duration::from_secs(1) {
        n += 1;
        execute(&pool, "INSERT INTO counter VALUES (1)");
        shown = slow.wait(Duration::ZERO).expect("it runs").unwrap_or(shown);
        assert!(rare.wait::<i64>(Duration::ZERO).expect("it runs").is_none());
    }
    // The query runs on this thread. If a busy machine gives it little more than a watch's tenth of a CPU, it need not pause.
    let is_starved = (cpu_time() - cpu_before) * 5 < began.elapsed();
    assert!(runs(&node) - before < n || is_starved, "{n} writes");
    // The run after the last write may have been one of those.
    while shown != [100_000 + i64::try_from(n).expect("few")] {
        shown = next(&mut slow);
    }
}

#[test]
fn watch_is_not_charged_for_waiting() {
    const WAIT: Duration = Duration::from_secs(2);
    struct Slow;
    impl dq_client::FromRow for Slow {
        fn from_row(_: &dq_client::Row<'_>) -> dq_client::Result<Slow> {
            thread::sleep(WAIT);
            Ok(Slow)
        }
    }
    let (node, _dir, pool) = alone();
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    let reader = node.reader("d").expect("it runs");
    let mut watch = reader.watch(TOTAL, ()).expect("valid");
    assert!(watch.wait::<Slow>(TIMEOUT).expect("it runs").is_some());
    execute(&pool, "INSERT INTO counter VALUES (1)");
    assert_eq!(watch.wait::<i64>(6 * WAIT).expect("it runs"), Some(vec![1]));
}

#[test]
fn stop_ends_waiting_watch() {
    let (node, _dir, pool) = alone();
    let mut watch = (node.reader("d").expect("it runs"))
        .watch("SELECT 1", ())
        .expect("valid");
    let waiting = thread::spawn(move || {
        assert_eq!(next(&mut watch), [1]);
        watch.wait::<i64>(TIMEOUT)
    });
    while runs(&node) == 0 {
        thread::yield_now();
    }
    drop(pool);
    node.stop().expect("it stops");
    let ended = waiting.join().expect("no panic");
    assert_eq!(ended.expect_err("it has").kind(), ErrorKind::Closed);
}

#[cfg(feature = "tokio")]
#[tokio::test]
async fn async_watch_is_cancel_safe() {
    let (node, _dir) = common::alone_async().await;
    let db = node.database("d").expect("it opens");
    db.execute("CREATE TABLE counter (n INTEGER)", ())
        .await
        .expect("created");
    let mut watch = db.watch(TOTAL, ()).expect("valid");
    assert_eq!(watch.next::<i64>().await.expect("rows"), [0]);
    for n in 1..200 {
        db.execute("INSERT INTO counter VALUES (1)", ())
            .await
            .expect("inserted");
        if n % 2 == 0 {
            // Drop the future at an arbitrary point.
            let dropped = tokio::time::timeout(Duration::from_micros(n), watch.next::<i64>()).await;
            if dropped.is_ok() {
                continue;
            }
        }
        while watch.next::<i64>().await.expect("rows") != [n as i64] {}
    }
    let waiting = tokio::spawn(async move { watch.next::<i64>().await });
    tokio::task::yield_now().await;
    node.stop_async().await.expect("it stops");
    let ended = waiting.await.expect("no panic");
    assert_eq!(ended.expect_err("it has").kind(), ErrorKind::Closed);
}

#[test]
fn page_count_watch_follows_the_size() {
    let (node, _dir, pool) = alone();
    execute(&pool, "CREATE TABLE t (b)");
    let reader = node.reader("d").expect("it runs");
    for (sql, change) in [
        (
            "SELECT page_count FROM pragma_page_count",
            "INSERT INTO t VALUES (zeroblob(100000))",
        ),
        ("PRAGMA freelist_count", "DELETE FROM t"),
    ] {
        let mut watch = reader.watch(sql, ()).expect("valid");
        let before = next(&mut watch);
        execute(&pool, change);
        let now: i64 = reader.query_one(sql, ()).expect("read");
        assert_ne!(before, [now]);
        assert_eq!(next(&mut watch), [now]);
    }
}

#[test]
fn rate_limited_watch_notices_the_stop() {
    let (node, _dir, pool) = alone();
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    let watch = node.reader("d").expect("it runs").local().watch(TOTAL, ());
    let mut watch = watch.expect("valid").at_most_every(TIMEOUT * 10);
    follow(&mut watch, 0);
    execute(&pool, "INSERT INTO counter VALUES (1)");
    let began = Instant::now();
    let waiting = thread::spawn(move || watch.wait::<i64>(TIMEOUT));
    thread::sleep(MOMENT);
    node.stop().expect("it stops");
    let ended = waiting.join().expect("no panic");
    assert_eq!(ended.expect_err("it has").kind(), ErrorKind::Closed);
    assert!(began.elapsed() < TIMEOUT, "only its timeout has woken it");
}

#[test]
fn watch_includes_the_writes_of_its_own_node() {
    let (cluster, nodes, pool) = three(ReadMode::Quorum);
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    execute(&pool, "INSERT INTO counter VALUES (0), (0)");
    let follower = &nodes[(cluster.leader().expect("one leads") + 1) % 3];
    let (own, reader) = (follower.pool("d"), follower.reader("d").expect("it runs"));
    let sql = "SELECT n FROM counter ORDER BY rowid";
    let mut n = 0;
    for reader in [reader.local(), reader] {
        let mut watch = reader.watch(sql, ()).expect("it runs");
        for _ in 0..200 {
            n += 1;
            // The first write makes the watch due before the node has applied the second.
            execute(&pool, "UPDATE counter SET n = n + 1 WHERE rowid = 2");
            execute(&own, &format!("UPDATE counter SET n = {n} WHERE rowid = 1"));
            assert_eq!(next(&mut watch)[0], n);
        }
    }
}

#[test]
fn reader_refers_to_watches_instead_of_data_version() {
    let (node, _dir, _pool) = alone();
    let reader = node.reader("d").expect("it runs");
    for sql in [
        "PRAGMA main.DATA_VERSION",
        "SELECT * FROM pragma_data_version",
    ] {
        let error = reader.query_one::<i64>(sql, ()).expect_err(sql);
        assert!(error.message().contains("Reader::watch"), "{error}");
    }
}

#[tokio::test]
async fn run_of_a_dropped_call_is_not_returned_after_a_write() {
    let node = Node::temporary().expect("it starts");
    let db = node.database("d").expect("it runs");
    db.execute("CREATE TABLE counter AS SELECT 0 AS n", ())
        .await
        .expect("stored");
    let sql = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 100000) SELECT max(n) FROM counter, c";
    let mut watch = db.watch(sql, ()).expect("it runs");
    for n in 1..4 {
        for value in [-1, -2, -3, -4, 2 * n] {
            let _ = tokio::time::timeout(Duration::from_millis(1), watch.next::<i64>()).await;
            db.execute("UPDATE counter SET n = ?", (value,))
                .await
                .expect("stored");
        }
        assert_eq!(watch.next::<i64>().await.expect("rows"), [2 * n]);
        db.execute("UPDATE counter SET n = n + 1", ())
            .await
            .expect("stored");
    }
}
