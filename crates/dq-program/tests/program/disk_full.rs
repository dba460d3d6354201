//! A full disk: reads work, writes are refused with the reason, and both work again when there is space. And a
//! read-only disk.

use std::process::Command;
use std::time::Instant;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::small_disk::{SmallDisk, fill};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, cluster, fails_with, joined, lead_again, leader_of, pool_with, retry,
    start, wait_for, wait_for_log, wait_for_voters, within,
};
use dq_blackbox::wire::{Wire, exec};
use dq_blackbox::{assert_contains, directory, http, or_return};
use dq_client::{Pool, RetryPolicy};

fn pool(server: &Server) -> Pool {
    pool_with(
        within(TIMEOUT.as_secs()).retry(RetryPolicy::never()),
        [server],
        "full",
    )
}

/// Starts a node on a file system of its own; `None` if none can be mounted.
fn on_small_disk(arguments: &[&str]) -> Option<(SmallDisk, Server)> {
    let small = SmallDisk::mount_or_skip("64m")?;
    let options = Options::default().with(arguments).parent_dir(small.path());
    let server = start(Kind::Dq, options);
    pool(&server).run("CREATE TABLE t (a)");
    Some((small, server))
}

fn rows(server: &Server) -> Vec<i64> {
    pool(server).rows("SELECT a FROM t")
}

#[test]
#[ignore = "needs root"]
fn node_starts_and_serves_reads_on_a_full_disk() {
    let (small, mut server) = or_return!(on_small_disk(&[]));
    pool(&server).run("INSERT INTO t VALUES (7)");
    let ballast = |name: &str| small.path().join(name);
    // A clean stop leaves no prepared segments, and a killed node leaves no reserve.
    for start in 0..4 {
        match start {
            2 => server.kill().expect("killed"),
            _ => server.stop().expect("stops"),
        }
        fill(&ballast(&start.to_string()));
        lead_again(&mut server);
        assert_eq!(rows(&server), [7], "start {start}");
        fails_with(13, pool(&server).execute("INSERT INTO t VALUES (8)", ()));
    }
    for start in 0..4 {
        std::fs::remove_file(ballast(&start.to_string())).expect("it can be removed");
    }
    retry(TIMEOUT, || {
        let done = pool(&server).execute("INSERT INTO t VALUES (8)", ());
        done.map_err(|error| (error, server.log()))
    });
    assert_eq!(rows(&server), [7, 8]);
}

#[test]
#[ignore = "needs root"]
fn page_spill_tolerates_a_full_disk() {
    let (_small, server) = or_return!(on_small_disk(&["--memory", "1M"]));
    let pool = pool(&server);
    let insert = "INSERT INTO t VALUES (randomblob(200000))";
    let refusal = (1..).find_map(|_| pool.execute(insert, ()).err());
    let refusal = refusal.expect("the disk ends");
    assert_eq!(refusal.sqlite_code(), Some(13), "{refusal}");
    let sizes: Vec<i64> = pool.rows("SELECT length(a) FROM t");
    assert!(sizes.len() > 50 && sizes.iter().all(|size| *size == 200_000));
}

#[test]
#[ignore = "needs root"]
fn read_only_directory_can_be_checked_and_exported() {
    let (small, mut server) = or_return!(on_small_disk(&[]));
    server.stop().expect("stops");
    let mut mount = Command::new("mount");
    mount
        .args(["-o", "remount,ro"])
        .arg(small.path())
        .succeeds();
    let scratch = tempfile::tempdir().expect("a directory");
    let copy = scratch.path().join("copy.db");
    let run = |arguments: &[&str]| dq_server(arguments).succeeds();
    let dir = server.data_dir();
    let (dir, out) = (dir.to_string_lossy(), copy.to_string_lossy());
    run(&["check", &dir]);
    run(&["export", "--dir", &dir, "--database", "full", "--out", &out]);
    let bytes = std::fs::read(&copy).expect("written");
    assert!(bytes.starts_with(b"SQLite format 3\0"));
}

#[test]
#[ignore = "needs root"]
fn export_needs_room_only_for_its_database() {
    let target = or_return!(SmallDisk::mount_or_skip("16m"));
    let mut server = start(Kind::Dq, Options::default());
    pool(&server).run("CREATE TABLE t AS SELECT zeroblob(10 << 20)");
    let other = pool_with(within(TIMEOUT.as_secs()), [&server], "other");
    for table in 0..10 {
        other.run(&format!(
            "CREATE TABLE t{table} AS SELECT zeroblob(8 << 20)"
        ));
    }
    server.stop().expect("stops");
    dq_server(["export", "--database", "full", "--dir"])
        .arg(server.data_dir())
        .arg("--out")
        .arg(target.path().join("copy.db"))
        .succeeds();
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_refuses_writes_and_serves_reads() {
    let (small, server) = or_return!(on_small_disk(&[]));
    let pool = pool(&server);
    let mut wire = Wire::open(&server).expect("opens");
    wire.exec("CREATE TABLE t (a); BEGIN");
    let ballast = small.path().join("ballast");
    fill(&ballast);

    let deadline = Instant::now() + TIMEOUT;
    let mut written = 0i64;
    let refusal = loop {
        assert!(Instant::now() < deadline, "it never became full");
        match pool.execute("INSERT INTO t VALUES (randomblob(20000))", ()) {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(refusal.sqlite_code(), Some(13), "{refusal}");
    assert!(refusal.message().contains("full"), "{refusal}");
    let count = || pool.number("SELECT count(*) FROM t");
    assert_eq!(count(), written);
    let insert = exec("INSERT INTO t VALUES (1)");
    // It names no VFS, so it gets the real code in the message.
    assert_contains!(wire.refusal(&insert).1, "(code 13)");

    std::fs::remove_file(&ballast).expect("it can be removed");
    retry(TIMEOUT, || {
        let done = pool.execute("INSERT INTO t VALUES ('after')", ());
        done.map_err(|error| {
            assert_eq!(error.sqlite_code(), Some(13), "{error}");
            (error, server.log())
        })
    });
    assert_eq!(count(), written + 1);
    // The rest of the transaction must not commit without the refused write.
    assert_contains!(wire.refusal(&insert).1, "(code 516)");
}

#[test]
#[ignore = "needs root"]
fn transaction_larger_than_the_free_space_is_refused() {
    let (_small, server) = or_return!(on_small_disk(&[]));
    let pool = pool(&server);
    let error = fails_with(
        13,
        pool.execute("INSERT INTO t VALUES (zeroblob(70000000))", ()),
    );
    assert_contains!(error, "free some space");
    pool.run("INSERT INTO t VALUES (7)");
    assert_eq!(rows(&server), [7]);
}

#[test]
#[ignore = "needs root"]
fn snapshot_that_does_not_fit_gives_way_to_bulk_writes() {
    let small = or_return!(SmallDisk::mount_or_skip("300m"));
    let server = start(Kind::Dq, Options::default().parent_dir(small.path()));
    pool(&server).run("CREATE TABLE t (a)");
    // A commit that is refused at the last moment ends its session, and these pools never retry.
    let insert = || pool(&server).execute("INSERT INTO t VALUES (randomblob(20000000))", ());
    for _ in 0..20 {
        if let Err(error) = insert() {
            assert_eq!(error.sqlite_code(), Some(13), "{error}\n{}", server.log());
        }
    }
    wait_for_log(TIMEOUT, &server, "cannot write snapshot");
    pool(&server).check_integrity();
}

/// Three voters, each on a small disk of its own.
struct SmallCluster {
    servers: Vec<Server>,
    http: Vec<String>,
    disks: Vec<SmallDisk>,
    pool: Pool,
}

impl SmallCluster {
    fn start(sizes: [&str; 3]) -> Option<SmallCluster> {
        let disks = sizes.into_iter().map(SmallDisk::mount_or_skip);
        let disks: Vec<SmallDisk> = disks.collect::<Option<_>>()?;
        let options = (1..)
            .zip(&disks)
            .map(|(id, disk)| Options::default().id(id).parent_dir(disk.path()));
        let (servers, http): (Vec<Server>, _) = options.map(http::start_with).unzip();
        add_voters(&cluster(&servers), &servers[1..]);
        let pool = pool_with(within(TIMEOUT.as_secs()), &servers, "full");
        pool.run("CREATE TABLE t (a)");
        Some(SmallCluster {
            servers,
            http,
            disks,
            pool,
        })
    }

    fn write_until_full(&self, at: usize) {
        fill(&self.disks[at].path().join("ballast"));
        wait_for(TIMEOUT, "a full disk", || {
            if let Err(error) = self.pool.execute(MEGABYTE, ()) {
                assert_eq!(error.sqlite_code(), Some(13), "{error}");
            }
            self.servers[at].log().contains("disk is full")
        });
    }

    fn check_only_reads_work(&self) {
        let refusal = retry(TIMEOUT, || {
            self.pool
                .execute("INSERT INTO t VALUES (1)", ())
                .err()
                .ok_or("accepted")
        });
        assert_eq!(refusal.sqlite_code(), Some(13), "{refusal}");
        self.pool.check_integrity();
        let ready = http::get(&self.http[leader_of(&self.servers)], "/readyz");
        assert_eq!(ready.status, 503, "{ready:?}");
    }

    fn check_writes_resume(&self) {
        self.disks.iter().for_each(|disk| disk.resize("400m"));
        self.pool.run_until_done("DELETE FROM t");
    }
}

const MEGABYTE: &str = "INSERT INTO t VALUES (randomblob(1000000))";

#[test]
#[ignore = "needs root"]
fn reads_continue_when_two_leaders_fill_up_in_turn() {
    let mut small = or_return!(SmallCluster::start(["100m"; 3]));
    small.write_until_full(0);
    wait_for(TIMEOUT, "a transfer", || leader_of(&small.servers) != 0);
    let second = leader_of(&small.servers);
    small.write_until_full(second);
    small.check_only_reads_work();
    // The next leader needs a full node to store its barrier.
    small.servers[second].stop().expect("stops");
    fill(&small.disks[second].path().join("more"));
    small.servers[second].start_again().expect("starts");
    retry(TIMEOUT, || {
        small.pool.query_one::<i64>("SELECT count(*) FROM t", ())
    });
    small.check_only_reads_work();
    small.check_writes_resume();
}

#[test]
#[ignore = "needs root"]
fn writes_are_refused_when_both_followers_are_full() {
    let small = or_return!(SmallCluster::start(["100m"; 3]));
    small.write_until_full(1);
    small.write_until_full(2);
    small.check_only_reads_work();
    small.check_writes_resume();
}

#[test]
#[ignore = "needs root"]
fn write_too_large_for_the_followers_gets_an_error() {
    let small = or_return!(SmallCluster::start(["200m", "32m", "32m"]));
    // A write of every page would be chunked, and so fail for certain.
    small.pool.run("CREATE TABLE untouched (a)");
    let large = "INSERT INTO t VALUES (zeroblob(50000000))";
    assert_contains!(
        fails_with(10, small.pool.execute(large, ())),
        "may still commit",
        "disk space"
    );
    small.check_only_reads_work();
    small.check_writes_resume();
}

#[test]
#[ignore = "needs root"]
fn standby_replaces_a_full_voter() {
    let small = or_return!(SmallDisk::mount_or_skip("32m"));
    let servers = joined((1..=4).map(|id| match id {
        2 => Options::stock(id).parent_dir(small.path()),
        _ => Options::stock(id),
    }));
    let pool = pool(&servers[0]);
    pool.run("CREATE TABLE t (a)");
    for _ in 0..30 {
        pool.run(MEGABYTE);
    }
    wait_for_voters(&servers, &[1, 3, 4]);
    servers[1].probe_leader().expect("it is still running");
}

#[test]
fn emptied_directory_refuses_writes_and_can_be_backed_up() {
    let (server, http) = http::start(1);
    pool(&server).run("CREATE TABLE t AS SELECT 7 AS a");
    directory::restore(&server.data_dir(), &Default::default());
    // This closes a segment, which the log writer cannot find.
    let large = pool(&server).execute("INSERT INTO t VALUES (zeroblob(9000000))", ());
    assert_contains!(large.expect_err("it cannot be stored"), "has been emptied");
    wait_for_log(TIMEOUT, &server, "has been emptied");
    let error = fails_with(13, pool(&server).execute("DELETE FROM t", ()));
    assert_contains!(error, "has been emptied", "dq-server backup");
    assert_eq!(http::get(&http, "/readyz").status, 503);
    let (is_healthy, status) = dq_server(["status", "--server", server.address()]).outcome();
    assert!(
        !is_healthy && status.contains("dq-server backup"),
        "{status}"
    );

    let scratch = tempfile::tempdir().expect("a directory");
    let successor = start(Kind::Dq, Options::default());
    for (command, server) in [("backup", &server), ("restore", &successor)] {
        let mut run = dq_server([command, "--server", server.address()]);
        run.arg(scratch.path().join("saved")).succeeds();
    }
    assert_eq!(rows(&successor), [7]);
}

#[test]
#[ignore = "needs root"]
fn continuous_backup_leaves_the_node_its_inodes() {
    let small = or_return!(SmallDisk::mount_or_skip("2g,nr_inodes=100"));
    let store = small.path().join("store");
    std::fs::create_dir(&store).expect("created");
    let backups = [
        "--backup-to",
        &store.to_string_lossy(),
        "--backup-changes-every",
        "20ms",
    ];
    let server = start(
        Kind::Dq,
        Options::default().with(&backups).parent_dir(small.path()),
    );
    let pool = pool(&server);
    pool.run("CREATE TABLE t (a)");
    retry(TIMEOUT, || {
        pool.run("INSERT INTO t VALUES (1)");
        let log = server.log();
        log.contains("free inodes").then_some(()).ok_or(log)
    });
    // More than the preallocated segments hold.
    for _ in 0..40 {
        pool.run("INSERT INTO t VALUES (zeroblob(1000000))");
    }
}
