//! Membership changes and leadership transfers.

use dq_wire::{EntryKind, Role};

use super::bench::*;
use crate::driver::RaftRole::*;
use crate::driver::{ChangeError, ChangeToken, Driver, Effect, Leadership, ProposeError};
use crate::testing::testutil::*;
use crate::types::DiskOp;

/// Returns the number of voters that raft-rs knows of.
fn tracked(bench: &Bench) -> usize {
    let tracker = bench.driver.raw.raft.prs();
    tracker.conf().to_conf_state().voters.len()
}

fn done(token: ChangeToken, result: Result<(), ChangeError>) -> Effect {
    Effect::ChangeDone { token, result }
}

fn role(bench: &Bench, id: u64) -> Role {
    let server = bench.driver.configuration().server(id);
    server.expect("member").role
}

#[test]
fn change_applies_on_append_and_rolls_back_on_truncation() {
    let four = voters(4);
    let mut bench = Bench::of_three(&[1]);
    let entries = vec![change(3, 2, &four)];
    bench.receive(2, append_entries(2, (2, 1), 2, entries));
    assert_eq!(bench.driver.configuration(), &four);
    assert_eq!(bench.driver.committed_configuration(), (&voters(3), 1));
    assert_eq!(tracked(&bench), 4);
    bench.receive(3, append(3, (2, 1), 2, &[3]));
    assert_eq!(bench.driver.configuration(), &voters(3));
    assert_eq!(tracked(&bench), 3);
    let last = bench.persists.last().expect("asked for");
    assert!(last.ops.contains(&DiskOp::Truncate { from: 3 }));
}

#[test]
fn restart_uses_last_change_in_log() {
    let mut recovered = log(&voters(3), &[1, 1]);
    let changes = [4, 5].map(|i| change(i, 1, &voters(i)));
    recovered.entries.extend(changes);
    let bench = Bench::new(recovered);
    assert_eq!(bench.driver.configuration(), &voters(5));
    assert_eq!(bench.driver.committed_configuration(), (&voters(3), 1));
}

#[test]
fn change_waits_for_commit_in_own_term() {
    let mut bench = Bench::leader_of_three(&[1, 1]);
    let add = |bench: &mut Bench| bench.driver.add(bench.now, 4, "d");
    assert_eq!(add(&mut bench), Err(ChangeError::Busy));
    bench.acknowledge(2, 4);
    let token = add(&mut bench).expect("may now");
    bench.take();
    assert_eq!(bench.driver.remove(bench.now, 3), Err(ChangeError::Busy));
    bench.durable();
    bench.acknowledge(2, 5);
    assert_eq!(bench.others.last(), Some(&done(token, Ok(()))));
    assert_eq!(bench.driver.committed_configuration().1, 5);
    let added = bench.driver.configuration().server(4).expect("added");
    assert_eq!((added.role, added.address.as_str()), (Role::Spare, "d"));
}

#[test]
fn demoted_voter_with_longest_log_campaigns() {
    let demoted = configuration(&[(1, Role::Standby), (2, Role::Voter)]);
    let mut bench = Bench::new(log(&voters(2), &[1]));
    let entries = vec![change(3, 2, &demoted)];
    bench.receive(2, append_entries(2, (2, 1), 2, entries));
    bench.durable();
    let deadline = bench.driver.deadline();
    assert_ne!(deadline, u64::MAX, "it does not wait for a message");
    bench.pass(deadline - bench.now);
    assert_ne!(bench.driver.role(), Follower);
}

#[test]
fn change_is_sent_only_once_durable() {
    let mut bench = Bench::new(log(&voters(2), &[1]));
    bench.elect();
    bench.durable();
    bench.acknowledge(2, 3);
    bench.sent();
    bench.begin(|driver, now| driver.remove(now, 2));
    bench.pass(60);
    assert_eq!(bench.appends_to(2), [], "it would not vote for us any more");
    bench.durable();
    let appends = bench.appends_to(2);
    let kinds = appends.iter().flat_map(|append| &append.entries);
    let kinds: Vec<EntryKind> = kinds.map(|entry| entry.kind).collect();
    assert_eq!(kinds, [EntryKind::Change], "but is told of it");
}

#[test]
fn leader_removing_itself_leads_until_commit() {
    let mut bench = Bench::leader_of_three(&[]);
    bench.acknowledge(2, 2);
    bench.durable();
    let token = bench.begin(|driver, now| driver.remove(now, 1));
    bench.durable();
    let refused = bench.try_propose(EntryKind::Command);
    assert_eq!(refused, Err(ProposeError::Leaving));
    bench.acknowledge(2, 3);
    assert_eq!(bench.driver.role(), Leader, "one of two voters");
    bench.acknowledge(3, 3);
    assert_eq!(bench.driver.role(), Follower);
    let leadership = Leadership {
        term: 2,
        first_index: 2,
    };
    assert_eq!(
        bench.others[bench.others.len() - 2..],
        [done(token, Ok(())), Effect::LeadershipEnded(leadership)]
    );
    bench.pass(2000);
    assert_eq!(bench.driver.role(), Follower, "it is no longer a voter");
}

#[test]
fn promotion_waits_for_catch_up() {
    let servers = configuration(&[(1, Role::Voter), (2, Role::Voter), (3, Role::Spare)]);
    let mut bench = Bench::new(log(&servers, &[1, 1]));
    bench.elect();
    bench.acknowledge(2, 4);
    bench.sent();
    let token = bench.begin(|driver, now| driver.assign(now, 3, Role::Voter));
    assert!(!bench.appends_to(3).is_empty(), "it gets entries now");
    assert_eq!(role(&bench, 3), Role::Spare);
    // The first round takes too long to be the last.
    bench.propose(1);
    bench.durable();
    bench.acknowledge(2, 5);
    for _ in 0..8 {
        bench.pass(50);
        bench.acknowledge(2, 5);
    }
    bench.acknowledge(3, 4);
    assert_eq!(bench.driver.last_index(), 5);
    bench.acknowledge(3, 5);
    assert_eq!(bench.driver.last_index(), 6, "the CHANGE");
    assert_eq!(role(&bench, 3), Role::Voter);
    bench.durable();
    bench.acknowledge(2, 6);
    assert_eq!(bench.others.last(), Some(&done(token, Ok(()))));
}

#[test]
fn promotion_of_unreachable_server_times_out() {
    let servers = configuration(&[(1, Role::Voter), (3, Role::Spare)]);
    let mut bench = Bench::sole_leader(&servers, &[1, 1]);
    let token = bench.driver.assign(bench.now, 3, Role::Voter).expect("may");
    bench.pass(49_000);
    assert_eq!(bench.driver.promoting(), Some(3));
    bench.pass(2_000);
    let failed = done(token, Err(ChangeError::NoConnection));
    assert_eq!(bench.others.last(), Some(&failed));
    assert!(
        bench.driver.progress().is_empty(),
        "and gets nothing any more"
    );
}

#[test]
fn change_errors_match_c_dqlite() {
    let servers = configuration(&[(1, Role::Voter), (2, Role::Standby), (3, Role::Spare)]);
    let mut bench = Bench::sole_leader(&servers, &[1]);
    let driver = &mut bench.driver;
    let refusal = |result: Result<ChangeToken, ChangeError>| {
        let error = result.expect_err("is refused");
        (error.code(), error.message())
    };
    let (taken, bad_role) = (address(3), "server role is not valid");
    for (result, message) in [
        (driver.add(1000, 0, "x"), "server ID is not valid"),
        (driver.add(1000, 2, "x"), "server ID already in use"),
        (driver.add(1000, 4, &taken), "server address already in use"),
        (driver.assign(1000, 9, Role::Voter), "Resource not found"),
        (driver.assign(1000, 2, Role::Standby), bad_role),
        (driver.assign(1000, 1, Role::Spare), bad_role),
        (driver.remove(1000, 9), "server ID is not valid"),
        (driver.remove(1000, 1), "server ID is not valid"),
    ] {
        assert_eq!(refusal(result), (1, message));
    }
    let transfer = |driver: &mut Driver, id| driver.transfer(1000, id);
    assert_eq!(transfer(driver, 0), Err(ChangeError::NotFound));
    for id in [1, 2, 9] {
        assert_eq!(transfer(driver, id), Err(ChangeError::BadId));
    }
    driver.raw.raft.become_follower(2, 0);
    driver.raw.raft.become_follower(3, 2);
    driver.unreachable(2);
    let refused = driver.add(1000, 4, "d");
    assert_eq!(refusal(refused), (10250, "server is not the leader"));
    assert_eq!(ChangeError::LeadershipLost.code(), 10506);
    assert_eq!(ChangeError::Busy.code(), 5);
}

#[test]
fn transfer_fails_after_election_timeout() {
    let mut bench = Bench::leader_of_three(&[]);
    bench.acknowledge(2, 2);
    bench.acknowledge(3, 2);
    bench.durable();
    bench.sent();
    bench.begin(|driver, now| driver.transfer(now, 0));
    let asked = timeout_now(2, 2, 2);
    assert!(bench.sent().iter().any(|(_, message)| *message == asked));
    let refused = bench.try_propose(EntryKind::Barrier);
    assert_eq!(refused, Err(ProposeError::Transferring));
    let refused = bench.driver.add(bench.now, 4, "d");
    assert_eq!(refused, Err(ChangeError::NotLeader));
    for _ in 0..8 {
        bench.pass(50);
        bench.acknowledge(2, 2);
    }
    let result = Err(ChangeError::TransferFailed);
    assert_eq!(bench.others.last(), Some(&Effect::TransferDone { result }));
    bench.propose(1);
}

#[test]
fn transfer_prefers_a_dq_voter_while_it_is_there() {
    let mut bench = Bench::leader_of_three(&[]);
    let hear_dq_and_then_c = |bench: &mut Bench| {
        bench.echo(2, 2, 0, 0);
        bench.pass(10);
        bench.acknowledge(3, 2);
    };
    hear_dq_and_then_c(&mut bench);
    assert_eq!(bench.driver.transfer_target(0), Ok(2));
    bench.input(|driver, _| driver.unreachable(2));
    assert_eq!(bench.driver.successors(), [3, 2], "its stream has broken");
    hear_dq_and_then_c(&mut bench);
    assert_eq!(bench.driver.successors(), [2, 3]);
    for _ in 0..10 {
        bench.pass(50);
        bench.acknowledge(3, 2);
    }
    assert_eq!(bench.driver.successors(), [3, 2], "it is silent");
}

#[test]
fn transfer_fails_if_target_disconnects() {
    let mut bench = Bench::leader_of_three(&[1]);
    bench.acknowledge(2, 2);
    bench.driver.transfer(bench.now, 2).expect("leads");
    bench.driver.unreachable(3);
    bench.take();
    assert!(bench.driver.transferring(), "another one has gone");
    bench.driver.unreachable(2);
    bench.take();
    assert!(!bench.driver.transferring());
    let result = Err(ChangeError::TransferFailed);
    assert_eq!(bench.others.last(), Some(&Effect::TransferDone { result }));
}

#[test]
fn configuration_must_fit_in_snapshot() {
    let mut bench = Bench::leader_of_three(&[1]);
    let refusal = (4..300).find_map(|id| {
        bench.take();
        bench.durable();
        let last = bench.driver.last_index();
        bench.acknowledge(2, last);
        let added = bench.driver.add(bench.now, id, &format!("{id:04096}"));
        added.err().map(|error| (id, error))
    });
    assert_eq!(refusal, Some((259, ChangeError::TooLarge)));
    let moved = bench.driver.change_address(bench.now, 3, &"a".repeat(4096));
    assert_eq!(moved, Err(ChangeError::TooLarge));
    assert!(bench.driver.remove(bench.now, 4).is_ok());
}

#[test]
fn voter_of_previous_configuration_campaigns() {
    // It was promoted and then demoted, and does not know whether either change committed. The other voter may lack the
    // last entry.
    let with = |role| configuration(&[(1, role), (2, Role::Voter)]);
    let mut log = bootstrapped(&with(Role::Standby));
    for (index, role) in [(2, Role::Voter), (3, Role::Standby)] {
        log.entries.push(change(index, 1, &with(role)));
    }
    Bench::new(log).until_pre_candidate();
}

#[test]
fn preemptible_promotion_yields_only_to_valid_changes() {
    let servers = configuration(&[(1, Role::Voter), (2, Role::Standby)]);
    let mut bench = Bench::sole_leader(&servers, &[1]);
    let stuck = bench.begin(|driver, now| driver.assign_preemptibly(now, 2, Role::Voter));
    let unknown = bench.input(|driver, now| driver.remove(now, 9));
    assert_eq!(unknown, Err(ChangeError::BadId));
    assert_eq!(bench.driver.promoting(), Some(2));
    let removal = bench.begin(|driver, now| driver.remove(now, 2));
    bench.durable();
    assert!(bench.others.contains(&done(stuck, Err(ChangeError::Busy))));
    assert!(bench.others.contains(&done(removal, Ok(()))));
}
