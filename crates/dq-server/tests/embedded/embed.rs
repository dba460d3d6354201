//! Tests of an embedded node: starting, using and stopping it through the library.

use std::ffi::{c_char, c_int, c_void};
use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use dq_blackbox::testutil::{StopOnDrop, TIMEOUT, wait_for};
use dq_client::{Cluster, Config, MemStore, Role, TxMode};
use dq_server::internals::{Dial, PlainDialer};
use dq_server::{BindAddr, Extension, Node, StartError};
use dq_wire::header::request_type;
use rusqlite::auto_extension::init_auto_extension;
use rusqlite::functions::FunctionFlags;

use crate::common::{address, alone, alone_with, builder, connect, execute};

fn use_it(node: &Node) {
    let pool = connect(node);
    execute(&pool, "CREATE TABLE IF NOT EXISTS t (x)");
    execute(&pool, "INSERT INTO t VALUES (1)");
    let count: Vec<i64> = pool
        .query("SELECT count(*) FROM t", (), |row| row.get(0))
        .expect("read");
    assert!(count[0] >= 1);
}

#[test]
fn node_listens_on_every_address_kind() {
    let abstract_name = format!("@dq-embed-{}", std::process::id());
    for address in ["127.0.0.1:0", "[::1]:0", "localhost:0", &abstract_name] {
        let dir = tempfile::tempdir().expect("a directory");
        // Clients get this address, so it has to be the real one: find a free port first.
        let address = match BindAddr::parse(address).expect("an address") {
            BindAddr::Tcp(addr) => {
                let listener = match std::net::TcpListener::bind(addr) {
                    // Not a failure even in CI: many containers have no IPv6.
                    Err(error) if addr.is_ipv6() => {
                        let line = format!("SKIPPED: a node on {address}: {error}\n");
                        std::io::stderr()
                            .write_all(line.as_bytes())
                            .expect("stderr is open");
                        continue;
                    }
                    bound => bound.expect("it can be bound"),
                };
                let port = listener.local_addr().expect("it is bound").port();
                address.replace(":0", &format!(":{port}"))
            }
            _ if cfg!(target_os = "linux") => address.to_owned(),
            _ => continue,
        };
        let start = || Node::builder(dir.path()).id(1).address(&address).start();
        let node = start().expect("it starts");
        assert_eq!(node.address(), address);
        assert!(
            node.status().expect("it answers").leading,
            "a sole voter leads at once"
        );
        use_it(&node);
        node.stop().expect("it stops");
        // All resources are free again, and the written data are there.
        let node = start().expect("it starts again");
        use_it(&node);
    }
}

#[test]
fn a_dialer_also_carries_the_search_for_the_cluster() {
    /// Knows another name for an address.
    #[derive(Debug)]
    struct Alias(String, String);

    impl Dial for Alias {
        fn dial(&self, address: &str, timeout: Duration) -> std::io::Result<OwnedFd> {
            let Alias(name, real) = self;
            PlainDialer.dial(if address == name { real } else { address }, timeout)
        }
    }

    let (first, _dir, _pool) = alone();
    let name = format!("@dq-alias-{}", std::process::id());
    let alias = Alias(name.clone(), first.address().to_owned());
    let (second, _second_dir) = builder(2);
    let second = second
        .join([name])
        .dialer(alias)
        .start()
        .expect("it starts");
    second
        .wait_ready(Duration::from_secs(60))
        .expect("it joins");
}

#[test]
fn incremental_vacuum_frees_pages() {
    let (node, _dir, pool) = alone();
    let mut connection = pool.get().expect("a connection");
    let sql = "PRAGMA auto_vacuum = INCREMENTAL; CREATE TABLE t (x); VACUUM; \
               INSERT INTO t VALUES (zeroblob(100000)); DELETE FROM t";
    connection.execute_batch(sql).expect("some pages are free");
    let free = "PRAGMA freelist_count";
    let before: i64 = connection.query_one(free, ()).expect("a number");
    let done = connection.execute("PRAGMA incremental_vacuum(3)", ());
    done.expect("it has no rows");
    let after: i64 = connection.query_one(free, ()).expect("a number");
    assert_eq!(after, before - 3);
    let rows = connection.query("PRAGMA incremental_vacuum", ());
    let rows: Vec<i64> = rows.expect("done").collect().expect("no row");
    assert!(rows.is_empty());
    assert_eq!(connection.query_one::<i64>(free, ()).expect("a number"), 0);
    node.stop().expect("it stops");
}

#[test]
fn rejected_statement_tail_has_no_effect() {
    let (node, _dir, pool) = alone();
    let mut connection = pool.get().expect("a connection");
    for sql in [
        "SELECT 1; PRAGMA foreign_keys = OFF",
        "PRAGMA foreign_keys = OFF; SELECT 1",
    ] {
        connection.query(sql, ()).expect_err("two statements");
        connection.prepare(sql).expect_err("two statements");
    }
    let is_on: bool = connection
        .query_one("PRAGMA foreign_keys", ())
        .expect("a row");
    assert!(is_on);
    node.stop().expect("it stops");
}

#[test]
fn cached_statement_sees_new_main_table() {
    let (node, _dir, pool) = alone();
    let mut connection = pool.get().expect("a connection");
    for sql in [
        "ATTACH '' AS other",
        "CREATE TABLE other.t (n)",
        "INSERT INTO other.t VALUES (1)",
    ] {
        connection.execute(sql, ()).expect("done");
    }
    let count = "SELECT count(*) FROM t";
    // Repeat the query so that the node caches its statement.
    for _ in 0..3 {
        let rows: i64 = connection.query_one(count, ()).expect("a row");
        assert_eq!(rows, 1);
    }
    let created = connection.execute("CREATE TABLE main.t (n)", ());
    created.expect("done");
    let rows: i64 = connection.query_one(count, ()).expect("a row");
    assert_eq!(rows, 0);
    node.stop().expect("it stops");
}

#[test]
fn script_keeps_write_lock_between_writes() {
    let (node, _dir, pool) = alone_with(|node| node.busy_timeout(Duration::from_millis(100)));
    execute(&pool, "CREATE TABLE t (n)");
    let requests = || {
        let requests = node.metrics().expect("it runs").counters.requests;
        requests[usize::from(request_type::EXEC_SQL)]
    };
    let before = requests();
    std::thread::scope(|scope| {
        let text = scope.spawn(|| {
            // The check runs on a worker, and has no rows.
            let sql = "INSERT INTO t WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 1000000)
                       SELECT max(n) FROM s;
                       PRAGMA foreign_key_check;
                       INSERT INTO t VALUES (2)";
            pool.execute(sql, ())
        });
        while requests() == before {
            std::thread::yield_now();
        }
        let mut other = pool.get().expect("a connection");
        let transaction = other.begin(TxMode::Immediate).expect("its turn comes");
        text.join().expect("no panic").expect("all of it is done");
        drop(transaction);
    });
    let rows: i64 = pool.query_one("SELECT count(*) FROM t", ()).expect("a row");
    assert_eq!(rows, 2);
    node.stop().expect("it stops");
}

#[test]
fn stop_does_not_wait_for_sql_function() {
    static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
    static MAY_RETURN: AtomicBool = AtomicBool::new(false);
    static HAS_RETURNED: AtomicBool = AtomicBool::new(false);

    /// Adds `stuck()`. SQLite cannot interrupt a call of a function.
    unsafe extern "C" fn init(db: *mut c_void, error: *mut *mut c_char, _: *const c_void) -> c_int {
        let add = |db: rusqlite::Connection| {
            db.create_scalar_function("stuck", 0, FunctionFlags::default(), |_| {
                let _returning = StopOnDrop(&HAS_RETURNED);
                HAS_BEGUN.store(true, SeqCst);
                wait_for(TIMEOUT, "the test's end", || MAY_RETURN.load(SeqCst));
                Ok(0)
            })
        };
        // SAFETY: the arguments come from SQLite.
        unsafe { init_auto_extension(db.cast(), error, add) }
    }

    let _release = StopOnDrop(&MAY_RETURN);
    let dir = tempfile::tempdir().expect("a directory");
    let builder = || Node::builder(dir.path()).id(1).address(address());
    // SAFETY: `init` is an entry point, and can be called at any time.
    let start = || builder().extension(unsafe { Extension::new(init) }).start();
    let node = start().expect("it starts");
    let pool = connect(&node);
    // On one connection, because the pool would look for another leader and try again.
    let client = std::thread::spawn(move || pool.get()?.query_one::<i64>("SELECT stuck()", ()));
    wait_for(TIMEOUT, "the call", || HAS_BEGUN.load(SeqCst));
    use_it(&node);
    node.stop().expect("it stops");
    use_it(&start().expect("the directory is free"));
    assert!(!HAS_RETURNED.load(SeqCst), "the node has waited");
    let outcome = client.join().expect("no panic");
    assert!(outcome.is_err(), "it has not ended: {outcome:?}");
}

#[test]
fn corrupt_snapshot_is_retaken_for_follower() {
    let (leader, dir, pool) = alone_with(|node| node.snapshot_threshold(20).snapshot_trailing(20));
    execute(&pool, "CREATE TABLE t (x)");
    let snapshots = || {
        let files = std::fs::read_dir(dir.path()).expect("it is there");
        let names = files.map(|file| file.expect("readable").path());
        let is_snapshot = |name: &String| name.contains("/snapshot-") && !name.ends_with(".meta");
        let names = names.map(|path| path.to_string_lossy().into_owned());
        names.filter(is_snapshot).collect::<Vec<_>>()
    };
    let metrics = || leader.metrics().expect("it runs");
    let written = || metrics().counters.snapshots_written;
    while written() < 3 {
        execute(&pool, "INSERT INTO t VALUES (randomblob(1000))");
    }
    // Wait for the newest snapshot to be published and the oldest to be removed.
    let newest = format!("-{}-", metrics().levels.snapshot_index);
    wait_for(TIMEOUT, "the newest snapshot", || {
        snapshots().iter().any(|name| name.contains(&newest))
    });
    let before = written();
    for file in snapshots() {
        let Ok(file) = OpenOptions::new().write(true).open(file) else {
            continue;
        };
        let middle = file.metadata().expect("readable").len() / 2;
        file.write_all_at(&[0; 512], middle).expect("written");
    }
    let (follower, _dir) = builder(2);
    let follower = follower.bootstrap(false).start().expect("it starts");
    let cluster = Cluster::new(Config::default(), MemStore::new([leader.address()]));
    // This returns once the node has caught up, which needs a snapshot because the log has been truncated.
    cluster
        .add(2, follower.address(), Role::Voter)
        .expect("it catches up");
    assert!(written() > before);
    let installed = follower.metrics().expect("it runs").counters;
    assert!(installed.snapshots_installed > 0);
    drop(pool);
    follower.stop().expect("it stops");
    drop(leader);
}

#[test]
fn start_errors_give_the_reason() {
    let dir = tempfile::tempdir().expect("a directory");
    let builder = |dir: &Path| Node::builder(dir).id(1).address("127.0.0.1:0");
    let node = builder(dir.path()).start().expect("it starts");
    let error = builder(dir.path()).start().expect_err("it is in use");
    assert!(matches!(error, StartError::Directory(_)), "{error}");
    assert!(error.to_string().contains("lock"), "{error}");
    drop(node);

    let missing = dir.path().join("missing").join("node");
    let error = builder(&missing).start().expect_err("it is missing");
    assert!(error.to_string().contains("does not exist"), "{error}");

    let error = builder(dir.path())
        .id(5)
        .start()
        .expect_err("it is node 1's");
    assert!(matches!(error, StartError::Foreign(_)), "{error}");
    let error = builder(dir.path()).id(0).start().expect_err("id 0");
    assert!(matches!(error, StartError::Config(_)), "{error}");
    let error = builder(dir.path())
        .snapshot_threshold(10)
        .snapshot_trailing(5)
        .start();
    assert!(matches!(error, Err(StartError::Config(_))));
    let error = Node::builder(dir.path()).start().expect_err("no address");
    assert!(
        error.to_string().contains("NodeBuilder::address"),
        "{error}"
    );
    for (address, peer, part) in [
        ("127.0.0.1:x", "127.0.0.1:x", "not a port"),
        ("host", "host", "HOST:PORT"),
        ("0.0.0.0:9000", "10.0.0.2:9000", "NodeBuilder::bind"),
        ("127.0.0.1:9000", "db2", "HOST:PORT"),
    ] {
        let builder = Node::builder(dir.path()).address(address);
        let error = builder.peers([address, peer]).start().expect_err(address);
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[test]
fn metrics_are_available_as_values_and_text() {
    let (builder, _dir) = builder(1);
    let node = builder.start().expect("it starts");
    use_it(&node);
    let metrics = node.metrics().expect("it answers");
    assert_eq!(metrics.counters.transactions, 2);
    assert_eq!(metrics.counters.exec.count(), 2);
    assert_eq!(metrics.counters.leaderships, 1);
    assert_eq!(metrics.levels.members[0].address, node.address());
    assert!(metrics.disk.is_some_and(|disk| disk.log > 0));
    let line = "\ndq_transactions_total 2\n";
    assert!(metrics.to_string().contains(line));
    node.stop().expect("it stops");
}

#[test]
fn connection_limit_exempts_in_process_clients() {
    let (builder, _dir) = builder(1);
    let node = builder.connections_max(20).start().expect("it starts");
    let connect = || {
        let mut stream = TcpStream::connect(node.address())?;
        // The version of the protocol, and LEADER.
        stream.write_all(&[1u64, 1, 0].map(u64::to_le_bytes).concat())?;
        stream.read_exact(&mut [0; 8]).map(|()| stream)
    };
    let taken: Vec<_> = (0..20).map(|_| connect().expect("served")).collect();
    connect().expect_err("one too many");
    let written = node.pool("own").execute("CREATE TABLE t (x)", ());
    written.expect("it needs no socket");
    drop(taken);
}

#[test]
fn cluster_identity_is_on_disk_when_the_first_write_is_acknowledged() {
    for _ in 0..20 {
        let (_node, dir, pool) = alone();
        execute(&pool, "CREATE TABLE t (a)");
        assert!(dir.path().join("dq-cluster").exists());
    }
}
