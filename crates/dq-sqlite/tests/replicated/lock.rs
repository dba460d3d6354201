//! `dq_sqlite::lock`. The example's tests run the real migrators under it, and kill its holder.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use dq_blackbox::or_return;
use dq_blackbox::proxy::Proxy;
use dq_blackbox::servers::free_address;
use dq_blackbox::small_disk::{SmallDisk, fill};
use dq_blackbox::testutil::{retry, wait_for};
use dq_client::{Config, MemStore};
use dq_server::Node;
use dq_wire::pages::message_type;

use crate::cluster::{Cluster, TIMEOUT, code, number, run, script};
use crate::proxy::start_with;

/// Returns whether a writer is queued on this node.
fn has_waiter(node: &Node) -> bool {
    let members = dq_client::Cluster::new(Config::new(), MemStore::new([node.address()]));
    let statements = members.statements_at(node.address()).unwrap().unwrap();
    let mut states = statements.iter().map(|it| &it.state);
    states.any(|state| state.starts_with("waits to write, after"))
}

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
fn lock_ignores_the_setup_of_the_applications_connections() {
    let read_only = dq_client::Config::new().setup("PRAGMA query_only = ON");
    let cluster = Cluster::start(1, move |node| node.client(read_only.clone()));
    drop(dq_sqlite::lock(cluster.node(0), "db").unwrap());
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
    let cluster = Cluster::start(3, |node| node);
    let nodes = [1, 2].map(|index| cluster.node(index).clone());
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

#[test]
fn holder_that_has_lost_any_of_its_locks_cannot_commit() {
    let is_cut = Arc::new(AtomicBool::new(false));
    let breaks = Arc::clone(&is_cut);
    let proxy = Proxy::start(move |link| {
        link.for_each_request(|request| {
            if request.header.kind == message_type::LOCK && breaks.load(SeqCst) {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            link.send(&request.to_bytes())
        })?;
        link.forward_bytes(|_| {})
    });
    let cluster = start_with(&proxy, 1, 2);
    let [first, second] = [1, 0].map(|node| cluster.open(node, "db"));
    run(&first, "CREATE TABLE price AS SELECT 5 AS cents");
    let migration = "UPDATE price SET cents = cents * 100";
    for lost in 0..2 {
        let names = ["older", "newer"];
        let mut guards = names.map(|name| dq_sqlite::lock(cluster.node(1), name).ok());
        run(
            &first,
            "UPDATE price SET cents = 6; UPDATE price SET cents = 5",
        );
        is_cut.store(true, SeqCst);
        // The leader's own instance does not go through the proxy. It is done before the holder is back.
        let successor = dq_sqlite::lock(cluster.node(0), names[lost]).unwrap();
        run(&second, migration);
        drop(successor);
        is_cut.store(false, SeqCst);
        assert_eq!(code(script(&first, migration)), 8);
        assert_eq!(number(&first, "SELECT cents FROM price"), 500);

        // Nobody has taken the other lock while it could not be renewed.
        guards[lost] = None;
        run(&first, "UPDATE price SET cents = 7");
    }
}

#[test]
fn commit_that_overlaps_the_release_succeeds() {
    let (arrive, arrived) = mpsc::channel();
    let gate = Arc::new(Mutex::new(()));
    let passage = Arc::clone(&gate);
    let proxy = Proxy::start(move |link| {
        link.for_each_request(|request| {
            if request.header.kind == message_type::COMMIT {
                let _ = arrive.send(());
                drop(passage.lock().unwrap());
            }
            link.send(&request.to_bytes())
        })?;
        link.forward_bytes(|_| {})
    });
    let cluster = &start_with(&proxy, 1, 2);
    let guard = dq_sqlite::lock(cluster.node(1), "db").unwrap();
    thread::scope(|scope| {
        let closed = gate.lock().unwrap();
        scope.spawn(|| run(&cluster.open(1, "db"), "CREATE TABLE t (n)"));
        arrived.recv().unwrap();
        drop(guard);
        let next = scope.spawn(|| drop(dq_sqlite::lock(cluster.node(0), "db").unwrap()));
        wait_for(TIMEOUT, "the next caller has come", || {
            next.is_finished() || has_waiter(cluster.node(0))
        });
        drop(closed);
    });
}

#[test]
fn lock_on_a_full_disk_allows_only_reads() {
    let disk = or_return!(SmallDisk::mount_or_skip("64m"));
    let node = Node::builder(disk.path().join("node"));
    let node = node.address(free_address().unwrap()).start().unwrap();
    dq_sqlite::register_as(&node, "full").unwrap();
    let db = rusqlite::Connection::open("file:db?vfs=full").unwrap();
    run(&db, "CREATE TABLE t (data)");
    let filler = disk.path().join("filler");
    fill(&filler);
    let insert = |size| format!("INSERT INTO t VALUES (randomblob({size}))");
    for size in [500_000, 20_000, 1] {
        while code(script(&db, &insert(size))) != 13 {}
    }
    let guard = dq_sqlite::lock(&node, "migrations").unwrap();
    let rows = number(&db, "SELECT count(*) FROM t");

    std::fs::remove_file(filler).unwrap();
    retry(TIMEOUT, || {
        node.pool("other").execute("CREATE TABLE t (n)", ())
    });
    assert_eq!(code(script(&db, &insert(1))), 13);
    drop(guard);
    let _guard = dq_sqlite::lock(&node, "migrations").unwrap();
    run(&db, &insert(1));
    assert_eq!(number(&db, "SELECT count(*) FROM t"), rows + 1);
}

#[test]
fn waiting_call_ends_with_its_node() {
    let cluster = Cluster::start(3, |node| node);
    let _guard = dq_sqlite::lock(cluster.node(0), "db").unwrap();
    let node = cluster.node(2).clone();
    let waiter = thread::spawn(move || dq_sqlite::lock(&node, "db").map(drop));
    wait_for(TIMEOUT, "it waits", || has_waiter(cluster.node(0)));
    cluster.stop(2);
    wait_for(TIMEOUT, "the call ends", || waiter.is_finished());
    assert_eq!(waiter.join().unwrap().unwrap_err().code, 14);
    assert!(!has_waiter(cluster.node(0)));
}

#[test]
fn migration_beside_a_writer_needs_an_immediate_connection() {
    let cluster = &Cluster::start(2, |node| node);
    let immediate = dq_sqlite::Options::new().immediate(true);
    immediate.register_as(cluster.node(1), "migrator").unwrap();
    let _guard = dq_sqlite::lock(cluster.node(1), "migrations").unwrap();
    let write = || run(&cluster.open(0, "db"), "INSERT INTO t VALUES (1)");
    // The first half finds nothing to drop, so it only reads.
    let (first, second) = (
        "BEGIN; DROP INDEX IF EXISTS i",
        "CREATE INDEX i ON t (n); COMMIT",
    );

    // The lock does not change how a transaction begins.
    let db = cluster.open(1, "db");
    run(&db, &format!("CREATE TABLE t (n); {first}"));
    write();
    assert_eq!(code(script(&db, second)), 517);
    run(&db, "ROLLBACK");

    let migrator = rusqlite::Connection::open("file:db?vfs=migrator").unwrap();
    migrator.busy_timeout(TIMEOUT).unwrap();
    run(&migrator, first);
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        wait_for(TIMEOUT, "the writer has come", || {
            writer.is_finished() || has_waiter(cluster.node(0))
        });
        run(&migrator, second);
    });
    assert_eq!(number(&db, "SELECT count(*) FROM t INDEXED BY i"), 2);
}
