//! Multi-entry transactions, which only dq nodes can apply.

use dq_wire::{Role, encode_piece_header};

use super::bench::*;
use crate::testing::testutil::*;

use crate::message::*;

/// Returns a leader whose long log consists of chunks.
fn leader() -> Bench {
    Bench::leader_of_a_long_log(|number| encode_piece_header(b"db", 0, (number, false), []))
}

/// Returns a member that is not known to read chunks.
fn obstacle(bench: &Bench) -> Option<u64> {
    bench.driver.not_known_to_read_pieces()
}

#[test]
fn dq_follower_gets_old_chunks_without_snapshot() {
    let mut bench = leader();
    let first = bench.driver.term_start().expect("leads");
    assert_eq!(first, 72);
    bench.catch_up_from_first_entry(140);
    assert!(!bench.wants_snapshot());
    assert_eq!(
        (bench.matched(2), bench.driver.commit_index()),
        (first, first)
    );
}

#[test]
fn c_follower_gets_snapshot_instead_of_chunks() {
    let mut bench = leader();
    assert_eq!(obstacle(&bench), Some(2), "none has answered");
    bench.receive(3, result(2, 0, 72, dq()));
    bench.durable();
    assert_eq!(bench.driver.commit_index(), 72);
    bench.receive(2, rejected(2, 71, 1));
    assert_eq!(obstacle(&bench), Some(2));
    assert!(bench.wants_snapshot());
    let meta = snapshot(72, 2, &voters(3));
    bench.snapshot_taken(&meta, ALL_TRAILING);
    assert_eq!(bench.driver.raw.store().last_chunk(), None);
    for _ in 0..5 {
        bench.pass(60);
        bench.receive(2, rejected(2, 72, 1));
    }
    let sent = bench.sent();
    assert!(sent.contains(&(2, install(2, &meta))));
    let is_piece = |(to, message): &(u64, Message)| match message {
        Message::AppendEntries(append) if *to == 2 => append.entries.iter().any(|e| e.is_piece()),
        _ => false,
    };
    assert!(!sent.iter().any(is_piece));
    bench.receive(2, result(2, 0, 72, dq()));
    assert_eq!(obstacle(&bench), None, "it was replaced");
}

#[test]
fn reconnected_peer_gets_no_chunks_until_identified() {
    for echo in [None, dq()] {
        let mut bench = leader();
        bench.receive(2, result(2, 0, 72, dq()));
        bench.durable();
        bench.driver.unreachable(2);
        bench.driver.connected(2);
        bench.sent();
        let chunk = encode_piece_header(b"db", 0, (0, false), []);
        bench.propose_payload(payload(chunk));
        let chunks = |bench: &mut Bench| {
            bench.pass(60);
            let sent = bench.appends_to(2);
            assert!(!sent.is_empty(), "heartbeats request a response");
            let entries = sent.iter().flat_map(|append| &append.entries);
            entries.filter(|entry| entry.is_piece()).count()
        };
        assert_eq!(chunks(&mut bench), 0);
        bench.receive(2, result(2, 0, 72, echo));
        assert_eq!(chunks(&mut bench) > 0, echo.is_some());
        assert_eq!(bench.wants_snapshot(), echo.is_none());
    }
}

#[test]
fn promotion_of_c_node_blocks_chunks() {
    let servers = configuration(&[(1, Role::Voter), (2, Role::Spare)]);
    for (echo, expected) in [(None, Some(2)), (dq(), None)] {
        let mut bench = Bench::sole_leader(&servers, &[1; 20]);
        assert_eq!(obstacle(&bench), None, "a spare gets no entries");
        bench.driver.assign(bench.now, 2, Role::Voter).expect("may");
        assert_eq!(obstacle(&bench), None, "it may be down");
        bench.receive(2, result(2, 21, 1, echo));
        assert_eq!(obstacle(&bench), expected);
    }
}

#[test]
fn only_a_member_that_has_responded_objects_to_chunks() {
    let featureless = Some(HeartbeatAck::default());
    for (echo, expected) in [(None, Some(2)), (featureless, Some(2)), (dq(), None)] {
        let mut bench = leader();
        bench.receive(3, result(2, 0, 72, dq()));
        assert_eq!(obstacle(&bench), Some(2));
        assert_eq!(
            bench.driver.objects_to_pieces(|_| true),
            None,
            "it is silent"
        );
        assert_eq!(bench.driver.objects_to_pieces(|_| false), Some(2));
        bench.receive(2, result(2, 0, 72, echo));
        assert_eq!(bench.driver.objects_to_pieces(|_| true), expected);
        bench.driver.unreachable(2);
        assert_eq!(bench.driver.objects_to_pieces(|_| true), expected);
    }
}
