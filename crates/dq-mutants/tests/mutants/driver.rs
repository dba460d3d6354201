//! Mutants that can be caught with a single driver.

use dq_raft::testing::testutil::{bootstrapped, options, peer, voters};
use dq_raft::{AppendEntries, Driver, Effect, HeartbeatSeq, Message, RaftRole, Recovered};

use crate::{cases, is_found};

cases! {
    sole_voter_ignores_leader: ElectDespiteLeader => |mutant| {
        is_found(mutant, 1, |_| elects_itself().then(|| "it leads".to_owned()));
    };
    new_node_skips_inquiry: AskNoLeader => |mutant| {
        is_found(mutant, 1, |_| (!asks_its_leader()).then(|| "no request to the leader".to_owned()));
    };
    suspicion_while_the_disk_is_busy: SuspectBeforeDurable => |mutant| {
        is_found(mutant, 1, |_| stands_after_crash(None, false).then(|| "it stands".to_owned()));
    };
    suspicion_with_a_partial_log: SuspectWithoutLog => |mutant| {
        is_found(mutant, 1, |_| stands_after_crash(Some((5, 9)), true).then(|| "it stands".to_owned()));
    };
}

/// Delivers a heartbeat from a leader of term 5.
fn hear_leader(driver: &mut Driver) {
    let heartbeat = AppendEntries {
        term: 5,
        prev_index: 9,
        prev_term: 4,
        leader_commit: 9,
        entries: Vec::new(),
        stamp: HeartbeatSeq::default(),
    };
    let heard = driver.receive(1, &peer(2), Message::AppendEntries(heartbeat));
    heard.expect("a heartbeat");
}

/// Returns whether a follower stands for election as soon as it sees its leader crash.
fn stands_after_crash(lost_log: Option<(u64, u64)>, disk_works: bool) -> bool {
    let recovered = Recovered {
        lost_log,
        ..bootstrapped(&voters(3))
    };
    let driver = Driver::new(options(1), recovered).expect("a log");
    let mut driver = driver.with_failure_detector();
    driver.start(0);
    let heartbeat = Message::AppendEntries(AppendEntries {
        term: 5,
        prev_index: 9,
        prev_term: 5,
        leader_commit: 9,
        entries: Vec::new(),
        stamp: HeartbeatSeq::FAST_HEARTBEAT,
    });
    // A node that has lost its log ignores leaders at first.
    for now in (0..=1000).step_by(100) {
        let heard = driver.receive(now, &peer(2), heartbeat.clone());
        heard.expect("a heartbeat");
    }
    assert_eq!(driver.leader_id(), 2);
    if disk_works {
        driver.durable(u64::MAX);
    }
    driver.stream_closed(1000, 2);
    driver.dial_failed(2);
    (1000..1010).for_each(|now| driver.tick(now));
    driver.role() == RaftRole::PreCandidate
}

/// Returns whether a node without a log asks its first leader if it is a voter.
fn asks_its_leader() -> bool {
    let driver = Driver::new(options(1), Recovered::default()).expect("no log");
    let mut driver = driver.with_inquiry();
    driver.start(0);
    hear_leader(&mut driver);
    driver.inquiry().is_some_and(|leader| leader.id == 2)
}

/// Returns whether a node whose log lists it as sole voter elects itself, even though a leader of a later term has
/// contacted it.
///
/// Its directory predates the other members. Restoring it breaks this node's guarantees, so a whole-cluster check is
/// not possible.
fn elects_itself() -> bool {
    let mut driver = Driver::new(options(1), bootstrapped(&voters(1))).expect("a log");
    driver.start(0);
    hear_leader(&mut driver);
    let mut effects = Vec::new();
    driver.ready(&mut effects);
    for effect in effects {
        if let Effect::Persist(persist) = effect {
            driver.durable(persist.id);
        }
    }
    driver.tick(2);
    driver.role() == RaftRole::Leader
}
