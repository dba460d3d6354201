//! What succeeds while the leader cannot reach its follower, and so cannot know that it still leads.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use dq_blackbox::proxy::Proxy;
use dq_server::BindAddr;
use dq_sqlite::{NOT_DONE, Options};
use rusqlite::Connection;

use crate::cluster::{Cluster, GROUP_COMMIT, code, number, reason, run, script};

/// Starts two voters. The follower receives nothing while the gate is locked for writing.
fn start() -> (Cluster, Arc<RwLock<()>>) {
    let gate = Arc::new(RwLock::new(()));
    let entry = gate.clone();
    let proxy = Proxy::start(move |link| {
        link.for_each_request(|request| link.send(&request.to_bytes()))?;
        link.forward_bytes(|_| drop(entry.read()))
    });
    let cluster = Cluster::start_each(2, |id, node| {
        // The leader must neither step down meanwhile, nor demote the other voter.
        let node = node.network_latency(Duration::from_secs(2)).roles(None);
        match id {
            1 => node,
            _ => (node.address(&proxy.address)).bind(BindAddr::Tcp(proxy.node.parse().unwrap())),
        }
    });
    run(&cluster.open(0, "d"), "CREATE TABLE t AS SELECT 1 AS n");
    (cluster, gate)
}

#[test]
fn unchanged_write_needs_a_confirmed_leader_and_fails_at_the_timeout() {
    let (cluster, gate) = start();
    let options = Options::new().timeout(Duration::from_millis(700));
    options.register_as(cluster.node(0), "impatient").unwrap();
    let open =
        |parameters: &str| Connection::open(format!("file:d?vfs=impatient{parameters}")).unwrap();
    let writes = [
        "DELETE FROM t WHERE n = 2",
        "BEGIN; SELECT * FROM t; UPDATE t SET n = 1; COMMIT",
    ];
    for parameters in ["", GROUP_COMMIT].map(|it| format!("&dq_reads=local{it}")) {
        let patient = cluster.open_with(0, "d", &parameters);
        writes.iter().for_each(|sql| run(&patient, sql));
        let _closed = gate.write().unwrap();
        for sql in writes {
            assert_eq!(code(script(&open(&parameters), sql)), NOT_DONE, "{sql}");
        }
        run(&patient, "BEGIN IMMEDIATE; DELETE FROM t; ROLLBACK");
        assert_eq!(number(&patient, "SELECT n FROM t"), 1);
    }

    let (db, _closed) = (open(""), gate.write().unwrap());
    assert_eq!(code(script(&db, "SELECT * FROM t")), NOT_DONE);
    assert!(reason(&db).contains("within 700ms"), "{}", reason(&db));
}

#[test]
fn writer_on_a_follower_confirms_the_leader_without_a_heartbeat() {
    let (cluster, gate) = start();
    for parameters in ["", "&dq_reads=local"] {
        let db = cluster.open_with(1, "d", parameters);
        assert_eq!(number(&db, "SELECT n FROM t"), 1);
        let _closed = gate.write().unwrap();
        let locks = cluster.requests("page_lock");
        run(&db, "DELETE FROM t WHERE n = 2");
        assert_eq!(cluster.requests("page_lock"), locks + 1);
    }
}
