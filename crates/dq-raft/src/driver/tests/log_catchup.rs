//! Followers that need evicted entries.

use dq_wire::Role;

use super::bench::*;
use crate::driver::{Driver, Effect};
use crate::log::cache::Trailing;
use crate::message::*;
use crate::testing::testutil::*;
use crate::types::{DiskOp, LogEntry, LogRange};

/// The size of a command in these tests, in bytes.
const SIZE: usize = 300_000;

const NO_TRAILING: Trailing = Trailing::new(0, 0);

fn big(number: u8) -> crate::types::Payload {
    payload(vec![number; SIZE])
}

/// Returns the term 2 leader of three, whose first entry is 2. With node 3's help it has applied `count` further
/// commands, and it keeps about two payloads in memory.
fn leader(count: u8) -> Bench {
    let mut bench = Bench::of(with_log_limit(2 * SIZE as u64, log(&voters(3), &[])));
    bench.elect();
    bench.acknowledge(2, 2);
    bench.durable();
    for number in 1..=count {
        let index = bench.propose_payload(big(number));
        bench.durable();
        bench.acknowledge(3, index);
    }
    assert_eq!(bench.applied.len(), 2 + usize::from(count));
    bench.sent();
    bench
}

/// Returns [`leader`] just after node 2, which has been away since the term's first entry, has responded.
fn leader_of_lagging(count: u8) -> Bench {
    let mut bench = leader(count);
    bench.driver.unreachable(2);
    bench.pass(60);
    bench.sent();
    bench.receive(2, rejected(2, 2 + u64::from(count), 2));
    bench
}

/// Returns the ranges requested from disk since the last call.
fn asked(bench: &mut Bench) -> Vec<LogRange> {
    let others = std::mem::take(&mut bench.others);
    let range = |effect| match effect {
        Effect::ReadLog(range) => Some(range),
        _ => None,
    };
    others.into_iter().filter_map(range).collect()
}

/// Reads a range of entries from the disk operations so far.
fn read(bench: &mut Bench, range: LogRange) -> Vec<LogEntry> {
    let appended = bench.ops().filter_map(|op| match op {
        DiskOp::Append { entries } => Some(entries),
        _ => None,
    });
    let wanted = |entry: &&LogEntry| (range.first..=range.last).contains(&entry.index);
    appended.flatten().filter(wanted).cloned().collect()
}

fn give(bench: &mut Bench, range: LogRange, entries: Option<Vec<LogEntry>>) {
    bench.input(|driver, now| driver.log_read(now, range, entries));
}

#[test]
fn eviction_bounds_memory() {
    let bench = leader(20);
    assert!(bench.driver.log_bytes() < 3 * SIZE as u64);
    assert_eq!(bench.driver.term_at(5), Some(2));
    assert!(bench.driver.entry(5).is_none());
    assert!(bench.driver.entry(22).is_some());
}

#[test]
fn eviction_waits_until_durable_and_applied() {
    let mut bench = leader(4);
    for number in 5..15 {
        bench.propose_payload(big(number));
    }
    let in_memory = |bench: &Bench| (7..=16).all(|index| bench.driver.entry(index).is_some());
    assert!(in_memory(&bench));
    bench.durable();
    assert!(in_memory(&bench), "durable here and nowhere else");
    bench.acknowledge(3, 16);
    assert!(bench.driver.entry(7).is_none());
    assert!(bench.driver.log_bytes() < 3 * SIZE as u64);
}

#[test]
fn lagging_follower_is_served_from_disk() {
    let mut bench = leader_of_lagging(20);
    let mut have = 2;
    let mut reads = 0;
    for _ in 0..100 {
        for range in asked(&mut bench) {
            reads += 1;
            let entries = read(&mut bench, range);
            let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
            assert!(bytes <= 1 << 20, "a message at a time");
            give(&mut bench, range, Some(entries));
            assert!(bench.driver.log_bytes() < 3 * SIZE as u64, "lent, not kept");
        }
        for append in bench.appends_to(2) {
            if append.prev_index != have {
                continue; // a heartbeat further on
            }
            for entry in &append.entries {
                let number = (entry.index - 2) as u8;
                assert_eq!(entry.payload, big(number));
            }
            have = append.end();
        }
        bench.acknowledge(2, have);
        if have == 22 {
            break;
        }
    }
    assert_eq!(have, 22);
    assert!(reads >= 6, "{reads} reads of at most a MiB");
    assert!(!bench.wants_snapshot());
}

#[test]
fn disk_reads_do_not_block_other_messages() {
    let mut bench = leader_of_lagging(20);
    assert_eq!(asked(&mut bench).len(), 1);
    bench.sent();
    bench.pass(60);
    assert!(!bench.appends_to(2).is_empty(), "a heartbeat");
    // However often raft-rs asks, the entries are requested once.
    bench.acknowledge(2, 2);
    bench.pass(200);
    assert_eq!(asked(&mut bench), []);
    bench.propose(99);
    bench.durable();
    bench.acknowledge(3, 23);
    assert_eq!(bench.driver.commit_index(), 23);
}

#[test]
fn disk_reads_respect_send_window() {
    let mut bench = leader_of_lagging(60);
    let mut sent = 0;
    let mut have = 2;
    for _ in 0..100 {
        for range in asked(&mut bench) {
            let entries = read(&mut bench, range);
            give(&mut bench, range, Some(entries));
        }
        for append in bench.appends_to(2) {
            let bytes: usize = append.entries.iter().map(|e| e.payload.len()).sum();
            sent += bytes;
            if have == 2 && append.prev_index == 2 {
                // The first response makes raft-rs pipeline. After that, node 2 is silent.
                have = append.end();
                bench.acknowledge(2, have);
            }
        }
    }
    assert!(sent > 4 << 20, "{sent}");
    assert!(sent < 12 << 20, "{sent}");
}

#[test]
fn unreadable_entries_fall_back_to_snapshot() {
    let mut bench = leader(20);
    let trailing = Trailing::new(100, u64::MAX);
    let old = snapshot(3, 2, &voters(3));
    bench.driver.snapshot_taken(old, trailing);
    bench.driver.unreachable(2);
    bench.pass(60);
    bench.receive(2, rejected(2, 22, 2));
    let range = asked(&mut bench)[0];
    assert_eq!((range.first, range.last), (3, 5));
    give(&mut bench, range, None);
    assert!(
        bench.wants_snapshot(),
        "the old one ends where nothing can be read"
    );
    let meta = snapshot(22, 2, &voters(3));
    bench.snapshot_taken(&meta, trailing);
    bench.pass(60);
    bench.sent();
    bench.receive(2, rejected(2, 22, 2));
    assert!(bench.sent().contains(&(2, install(2, &meta))));
}

#[test]
fn silent_follower_behind_snapshot_gets_heartbeats() {
    let mut bench = Bench::leader_of_three(&[]);
    bench.acknowledge(2, 2);
    // More than may be in flight to node 2, which receives it all but never responds.
    let mut last = 0;
    for number in 0..300 {
        last = bench.propose(number);
        bench.durable();
        bench.acknowledge(3, last);
    }
    bench.pass(400);
    bench.acknowledge(3, last);
    let meta = snapshot(last, 2, &voters(3));
    bench.snapshot_taken(&meta, NO_TRAILING);
    bench.sent();
    bench.pass(60);
    let heartbeats = bench.appends_to(2);
    assert!(!heartbeats.is_empty(), "or it would be forgotten forever");
    for _ in 0..3 {
        bench.receive(2, rejected(2, last, 2));
        bench.pass(60);
    }
    assert!(installs(&mut bench) > 0, "it has missed too much");
}

/// Returns a leader whose follower 2 is being sent a snapshot at 22.
fn sending() -> Bench {
    let mut bench = leader(20);
    let meta = snapshot(22, 2, &voters(3));
    bench.driver.snapshot_taken(meta, NO_TRAILING);
    bench.driver.unreachable(2);
    bench.pass(60);
    bench.sent();
    bench.receive(2, rejected(2, 22, 2));
    assert_eq!(installs(&mut bench), 1);
    bench
}

fn installs(bench: &mut Bench) -> usize {
    let sent = bench.sent();
    let install = |(to, message): &&(u64, Message)| {
        *to == 2 && matches!(message, Message::InstallSnapshot { .. })
    };
    sent.iter().filter(install).count()
}

/// Advances time by `count` seconds, while both followers answer heartbeats.
fn seconds(bench: &mut Bench, count: u64, mut each: impl FnMut(&mut Bench)) -> usize {
    let mut sent = 0;
    for _ in 0..count * 20 {
        bench.pass(50);
        bench.receive(2, rejected(2, 22, 2));
        bench.acknowledge(3, 22);
        if bench.now.is_multiple_of(1000) {
            each(bench);
        }
        sent += installs(bench);
    }
    sent
}

#[test]
fn snapshot_with_progress_never_times_out() {
    let mut bench = sending();
    bench.now = bench.now.next_multiple_of(1000);
    let again = seconds(&mut bench, 300, |bench| {
        assert!(bench.driver.snapshot_progress(bench.now, 2));
    });
    assert_eq!(again, 0, "a slow transfer is not restarted");
    bench.driver.snapshot_sent(2, true);
    assert_eq!(seconds(&mut bench, 25, |_| {}), 0, "it installs");
    bench.acknowledge(2, 22);
    assert_eq!(bench.matched(2), 22);
    let now = bench.now;
    assert!(!bench.driver.snapshot_progress(now, 2), "no follower waits");
}

/// Returns a leader that has a spare and a fully compacted log, and its last index.
fn with_spare_and_snapshot() -> (Bench, u64) {
    let servers = configuration(&[(1, Role::Voter), (2, Role::Spare)]);
    let mut bench = Bench::sole_leader(&servers, &[1; 20]);
    let last = bench.driver.last_index();
    let meta = snapshot(last, bench.driver.term_at(last).unwrap(), &servers);
    bench.driver.snapshot_taken(meta, NO_TRAILING);
    (bench, last)
}

#[test]
fn promotion_waits_for_slow_snapshot() {
    let (mut bench, last) = with_spare_and_snapshot();
    let token = bench.begin(|driver, now| driver.assign(now, 2, Role::Voter));
    // It is sent a snapshot once it has responded twice.
    bench.receive(2, rejected(2, last, 0));
    bench.pass(60);
    bench.receive(2, rejected(2, last, 0));
    assert_eq!(installs(&mut bench), 1);
    for _ in 0..200 {
        bench.pass(1000);
        bench.receive(2, rejected(2, last, 0));
        assert!(bench.driver.snapshot_progress(bench.now, 2));
        assert_eq!(bench.driver.promoting(), Some(2));
    }
    bench.driver.snapshot_sent(2, true);
    bench.acknowledge(2, last);
    bench.durable();
    bench.acknowledge(2, last + 1);
    let result = Ok(());
    let done = Effect::ChangeDone { token, result };
    assert!(bench.others.contains(&done), "{:?}", bench.others);
}

#[test]
fn snapshot_can_be_first_message() {
    let (mut bench, last) = with_spare_and_snapshot();
    bench.begin(|driver, now| driver.assign(now, 2, Role::Voter));
    bench.sent();
    bench.propose(1);
    assert_eq!(installs(&mut bench), 1);
    // Its own log may continue past the snapshot, with entries from another leader.
    bench.acknowledge(2, last + 1);
    assert_eq!(bench.matched(2), 0);
    bench.pass(60);
    bench.acknowledge(2, last);
    let appends = bench.appends_to(2);
    let sent = appends.iter().find(|append| !append.entries.is_empty());
    assert_eq!(sent.map(|append| append.prev_index), Some(last));
    assert_eq!(bench.driver.promoting(), Some(2));
    let end = bench.driver.last_index();
    assert_eq!(end, last + 1, "no vote before it has that entry");
    bench.acknowledge(2, last + 1);
    assert_eq!(bench.driver.last_index(), last + 2);
    assert_eq!(bench.matched(2), last + 1, "it keeps its progress");
}

#[test]
fn snapshot_without_progress_is_resent() {
    let mut bench = sending();
    assert_eq!(seconds(&mut bench, 25, |_| {}), 0);
    assert!(seconds(&mut bench, 10, |_| {}) > 0);
}

#[test]
fn snapshot_is_resent_soon_after_rejection() {
    let mut bench = sending();
    // A rejection, as after a full disk. A numbered response with the same index would be to a heartbeat.
    bench.receive(2, result(2, 22, 2, Some(HeartbeatAck::default())));
    bench.driver.snapshot_sent(2, true);
    let heartbeat = result(2, 22, 2, plain_echo(1, 0));
    bench.pass(60);
    bench.receive(2, heartbeat.clone());
    assert_eq!(installs(&mut bench), 1);
    bench.receive(2, heartbeat.clone());
    bench.driver.snapshot_sent(2, true);
    bench.pass(60);
    bench.receive(2, heartbeat.clone());
    assert_eq!(installs(&mut bench), 0, "it installs");
}

#[test]
fn mismatched_entries_from_disk_are_not_sent() {
    let mut bench = leader_of_lagging(20);
    let range = asked(&mut bench)[0];
    let mut entries = read(&mut bench, range);
    entries[0].term = 1;
    bench.sent();
    give(&mut bench, range, Some(entries));
    let appends = bench.appends_to(2);
    assert!(appends.iter().all(|append| append.entries.is_empty()));
    // Nor is anything sent that was not requested.
    let entries = read(&mut bench, range);
    give(&mut bench, range, Some(entries));
    assert_eq!(bench.sent(), []);
}

#[test]
fn entries_read_for_an_ended_leadership_are_dropped() {
    let mut bench = leader_of_lagging(20);
    let range = asked(&mut bench)[0];
    bench.input(Driver::step_down);
    bench.sent();
    let entries = read(&mut bench, range);
    give(&mut bench, range, Some(entries));
    assert_eq!(bench.sent(), []);
    assert!(bench.driver.log_bytes() < 3 * SIZE as u64);
}
