//! Nodes on kernels with pages of 4, 16 and 64 KiB, emulated by the preloaded library `kernel_pages.c`.

use std::path::Path;
use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT};

const ROWS: i64 = 6000;

fn start(kernel_page: usize, dir: &Path, arguments: &[&str]) -> Server {
    let library = dir.join(format!("kernel-pages-{kernel_page}.so"));
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"])
        .arg(&library)
        .arg(format!("-DKERNEL_PAGE={kernel_page}"))
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/program/kernel_pages.c"))
        .arg("-ldl")
        .succeeds();
    let mut options = Options::default().with(arguments);
    let preload = ("LD_PRELOAD".into(), library.into());
    options.environment.push(preload);
    testutil::start(Kind::Dq, options)
}

/// Writes one row per database page, then frees every third page, so that each freed page has live neighbours.
#[track_caller]
fn check_scattered_updates(server: &mut Server) {
    let pool = testutil::pool([&*server], "app");
    pool.run("CREATE TABLE t (id INTEGER PRIMARY KEY, v)");
    pool.run(&format!(
        "WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n LIMIT {ROWS})
         INSERT INTO t SELECT id, printf('%3000d', id) FROM n"
    ));
    let intact = "SELECT count(*) FROM t WHERE abs(v) = id AND length(v) = 3000";
    for remainder in 0..3 {
        pool.run(&format!(
            "UPDATE t SET v = printf('%3000d', -id) WHERE id % 3 = {remainder}"
        ));
        assert_eq!(pool.number(intact), ROWS);
        assert_eq!(pool.number("SELECT id FROM t WHERE id = 5999"), 5999);
        pool.check_integrity();
    }
    server.kill().expect("killed");
    testutil::lead_again(server);
    assert_eq!(testutil::pool([&*server], "app").number(intact), ROWS);
}

#[test]
fn freed_pages_leave_neighbours_intact_and_return_memory() {
    let dir = tempfile::tempdir().expect("created");
    for kernel_page in [4 << 10, 16 << 10, 64 << 10] {
        let mut server = start(kernel_page, dir.path(), &["--log-memory-kib", "64"]);
        check_scattered_updates(&mut server);

        let resident_kib = || server.memory_kib("RssAnon").expect("it runs");
        let full = resident_kib();
        let pool = testutil::pool([&server], "app");
        pool.run("DROP TABLE t");
        pool.run("VACUUM");
        testutil::wait_for(TIMEOUT, "half of the pages' memory is returned", || {
            resident_kib() + ROWS as u64 * 2 < full
        });
    }
}

#[test]
fn page_file_works_with_any_kernel_page_size() {
    let dir = tempfile::tempdir().expect("created");
    for kernel_page in [4 << 10, 16 << 10, 64 << 10] {
        check_scattered_updates(&mut start(kernel_page, dir.path(), &["--memory", "4M"]));
    }
}
