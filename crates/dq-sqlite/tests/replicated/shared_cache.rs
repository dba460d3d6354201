//! The sessions of the extension and the mount, which share a page cache, against a node.

use dq_client::internals::pages::PageClient;
use dq_client::{Config, MemStore, Role};
use dq_sqlite_vfs::{Cache, PAGE_SIZE, Session, Source};

use crate::cluster::{Cluster, TIMEOUT};

const TABLE: &str =
    "CREATE TABLE t AS WITH RECURSIVE c(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM c LIMIT 300)
                     SELECT i, zeroblob(3000) FROM c";

fn sessions<const N: usize>(cluster: &Cluster, capacity: usize) -> [Session; N] {
    let client = PageClient::new(Config::new(), MemStore::new([cluster.node(0).address()]));
    let cache = Cache::new(capacity);
    [(); N].map(|()| Session::new(&client, "d", &cache))
}

/// Reads 300 pages backwards, and returns them with the number of requests that it took.
fn scan(cluster: &Cluster, session: &mut Session) -> (Vec<[u8; PAGE_SIZE]>, u64) {
    let requests = || cluster.requests("page_read");
    let (before, mut pages) = (requests(), vec![[0; PAGE_SIZE]; 300]);
    for (number, page) in (1..=300).rev().zip(&mut pages) {
        session.read(number, page).unwrap();
    }
    (pages, requests() - before)
}

#[test]
fn sessions_request_only_the_pages_that_no_other_has_read() {
    let cluster = Cluster::start(1, |node| node);
    let pool = cluster.node(0).pool("d");
    pool.execute(TABLE, ()).unwrap();
    let [mut old, mut new] = sessions(&cluster, 1000);
    old.pin().unwrap();
    let (before, requests) = scan(&cluster, &mut old);
    assert_eq!(requests, 6);

    pool.execute("UPDATE t SET i = 101 WHERE i = 100", ())
        .unwrap();
    let [mut uncached] = sessions(&cluster, 0);
    uncached.pin().unwrap();
    let (after, requests) = scan(&cluster, &mut uncached);
    assert!(after != before && requests == 300);

    new.pin().unwrap();
    assert!(scan(&cluster, &mut old) == (before, 1));
    assert!(scan(&cluster, &mut new) == (after, 0));
}

#[test]
fn every_session_learns_that_the_database_was_replaced() {
    let cluster = Cluster::start(1, |node| node);
    let wire = |sql| cluster.node(0).pool("d").execute(sql, ()).unwrap();
    let mut all = sessions::<2>(&cluster, 1000);
    let mut descend = || all.each_mut().map(|it| it.pin().unwrap().is_descendant);
    wire("CREATE TABLE a (n)");
    descend();
    wire("INSERT INTO a VALUES (1)");
    assert_eq!(descend(), [true, true]);
    wire("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    wire("CREATE TABLE b (n)");
    assert_eq!(descend(), [false, false]);
}

#[test]
fn writer_reads_from_its_own_node_unless_that_lags_or_fails() {
    // The leader would promote the spare again, which would then no longer lag.
    let cluster = Cluster::start(3, |node| node.roles(None));
    let pool = cluster.node(0).pool("d");
    pool.execute(TABLE, ()).unwrap();
    let store = |node| MemStore::new([cluster.node(node).address()]);
    let [mut on_leader, mut current, mut lagging] = [0, 1, 2].map(|node| {
        let client = PageClient::new(Config::new(), store(node));
        Session::new(&client, "d", &Cache::new(0))
    });
    let members = dq_client::Cluster::new(Config::new(), store(0));
    members.assign(2, Role::Standby).unwrap();
    members.assign(3, Role::Spare).unwrap();
    pool.execute("UPDATE t SET i = -i", ()).unwrap();
    on_leader.pin().unwrap();
    let from_leader = scan(&cluster, &mut on_leader);
    on_leader.release();

    lagging.lock(TIMEOUT).unwrap().unwrap();
    let (pages, requests) = scan(&cluster, &mut lagging);
    assert!(pages == from_leader.0);
    assert_eq!(requests, from_leader.1);
    lagging.release();

    // A linearizable read waits until the node is current.
    let reader = cluster.node(1).reader("d").unwrap();
    reader.query_one::<i64>("SELECT 1", ()).unwrap();
    current.lock(TIMEOUT).unwrap().unwrap();
    assert!(scan(&cluster, &mut current) == (from_leader.0.clone(), 0));
    cluster.stop(1);
    assert!(scan(&cluster, &mut current) == from_leader);
}
