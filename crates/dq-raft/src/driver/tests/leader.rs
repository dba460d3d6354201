//! What a leader sends, and how it handles the responses.

use dq_wire::{EntryKind, Role};

use super::bench::*;
use crate::driver::RaftRole::*;
use crate::driver::{Driver, Effect, Leadership, ProposeError};
use crate::log::cache::Trailing;
use crate::message::*;
use crate::testing::c_node::{self, CNode};
use crate::testing::testutil::*;
use crate::types::DiskOp;

#[test]
fn appends_reach_first_entry_of_term() {
    // This includes probes of a follower that is far behind, and entries larger than the target message size.
    let mut recovered = log(&voters(3), &[1; 6]);
    for entry in &mut recovered.entries[1..] {
        entry.payload = payload(vec![7; 600_000]);
    }
    let mut bench = Bench::new(recovered);
    bench.elect();
    let first = bench.driver.term_start().expect("leads");
    assert_eq!(first, 8);
    for back in (0..8).rev() {
        for append in bench.appends_to(2) {
            assert!(append.end() >= first, "{} is before {first}", append.end());
            assert!(
                append.leader_commit <= append.end(),
                "it commits beyond its end"
            );
        }
        let next = bench.driver.progress()[0].next_index;
        bench.receive(2, rejected(2, next - 1, back));
    }
    // From there on, messages may be smaller: none holds two 600 kB entries.
    for _ in 0..3 {
        bench.propose(1);
    }
    bench.acknowledge(2, 8);
    assert_eq!(bench.matched(2), 8);
}

#[test]
fn appends_after_first_entry_respect_size_limit() {
    let mut bench = Bench::leader_of_three(&[]);
    bench.sent();
    bench.receive(2, rejected(2, 1, 0));
    for _ in 0..4 {
        bench.propose_payload(payload(vec![7; 600_000]));
    }
    bench.sent();
    bench.acknowledge(2, 2);
    let appends = bench.appends_to(2);
    let sizes: Vec<usize> = appends.iter().map(|a| a.entries.len()).collect();
    assert_eq!(sizes, [1, 1, 1, 1]);
}

fn leader_of_a_long_log() -> Bench {
    Bench::leader_of_a_long_log(|_| vec![7; 1 << 20])
}

#[test]
fn dq_follower_catches_up_in_small_messages() {
    let mut bench = leader_of_a_long_log();
    bench.catch_up_from_first_entry(140);
    assert!(!bench.wants_snapshot());
    assert_eq!((bench.matched(2), bench.driver.commit_index()), (72, 72));
}

#[test]
fn c_follower_gets_unapplied_entries_in_one_message() {
    // The follower is needed for a quorum, without which the leader cannot apply anything.
    let mut bench = leader_of_a_long_log();
    bench.receive(2, rejected(2, 71, 1));
    let appends = bench.appends_to(2);
    assert!(appends.iter().any(|a| (a.prev_index, a.end()) == (1, 72)));
    assert!(!bench.wants_snapshot());
    bench.acknowledge(2, 72);
    bench.durable();
    assert_eq!(bench.driver.commit_index(), 72);
}

#[test]
fn c_follower_too_far_behind_gets_snapshot() {
    // A message that reached the first entry of the term would be too large.
    let mut bench = leader_of_a_long_log();
    bench.acknowledge(3, 72);
    bench.durable();
    bench.receive(2, rejected(2, 71, 1));
    assert!(bench.wants_snapshot());
    let meta = snapshot(70, 1, &voters(3));
    bench.snapshot_taken(&meta, ALL_TRAILING);
    bench.pass(100);
    bench.sent();
    bench.receive(2, rejected(2, 72, 1));
    let install = install(2, &meta);
    assert!(bench.sent().contains(&(2, install.clone())));
    // It rejects the snapshot for lack of space before the leader learns that it was fully read.
    bench.receive(2, rejected(2, 70, 1));
    bench.driver.snapshot_sent(2, true);
    bench.pass(100);
    bench.receive(2, rejected(2, 72, 1));
    bench.pass(100);
    bench.receive(2, rejected(2, 72, 1));
    assert!(
        bench.sent().contains(&(2, install)),
        "it is sent again at once"
    );
}

#[test]
fn lost_acknowledged_entries_are_resent() {
    // This can happen after a power cut, if the follower's disk lies about syncs.
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.propose(1);
    bench.propose(2);
    bench.durable();
    bench.acknowledge(2, 6);
    bench.acknowledge(3, 6);
    assert_eq!(bench.driver.commit_index(), 6);
    bench.sent();
    // A busy C dqlite node rejects every append like this.
    bench.receive(2, rejected(2, 6, 0));
    assert_eq!(bench.matched(2), 6);
    bench.receive(2, rejected(2, 6, 3));
    assert_eq!(bench.matched(2), 0, "it counts for no majority any more");
    bench.pass(60);
    bench.receive(2, rejected(2, 6, 3));
    let mut lacking = bench.appends_to(2);
    lacking.retain(|append| !append.entries.is_empty());
    assert!(!lacking.is_empty(), "nothing is sent to it");
    assert!(lacking.iter().all(|a| a.prev_index == 3 && a.end() == 6));
    // Until the follower has caught up, a new entry is on only one disk out of three.
    bench.propose(1);
    bench.durable();
    assert_eq!(bench.driver.commit_index(), 6);
    bench.acknowledge(2, 6);
    assert_eq!(bench.matched(2), 6);
    bench.acknowledge(2, 7);
    assert_eq!(bench.driver.commit_index(), 7);
}

#[test]
fn silent_follower_still_gets_heartbeats() {
    // It may be a non-voter, which stays silent until it receives a message.
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.durable();
    bench.acknowledge(2, 4);
    bench.acknowledge(3, 4);
    bench.sent();
    for _ in 0..40 {
        bench.pass(100);
        let asked = bench.sent();
        assert!(asked.iter().any(|(to, _)| *to == 2), "{asked:?}");
        bench.acknowledge(3, 4);
    }
    assert_eq!(bench.driver.role(), Leader);
}

#[test]
fn heartbeat_uses_known_position() {
    // A peer in Probe state gets the end of the log, and one in Replicate state its own position.
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.acknowledge(3, 4);
    bench.durable();
    bench.propose(1);
    bench.sent();
    bench.pass(60);
    let beats = bench.sent();
    let beat = |id| {
        beats.iter().find_map(|(to, message)| match message {
            Message::AppendEntries(append) if *to == id => Some(append.clone()),
            _ => None,
        })
    };
    for id in [2, 3] {
        let beat = beat(id).expect("a heartbeat to each");
        assert_eq!((beat.prev_index, beat.prev_term), (5, 2), "node {id}");
        assert!(beat.entries.is_empty());
        assert_eq!(beat.leader_commit, 4);
    }
}

#[test]
fn success_is_clamped_to_log_and_term() {
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.receive(2, ok(1, 4));
    assert_eq!(bench.matched(2), 0, "of an older term");
    bench.acknowledge(2, 900);
    assert_eq!(bench.matched(2), 4);
    bench.propose(1);
    bench.durable();
    assert_eq!(bench.driver.commit_index(), 4, "entry 5 is on one disk");
    bench.receive(2, rejected(9, 1, 0));
    assert_eq!((bench.driver.role(), bench.driver.term()), (Follower, 9));
}

#[test]
fn success_before_first_append_is_ignored() {
    // The peer was added to the tracker but has not been sent anything yet.
    let view_peer = crate::translate::PeerState::default();
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.driver.peers.insert(2, view_peer);
    bench.acknowledge(2, 4);
    assert_eq!(bench.matched(2), 0);
    bench.pass(60);
    bench.acknowledge(2, 4);
    assert_eq!(bench.matched(2), 4);
}

#[test]
fn rejection_keeps_next_index_above_match() {
    // A busy C dqlite follower reports 0.
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.acknowledge(2, 4);
    bench.driver.unreachable(2);
    bench.take();
    bench.receive(2, rejected(2, 4, 0));
    let next = bench.driver.progress()[0].next_index;
    assert!(next > bench.matched(2), "{next}");
}

#[test]
fn delayed_rejection_of_a_probe_keeps_next_index_above_match() {
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.acknowledge(2, 4);
    bench.propose(1);
    // After a snapshot, the probe starts beyond the match.
    let progress = bench.driver.raw.raft.mut_prs().get_mut(2).unwrap();
    progress.become_snapshot(5);
    progress.become_probe();
    bench.receive(2, rejected(2, 5, 1));
    assert_eq!(bench.driver.progress()[0].next_index, 5);
}

#[test]
fn rejected_liveness_heartbeat_is_not_a_mismatch() {
    // While a peer is probed, heartbeats at the end of the log say nothing about its log.
    let mut bench = Bench::leader_of_three(&[1, 1, 1]);
    bench.receive(2, rejected(2, 4, 2));
    let next = bench.driver.progress()[0].next_index;
    bench.propose(1);
    bench.pass(60);
    bench.sent();
    bench.receive(2, rejected(2, 6, 2));
    assert_eq!(bench.driver.progress()[0].next_index, next);
}

#[test]
fn heartbeat_response_is_synthesized_once() {
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.receive(2, rejected(2, 3, 1));
    bench.sent();
    bench.pass(60);
    bench.sent();
    let mut appends = 0;
    for _ in 0..5 {
        bench.receive(2, rejected(2, 900, 1));
        appends += bench.appends_to(2).len();
    }
    assert_eq!(appends, 1);
}

#[test]
fn sole_voter_persists_term_before_sending() {
    let servers = configuration(&[(1, Role::Voter), (2, Role::Standby)]);
    let mut bench = Bench::new(log(&servers, &[1]));
    assert_eq!(bench.driver.role(), Leader);
    bench.propose(1);
    assert_eq!(bench.sent(), [], "not in the next batch of work either");
    assert_eq!(bench.persists.len(), 2);
    bench.driver.durable(1);
    bench.take();
    assert!(!bench.appends_to(2).is_empty());
}

#[test]
fn regained_leadership_is_a_new_one() {
    // No `Ready` in between would show the loss of leadership.
    let servers = configuration(&[(1, Role::Voter), (2, Role::Standby)]);
    let mut bench = Bench::sole_leader(&servers, &[1]);
    let (leadership, changes) = (bench.driver.leadership(), bench.driver.leadership_changes());
    bench.receive(2, rejected(6, 1, 0));
    bench.durable();
    bench.pass(20);
    assert_eq!(bench.driver.role(), Leader);
    assert_eq!(bench.driver.term(), 7);
    assert_ne!(bench.driver.leadership(), leadership);
    assert_eq!(bench.driver.leadership_changes(), changes + 2);
    let began = |effect: &Effect| matches!(effect, Effect::LeadershipBegan(_));
    let kinds: Vec<bool> = bench.others.iter().map(began).collect();
    assert_eq!(kinds, [true, false, true]);
}

#[test]
fn dropped_proposal_ends_leadership() {
    let mut bench = Bench::sole_leader(&voters(1), &[1]);
    bench.driver.raw.raft.lead_transferee = Some(9);
    let result = bench.try_propose(EntryKind::Command);
    assert_eq!(result, Err(ProposeError::NotLeader));
    assert_eq!(bench.driver.role(), Follower);
    assert_eq!(bench.driver.leadership(), None);
}

#[test]
fn disk_failure_stops_driver() {
    let mut bench = Bench::leader_of_three(&[]);
    bench.acknowledge(2, 2);
    bench.try_propose(EntryKind::Command).expect("leads");
    bench.driver.stop();
    bench.take();
    let (term, first_index) = (2, 2);
    let ended = Effect::LeadershipEnded(Leadership { term, first_index });
    assert_eq!(bench.others.last(), Some(&ended));
    bench.sent.clear();
    bench.driver.durable(99);
    bench.receive(2, append(7, (1, 1), 1, &[]));
    bench.pass(5000);
    assert_eq!(bench.sent(), []);
    assert_eq!(bench.driver.role(), Follower);
    assert_eq!(bench.driver.deadline(), u64::MAX);
    let result = bench.try_propose(EntryKind::Barrier);
    assert_eq!(result, Err(ProposeError::NotLeader));
}

#[test]
fn compaction_keeps_entries_for_live_followers() {
    let taken = |bytes| {
        let mut bench = Bench::leader_of_three(&[1; 20]);
        bench.acknowledge(3, 22);
        bench.durable();
        bench.acknowledge(2, 10);
        let meta = snapshot(20, 1, &voters(3));
        let trailing = Trailing::new(3, bytes);
        bench.driver.snapshot_taken(meta, trailing);
        let first = bench.driver.raw.raft.raft_log.first_index();
        bench.take();
        let prune = &bench.persists.last().expect("it is asked for").ops[0];
        let want = DiskOp::Prune {
            snapshot_index: 20,
            trailing: 20 - (first - 1),
        };
        assert_eq!(*prune, want, "the disk keeps what can be asked for");
        first
    };
    assert_eq!(taken(1 << 20), 11);
    assert_eq!(taken(100), 17, "four of 24 bytes");
    assert_eq!(taken(0), 21, "never above the snapshot");
}

#[test]
fn compaction_keeps_entries_for_an_absent_follower_within_the_bound() {
    // Node 2 falls silent, after it has acknowledged this index or before it has responded at all.
    let first_kept = |acknowledged: Option<u64>, entries_for_absent, bytes| {
        let mut bench = Bench::leader_of_three(&[1; 20]);
        bench.durable();
        if let Some(index) = acknowledged {
            bench.acknowledge(2, index);
        }
        let mut last = 22;
        for number in 0..40 {
            bench.acknowledge(3, last);
            bench.pass(bench.driver.election_timeout_ms() / 10);
            last = bench.propose(number);
            bench.durable();
        }
        bench.acknowledge(3, last);
        let trailing = Trailing {
            entries: 3,
            bytes,
            entries_for_absent,
        };
        bench.snapshot_taken(&snapshot(60, 2, &voters(3)), trailing);
        bench.driver.raw.raft.raft_log.first_index()
    };
    assert_eq!(first_kept(Some(10), 50, 1 << 20), 11);
    assert_eq!(first_kept(Some(10), 49, 1 << 20), 58, "too many entries");
    assert_eq!(first_kept(None, 50, 1 << 20), 22 - 3);
    assert_eq!(first_kept(Some(10), 0, 1 << 20), 58);
    assert_eq!(first_kept(Some(10), 50, 500), 58, "it needs the snapshot");
}

#[test]
fn stale_entries_on_c_follower_never_count() {
    // The C node holds 3..5 of term 2, which were never committed; this node holds 3 of term 1 and
    // leads.
    let durable = log(&voters(3), &[1, 2, 2, 2]);
    let options = c_node::Options {
        id: 2,
        election_ms: 300,
        heartbeat_ms: 50,
        seed: 1,
        snapshot_threshold: 1000,
        snapshot_trailing: 1000,
        transfers_early: false,
    };
    let mut c = CNode::new(options, &durable, 1000);
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(3, append(2, (3, 1), 1, &[]));
    bench.durable();
    bench.elect();
    let first = bench.driver.term_start().expect("leads");
    assert_eq!((bench.driver.term(), first), (3, 4));
    bench.propose(1);
    bench.propose(2);
    bench.durable();
    for round in 0..20 {
        bench.pass(60);
        for append in bench.appends_to(2) {
            c.receive(bench.now, &peer(1), Message::AppendEntries(append));
        }
        let mut effects = Vec::new();
        c.ready(&mut effects);
        for effect in effects {
            match effect {
                Effect::Persist(persist) => c.durable(bench.now, persist.id),
                Effect::Send { message, .. } => bench.receive(2, message),
                _ => {}
            }
        }
        let committed = bench.driver.commit_index();
        let same = (1..=committed).all(|i| c.entry(i) == bench.driver.entry(i).as_ref());
        assert!(
            same,
            "what counts as committed is on the C node, in round {round}"
        );
    }
    assert_eq!(bench.driver.commit_index(), 6);
    assert_eq!(bench.matched(2), 6);
    assert_eq!(c.last(), 6);
}

#[test]
fn leader_can_be_reelected_after_stepping_down() {
    let mut bench = Bench::sole_leader(&voters(1), &[1]);
    let leadership = bench.driver.leadership().expect("leads");
    bench.input(Driver::step_down);
    let ended = Effect::LeadershipEnded(leadership);
    assert_eq!(bench.others.last(), Some(&ended));
    bench.pass(20);
    assert_eq!(bench.driver.term(), leadership.term + 1);
    assert_eq!(bench.driver.role(), Leader);
}

#[test]
fn success_of_a_dq_node_beyond_the_log_does_not_count() {
    let mut bench = Bench::leader_of_three(&[1]);
    let last = bench.driver.last_index();
    bench.echo(2, last + 50, 0, 0);
    assert_eq!(bench.matched(2), 0);
    bench.echo(2, last, 0, 0);
    assert_eq!(bench.matched(2), last);
}
