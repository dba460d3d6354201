//! A sole voter running C dqlite promotes a new node while clients are writing.

use dq_raft::Recovered;
use dq_raft::testing::cluster::*;
use dq_raft::testing::rng::Rng;

/// What happens to the new node's connection when its promotion is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    Works,
    /// It is cut for an election timeout.
    Cut,
}

/// Grows a cluster from one node to two. Returns whether it accepts writes afterwards.
fn grows(plan: Plan, link: Link, seed: u64) -> bool {
    let mut cluster = Cluster::new(plan, Rng::new(seed));
    cluster.run(100);
    for number in 0..30 {
        cluster.propose(number);
        cluster.run(5);
    }
    cluster.add(Recovered::default());
    cluster.start(2);
    cluster.run(50);
    let (mut asked, mut back) = (0, u64::MAX);
    for number in 100..700 {
        cluster.propose(number);
        // The first request adds the node and the second promotes it.
        if asked < 2 && number % 7 == 0 && cluster.give_vote(1, 2) {
            asked += 1;
            if asked == 2 && link == Link::Cut {
                cluster.unplugged.push(2);
                back = number + 100;
            }
        }
        if number == back {
            cluster.unplugged.clear();
        }
        cluster.run(3);
    }
    assert_eq!(asked, 2, "the promotion was requested");
    cluster.heal();
    // C dqlite resends a lost snapshot after 30 s.
    (0..70).any(|number| {
        let last = cluster.propose(1000 + number);
        cluster.run_until(1000, |n| {
            last.is_some_and(|last| n.applied(1).min(n.applied(2)) >= last)
        })
    })
}

#[test]
fn promotion_by_c_leader_never_stalls() {
    for (loss, snapshot_every, link) in [
        (0, 40, Link::Works),
        (0, u64::MAX, Link::Cut),
        (0, 40, Link::Cut),
        (50, 40, Link::Cut),
    ] {
        let plan = Plan {
            c_nodes: vec![1],
            delay: (0, 20 * MS),
            disk: (0, 10 * MS),
            loss,
            snapshot_every,
            ..Plan::calm(1)
        };
        let stuck = (1..=60).filter(|seed| !grows(plan.clone(), link, *seed));
        assert_eq!(
            stuck.collect::<Vec<_>>(),
            [],
            "loss {loss} ‰, snapshots every {snapshot_every}, link {link:?}"
        );
    }
}
