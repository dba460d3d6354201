//! Which responses of a write transaction wait for the commit that it builds on, while that commit is in flight.

use dq_fuzz::harness::{Harness, Setup, exec, prepare, query, request};
use dq_wire::Request;
use dq_wire::batch::Options;
use dq_wire::header::response_type::{FILES, RESULT, ROWS};

use crate::batches::batch;

const INSERT: &str = "INSERT INTO t VALUES (NULL, 0)";
const NO_ROWS: &str = "DELETE FROM t WHERE k = 0";

/// Starts a node whose disk has not finished a commit of the row 1.
fn start<const N: usize>(early_results: bool) -> (Harness, [u64; N]) {
    let mut harness = Harness::start(Setup {
        early_results,
        refresh_transactions: true,
        ..Setup::of(0, true)
    });
    let (other, clients) = (harness.client("d"), [(); N].map(|()| harness.client("d")));
    harness.write(other, "CREATE TABLE t (k INTEGER PRIMARY KEY, v)");
    harness.defer_disk = true;
    harness.exec(other, INSERT);
    (harness, clients)
}

/// Sends requests one after the other. Returns how many of them get their response before the commit is durable.
fn count_early(early_results: bool, requests: &[Vec<u8>]) -> usize {
    let (mut harness, [id]) = start(early_results);
    harness.send(id, &requests.concat());
    harness.turn();
    let early = harness.responses(id).len();
    harness.settle();
    assert_eq!(early + harness.responses(id).len(), requests.len());
    early
}

#[test]
fn progress_is_reported_early_only_on_request() {
    let requests = [
        exec("BEGIN"),
        query("SELECT 1 FROM t WHERE k = 0"),
        exec(INSERT),
        exec("UPDATE t SET v = 1; DELETE FROM t"),
        batch(Options::default(), &[INSERT, INSERT]),
    ];
    assert_eq!(count_early(false, &requests), 2);
    assert_eq!(count_early(true, &requests), 5);
    let immediate = [exec("BEGIN IMMEDIATE"), exec(INSERT)];
    assert_eq!(count_early(false, &immediate), 0);
    assert_eq!(count_early(true, &immediate), 2);
}

#[test]
fn everything_else_waits() {
    let touch = "UPDATE t SET v = v";
    for request in [
        exec(NO_ROWS),
        exec("INSERT INTO t VALUES (1, 0)"),
        exec("INSERT INTO missing VALUES (1)"),
        // These repeat the count of the statement before them.
        exec("CREATE TABLE IF NOT EXISTS t (a)"),
        exec("CREATE TABLE u (a)"),
        exec("SELECT 1 FROM t WHERE k = 0"),
        exec("COMMIT"),
        exec("ROLLBACK"),
        exec("ROLLBACK; BEGIN IMMEDIATE"),
        exec(&format!("{INSERT}; COMMIT; BEGIN; {INSERT}")),
        prepare("SELECT * FROM t"),
        query("SELECT * FROM t"),
        query(&format!("{INSERT} RETURNING k")),
        batch(Options::default(), &[NO_ROWS, INSERT]),
        batch(Options::default(), &[INSERT, "SELECT * FROM missing"]),
    ] {
        let requests = [exec("BEGIN"), exec(touch), request];
        assert_eq!(
            count_early(true, &requests),
            2,
            "{}",
            requests[2].escape_ascii()
        );
    }
    // It changes no page, and commits by itself.
    assert_eq!(count_early(true, &[exec(touch)]), 0);
    assert_eq!(
        count_early(true, &[exec(&format!("{touch}; BEGIN IMMEDIATE"))]),
        0
    );
}

#[test]
fn holder_of_the_lock_sees_earlier_commits_on_any_connection() {
    // It fails unless it finds the row of the commit in flight.
    let read = "SELECT json(iif(count(*) = 1, 1, 'stale')) FROM t";
    for lock in [&["BEGIN IMMEDIATE"][..], &["BEGIN", INSERT]] {
        let (mut harness, [holder, alone, in_transaction]) = start(true);
        harness.exec(in_transaction, "BEGIN");
        for sql in lock {
            harness.exec(holder, sql);
        }
        assert_eq!(harness.responses(holder).len(), lock.len());
        assert_eq!(harness.responses(in_transaction), [RESULT]);
        for id in [alone, in_transaction] {
            harness.send(id, &query(read));
            harness.turn();
            assert!(harness.responses(id).is_empty());
        }
        harness.settle();
        for id in [alone, in_transaction] {
            assert_eq!(harness.responses(id), [ROWS]);
        }
    }
}

#[test]
fn dump_under_the_lock_has_earlier_commits() {
    let dump = request(&Request::Dump { name: b"d" });
    let (mut harness, [holder, dumper]) = start(true);
    assert!(harness.messages(dumper).is_empty());
    harness.send(dumper, &dump);
    let before = harness.messages(dumper);
    assert_eq!(before.len(), 1, "without a holder, it does not wait");

    harness.exec(holder, "BEGIN IMMEDIATE");
    assert_eq!(harness.responses(holder), [RESULT]);
    assert!(harness.messages(holder).is_empty());
    for id in [holder, dumper] {
        harness.send(id, &[dump.clone(), query("SELECT 1")].concat());
        harness.turn();
        assert!(harness.messages(id).is_empty());
    }
    harness.settle();
    let contents = harness.contents().remove(&b"d"[..]).expect("it exists");
    let is_complete = |body: &[u8]| body.windows(contents.len()).any(|it| it == contents);
    assert!(!is_complete(&before[0].1));
    for id in [holder, dumper] {
        let messages = harness.messages(id);
        assert!(messages.iter().map(|it| it.0.kind).eq([FILES, ROWS]));
        assert!(is_complete(&messages[0].1));
    }
}

#[test]
fn reads_wait_no_longer_than_the_lock_is_held() {
    let (mut harness, [holder, reader]) = start(true);
    harness.exec(holder, "BEGIN IMMEDIATE");
    assert_eq!(harness.responses(holder), [RESULT]);
    harness.exec(holder, "ROLLBACK");
    harness.send(reader, &query("SELECT * FROM t"));
    harness.turn();
    assert_eq!(harness.responses(reader), [ROWS]);
}

#[test]
fn transactions_share_an_entry() {
    let (mut harness, clients) = start::<3>(true);
    let before = harness.machine.status().last_index;
    for id in clients {
        harness.exec(id, "BEGIN");
        harness.send(id, &query("SELECT v FROM t WHERE k = 0"));
    }
    for id in clients {
        harness.exec(id, INSERT);
        assert_eq!(harness.responses(id).len(), 3);
        harness.exec(id, "COMMIT");
    }
    harness.settle();
    assert_eq!(clients.map(|id| harness.responses(id)), [[RESULT]; 3]);
    assert_eq!(harness.machine.status().last_index, before + 1);
}
