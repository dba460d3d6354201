//! A full disk: reads work, writes are refused with the reason, and both work again when there is space. And a
//! read-only disk.

use std::process::Command;
use std::time::Instant;

use compat_tests::or_return;
use compat_tests::program::{Run, dq_server};
use compat_tests::servers::{Kind, Options, Server};
use compat_tests::small_disk::{SmallDisk, fill};
use compat_tests::testutil::{
    Sql, TIMEOUT, fails_with, lead_again, pool_with, retry, start, within,
};
use dq_client::{Pool, RetryPolicy};

fn pool(server: &Server) -> Pool {
    pool_with(within(20).retry(RetryPolicy::never()), [server], "full")
}

/// Starts a node on a file system of its own; `None` if none can be mounted.
fn on_small_disk(arguments: &[&str]) -> Option<(SmallDisk, Server)> {
    if !Kind::Dq.available_or_skip() {
        return None;
    }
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
fn a_full_disk_refuses_writes_and_serves_reads() {
    let (small, server) = or_return!(on_small_disk(&[]));
    let pool = pool(&server);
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

    std::fs::remove_file(&ballast).expect("it can be removed");
    retry(TIMEOUT, || {
        let done = pool.execute("INSERT INTO t VALUES ('after')", ());
        done.map_err(|error| {
            assert_eq!(error.sqlite_code(), Some(13), "{error}");
            (error, server.log())
        })
    });
    assert_eq!(count(), written + 1);
}
