//! Boundary values in every numeric field of every message, from members and non-members. Afterwards the cluster must
//! still elect a leader and commit, including after a restart.

use dq_raft::testing::cluster::*;
use dq_raft::testing::rng::Rng;
use dq_raft::testing::testutil::*;
use dq_raft::*;

const LIMITS: [u64; 17] = [
    0,
    1,
    (1 << 31) - 1,
    1 << 31,
    (1 << 32) - 1,
    1 << 32,
    (1 << 62) - 1,
    1 << 62,
    (1 << 63) - 1,
    1 << 63,
    LEAP_END,
    LEAP_END + STEP + 1,
    FOLLOWED_END,
    TERM_END - 1,
    TERM_END,
    u64::MAX - 1,
    u64::MAX,
];

/// An id that is in no configuration.
const NON_MEMBER: u64 = 99;

const ALL: [u64; 3] = [1, 2, 3];

/// A numeric field of a message.
enum Number<'a> {
    Long(&'a mut u64),
    Short(&'a mut u32),
    /// A 31-bit field.
    Sequence(&'a mut u32),
}

/// Returns all numeric fields of a message. The patterns are exhaustive, so that a new field breaks the build here.
fn numbers(message: &mut Message) -> Vec<Number<'_>> {
    use Number::{Long, Sequence, Short};
    match message {
        Message::AppendEntries(AppendEntries {
            term,
            prev_index,
            prev_term,
            leader_commit,
            entries,
            stamp: HeartbeatSeq { seq, release: _ },
        }) => {
            let mut all = vec![Long(term), Long(prev_index), Long(prev_term)];
            all.extend([Long(leader_commit), Sequence(seq)]);
            for LogEntry {
                index,
                term,
                kind: _,
                payload: _,
            } in entries
            {
                all.extend([Long(index), Long(term)]);
            }
            all
        }
        Message::AppendEntriesResult(AppendEntriesResult {
            term,
            rejected,
            last_index,
            echo,
        }) => {
            let mut all = vec![Long(term), Long(rejected), Long(last_index)];
            if let Some(HeartbeatAck { seq, lease_ms, .. }) = echo {
                all.extend([Sequence(seq), Short(lease_ms)]);
            }
            all
        }
        Message::RequestVote(RequestVote {
            term,
            candidate,
            last_index,
            last_term,
            disrupt_leader: _,
            pre_vote: _,
        }) => vec![
            Long(term),
            Long(candidate),
            Long(last_index),
            Long(last_term),
        ],
        Message::RequestVoteResult(RequestVoteResult {
            term,
            granted: _,
            pre_vote: _,
            own_term: _,
        }) => vec![Long(term)],
        Message::InstallSnapshot {
            term,
            meta:
                SnapshotMeta {
                    index,
                    term: last_term,
                    timestamp: _, // the receiver's
                    configuration: _,
                    configuration_index,
                },
        } => vec![
            Long(term),
            Long(index),
            Long(last_term),
            Long(configuration_index),
        ],
        Message::TimeoutNow {
            term,
            last_index,
            last_term,
        } => vec![Long(term), Long(last_index), Long(last_term)],
        Message::ReadLease(m) => vec![Long(&mut m.term), Long(&mut m.index), Long(&mut m.time)],
    }
}

/// Returns one message of each kind that matches a log ending at `last`, in a term that no node has reached.
fn messages(from: u64, term: u64, last: (u64, u64)) -> Vec<Message> {
    let echo = plain_echo(1, 1);
    vec![
        append(term, last, last.0, &[term]),
        result(last.1, 0, last.0, echo),
        result(last.1, last.0, last.0, echo),
        ask(from, term, last, false, true),
        ask(from, term, last, true, false),
        refusal(term, false),
        refusal(term, true),
        install(term, &snapshot(last.0, last.1, &voters(3))),
        timeout_now(last.1, last.0, last.1),
    ]
}

/// Requires that these nodes apply a new entry in time.
#[track_caller]
fn must_commit(cluster: &mut Cluster, ids: &[u64], when: &str) {
    let done = (0..40).any(|_| {
        cluster.run(500);
        cluster.propose(1).is_some_and(|last| {
            cluster.run_until(500, |n| ids.iter().all(|id| n.applied(*id) >= last))
        })
    });
    if !done {
        let states: String = ids.iter().map(|id| cluster.describe(*id)).collect();
        panic!("nothing is committed {when}:{states}");
    }
}

/// Starts three voters, some of them C dqlite nodes, and has them commit an entry.
fn working(c_nodes: &[u64]) -> Cluster {
    let plan = Plan {
        has_forgeries: true,
        ..Plan::calm(3).with_c_nodes(c_nodes)
    };
    let mut cluster = Cluster::new(plan, Rng::new(1));
    must_commit(&mut cluster, &ALL, "at first");
    cluster
}

fn restart_all(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.crash(id, true);
    }
    cluster.heal();
}

/// Returns whether a message lies about the log's history, as opposed to merely holding an extreme number. No node can
/// detect such a lie. An append is defused by dropping its entries and keeping its other fields.
fn forges_history(message: &mut Message, driver: &Driver, may_append: bool) -> bool {
    match message {
        // A leader's commit index is final, whereas an uncommitted entry is a history that could have happened.
        Message::AppendEntries(append) => {
            if append.leader_commit > driver.last_index() || !may_append {
                append.entries.clear();
            }
            false
        }
        Message::InstallSnapshot { meta, .. } => {
            meta.index <= driver.last_index() && driver.term_at(meta.index) != Some(meta.term)
        }
        _ => false,
    }
}

/// Puts each boundary value into one field of one kind of message, and requires progress after each.
fn try_limits(from: u64, kind: usize, field: usize, led: bool) {
    for limit in LIMITS {
        for to in (1..=3).filter(|to| *to != from) {
            // Use a new cluster each time, since two false claims about what is committed would contradict each other.
            let mut cluster = working(&[]);
            let leader = cluster.leader();
            if !led {
                restart_all(&mut cluster);
            }
            let driver = cluster.driver(to);
            let last = driver.last_index();
            let last = (last, driver.term_at(last).expect("the last one"));
            let term = driver.term();
            let mut message = messages(from, term + 1000, last).swap_remove(kind);
            match numbers(&mut message).swap_remove(field) {
                Number::Long(number) => *number = limit,
                Number::Short(number) => *number = limit as u32,
                Number::Sequence(number) => *number = limit as u32 & (u32::MAX >> 1),
            }
            if forges_history(&mut message, cluster.driver(to), led || from != NON_MEMBER) {
                continue;
            }
            let text = format!("{message:?} from {from} to {to}");
            // A message may also be refused as malformed.
            let _ = cluster.deliver(to, from, message);
            if led && from == NON_MEMBER {
                must_commit(&mut cluster, &ALL, &format!("after {text}"));
                assert_eq!(cluster.leader(), leader, "{text}");
                assert_eq!(cluster.driver(to).term(), term, "{text}");
            }
            must_commit(&mut cluster, &ALL, &format!("after {text}"));
            restart_all(&mut cluster);
            must_commit(&mut cluster, &ALL, &format!("after {text} and a restart"));
        }
    }
}

fn try_all(from: u64, led: bool) {
    for (kind, message) in messages(from, 1000, (2, 1)).iter_mut().enumerate() {
        for field in 0..numbers(message).len() {
            try_limits(from, kind, field, led);
        }
    }
}

#[test]
fn member_extremes_do_not_block_commits() {
    try_all(2, true);
}

#[test]
fn member_extremes_do_not_block_elections() {
    try_all(2, false);
}

#[test]
fn non_member_extremes_do_not_depose_leader() {
    try_all(NON_MEMBER, true);
}

#[test]
fn non_member_extremes_do_not_block_elections() {
    try_all(NON_MEMBER, false);
}

#[test]
fn sole_voter_follows_unknown_leader() {
    let mut cluster = Cluster::of_voters(1, 1);
    must_commit(&mut cluster, &[1], "at first");
    let beat = append(cluster.driver(1).term() + 1, (100, 1), 0, &[]);
    let heard = cluster.deliver(1, NON_MEMBER, beat);
    assert_eq!((heard, cluster.leader()), (Ok(()), None));
}

fn ask_for_term(cluster: &mut Cluster, to: u64, from: u64, term: u64) {
    let _ = cluster.deliver(to, from, ask(from, term, (1 << 20, 1), false, true));
}

#[test]
fn returning_node_catches_up_to_any_term() {
    let mut cluster = working(&[]);
    cluster.crash(3, true);
    for step in 1..=5 {
        must_commit(&mut cluster, &[1, 2], "at first");
        ask_for_term(&mut cluster, 1, 2, LEAP_END + step * STEP);
    }
    must_commit(&mut cluster, &[1, 2], "at first");
    assert!(cluster.driver(1).term() > LEAP_END + 5 * STEP);
    cluster.heal();
    must_commit(&mut cluster, &ALL, "at first");
}

#[test]
fn mixed_cluster_follows_c_node_to_huge_term() {
    for c_nodes in [&[2][..], &[2, 3]] {
        for term in [(1 << 62) - 1, (1 << 63) - 1, 1 << 63, LEAP_END] {
            let mut cluster = working(c_nodes);
            ask_for_term(&mut cluster, 2, NON_MEMBER, term);
            let when = format!("with {c_nodes:?} after term {term}");
            must_commit(&mut cluster, &ALL, &when);
            assert!(cluster.driver(1).term() >= term);
            restart_all(&mut cluster);
            must_commit(&mut cluster, &ALL, &when);
        }
    }
}

#[test]
fn c_node_near_max_term_does_not_disrupt() {
    let mut cluster = working(&[2]);
    ask_for_term(&mut cluster, 2, NON_MEMBER, u64::MAX - STEP);
    must_commit(&mut cluster, &[1, 3], "at first");
    let (leader, term) = (cluster.leader(), cluster.driver(1).term());
    cluster.run(5000);
    must_commit(&mut cluster, &[1, 3], "at first");
    assert_eq!((cluster.leader(), cluster.driver(1).term()), (leader, term));
}
