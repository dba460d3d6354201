//! How a node handles incoming requests and votes, and its initial state.

use dq_wire::{EntryKind, Role};
use raft::StateRole;

use super::bench::*;
use crate::driver::RaftRole::*;
use crate::driver::{Bounds, Driver, Effect, Options};
use crate::message::*;
use crate::testing::testutil::*;
use crate::types::{DiskOp, Recovered};

fn last_indexes(bench: &mut Bench) -> Vec<u64> {
    let results = bench.results();
    results.iter().map(|result| result.last_index).collect()
}

#[test]
fn heartbeat_commits_only_verified_entries() {
    // This would panic if it were passed to raft-rs as a heartbeat.
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(1, (2, 1), 9, &[]));
    assert_eq!(bench.driver.commit_index(), 2);
    assert_eq!(bench.results().len(), 1);
}

#[test]
fn responses_wait_for_disk_except_to_heartbeats() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(1, (3, 1), 1, &[1]));
    assert_eq!(bench.results(), []);
    bench.receive(2, append(1, (4, 1), 1, &[]));
    let early = bench.results();
    assert_eq!((early.len(), early[0].rejected), (1, 0));
    assert_eq!(early[0].last_index, 3, "4 is not durable");
    bench.durable();
    assert_eq!(last_indexes(&mut bench), [4, 4]);
}

#[test]
fn responses_wait_for_durable_term() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(5, (3, 1), 1, &[]));
    assert_eq!(bench.results(), []);
    bench.durable();
    assert_eq!(bench.results().len(), 1);
}

#[test]
fn stale_leader_is_told_current_term() {
    let mut bench = Bench::of_three(&[4, 4]);
    bench.receive(2, append(3, (3, 3), 1, &[]));
    let results = bench.results();
    assert_eq!((results[0].term, results[0].rejected), (4, 3));
    let meta = snapshot(9, 3, &voters(3));
    bench.receive(2, install(3, &meta));
    assert_eq!(bench.results()[0].term, 4);
    assert_eq!(bench.others, [Effect::Discard(meta)]);
}

#[test]
fn snapshot_without_this_node_is_installed() {
    let others = configuration(&[(2, Role::Voter), (3, Role::Standby), (4, Role::Spare)]);
    let mut bench = Bench::new(Recovered::default());
    let meta = snapshot(9, 3, &others);
    bench.receive(2, install(3, &meta));
    assert_eq!(bench.results(), []);
    let ops = &bench.persists[0].ops;
    assert_eq!(ops[0], DiskOp::HardState { term: 3, vote: 0 });
    assert_eq!(ops[1], DiskOp::InstallSnapshot { meta: meta.clone() });
    assert_eq!(bench.others, []);
    bench.durable();
    assert_eq!(bench.others, [Effect::Restore(meta.clone())]);
    assert_eq!(bench.results()[0].last_index, 9);
    assert_eq!(bench.driver.committed_configuration(), (&others, 1));
    assert_eq!(bench.driver.applied_index(), 9);

    bench.receive(2, install(3, &meta));
    assert_eq!(bench.others[1], Effect::Discard(meta), "we have it already");
}

#[test]
fn snapshot_older_than_committed_term_is_discarded() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(3, (3, 1), 4, &[3]));
    bench.durable();
    assert_eq!(bench.driver.commit_index(), 4);
    let meta = snapshot(9, 2, &voters(3));
    bench.receive(2, install(3, &meta));
    let contradicted = Effect::Contradicted {
        leader: 2,
        index: 9,
    };
    assert_eq!(bench.others, [Effect::Discard(meta), contradicted]);
}

#[test]
fn snapshot_may_end_at_a_forced_configuration() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(3, (3, 1), 4, &[3]));
    bench.durable();
    bench.receive(2, install(3, &snapshot(9, 1, &voters(3))));
    bench.durable();
    assert_eq!(bench.driver.commit_index(), 9);
}

#[test]
fn timeout_now_needs_the_leader_and_a_full_log() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, timeout_now(1, 3, 1));
    assert_eq!(bench.driver.role(), Follower, "2 does not lead");
    bench.receive(2, append(1, (3, 1), 1, &[1]));
    bench.durable();
    bench.receive(2, timeout_now(1, 3, 1));
    bench.receive(2, timeout_now(1, 5, 1));
    bench.receive(3, timeout_now(1, 4, 1));
    assert_eq!(bench.driver.role(), Follower);
    bench.receive(2, timeout_now(1, 4, 1));
    assert_eq!(bench.driver.role(), Candidate);
    bench.durable();
    let asked = bench.sent();
    let disrupts = asked.iter().filter(|(_, message)| {
        matches!(message, Message::RequestVote(r) if r.disrupt_leader && !r.pre_vote)
    });
    assert_eq!(disrupts.count(), 2);
}

#[test]
fn timeout_now_waits_for_disk_and_yields_to_appends() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(1, (3, 1), 1, &[1]));
    bench.receive(2, timeout_now(1, 4, 1));
    bench.receive(2, append(1, (4, 1), 1, &[1]));
    bench.durable();
    assert_eq!(bench.driver.role(), Follower, "5 came after it");
    bench.receive(2, append(1, (5, 1), 1, &[1]));
    bench.receive(2, timeout_now(1, 6, 1));
    bench.receive(3, timeout_now(1, 5, 1));
    assert_eq!(bench.driver.role(), Follower, "6 is not durable");
    bench.durable();
    assert_eq!(bench.driver.role(), Candidate);
}

#[test]
fn pre_vote_rejection_echo_does_not_raise_term() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.until_pre_candidate();
    bench.receive(2, vote(2, false, true));
    assert_eq!(bench.driver.term(), 1);
    bench.receive(3, vote(2, false, true));
    assert_eq!((bench.driver.role(), bench.driver.term()), (Follower, 1));

    // A dq voter marks the term as its own.
    bench.until_pre_candidate();
    bench.receive(2, refusal(2, true));
    assert_eq!(bench.driver.term(), 2);
    bench.durable();

    // The term is too high to be an echo.
    bench.until_pre_candidate();
    bench.receive(2, vote(9, false, true));
    assert_eq!(bench.driver.term(), 9);
}

#[test]
fn votes_count_only_for_current_campaign() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, vote(2, true, true));
    bench.receive(2, vote(1, true, false));
    assert_eq!(bench.driver.role(), Follower);
    bench.until_pre_candidate();
    bench.receive(2, vote(2, true, false));
    bench.receive(2, vote(7, true, true));
    assert_eq!(bench.driver.role(), PreCandidate);
    let short = RequestVoteResult {
        term: 2,
        granted: true,
        pre_vote: None,
        own_term: false,
    };
    bench.receive(2, Message::RequestVoteResult(short));
    let role = bench.driver.role();
    assert_eq!(
        role, Candidate,
        "an old node's response counts as the requested kind"
    );
    bench.durable();
    bench.receive(2, Message::RequestVoteResult(short));
    assert_eq!(bench.driver.role(), Leader);
}

#[test]
fn pre_vote_advances_term_of_leaderless_node() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, ask(2, 6, (1, 1), true, false));
    assert_eq!(bench.driver.term(), 5);
    bench.receive(2, append(5, (3, 1), 1, &[]));
    bench.receive(2, ask(2, 9, (1, 1), true, false));
    let term = bench.driver.term();
    assert_eq!(term, 5, "with a leader it is none of our business");
}

#[test]
fn pre_vote_is_granted_to_node_one_term_behind() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, ask(2, 3, (3, 1), false, false));
    bench.durable();
    bench.sent();
    assert_eq!((bench.driver.term(), bench.driver.raw.raft.vote), (3, 2));
    let mut asked = |log, pre_vote| {
        bench.receive(3, ask(3, 3, log, pre_vote, false));
        let responses = bench.sent().into_iter().filter_map(|sent| match sent {
            (3, Message::RequestVoteResult(result)) => Some((result.granted, result.term)),
            _ => None,
        });
        responses.collect::<Vec<_>>()
    };
    assert_eq!(asked((3, 1), true), [(true, 3)], "which promises nothing");
    assert_eq!(asked((2, 1), true), [(false, 3)], "its log is too short");
    assert_eq!(asked((3, 1), false), [(false, 3)], "the vote is spent");
}

#[test]
fn campaign_waits_for_idle_disk() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(1, (3, 1), 1, &[1]));
    bench.pass(3000);
    assert_eq!(bench.driver.role(), Follower);
    bench.durable();
    bench.until_pre_candidate();
}

#[test]
fn first_trailing_entry_keeps_only_its_term() {
    // The term before entry 5 is not known.
    let recovered = Recovered {
        term: 3,
        snapshot: Some(snapshot(6, 2, &voters(3))),
        entries: commands(5, &[2; 5]),
        ..Recovered::default()
    };
    let mut bench = Bench::new(recovered);
    assert_eq!(bench.driver.raw.raft.raft_log.first_index(), 6);
    assert_eq!(bench.driver.applied_index(), 6);
    assert_eq!(bench.driver.last_index(), 9);
    // A leader whose log differs throughout: the search for a common entry must not panic.
    for prev in (6..10).rev() {
        bench.receive(2, append(9, (prev, 1), 6, &[]));
    }
    assert_eq!(bench.driver.commit_index(), 6);
    // A snapshot right before the log.
    let recovered = Recovered {
        snapshot: Some(snapshot(6, 2, &voters(3))),
        entries: commands(7, &[2]),
        term: 2,
        ..Recovered::default()
    };
    let driver = Driver::new(options(1), recovered).expect("valid");
    assert_eq!(driver.raw.raft.raft_log.first_index(), 7);
}

#[test]
fn invalid_recovered_state_is_rejected() {
    let fine = log(&voters(3), &[1, 1]);
    let broken = |f: fn(&mut Recovered)| {
        let mut recovered = fine.clone();
        f(&mut recovered);
        Driver::new(options(1), recovered).is_err()
    };
    assert!(!broken(|_| ()));
    assert!(broken(|r| drop(r.entries.remove(0))));
    assert!(broken(|r| drop(r.entries.remove(1))));
    assert!(broken(|r| r.entries[1].term = 0));
    assert!(broken(|r| r.entries[0].payload = command(3)));
    assert!(broken(|r| r.snapshot = Some(snapshot(2, 9, &voters(3)))));
    assert!(broken(|r| r.snapshot = Some(snapshot(0, 0, &voters(3)))));
    let options = Options {
        heartbeat_ms: 300,
        ..options(1)
    };
    assert!(Driver::new(options, fine.clone()).is_err());
}

#[test]
fn resent_entry_waits_for_its_last_write() {
    let mut bench = Bench::of_three(&[1]);
    bench.receive(2, append(2, (2, 1), 2, &[2]));
    bench.receive(3, append(3, (2, 1), 2, &[3]));
    bench.receive(2, append(4, (2, 1), 2, &[2]));
    bench.receive(2, append(4, (3, 2), 3, &[]));
    assert_eq!(bench.persists.len(), 3);
    bench.applied.clear();
    for id in 1..=2 {
        bench.driver.durable(id);
        bench.take();
        assert_eq!(bench.applied, [], "after {id}");
        for result in bench.results() {
            assert!(
                result.term < 4,
                "nothing of the last leader's yet: {result:?}"
            );
        }
    }
    bench.driver.durable(3);
    bench.take();
    assert_eq!(bench.applied.last().expect("applied").index, 3);
    assert_eq!(last_indexes(&mut bench), [3, 3]);
}

#[test]
fn full_disk_drops_entries_but_answers_heartbeats() {
    let mut bench = Bench::of_three(&[1]);
    bench.driver.set_disk_full(true);
    bench.receive(2, append(1, (2, 1), 1, &[1]));
    assert_eq!(bench.driver.last_index(), 2);
    assert_eq!(bench.results(), []);
    bench.receive(2, append(1, (2, 1), 1, &[]));
    assert_eq!(bench.results().len(), 1);
    bench.driver.set_disk_full(false);
    bench.receive(2, append(1, (2, 1), 1, &[1]));
    assert_eq!(bench.driver.last_index(), 3);
}

#[test]
fn entries_are_dropped_above_unstored_limit() {
    let driver = Driver::new(options(1), log(&voters(3), &[1])).expect("valid");
    let mut bench = Bench::of(driver.with_bounds(Bounds {
        unstored_bytes_max: 200,
    }));
    // Each is charged 8 bytes plus the per-entry overhead.
    bench.receive(2, append(1, (2, 1), 1, &[1, 1]));
    bench.receive(2, append(1, (4, 1), 1, &[1]));
    assert_eq!(bench.driver.last_index(), 4, "the third is too much");
    bench.receive(2, append(1, (4, 1), 1, &[]));
    assert_eq!(bench.results().len(), 1, "it is still heard of");
    bench.durable();
    bench.receive(2, append(1, (4, 1), 1, &[1, 1, 1, 1]));
    assert_eq!(bench.driver.last_index(), 8, "alone, any number is taken");
    assert!(bench.driver.usage().iter().all(|u| u.held <= u.bound));
}

#[test]
fn held_responses_are_bounded() {
    let mut bench = Bench::of_three(&[1]);
    bench.receive(2, append(1, (2, 1), 1, &[1]));
    for _ in 0..5000 {
        bench.receive(2, append(1, (3, 1), 1, &[]));
    }
    assert!(bench.driver.usage().iter().all(|u| u.held <= u.bound));
    bench.results();
    bench.durable();
    let late = bench.results();
    assert!(late.len() <= 1024, "{}", late.len());
    assert_eq!(late.last().map(|result| result.last_index), Some(3));
}

#[test]
fn malformed_messages_are_rejected_without_effect() {
    let mut bench = Bench::of_three(&[1, 1]);
    let with = |f: fn(&mut AppendEntries)| {
        let Message::AppendEntries(mut message) = append(1, (3, 1), 1, &[1]) else {
            unreachable!("made so")
        };
        f(&mut message);
        Message::AppendEntries(message)
    };
    let hostile = [
        with(|m| m.term = 0),
        with(|m| m.prev_index = u64::MAX),
        with(|m| (m.prev_index, m.prev_term) = (9, 0)),
        with(|m| m.prev_term = 2),
        with(|m| m.leader_commit = u64::MAX),
        with(|m| m.entries[0].index = 7),
        with(|m| m.entries[0].term = 0),
        with(|m| m.entries[0].term = 2),
        with(|m| m.entries[0].payload = payload(b"abc".to_vec())),
        with(|m| m.entries[0].kind = EntryKind::Change),
        ask(2, 0, (1, 1), false, false),
        ask(2, 3, (1, 0), false, false),
        timeout_now(0, 3, 1),
        install(1, &snapshot(0, 0, &voters(3))),
        install(1, &snapshot(9, 1, &configuration(&[(2, Role::Spare)]))),
        ok(0, 1),
    ];
    for message in hostile {
        assert!(bench.refused(2, message.clone()), "{message:?}");
    }
    let beat = || append(1, (3, 1), 1, &[]);
    assert!(bench.refused(0, beat()), "without an id");
    assert!(bench.refused(1, beat()), "with its own id");
    let request = ask(2, 2, (3, 1), false, false);
    assert!(bench.refused(3, request), "for another node");
    assert_eq!((bench.driver.term(), bench.driver.last_index()), (1, 3));
    assert_eq!(bench.driver.raw.raft.state, StateRole::Follower);
    assert_eq!(bench.sent(), []);
}

#[test]
fn leader_that_contradicts_the_committed_log_gets_no_response() {
    for (message, index) in [
        (append(3, (3, 3), 3, &[]), 3),
        (append(3, (2, 1), 2, &[3]), 3),
        (append(3, (3, 2), 3, &[3, 3]), 4),
    ] {
        let mut bench = Bench::of_three(&[1, 2, 2]);
        bench.receive(2, append(2, (4, 2), 4, &[]));
        // A delayed message from the same history is harmless.
        bench.receive(2, append(2, (2, 1), 2, &[2]));
        assert_eq!((bench.results().len(), bench.others.len()), (2, 0));
        // A sender that may be left over from another cluster is ignored, and does not stop the node.
        let taken =
            bench.input(|driver, now| driver.receive_from(now, &peer(3), message.clone(), false));
        bench.durable();
        assert_eq!(taken, Ok(()));
        assert_eq!((bench.results().len(), bench.others.len()), (0, 0));
        bench.receive(3, message);
        bench.durable();
        assert_eq!(bench.results(), []);
        assert_eq!(bench.others, [Effect::Contradicted { leader: 3, index }]);
    }
}
