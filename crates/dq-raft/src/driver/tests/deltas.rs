//! Entries with page deltas, which C dqlite cannot apply.

use dq_wire::EntryKind;
use dq_wire::command::encode_deltas;

use super::bench::*;
use crate::message::*;
use crate::testing::testutil::*;

/// Returns the acknowledgement of a dq node that does not advertise deltas.
fn without_deltas() -> Option<HeartbeatAck> {
    let mut echo = dq()?;
    echo.features.deltas = false;
    Some(echo)
}

fn propose_deltas(bench: &mut Bench) -> u64 {
    bench.propose_payload(payload(encode_deltas(b"db", (0, 0), [].into_iter())))
}

fn commit(bench: &mut Bench, index: u64) {
    bench.durable();
    bench.receive(3, result(2, 0, index, dq()));
    assert_eq!(bench.driver.applied_index(), index);
}

#[test]
fn deltas_wait_for_every_member() {
    let mut bench = Bench::of_three(&[]);
    bench.elect();
    commit(&mut bench, 2);
    assert_eq!(bench.driver.not_known_to_read_deltas(), Some((2, false)));
    for echo in [None, dq(), without_deltas()] {
        bench.receive(2, result(2, 0, 2, echo));
        let expected = (echo != dq()).then_some((2, true));
        assert_eq!(bench.driver.not_known_to_read_deltas(), expected);
    }
}

#[test]
fn deltas_go_on_without_a_member_that_an_earlier_leader_wrote_them_for() {
    for has_joined_since in [false, true] {
        let mut recovered = bootstrapped(&voters(3));
        let deltas = payload(encode_deltas(b"db", (0, 0), [].into_iter()));
        recovered
            .entries
            .push(entry(2, 1, EntryKind::Command, deltas));
        recovered
            .entries
            .extend(has_joined_since.then(|| change(3, 1, &voters(3))));
        let mut bench = Bench::new(recovered);
        bench.elect();
        let last = bench.driver.last_index();
        commit(&mut bench, last);
        let expected = has_joined_since.then_some((2, false));
        assert_eq!(bench.driver.not_known_to_read_deltas(), expected);
        bench.receive(2, result(2, 0, last, without_deltas()));
        assert_eq!(bench.driver.not_known_to_read_deltas(), Some((2, true)));
    }
}

#[test]
fn replaced_member_gets_the_existing_snapshot_instead_of_deltas() {
    for echo in [None, without_deltas(), dq()] {
        let mut bench = Bench::leader_of_three(&[]);
        bench.receive(2, result(2, 0, 2, dq()));
        bench.driver.unreachable(2);
        bench.driver.connected(2);
        let last = propose_deltas(&mut bench);
        commit(&mut bench, last);
        let meta = snapshot(last, 2, &voters(3));
        bench.snapshot_taken(&meta, ALL_TRAILING);
        for _ in 0..3 {
            bench.pass(60);
            bench.receive(2, result(2, last, 2, echo));
        }
        let sent = bench.sent();
        let has_deltas = |sent: &(u64, Message)| match sent {
            (2, Message::AppendEntries(append)) => append.entries.iter().any(|e| e.has_deltas()),
            _ => false,
        };
        assert_eq!(sent.iter().any(has_deltas), echo == dq());
        assert_eq!(sent.contains(&(2, install(2, &meta))), echo != dq());
        assert!(!bench.wants_snapshot());
    }
}

#[test]
fn purge_covers_the_whole_segment_of_the_last_deltas() {
    let mut bench = Bench::leader_of_three(&[]);
    let purge = |bench: &mut Bench| {
        bench.others.clear();
        bench.input(|driver, _| driver.purge_deltas());
        (bench.wants_snapshot(), bench.driver.deltas_term())
    };
    let (deltas, later) = (propose_deltas(&mut bench), bench.propose(1));
    for index in [deltas, later] {
        assert_eq!(purge(&mut bench), (false, Some(2)), "it is not applied");
        commit(&mut bench, index);
        assert_eq!(purge(&mut bench), (true, Some(2)));
        bench.snapshot_taken(&snapshot(index, 2, &voters(3)), ALL_TRAILING);
    }
    assert_eq!(purge(&mut bench), (false, None));
    assert_eq!(bench.driver.log_begins_after(), later);
}
