//! The recovery procedures of dqlite's applications, which leave an entry of term 1 at the end of each log.

use dq_raft::Recovered;
use dq_raft::testing::cluster::*;
use dq_raft::testing::rng::Rng;
use dq_raft::testing::testutil::{change, last_index, voters};

fn force_configuration(directory: &mut Recovered) {
    let index = last_index(directory) + 1;
    directory.entries.push(change(index, 1, &voters(3)));
}

/// Commits an entry, and waits until every running node has applied it.
fn write(cluster: &mut Cluster, number: u64) -> bool {
    (0..20).any(|_| {
        let index = cluster.propose(number).unwrap_or(u64::MAX);
        cluster.run_until(500, |it| {
            it.ids().all(|id| !it.is_up(id) || it.applied(id) >= index)
        })
    })
}

/// Runs a procedure on clusters in which node 3 was stopped first. They check that no committed entry changes.
fn check(procedure: impl Fn(&mut Cluster)) {
    for seed in 0..200 {
        let plan = Plan {
            snapshot_every: [1, 5, u64::MAX][seed as usize % 3],
            ..Plan::calm(3)
        };
        let mut cluster = Cluster::new(plan, Rng::new(seed));
        assert!((0..5).all(|number| write(&mut cluster, number)));
        cluster.crash(3, true);
        assert!((0..seed % 20).all(|number| write(&mut cluster, 10 + number)));
        cluster.run(100);
        cluster.crash(1, true);
        cluster.crash(2, true);
        procedure(&mut cluster);
        cluster.heal();
        assert!(write(&mut cluster, 99), "seed {seed}");
    }
}

#[test]
fn forcing_every_member_keeps_committed_entries() {
    check(|cluster| (1..=3).for_each(|id| force_configuration(cluster.directory(id))));
}

#[test]
fn copying_a_forced_log_keeps_committed_entries() {
    check(|cluster| {
        let mut copy = cluster.directory(1).clone();
        copy.vote = 0;
        *cluster.directory(2) = copy.clone();
        *cluster.directory(3) = copy;
        (1..=3).for_each(|id| force_configuration(cluster.directory(id)));
    });
}
