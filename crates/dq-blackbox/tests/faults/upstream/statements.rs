//! Reports about writers, readers and large values.

use dq_blackbox::faults;
use dq_blackbox::testutil::{Sql, TIMEOUT, pool_with, single};
use dq_client::{Config, Outcome, TxMode};

use super::{DATABASE, ask, pool_of};

/// Returns a client configuration with long timeouts and no retries.
fn long_timeout() -> Config {
    faults::short_timeouts().request_timeout(Some(TIMEOUT))
}

/// canonical/dqlite#321: many writers at once, and some never got their turn: "context deadline
/// exceeded", "database is locked".
#[test]
fn each_of_many_concurrent_writers_gets_its_turn() {
    let server = single(&[]);
    let addresses = [server.address().to_owned()];
    let setup = pool_of(&addresses);
    setup.run("CREATE TABLE t (writer INTEGER, n INTEGER)");
    std::thread::scope(|scope| {
        for writer in 0..100 {
            let pool = pool_with(long_timeout().pool_size(1), [&server], DATABASE);
            scope.spawn(move || {
                for n in 0..20 {
                    pool.run_with("INSERT INTO t VALUES (?, ?)", (writer, n));
                }
            });
        }
    });
    let query = "SELECT count(*) FROM (SELECT writer FROM t GROUP BY writer HAVING count(*) = 20)";
    assert_eq!(ask(&setup, query), 100);
}

/// canonical/dqlite#305: all clients waited while the WAL was checkpointed, and a reader could
/// prevent that forever.
#[test]
fn a_long_reader_delays_no_writer_and_keeps_its_snapshot() {
    let server = single(&["--snapshot-threshold", "50"]);
    let addresses = [server.address().to_owned()];
    let (writer, reader) = (pool_of(&addresses), pool_of(&addresses));
    writer.run("CREATE TABLE t (id INTEGER PRIMARY KEY, body BLOB)");
    let mut session = reader.get().expect("it leads");
    let mut transaction = session.begin(TxMode::Deferred).expect("it leads");
    let mut count = || {
        transaction
            .query_row("SELECT count(*) FROM t", (), |row| row.get::<i64>(0))
            .expect("its snapshot is kept")
    };
    assert_eq!(count(), Some(0));
    // A page each and more, several times the size at which C dqlite checkpoints its WAL.
    for id in 0..3000 {
        writer.run_with("INSERT INTO t VALUES (?, randomblob(3000))", (id,));
        if id % 500 == 0 {
            assert_eq!(count(), Some(0));
        }
    }
    assert_eq!(ask(&writer, "SELECT count(*) FROM t"), 3000);
    drop(transaction);
    assert_eq!(ask(&reader, "SELECT count(*) FROM t"), 3000);
}

/// canonical/dqlite#349: an empty or comment-only SQL string crashed the server.
#[test]
fn empty_sql_does_not_crash_the_server() {
    let mut server = single(&[]);
    let pool = pool_of(&[server.address().to_owned()]);
    for text in [
        "",
        " ",
        ";",
        ";;",
        "-- nothing",
        "/* nothing */",
        "/*",
        "\n",
    ] {
        // It may succeed or fail.
        let _ = pool.execute(text, ());
        let _ = pool.query(text, (), |_| Ok(()));
        let mut session = pool.get().expect("it is there");
        if let Ok(mut statement) = session.prepare(text) {
            let _ = statement.execute(());
        }
    }
    assert_eq!(ask(&pool, "SELECT 7"), 7);
    assert!(server.exit_status().expect("our child").is_none());
}

/// canonical/dqlite#432: a 20 MB value gave "disk I/O error" and left the connection unusable.
#[test]
fn values_of_twenty_megabytes_are_stored() {
    let server = single(&[]);
    let pool = pool_with(long_timeout(), [&server], DATABASE);
    pool.run("CREATE TABLE t (body BLOB)");
    pool.run_with("INSERT INTO t VALUES (?)", (vec![7u8; 20 << 20],));
    assert_eq!(ask(&pool, "SELECT length(body) FROM t"), 20 << 20);
    let error = pool
        .execute("INSERT INTO t VALUES (zeroblob(2000000000))", ())
        .expect_err("too large");
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    assert_ne!(error.sqlite_code(), Some(10), "{error}");
    assert_eq!(ask(&pool, "SELECT count(*) FROM t"), 1);
}

/// canonical/dqlite#377, canonical/go-dqlite#210: with more than 255 parameters rows went missing.
#[test]
fn more_than_255_parameters_all_count() {
    let server = single(&[]);
    let pool = pool_of(&[server.address().to_owned()]);
    pool.run("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    for count in [255usize, 256, 257, 1000, 32766] {
        let marks = vec!["(?)"; count].join(", ");
        let values: Vec<i64> = (0..count as i64).collect();
        pool.run("DELETE FROM t");
        pool.run_with(&format!("INSERT INTO t VALUES {marks}"), &values);
        assert_eq!(ask(&pool, "SELECT count(*) FROM t"), count as i64);
        let marks = vec!["?"; count].join(", ");
        let sql = format!("SELECT id FROM t WHERE id IN ({marks})");
        let found = pool.query(&sql, &values, |row| row.get::<i64>(0));
        assert_eq!(found.expect("read").len(), count);
    }
}
