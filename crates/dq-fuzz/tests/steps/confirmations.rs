//! Which responses wait for the leader to be confirmed, behind a follower that responds only when the test says so.

use dq_fuzz::harness::{Harness, PeerResponse, Setup, exec, prepare, query};
use dq_raft::Message;
use dq_wire::batch::Options;
use dq_wire::header::response_type::{FAILURE, RESULT, ROWS};

use crate::batches::batch;
use crate::pipelining::{replicate, start};

const READ: &str = "SELECT count(*) FROM t";
const INSERT: &str = "INSERT INTO t VALUES (1)";

/// Sends requests one after the other, and returns for each whether its response had to wait for the follower.
fn waits(harness: &mut Harness, id: u64, requests: &[Vec<u8>]) -> Vec<bool> {
    let has_waited = |request: &Vec<u8>| {
        harness.send(id, request);
        harness.turn();
        let has_waited = harness.responses(id).is_empty();
        replicate(harness);
        assert_eq!(harness.responses(id).len(), usize::from(has_waited));
        has_waited
    };
    requests.iter().map(has_waited).collect()
}

#[test]
fn transaction_is_confirmed_once() {
    for end in ["COMMIT", "ROLLBACK", "END"] {
        let (mut harness, [id]) = start();
        let requests = [
            exec("BEGIN"),
            prepare(READ),
            exec("SAVEPOINT a"),
            query(READ),
            query(READ),
            exec("ROLLBACK TO a; RELEASE a"),
            exec(end),
        ];
        let expected = [false, false, false, true, false, false, false];
        assert_eq!(waits(&mut harness, id, &requests), expected, "{end}");
    }
}

#[test]
fn whatever_tells_about_the_data_is_confirmed() {
    for request in [
        query(READ),
        query("SELECT * FROM t WHERE a = 0"),
        query("EXPLAIN BEGIN"),
        exec("DELETE FROM t WHERE a = 0"),
        exec("INSERT INTO t (rowid) VALUES (1)"),
        exec("COMMIT; SELECT * FROM t WHERE a = 0"),
        exec("COMMIT; SELECT * FROM t WHERE a = 0; BEGIN"),
        exec("COMMIT; BEGIN IMMEDIATE"),
        exec("COMMIT; DELETE FROM missing"),
        exec("RELEASE missing"),
        prepare("SELECT * FROM missing"),
        // These are probes: the proxy's, one without a statement, and a batch.
        exec("SELECT 1 WHERE 0; COMMIT; BEGIN; ROLLBACK"),
        exec(""),
        batch(Options::default(), &["COMMIT"]),
    ] {
        let (mut harness, [id]) = start();
        let text = request.escape_ascii().to_string();
        let requests = [exec(INSERT), exec("BEGIN"), request];
        let expected = [true, false, true];
        assert_eq!(waits(&mut harness, id, &requests), expected, "{text}");
    }
}

#[test]
fn end_of_a_transaction_with_the_lock_is_confirmed() {
    for end in ["COMMIT", "ROLLBACK"] {
        let (mut harness, [id]) = start();
        let requests = [exec("BEGIN IMMEDIATE"), exec(end)];
        assert_eq!(waits(&mut harness, id, &requests), [true, true], "{end}");
    }
}

#[test]
fn begin_fails_on_a_leader_that_has_not_been_answered_for_two_heartbeats() {
    for begin in ["BEGIN", "SAVEPOINT a", "BEGIN; ROLLBACK"] {
        let (mut harness, [early, late, reader]) = start();
        waits(&mut harness, reader, &[exec("BEGIN"), query(READ)]);
        // The follower is silent from here on, and has last answered up to one heartbeat of 100 ms ago.
        harness.pass(100);
        harness.exec(early, begin);
        assert_eq!(harness.responses(early), [RESULT]);
        harness.pass(101);
        harness.exec(late, begin);
        harness.exec(reader, "COMMIT");
        assert_eq!(harness.responses(reader), [RESULT]);
        assert!(harness.responses(late).is_empty());
        harness.pass(3000);
        assert_eq!(harness.results(late), [(FAILURE, 10250)], "{begin}");
    }
}

#[test]
fn confirmation_overlaps_the_wait_for_a_commit() {
    let (mut harness, [writer, reader]) = start();
    harness.exec(writer, INSERT);
    let entry = std::mem::take(&mut harness.sent);
    harness.exec(reader, "BEGIN");
    harness.send(reader, &query(READ));
    harness.turn();
    let is_numbered =
        |message: &Message| matches!(message, Message::AppendEntries(it) if it.stamp.seq != 0);
    assert!(harness.sent.iter().any(|it| is_numbered(&it.1)));
    assert_eq!(harness.responses(reader), [RESULT]);

    // The follower answers what it has been sent so far, and nothing later.
    harness.sent = entry.into_iter().chain(harness.sent.drain(..)).collect();
    for _ in 0..harness.sent.len() {
        harness.respond_to_oldest(PeerResponse::Yes);
    }
    harness.turn();
    assert_eq!(harness.responses(reader), [ROWS]);
}

#[test]
fn every_connection_finds_the_winner_once_the_loser_has_ended_its_transaction() {
    for (refresh_transactions, end) in [
        (false, "ROLLBACK"),
        (false, "COMMIT"),
        (false, "ROLLBACK; BEGIN"),
        (true, "ROLLBACK"),
    ] {
        let mut harness = Harness::start(Setup {
            refresh_transactions,
            ..Setup::of(0, true)
        });
        let [loser, winner, other] = [(); 3].map(|()| harness.client("d"));
        harness.write(winner, "CREATE TABLE t (a)");
        harness.exec(loser, "BEGIN");
        harness.send(loser, &query(READ));
        harness.defer_disk = true;
        harness.exec(winner, INSERT);
        harness.exec(loser, INSERT);
        assert_eq!(harness.results(loser).last(), Some(&(FAILURE, 517)));
        harness.exec(loser, end);
        assert!(harness.responses(loser).is_empty(), "{end}");
        harness.settle();
        assert_eq!(harness.responses(loser), [RESULT]);

        // This query fails without the winner's row.
        let read = query("SELECT json(iif(count(*) = 1, 1, 'stale')) FROM t");
        harness.send(other, &read);
        harness.turn();
        assert_eq!(harness.responses(other), [ROWS]);
    }
}
