//! The failure detector, with the default timeouts.

use super::bench::Bench;
use crate::driver::{Driver, Options, RaftRole, ReadMode, ReadOptions};
use crate::message::*;
use crate::testing::testutil::*;

/// Returns node `id` of three voters, with a log that ends at 2 in term 1.
fn node(id: u64) -> Bench {
    node_with(id, ReadMode::Quorum)
}

fn node_with(id: u64, mode: ReadMode) -> Bench {
    let reads = ReadOptions {
        mode,
        lease_found_ms: 0,
        lease_bound_ms: 1500,
    };
    let options = Options {
        election_timeout_ms: 3000,
        heartbeat_ms: 500,
        ..options(id)
    };
    let driver = Driver::new(options, log(&voters(3), &[1])).expect("valid");
    Bench::of(driver.with_reads(reads).with_failure_detector())
}

/// Delivers a heartbeat of node 3.
fn hear(bench: &mut Bench, stamp: HeartbeatSeq) {
    let heartbeat = AppendEntries {
        term: 1,
        prev_index: 2,
        prev_term: 1,
        leader_commit: 2,
        entries: Vec::new(),
        stamp,
    };
    bench.receive(3, Message::AppendEntries(heartbeat));
    bench.durable();
}

fn follower(id: u64) -> Bench {
    let mut bench = node(id);
    hear(&mut bench, HeartbeatSeq::FAST_HEARTBEAT);
    bench
}

fn see_crash(bench: &mut Bench) {
    bench.driver.stream_closed(bench.now, 3);
    bench.driver.dial_failed(3);
}

/// Returns the time until the node starts a pre-vote, ms.
fn time_to_stand(bench: &mut Bench) -> u64 {
    let start = bench.now;
    while bench.driver.role() != RaftRole::PreCandidate {
        bench.now = bench.now.max(bench.driver.deadline());
        bench.input(Driver::tick);
    }
    bench.now - start
}

#[test]
fn crash_starts_staggered_pre_votes() {
    for (id, expected) in [(1, 0), (2, 20)] {
        let mut bench = follower(id);
        see_crash(&mut bench);
        assert_eq!(time_to_stand(&mut bench), expected);
    }
}

#[test]
fn one_broken_direction_is_not_a_crash() {
    let mut bench = follower(1);
    bench.driver.dial_failed(3);
    assert_eq!(time_to_stand(&mut bench), 500);
    let mut bench = follower(1);
    bench.driver.stream_closed(bench.now, 3);
    assert_eq!(time_to_stand(&mut bench), 1500);
}

#[test]
fn redial_is_requested_once_both_streams_have_ended() {
    let mut bench = follower(1);
    bench.driver.stream_closed(bench.now, 3);
    assert_eq!(bench.driver.take_redial(), None);
    for expected in [Some(3), Some(3), None] {
        bench.driver.unreachable(3);
        assert_eq!(bench.driver.take_redial(), expected);
        assert_eq!(bench.driver.take_redial(), None);
        bench.driver.connected(3);
    }
}

#[test]
fn silence_adapts_to_recent_gaps() {
    for (calm_ms, expected) in [(0, 1200), (59_000, 1200), (121_000, 500)] {
        let mut bench = follower(1);
        bench.pass(400);
        for _ in 0..=calm_ms / 100 {
            hear(&mut bench, HeartbeatSeq::FAST_HEARTBEAT);
            bench.pass(100);
        }
        assert_eq!(100 + time_to_stand(&mut bench), expected);
    }
}

#[test]
fn wait_after_a_long_gap_is_capped() {
    let mut bench = follower(1);
    time_to_stand(&mut bench);
    bench.pass(1500);
    hear(&mut bench, HeartbeatSeq::FAST_HEARTBEAT);
    assert_eq!(time_to_stand(&mut bench), 1500);
}

#[test]
fn own_stall_is_not_silence() {
    let mut bench = follower(1);
    bench.now += 1000;
    assert_eq!(time_to_stand(&mut bench), 350);
}

#[test]
fn part_of_a_message_is_not_silence() {
    let mut bench = follower(1);
    for _ in 0..20 {
        bench.pass(100);
        bench.driver.bytes_arrived(bench.now, 3);
    }
    assert_eq!(time_to_stand(&mut bench), 500);
}

#[test]
fn unmarked_heartbeats_keep_the_election_timeout() {
    for mut bench in [node(1), follower(1)] {
        for _ in 0..11 {
            bench.pass(100);
            hear(&mut bench, HeartbeatSeq::default());
        }
        see_crash(&mut bench);
        assert!(time_to_stand(&mut bench) >= 2900);
    }
}

#[test]
fn false_alarm_is_not_repeated() {
    let mut bench = follower(1);
    see_crash(&mut bench);
    assert_eq!(time_to_stand(&mut bench), 0);
    hear(&mut bench, HeartbeatSeq::FAST_HEARTBEAT);
    see_crash(&mut bench);
    assert!(time_to_stand(&mut bench) >= 2900);
}

#[test]
fn crossing_pre_votes_leave_one_candidate() {
    for (id, other, expected) in [(1, 2, RaftRole::PreCandidate), (2, 1, RaftRole::Follower)] {
        let mut bench = follower(id);
        see_crash(&mut bench);
        time_to_stand(&mut bench);
        let request = RequestVote {
            term: 2,
            candidate: other,
            last_index: 2,
            last_term: 1,
            disrupt_leader: false,
            pre_vote: true,
        };
        bench.receive(other, Message::RequestVote(request));
        assert_eq!(bench.driver.role(), expected);
    }
}

#[test]
fn heartbeats_are_marked_unless_a_voter_lacks_the_detector() {
    let mut detects = HeartbeatAck::default();
    detects.features.failure_detector = true;
    for (third, marked) in [(Some(detects), true), (dq(), false), (None, false)] {
        let mut bench = node(1);
        time_to_stand(&mut bench);
        bench.elect();
        bench.receive(2, result(2, 0, 3, Some(detects)));
        bench.receive(3, result(2, 0, 3, third));
        bench.sent();
        bench.pass(1000);
        let sent = bench.sent();
        let count = |id| sent.iter().filter(|(to, _)| *to == id).count();
        assert_eq!((count(2), count(3)), (12, if marked { 12 } else { 2 }));
        let marks = sent.iter().filter(|(_, message)| message.is_numbered());
        assert_eq!(marks.count(), if marked { 20 } else { 0 });
    }
}

#[test]
fn lease_delays_an_election_by_half_a_second() {
    let mut bench = node_with(1, ReadMode::Lease);
    let (seq, release) = (1, false);
    hear(&mut bench, HeartbeatSeq { seq, release });
    hear(&mut bench, HeartbeatSeq::FAST_HEARTBEAT);
    see_crash(&mut bench);
    assert_eq!(time_to_stand(&mut bench), 500);
}

#[test]
fn idle_leader_keeps_a_short_lease() {
    let mut ack = HeartbeatAck::default();
    ack.features.failure_detector = true;
    let mut bench = node_with(1, ReadMode::Lease);
    time_to_stand(&mut bench);
    bench.elect();
    bench.receive(2, result(2, 0, 3, Some(ack)));
    bench.durable();
    for _ in 0..20 {
        bench.pass(100);
        for append in bench.appends_to(2) {
            (ack.seq, ack.lease_ms) = (append.stamp.seq, 500);
            bench.receive(2, result(2, 0, 3, Some(ack)));
        }
        assert!(bench.driver.confirmed_until() > bench.now + 100);
    }
}

#[test]
fn new_leader_is_expected_only_briefly() {
    let mut bench = follower(1);
    bench.driver.stream_closed(bench.now, 3);
    assert!(!bench.driver.expects_new_leader(bench.now));
    see_crash(&mut bench);
    assert!(bench.driver.expects_new_leader(bench.now));
    time_to_stand(&mut bench);
    assert!(bench.driver.expects_new_leader(bench.now + 499));
    assert!(!bench.driver.expects_new_leader(bench.now + 500));
    hear(&mut bench, HeartbeatSeq::default());
    assert!(!bench.driver.expects_new_leader(bench.now));
}

#[test]
fn leader_misses_its_majority_after_two_of_the_heartbeats_that_it_sends() {
    for (failure_detector, silence_ms) in [(true, 200), (false, 1000)] {
        let mut bench = node(1);
        bench.pass(2500);
        bench.input(|driver, _| {
            driver.campaign();
            driver.drain();
        });
        bench.elect();
        let mut echo = dq().expect("a dq node sends one");
        echo.features.failure_detector = failure_detector;
        bench.receive(2, result(2, 0, 3, Some(echo)));
        assert!(bench.driver.hears_majority(bench.now + silence_ms));
        assert!(!bench.driver.hears_majority(bench.now + silence_ms + 1));
    }
}
