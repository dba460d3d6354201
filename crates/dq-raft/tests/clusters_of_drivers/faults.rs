//! Multi-node clusters, with and without faults.

use std::ops::Range;

use dq_raft::testing::cluster::*;
use dq_raft::testing::coverage::Coverage;
use dq_raft::testing::rng::Rng;
use dq_raft::{ChangeError, ReadMode};
use dq_wire::Role;

/// The events that a run with all faults must cover.
const EVENTS: [&str; 10] = [
    "elections",
    "leaderships lost",
    "restores",
    "truncations",
    "changes",
    "failed changes",
    "transfers",
    "failed transfers",
    "reads",
    "entries read back",
];

/// Heals all faults and requires every member to apply a new entry, and so all earlier ones. Returns its index.
fn must_recover(cluster: &mut Cluster) -> u64 {
    cluster.heal();
    for _ in 0..20 {
        cluster.run(1000);
        let Some(last) = cluster.propose(u64::MAX) else {
            continue;
        };
        let members = cluster.members();
        if cluster.run_until(1000, |n| members.iter().all(|id| n.applied(*id) >= last)) {
            return last;
        }
    }
    panic!("a healed cluster makes progress");
}

/// Runs random faults, proposals, transfers and membership changes. The cluster checks safety at every step. Only dq
/// nodes transfer leadership and change roles.
fn run_with_faults(plan: Plan, seed: u64) -> Coverage {
    let mut cluster = Cluster::new(plan, Rng::new(seed));
    let servers = *cluster.ids().end();
    for number in 0..120 {
        let at = 1 + cluster.rng.below(servers);
        match cluster.rng.below(14) {
            0 if cluster.is_up(at) => cluster.crash(at, true),
            1 | 2 => cluster.start(at),
            3 => cluster.unplugged.push(at),
            4 | 5 => cluster.unplugged.clear(),
            6 if cluster.is_up(at) => cluster.reset_all(at, true),
            7 => {
                if let Some(leader) = cluster.leader() {
                    let to = cluster.rng.below(servers + 1);
                    cluster.with(leader, |driver, now| driver.transfer(now, to));
                }
            }
            8 => {
                if let Some(leader) = cluster.leader() {
                    let role = *cluster.rng.pick(&[Role::Voter, Role::Standby, Role::Spare]);
                    cluster.with(leader, |driver, now| driver.assign(now, at, role));
                }
            }
            _ => {}
        }
        for _ in 0..cluster.rng.below(4) {
            cluster.propose(number);
        }
        for _ in 0..cluster.rng.below(5) {
            let pause = cluster.rng.below(50);
            cluster.run(pause);
            cluster.read();
        }
    }
    let acknowledged = cluster.committed();
    let last = must_recover(&mut cluster);
    assert!(last > acknowledged, "nothing acknowledged is lost");
    cluster.reached
}

/// Returns a plan with slow and lossy connections, and frequent snapshots.
fn faulty_plan(voters: u64) -> Plan {
    Plan {
        loss: 20,
        delay: (0, 20 * MS),
        disk: (0, 15 * MS),
        snapshot_every: 10,
        skew: 45,
        ..Plan::calm(voters)
    }
}

/// Runs a cluster with all faults once per seed, and requires that these events occur.
fn drivers_with_faults(plan: &Plan, seeds: Range<u64>, events: &[&str]) {
    let mut coverage = Coverage::default();
    for seed in seeds {
        let mut plan = plan.clone();
        plan.modes = vec![[ReadMode::Quorum, ReadMode::Lease][seed as usize % 2]];
        // In every third run the disk is slower than the network, so that a crash loses more unsynced data.
        if seed.is_multiple_of(3) {
            (plan.delay, plan.disk) = ((0, 4 * MS), (0, 120 * MS));
        }
        coverage.add(&run_with_faults(plan, seed));
    }
    assert_eq!(coverage.missing(events), [""; 0], "{coverage}");
}

#[test]
fn three_voters_elect_a_leader_and_apply_its_entries() {
    let mut cluster = Cluster::of_voters(3, 1);
    assert!(cluster.run_until(2000, |n| n.leader().is_some()));
    for number in 0..20 {
        cluster.propose(number).expect("leads");
        cluster.run(3);
    }
    cluster.run(200);
    for id in 1..=3 {
        assert_eq!(cluster.applied(id), 22, "node {id}");
    }
}

#[test]
fn three_voters_keep_acknowledged_entries_under_faults() {
    drivers_with_faults(&faulty_plan(3), 0..40, &EVENTS);
}

#[test]
fn five_voters_keep_acknowledged_entries_under_faults() {
    drivers_with_faults(&faulty_plan(5), 100..120, &EVENTS);
}

#[test]
fn runs_are_deterministic() {
    let run = |seed| run_with_faults(faulty_plan(3), seed);
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6));
}

#[test]
fn transfer_elects_target_and_reports_success() {
    let mut cluster = Cluster::of_voters(3, 3);
    assert!(cluster.run_until(2000, |n| n.leader().is_some()));
    cluster.run(50);
    let leader = cluster.leader().expect("elected");
    let to = leader % 3 + 1;
    let mut transfer = || cluster.with(leader, |driver, now| driver.transfer(now, to));
    assert_eq!(transfer(), Some(Ok(())));
    assert_eq!(transfer(), Some(Err(ChangeError::NotLeader)));
    assert!(cluster.run_until(100, |n| n.leader() == Some(to)));
    cluster.run(2);
    let ends = ["transfers", "failed transfers", "changes", "failed changes"];
    assert_eq!(ends.map(|end| cluster.reached.get(end)), [1, 0, 0, 0]);
}

#[test]
fn growing_cluster_keeps_acknowledged_entries() {
    let mut plan = faulty_plan(1);
    (plan.standbys, plan.spares) = (1, 1);
    let events = ["elections", "restores", "truncations", "changes"];
    drivers_with_faults(&plan, 200..230, &events);
}

#[test]
fn mixed_clusters_keep_acknowledged_entries_under_faults() {
    let mut coverage = Coverage::default();
    for seed in 0..30 {
        for (voters, c_nodes) in [(3, &[2][..]), (3, &[1, 3]), (5, &[2, 4])] {
            let mut plan = faulty_plan(voters).with_c_nodes(c_nodes);
            plan.skew = 20;
            coverage.add(&run_with_faults(plan, seed));
        }
    }
    let events = [
        "elections",
        "truncations",
        "reads",
        "restores",
        "changes",
        "entries for reads",
    ];
    assert_eq!(coverage.missing(&events), [""; 0], "{coverage}");
}

#[test]
fn lagging_followers_are_served_from_disk_under_faults() {
    let mut read_back = 0;
    for seed in 0..20 {
        let mut cluster = Cluster::of_voters(3, seed);
        (cluster.plan.loss, cluster.plan.delay) = (20, (0, 5 * MS));
        cluster.run(1000);
        for round in 0..20 {
            cluster.unplugged = [round % 3 + 1].into();
            for number in 0..20 {
                cluster.propose(round * 100 + number);
                cluster.run(10);
            }
            cluster.unplugged.clear();
            cluster.run(100);
        }
        cluster.run(2000);
        read_back += cluster.reached.get("entries read back");
    }
    assert!(read_back > 100, "{read_back} entries");
}
