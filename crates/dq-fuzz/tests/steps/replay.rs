//! What a follower's reads wait for: the replay after a restart, but not its own disk.

use dq_fuzz::harness::{Harness, Setup, encoded, hello, request, voters};
use dq_raft::testing::testutil;
use dq_raft::{AppendEntries, EntryKind, HeartbeatSeq, LogEntry, Message, Payload, SnapshotMeta};
use dq_wire::BARRIER_PAYLOAD;
use dq_wire::batch::{Batch, Options, put_script};
use dq_wire::codes::wire::NOT_LEADER;
use dq_wire::header::{PROTOCOL_V1, response_type};
use dq_wire::request::Request;

/// Sends an append of node 2, which leads term 1.
fn append(harness: &mut Harness, prev_index: u64, leader_commit: u64, entries: Vec<LogEntry>) {
    let message = AppendEntries {
        term: 1,
        prev_index,
        prev_term: prev_index.min(1),
        leader_commit,
        entries,
        stamp: HeartbeatSeq::default(),
    };
    harness.send_from_peer(2, &Message::AppendEntries(message));
    harness.turn();
}

/// Returns node 1 of three after a restart, with two entries to replay.
fn restarted() -> Harness {
    let mut harness = Harness::start(Setup::of(0, false));
    for (index, ids) in [(1, &[2, 3][..]), (2, &[1, 2, 3])] {
        let change = testutil::change(index, 1, &voters(ids));
        append(&mut harness, index - 1, 2, vec![change]);
    }
    harness.restart();
    harness
}

/// Lets time pass with heartbeats that are ahead of the node's log, and so commit nothing.
fn hear_leader_for(harness: &mut Harness, seconds: u64) {
    for _ in 0..2 * seconds {
        append(harness, 100, 100, Vec::new());
        harness.pass(500);
    }
    assert_eq!(harness.machine.driver().leader_id(), 2);
}

/// Sends the head of a snapshot, and returns its connection.
fn begin_snapshot(harness: &mut Harness) -> u64 {
    let meta = SnapshotMeta {
        index: 90,
        term: 1,
        timestamp: 0,
        configuration: voters(&[1, 2, 3]),
        configuration_index: 2,
    };
    let head = encoded(&Message::InstallSnapshot { term: 1, meta }, 1 << 20);
    let stream = harness.connect_peer(2);
    harness.send(stream, &[hello(2), head].concat());
    stream
}

/// Connects a client that sends a query as HTTP's `level=none` does.
fn read_locally(harness: &mut Harness) -> u64 {
    read(harness, u32::MAX)
}

fn read(harness: &mut Harness, max_age_ms: u32) -> u64 {
    let (name, flags, vfs) = (b"app", 1, b"");
    let mut bytes = PROTOCOL_V1.to_le_bytes().to_vec();
    bytes.extend(request(&Request::Open { name, flags, vfs }));
    let options = Options {
        read_only: true,
        max_age_ms,
        ..Options::default()
    };
    let mut body = options.begin();
    put_script(&mut body, b"SELECT 1", []);
    let batch = Batch::decode(&body, true).expect("it is valid");
    batch.encode(&mut bytes);
    let id = harness.connect();
    harness.send(id, &bytes);
    harness.turn();
    id
}

const SERVED: [u8; 2] = [response_type::DB, response_type::RESULTS];

fn awaits_replay(harness: &Harness) -> bool {
    harness.machine.standing().awaits_replay
}

/// Returns a barrier of term 1.
fn barrier(index: u64) -> LogEntry {
    let payload = Payload::from(bytes::Bytes::from_static(&BARRIER_PAYLOAD));
    testutil::entry(index, 1, EntryKind::Barrier, payload)
}

#[test]
fn local_reads_wait_for_the_log_and_for_what_a_crash_has_taken_from_it() {
    let mut harness = restarted();
    hear_leader_for(&mut harness, 20);
    assert!(awaits_replay(&harness));
    append(&mut harness, 2, 2, Vec::new());
    assert!(awaits_replay(&harness), "a reader may have seen entry 3");
    assert_eq!(harness.tell_read_index(3), 1);
    let client = read_locally(&mut harness);
    assert_eq!(harness.responses(client), [response_type::DB]);
    append(&mut harness, 2, 3, vec![barrier(3)]);
    assert!(!awaits_replay(&harness));
    assert_eq!(harness.responses(client), [response_type::RESULTS]);

    // From now on they need no leader.
    (0..40).for_each(|_| harness.pass(500));
    let alone = read_locally(&mut harness);
    assert_eq!(harness.responses(alone), SERVED);
}

#[test]
fn local_reads_wait_for_a_snapshot_however_long_it_takes() {
    let mut harness = restarted();
    hear_leader_for(&mut harness, 2);
    let stream = begin_snapshot(&mut harness);
    hear_leader_for(&mut harness, 20);
    assert!(awaits_replay(&harness));
    harness.close(stream);
    hear_leader_for(&mut harness, 1);
    assert!(awaits_replay(&harness));
}

#[test]
fn read_does_not_wait_for_the_followers_disk() {
    let mut harness = restarted();
    append(&mut harness, 2, 2, Vec::new());
    harness.tell_read_index(2);
    harness.defer_disk = true;
    append(&mut harness, 2, 3, vec![barrier(3), barrier(4)]);
    assert_eq!(harness.machine.status().applied_index, 2, "nothing reads");
    let client = read(&mut harness, 0);
    assert_eq!(harness.tell_read_index(4), 1);
    assert_eq!(
        harness.machine.status().applied_index,
        3,
        "entry 4 is not committed"
    );
    assert_eq!(harness.responses(client), [response_type::DB]);
    append(&mut harness, 4, 4, Vec::new());
    assert_eq!(harness.responses(client), [response_type::RESULTS]);
    assert_eq!(harness.machine.driver().applied_index(), 2);
    harness.settle();
    assert_eq!(harness.machine.driver().applied_index(), 4);
}

#[test]
fn clients_are_referred_to_the_leader_that_sends_a_snapshot() {
    let referred = [(response_type::DB, 0), (response_type::FAILURE, NOT_LEADER)];
    let mut harness = restarted();
    hear_leader_for(&mut harness, 1);
    let early = read_locally(&mut harness);
    begin_snapshot(&mut harness);
    hear_leader_for(&mut harness, 10);
    assert_eq!(harness.results(early), referred);
    let late = read_locally(&mut harness);
    assert_eq!(harness.results(late), referred);

    // Without a leader, the old data is no answer either.
    for _ in 0..20 {
        harness.pass(500);
    }
    let alone = read_locally(&mut harness);
    harness.pass(5000);
    assert_eq!(harness.results(alone), referred);
}
