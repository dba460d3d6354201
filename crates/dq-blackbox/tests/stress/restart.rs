//! A node with much data restarts with all of it, and needs little more memory than the data.
//!
//! `DQ_RESTART_MIB=1024 cargo test --workspace --test stress restart:: -- --nocapture` is the long
//! form. Times and memory are printed; only a generous bound on the peak is asserted.

use std::hash::{DefaultHasher, Hasher};

use dq_blackbox::directory::names;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{Sql, lead_again, pool, setting, single, time};

/// Amount of data, in MiB, unless `DQ_RESTART_MIB` is set.
const DEFAULT_MIB: u64 = 64;

/// Bytes of a row's blob.
const ROW_BYTES: i64 = 8192;

/// Rows of one INSERT.
const BATCH: i64 = 256;

/// Memory limit during a start, in addition to twice the data: the binary, the buffers of its
/// threads, and the segments that it reads.
const OVERHEAD_KIB: u64 = 96 << 10;

/// Returns a digest of all rows, in order.
fn digest(server: &Server) -> (u64, u64) {
    let mut hasher = DefaultHasher::new();
    let mut count = 0;
    pool([server], "large")
        .query("SELECT a, b FROM t ORDER BY a", (), |row| {
            hasher.write_i64(row.get::<i64>(0)?);
            hasher.write(&row.get::<Vec<u8>>(1)?);
            count += 1;
            Ok(())
        })
        .expect("read");
    (count, hasher.finish())
}

fn restart(server: &mut Server, how: &str, mib: u64) {
    let before = digest(server);
    let running = server.memory_kib("VmRSS").expect("it runs");
    if how == "killed" {
        server.kill().expect("killed");
    } else {
        server.stop().expect("stopped");
    }
    let took = time(|| lead_again(server));
    let [resident, peak] = ["VmRSS", "VmHWM"].map(|name| server.memory_kib(name).expect("it runs"));
    let is_snapshot = |name: &String| name.starts_with("snapshot-") && name.ends_with(".meta");
    let has_snapshot = names(&server.data_dir()).iter().any(is_snapshot);
    let from = if has_snapshot {
        "a snapshot"
    } else {
        "the log"
    };
    println!(
        "{mib} MiB from {from}, {how}: restart {:.2} s, resident {} MiB, peak {} MiB; while it ran {} MiB",
        took.as_secs_f64(),
        resident >> 10,
        peak >> 10,
        running >> 10
    );
    assert_eq!(digest(server), before, "the same rows");
    assert!(
        peak <= 2 * (mib << 10) + OVERHEAD_KIB,
        "peak {peak} KiB for {mib} MiB"
    );
}

#[test]
fn large_log_survives_stop_and_kill() {
    fill_and_restart(&[]);
}

#[test]
fn large_snapshot_survives_stop_and_kill() {
    fill_and_restart(&["--snapshot-threshold=8", "--snapshot-trailing=8"]);
}

fn fill_and_restart(arguments: &[&str]) {
    let mib = setting("DQ_RESTART_MIB").unwrap_or(DEFAULT_MIB);
    let mut server = single(arguments);
    let rows = i64::try_from(mib << 20).expect("not that much") / ROW_BYTES;
    {
        let pool = pool([&server], "large");
        pool.run("CREATE TABLE t (a INTEGER PRIMARY KEY, b BLOB)");
        for first in (0..rows).step_by(BATCH as usize) {
            pool.run_with(
                "WITH RECURSIVE n(i) AS (SELECT ?1 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < ?2)
                 INSERT INTO t SELECT i, randomblob(?3) FROM n",
                (first, rows.min(first + BATCH), ROW_BYTES),
            );
        }
    }
    restart(&mut server, "stopped", mib);
    restart(&mut server, "killed", mib);
}

#[test]
fn replay_keeps_only_the_newest_version() {
    let mut server = single(&["--snapshot-threshold", "1024"]);
    let pool = pool([&server], "small");
    pool.run("CREATE TABLE t AS SELECT 0 AS a");
    for _ in 0..200 {
        pool.run("UPDATE t SET a = randomblob(1000000)");
    }
    server.kill().expect("killed");
    lead_again(&mut server);
    // The 200 MB of log are mapped, and count as resident. Keeping each version would double that.
    let peak = server.memory_kib("VmHWM").expect("it runs");
    assert!(peak < 300_000, "{peak} KiB");
}
