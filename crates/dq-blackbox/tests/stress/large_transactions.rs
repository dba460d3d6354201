//! Transactions that are larger than an entry of the log may be.

use std::time::Duration;

use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, cluster, fails_with, pool, pool_with, repeat_during, retry, time, voters, within,
};
use dq_blackbox::{assert_contains, needs};
use dq_client::Pool;

/// Rows that fill a page each: more than 256 MiB together.
const ROWS: i64 = 66_000;

/// Longest time in which another database answers a write meanwhile, unless the machine is slow.
const OTHER_WRITE_MAX: Duration = Duration::from_secs(10);

fn long_timeout_pool(servers: &[Server]) -> Pool {
    pool_with(within(300), servers, "large")
}

fn insert() -> String {
    format!(
        "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < {ROWS}) \
         INSERT INTO t SELECT x, printf('%03900d', x) FROM c"
    )
}

/// Writes to another database during a statement, and checks that no write waits for it.
fn write_concurrently<T>(servers: &[Server], statement: impl FnOnce() -> T) {
    let other = pool(servers, "other");
    other.run("CREATE TABLE IF NOT EXISTS t (a)");
    let write = || time(|| other.run("INSERT INTO t VALUES (1)"));
    let mut took = Duration::ZERO;
    let times = repeat_during([write], || took = time(statement));
    let slowest = times.into_iter().max().unwrap_or_default();
    let limit = OTHER_WRITE_MAX.max(took * 3 / 4);
    assert!(slowest < limit, "a write took {slowest:?} of {took:?}");
}

/// Heartbeats queue behind the entry, which is larger than the limit of a stream's queue.
#[test]
fn largest_single_entry_replicates_on_one_stream() {
    let servers = voters(&[Kind::Dq; 2], &Options::default());
    let large = long_timeout_pool(&servers);
    large.run("CREATE TABLE t (data)");
    large.run(
        "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < 200) \
         INSERT INTO t SELECT zeroblob(1000000) FROM c",
    );
    assert_eq!(large.number("SELECT sum(length(data)) FROM t"), 200_000_000);
    for server in &servers {
        let log = server.log();
        assert!(!log.contains("has stopped reading"), "{log}");
    }
}

#[test]
fn huge_transaction_replicates_and_vacuum_shrinks() {
    let servers = voters(&[Kind::Dq; 2], &Options::default());
    let large = long_timeout_pool(&servers);
    large.run("CREATE TABLE t (id INTEGER PRIMARY KEY, digits TEXT)");
    write_concurrently(&servers, || {
        assert_eq!(large.run(&insert()).rows_affected, ROWS.cast_unsigned());
    });
    write_concurrently(&servers, || large.run("DELETE FROM t WHERE id % 200 = 0"));
    write_concurrently(&servers, || large.run("VACUUM"));
    let left = ROWS - ROWS / 200;
    assert!(large.number("PRAGMA page_count") < left + left / 100);
    retry(Duration::from_secs(60), || {
        cluster(&servers).transfer(Some(servers[1].id()))
    });
    servers[1]
        .wait_leader(servers[1].address())
        .expect("it leads");
    assert_eq!(large.number("SELECT count(*) FROM t"), left);
    let wrong = "SELECT count(*) FROM t WHERE digits <> printf('%03900d', id)";
    assert_eq!(large.number(wrong), 0);
    for server in &servers {
        let log = server.log();
        assert!(!log.contains("ERROR"), "{log}");
    }
}

#[test]
fn huge_transaction_fails_cleanly_with_a_c_member() {
    needs!(Kind::C);
    let servers = voters(&[Kind::Dq, Kind::C], &Options::default());
    let large = long_timeout_pool(&servers[..1]);
    large.run("CREATE TABLE t (id INTEGER PRIMARY KEY, digits TEXT)");
    let error = fails_with(13, large.execute(&insert(), ()));
    assert_contains!(error, "which node 2 cannot receive");
    assert_eq!(large.number("SELECT count(*) FROM t"), 0);
    large.run("INSERT INTO t VALUES (1, 'small')");
}
