//! Appends that arrive slowly, and followers that cannot store them.

use super::bench::Bench;
use crate::driver::{RaftRole, ReadState};
use crate::testing::testutil::*;

/// Returns a follower of node 2 in term 2, whose log ends at 2.
fn follower() -> Bench {
    let mut bench = Bench::of_three(&[1]);
    bench.receive(2, append(2, (2, 1), 2, &[]));
    bench.durable();
    bench.sent();
    bench
}

/// Lets an append arrive for five election timeouts.
fn trickle(bench: &mut Bench, from: u64, term: u64) {
    for _ in 0..60 {
        bench.pass(25);
        bench.input(|driver, now| driver.append_arriving(now, from, term));
    }
}

#[test]
fn slow_append_gets_empty_responses_and_no_election() {
    let mut bench = follower();
    trickle(&mut bench, 2, 2);
    assert_eq!(bench.sent(), vec![(2, result(2, 0, 0, dq())); 20]);
    bench.until_pre_candidate();
    trickle(&mut bench, 2, 2);
    assert_eq!(bench.driver.leader_id(), 2, "the stream has resumed");
}

#[test]
fn slow_append_of_another_leadership_is_ignored() {
    for (from, term) in [(3, 2), (2, 1), (2, 3)] {
        let mut bench = follower();
        trickle(&mut bench, from, term);
        assert_eq!(bench.driver.role(), RaftRole::PreCandidate);
        assert_eq!(bench.results(), []);
    }
}

#[test]
fn empty_responses_only_keep_the_leader() {
    let mut bench = Bench::leader_of_three(&[1]);
    bench.echo(2, 3, 0, 0);
    bench.driver.unreachable(2);
    let read = bench.driver.read_request(bench.now).expect("it leads");
    bench.sent();
    bench.propose(1);
    bench.durable();
    for _ in 0..20 {
        bench.pass(75);
        bench.echo(2, 0, 0, 0);
    }
    assert_eq!(bench.driver.read_state(&read), ReadState::Waiting);
    assert_eq!(bench.driver.commit_index(), 3);
    let copies: usize = bench.appends_to(2).iter().map(|it| it.entries.len()).sum();
    assert_eq!(copies, 1, "a probe is not repeated while it arrives");
}

#[test]
fn disk_holds_a_follower_back_once_the_others_commit() {
    for is_full in [true, false] {
        let mut bench = follower();
        bench.driver.set_disk_full(is_full);
        bench.receive(2, append(2, (2, 1), 2, &[2]));
        bench.pass(2100);
        bench.receive(2, append(2, (3, 2), 2, &[]));
        assert!(!bench.driver.is_held_back_by_disk());
        bench.receive(2, append(2, (3, 2), 3, &[]));
        assert!(bench.driver.is_held_back_by_disk());
        bench.driver.set_disk_full(false);
        bench.durable();
        assert!(!bench.driver.is_held_back_by_disk());
    }
}

#[test]
fn slow_probe_gets_empty_responses_too() {
    let mut bench = follower();
    bench.receive(2, append(2, (3, 2), 3, &[]));
    bench.sent();
    trickle(&mut bench, 2, 2);
    assert_eq!(bench.sent(), vec![(2, result(2, 0, 0, dq())); 20]);
}
