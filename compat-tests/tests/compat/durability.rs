//! Acknowledged writes survive a crash, each completely, and C dqlite and dq can take over each
//! other's directories.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::testutil::{Sql, lead_again, pool_with, repeat_during, single};
use dq_client::{Config, Outcome, Pool, RetryPolicy};

const WRITERS: i64 = 6;
const KILLS: usize = 8;

fn pool(server: &Server) -> Pool {
    pool_within(server, Duration::from_secs(30))
}

/// Returns a pool with this request timeout.
fn pool_within(server: &Server, timeout: Duration) -> Pool {
    let config = Config::new().request_timeout(Some(timeout));
    let config = config.acquire_timeout(timeout);
    pool_with(config.retry(RetryPolicy::never()), [server], "durable")
}

/// Inserts a pair in a transaction of its own, and records it if it is acknowledged.
fn write(pool: &Pool, token: i64, acked: &Mutex<BTreeSet<i64>>) {
    let done = pool.transaction(RetryPolicy::never(), |tx| {
        tx.execute("INSERT INTO left_half VALUES (?)", (token,))?;
        tx.execute("INSERT INTO right_half VALUES (?)", (token,))
    });
    match done {
        Ok(_) => {
            acked.lock().expect("no writer panicked").insert(token);
        }
        Err(error) if error.outcome() == Outcome::Done => panic!("{error}"),
        // Do not spin while the server is down.
        Err(_) => std::thread::sleep(Duration::from_millis(5)),
    }
}

#[test]
fn crash_under_load_loses_no_acknowledged_write() {
    let mut server = single(&[]);
    let setup = pool(&server);
    setup.run("CREATE TABLE left_half (token INTEGER PRIMARY KEY)");
    setup.run("CREATE TABLE right_half (token INTEGER PRIMARY KEY)");
    let acked = Mutex::new(BTreeSet::new());
    for round in 0..KILLS {
        let before = acked.lock().expect("no writer panicked").len();
        let writer = |writer: i64| {
            // Each round waits for this long: the writers look for a server that was killed.
            let (pool, acked) = (pool_within(&server, Duration::from_secs(2)), &acked);
            let mut token = writer + (round as i64 + 1) * 10_000_000 * WRITERS;
            move || {
                token += WRITERS;
                write(&pool, token, acked);
            }
        };
        let writers: Vec<_> = (0..WRITERS).map(writer).collect();
        repeat_during(writers, || {
            // Each round makes some progress, however slow the machine is.
            while acked.lock().expect("no writer panicked").len() < before + 50 {
                std::thread::sleep(Duration::from_millis(2));
            }
            server.kill().expect("it can be killed");
        });
        server.start_again().expect("it starts after a crash");
        let check = pool(&server);
        let left: BTreeSet<i64> = tokens(&check, "left_half");
        let right: BTreeSet<i64> = tokens(&check, "right_half");
        assert_eq!(left, right, "round {round}: half a transaction");
        let acked = acked.lock().expect("no writer panicked");
        let lost: Vec<_> = acked.difference(&left).collect();
        assert!(lost.is_empty(), "round {round}: lost {lost:?}");
        check.check_integrity();
    }
}

fn tokens(pool: &Pool, table: &str) -> BTreeSet<i64> {
    BTreeSet::from_iter(pool.rows(&format!("SELECT token FROM {table}")))
}

/// Returns the whole content of the database, in a form that C dqlite and dq agree on.
fn content(pool: &Pool) -> Vec<(i64, i64, String)> {
    pool.rows("SELECT id, length(body), name FROM item ORDER BY id")
}

fn write_items(pool: &Pool, from: i64, count: i64) {
    for id in from..from + count {
        let name = format!("item {id}");
        pool.run_with(
            "INSERT INTO item VALUES (?, ?, zeroblob(?))",
            (id, name.as_str(), id * 37 % 9000),
        );
    }
    pool.run("DELETE FROM item WHERE id % 7 = 3");
}

/// Writes with one kind, kills or stops it, reads and writes with the other, and back again.
fn exchange(first: Kind, second: Kind, writes: i64) {
    needs!(first, second);
    let mut server = Server::start_single(first).expect("the server starts");
    let setup = pool(&server);
    setup.run("CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT, body BLOB)");
    let mut next = 1;
    for (round, kind) in [second, first, second].into_iter().enumerate() {
        let before = {
            let pool = pool(&server);
            write_items(&pool, next, writes);
            next += writes;
            content(&pool)
        };
        assert!(!before.is_empty());
        if round == 1 {
            server.stop().expect("it stops");
        } else {
            server.kill().expect("it can be killed");
        }
        server.change_kind(kind).expect("it does not run");
        lead_again(&mut server);
        let pool = pool(&server);
        assert_eq!(content(&pool), before, "round {round}, {kind:?}");
        pool.check_integrity();
    }
}

#[test]
fn dq_directory_round_trips_through_c() {
    exchange(Kind::Dq, Kind::C, 60);
}

#[test]
fn c_directory_round_trips_through_dq() {
    exchange(Kind::C, Kind::Dq, 60);
}

/// More than the 1024 entries after which both kinds take a snapshot.
#[test]
fn directories_with_snapshots_round_trip() {
    exchange(Kind::Dq, Kind::C, 1100);
    exchange(Kind::C, Kind::Dq, 1100);
}
