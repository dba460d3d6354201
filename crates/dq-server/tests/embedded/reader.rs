//! Tests of in-process reads on leaders and followers.

use std::thread;
use std::time::{Duration, Instant};

use dq_client::{Error, ErrorKind};
use dq_server::{Interrupter, ReadMode};

use crate::common::{self, TIMEOUT, alone, alone_with, execute, three};

const READ: &str = "SELECT n FROM counter";

/// Checks that each node's reader sees each number as soon as its write is acknowledged, while leaders transfer
/// leadership and stop.
fn acknowledged_writes_are_seen_everywhere(mode: ReadMode) {
    let (cluster, mut nodes, pool) = three(mode);
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    execute(&pool, "INSERT INTO counter VALUES (0)");
    let mut acknowledged = 0;
    for step in 0..40 {
        if step == 15 {
            let leader = cluster.leader().expect("one leads");
            assert!(nodes[leader].hand_over(TIMEOUT), "another voter leads");
        }
        if step == 30 {
            let leader = cluster.leader().expect("one leads");
            nodes.remove(leader).stop().expect("it stops");
        }
        // Only acknowledged writes count. A write that was in flight when the leader changed may or may not be there.
        let next = step + 1;
        if pool.execute("UPDATE counter SET n = ?", (next,)).is_ok() {
            acknowledged = next;
        }
        for node in &nodes {
            let reader = node.reader("d").expect("it runs").timeout(TIMEOUT);
            let seen: i64 = reader.query_one(READ, ()).expect("a leader confirms");
            assert!(
                (acknowledged..=next).contains(&seen),
                "node {} has {seen}, acknowledged was {acknowledged}",
                node.id()
            );
        }
    }
    assert!(acknowledged > 30, "writes continue: {acknowledged}");
}

#[test]
fn acknowledged_writes_are_seen_on_every_node() {
    acknowledged_writes_are_seen_everywhere(ReadMode::Quorum);
}

#[test]
fn acknowledged_writes_are_seen_on_every_node_with_leases() {
    acknowledged_writes_are_seen_everywhere(ReadMode::Lease);
}

#[test]
fn reads_without_quorum_must_allow_stale_data() {
    let (cluster, nodes, pool) = three(ReadMode::Quorum);
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    execute(&pool, "INSERT INTO counter VALUES (7)");
    let reader = nodes[2].reader("d").expect("it runs");
    let read = |reader: &dq_server::Reader| reader.query(READ, (), |row| row.get::<i64>(0));
    assert_eq!(read(&reader).expect("confirmed"), [7]);
    (0..2).for_each(|index| cluster.kill(index).expect("it runs"));
    let error = read(&reader.timeout(Duration::from_millis(300))).expect_err("nobody confirms");
    assert_eq!(error.kind(), ErrorKind::NoLeader, "{error}");
    assert_eq!(read(&reader.local()).expect("it is here"), [7]);
    // The data was confirmed a moment ago.
    assert_eq!(read(&reader.at_most(TIMEOUT)).expect("new enough"), [7]);
    let recent = reader.at_most(Duration::from_millis(1));
    let error = read(&recent.timeout(Duration::from_millis(300))).expect_err("too old");
    assert_eq!(error.kind(), ErrorKind::NoLeader, "{error}");
}

fn code(outcome: Result<Vec<i64>, Error>) -> Option<i32> {
    outcome.expect_err("refused").sqlite_code()
}

#[test]
fn reader_is_read_only_sandboxed_and_stateless() {
    let (node, dir, pool) = alone();
    let reader = node.reader("d").expect("it runs");
    let run = |sql: &str| reader.query(sql, (), |row| row.get::<i64>(0));
    // A database that does not exist yet is empty.
    assert_eq!(run("SELECT count(*) FROM sqlite_schema").unwrap(), [0]);
    execute(&pool, "CREATE TABLE counter (n INTEGER)");
    execute(&pool, "INSERT INTO counter VALUES (1)");
    let writes = [
        "INSERT INTO counter VALUES (2)",
        "DELETE FROM counter RETURNING n",
        "CREATE TEMP TABLE t (x)",
        "BEGIN IMMEDIATE",
        "PRAGMA user_version = 5",
    ];
    for sql in writes {
        assert_eq!(code(run(sql)), Some(8), "{sql}");
    }
    assert_eq!(code(run("BEGIN")), Some(1));
    let file = dir.path().join("outside.db");
    for sql in [
        format!("ATTACH '{}' AS other", file.display()),
        "SELECT fts3_tokenizer('simple')".to_owned(),
        "PRAGMA journal_mode = DELETE".to_owned(),
    ] {
        assert!(run(&sql).is_err(), "{sql}");
    }
    assert!(!file.exists());
    // Text that contains a NUL is not silently truncated.
    let with_nul = "SELECT 'a' || char(0) || 'b'";
    let bytes: Vec<u8> = reader.query_one(with_nul, ()).expect("read");
    assert_eq!(bytes, b"a\0b");
    let text = reader.query_one::<String>(with_nul, ());
    assert_eq!(text.expect_err("not a text").kind(), ErrorKind::Type);
    // A setting is refused, and does not outlast its query.
    let refused = run("PRAGMA foreign_keys = OFF").expect_err("it would be lost");
    assert!(refused.message().contains("Config::setup"), "{refused}");
    assert_eq!(run("PRAGMA foreign_keys").unwrap(), [1]);
    // The same holds if SQLite executes it although the SQL is rejected, or only explained.
    assert_eq!(code(run("PRAGMA foreign_keys = OFF; SELECT 1")), Some(1));
    assert_eq!(run("PRAGMA foreign_keys").unwrap(), [1]);
    run("EXPLAIN PRAGMA foreign_keys = OFF").expect("explained");
    assert_eq!(run("PRAGMA foreign_keys").unwrap(), [1]);
    let wrong = run("SELECT n FROM counter WHERE n = ?");
    assert_eq!(wrong.expect_err("one is missing").kind(), ErrorKind::Type);
    assert_eq!(run(READ).unwrap(), [1]);
    node.stop().expect("it stops");
    assert_eq!(run(READ).expect_err("it has").kind(), ErrorKind::Closed);
}

#[test]
fn long_read_blocks_no_writer_and_obeys_old_page_limit() {
    let (node, _dir, pool) = alone_with(|node| node.old_pages_memory(1 << 20));
    execute(&pool, "CREATE TABLE t (id INTEGER PRIMARY KEY, x)");
    let fill = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 1000) \
                INSERT INTO t SELECT i, zeroblob(3000) FROM c";
    execute(&pool, fill);
    let reader = node.reader("d").expect("it runs");
    let renew = |ids: &str| {
        let sql = format!("UPDATE t SET x = randomblob(3000) WHERE {ids}");
        pool.execute(&sql, ()).expect("nothing is in the way");
    };
    // A tenth of the limit is replaced during the query, which continues and sees a single version.
    let mut rows = 0;
    let zeros = reader.query("SELECT x = zeroblob(3000) FROM t", (), |row| {
        rows += 1;
        if rows == 1 {
            renew("id > 970");
        }
        row.get::<bool>(0)
    });
    assert_eq!(zeros.expect("it may continue"), [true; 1000]);
    let mut rows = 0;
    let ended = reader.query("SELECT x FROM t", (), |_| {
        rows += 1;
        if rows == 1 {
            renew("1");
            renew("1");
            let held = || node.status().map_or(0, |status| status.old_pages);
            assert_eq!(held(), 0, "the node has let go of it");
        }
        Ok(0)
    });
    assert_eq!(code(ended), Some(10));
    assert!(rows < 1000, "{rows}");
    let count = reader.query("SELECT count(*) FROM t", (), |row| row.get::<i64>(0));
    assert_eq!(count.expect("other reads continue"), [1000]);
    drop(pool);
}

#[test]
fn changes_wake_on_write_and_on_stop() {
    let (node, _dir, pool) = alone();
    let mut changes = node.reader("d").expect("it runs").changes();
    assert!(!changes.wait(Duration::from_millis(10)).expect("it runs"));
    let waiting = thread::spawn(move || {
        let changed = changes.wait(TIMEOUT).expect("it runs");
        (changed, changes)
    });
    execute(&pool, "CREATE TABLE t (x)");
    let (changed, mut changes) = waiting.join().expect("no panic");
    assert!(changed);
    let began = Instant::now();
    let waiting = thread::spawn(move || {
        loop {
            match changes.wait(TIMEOUT) {
                Ok(true) => {}
                other => return other,
            }
        }
    });
    drop(pool);
    node.stop().expect("it stops");
    let ended = waiting.join().expect("no panic");
    assert_eq!(ended.expect_err("it stopped").kind(), ErrorKind::Closed);
    assert!(began.elapsed() < TIMEOUT);
}

#[test]
fn interrupter_cancels_query() {
    let (node, _dir, _pool) = alone();
    let interrupter = Interrupter::default();
    let reader = node.reader("d").expect("a reader").local();
    let limited = reader.interrupter(&interrupter);
    let columns = limited.for_each("SELECT 1 AS a WHERE 0", (), |_| Ok(()));
    let columns = columns.expect("it runs");
    assert_eq!((columns.len(), columns[0].name()), (1, "a"));

    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
    thread::scope(|scope| {
        let reading = scope.spawn(|| limited.query_one::<i64>(endless, ()));
        thread::sleep(Duration::from_millis(100));
        interrupter.interrupt();
        let error = (reading.join().expect("no panic")).expect_err("it has no end");
        assert_eq!(error.sqlite_code(), Some(9));
    });
    // Later queries are cancelled too, but not those of other readers.
    assert!(limited.query_one::<i64>("SELECT 1", ()).is_err());
    assert_eq!(reader.query_one::<i64>("SELECT 1", ()).expect("it runs"), 1);
}

#[test]
fn node_that_was_never_confirmed_is_not_fresh() {
    let peers = [(); 3].map(|()| common::address());
    let dir = tempfile::tempdir().expect("a directory");
    let last = peers.iter().max().expect("three");
    let builder = dq_server::Node::builder(dir.path()).address(last);
    let node = builder.peers(&peers).start().expect("it starts");
    let reader = node.reader("d").expect("it runs");
    // Longer than the machine has been up.
    let reader = reader.at_most(Duration::from_secs(1 << 40));
    let reader = reader.timeout(Duration::from_millis(100));
    let read = reader.query_one::<i64>("SELECT 1", ());
    assert_eq!(read.expect_err("no leader").kind(), ErrorKind::NoLeader);
    let watched = reader
        .watch("SELECT 1", ())
        .expect("valid")
        .wait::<i64>(TIMEOUT);
    assert_eq!(watched.expect_err("no leader").kind(), ErrorKind::NoLeader);
}

#[test]
fn readers_and_watches_follow_schema_changes() {
    let (node, _dir, pool) = alone();
    let tables =
        "CREATE TABLE note (id); CREATE TABLE tag (tag_id, name); CREATE VIEW v AS SELECT 0;
                  INSERT INTO note VALUES (1); INSERT INTO tag VALUES (1, 'x')";
    execute(&pool, tables);
    let reader = node.reader("d").expect("it runs");
    // SQLite itself notices none of these: preparing fails, or the statement reads no table.
    for (sql, change, want) in [
        (
            "SELECT count(*) FROM note JOIN tag USING (tag_id)",
            "ALTER TABLE note ADD COLUMN tag_id DEFAULT 1",
            1,
        ),
        (
            "SELECT count(*) FROM (SELECT * FROM note UNION ALL SELECT *, 0 FROM tag)",
            "ALTER TABLE note ADD COLUMN third",
            2,
        ),
        (
            "SELECT * FROM v",
            "DROP VIEW v; CREATE VIEW v AS SELECT 3",
            3,
        ),
    ] {
        let mut watch = reader.watch(sql, ()).expect("valid");
        assert_ne!(watch.wait(TIMEOUT).ok(), Some(Some(vec![want])), "{sql}");
        execute(&pool, change);
        assert_eq!(reader.query_one::<i64>(sql, ()).expect(sql), want);
        assert_eq!(watch.wait(TIMEOUT).expect(sql), Some(vec![want]));
    }
}

#[test]
fn client_settings_keep_the_nodes_pool_size() {
    let config = dq_client::Config::new().acquire_timeout(Duration::from_secs(2));
    for (config, size) in [(config.clone(), 64), (config.pool_size(8), 8)] {
        let (node, _dir, _) = alone_with(|node| node.client(config));
        let pool = node.pool("d");
        let (mut held, began) = (Vec::new(), Instant::now());
        while held.len() < size {
            match pool.get() {
                Ok(connection) => held.push(connection),
                Err(error) => assert!(began.elapsed() < TIMEOUT, "the deadline expired: {error}"),
            }
        }
        assert_eq!(
            pool.get().expect_err("all are in use").kind(),
            ErrorKind::Timeout
        );
    }
}

#[test]
fn setup_pragmas_reach_readers_and_watches() {
    let setup = "CREATE TABLE IF NOT EXISTS file (path TEXT DEFAULT '; PRAGMA busy_timeout;' UNIQUE);
                 PRAGMA user_version = 7; PRAGMA optimize = 0x10002; ATTACH '' AS side; PRAGMA side.cache_size = 9;
                 PRAGMA secure_delete = ON; /* the one that counts */ pragma Case_Sensitive_Like(ON)";
    let (node, _dir, _) = alone_with(|node| node.client(dq_client::Config::new().setup(setup)));
    let (pool, reader) = (node.pool("d"), node.reader("d").expect("it opens"));
    execute(&pool, "INSERT INTO file VALUES ('docs/a'), ('Docs/b')");
    let sql = "SELECT count(*) FROM file WHERE path LIKE 'docs/%'";
    assert_eq!(pool.query_one::<i64>(sql, ()).expect(sql), 1);
    let secure_delete = pool.query_one::<bool>("PRAGMA secure_delete", ());
    assert!(secure_delete.expect("read"));
    for _ in 0..2 {
        assert_eq!(reader.query_one::<i64>(sql, ()).expect(sql), 1);
        // After a PRAGMA, the reader opens a new connection.
        let version = reader.query_one::<i64>("PRAGMA user_version", ());
        assert_eq!(version.expect("read"), 7);
    }
    let mut watch = reader.watch(sql, ()).expect("valid");
    assert_eq!(watch.wait::<i64>(TIMEOUT).expect(sql), Some(vec![1]));
    execute(&pool, "INSERT INTO file VALUES ('docs/c')");
    assert_eq!(watch.wait::<i64>(TIMEOUT).expect(sql), Some(vec![2]));
}

#[test]
fn forbidden_setup_pragma_is_named() {
    let setup = "PRAGMA cache_size = 9; PRAGMA journal_mode = WAL";
    let (node, _dir, _) = alone_with(|node| node.client(dq_client::Config::new().setup(setup)));
    let error = node.reader("d").expect_err("it is refused");
    assert_eq!(
        error.to_string(),
        "`PRAGMA journal_mode = WAL` of Config::setup: not authorized (code 23)"
    );
    let of_pool = node.pool("d").get().expect_err("it is refused");
    assert_eq!(of_pool.to_string(), error.to_string());
}
