//! Leaders whose disk is full or hung.

use std::collections::VecDeque;

use super::bench::*;
use crate::driver::{DiskTrouble, RaftRole};
use crate::message::*;
use crate::testing::testutil::*;

/// Longer than the grace period for disk trouble, in ms.
const LONG: u64 = 2100;

/// Returns the acknowledgement of a voter with a healthy or unhealthy disk.
fn of_disk(fit: bool) -> Option<HeartbeatAck> {
    let mut echo = dq()?;
    echo.features.disk_unfit = !fit;
    echo.features.disk_full = !fit;
    Some(echo)
}

/// Advances time while the other voters accept everything and report their disks as healthy or not. Returns the voter
/// that was sent TimeoutNow, if any.
fn pass(bench: &mut Bench, ms: u64, fit: [bool; 2]) -> Option<u64> {
    let mut asked = None;
    for _ in 0..ms / 20 {
        bench.pass(20);
        for (to, message) in bench.sent() {
            let response = match message {
                Message::AppendEntries(append) => {
                    let echo = of_disk(fit[to as usize - 2]);
                    result(append.term, 0, append.end(), echo)
                }
                Message::TimeoutNow { .. } => {
                    asked = asked.or(Some(to));
                    continue;
                }
                _ => continue,
            };
            bench.receive(to, response);
        }
    }
    asked
}

fn leads(bench: &Bench) -> bool {
    bench.driver.role() == RaftRole::Leader
}

#[test]
fn hung_disk_causes_transfer_or_step_down() {
    let mut bench = Bench::leader_of_three(&[1]);
    let asked = pass(&mut bench, LONG, [true; 2]);
    assert_eq!(asked, None, "nothing is written");
    bench.propose(1);
    assert_eq!(pass(&mut bench, LONG / 2, [true; 2]), None);
    assert_eq!(bench.driver.disk_trouble(), None);
    assert_eq!(pass(&mut bench, LONG / 2, [true; 2]), Some(3));
    assert_eq!(bench.driver.disk_trouble(), Some(DiskTrouble::Hangs));
    // Node 3 does not take over.
    pass(&mut bench, 400, [true; 2]);
    assert!(!leads(&bench));
    pass(&mut bench, LONG, [true; 2]);
    assert_eq!(bench.driver.role(), RaftRole::Follower, "it does not stand");
}

#[test]
fn full_disk_causes_transfer_if_a_majority_has_space() {
    let mut bench = Bench::leader_of_three(&[1]);
    pass(&mut bench, 100, [true; 2]);
    bench.driver.set_disk_full(true);
    assert_eq!(bench.driver.disk_trouble(), Some(DiskTrouble::Full));
    assert_eq!(pass(&mut bench, LONG, [true, false]), None);
    assert_eq!(pass(&mut bench, LONG, [true; 2]), Some(3));
    pass(&mut bench, 400, [true; 2]);
    assert!(
        leads(&bench),
        "reads continue here if node 3 does not take over"
    );
    assert_eq!(pass(&mut bench, LONG, [true; 2]), Some(3));
    bench.driver.set_disk_full(false);
    pass(&mut bench, 400, [true; 2]);
    assert_eq!(pass(&mut bench, LONG, [true; 2]), None);
}

#[test]
fn leader_stays_if_no_other_disk_is_healthy() {
    let mut bench = Bench::leader_of_three(&[1]);
    bench.propose(1);
    assert_eq!(pass(&mut bench, 3 * LONG, [false; 2]), None);
    assert!(leads(&bench));
    let mut alone = Bench::sole_leader(&voters(1), &[1]);
    alone.propose(1);
    alone.driver.set_disk_full(true);
    alone.pass(3 * LONG);
    assert!(leads(&alone));
}

#[test]
fn leader_stays_unless_quorum_is_faster() {
    // The followers answer heartbeats and report no trouble, but at most one of them stores anything.
    for stores in [[false, false], [true, false]] {
        let mut bench = Bench::leader_of_three(&[1]);
        pass(&mut bench, 100, [true; 2]);
        let before = bench.propose(1) - 1;
        for _ in 0..3 * LONG / 20 {
            bench.pass(20);
            for (to, message) in bench.sent() {
                let Message::AppendEntries(append) = message else {
                    panic!("{message:?}");
                };
                let has = if stores[to as usize - 2] {
                    append.end()
                } else {
                    before
                };
                bench.receive(to, result(append.term, 0, has, of_disk(true)));
            }
        }
        assert_eq!(bench.driver.disk_trouble(), Some(DiskTrouble::Hangs));
        assert!(leads(&bench));
        // Disks that stall together may finish in any order.
        let election = options(1).election_timeout_ms;
        assert_eq!(pass(&mut bench, election / 2, [true; 2]), None);
        assert_eq!(
            pass(&mut bench, election, [true; 2]),
            Some(3),
            "the others have recovered, however long the stall was"
        );
    }
}

#[test]
fn leader_stays_if_other_disks_are_too_slow_to_elect() {
    let mut bench = Bench::leader_of_three(&[1]);
    pass(&mut bench, 100, [true; 2]);
    let written = bench.propose(1);
    // Each entry takes the followers an election timeout.
    let steps = options(1).election_timeout_ms / 20;
    let mut stored = VecDeque::from(vec![written - 1; steps as usize]);
    for step in 0..6 * LONG / 20 {
        bench.pass(20);
        stored.push_back(bench.driver.last_index());
        let has = stored.pop_front().expect("just pushed");
        for (to, message) in bench.sent() {
            let Message::AppendEntries(append) = message else {
                panic!("{message:?}");
            };
            bench.receive(to, result(append.term, 0, has, of_disk(true)));
        }
        if step < 2 * LONG / 20 {
            assert_eq!(bench.driver.last_index(), written, "no barrier yet");
        }
    }
    assert!(leads(&bench) && bench.driver.commit_index() > written);
    assert_eq!(pass(&mut bench, LONG, [true; 2]), Some(3));
}

#[test]
fn large_write_extends_grace_period() {
    let mut bench = Bench::leader_of_three(&[1]);
    bench.propose_payload(payload(vec![0; 32 << 20]));
    assert_eq!(pass(&mut bench, LONG + 3000, [true; 2]), None);
    assert_eq!(pass(&mut bench, LONG, [true; 2]), Some(3));
}

#[test]
fn follower_reports_disk_trouble() {
    let mut bench = Bench::of_three(&[1]);
    let unfit = |bench: &mut Bench| {
        bench.receive(2, append(1, (2, 1), 2, &[]));
        let results = bench.results();
        let echo = results.last().and_then(|result| result.echo);
        echo.map(|echo| echo.features.disk_unfit)
    };
    assert_eq!(unfit(&mut bench), Some(false));
    bench.driver.set_disk_full(true);
    assert_eq!(unfit(&mut bench), Some(true));
    bench.driver.set_disk_full(false);
    assert_eq!(unfit(&mut bench), Some(false));
    bench.receive(2, append(1, (2, 1), 2, &[1]));
    for _ in 0..LONG / 100 {
        bench.pass(100);
        bench.receive(2, append(1, (2, 1), 2, &[]));
    }
    assert_eq!(unfit(&mut bench), Some(true), "it does not answer");
}

#[test]
fn stalled_follower_answers_heartbeats_beyond_its_log() {
    let mut bench = Bench::of_three(&[1]);
    bench.receive(2, append(1, (2, 1), 2, &[1]));
    bench.pass(options(1).election_timeout_ms / 2);
    bench.sent();
    // It has dropped entry 4 because of backpressure.
    let Message::AppendEntries(mut heartbeat) = append(1, (4, 1), 2, &[]) else {
        unreachable!("made so")
    };
    heartbeat.stamp.seq = 5;
    bench.receive(2, Message::AppendEntries(heartbeat));
    let results = bench.results();
    let said = results
        .iter()
        .map(|r| (r.rejected, r.last_index, r.echo.map(|echo| echo.seq)));
    assert!(said.eq([(0, 0, Some(5))]), "{results:?}");
}

#[test]
fn leader_is_out_of_space_without_a_majority_that_can_store() {
    let mut bench = Bench::leader_of_three(&[1]);
    pass(&mut bench, 100, [true, false]);
    assert!(!bench.driver.is_out_of_space());
    assert_eq!(bench.driver.transfer_target(0), Ok(2));
    pass(&mut bench, 100, [false; 2]);
    assert!(bench.driver.is_out_of_space());
    pass(&mut bench, 100, [false, true]);
    assert!(!bench.driver.is_out_of_space());
}

#[test]
fn full_follower_keeps_the_last_of_its_reserve_for_barriers() {
    let mut bench = Bench::of_three(&[1]);
    bench.driver.set_disk_full(true);
    bench.driver.set_disk_reserve(5000);
    for _ in 0..100 {
        let last = bench.driver.last_index();
        bench.receive(2, append(1, (last, 1), 2, &[1]));
    }
    let last = bench.driver.last_index();
    assert!((3..20).contains(&last), "{last}");
    let Message::AppendEntries(mut barrier) = append(2, (last, 1), 2, &[2]) else {
        unreachable!("made so")
    };
    barrier.entries[0].kind = dq_wire::EntryKind::Barrier;
    bench.receive(3, Message::AppendEntries(barrier));
    assert_eq!(bench.driver.last_index(), last + 1);
}
