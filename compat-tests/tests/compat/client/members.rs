//! Restarts, changes of members, and transfers of leadership.

use std::time::Duration;

use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{self, Sql, failure, voters};
use dq_blackbox::{needs, on_both, or_return};
use dq_client::internals::FileStore;
use dq_client::{Cluster, ErrorKind, MemStore, NodeStore, Outcome, RetryPolicy, Role};

use super::{config, connected};

fn the_pool_survives_a_restart(kind: Kind) {
    let (mut server, pool) = or_return!(connected(kind));
    pool.run("CREATE TABLE t (a)");
    for round in 1..=3i64 {
        if round % 2 == 0 {
            server.kill().expect("killed");
        } else {
            server.stop().expect("stopped");
        }
        server.start_again().expect("starts again");
        pool.run_with("INSERT INTO t VALUES (?)", [round]);
        assert_eq!(pool.number("SELECT count(*) FROM t"), round);
    }
    server.stop().expect("stopped");
    let pool = config()
        .acquire_timeout(Duration::from_millis(300))
        .connect(MemStore::new([server.address()]), "test.db");
    let error = pool.expect_err("no server runs");
    assert_eq!(error.kind(), ErrorKind::NoLeader);
    assert!(error.message().contains(server.address()), "{error}");
}

fn the_cluster_is_told_and_changed(kind: Kind) {
    let server = or_return!(testutil::node(kind));
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("members");
    MemStore::new([server.address()])
        .get()
        .and_then(|members| FileStore::new(&path).set(&members))
        .expect("written");
    let cluster = Cluster::new(config(), FileStore::new(&path));
    let leader = cluster.leader().expect("a leader");
    assert_eq!((leader.id, leader.address.as_str()), (1, server.address()));
    let members = cluster.members().expect("members");
    assert_eq!(members.len(), 1);
    let stored = FileStore::new(&path).get().expect("read");
    assert_eq!(stored, members, "the store is up to date");

    cluster.set_weight(server.address(), 9).expect("set");
    let metadata = cluster.describe(server.address()).expect("described");
    assert_eq!((metadata.failure_domain, metadata.weight), (0, 9));

    cluster
        .add(2, "127.0.0.1:1", Role::Spare)
        .expect("a spare need not be reachable");
    let same_id = cluster.add(2, "127.0.0.1:2", Role::Spare);
    assert_eq!(failure(same_id).0, ErrorKind::Sql);
    let members = cluster.members().expect("members");
    assert_eq!((members[1].id, members[1].role), (2, Role::Spare));
    cluster.remove(2).expect("removed");
    assert_eq!(cluster.members().expect("members").len(), 1);

    let store = FileStore::new(dir.path().join("node-store"));
    store.set(&members[..1]).expect("written");
    let pool = config().connect(store, "dumped").expect("connects");
    pool.run("CREATE TABLE t (a)");
    let files = pool.cluster().dump("dumped").expect("dumped");
    assert_eq!(files[0].name, "dumped");
    assert_eq!(files[1].name, "dumped-wal");
    assert_eq!(&files[0].data[..15], b"SQLite format 3");
    assert_eq!(files[0].data.len() % 4096, 0);
    let again = pool.cluster().dump_from(server.address(), "dumped");
    assert_eq!(files, again.expect("dumped"));
}

fn leadership_is_followed(kind: Kind) {
    needs!(kind);
    let mut servers = voters(&[kind; 3], &Options::default().latency_ms(10));
    let cluster = Cluster::new(config(), MemStore::new([servers[0].address()]));
    assert_eq!(cluster.members().expect("members").len(), 3);

    // The store names one follower only; the client learns the others.
    let store = MemStore::new([servers[2].address()]);
    let pool = config().connect(store, "test.db").expect("connects");
    pool.run("CREATE TABLE t (a)");
    let mut session = pool.get().expect("a connection");
    cluster.transfer(Some(2)).expect("transferred");
    assert_eq!(cluster.leader().expect("a leader").id, 2);
    let on_old = session.execute("INSERT INTO t VALUES (1)", ());
    assert_eq!(failure(on_old), (ErrorKind::NotLeader, Outcome::NotDone));
    drop(session);
    pool.run("INSERT INTO t VALUES (2)");

    servers[1].kill().expect("killed");
    let done = pool.transaction(RetryPolicy::attempts(50), |tx| {
        tx.execute("INSERT INTO t VALUES (3)", ())
    });
    assert_eq!(done.expect("a third leader was found").rows_affected, 1);
    assert_eq!(pool.rows::<i64>("SELECT a FROM t ORDER BY a"), [2, 3]);
}

on_both! {
    the_pool_survives_a_restart:
        the_pool_survives_a_restart_on_c, the_pool_survives_a_restart_on_ours;
    the_cluster_is_told_and_changed:
        the_cluster_is_told_and_changed_on_c, the_cluster_is_told_and_changed_on_ours;
    leadership_is_followed: leadership_is_followed_on_c, leadership_is_followed_on_ours;
}
