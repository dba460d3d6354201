//! Which voters are asked to confirm a read.

use super::bench::Bench;
use super::reads::leader;
use crate::driver::{Driver, ReadOptions, ReadRequest, ReadState};
use crate::message::Message;
use crate::testutil::*;

/// Returns the voters that have been sent a numbered heartbeat since the last call.
fn asked(bench: &mut Bench) -> Vec<u64> {
    let is_numbered =
        |message: &Message| matches!(message, Message::AppendEntries(it) if it.stamp.seq != 0);
    let sent = bench.sent().into_iter();
    sent.filter(|it| is_numbered(&it.1))
        .map(|it| it.0)
        .collect()
}

/// Begins a read, and returns it with the number of its heartbeat.
fn read(bench: &mut Bench) -> (ReadRequest, u32) {
    let request = bench.driver.read_request(bench.now).expect("leads");
    bench.input(Driver::confirm);
    (request, bench.driver.last_sequence())
}

/// Runs a read that these voters acknowledge after `ms`, and returns who was asked.
fn round(bench: &mut Bench, ms: u64, answering: &[u64]) -> Vec<u64> {
    let (request, seq) = read(bench);
    let asked = asked(bench);
    bench.now += ms;
    for id in answering {
        bench.echo(*id, 4, seq, 0);
    }
    assert_eq!(bench.driver.read_state(&request), ReadState::Confirmed);
    asked
}

/// Runs the timers of the next `ms` milliseconds, each at its deadline.
fn wait(bench: &mut Bench, ms: u64) {
    let until = bench.now + ms;
    while bench.driver.deadline() <= until {
        bench.now = bench.now.max(bench.driver.deadline());
        bench.input(Driver::tick);
    }
    bench.now = until;
}

#[test]
fn read_asks_only_the_voter_that_answered_first() {
    for order in [[2, 3], [3, 2]] {
        let mut bench = leader(ReadOptions::default());
        assert_eq!(round(&mut bench, 1, &order), [2, 3]);
        for _ in 0..5 {
            assert_eq!(round(&mut bench, 1, &order[..1]), order[..1]);
        }
        wait(&mut bench, 10);
        assert_eq!(asked(&mut bench), [], "no read is waiting");
    }
}

#[test]
fn read_asks_two_of_four_followers() {
    let mut bench = Bench::new(log(&voters(5), &[1, 1]));
    bench.until_pre_candidate();
    for is_pre_vote in [true, false] {
        for id in [2, 3] {
            bench.receive(id, vote(2, true, is_pre_vote));
        }
        bench.durable();
    }
    for id in 2..=5 {
        bench.echo(id, 4, 0, 0);
    }
    bench.durable();
    bench.sent();
    assert_eq!(round(&mut bench, 0, &[5, 3, 2, 4]), [2, 3, 4, 5]);
    assert_eq!(round(&mut bench, 0, &[3, 5]), [3, 5]);
}

#[test]
fn silent_voter_delays_one_read() {
    let mut bench = leader(ReadOptions::default());
    round(&mut bench, 0, &[2, 3]);
    let (request, _) = read(&mut bench);
    wait(&mut bench, 1);
    assert_eq!(asked(&mut bench), [2]);
    wait(&mut bench, 1);
    assert_eq!(asked(&mut bench), [2, 3]);
    bench.echo(3, 4, bench.driver.last_sequence(), 0);
    assert_eq!(bench.driver.read_state(&request), ReadState::Confirmed);
    assert_eq!(round(&mut bench, 0, &[3]), [3]);
}

#[test]
fn overlapping_rounds_are_each_given_the_delay() {
    let mut bench = leader(ReadOptions::default());
    round(&mut bench, 0, &[2, 3]);
    let (_, first) = read(&mut bench);
    wait(&mut bench, 1);
    read(&mut bench);
    bench.echo(2, 4, first, 0);
    wait(&mut bench, 1);
    assert_eq!(asked(&mut bench), [2, 2]);
    wait(&mut bench, 1);
    assert_eq!(asked(&mut bench), [2, 3]);
}

#[test]
fn slow_network_has_all_voters_asked_at_once() {
    let mut bench = leader(ReadOptions::default());
    for _ in 0..3 {
        assert_eq!(round(&mut bench, 2, &[2, 3]), [2, 3]);
    }
}

#[test]
fn disconnected_winner_delays_no_read() {
    let mut bench = leader(ReadOptions::default());
    round(&mut bench, 0, &[2, 3]);
    bench.driver.disconnected(2);
    assert_eq!(round(&mut bench, 0, &[3]), [3]);
}

#[test]
fn loser_gets_another_chance() {
    let mut bench = leader(ReadOptions::default());
    round(&mut bench, 0, &[2, 3]);
    wait(&mut bench, 100);
    bench.sent();
    assert_eq!(round(&mut bench, 0, &[3, 2]), [2, 3]);
    assert_eq!(round(&mut bench, 0, &[3]), [3]);
}
