//! Drives the node into each of its memory limits. The harness checks `Replica::usage` against the limits after every
//! step, so most of these tests only need to fill something up.

use std::thread;

use dq_fuzz::harness::{self, Harness, MEMORY_MAX, Setup};
use dq_raft::testing::testutil;
use dq_raft::{AppendEntries, EntryKind, HeartbeatSeq, Message};
use dq_server::internals::exec::Outcome;
use dq_wire::BARRIER_PAYLOAD;
use dq_wire::header::response_type;

fn query(harness: &mut Harness, id: u64, sql: &str) {
    harness.send(id, &harness::query(sql));
    harness.turn();
}

fn databases(harness: &Harness) -> Vec<String> {
    let names = harness.machine.databases().map(|(name, _)| name);
    names
        .map(|name| String::from_utf8_lossy(name).into_owned())
        .collect()
}

/// Sends `count` barriers after the given index, from node 2 as leader of term 9.
fn barriers(harness: &mut Harness, behind: u64, count: u64) {
    let payload = bytes::Bytes::from_static(&BARRIER_PAYLOAD);
    let barrier = |index| testutil::entry(index, 9, EntryKind::Barrier, payload.clone().into());
    let append = AppendEntries {
        term: 9,
        prev_index: behind,
        prev_term: harness.machine.driver().term_at(behind).expect("it exists"),
        leader_commit: behind + count,
        entries: (behind + 1..=behind + count).map(barrier).collect(),
        stamp: HeartbeatSeq::default(),
    };
    harness.send_from_peer(2, &Message::AppendEntries(append));
}

#[test]
fn empty_databases_are_freed_on_disconnect() {
    let mut harness = Harness::start(Setup::of(0, true));
    let writer = harness.client("written");
    harness.exec(writer, "CREATE TABLE t (a)");
    harness.close(writer);
    for number in 0..100 {
        let id = harness.client(&format!("name {number}"));
        query(&mut harness, id, "SELECT * FROM sqlite_schema");
        harness.exec(id, "BEGIN; CREATE TABLE t (a); ROLLBACK");
        assert_eq!(databases(&harness).len(), 2);
        harness.close(id);
    }
    assert_eq!(databases(&harness), ["written"]);
    // The names are also freed when the node loses leadership.
    let _reader = harness.client("read");
    assert_eq!(databases(&harness), ["read", "written"]);
    let last = harness.machine.status().last_index;
    barriers(&mut harness, last, 1);
    assert!(!harness.machine.status().leading);
    assert_eq!(databases(&harness), ["written"]);
}

#[test]
fn database_survives_uncommitted_deletion() {
    let mut harness = Harness::start(Setup::of(0, true));
    let id = harness.client("d");
    harness.write(id, "CREATE TABLE t (a)");
    let before = harness.machine.status().last_index;
    harness.defer_disk = true;
    harness.exec(id, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    assert_eq!(harness.machine.status().last_index, before + 1);
    barriers(&mut harness, before, 1);
    harness.settle();
    assert_eq!(harness.machine.status().applied_index, before + 1);
    assert_eq!(databases(&harness), ["d"]);
    harness.pass(10_000);
    harness.settle();
    assert!(
        harness.machine.status().leading,
        "the only voter leads again"
    );
    let id = harness.client("d");
    harness.close(id);
    assert_eq!(databases(&harness), ["d"]);
    let id = harness.client("d");
    harness.write(id, "INSERT INTO t VALUES (1)");
}

#[test]
fn unread_responses_cause_backpressure() {
    let mut harness = Harness::start(Setup::of(0, true));
    let id = harness.client("d");
    harness.read(id, false);
    for _ in 0..1000 {
        query(&mut harness, id, "SELECT zeroblob(4000)");
    }
    let answered = harness.responses(id).len();
    assert!((2..100).contains(&answered), "{answered} are answered");
    assert!(harness.machine.status().client_memory < MEMORY_MAX / 2);
    harness.read(id, true);
    let more = harness.responses(id).len();
    assert!(more > answered, "the node resumes when the client reads");
}

#[test]
fn largest_non_reading_clients_are_closed() {
    let mut harness = Harness::start(Setup::of(0, true));
    let other = harness.client("d");
    let hoarders: Vec<u64> = (0..40).map(|_| harness.client("d")).collect();
    for id in &hoarders {
        harness.read(*id, false);
        query(&mut harness, *id, "SELECT zeroblob(100000)");
    }
    let left = harness.connections();
    let left = hoarders.iter().filter(|id| left.contains(id)).count();
    assert!((1..40).contains(&left), "{left} are left");
    query(&mut harness, other, "SELECT 1");
    assert_eq!(harness.responses(other), [response_type::ROWS]);
}

#[test]
fn client_with_too_many_statements_is_closed() {
    let mut harness = Harness::start(Setup::of(0, true));
    let other = harness.client("d");
    let hoarder = harness.client("d");
    // A few bytes of SQL, but more than 50 KiB for the parameters.
    let prepare = harness::prepare("SELECT ?999");
    let mut prepared = 0;
    while harness.connections().contains(&hoarder) && prepared < 1000 {
        harness.send(hoarder, &prepare);
        harness.turn();
        prepared += 1;
    }
    assert!((10..40).contains(&prepared), "{prepared} were prepared");
    query(&mut harness, other, "SELECT 1");
    assert_eq!(harness.responses(other), [response_type::ROWS]);
    assert_eq!(harness.machine.levels().sqlite_memory, 0);
}

#[test]
fn page_caches_are_freed_before_any_connection_is_closed() {
    let mut harness = Harness::start(Setup::of(0, true));
    let pool: Vec<u64> = (0..20).map(|_| harness.client("d")).collect();
    let table = "CREATE TABLE t AS WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 200) \
        SELECT n, 0 AS visits, zeroblob(3000) FROM c";
    harness.write(pool[0], table);
    for id in &pool {
        harness.write(*id, "UPDATE t SET visits = visits + 1 WHERE n = 7");
    }
    for id in &pool {
        harness.write(*id, "BEGIN");
        query(&mut harness, *id, "SELECT sum(visits) FROM t");
    }
    assert_eq!(harness.connections(), pool);
}

#[test]
fn connection_over_the_limit_gets_the_result_of_its_write() {
    let mut harness = Harness::start(Setup::of(0, true));
    let clients: Vec<u64> = (0..4).map(|_| harness.client("d")).collect();
    harness.write(clients[0], "CREATE TABLE t (a)");
    let ballast = "x".repeat(MEMORY_MAX / 4);
    let view = format!("CREATE VIEW v AS SELECT '{ballast}'");
    harness.write(clients[0], &view);
    harness.defer_disk = true;
    for id in &clients {
        harness.exec(*id, "INSERT INTO t VALUES (1)");
    }
    assert_eq!(harness.connections(), clients);
    harness.settle();
    assert!(harness.connections().len() < 4, "the schemas do not fit");
}

#[test]
fn unread_results_of_writes_refuse_further_writes() {
    let mut harness = Harness::start(Setup::of(0, true));
    let clients: Vec<u64> = (0..50).map(|_| harness.client("d")).collect();
    harness.write(clients[0], "CREATE TABLE t (a)");
    let insert = "INSERT INTO t VALUES (1) RETURNING zeroblob(40000)";
    for id in &clients[1..] {
        harness.read(*id, false);
        query(&mut harness, *id, insert);
    }
    assert_eq!(harness.connections(), clients);
    harness.exec(clients[0], "DELETE FROM t");
    assert_eq!(harness.results(clients[0]), [(response_type::FAILURE, 7)]);
    for id in &clients {
        harness.read(*id, true);
    }
    harness.write(clients[0], "DELETE FROM t");
}

#[test]
fn readers_over_limit_are_cancelled_before_running() {
    let mut harness = Harness::start(Setup::of(0, true));
    let (reader, writer) = (harness.client("d"), harness.client("d"));
    let sql = "CREATE TABLE t (a); INSERT INTO t VALUES (randomblob(1500000))";
    harness.exec(writer, sql);
    for _ in 0..3 {
        harness.exec(writer, "INSERT INTO t VALUES (randomblob(1500000))");
    }
    harness.defer_jobs = true;
    // Far longer than the test may take.
    let long = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 200000000) \
        SELECT count(*) FROM c, (SELECT a FROM t LIMIT 1)";
    query(&mut harness, reader, long);
    let (id, job) = harness.take_job().expect("it is slow");
    assert_eq!(id, reader);
    harness.defer_jobs = false;
    for row in 1..=4 {
        let sql = format!("UPDATE t SET a = randomblob(1500000) WHERE rowid = {row}");
        harness.exec(writer, &sql);
    }
    assert_eq!(harness.responses(writer), [response_type::RESULT; 8]);
    let worker = thread::spawn(move || job.run());
    while !worker.is_finished() {
        harness.pass(500);
        thread::yield_now();
    }
    let finished = worker.join().expect("no panic");
    let interrupted = matches!(&finished.outcome, Outcome::Failed { code: 9, .. });
    assert!(interrupted, "{:?}", finished.outcome);
    harness.finish_job(id, finished);
    assert_eq!(harness.responses(reader), [response_type::FAILURE]);
}

#[test]
fn tiny_entries_still_trigger_snapshots() {
    let mut harness = Harness::start(Setup::of(8, true));
    let id = harness.client("d");
    let sql = "CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(2000000))";
    harness.exec(id, sql);
    harness.settle();
    // Half the size of the database, counting each entry at its minimum cost.
    for _ in 0..16 {
        let last = harness.machine.status().last_index;
        barriers(&mut harness, last, 1000);
        harness.settle();
    }
    let last = harness.machine.status().last_index;
    assert!(last > 16_000);
    let in_memory = last - harness.machine.driver().log_begins_after();
    assert!(in_memory < 15_000, "{in_memory} of {last}");
}
