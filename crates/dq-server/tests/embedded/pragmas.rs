//! No call of a pool depends on which connection it gets.

use dq_blackbox::assert_contains;
use dq_blackbox::testutil::Sql;
use dq_client::{Batch, Config, Error, MemStore, Outcome, Pool, RetryPolicy, Row, Value};

use crate::common;

const KEYS_OFF: &str = "PRAGMA foreign_keys = OFF";

#[track_caller]
fn assert_refused(error: Option<Error>) {
    let error = error.expect("it is refused");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert_contains!(
        error.message(),
        "only one pooled connection",
        "Config::setup"
    );
}

#[test]
fn setting_without_a_statement_is_refused() {
    let (_node, _dir, pool) = common::alone();
    assert_refused(pool.execute(KEYS_OFF, ()).err());
    assert_refused(pool.query_one::<i64>("PRAGMA secure_delete = ON", ()).err());
    assert_refused(
        pool.execute(&format!("CREATE TABLE t (a); {KEYS_OFF}"), ())
            .err(),
    );
    assert_eq!(pool.number("SELECT count(*) FROM sqlite_schema"), 0);
    let mut batch = Batch::new();
    batch.execute("PRAGMA recursive_triggers = ON", ());
    assert_refused(pool.batch(batch).err());
    pool.run("PRAGMA user_version = 7");
    assert_eq!(pool.number("PRAGMA user_version"), 7);
}

#[cfg(feature = "tokio")]
#[tokio::test]
async fn setting_from_a_task_is_refused() {
    let (node, _dir) = common::alone_async().await;
    let db = node.database("d").unwrap();
    assert_refused(db.execute(KEYS_OFF, ()).await.err());
    assert_refused(db.read().query::<i64>(KEYS_OFF, ()).await.err());
}

#[test]
fn setting_applies_only_to_its_own_call() {
    const UNCHECKED: &str = "PRAGMA ignore_check_constraints = ON";
    const INSERT: &str = "INSERT INTO t VALUES (0)";
    let (node, _dir, _) = common::alone();
    let config = Config::new().pool_size(1).setup("PRAGMA cache_size = 77");
    let pool = config
        .connect(MemStore::new([node.address()]), "d")
        .unwrap();
    pool.run("CREATE TABLE t (a CHECK (a > 0))");
    let calls: [fn(&Pool); 3] = [
        |pool| _ = pool.run(&format!("{UNCHECKED}; {INSERT}")),
        |pool| {
            let mut batch = Batch::new();
            batch.execute(UNCHECKED, ());
            batch.execute(INSERT, ());
            pool.batch(batch).unwrap();
        },
        |pool| {
            let done = pool.transaction(RetryPolicy::default(), |tx| {
                tx.execute(UNCHECKED, ())?;
                tx.execute(INSERT, ())
            });
            done.unwrap();
        },
    ];
    for call in calls {
        call(&pool);
        assert_contains!(pool.execute(INSERT, ()).unwrap_err().message(), "CHECK");
        assert_eq!(pool.number("PRAGMA cache_size"), 77);
    }
    assert_eq!(pool.number("SELECT count(*) FROM t"), 3);

    // Neither the pool's own settings nor one that ends with its transaction cost the connection.
    pool.run("CREATE TEMP TABLE mark (a)");
    pool.run("BEGIN; PRAGMA defer_foreign_keys = ON; DELETE FROM t; COMMIT");
    assert_eq!(pool.number("SELECT count(*) FROM mark"), 0);
}

/// Also fails if a new SQLite has a setting that the client does not know.
#[test]
fn no_pragma_makes_connections_differ() {
    let (node, _dir, pool) = common::alone();
    pool.run("CREATE TABLE t (a)");
    let values = |pool: &Pool, sql: &str| {
        pool.query(sql, (), |row: &Row<'_>| row.get::<Value>(0))
            .ok()
    };
    // These have no effect on a node, or differ between any two connections.
    let skipped = [
        "checkpoint_fullfsync",
        "fullfsync",
        "journal_size_limit",
        "data_version",
    ];
    let names = pool.rows::<String>("PRAGMA pragma_list");
    for name in names
        .iter()
        .filter(|name| !skipped.contains(&name.as_str()))
    {
        for value in [0, 1] {
            let (changed, read) = (common::connect(&node), format!("PRAGMA {name}"));
            if values(&changed, &format!("{read} = {value}")).is_some() {
                let other = common::connect(&node);
                assert_eq!(values(&changed, &read), values(&other, &read), "{name}");
            }
        }
    }
}
