//! Tests of `Node::temporary` and `TemporaryCluster`.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::in_own_process;
use dq_client::{Config, ErrorKind, Outcome, Role, TxMode};
use dq_server::{Node, TemporaryCluster};

use crate::common::{TIMEOUT, connect, execute};

#[test]
fn nodes_are_ready_separate_and_leave_nothing() {
    in_own_process(|| {
        let directories = || std::env::temp_dir().read_dir().expect("listed").count();
        let [stopped, dropped] = [(); 2].map(|()| {
            let node = Node::temporary().expect("it starts");
            assert!(node.status().expect("it runs").leading);
            execute(&node.pool("d"), "CREATE TABLE t (x)");
            execute(&connect(&node), "INSERT INTO t VALUES (1)");
            node
        });
        assert_eq!(directories(), 2);
        stopped.clone().stop().expect("it stops");
        assert_eq!(directories(), 1);
        drop(dropped);
        assert_eq!(directories(), 0);
    });
}

#[test]
fn node_takes_little_disk_space() {
    let node = Node::temporary().unwrap();
    execute(&node.pool("d"), "CREATE TABLE t (x)");
    let files = node.meter().directory().read_dir().unwrap();
    let bytes: u64 = (files.filter_map(|file| file.ok()?.metadata().ok()))
        .map(|file| file.len())
        .sum();
    assert!(bytes < 4 << 20, "{bytes}");
    // An entry may be larger than a segment.
    execute(
        &node.pool("d"),
        "INSERT INTO t VALUES (randomblob(3000000))",
    );
}

#[test]
fn stored_writes_are_those_that_each_node_has_reported() {
    let cluster = TemporaryCluster::start().unwrap();
    execute(&cluster.node(0).unwrap().pool("d"), "CREATE TABLE t (n)");
    let (mut acknowledged, mut possible) = (BTreeSet::new(), BTreeSet::new());
    for round in 0..3 {
        let leader = cluster.leader().unwrap();
        let pools = [0, 1, 2].map(|index| cluster.node(index).unwrap().pool("d"));
        thread::scope(|scope| {
            for step in 0..30 {
                if step == 10 {
                    scope.spawn(|| cluster.kill(leader).unwrap());
                }
                let n = round * 100 + step;
                match pools[step % 3].execute("INSERT INTO t VALUES (?)", (n as i64,)) {
                    Ok(_) => drop(acknowledged.insert(n as i64)),
                    Err(error) => {
                        assert_eq!(step % 3, leader, "{error}");
                        possible.extend((error.outcome() != Outcome::NotDone).then_some(n as i64));
                    }
                }
            }
        });
        assert_ne!(cluster.leader().unwrap(), leader);
        let dead = pools[leader].execute("DELETE FROM t", ()).unwrap_err();
        assert_eq!(dead.kind(), ErrorKind::Closed);
        let reader = cluster.restart(leader).unwrap().reader("d").unwrap();
        let stored = (reader.timeout(TIMEOUT)).query("SELECT n FROM t", (), |row| row.get(0));
        let stored: BTreeSet<i64> = stored.unwrap().into_iter().collect();
        assert_eq!(&stored - &possible, acknowledged);
    }
}

#[test]
fn transaction_of_a_killed_follower_is_rolled_back_and_frees_the_lock() {
    let cluster = TemporaryCluster::start().unwrap();
    let leader = cluster.leader().unwrap();
    let [doomed, other] = [1, 2].map(|step| (leader + step) % 3);
    let mut connection = cluster.node(doomed).unwrap().pool("d").get().unwrap();
    let mut transaction = connection.begin(TxMode::Immediate).unwrap();
    transaction.execute("CREATE TABLE t (lost)", ()).unwrap();
    cluster.kill(doomed).unwrap();
    execute(
        &cluster.node(other).unwrap().pool("d"),
        "CREATE TABLE t (kept)",
    );
    transaction.commit().unwrap_err();
}

#[test]
fn nodes_get_their_settings_and_the_roles_of_a_deployment() {
    use Role::{Spare, Standby, Voter};

    let all = [Voter, Voter, Voter, Standby, Standby, Standby, Spare];
    for roles in [&[Voter][..], &[Voter, Standby], &all] {
        let settings = |index, node: dq_server::NodeBuilder| node.failure_domain(index as u64);
        let cluster = TemporaryCluster::start_with(roles.len(), settings).unwrap();
        let pool = cluster.node(0).unwrap().pool("d");
        let members = pool.cluster().members().unwrap();
        assert_eq!(Vec::from_iter(members.iter().map(|it| it.role)), roles);
        for (index, member) in members.iter().enumerate() {
            let described = pool.cluster().describe(&member.address).unwrap();
            assert_eq!(described.failure_domain, index as u64);
        }
    }
}

#[test]
fn mistakes_are_errors_that_say_so() {
    let none = TemporaryCluster::start_with(0, |_, node| node).unwrap_err();
    assert_eq!(none.to_string(), "a cluster needs at least one node");
    let cluster = TemporaryCluster::start().unwrap();
    let missing = "there is no node 3: the cluster has the nodes 0 to 2";
    assert_eq!(cluster.node(3).unwrap_err().message(), missing);
    assert_eq!(cluster.kill(3).unwrap_err().message(), missing);
    assert_eq!(cluster.restart(3).unwrap_err().to_string(), missing);
    let running = cluster.restart(1).unwrap_err();
    assert_eq!(running.to_string(), "node 1 is already running");
    cluster.kill(1).unwrap();
    let stopped = cluster.kill(1).unwrap_err();
    assert_eq!(stopped.message(), "node 1 is not running");
}

#[test]
fn calls_fail_without_a_majority_and_work_again_with_one() {
    let briefly = Duration::from_millis(200);
    let client = Config::new()
        .acquire_timeout(briefly)
        .request_timeout(Some(briefly));
    let cluster = TemporaryCluster::start_with(3, |index, node| match index {
        2 => node.client(client.clone()),
        _ => node,
    });
    let cluster = cluster.unwrap();
    execute(
        &cluster.node(0).unwrap().pool("d"),
        "CREATE TABLE t AS SELECT 7",
    );
    let last = cluster.node(2).unwrap();
    (0..2).for_each(|index| cluster.kill(index).unwrap());
    assert_eq!(cluster.leader().unwrap_err().kind(), ErrorKind::NoLeader);
    let refused = last.pool("d").execute("DELETE FROM t", ()).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NoLeader, "{refused}");

    let reader = cluster.restart(0).unwrap().reader("d").unwrap();
    let stored = reader.timeout(TIMEOUT).query_one("SELECT * FROM t", ());
    assert_eq!(stored.ok(), Some(7));
    cluster.kill(0).unwrap();
    let dir = last.meter().directory().parent().unwrap();
    drop(cluster);
    assert!(last.is_finished() && !dir.exists());
}
