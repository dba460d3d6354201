//! The requests that one connection on a follower needs.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use dq_blackbox::proxy::Proxy;
use dq_blackbox::testutil::wait_for;
use dq_wire::pages::message_type::{COMMIT, WRITE};

use crate::cluster::{Cluster, TIMEOUT, code, number, run, script};
use crate::proxy::start_with;

#[test]
fn commit_of_two_megabytes_waits_once_and_keeps_its_first_error() {
    let swaps = Arc::new(AtomicBool::new(false));
    let is_swapping = swaps.clone();
    // A client that waited for the response to a WRITE would never get it.
    let proxy = Proxy::start(move |link| {
        let held = RefCell::new(Vec::new());
        link.for_each_request(|request| {
            let mut held = held.borrow_mut();
            if request.header.kind == WRITE {
                held.push(request.to_bytes());
                return Ok(());
            }
            if request.header.kind == COMMIT {
                if is_swapping.swap(false, SeqCst) {
                    held.swap(0, 1);
                }
                link.send(&std::mem::take(&mut *held).concat())?;
            }
            link.send(&request.to_bytes())
        })?;
        link.forward_bytes(|_| {})
    });
    let cluster = start_with(&proxy, 1, 2);
    let (db, insert) = (
        cluster.open(1, "d"),
        "INSERT INTO t VALUES (zeroblob(2000000))",
    );
    run(&db, "CREATE TABLE t (data)");
    run(&db, insert);
    let requests = || ["open", "page_write", "page_commit"].map(|kind| cluster.requests(kind));
    assert_eq!(requests(), [1, 3, 2]);

    swaps.store(true, SeqCst);
    assert_eq!(code(script(&db, insert)), 11);
    run(&db, insert);
    assert_eq!(requests(), [1, 9, 4]);
    assert_eq!(number(&db, "SELECT count(*) FROM t"), 2);
}

#[test]
fn connection_for_each_request_reuses_the_session() {
    let cluster = Cluster::start(2, |node| node);
    run(&cluster.open(1, "d"), "CREATE TABLE t (n)");
    for _ in 0..20 {
        run(&cluster.open(1, "d"), "INSERT INTO t VALUES (1)");
    }
    assert_eq!(cluster.requests("open"), 1);

    let delete = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";
    cluster.node(0).pool("d").execute(delete, ()).unwrap();
    run(&cluster.open(1, "d"), "CREATE TABLE t (other)");
}

#[test]
fn leader_pages_do_not_make_sqlite_reload_its_schema() {
    let cluster = Cluster::start(2, |node| {
        node.network_latency(std::time::Duration::from_millis(70))
    });
    let (db, other) = (
        cluster.open_with(1, "d", "&dq_reads=local"),
        cluster.open(0, "d"),
    );
    run(&db, "CREATE TABLE t (data)");
    let store = dq_client::MemStore::new([cluster.node(0).address()]);
    let members = dq_client::Cluster::new(dq_client::Config::new(), store);
    // Like a node with a full disk, a spare leaves its process to read from the leader.
    members.assign(2, dq_client::Role::Spare).unwrap();
    run(&other, "INSERT INTO t VALUES (1)");
    wait_for(TIMEOUT, "the write is seen", || {
        number(&db, "SELECT count(*) FROM t") == 1
    });
    // The second size is more than a grant brings.
    for size in [1, 4_000_000] {
        run(&other, &format!("INSERT INTO t VALUES (zeroblob({size}))"));
        let cookies = [(); 3].map(|()| {
            run(&other, "INSERT INTO t VALUES (2)");
            run(&db, "INSERT INTO t VALUES (3)");
            run(&other, "INSERT INTO t VALUES (4)");
            number(&db, "PRAGMA schema_version")
        });
        assert_eq!(cookies, [cookies[0]; 3]);
    }
}
