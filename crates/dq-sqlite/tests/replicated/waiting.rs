//! Writers that wait for the lock.

use std::time::{Duration, Instant};

use crate::cluster::{Cluster, TIMEOUT, code, number, run, script};

#[test]
fn waiting_writer_does_not_poll_and_leaves_the_queue() {
    let cluster = Cluster::start(2, |node| node);
    let requests = || cluster.requests("page_lock");
    let holder = cluster.open(0, "db");
    run(&holder, "CREATE TABLE t (n)");
    // One waits on a pipe, and the other on a socket.
    for waiter in [0, 1].map(|node| cluster.open(node, "db")) {
        run(&holder, "BEGIN IMMEDIATE");
        waiter.busy_timeout(Duration::from_millis(1200)).unwrap();
        let (before, began) = (requests(), Instant::now());
        assert_eq!(code(script(&waiter, "BEGIN IMMEDIATE")), 5);
        // The busy handler has run 21 times.
        assert!(requests() - before <= 4 + began.elapsed().as_secs());
        holder.busy_timeout(Duration::ZERO).unwrap();
        run(&holder, "COMMIT; INSERT INTO t VALUES (1)");
        waiter.busy_timeout(TIMEOUT).unwrap();
        run(&waiter, "INSERT INTO t VALUES (2)");
    }
    assert_eq!(number(&holder, "SELECT sum(n) FROM t"), 6);
}
