//! A leaderless node diagnoses and reports the reason, and briefly holds requests for the leader.

use dq_fuzz::harness::{Harness, Setup, request, voters};
use dq_raft::testing::testutil;
use dq_raft::{AppendEntries, HeartbeatSeq, LogEntry, Message};
use dq_server::internals::node::ProbeResponse;
use dq_wire::Request;
use dq_wire::header::{PROTOCOL_V1, response_type};

/// Returns the probe response of a member that knows this leader and these voters.
fn response(leader: u64, ids: &[u64]) -> ProbeResponse {
    ProbeResponse {
        leader,
        members: voters(ids),
        ..ProbeResponse::default()
    }
}

/// Sends these entries from node 2 as leader of this term.
fn append_from_leader(harness: &mut Harness, term: u64, entries: Vec<LogEntry>) {
    let prev_index = entries.first().map_or(2, |first| first.index - 1);
    let message = AppendEntries {
        term,
        prev_index,
        prev_term: prev_index.min(1),
        leader_commit: 2,
        entries,
        stamp: HeartbeatSeq::default(),
    };
    harness.send_from_peer(2, &Message::AppendEntries(message));
    harness.turn();
}

/// Returns node 1 of three, following node 2.
fn follower() -> Harness {
    let mut harness = Harness::start(Setup::of(0, false));
    append_from_leader(&mut harness, 1, vec![change(1, &[2, 3])]);
    append_from_leader(&mut harness, 1, vec![change(2, &[1, 2, 3])]);
    assert_eq!(harness.machine.status().last_index, 2);
    harness
}

fn change(index: u64, ids: &[u64]) -> LogEntry {
    testutil::change(index, 1, &voters(ids))
}

fn reason(harness: &Harness) -> String {
    harness.machine.status().waits_because.unwrap_or_default()
}

#[test]
fn new_node_reports_waiting_to_be_added() {
    let mut harness = Harness::start(Setup::of(0, false));
    assert_eq!(reason(&harness), "");
    harness.pass(2_000);
    let text = reason(&harness);
    assert!(text.contains("waiting to be added"), "{text}");
}

#[test]
fn follower_names_missing_voters() {
    let mut harness = follower();
    assert!(!harness.respond_to_poll(|_| None), "it has a leader");
    // Two election timeouts, plus the delay before it probes.
    harness.pass(2_500);
    assert!(harness.respond_to_poll(|_| None), "it asks the others");
    let want = "no leader: 2 of 3 voters are needed; node 2 at 2 and node 3 at 3 do not respond";
    assert_eq!(reason(&harness), want);
    harness.pass(10_000);
    let waits = |id| (id == 3).then(|| response(0, &[1, 2, 3]));
    assert!(harness.respond_to_poll(waits), "it asks again");
    assert_eq!(reason(&harness), "", "there can be an election");
    append_from_leader(&mut harness, 9, Vec::new());
    assert_eq!(harness.machine.status().leader.map(|(id, _)| id), Some(2));
    assert_eq!(reason(&harness), "");
}

#[test]
fn removed_node_learns_of_removal_from_peers() {
    let mut harness = follower();
    harness.pass(2_500);
    assert!(harness.respond_to_poll(|_| Some(response(2, &[2, 3]))));
    let text = reason(&harness);
    assert!(
        text.starts_with("removed from its cluster: node 2 at 2"),
        "{text}"
    );
}

#[test]
fn removed_node_confirms_logged_removal() {
    let mut harness = follower();
    append_from_leader(&mut harness, 1, vec![change(3, &[2, 3])]);
    harness.pass(2_500);
    // A leader may have added it meanwhile.
    assert!(harness.respond_to_poll(|_| Some(response(2, &[1, 2, 3]))));
    assert_eq!(reason(&harness), "");
    harness.pass(10_000);
    assert!(harness.respond_to_poll(|_| Some(response(2, &[2, 3]))));
    let text = reason(&harness);
    assert!(text.starts_with("removed from its cluster"), "{text}");
}

#[test]
fn leader_request_waits_briefly_for_an_election() {
    for is_elected in [true, false] {
        let mut setup = Setup::of(0, false);
        setup.failure_detector = true;
        let mut harness = Harness::start(setup);
        append_from_leader(&mut harness, 1, vec![change(1, &[2, 3])]);
        append_from_leader(&mut harness, 1, vec![change(2, &[1, 2, 3])]);
        let heartbeat = |term| {
            Message::AppendEntries(AppendEntries {
                term,
                prev_index: 2,
                prev_term: 1,
                leader_commit: 2,
                entries: Vec::new(),
                stamp: HeartbeatSeq::FAST_HEARTBEAT,
            })
        };
        harness.send_from_peer(2, &heartbeat(1));
        harness.close(harness.connection_of(2).expect("it has connected"));
        harness.peer(2, false);

        let client = harness.connect();
        harness.send(client, &PROTOCOL_V1.to_le_bytes());
        harness.send(client, &request(&Request::Leader));
        harness.pass(600);
        assert!(harness.responses(client).is_empty());
        if is_elected {
            harness.send_from_peer(3, &heartbeat(2));
            harness.turn();
        } else {
            harness.pass(200);
        }
        assert_eq!(harness.responses(client), [response_type::SERVER]);
    }
}
