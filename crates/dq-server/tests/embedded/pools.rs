//! What a node's pools share: the leader search, the dialer, and the budget of idle connections.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dq_blackbox::testutil::{in_own_process, wait_until};
use dq_client::internals::PoolGroup;
use dq_client::{Config, MemStore, Member, NodeStore};
use dq_server::Node;
use dq_server::internals::{Dial, PlainDialer};

use crate::common::{self, TIMEOUT};

fn sessions(node: &Node) -> usize {
    node.metrics().expect("it runs").levels.sessions
}

/// Starts a node that joins through `member`.
fn join(member: &Node, dialer: impl Dial) -> (Node, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let builder = Node::builder(dir.path()).address(common::address());
    let node = builder
        .join([member.address()])
        .dialer(dialer)
        .start()
        .unwrap();
    node.wait_ready(TIMEOUT).unwrap();
    (node, dir)
}

#[test]
fn standby_that_joined_through_a_standby_writes() {
    let (first, dir, _) = common::alone();
    let mut nodes = vec![(first, dir)];
    for _ in 2..=5 {
        nodes.push(join(&nodes[nodes.len() - 1].0, PlainDialer));
    }
    for (number, (node, _)) in nodes.iter().enumerate() {
        common::execute(&node.pool("d"), &format!("CREATE TABLE t{number} (a)"));
    }
}

#[test]
fn pools_use_the_nodes_dialer() {
    #[derive(Debug)]
    struct Counting(Arc<AtomicUsize>);
    impl Dial for Counting {
        fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
            self.0.fetch_add(1, Ordering::Relaxed);
            PlainDialer.dial(address, timeout)
        }
    }

    let ((leader, _dir, _), dials) = (common::alone(), Arc::<AtomicUsize>::default());
    let (node, _dir) = join(&leader, Counting(dials.clone()));
    let (pool, before) = (node.pool("d"), dials.load(Ordering::Relaxed));
    let held: Vec<_> = (0..30).map(|_| pool.get().unwrap()).collect();
    assert!(dials.load(Ordering::Relaxed) - before >= held.len());
}

#[test]
fn pools_share_their_search_and_keep_the_connections_used_last() {
    /// Counts the searches of the test's thread. The watchdog reads the store too.
    struct Counting(MemStore, std::thread::ThreadId, Arc<AtomicUsize>);
    impl NodeStore for Counting {
        fn get(&self) -> dq_client::Result<Vec<Member>> {
            let is_search = std::thread::current().id() == self.1;
            self.2.fetch_add(is_search.into(), Ordering::Relaxed);
            self.0.get()
        }

        fn set(&self, members: &[Member]) -> dq_client::Result<()> {
            self.0.set(members)
        }
    }

    let (node, searches) = (Node::temporary().unwrap(), Arc::<AtomicUsize>::default());
    let store = Counting(
        MemStore::new([node.address()]),
        std::thread::current().id(),
        searches.clone(),
    );
    // With this backoff, a search has one round.
    let group = PoolGroup::new(Config::new().backoff(TIMEOUT, TIMEOUT), store, 20);
    let pool = |name: &str| group.pool(Config::new(), name.as_bytes());
    let (busy, others) = (
        pool("busy"),
        Vec::from_iter((0..100).map(|n| pool(&n.to_string()))),
    );
    common::execute(&busy, "CREATE TEMP TABLE own (a)");
    for other in &others {
        other.get().unwrap();
        // Only the first connection has this table.
        common::execute(&busy, "DELETE FROM own");
    }
    // A leader that stalls for 100 ms is searched for again.
    let searches = searches.load(Ordering::Relaxed);
    assert!((1..30).contains(&searches), "{searches}");
    wait_until(TIMEOUT, || sessions(&node), |open| (17..=20).contains(open));
}

#[test]
fn idle_connections_make_room_at_the_leaders_limit() {
    let (node, _dir, _) = common::alone_with(|it| it.connections_max(30));
    let own = node.pool("own");
    let _in_process = Vec::from_iter((0..30).map(|_| own.get().unwrap()));
    let group = PoolGroup::new(Config::new(), MemStore::new([node.address()]), 40);
    let pools = Vec::from_iter((1..=50).map(|name| group.pool(Config::new(), &[name])));
    for pool in &pools {
        pool.get().unwrap();
    }
}

#[test]
fn idle_connections_expire_without_another_call() {
    let (builder, _dir) = common::builder(1);
    let config = Config::new().idle_timeout(Duration::from_millis(200));
    let node = builder.client(config).start().unwrap();
    let (pool, reader) = (node.pool("d"), node.reader("d").unwrap());
    let memory = || node.metrics().unwrap().levels.sqlite_memory;
    for _ in 0..2 {
        let held = [pool.get().unwrap(), pool.get().unwrap()];
        assert_eq!(sessions(&node), held.len());
        drop(held);
        assert_eq!(reader.query_one::<i64>("SELECT 7", ()).unwrap(), 7);
        wait_until(TIMEOUT, || (sessions(&node), memory()), |it| *it == (0, 0));
    }
}

#[test]
fn bursts_on_many_databases_fit_the_file_limit() {
    use nix::sys::resource::{Resource, setrlimit};

    in_own_process(|| {
        // The connections are opened one by one, which is slow on a busy machine, so the limit is low. A fifth of it must
        // still be more than one pool's connections.
        setrlimit(Resource::RLIMIT_NOFILE, 400, 400).unwrap();
        let (leader, _dir, _) = common::alone();
        let (node, _dir) = join(&leader, PlainDialer);
        let pools = Vec::from_iter((0..12).map(|name| node.pool(&name.to_string())));
        for pool in &pools {
            let mut burst = Vec::from_iter((0..20).map(|_| pool.get().unwrap()));
            burst[0].execute("CREATE TABLE t (a)", ()).unwrap();
        }
        wait_until(TIMEOUT, || sessions(&leader), |open| *open <= 400 / 5);
    });
}

#[test]
fn script_sees_the_table_that_its_first_statement_has_found() {
    let cluster = dq_server::TemporaryCluster::start().unwrap();
    for round in 0..10 {
        let name = format!("d{round}");
        let pools = [0, 1, 2].map(|index| cluster.node(index).unwrap().pool(&name));
        let barrier = std::sync::Barrier::new(pools.len());
        std::thread::scope(|scope| {
            for pool in &pools {
                scope.spawn(|| {
                    barrier.wait();
                    let script = "CREATE TABLE IF NOT EXISTS t (v); INSERT INTO t VALUES (1)";
                    pool.execute(script, ()).unwrap();
                });
            }
        });
        let count: i64 = pools[0].query_one("SELECT count(*) FROM t", ()).unwrap();
        assert_eq!(count, 3);
    }
}
