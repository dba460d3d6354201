//! Page deltas: which commits get them, corrupt ones, and purging them.

use bytes::Bytes;
use dq_fuzz::deltas::EXAMPLE;
use dq_fuzz::harness::{Harness, Setup};
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{AppendEntries, EntryKind, HeartbeatSeq, Message};
use dq_wire::{HostReport, encode_frames_header};

use crate::regressions::{append, follower};

fn leader() -> Harness {
    Harness::start(Setup {
        page_deltas: true,
        ..Setup::of(0, true)
    })
}

/// Returns a follower that has been sent the example's base, and then this command.
fn follower_after(command: Vec<u8>) -> Harness {
    let mut harness = follower();
    let mut base = encode_frames_header(b"d", 0, [1, 2]);
    base.extend(EXAMPLE.before.pages().flat_map(|page| page.bytes()));
    for (index, command) in [(3, base), (4, command)] {
        append(
            &mut harness,
            index,
            EntryKind::Command,
            Bytes::from(command).into(),
        );
    }
    harness
}

#[test]
fn leader_writes_whole_pages_where_deltas_do_not_help() {
    let mut harness = leader();
    let id = harness.client("d");
    for (sql, has_spilled, has_deltas) in [
        ("CREATE TABLE t (a)", false, false),
        ("INSERT INTO t VALUES (1)", false, true),
        ("INSERT INTO t VALUES (randomblob(60000))", false, false),
        ("INSERT INTO t VALUES (zeroblob(60000))", false, true),
        ("DELETE FROM t", true, false),
        ("VACUUM", false, true),
    ] {
        harness.machine.set_host(HostReport::default(), has_spilled);
        harness.write(id, sql);
        let driver = harness.machine.driver();
        let entry = driver.entry(driver.last_index()).expect("it is cached");
        assert_eq!(entry.has_deltas(), has_deltas, "{sql}");
        assert_eq!(harness.machine.levels().writes_page_deltas, !has_spilled);
        harness.check_restart();
    }
}

#[test]
fn corrupt_deltas_stop_the_node_and_change_nothing() {
    for (at, why) in [
        (16, "the database differs from the leader's"),
        (24, "its page deltas do not produce the leader's data"),
        (35, "malformed page count"),
        (42, "the delta of page 1 is corrupt"),
    ] {
        let mut command = EXAMPLE.command.clone();
        command[at] ^= 1;
        let harness = follower_after(command);
        let fatal = harness.fatal.as_ref().expect(why);
        assert!(
            fatal.starts_with("entry 4: ") && fatal.contains(why),
            "{fatal}"
        );
        let (_, version) = harness.machine.databases().next().expect("it exists");
        assert!(version.pages().eq(EXAMPLE.before.pages()));
    }
}

#[test]
fn follower_purges_deltas_only_under_the_next_leader() {
    let mut harness = follower_after(EXAMPLE.command.clone());
    for (term, deltas_term, snapshots) in [(1, Some(1), 0), (2, None, 1)] {
        let heartbeat = Message::AppendEntries(AppendEntries {
            term,
            prev_index: 4,
            prev_term: 1,
            leader_commit: 4,
            entries: Vec::new(),
            stamp: HeartbeatSeq::default(),
        });
        for _ in 0..20 {
            harness.send_from_peer(2, &heartbeat);
            harness.pass(harness.machine.driver().election_timeout_ms() / 2);
            harness.settle();
        }
        assert_eq!(harness.machine.driver().deltas_term(), deltas_term);
        assert_eq!(harness.machine.counters().snapshots_written, snapshots);
    }
    let (_, version) = harness.machine.databases().next().expect("it exists");
    assert!(version.pages().eq(EXAMPLE.after.pages()));
}

#[test]
fn idle_sole_voter_purges_deltas_after_a_restart_without_them() {
    let mut before = leader();
    let id = before.client("d");
    before.write(id, "CREATE TABLE t (a)");
    before.write(id, "INSERT INTO t VALUES (1)");
    let files = before.files();
    let disk = SimDisk::with_files(files.iter().map(|(name, bytes)| (&name[..], bytes.clone())));
    let mut after = Harness::open(disk, Setup::of(0, true), 0).expect("it starts");
    assert!(after.machine.driver().deltas_term().is_some());
    after.pass(5 * after.machine.driver().election_timeout_ms());
    assert_eq!(after.reopened().machine.driver().deltas_term(), None);
    assert_eq!(after.reopened().contents(), before.contents());
}
