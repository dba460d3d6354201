//! Read index and leases.

use dq_wire::request::FollowerState;
use dq_wire::{EntryKind, Role};

use super::bench::*;
use crate::driver::RaftRole::*;
use crate::driver::ReadState::*;
use crate::driver::bounds::HEARTBEAT_SEQS_MAX;
use crate::driver::{Driver, ReadMode, ReadOptions, ReadState};
use crate::message::*;
use crate::testing::cluster::*;
use crate::testing::testutil::*;

pub(super) fn lease(found: u64) -> ReadOptions {
    let bound = ReadOptions::lease_ms(&options(1));
    ReadOptions {
        mode: ReadMode::Lease,
        lease_found_ms: found,
        lease_bound_ms: bound,
    }
}

/// Returns the leader of three, with its first entry applied and its peers known to run dq.
pub(super) fn leader(reads: ReadOptions) -> Bench {
    let mut bench = Bench::of_three_with(reads, &[1, 1]);
    bench.elect();
    for id in [2, 3] {
        bench.echo(id, 4, 0, 0);
    }
    bench.durable();
    assert_eq!(bench.driver.applied_index(), 4);
    bench.sent();
    bench
}

fn read_request(bench: &Bench) -> crate::driver::ReadRequest {
    bench.driver.read_request(bench.now).expect("leads")
}

/// Returns the state of a read that begins at this time.
fn state_at(bench: &Bench, now: u64) -> ReadState {
    let read_request = bench.driver.read_request(now).expect("leads");
    bench.driver.read_state(&read_request)
}

/// Returns the leader of three after node 2 has granted it a 150 ms lease, along with the heartbeat's send time and
/// sequence number.
fn leader_with_lease() -> (Bench, u64, u32) {
    let mut bench = leader(lease(0));
    bench.propose(1);
    let asked = bench.now;
    let seq = stamps(&mut bench, 2)[0].seq;
    bench.echo(2, 5, seq, 150);
    (bench, asked, seq)
}

pub(super) fn echo(seq: u32, lease_ms: u32) -> Option<HeartbeatAck> {
    Some(HeartbeatAck {
        seq,
        lease_ms,
        ..dq().unwrap_or_default()
    })
}

pub(super) fn stamps(bench: &mut Bench, to: u64) -> Vec<HeartbeatSeq> {
    let appends = bench.appends_to(to);
    appends.iter().map(|append| append.stamp).collect()
}

fn stamped(term: u64, prev: (u64, u64), seq: u32, release: bool) -> Message {
    let Message::AppendEntries(message) = append(term, prev, 1, &[]) else {
        unreachable!("made so")
    };
    Message::AppendEntries(AppendEntries {
        stamp: HeartbeatSeq { seq, release },
        ..message
    })
}

#[test]
fn read_waits_for_later_heartbeat() {
    let mut bench = leader(ReadOptions::default());
    let first = read_request(&bench);
    assert_eq!(bench.driver.read_state(&first), Unasked);
    bench.driver.confirm(bench.now);
    assert_eq!(bench.driver.read_state(&first), Waiting);
    bench.take();
    let (seq, release) = (1, false);
    assert_eq!(stamps(&mut bench, 2), [HeartbeatSeq { seq, release }]);
    let second = read_request(&bench);
    bench.echo(2, 4, 1, 0);
    assert_eq!(bench.driver.read_state(&first), Confirmed);
    let state = bench.driver.read_state(&second);
    assert_eq!(state, Unasked, "asked before it arrived");
    bench.driver.confirm(bench.now);
    bench.echo(3, 4, 2, 0);
    assert_eq!(bench.driver.read_state(&second), Confirmed);
}

#[test]
fn current_voter_confirms_its_own_read() {
    let bench = leader(ReadOptions::default());
    let state = |id, term, commit_index| {
        let mut read = read_request(&bench);
        read.follower = Some(FollowerState {
            id,
            term,
            commit_index,
        });
        bench.driver.read_state(&read)
    };
    let term = bench.driver.term();
    assert_eq!(state(2, term, 1), Confirmed);
    assert_eq!(state(2, term + 1, 1), Unasked);
    assert_eq!(state(2, term, 0), Unasked, "it lacks the configuration");
    assert_eq!(state(1, term, 1), Unasked, "the leader counts once");
    assert_eq!(state(4, term, 1), Unasked, "not a voter");
}

#[test]
fn node_without_its_log_confirms_no_read() {
    let driver = Driver::new(options(2), crate::Recovered::default()).expect("valid");
    assert_eq!(driver.follower_state(), None);
}

#[test]
fn unacknowledged_heartbeats_are_bounded() {
    let mut bench = leader(ReadOptions::default());
    for _ in 0..HEARTBEAT_SEQS_MAX + 10 {
        bench.driver.confirm(bench.now);
        bench.driver.ready(&mut Vec::new());
    }
    let first = read_request(&bench);
    for usage in bench.driver.usage() {
        assert!(usage.held <= usage.bound, "{usage:?}");
    }
    // The oldest numbers are forgotten, and the newest count.
    bench.echo(2, 4, 3, 0);
    bench.driver.confirm(bench.now);
    bench.echo(3, 4, HEARTBEAT_SEQS_MAX as u32 + 11, 0);
    assert_eq!(bench.driver.read_state(&first), Confirmed);
}

#[test]
fn acknowledgements_of_unsent_numbers_never_count() {
    let mut bench = leader(ReadOptions::default());
    let read_request = read_request(&bench);
    bench.driver.confirm(bench.now);
    bench.receive(2, result(1, 0, 4, echo(1, 0)));
    bench.echo(2, 4, 77, 0);
    assert_eq!(bench.driver.read_state(&read_request), Waiting);
    bench.receive(2, result(2, 900, 4, echo(1, 0)));
    let state = bench.driver.read_state(&read_request);
    assert_eq!(state, Confirmed, "only the term matters");
}

#[test]
fn newly_identified_dq_peer_gets_numbered_heartbeat() {
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.echo(2, 4, 0, 0);
    bench.durable();
    let read_request = read_request(&bench);
    bench.driver.confirm(bench.now);
    assert_eq!(bench.driver.read_state(&read_request), Waiting);
    bench.echo(3, 4, 0, 0);
    assert_eq!(bench.driver.read_state(&read_request), Unasked);
    bench.input(Driver::confirm);
    let seq = stamps(&mut bench, 3).last().expect("a heartbeat").seq;
    bench.echo(3, 4, seq, 0);
    assert_eq!(bench.driver.read_state(&read_request), Confirmed);
}

#[test]
fn lost_read_heartbeat_is_retried() {
    let mut bench = leader(ReadOptions::default());
    let read_request = read_request(&bench);
    bench.input(Driver::confirm);
    bench.sent();
    bench.pass(60);
    let seq = stamps(&mut bench, 3).last().expect("a heartbeat").seq;
    assert!(seq > 1);
    bench.echo(3, 4, seq, 0);
    assert_eq!(bench.driver.read_state(&read_request), Confirmed);
    bench.pass(60);
    assert_eq!(
        stamps(&mut bench, 3),
        [HeartbeatSeq::default()],
        "no read waits"
    );
}

#[test]
fn read_falls_back_to_new_entry() {
    let mut bench = Bench::leader_of_three(&[1, 1]);
    bench.acknowledge(2, 4);
    bench.durable();
    let read_request = read_request(&bench);
    assert_eq!(bench.driver.read_state(&read_request), NeedsEntry);
    bench.try_propose(EntryKind::Barrier).expect("leads");
    bench.take();
    assert_eq!(bench.driver.read_state(&read_request), Waiting);
    bench.durable();
    bench.acknowledge(2, 5);
    assert_eq!(bench.driver.read_state(&read_request), Confirmed);
}

#[test]
fn reads_are_confirmed_only_between_first_entry_and_end_of_term() {
    let mut reads = lease(0);
    reads.mode = ReadMode::Leader;
    let mut bench = Bench::of_three_with(reads, &[1]);
    assert_eq!(bench.driver.read_request(bench.now), None);
    bench.elect();
    let read_request = read_request(&bench);
    assert_eq!(bench.driver.read_state(&read_request), Waiting);
    bench.acknowledge(2, 3);
    bench.durable();
    let state = bench.driver.read_state(&read_request);
    assert_eq!(state, Confirmed, "the mode asks for no more");
    bench.receive(2, rejected(9, 1, 0));
    assert_eq!(bench.driver.read_state(&read_request), Lost);
}

#[test]
fn sole_voter_needs_no_confirmation() {
    let bench = Bench::sole_leader(&voters(1), &[1]);
    let read_request = read_request(&bench);
    assert_eq!(bench.driver.read_state(&read_request), Confirmed);
    assert_eq!(bench.driver.confirmed_until(), u64::MAX);
}

#[test]
fn lease_lasts_90_percent_from_send_time() {
    let (mut bench, asked, _) = leader_with_lease();
    assert_eq!(state_at(&bench, asked + 134), Confirmed);
    assert_eq!(state_at(&bench, asked + 135), Unasked);
    assert_eq!(bench.driver.confirmed_until(), asked + 135);
    bench.driver.transfer(bench.now, 2).expect("leads");
    assert_eq!(bench.driver.confirmed_until(), 0);
    let released = state_at(&bench, asked + 1);
    assert_eq!(released, Unasked, "released permanently");
}

#[test]
fn lease_quorum_uses_effective_configuration() {
    let (mut bench, _, _) = leader_with_lease();
    bench.durable();
    let at = bench.now + 1;
    assert_eq!(state_at(&bench, at), Confirmed);
    bench.begin(|driver, now| driver.remove(now, 2));
    let state = state_at(&bench, at);
    assert_eq!(state, Unasked, "the lease went with node 2");
    assert_eq!(bench.driver.confirmed_until(), 0);
}

#[test]
fn heartbeat_ack_does_not_wait_for_disk() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, append(1, (3, 1), 1, &[1]));
    bench.receive(2, stamped(1, (4, 1), 9, false));
    let results = bench.results();
    assert_eq!(results.len(), 1);
    assert_eq!(results[0].echo, echo(9, 0));
    assert_eq!(results[0].last_index, 3);
    bench.durable();
    for result in bench.results() {
        assert_eq!(result.echo, echo(0, 0), "marked, and nothing echoed twice");
    }
}

#[test]
fn heartbeat_ack_waits_for_durable_term() {
    let mut bench = Bench::of_three(&[1, 1]);
    bench.receive(2, stamped(5, (3, 1), 9, false));
    assert_eq!(bench.results(), []);
    bench.durable();
    let results = bench.results();
    assert_eq!(results.len(), 1);
    assert_eq!(results[0].echo, echo(9, 0));
}

#[test]
fn lease_prevents_voting() {
    let mut bench = Bench::of_three_with(lease(0), &[1, 1]);
    bench.receive(3, stamped(1, (3, 1), 9, false));
    let lease_ms = bench.results()[0].echo.expect("ours").lease_ms;
    assert_eq!(lease_ms, 150, "three heartbeats");
    let until = bench.driver.granted_until();
    assert_eq!(until, bench.now + 150);
    bench.pass(100);
    bench.receive(2, ask(2, 2, (9, 1), false, true));
    bench.receive(2, ask(2, 2, (9, 1), true, true));
    assert_eq!((bench.sent(), bench.driver.term()), (vec![], 1));
    bench.pass(60);
    bench.receive(2, ask(2, 2, (9, 1), false, true));
    bench.durable();
    let granted = vote(2, true, false);
    assert_eq!(bench.sent(), [(2, granted)]);
}

#[test]
fn lease_is_honored_after_restart() {
    let driver = Driver::new(options(1), log(&voters(1), &[1])).expect("valid");
    let mut driver = driver.with_reads(lease(400));
    driver.start(1000);
    assert_eq!(driver.role(), Follower, "also as sole voter");
    assert_eq!(driver.granted_until(), 1400);
    driver.tick(1390);
    assert_eq!(driver.role(), Follower);
    let deadline = driver.deadline();
    assert!(deadline <= 1400, "{deadline}");
    driver.tick(1400);
    assert_eq!(driver.role(), Leader);
}

#[test]
fn lease_is_released_only_by_current_leader() {
    let mut bench = Bench::of_three_with(lease(0), &[1, 1]);
    bench.receive(3, stamped(1, (3, 1), 9, false));
    let until = bench.driver.granted_until();
    bench.receive(3, stamped(1, (3, 1), 10, true));
    let end = bench.driver.granted_until();
    assert_eq!(end, bench.now, "{until} is given back");

    bench.receive(3, stamped(1, (3, 1), 11, false));
    bench.receive(2, stamped(2, (3, 1), 1, false));
    bench.durable();
    let until = bench.driver.granted_until();
    assert!(until > bench.now);
    bench.receive(3, stamped(1, (3, 1), 12, true));
    bench.receive(3, timeout_now(1, 3, 1));
    assert_eq!(bench.driver.granted_until(), until, "3 leads no more");
    assert_eq!(bench.driver.role(), Follower);
    bench.receive(2, stamped(2, (3, 1), 2, true));
    assert_eq!(bench.driver.granted_until(), bench.now);
}

#[test]
fn leadership_can_move_to_a_node_that_has_just_started() {
    let mut bench = Bench::of_three_with(lease(400), &[1, 1]);
    bench.receive(3, stamped(1, (3, 1), 9, false));
    assert!(bench.driver.granted_until() > bench.now);
    bench.receive(3, timeout_now(1, 3, 1));
    assert_eq!(bench.driver.role(), Candidate);
}

#[test]
fn transfer_releases_leases_first() {
    let (mut bench, _, seq) = leader_with_lease();
    bench.durable();
    bench.sent();
    bench.begin(|driver, now| driver.transfer(now, 2));
    let (seq, release) = (seq + 1, true);
    assert_eq!(stamps(&mut bench, 2), [HeartbeatSeq { seq, release }]);
    bench.echo(2, 5, seq, 0);
    let asked = |(_, message): &(u64, Message)| matches!(message, Message::TimeoutNow { .. });
    assert!(bench.sent().iter().any(asked));

    // If no follower responds, the target is told anyway, one heartbeat interval later.
    let (mut bench, _, _) = leader_with_lease();
    bench.driver.transfer(bench.now, 2).expect("leads");
    bench.pass(40);
    assert!(!bench.sent().iter().any(asked));
    bench.pass(15);
    assert!(bench.sent().iter().any(asked));
}

#[test]
fn partitioned_leader_confirms_no_reads() {
    let mut cluster = Cluster::of_voters(3, 11);
    assert!(cluster.run_until(2000, |n| n.leader().is_some()));
    cluster.run(50);
    let old = cluster.leader().expect("elected");
    cluster.unplugged.push(old);
    let other = old % 3 + 1;
    let (term, last_index) = (cluster.driver(old).term(), cluster.driver(old).last_index());
    // Tell another node to campaign, so that the election does not have to wait for a timeout.
    let now = timeout_now(term, last_index, term);
    cluster.deliver(other, old, now).expect("well formed");
    assert!(cluster.run_until(40, |n| n.leader() == Some(other)));
    assert!(
        cluster.driver(old).leadership().is_some(),
        "it believes to lead"
    );
    let read_request = cluster.with(old, |driver, now| driver.read_request(now));
    let read_request = read_request.flatten().expect("leads");
    cluster.with(old, |driver, now| driver.confirm(now));
    cluster.run(20);
    assert_ne!(cluster.driver(old).read_state(&read_request), Confirmed);
    assert!(cluster.driver(old).leadership().is_some());
}

#[test]
fn standbys_do_not_confirm_a_leader() {
    let servers = configuration(&[
        (1, Role::Voter),
        (2, Role::Voter),
        (3, Role::Voter),
        (4, Role::Standby),
        (5, Role::Standby),
    ]);
    let mut bench = Bench::new(log(&servers, &[1, 1]));
    bench.elect();
    for id in [2, 3, 4, 5] {
        bench.echo(id, 4, 0, 0);
    }
    bench.durable();
    let read_request = read_request(&bench);
    bench.driver.confirm(bench.now);
    bench.echo(4, 4, 1, 0);
    bench.echo(5, 4, 1, 0);
    assert_eq!(bench.driver.read_state(&read_request), Waiting);
}

#[test]
fn lease_waits_for_durable_bound() {
    let none = ReadOptions {
        lease_bound_ms: 0,
        ..lease(0)
    };
    let mut bench = Bench::of_three_with(none, &[1, 1]);
    let wanted = bench.driver.lease_bound_wanted();
    assert_eq!(wanted, None, "no leader has asked");
    bench.receive(3, stamped(1, (3, 1), 9, false));
    let echo = bench.results()[0].echo.expect("ours");
    assert_eq!((echo.seq, echo.lease_ms), (9, 0));
    assert!(bench.driver.granted_until() <= bench.now);
    assert_eq!(bench.driver.lease_bound_wanted(), Some(150));
    bench.driver.set_lease_bound(150);
    assert_eq!(bench.driver.lease_bound_wanted(), None);
    bench.receive(3, stamped(1, (3, 1), 10, false));
    assert_eq!(bench.results()[0].echo.expect("ours").lease_ms, 150);
}

#[test]
fn lease_bound_is_lowered_after_old_leases_expire() {
    let longer = |mode| ReadOptions {
        mode,
        lease_found_ms: 400,
        lease_bound_ms: 400,
    };
    for (mode, enough) in [
        (ReadMode::Lease, 150),
        (ReadMode::Quorum, 0),
        (ReadMode::Leader, 0),
    ] {
        let mut bench = Bench::of_three_with(longer(mode), &[1, 1]);
        bench.pass(395);
        assert_eq!(bench.driver.lease_bound_wanted(), None);
        bench.pass(5);
        assert_eq!(bench.driver.lease_bound_wanted(), Some(enough), "{mode:?}");
        bench.driver.set_lease_bound(enough);
        assert_eq!(bench.driver.lease_bound_wanted(), None);
    }
}

#[test]
fn lease_bound_is_cleared_for_sole_voter() {
    let driver = Driver::new(options(1), log(&voters(1), &[1])).expect("valid");
    let mut bench = Bench::of(driver.with_reads(lease(400)));
    bench.pass(390);
    let wanted = bench.driver.lease_bound_wanted();
    assert_eq!(wanted, None, "it may have promised");
    bench.pass(20);
    bench.durable();
    assert_eq!(bench.driver.role(), Leader);
    assert_eq!(bench.driver.lease_bound_wanted(), Some(0));
}
