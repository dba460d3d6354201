//! `dq-client` against one node, of C dqlite or dq.

mod batches;
mod members;

use std::sync::Barrier;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use chrono::{DateTime, Utc};
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::testutil::{self, Sql, fails_with, failure, sort};
use dq_blackbox::{on_both, or_return};
use dq_client::{
    Config, ErrorKind, MigrateError, Migration, Outcome, Pool, RetryPolicy, Session, TxMode, Value,
    ValueRef, named, params,
};
use serde::Deserialize;

/// Starts a node, and connects to a database; `None` if it cannot run here.
fn connected(kind: Kind) -> Option<(Server, Pool)> {
    let server = testutil::node(kind)?;
    let pool = pool(&server);
    Some((server, pool))
}

fn pool(server: &Server) -> Pool {
    testutil::pool_with(config(), [server], "test.db")
}

fn config() -> Config {
    Config::new()
        .acquire_timeout(testutil::TIMEOUT)
        .retry(RetryPolicy::attempts(30))
}

fn statements_and_values(kind: Kind) {
    let (_server, pool) = or_return!(connected(kind));
    let done = pool.run("CREATE TABLE t (id INTEGER PRIMARY KEY, v, d DATETIME, b BOOLEAN)");
    assert_eq!((done.last_insert_id, done.rows_affected), (0, 0));

    let values = params![7, "text", 1.5, [0u8, 255], None::<i64>, true, i64::MIN, ""];
    for (index, value) in values.iter().enumerate() {
        let done = pool.run_with("INSERT INTO t (v) VALUES (?)", std::slice::from_ref(value));
        assert_eq!(
            (done.last_insert_id, done.rows_affected),
            (index as i64 + 1, 1)
        );
    }
    let by_name = |row: &dq_client::Row<'_>| row.get::<Value>("v");
    let got = pool.query("SELECT v FROM t ORDER BY id", (), by_name);
    let want = [
        Value::Integer(7),
        Value::Text("text".to_owned()),
        Value::Real(1.5),
        Value::Blob(vec![0, 255]),
        Value::Null,
        Value::Integer(1),
        Value::Integer(i64::MIN),
        Value::Text(String::new()),
    ];
    assert_eq!(got.expect("read"), want);

    pool.run_with(
        "INSERT INTO t (id, d, b) VALUES (100, ?, ?)",
        (1_600_000_000, true),
    );
    pool.run("INSERT INTO t (id, d) VALUES (101, '2020-01-02')");
    let typed = |row: &dq_client::Row<'_>| {
        assert_eq!(row.columns().len(), 2);
        Ok((row.get::<Value>(0)?, row.get_ref("b")?.value_type()))
    };
    let sql = "SELECT d, b FROM t WHERE id = ?";
    let rows = pool.query(sql, [100], typed).expect("read");
    let boolean = ValueRef::Boolean(1).value_type();
    assert_eq!(rows, [(Value::UnixTime(1_600_000_000), boolean)]);
    let dates = pool
        .query(sql, [101], |row| row.get::<Value>(0))
        .expect("read");
    assert_eq!(dates, [Value::Iso8601("2020-01-02".to_owned())]);
}

/// The client counts and numbers parameters itself, before it sends anything.
fn parameters_are_numbered_as_the_server_numbers_them(kind: Kind) {
    let (_server, pool) = or_return!(connected(kind));
    let mut connection = pool.get().expect("a connection");
    for (sql, indexes) in [
        ("SELECT ?, ?, '?', \"?\" -- ?", &[1, 2][..]),
        ("SELECT ?3, ?, ?1", &[3, 4, 1]),
        ("SELECT :b, @a, :b, ?, $a, #a", &[1, 2, 1, 3, 4, 5]),
        ("SELECT :größe, $a::b(c), ?1 /* ? */", &[1, 2, 1]),
    ] {
        let count = *indexes.iter().max().expect("it has parameters");
        let values: Vec<i64> = (1..=count).collect();
        let mut rows = connection.query(sql, &values).expect(sql);
        let row = rows.next().expect("a row").expect("one row");
        for (column, index) in indexes.iter().enumerate() {
            assert_eq!(row.get::<i64>(column).expect("a number"), *index, "{sql}");
        }
        drop(rows);
        let statement = connection.prepare(sql).expect("prepared");
        assert_eq!(statement.param_count(), count as u64, "{sql}");
    }
}

#[derive(Debug, PartialEq, Deserialize)]
struct Note {
    id: i64,
    text: Option<String>,
    done: Option<bool>,
    #[serde(deserialize_with = "dq_client::column")]
    due: Option<DateTime<Utc>>,
}

impl dq_client::FromRow for Note {
    fn from_row(row: &dq_client::Row<'_>) -> dq_client::Result<Note> {
        row.deserialize()
    }
}

fn rows_become_structs(kind: Kind) {
    let (_server, pool) = or_return!(connected(kind));
    pool.run("CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT, done BOOLEAN, due DATETIME)");
    let due = DateTime::from_timestamp_millis(1_600_000_000_123);
    let insert = "INSERT INTO note VALUES (:id, :text, :done, :due)";
    let full = named! { id: 7, text: "x", done: true, due };
    pool.run_with(insert, full);
    let nothing = named! { id: 8, text: None::<&str>, done: None::<bool>, due: None::<&str> };
    pool.run_with(insert, nothing);
    let sql = "SELECT * FROM note WHERE id = ?";
    let note: Note = pool.query_one(sql, [7]).expect("read");
    let want = |id, text: Option<&str>, done, due| Note {
        id,
        text: text.map(str::to_owned),
        done,
        due,
    };
    assert_eq!(note, want(7, Some("x"), Some(true), due));
    let note: Note = pool.query_one(sql, [8]).expect("read");
    let done = (kind == Kind::C && !crate::c_sends_null()).then_some(false);
    assert_eq!(note, want(8, None, done, None));

    let sql = "SELECT id, text FROM note WHERE id >= ?";
    let found: Option<(i64, String)> = pool.query_optional(sql, [9]).expect("read");
    assert_eq!(found, None);
    for (id, rows) in [(9, "no row"), (7, "two rows")] {
        let found = pool.query_one::<(i64, Option<String>)>(sql, [id]);
        assert_eq!(found.expect_err(rows).kind(), ErrorKind::RowCount);
    }

    // Parameters are checked before any statement runs.
    let error = pool.execute("DELETE FROM note; DELETE FROM note WHERE id = ?", ());
    let error = error.expect_err("a value is missing");
    assert_eq!(sort(&error), (ErrorKind::Type, Outcome::NotDone));
    assert_eq!(error.message(), "1 parameter in the SQL, 0 given");
    assert_eq!(pool.number("SELECT count(*) FROM note"), 2);
}

fn migrations_are_applied_once(kind: Kind) {
    let server = or_return!(testutil::node(kind));
    // The client crate's example migrations. Applying one twice would fail.
    let directory = "../crates/dq-client/tests/migrations";
    let mut migrations = Migration::read_dir(directory).expect("read");
    let start = Barrier::new(3);
    let counts: Vec<usize> = thread::scope(|scope| {
        let program = || {
            let pool = pool(&server);
            start.wait();
            pool.migrate(&migrations).expect("migrated")
        };
        let programs = [(); 3].map(|()| scope.spawn(program));
        let counts = programs.map(|program| program.join().expect("no panic"));
        counts.to_vec()
    });
    assert_eq!(counts.iter().sum::<usize>(), 2, "{counts:?}");

    let pool = pool(&server);
    let notes = || pool.number("SELECT count(*) FROM note");
    assert_eq!(notes(), 1);
    // A failing migration is rolled back completely, and one that could not be rolled back is rejected.
    for sql in ["DELETE FROM note; SELEC", "DELETE FROM note; COMMIT"] {
        migrations.truncate(2);
        migrations.push(Migration {
            name: "0003_bad".into(),
            sql: sql.into(),
        });
        let error = pool.migrate(&migrations).expect_err(sql);
        assert!(matches!(&error, MigrateError::Failed { name, .. } if name == "0003_bad"));
        assert_eq!(notes(), 1, "{error}");
    }
    migrations[2].sql = "-- Nothing yet.".into();
    assert_eq!(pool.migrate(&migrations).expect("migrated"), 1);
    assert_eq!(
        pool.migrate(&migrations[..1]).expect("an earlier release"),
        0
    );
    migrations[1].sql.to_mut().push(' ');
    let error = pool.migrate(&migrations).expect_err("it has changed");
    assert!(
        matches!(&error, MigrateError::Changed { name } if name == "0002_tag"),
        "{error}"
    );
}

fn errors_are_sorted(kind: Kind) {
    let (_server, pool) = or_return!(connected(kind));
    pool.run("CREATE TABLE t (a INTEGER PRIMARY KEY)");
    pool.run("INSERT INTO t VALUES (1)");

    let error = fails_with(1555, pool.execute("INSERT INTO t VALUES (1)", ()));
    assert_eq!(sort(&error), (ErrorKind::Constraint, Outcome::NotDone));
    assert_eq!(error.message(), "UNIQUE constraint failed: t.a");

    let error = pool.execute("SELEC", ()).expect_err("a syntax error");
    assert_eq!(sort(&error), (ErrorKind::Sql, Outcome::NotDone));
    let half_done = pool.execute("INSERT INTO t VALUES (2); SELEC", ());
    assert_eq!(failure(half_done), (ErrorKind::Sql, Outcome::Unknown));

    let no_text = pool.query("SELECT a FROM t", (), |row| row.get::<String>(0));
    assert_eq!(failure(no_text), (ErrorKind::Type, Outcome::Done));
    let with_nul = pool.execute("INSERT INTO t VALUES ('a\0b')", ());
    assert_eq!(failure(with_nul).0, ErrorKind::Type);

    let mut connection = pool.get().expect("a connection");
    let mut insert = connection
        .prepare("INSERT INTO t VALUES (?)")
        .expect("prepared");
    let error = insert.execute(()).expect_err("no value");
    assert_eq!(sort(&error), (ErrorKind::Type, Outcome::NotDone));
    let done = insert.execute([5]).expect("the statement is still good");
    assert_eq!(done.last_insert_id, 5);
}

fn large_results_stream(kind: Kind) {
    let (_server, pool) = or_return!(connected(kind));
    let mut connection = pool.get().expect("a connection");
    let numbers = |count: u32| {
        format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
             SELECT i, 'row ' || i FROM n"
        )
    };
    let mut rows = connection.query(&numbers(20_000), ()).expect("rows");
    let mut expected = 0i64;
    while let Some(row) = rows.next().expect("a row") {
        expected += 1;
        assert_eq!(row.get::<i64>(0).expect("a number"), expected);
        assert_eq!(
            row.get::<String>(1).expect("a text"),
            format!("row {expected}")
        );
    }
    assert_eq!(expected, 20_000);
    drop(rows);

    // Abandoned early: the connection still serves other uses.
    let mut rows = connection.query(&numbers(20_000), ()).expect("rows");
    assert!(rows.next().expect("a row").is_some());
    drop(rows);
    assert!(!connection.is_closed());
    let one = connection.query_row("SELECT 1", (), |row| row.get::<i64>(0));
    assert_eq!(one.expect("a row"), Some(1));

    let blob = vec![7u8; 3 << 20];
    let length = connection
        .query_row("SELECT length(?1), ?1", (&blob,), |row| {
            assert_eq!(row.get::<Vec<u8>>(1)?, blob);
            row.get::<i64>(0)
        })
        .expect("a large blob travels both ways");
    assert_eq!(length, Some(3 << 20));
}

fn transactions_commit_or_roll_back(kind: Kind) {
    let (_server, pool) = or_return!(connected(kind));
    pool.run("CREATE TABLE t (a)");
    let count = || pool.number("SELECT count(*) FROM t");
    let insert = |session: &mut Session, value: i64| {
        let sql = format!("INSERT INTO t VALUES ({value})");
        session.execute(&sql, ()).expect("inserted");
    };

    let mut connection = pool.get().expect("a connection");
    let mut transaction = connection.begin(TxMode::Deferred).expect("begun");
    insert(&mut transaction, 1);
    let error = transaction.begin(TxMode::Deferred).expect_err("nested");
    assert_eq!(error.kind(), ErrorKind::Sql);
    assert_eq!(count(), 0, "not visible to others before COMMIT");
    transaction.commit().expect("committed");
    assert_eq!(count(), 1);

    let mut transaction = connection.begin(TxMode::Immediate).expect("begun");
    insert(&mut transaction, 2);
    drop(transaction);
    assert_eq!(count(), 1, "dropped is rolled back");
    drop(connection);

    // A transaction opened behind the pool's back does not leak into the next use.
    let mut connection = pool.get().expect("a connection");
    connection.execute("BEGIN IMMEDIATE", ()).expect("begun");
    insert(&mut connection, 3);
    drop(connection);
    pool.run("INSERT INTO t VALUES (4)");
    assert_eq!(count(), 2);

    let failed = pool.transaction(RetryPolicy::default(), |tx| {
        tx.execute("INSERT INTO t VALUES (5)", ())?;
        tx.execute("INSERT INTO absent VALUES (5)", ()).map(|_| ())
    });
    assert_eq!(failure(failed).1, Outcome::NotDone);
    assert_eq!(count(), 2);
}

fn competing_transactions_all_succeed(kind: Kind) {
    const THREADS: u32 = 4;
    const ROUNDS: u32 = 10;
    let (_server, pool) = or_return!(connected(kind));
    pool.run("CREATE TABLE account (balance INTEGER)");
    pool.run("INSERT INTO account VALUES (0)");
    let attempts = AtomicU32::new(0);
    let start = Barrier::new(THREADS as usize);
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                start.wait();
                for _ in 0..ROUNDS {
                    let policy = RetryPolicy::attempts(1000);
                    pool.transaction(policy, |tx| {
                        attempts.fetch_add(1, Ordering::Relaxed);
                        let sql = "SELECT balance FROM account";
                        let balance = tx.query_row(sql, (), |row| row.get::<i64>(0))?;
                        let balance = balance.expect("there is one account");
                        tx.execute("UPDATE account SET balance = ?", [balance + 1])
                            .map(|_| ())
                    })
                    .expect("succeeds in the end");
                }
            });
        }
    });
    assert!(attempts.load(Ordering::Relaxed) >= THREADS * ROUNDS);
    let balance = pool.query("SELECT balance FROM account", (), |row| row.get::<u32>(0));
    assert_eq!(balance.expect("read"), [THREADS * ROUNDS]);
}

fn prepared_statements_are_kept(kind: Kind) {
    let (_server, pool) = or_return!(connected(kind));
    let mut connection = pool.get().expect("a connection");
    connection
        .execute("CREATE TABLE t (a, b)", ())
        .expect("created");
    for round in 0..50 {
        let mut insert = connection
            .prepare_cached("INSERT INTO t VALUES (?, ?)")
            .expect("ok");
        assert_eq!(insert.param_count(), 2);
        insert.execute((round, "x")).expect("inserted");
        drop(insert);
        // More statements than the cache holds, so that some are finalized.
        let sql = format!("SELECT count(*), {round} FROM t WHERE b = ?");
        let mut count = connection.prepare_cached(&sql).expect("prepared");
        let mut rows = count.query(["x"]).expect("rows");
        let row = rows.next().expect("a row").expect("one row");
        assert_eq!(row.get::<i64>(0).expect("a number"), round + 1);
    }
    // Without the cache each use prepares and finalizes; the server does not run out of ids.
    for _ in 0..200 {
        let mut statement = connection.prepare("SELECT 1").expect("prepared");
        let mut rows = statement.query(()).expect("rows");
        assert!(rows.next().expect("a row").is_some());
    }
}

/// (Old nodes of C dqlite do not replicate such a change.)
#[test]
fn returning_write_is_committed() {
    let (_server, pool) = or_return!(connected(Kind::Dq));
    pool.run("CREATE TABLE t (a INTEGER PRIMARY KEY)");
    let sql = "INSERT INTO t VALUES (?) RETURNING a, typeof(a)";
    let row: (i64, String) = pool.query_one(sql, [5]).expect("inserted");
    assert_eq!(row, (5, "integer".to_owned()));
    let found: Option<i64> = pool.query_optional("SELECT a FROM t", ()).expect("read");
    assert_eq!(found, Some(5));
}

/// SQLite reports PRAGMA optimize as read-only, and then it writes. (The SQLite of C dqlite is
/// often too old for this argument.)
#[test]
fn read_only_statement_that_writes_terminates() {
    let (_server, pool) = or_return!(connected(Kind::Dq));
    for sql in [
        "CREATE TABLE t (a INTEGER PRIMARY KEY, b)",
        "CREATE INDEX i ON t (b)",
        "INSERT INTO t (b) VALUES (1), (2), (3)",
        "PRAGMA optimize(0x10002)",
    ] {
        pool.run(sql);
    }
    let statistics: Vec<String> = pool.rows("SELECT stat FROM sqlite_stat1");
    assert_eq!(statistics, ["3 1"]);
}

on_both! {
    statements_and_values: statements_and_values_on_c, statements_and_values_on_ours;
    parameters_are_numbered_as_the_server_numbers_them:
        parameters_are_numbered_on_c, parameters_are_numbered_on_ours;
    rows_become_structs: rows_become_structs_on_c, rows_become_structs_on_ours;
    migrations_are_applied_once:
        migrations_are_applied_once_on_c, migrations_are_applied_once_on_ours;
    errors_are_sorted: errors_are_sorted_on_c, errors_are_sorted_on_ours;
    large_results_stream: large_results_stream_on_c, large_results_stream_on_ours;
    transactions_commit_or_roll_back:
        transactions_commit_or_roll_back_on_c, transactions_commit_or_roll_back_on_ours;
    competing_transactions_all_succeed:
        competing_transactions_all_succeed_on_c, competing_transactions_all_succeed_on_ours;
    prepared_statements_are_kept:
        prepared_statements_are_kept_on_c, prepared_statements_are_kept_on_ours;
}
