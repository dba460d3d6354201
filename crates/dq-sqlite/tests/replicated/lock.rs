//! `dq_sqlite::lock`. The example's tests run the real migrators under it, and kill its holder.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use dq_blackbox::testutil::wait_for;
use dq_client::{Config, MemStore};

use crate::cluster::{Cluster, TIMEOUT, number, run};

#[test]
fn holders_take_turns_and_see_each_others_writes() {
    let cluster = &Cluster::start(3, |node| node);
    run(&cluster.open(0, "db"), "CREATE TABLE t AS SELECT 0 AS n");
    let _unrelated = dq_sqlite::lock(cluster.node(0), "other").unwrap();
    thread::scope(|scope| {
        for node in [0, 1, 2, 2] {
            scope.spawn(move || {
                let db = cluster.open_with(node, "db", "&dq_reads=local");
                for _ in 0..10 {
                    let _guard = dq_sqlite::lock(cluster.node(node), "db").unwrap();
                    let n = number(&db, "SELECT n FROM t");
                    run(&db, &format!("UPDATE t SET n = {n} + 1"));
                }
            });
        }
    });
    assert_eq!(number(&cluster.open(0, "db"), "SELECT n FROM t"), 40);
}

#[test]
fn holder_keeps_the_lock_when_the_leader_stops() {
    lose_leader(true);
}

#[test]
fn caller_after_a_change_of_leader_waits_for_the_holder() {
    lose_leader(false);
}

fn lose_leader(is_waiting_before: bool) {
    let mut cluster = Cluster::start(3, |node| node);
    let nodes = [1, 2].map(|index| cluster.node(index).clone());
    let members = dq_client::Cluster::new(
        Config::new(),
        MemStore::new(nodes.iter().map(|it| it.address())),
    );
    let has_waiter = |node: &dq_server::Node| {
        let statements = members.statements_at(node.address()).unwrap().unwrap();
        statements
            .iter()
            .any(|it| it.state.starts_with("waits to write, after"))
    };
    let is_taken = AtomicBool::new(false);
    thread::scope(|scope| {
        let guard = dq_sqlite::lock(&nodes[0], "db").unwrap();
        if !is_waiting_before {
            cluster.stop(0);
        }
        scope.spawn(|| {
            let _guard = dq_sqlite::lock(&nodes[1], "db").unwrap();
            is_taken.store(true, SeqCst);
        });
        if is_waiting_before {
            wait_for(TIMEOUT, "the second caller waits", || {
                has_waiter(cluster.node(0))
            });
            cluster.stop(0);
        }
        wait_for(TIMEOUT, "it waits at the next leader", || {
            is_taken.load(SeqCst) || nodes.iter().any(has_waiter)
        });
        assert!(!is_taken.load(SeqCst));
        drop(guard);
    });
    assert!(is_taken.load(SeqCst));
}
