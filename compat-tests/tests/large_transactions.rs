//! Transactions that are larger than an entry of the log may be.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use compat_tests::kit::{Sql, cluster, pool, pool_with, retry, start, voters, within};
use compat_tests::needs;
use compat_tests::servers::{Kind, Options, Server};
use dq_client::Pool;

/// Rows that fill a page each: more than 256 MiB together.
const ROWS: i64 = 66_000;

/// Longest time in which another database answers a write meanwhile.
const OTHER_WRITE_MAX: Duration = Duration::from_secs(10);

fn patient_pool(servers: &[Server]) -> Pool {
    pool_with(within(300), servers, "large")
}

fn insert() -> String {
    format!(
        "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < {ROWS}) \
         INSERT INTO t SELECT x, printf('%03900d', x) FROM c"
    )
}

/// Writes to another database until the statements are done. Returns the longest time that a write took.
fn write_beside(servers: &[Server], statements: impl FnOnce()) -> Duration {
    let is_done = AtomicBool::new(false);
    let other = pool(servers, "other");
    other.run("CREATE TABLE IF NOT EXISTS t (a)");
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| {
            let mut slowest = Duration::ZERO;
            while !is_done.load(Ordering::Relaxed) {
                let begin = Instant::now();
                other.run("INSERT INTO t VALUES (1)");
                slowest = slowest.max(begin.elapsed());
            }
            slowest
        });
        statements();
        is_done.store(true, Ordering::Relaxed);
        writes.join().expect("every write was done")
    })
}

#[test]
fn a_transaction_above_256_mib_is_on_all_members_and_vacuum_shrinks() {
    needs!(Kind::Ours);
    let options = Options {
        arguments: ["--roles", "off"].map(str::to_owned).to_vec(),
        ..Options::default()
    };
    let servers = voters(&[Kind::Ours; 2], &options);
    let large = patient_pool(&servers);
    large.run("CREATE TABLE t (id INTEGER PRIMARY KEY, digits TEXT)");
    let slowest = write_beside(&servers, || {
        assert_eq!(large.run(&insert()).rows_affected, ROWS.cast_unsigned());
        large.run("DELETE FROM t WHERE id % 200 = 0");
        large.run("VACUUM");
    });
    assert!(slowest < OTHER_WRITE_MAX, "a write took {slowest:?}");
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
fn with_a_member_of_c_dqlite_such_a_transaction_fails_alone() {
    needs!(Kind::Ours, Kind::C);
    let first = start(Kind::Ours, Options::default());
    let options = Options {
        id: 2,
        ..Options::default()
    };
    let servers = [first, start(Kind::C, options)];
    compat_tests::kit::add_voters(&cluster(&servers), &servers[1..]);
    let large = patient_pool(&servers[..1]);
    large.run("CREATE TABLE t (id INTEGER PRIMARY KEY, digits TEXT)");
    let error = large.execute(&insert(), ()).expect_err("it is too large");
    assert_eq!(error.sqlite_code(), Some(13));
    assert!(
        error.to_string().contains("which node 2 cannot take"),
        "{error}"
    );
    assert_eq!(large.number("SELECT count(*) FROM t"), 0);
    large.run("INSERT INTO t VALUES (1, 'small')");
}
