//! The drivers' own migrators, unchanged, under `dq_sqlite::lock` on three nodes at once.

use std::fs;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;

use diesel::Connection;
use diesel_migrations::{FileBasedMigrations, MigrationHarness};
use dq_sqlite::{Options, Reads};
use rusqlite_migration::{M, Migrations};
use sqlx::SqlitePool;
use sqlx::migrate::Migrator;
use sqlx::sqlite::SqliteConnectOptions;

use crate::cluster::{Cluster, TIMEOUT};
use crate::waiting::{rounds, wait_for};

const BOOKS: &str = "CREATE TABLE author (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE book (author INTEGER REFERENCES author ON DELETE CASCADE);
    INSERT INTO author VALUES (1, 'one');
    INSERT INTO book VALUES (1), (1), (1);";

/// With foreign keys on, this deletes the books.
const REBUILD: &str = "CREATE TABLE new_author (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
    INSERT INTO new_author SELECT id, name || '!' FROM author;
    DROP TABLE author;
    ALTER TABLE new_author RENAME TO author;";

/// Runs a migrator on all nodes at once, with the URI of a new database in each round, and checks that it has rebuilt
/// the table so many times.
fn check(rebuilds: usize, migrate: impl Fn(&str) + Sync) {
    let tuned = Options::new()
        .group_commit(true)
        .immediate(true)
        .reads(Reads::Local);
    let (cluster, start) = (Cluster::start(3, |node| node), Barrier::new(3));
    for (kind, options) in [
        ("default", Options::new()),
        ("immediate", Options::new().immediate(true)),
        ("tuned", tuned),
    ] {
        let names = cluster.register(options);
        for round in 0..rounds() {
            let database = format!("{kind}{round}");
            thread::scope(|scope| {
                for (node, vfs) in cluster.nodes().iter().zip(&names) {
                    let (uri, start, migrate) = (format!("{database}?vfs={vfs}"), &start, &migrate);
                    scope.spawn(move || {
                        start.wait();
                        let _guard = dq_sqlite::lock(node, "migrations").expect("the lock");
                        migrate(&uri);
                    });
                }
            });
            let reader = cluster.node(0).reader(&database).expect("a reader");
            let sql = "SELECT name, (SELECT count(*) FROM book) FROM author";
            let found: (String, i64) = reader.query_one(sql, ()).expect("an author");
            assert_eq!(found, (format!("one{}", "!".repeat(rebuilds)), 3));
        }
    }
}

fn write(dir: &Path, name: &str, text: &str) {
    let path = dir.join(name);
    fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
    fs::write(path, text).expect("a file");
}

#[test]
fn sqlx_rebuilds_a_table_in_three_ways() {
    let dir = tempfile::tempdir().expect("a directory");
    let (off, on) = ("PRAGMA foreign_keys = OFF;", "PRAGMA foreign_keys = ON;");
    for (name, sql) in [
        ("1_books.sql", BOOKS.to_owned()),
        (
            "2_no_transaction.sql",
            format!("-- no-transaction\n{off} {REBUILD} {on}"),
        ),
        (
            "3_own_transaction.sql",
            format!("-- no-transaction\n{off} BEGIN; {REBUILD} COMMIT; {on}"),
        ),
        (
            "4_leaves_transaction.sql",
            format!("COMMIT; {off} BEGIN; {REBUILD} COMMIT; {on} BEGIN;"),
        ),
    ] {
        write(dir.path(), name, &sql);
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    check(3, |uri| {
        runtime.block_on(async {
            let pool = SqlitePool::connect(&format!("sqlite:{uri}"))
                .await
                .expect("a pool");
            let migrator = Migrator::new(dir.path()).await.expect("the migrations");
            migrator.run(&pool).await.expect("they apply");
            pool.close().await;
        });
    });
}

#[test]
fn sqlx_migrates_beside_writers_with_default_options() {
    let cluster = Cluster::start(3, |node| node);
    let ordinary = cluster.register(Options::new());
    let immediate = cluster.register(Options::new().immediate(true));
    let open = |vfs: &str| {
        let db = rusqlite::Connection::open(format!("file:busy?vfs={vfs}")).expect("it opens");
        db.busy_timeout(TIMEOUT).expect("it is set");
        db
    };
    (open(&ordinary[2]).execute_batch("CREATE TABLE note (text)")).expect("a table");
    let dir = tempfile::tempdir().expect("a directory");
    for n in 1..=10 {
        // The first statement finds nothing to drop, so it only reads.
        let sql = format!("DROP INDEX IF EXISTS i{n}; CREATE INDEX i{n} ON note (text);");
        write(dir.path(), &format!("{n}_index.sql"), &sql);
    }
    let writes = AtomicUsize::new(0);
    thread::scope(|scope| {
        let migrator = scope.spawn(|| {
            wait_for("the others write", || writes.load(SeqCst) > 0);
            let _guard = dq_sqlite::lock(cluster.node(2), "migrations").expect("the lock");
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            runtime.block_on(async {
                let url = format!("sqlite:busy?vfs={}", immediate[2]);
                let url: SqliteConnectOptions = url.parse().expect("a URL");
                let pool = SqlitePool::connect_with(url.busy_timeout(TIMEOUT)).await;
                let migrator = Migrator::new(dir.path()).await.expect("the migrations");
                migrator
                    .run(&pool.expect("a pool"))
                    .await
                    .expect("they apply");
            });
        });
        let writers = [open(&ordinary[0]), open(&ordinary[1])];
        for db in writers
            .iter()
            .cycle()
            .take_while(|_| !migrator.is_finished())
        {
            db.execute("INSERT INTO note VALUES ('')", ())
                .expect("a write");
            writes.fetch_add(1, SeqCst);
        }
    });
}

#[test]
fn diesel_rebuilds_a_table() {
    let dir = tempfile::tempdir().expect("a directory");
    let rebuild = format!("PRAGMA foreign_keys = OFF; BEGIN; {REBUILD} COMMIT;");
    write(dir.path(), "1_books/up.sql", BOOKS);
    write(dir.path(), "2_rebuild/up.sql", &rebuild);
    write(
        dir.path(),
        "2_rebuild/metadata.toml",
        "run_in_transaction = false",
    );
    check(1, |uri| {
        let mut db = diesel::SqliteConnection::establish(&format!("file:{uri}")).expect("it opens");
        let migrations = FileBasedMigrations::from_path(&dir).expect("the migrations");
        db.run_pending_migrations(migrations).expect("they apply");
    });
}

#[test]
fn rusqlite_migration_rebuilds_a_table() {
    check(1, |uri| {
        let mut db = rusqlite::Connection::open(format!("file:{uri}")).expect("it opens");
        db.pragma_update(None, "foreign_keys", false)
            .expect("it is set");
        let migrations = Migrations::new(vec![M::up(BOOKS), M::up(REBUILD)]);
        migrations.to_latest(&mut db).expect("they apply");
    });
}

#[test]
fn guard_can_be_held_across_await() {
    let node = dq_server::Node::temporary().expect("a node");
    let guard = dq_sqlite::lock(&node, "migrations").expect("the lock");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.spawn(async move {
        tokio::task::yield_now().await;
        drop(guard);
    });
    drop(dq_sqlite::lock(&node, "migrations").expect("it is free again"));
}
