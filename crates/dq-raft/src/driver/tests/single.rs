//! A single-voter cluster.

use dq_wire::EntryKind;

use crate::driver::{Driver, Effect, Leadership, ProposeError, RaftRole};
use crate::testing::cluster::*;
use crate::testing::testutil::*;
use crate::types::{DiskOp, Recovered};

fn effects(driver: &mut Driver) -> Vec<Effect> {
    let mut effects = Vec::new();
    driver.ready(&mut effects);
    effects
}

#[test]
fn sole_voter_leads_immediately_and_commits_when_durable() {
    let mut driver = Driver::new(options(1), bootstrapped(&voters(1))).expect("valid");
    driver.start(5000);
    let leadership = Leadership {
        term: 2,
        first_index: 2,
    };
    assert_eq!(driver.leadership(), Some(leadership));
    assert_eq!(driver.role(), RaftRole::Leader);
    let first = effects(&mut driver);
    assert!(matches!(&first[0], Effect::Apply(entry) if entry.index == 1));
    assert_eq!(first[1], Effect::LeadershipBegan(leadership));
    let Effect::Persist(persist) = &first[2] else {
        panic!("{first:?}")
    };
    assert_eq!(persist.id, 1);
    assert_eq!(persist.ops[0], DiskOp::HardState { term: 2, vote: 1 });
    let DiskOp::Append { entries } = &persist.ops[1] else {
        panic!("{persist:?}")
    };
    assert_eq!(
        (entries[0].index, entries[0].term, entries[0].kind),
        (2, 2, EntryKind::Barrier)
    );
    assert_eq!(entries[0].payload.len(), 8);
    assert_eq!(first.len(), 3);

    assert_eq!(
        driver.propose(5000, vec![(EntryKind::Command, command(1))]),
        Ok(3)
    );
    let second = effects(&mut driver);
    assert!(matches!(&second[..], [Effect::Persist(persist)] if persist.id == 2));
    assert_eq!(driver.applied_index(), 1);

    driver.durable(2);
    let third = effects(&mut driver);
    let applied: Vec<u64> = third
        .iter()
        .map(|effect| match effect {
            Effect::Apply(entry) => entry.index,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(applied, [2, 3]);
    assert_eq!(driver.applied_index(), 3);
}

#[test]
fn unconfigured_node_never_campaigns() {
    let mut driver = Driver::new(options(9), Recovered::default()).expect("valid");
    driver.start(0);
    assert_eq!(driver.deadline(), u64::MAX);
    driver.tick(1_000_000);
    assert_eq!(driver.role(), RaftRole::Follower);
    assert_eq!(
        driver.propose(1_000_000, vec![(EntryKind::Barrier, command(0))]),
        Err(ProposeError::NotLeader)
    );
    assert_eq!(effects(&mut driver), []);
}

#[test]
fn sole_voter_replays_log_after_restart() {
    let mut cluster = Cluster::of_voters(1, 1);
    cluster.run(10);
    for number in 0..50 {
        cluster.propose(number).expect("leads");
    }
    cluster.run(100);
    assert_eq!(cluster.applied(1), 52);
    cluster.crash(1, true);
    cluster.start(1);
    cluster.propose(99).expect("leads at once");
    cluster.run(100);
    assert_eq!(cluster.applied(1), 54);
    assert_eq!(cluster.driver(1).term(), 3);
}
