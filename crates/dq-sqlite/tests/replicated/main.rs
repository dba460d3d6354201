//! rusqlite on clusters of embedded nodes.

#[path = "../common/cluster.rs"]
mod common;

mod cluster;
mod confirmation;
mod damage;
mod failures;
mod fence;
mod group_commit;
mod import;
mod lagging;
mod leases;
mod leftovers;
mod local_reads;
mod lock;
mod options;
mod proxy;
mod readme;
mod resume;
mod rollback;
mod round_trips;
mod schedules;
mod shared_cache;
mod spill;
mod waiting;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use dq_blackbox::servers::free_address;
use dq_blackbox::testutil::wait_for;
use dq_server::ReadMode;
use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, MAIN_DB, TransactionBehavior};

use cluster::{Cluster, GROUP_COMMIT, TIMEOUT, code, number, run};

const ACCOUNTS: &str = "CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);
                        INSERT INTO account VALUES (0, 100), (1, 100), (2, 100), (3, 100);
                        CREATE TABLE transfer (writer, n, PRIMARY KEY (writer, n))";

/// Applies the migrations that the database lacks, as applications of rusqlite do.
fn migrate(db: &mut Connection) {
    let migrations = [ACCOUNTS, "ALTER TABLE account ADD COLUMN owner TEXT"];
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate);
    let tx = tx.unwrap();
    let applied = number(&tx, "PRAGMA user_version") as usize;
    for sql in &migrations[applied..] {
        run(&tx, sql);
    }
    tx.pragma_update(None, "user_version", 2).unwrap();
    tx.commit().unwrap();
}

fn transfer(writer: usize, n: usize) -> String {
    format!(
        "BEGIN IMMEDIATE;
         UPDATE account SET balance = balance - 7 WHERE id = {};
         UPDATE account SET balance = balance + 7 WHERE id = {};
         INSERT INTO transfer VALUES ({writer}, {n});
         COMMIT",
        (writer + n) % 4,
        (writer + 3 * n + 1) % 4
    )
}

#[test]
fn writers_on_all_nodes_and_on_the_wire_share_a_database() {
    for (mode, parameters) in [
        (ReadMode::Quorum, ""),
        (ReadMode::Lease, ""),
        (ReadMode::Quorum, GROUP_COMMIT),
    ] {
        let cluster = Cluster::start(3, |node| node.read_mode(mode));
        let cluster = &cluster;
        thread::scope(|scope| {
            for writer in 0..6 {
                scope.spawn(move || {
                    let mut db = cluster.open_with(writer % 3, "bank", parameters);
                    migrate(&mut db);
                    let elsewhere = cluster.open((writer + 1) % 3, "bank");
                    let count = format!("SELECT count(*) FROM transfer WHERE writer = {writer}");
                    for n in 0..25 {
                        run(&db, &transfer(writer, n));
                        assert_eq!(number(&elsewhere, &count), n as i64 + 1);
                        assert_eq!(number(&db, "SELECT sum(balance) FROM account"), 400);
                    }
                });
            }
            migrate(&mut cluster.open(0, "bank"));
            // The node's busy timeout is 0, and still these wait for the others.
            let pool = cluster.node(1).pool("bank");
            for n in 0..25 {
                pool.execute(&transfer(6, n), ()).unwrap();
            }
        });
        let db = cluster.open(2, "bank");
        assert_eq!(number(&db, "SELECT count(*) FROM transfer"), 7 * 25);
        cluster::assert_intact(&db);
    }
}

#[test]
fn functions_collations_hooks_and_blobs_are_the_programs_own() {
    let cluster = Cluster::start(3, |node| node);
    let open = |node| {
        let db = cluster.open(node, "d");
        let flags = FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
        let twice = |call: &mut rusqlite::functions::Context<'_>| Ok(2 * call.get::<i64>(0)?);
        db.create_scalar_function("twice", 1, flags, twice).unwrap();
        db.create_collation("reverse", |a, b| b.cmp(a)).unwrap();
        db
    };
    let mut db = open(1);
    let updates = Arc::new(AtomicUsize::new(0));
    let counter = updates.clone();
    let count = move |_, _: &str, _: &str, _| {
        counter.fetch_add(1, Ordering::Relaxed);
    };
    db.update_hook(Some(count)).unwrap();
    run(
        &db,
        "CREATE TABLE t (n, name TEXT COLLATE reverse);
         CREATE TABLE file (data);
         CREATE INDEX by_twice ON t (twice(n));
         CREATE INDEX by_name ON t (name);
         INSERT INTO t VALUES (1, 'a'), (2, 'b');
         INSERT INTO file VALUES (zeroblob(20000))",
    );
    assert_eq!(updates.load(Ordering::Relaxed), 3);
    let mut blob = db.blob_open(MAIN_DB, "file", "data", 1, false).unwrap();
    blob.write_at(b"replicated", 15_000).unwrap();
    blob.close().unwrap();

    let other = open(2);
    assert_eq!(number(&other, "SELECT n FROM t ORDER BY name"), 2);
    assert_eq!(number(&other, "SELECT n FROM t WHERE twice(n) = 2"), 1);
    let found = "SELECT instr(data, CAST('replicated' AS BLOB)) FROM file";
    assert_eq!(number(&other, found), 15_001);
    cluster::assert_intact(&other);
}

#[test]
fn busy_errors_are_those_of_a_wal_file() {
    let cluster = Cluster::start(3, |node| node);
    let (first, second) = (cluster.open(1, "d"), cluster.open(2, "d"));
    second.busy_timeout(Duration::from_millis(50)).unwrap();
    run(
        &first,
        "CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)",
    );
    assert_eq!(code(second.execute_batch("INSERT INTO t VALUES (2)")), 5);
    run(&second, "BEGIN");
    assert_eq!(number(&second, "SELECT count(*) FROM t"), 0);
    assert_eq!(code(second.execute_batch("INSERT INTO t VALUES (2)")), 5);
    run(&first, "COMMIT");
    assert_eq!(number(&second, "SELECT count(*) FROM t"), 0);
    assert_eq!(code(second.execute_batch("INSERT INTO t VALUES (2)")), 517);
    run(&second, "ROLLBACK");
    second.busy_timeout(TIMEOUT).unwrap();
    run(
        &second,
        "BEGIN; SELECT * FROM t; INSERT INTO t VALUES (2); COMMIT",
    );
    assert_eq!(number(&first, "SELECT sum(n) FROM t"), 3);
}

#[test]
fn slow_transaction_keeps_its_lock() {
    let idle = Duration::from_secs(1);
    let cluster = Cluster::start(3, |node| node.idle_transaction_timeout(idle));
    let (holder, waiter) = (cluster.open(1, "d"), cluster.open(2, "d"));
    run(
        &holder,
        "CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)",
    );
    let waiting = thread::spawn(move || {
        run(&waiter, "INSERT INTO t SELECT count(*) * 10 FROM t");
    });
    // Longer than a holder may be silent, and than a SQL session may be idle.
    thread::sleep(Duration::from_millis(dq_wire::pages::SILENCE_MS + 500));
    run(&holder, "COMMIT");
    waiting.join().unwrap();
    assert_eq!(number(&holder, "SELECT sum(n) FROM t"), 11);
}

#[test]
fn connections_recover_on_the_new_leader() {
    let cluster = Cluster::start(3, |node| node);
    let (open, idle) = (cluster.open(1, "d"), cluster.open(2, "d"));
    let on_stopped = cluster.open(0, "d");
    run(&idle, "CREATE TABLE t (n); INSERT INTO t VALUES (1)");
    run(&open, "BEGIN; INSERT INTO t VALUES (10)");
    cluster.stop(0);
    run(&open, "COMMIT");
    run(&idle, "INSERT INTO t VALUES (100)");
    run(&open, "INSERT INTO t VALUES (1000)");
    assert_eq!(number(&idle, "SELECT sum(n) FROM t"), 1111);

    let read = on_stopped.execute_batch("SELECT * FROM t");
    assert_eq!(code(read), 14);
    assert!(cluster::reason(&on_stopped).contains("the node has stopped"));
    assert_eq!(code(on_stopped.execute_batch("BEGIN IMMEDIATE")), 14);
}

#[test]
fn large_transaction_is_replicated_in_chunks() {
    let cluster = Cluster::start(3, |node| node);
    let db = cluster.open(1, "d");
    run(&db, "CREATE TABLE t (data)");
    let entries = || cluster.node(0).status().unwrap().last_index;
    let before = entries();
    run(
        &db,
        "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < 270)
         INSERT INTO t SELECT zeroblob(1000000) FROM c",
    );
    assert!(entries() > before + 1);
    let size = "SELECT sum(length(data)) FROM t";
    assert_eq!(number(&cluster.open(2, "d"), size), 270_000_000);
    run(&db, "DELETE FROM t WHERE rowid > 1; VACUUM");
    let pool = cluster.node(0).pool("d");
    assert_eq!(pool.query_one::<i64>(size, ()).unwrap(), 1_000_000);
    assert!(number(&db, "PRAGMA page_count") < 300);
}

#[test]
fn watches_see_commits_of_pages() {
    let cluster = Cluster::start(3, |node| node);
    let db = cluster.open(1, "d");
    run(&db, "CREATE TABLE t (n)");
    let mut changes = cluster.node(2).reader("d").unwrap().changes();
    run(&db, "INSERT INTO t VALUES (1)");
    assert!(changes.wait(TIMEOUT).unwrap());
}

#[test]
fn recreated_database_with_the_same_cookie_is_reloaded() {
    let cluster = Cluster::start(3, |node| node);
    let db = cluster.open(1, "d");
    let wire = |sql: &str| cluster.node(0).pool("d").execute(sql, ()).unwrap();
    wire("CREATE TABLE a (n); CREATE TABLE b (n); INSERT INTO a VALUES (1)");
    assert_eq!(number(&db, "SELECT count(*) FROM a"), 1);
    // The cookie starts again once the leader has seen the last session of a deleted database close.
    wait_for(TIMEOUT, "the cookie is the same", || {
        wire("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
        thread::sleep(Duration::from_millis(100));
        wire("CREATE TABLE b (n); CREATE TABLE a (n)");
        let pool = cluster.node(0).pool("d");
        pool.query_one::<i64>("PRAGMA schema_version", ()).unwrap() == 2
    });
    run(&db, "INSERT INTO a VALUES (5)");
    let reader = cluster.node(2).reader("d").unwrap();
    assert_eq!(reader.query_one::<i64>("SELECT n FROM a", ()).unwrap(), 5);

    // Nodes keep different remains of a deleted database.
    wire("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    run(&db, "CREATE TABLE c (n); INSERT INTO c VALUES (6)");
    assert_eq!(reader.query_one::<i64>("SELECT n FROM c", ()).unwrap(), 6);
}

#[test]
fn read_that_pins_too_many_old_pages_fails() {
    let cluster = Cluster::start(1, |node| node.old_pages_memory(1 << 20));
    let (reader, writer) = (cluster.open(0, "d"), cluster.open(0, "d"));
    run(
        &writer,
        "CREATE TABLE t (data); INSERT INTO t VALUES (randomblob(4000000))",
    );
    run(
        &reader,
        "PRAGMA cache_size = 10; BEGIN; SELECT count(*) FROM t",
    );
    let scan = "SELECT length(hex(data)) FROM t";
    wait_for(TIMEOUT, "the read is aborted", || {
        run(&writer, "UPDATE t SET data = randomblob(4000000)");
        reader.query_row(scan, (), |_| Ok(())).is_err()
    });
    assert!(cluster::reason(&reader).contains("snapshot is too old"));
    if !reader.is_autocommit() {
        run(&reader, "ROLLBACK");
    }
    assert_eq!(number(&reader, scan), 8_000_000);
}

#[test]
fn documented_example_runs() -> Result<(), Box<dyn std::error::Error>> {
    let root = tempfile::tempdir()?;
    let (dir, old_file) = (root.path().join("dq"), root.path().join("notes.db"));
    run(
        &Connection::open(&old_file)?,
        "CREATE TABLE old AS SELECT 'old' AS text",
    );
    let migrate = |db: &mut Connection| db.execute_batch("ALTER TABLE old RENAME TO note");
    let address = free_address()?;
    let peers = [address.clone()];
    let node = include!("documented.rs");
    let text: String = node
        .reader("notes")?
        .query_one("SELECT group_concat(text) FROM note", ())?;
    assert_eq!(text, "old,hello");

    let guide = include_str!("../../../../docs/DRIVERS.md");
    let blocks = guide.split("```rust\n").skip(1);
    let blocks = Vec::from_iter(blocks.filter_map(|rest| rest.split("```").next()));
    let [set_up, middleware] = blocks.try_into().expect("two blocks");
    assert_eq!(
        include_str!("documented.rs"),
        format!("{{\n{set_up}node\n}}\n")
    );
    assert!(include_str!("../../../../examples/sqlx-notes/src/web.rs").contains(middleware));
    Ok(())
}
