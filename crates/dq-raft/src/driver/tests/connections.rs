//! Which connections may carry heartbeat sequence numbers.

use dq_wire::Role;

use super::bench::*;
use super::reads::{echo, leader, lease, stamps};
use crate::driver::{Driver, ReadOptions};
use crate::message::*;
use crate::testing::testutil::*;

#[test]
fn sequence_numbers_go_only_to_known_dq_peers() {
    let mut bench = leader(ReadOptions::default());
    bench.driver.connected(2);
    bench.input(Driver::confirm);
    let sent = bench.sent();
    let to = |id| {
        sent.iter().any(|(to, message)| {
            *to == id && matches!(message, Message::AppendEntries(a) if a.stamp.seq > 0)
        })
    };
    assert!(!to(2) && to(3));
}

#[test]
fn late_responses_do_not_identify_restarted_peer() {
    let mut bench = leader(ReadOptions::default());
    let is_asked = |bench: &mut Bench| {
        bench.input(Driver::confirm);
        stamps(bench, 2).iter().any(|stamp| stamp.seq > 0)
    };
    assert!(is_asked(&mut bench));
    // Acknowledgements from the previous process arrive after it has exited, and again after the reconnect.
    bench.driver.unreachable(2);
    bench.echo(2, 4, 0, 0);
    assert!(!is_asked(&mut bench));
    bench.driver.connected(2);
    bench.echo(2, 4, 1, 0);
    assert!(!is_asked(&mut bench));
    bench.receive(2, result(bench.driver.term(), 5, 9, echo(0, 0)));
    assert!(!is_asked(&mut bench));
    // Only the current process can acknowledge an entry that is created now.
    let index = bench.propose(1);
    bench.echo(2, index, 0, 0);
    assert!(is_asked(&mut bench));
}

/// Promotes node `id` and returns the sequence numbers of the first messages to it. Numbered messages do not wait for a
/// connection, so they would never cause one to be opened.
fn numbers_after_vote(bench: &mut Bench, id: u64) -> Vec<u32> {
    bench.begin(|driver, now| driver.assign(now, id, Role::Voter));
    // A response to an append that was meant for the previous member at this address.
    bench.receive(id, result(bench.driver.term(), 3, 0, echo(0, 0)));
    bench.pass(60);
    let sent = stamps(bench, id);
    assert!(!sent.is_empty(), "node {id} gets heartbeats");
    sent.iter().map(|stamp| stamp.seq).collect()
}

/// Makes node 3 acknowledge everything.
fn commit(bench: &mut Bench) {
    bench.durable();
    bench.echo(3, bench.driver.last_index(), 0, 0);
}

#[test]
fn new_member_at_reused_address_is_dialed() {
    // Node 4 needs evicted entries, so the first message to it is a heartbeat.
    let driver = with_log_limit(0, log(&voters(3), &[1, 1]));
    let mut bench = Bench::of(driver.with_reads(lease(0)));
    bench.elect();
    commit(&mut bench);
    bench.begin(|driver, now| driver.remove(now, 2));
    commit(&mut bench);
    bench.begin(|driver, now| driver.add(now, 4, &address(2)));
    commit(&mut bench);
    assert_eq!(numbers_after_vote(&mut bench, 4)[0], 0);
}

#[test]
fn returning_member_at_new_address_is_dialed() {
    let mut bench = leader(lease(0));
    bench.begin(|driver, now| driver.remove(now, 2));
    commit(&mut bench);
    bench.begin(|driver, now| driver.add(now, 2, &address(9)));
    commit(&mut bench);
    assert_eq!(numbers_after_vote(&mut bench, 2)[0], 0);
}
