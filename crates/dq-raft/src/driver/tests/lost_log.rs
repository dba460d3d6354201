//! A voter that has lost its log and is catching up.

use super::bench::*;
use crate::driver::{Driver, RaftRole};
use crate::message::Message;
use crate::testing::testutil::*;
use crate::types::{DiskOp, LogEntry, Recovered};
use dq_wire::Role;

/// Returns node 1 without a log, in a cluster where it is a voter.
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
fn empty_node_does_not_vote() {
    let mut bench = wiped();
    assert!(!votes(&mut bench, 2, (9, 1)));
    assert!(bench.driver.has_lost_log());
}

#[test]
fn empty_node_does_not_confirm_leader() {
    let mut bench = wiped();
    let Message::AppendEntries(mut heartbeat) = append(2, (9, 1), 9, &[]) else {
        unreachable!("made so")
    };
    heartbeat.stamp.seq = 5;
    bench.receive(2, Message::AppendEntries(heartbeat));
    bench.durable();
    let results = bench.results();
    assert_eq!(results[0].rejected, 9, "it asks for entries");
    let mut unnumbered = dq();
    unnumbered
        .iter_mut()
        .for_each(|it| it.features.no_vote = true);
    assert!(
        results.iter().all(|result| result.echo == unnumbered),
        "its former self may have elected another leader: {results:?}"
    );
}

#[test]
fn partial_log_prevents_voting_across_restart() {
    let mut bench = wiped();
    // The leader believes that this node has entry 9, and is corrected.
    bench.receive(2, append(1, (9, 1), 9, &[]));
    assert_eq!(goals(&bench), [Some((1, 9))]);
    // The log lists it as a voter, so it stays silent for two election timeouts.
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
    // The rest of the log makes it a normal voter again.
    bench.receive(2, append(1, (4, 1), 4, &[1, 1, 1, 1, 1]));
    bench.pass(2 * options(1).election_timeout_ms + 10);
    bench.receive(2, append(1, (4, 1), 4, &[1, 1, 1, 1, 1]));
    bench.durable();
    assert_eq!(goals(&bench).last(), Some(&None));
    assert!(!bench.driver.has_lost_log());
}

#[test]
fn snapshot_alone_prevents_voting_across_restart() {
    for (servers, is_needed) in [(voters(3), false), (voters(2), true)] {
        let mut bench = wiped();
        let meta = snapshot(9, 1, &servers);
        bench.receive(2, install(1, &meta));
        // The marker must have been written before the snapshot.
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
fn reached_goal_is_cleared_at_startup() {
    let mut reached = log(&voters(3), &[1, 1, 2]);
    reached.lost_log = Some((1, 9));
    let bench = Bench::new(reached);
    assert!(!bench.driver.has_lost_log());
    assert_eq!(goals(&bench), [None]);
}

/// Lets several election timeouts pass without a message. Returns whether the node campaigned.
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
fn sole_voter_catches_up_with_later_leader() {
    // Its log is a prefix of a longer one, which the leader of term 5 is resending.
    let mut bench = Bench::new(log(&voters(1), &[]));
    assert_eq!(bench.driver.role(), RaftRole::Leader);
    bench.receive(2, append(5, (9, 4), 9, &[]));
    assert_eq!(goals(&bench), [Some((4, 9))]);
    assert!(!stands(&mut bench));
}

#[test]
fn sole_voter_campaigns_after_leader_resigns() {
    let mut bench = Bench::new(log(&voters(2), &[1]));
    let resigns = LogEntry::change(3, 2, &voters(1));
    bench.receive(2, append_entries(2, (2, 1), 2, vec![resigns]));
    bench.durable();
    bench.receive(2, append(2, (3, 2), 3, &[]));
    assert!(stands(&mut bench));
    assert_eq!(goals(&bench), []);
}

#[test]
fn former_voter_does_not_campaign_on_partial_log() {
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
fn former_voter_does_not_campaign_on_old_snapshot() {
    for early in [voters(1), voters(2)] {
        let mut bench = told_standby();
        bench.receive(2, install(5, &snapshot(4, 1, &early)));
        assert!(!stands(&mut bench));
        assert_eq!(goals(&bench), [Some((0, 0))]);
    }
}

#[test]
fn new_node_votes_only_for_logs_after_it_joined() {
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
fn harmless_loss_removes_marker() {
    // Automatic recovery has quarantined the whole log and written the marker.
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
fn empty_node_can_bootstrap() {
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
