//! A voter whose log is gone, and is sent to it again.

use super::bench::*;
use crate::driver::{Driver, RaftRole};
use crate::kit::*;
use crate::message::Message;
use crate::types::{DiskOp, LogEntry, Recovered};
use dq_wire::Role;

/// Returns node 1 without a log, in a cluster in which it has a vote.
fn wiped() -> Bench {
    Bench::new(Recovered::default())
}

/// Returns the log of three voters, with commands of term 1 up to this index, as one message.
fn whole_log(term: u64, last: u64) -> Message {
    let log = log(&voters(3), &vec![1; last as usize - 1]);
    append_entries(term, (0, 0), last, log.entries)
}

fn votes(bench: &mut Bench, term: u64, last: (u64, u64)) -> bool {
    bench.receive(2, ask(2, term, last, true, false));
    let granted = |(_, message)| matches!(message, Message::RequestVoteResult(r) if r.granted);
    bench.sent().into_iter().any(granted)
}

/// Returns the goals that were written to disk.
fn goals(bench: &Bench) -> Vec<Option<(u64, u64)>> {
    let goal = |op: &DiskOp| match op {
        DiskOp::LostLog { goal } => Some(*goal),
        _ => None,
    };
    bench.ops().filter_map(goal).collect()
}

#[test]
fn a_node_without_a_log_gives_no_vote() {
    let mut bench = wiped();
    assert!(!votes(&mut bench, 2, (9, 1)));
    assert!(bench.driver.has_lost_log());
}

#[test]
fn a_node_without_a_log_confirms_no_leader() {
    let mut bench = wiped();
    let Message::AppendEntries(mut heartbeat) = append(2, (9, 1), 9, &[]) else {
        unreachable!("made so")
    };
    heartbeat.stamp.seq = 5;
    bench.receive(2, Message::AppendEntries(heartbeat));
    bench.durable();
    let results = bench.results();
    assert_eq!(results[0].rejected, 9, "it asks for entries");
    assert!(
        results.iter().all(|result| result.echo == dq()),
        "its former self may have elected another leader: {results:?}"
    );
}

#[test]
fn half_a_log_gives_no_vote_also_after_a_restart() {
    let mut bench = wiped();
    // The leader believes that this node has entry 9, and learns better.
    bench.receive(2, append(1, (9, 1), 9, &[]));
    assert_eq!(goals(&bench), [Some((1, 9))]);
    // It has a vote, as the log says: no answer for two election timeouts.
    bench.sent();
    bench.receive(2, whole_log(1, 4));
    assert!(bench.results().is_empty());
    bench.pass(2 * options(1).election_timeout_ms + 10);
    bench.receive(2, whole_log(1, 4));
    bench.durable();
    assert!(!bench.results().is_empty());
    assert_eq!(bench.driver.last_index(), 4);
    assert!(!votes(&mut bench, 3, (9, 1)));

    let mut again = log(&voters(3), &[1, 1, 1]);
    again.lost_log = Some((1, 9));
    let mut bench = Bench::new(again);
    assert!(!votes(&mut bench, 3, (9, 1)));
    bench.pass(10 * options(1).election_timeout_ms);
    assert_eq!(bench.driver.role(), RaftRole::Follower);
    // The rest of the log makes it a voter like others.
    bench.receive(2, append(1, (4, 1), 4, &[1, 1, 1, 1, 1]));
    bench.pass(2 * options(1).election_timeout_ms + 10);
    bench.receive(2, append(1, (4, 1), 4, &[1, 1, 1, 1, 1]));
    bench.durable();
    assert_eq!(goals(&bench).last(), Some(&None));
    assert!(!bench.driver.has_lost_log());
}

#[test]
fn a_snapshot_alone_gives_no_vote_also_after_a_restart() {
    for (servers, is_needed) in [(voters(3), false), (voters(2), true)] {
        let mut bench = wiped();
        let meta = snapshot(9, 1, &servers);
        bench.receive(2, install(1, &meta));
        // What is on disk now, in this order: the loss, and then the snapshot.
        let found = Recovered {
            term: 1,
            snapshot: Some(meta),
            lost_log: goals(&bench).last().copied().flatten(),
            ..Recovered::default()
        };
        let mut ops = bench.ops();
        let first = ops.find(|op| !matches!(op, DiskOp::HardState { .. }));
        let is_noted = matches!(first, Some(DiskOp::LostLog { .. }));
        assert_eq!(is_noted, !is_needed);
        let mut bench = Bench::new(found);
        assert_eq!(votes(&mut bench, 2, (9, 1)), is_needed);
    }
}

#[test]
fn a_goal_that_is_reached_is_forgotten_at_the_start() {
    let mut reached = log(&voters(3), &[1, 1, 2]);
    reached.lost_log = Some((1, 9));
    let bench = Bench::new(reached);
    assert!(!bench.driver.has_lost_log());
    assert_eq!(goals(&bench), [None]);
}

/// Lets several election timeouts pass without a message. Returns whether the node has stood for election.
fn stands(bench: &mut Bench) -> bool {
    (0..100).any(|_| {
        bench.durable();
        bench.pass(options(1).election_timeout_ms / 10);
        bench.driver.role() != RaftRole::Follower
    })
}

/// Returns node 1 without a log, after a leader of term 5 with 9 entries has told it that it is a standby.
fn told_standby() -> Bench {
    let driver = Driver::new(options(1), Recovered::default()).expect("valid");
    let mut bench = Bench::of(driver.with_inquiry());
    bench.receive(2, append(5, (9, 5), 9, &[]));
    assert_eq!(bench.driver.inquiry().map(|leader| leader.id), Some(2));
    let standby = configuration(&[(1, Role::Standby), (2, Role::Voter)]);
    assert!(bench.driver.answered(bench.now, 2, Some(&standby)));
    bench.take();
    bench.durable();
    bench
}

#[test]
fn a_sole_voter_that_hears_a_later_leader_catches_up_first() {
    // Its log is the beginning of a longer one, which a leader of term 5 sends again.
    let mut bench = Bench::new(log(&voters(1), &[]));
    assert_eq!(bench.driver.role(), RaftRole::Leader);
    bench.receive(2, append(5, (9, 4), 9, &[]));
    assert_eq!(goals(&bench), [Some((4, 9))]);
    assert!(!stands(&mut bench));
}

#[test]
fn a_sole_voter_by_the_leaders_resignation_stands() {
    let mut bench = Bench::new(log(&voters(2), &[1]));
    let resigns = LogEntry::change(3, 2, &voters(1));
    bench.receive(2, append_entries(2, (2, 1), 2, vec![resigns]));
    bench.durable();
    bench.receive(2, append(2, (3, 2), 3, &[]));
    assert!(stands(&mut bench));
    assert_eq!(goals(&bench), []);
}

#[test]
fn a_former_voter_does_not_stand_on_half_a_log() {
    for early in [voters(1), voters(2)] {
        let mut bench = told_standby();
        bench.receive(
            2,
            append_entries(5, (0, 0), 3, log(&early, &[1, 1]).entries),
        );
        assert!(!stands(&mut bench));
        let mut again = log(&early, &[1, 1]);
        again.lost_log = goals(&bench).last().copied().flatten();
        assert!(!stands(&mut Bench::new(again)), "after a restart");
    }
}

#[test]
fn a_former_voter_does_not_stand_on_an_old_snapshot() {
    for early in [voters(1), voters(2)] {
        let mut bench = told_standby();
        bench.receive(2, install(5, &snapshot(4, 1, &early)));
        assert!(!stands(&mut bench));
        assert_eq!(goals(&bench), [Some((0, 0))]);
    }
}

#[test]
fn a_new_node_votes_only_for_logs_from_after_it_joined() {
    let mut bench = told_standby();
    let others = configuration(&[(2, Role::Voter), (3, Role::Voter)]);
    bench.receive(2, append_entries(5, (0, 0), 2, log(&others, &[1]).entries));
    bench.durable();
    bench.pass(3 * options(1).election_timeout_ms);
    assert!(!votes(&mut bench, 6, (4, 1)));
    assert!(votes(&mut bench, 6, (10, 5)));
    assert_eq!(goals(&bench), [], "joining writes no file");
}

#[test]
fn a_loss_that_does_not_matter_is_forgotten_on_disk_too() {
    // Automatic recovery has set the whole log aside, and has noted that.
    let set_aside = || Recovered {
        term: 1,
        lost_log: Some((0, 0)),
        ..Recovered::default()
    };
    let mut bench = Bench::new(set_aside());
    assert!(bench.driver.bootstrap(bench.now, &address(1)));
    bench.take();
    assert_eq!(goals(&bench), [None], "the only voter has to lead again");

    let driver = Driver::new(options(1), set_aside()).expect("valid");
    let mut bench = Bench::of(driver.with_inquiry());
    bench.receive(2, append(2, (9, 1), 9, &[]));
    assert_eq!(bench.driver.inquiry().map(|leader| leader.id), Some(2));
    let standby = configuration(&[(1, Role::Standby), (2, Role::Voter)]);
    assert!(bench.driver.answered(bench.now, 2, Some(&standby)));
    bench.take();
    assert_eq!(goals(&bench), [None], "a standby may get a vote later");
}

#[test]
fn a_node_without_a_log_begins_a_cluster_when_told_to() {
    let mut bench = wiped();
    assert!(bench.driver.bootstrap(bench.now, &address(1)));
    assert!(!bench.driver.bootstrap(bench.now, &address(1)), "once");
    bench.take();
    bench.durable();
    bench.pass(20);
    bench.durable();
    assert_eq!(bench.driver.role(), RaftRole::Leader);
    assert_eq!(bench.driver.configuration(), &voters(1));
    assert!(bench.sent().is_empty());
    let index = bench.propose(1);
    bench.durable();
    assert_eq!(bench.applied.last().map(|entry| entry.index), Some(index));
}
