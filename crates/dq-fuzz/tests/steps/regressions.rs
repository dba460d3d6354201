//! Bugs found by fuzzing, written out step by step because the original inputs change meaning whenever the harness
//! changes.

use bytes::Bytes;
use dq_fuzz::harness::{self, Harness, MEMORY_MAX, PeerResponse, Setup};
use dq_raft::testing::testutil;
use dq_raft::{AppendEntries, EntryKind, HeartbeatSeq, Message, Payload, RequestVote};
use dq_server::internals::exec::Outcome;
use dq_wire::header::response_type;
use dq_wire::request::Request;

#[test]
fn queued_writer_is_refused_until_disk_has_space() {
    let mut harness = Harness::start(Setup::with_workers());
    let (first, second) = (harness.client("d"), harness.client("d"));
    harness.exec(first, "CREATE TABLE t (a)");
    assert_eq!(harness.responses(first), [response_type::RESULT]);
    harness.defer_jobs = true;
    let long = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 30000) \
        INSERT INTO t SELECT n FROM c";
    harness.exec(first, long);
    // Its first job only finds out that it needs the lock.
    harness.run_job_of(first);
    harness.exec(second, "INSERT INTO t VALUES (1)");
    harness.run_job_of(second);
    harness.disk_full(true);
    assert!(harness.run_job(), "the long one runs on a worker");
    harness.turn();
    assert_eq!(harness.responses(first).len(), 1, "done or refused");
    while harness.run_job() {}
    assert_eq!(harness.results(second), [(response_type::FAILURE, 13)]);
    harness.disk_full(false);
    harness.exec(second, "INSERT INTO t VALUES (1)");
    while harness.run_job() {}
    harness.turn();
    assert_eq!(harness.responses(second), [response_type::RESULT]);
}

#[test]
fn temp_tables_do_not_outlive_failed_large_transaction() {
    let mut harness = Harness::start(Setup::with_workers());
    let id = harness.client("d");
    let tables = "CREATE TABLE t (a); CREATE TEMP TABLE done (a); \
        CREATE TEMP TRIGGER note AFTER INSERT ON t BEGIN INSERT INTO done VALUES (1); END";
    harness.write(id, tables);
    harness.defer_jobs = true;
    let large = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 30000) \
        INSERT INTO t SELECT zeroblob(50) FROM c";
    harness.exec(id, large);
    while let Some((conn, job)) = harness.take_job() {
        let finished = job.run();
        // The disk fills up after SQLite has committed, but before the first chunk is proposed.
        harness.disk_full(!finished.write_sets.is_empty());
        harness.finish_job(conn, finished);
    }
    harness.turn();
    assert_eq!(harness.results(id), [(response_type::FAILURE, 13)]);
    harness.settle();
    harness.exec(id, "INSERT INTO t SELECT a FROM done");
    harness.settle();
    assert_eq!(harness.results(id), [(response_type::FAILURE, 12)]);
}

#[test]
fn script_respects_uncommitted_bytes_limit() {
    let mut harness = Harness::start(Setup::of(0, true));
    let id = harness.client("d");
    harness.write(id, "CREATE TABLE t (a)");
    harness.defer_disk = true;
    // Six megabytes in total, of which two may be uncommitted at a time.
    harness.exec(id, &"INSERT INTO t VALUES (zeroblob(60000));".repeat(100));
    while harness.run_job() {}
    let ahead = harness.machine.status().uncommitted_bytes;
    assert!((2 << 20..3 << 20).contains(&ahead), "{ahead} bytes");
    assert!(harness.responses(id).is_empty());
    harness.settle();
    assert_eq!(harness.responses(id), [response_type::RESULT]);
    assert_eq!(harness.machine.status().uncommitted_bytes, 0);
}

/// A statement that counts for hours.
const ENDLESS: &str =
    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c";

#[test]
fn statement_timeout_rolls_back() {
    let mut setup = Setup::with_workers();
    setup.statement_timeout_ms = 5000;
    let mut harness = Harness::start(setup);
    let id = harness.client("d");
    harness.write(id, "CREATE TABLE t (a)");
    let before = harness.contents();
    harness.defer_jobs = true;
    harness.exec(id, &format!("INSERT INTO t VALUES (1), (({ENDLESS}))"));
    let (id, finished) = harness
        .run_while_time_passes()
        .expect("a job runs on a worker");
    let outcome = &finished.outcome;
    let is_interrupted = matches!(outcome, Outcome::Failed { code: 9, .. });
    assert!(is_interrupted, "{outcome:?}");
    harness.finish_job(id, finished);
    assert_eq!(harness.responses(id), [response_type::FAILURE]);
    harness.settle();
    assert!(harness.contents() == before, "the write was rolled back");
    harness.write(id, "INSERT INTO t VALUES (1)");
}

#[test]
fn reader_on_worker_does_not_hold_write_lock() {
    let mut harness = Harness::start(Setup::with_workers());
    let (reader, writer) = (harness.client("d"), harness.client("d"));
    harness.write(writer, "CREATE TABLE t (a)");
    harness.defer_jobs = true;
    harness.send(reader, &harness::query("SELECT count(*) FROM t"));
    let (_, reading) = harness.take_job().expect("it runs on a worker");
    harness.exec(writer, "INSERT INTO t VALUES (1)");
    while harness.run_job() {}
    harness.settle();
    assert_eq!(harness.responses(writer), [response_type::RESULT]);
    harness.finish_job(reader, reading.run());
    assert_eq!(harness.responses(reader), [response_type::ROWS]);
}

#[test]
fn script_stages_the_newest_data_in_temp_tables() {
    let mut harness = Harness::start(Setup::of(0, true));
    let clients = [(); 3].map(|()| harness.client("d"));
    harness.write(clients[0], "CREATE TABLE counter AS SELECT 0 AS n");
    harness.machine.set_busy_timeout(60_000);
    let holder = harness.client("d");
    harness.write(holder, "BEGIN; UPDATE counter SET n = 10");
    harness.defer_disk = true;
    for id in clients {
        let script = "CREATE TEMP TABLE staged AS SELECT n FROM counter; UPDATE counter SET n = (SELECT n + 1 FROM staged)";
        harness.exec(id, script);
    }
    harness.exec(holder, "COMMIT");
    harness.settle();
    harness.results(clients[0]);
    harness.exec(clients[0], "DELETE FROM counter WHERE n = 13");
    harness.settle();
    assert_eq!(harness.results(clients[0]), [(response_type::RESULT, 1)]);
}

/// Appends one entry of term 1 as node 2, the leader.
pub(crate) fn append(harness: &mut Harness, index: u64, kind: EntryKind, payload: Payload) {
    let append = AppendEntries {
        term: 1,
        prev_index: index - 1,
        prev_term: (index - 1).min(1),
        leader_commit: index,
        entries: vec![testutil::entry(index, 1, kind, payload)],
        stamp: HeartbeatSeq::default(),
    };
    harness.send_from_peer(2, &Message::AppendEntries(append));
    harness.settle();
    assert_eq!(harness.machine.status().last_index, index);
}

/// Returns one of three voters, which has been following node 2 since before it became a voter.
pub(crate) fn follower() -> Harness {
    let mut harness = Harness::start(Setup::of(0, false));
    for (index, ids) in [(1, &[2, 3][..]), (2, &[1, 2, 3])] {
        let change = testutil::change(index, 1, &harness::voters(ids));
        append(&mut harness, index, change.kind, change.payload);
    }
    harness
}

#[test]
fn entry_may_exceed_client_memory_limit() {
    let mut harness = follower();
    let payload = Bytes::from(vec![0; MEMORY_MAX + (1 << 20)]);
    append(&mut harness, 3, EntryKind::Command, payload.into());
}

#[test]
fn unfinalized_statements_are_bounded() {
    let mut harness = Harness::start(Setup::of(0, true));
    let (hoarder, other) = (harness.client("d"), harness.client("d"));
    let sql = format!("SELECT 1 --{}", "x".repeat(10_000));
    let bytes = harness::prepare(&sql);
    for _ in 0..MEMORY_MAX / sql.len() + 1 {
        harness.send(hoarder, &bytes);
    }
    assert!(!harness.connections().contains(&hoarder), "it is cut off");
    harness.write(other, "CREATE TABLE t (a)");
}

#[test]
fn snapshot_matches_its_index() {
    for entries in 0..12 {
        let mut harness = Harness::start(Setup {
            short_log: true,
            ..Setup::of(0, true)
        });
        harness.settle();
        let clients = [b"a", b"b"].map(|name| {
            let id = harness.connect_to(name, &[]);
            harness.settle();
            harness.exec(id, "CREATE TABLE t (x)");
            harness.settle();
            id
        });
        for _ in 0..entries {
            harness.exec(clients[0], "INSERT INTO t VALUES (0)");
            harness.settle();
        }
        // Two entries are applied together, and the response to the first unblocks a membership request.
        harness.defer_disk = true;
        let mut bytes = harness::exec("INSERT INTO t VALUES (1)");
        Request::Remove { id: 999 }.encode(&mut bytes);
        harness.send(clients[0], &bytes);
        harness.exec(clients[1], "INSERT INTO t VALUES (2)");
        while harness.finish_disk() {}
        harness.settle();
        let responses = harness.responses(clients[1]);
        assert_eq!(responses.last(), Some(&response_type::RESULT));
        harness.check_restart();
    }
}

/// Lets the node campaign with cooperative peers. Returns whether it becomes leader.
fn is_elected(harness: &mut Harness) -> bool {
    (0..40).any(|_| {
        harness.pass(250);
        while harness.respond_to_oldest(PeerResponse::Yes) {
            harness.settle();
        }
        harness.machine.status().leading
    })
}

#[test]
fn vote_request_for_any_term_leaves_node_electable() {
    for from in [2, 99] {
        for term in [(1 << 62) - 1, u64::MAX >> 1, u64::MAX - 1, u64::MAX] {
            let mut harness = follower();
            let request = RequestVote {
                term,
                candidate: from,
                last_index: 1_000_000,
                last_term: 1,
                disrupt_leader: true,
                pre_vote: false,
            };
            harness.send_from_peer(from, &Message::RequestVote(request));
            harness.settle();
            let followed = harness.machine.status().term;
            assert!(from == 2 || followed == 1, "a non-member led to {followed}");
            harness.restart();
            harness.send_from_peer(from, &Message::RequestVote(request));
            assert!(is_elected(&mut harness), "after term {term} of node {from}");
        }
    }
}

#[test]
fn writers_on_different_databases_share_the_free_space() {
    let mut harness = Harness::start(Setup::with_workers());
    let clients: Vec<u64> = (0..90).map(|n| harness.client(&format!("d{n}"))).collect();
    // Only the 16 MiB of preallocated log are left.
    let mut host = dq_wire::HostReport::default();
    (host.disk_free, host.disk_size) = (Some(0), Some(1 << 30));
    harness.machine.set_host(host, false);
    (harness.defer_jobs, harness.defer_disk) = (true, true);
    for id in &clients {
        harness.exec(*id, "CREATE TABLE t AS SELECT zeroblob(240000)");
    }
    while harness.run_job() {}
    let admitted = harness.machine.status().uncommitted_bytes;
    assert!((8 << 20..=16 << 20).contains(&admitted), "{admitted} bytes");
    assert_eq!(harness.results(clients[89]), [(response_type::FAILURE, 13)]);
}

/// A client that read as fast as the node wrote had the event loop to itself until the end of the dump.
#[test]
fn dump_yields_to_other_clients() {
    let mut harness = Harness::start(Setup::of(0, true));
    let (dumper, other) = (harness.client("d"), harness.client("d"));
    harness.write(dumper, "CREATE TABLE t AS SELECT zeroblob(3000000)");
    harness.send(dumper, &harness::request(&Request::Dump { name: b"d" }));
    harness.send(other, &harness::query("SELECT 1"));
    harness.turn();
    assert_eq!(harness.responses(other), [response_type::ROWS]);
    assert!(harness.responses(dumper).is_empty());
    for _ in 0..10 {
        harness.pass(1);
    }
    assert_eq!(harness.responses(dumper), [response_type::FILES]);
}
