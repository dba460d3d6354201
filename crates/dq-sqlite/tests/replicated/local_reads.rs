//! `dq_reads=local`.

use std::time::Duration;

use dq_blackbox::testutil::wait_for;
use dq_client::{Config, ErrorKind, MemStore, Role};

use crate::cluster::{Cluster, TIMEOUT, number, run};

/// Writes through each of two nodes in turn, and reads on another connection to the same node.
fn take_turns(cluster: &Cluster) {
    let open = |node| [(); 2].map(|()| cluster.open_with(node, "db", "&dq_reads=local"));
    let nodes = [0, 1].map(open);
    run(&cluster.open(0, "db"), "CREATE TABLE t AS SELECT 0 AS n");
    assert_eq!(number(&cluster.open(1, "db"), "SELECT n FROM t"), 0);
    for (n, [writer, reader]) in (1..=20).zip(nodes.iter().cycle()) {
        run(writer, "UPDATE t SET n = n + 1");
        assert_eq!(number(reader, "SELECT n FROM t"), n);
    }
}

#[test]
fn local_reads_see_their_nodes_writes_and_need_no_leader() {
    let cluster = Cluster::start(2, |node| node);
    take_turns(&cluster);
    cluster.stop(0);
    let db = cluster.open_with(1, "db", "&dq_reads=local");
    assert_eq!(number(&db, "SELECT n FROM t"), 20);
}

#[test]
fn node_that_has_become_a_spare_reads_from_the_leader() {
    // With automatic roles, the leader would promote the spare again.
    let cluster = Cluster::start(2, |node| {
        node.roles(None).network_latency(Duration::from_millis(70))
    });
    let (db, sql) = (
        cluster.open_with(1, "db", "&dq_reads=local"),
        "SELECT n FROM t",
    );
    run(&db, "CREATE TABLE t AS SELECT 1 AS n");
    let reader = cluster.node(1).reader("db").unwrap().local();
    let mut watch = reader.watch(sql, ()).unwrap();
    assert_eq!(watch.wait::<i64>(TIMEOUT).unwrap(), Some(vec![1]));

    let members =
        dq_client::Cluster::new(Config::new(), MemStore::new([cluster.node(0).address()]));
    members.assign(2, Role::Spare).unwrap();
    run(&cluster.open(0, "db"), "UPDATE t SET n = 2");
    wait_for(TIMEOUT, "the write is seen", || number(&db, sql) == 2);
    run(
        &db,
        "UPDATE t SET n = n + 1; BEGIN; SELECT n FROM t; UPDATE t SET n = n + 1; COMMIT",
    );
    assert_eq!(reader.query_one::<i64>(sql, ()).unwrap(), 4);
    assert_eq!(
        watch.wait::<i64>(TIMEOUT).unwrap_err().kind(),
        ErrorKind::NoLeader
    );

    members.assign(2, Role::Standby).unwrap();
    wait_for(TIMEOUT, "the watch continues", || {
        watch
            .wait::<i64>(TIMEOUT)
            .is_ok_and(|rows| rows == Some(vec![4]))
    });
    assert_eq!(number(&db, sql), 4);
}
