//! Ordinary workloads on three nodes with default settings, each on a disk of the recommended size. No request may fail
//! or be applied twice, and disk and memory have to level off.
//!
//! Each round runs every workload, and some end with a crash or a rolling restart. `DQ_LOAD_ROUNDS` sets their
//! number, and `--nocapture` shows the peaks of each.

use std::sync::Barrier;
use std::time::Duration;
use std::{fs, thread};

use dq_blackbox::or_return;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::small_disk::SmallDisk;
use dq_blackbox::testutil::{Sql, joined, kill_all, pool_with, repeat_during, setting, start_all};
use dq_client::{Config, Pool, RetryPolicy};

/// Four times the 27 MB of data, plus 1 GiB.
const DISK: &str = "1132m";

/// The limits in MiB, however many rounds there are. Each round writes about 300 MiB of log, and the page caches of its
/// connections would take 1,000 MiB.
const DISK_MAX: u64 = 500;
const MEMORY_MAX: u64 = 800;

const RELOADS: i64 = 10;
const REWRITES: i64 = 50;
const CONNECTIONS: usize = 500;
const DATABASES: usize = 100;

/// Returns a pool that hides no failure.
fn pool(servers: &[Server], database: &str) -> Pool {
    let config = Config::new().retry(RetryPolicy::never());
    pool_with(config.pool_size(CONNECTIONS), servers, database)
}

/// Returns a statement that fills a table with numbered rows of 1,000 incompressible bytes.
fn load(table: &str, rows: usize) -> String {
    format!(
        "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT {rows}) \
         INSERT INTO {table} SELECT n, 0, randomblob(1000) FROM c"
    )
}

fn reload_table(pool: &Pool, round: i64) {
    let load = load("feed", 20_000);
    for _ in 0..RELOADS {
        pool.run(&format!(
            "BEGIN; DELETE FROM feed; {load}; UPDATE reloads SET count = count + 1; COMMIT"
        ));
    }
    assert_eq!(pool.number("SELECT count FROM reloads"), round * RELOADS);
}

fn rewrite_value(pool: &Pool, round: i64) {
    for _ in 0..REWRITES {
        pool.run("UPDATE document SET count = count + 1, body = randomblob(2000000)");
    }
    assert_eq!(pool.number("SELECT count FROM document"), round * REWRITES);
}

/// Each connection scans a table, which fills its page cache, first on its own and then in a transaction.
fn use_large_pool(pool: &Pool, round: i64) {
    let connections: Vec<_> = (0..CONNECTIONS)
        .map(|_| pool.get().expect("connects"))
        .collect();
    let start = &Barrier::new(CONNECTIONS);
    thread::scope(|scope| {
        for (n, mut connection) in (1..).zip(connections) {
            scope.spawn(move || {
                let update = format!("UPDATE account SET count = count + 1 WHERE n = {n}");
                start.wait();
                for sql in [&update, "BEGIN IMMEDIATE", &update, "COMMIT"] {
                    connection.execute(sql, ()).expect(sql);
                }
            });
        }
    });
    let counts = format!("SELECT DISTINCT count FROM account WHERE n <= {CONNECTIONS}");
    assert_eq!(pool.rows::<i64>(&counts), [2 * round]);
}

fn visit_databases(servers: &[Server], round: i64) {
    for number in 0..DATABASES {
        let pool = pool(servers, &format!("tenant-{number}"));
        pool.run("CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)");
        assert_eq!(pool.number("SELECT count(*) FROM t"), round);
    }
}

/// Returns the size of the largest data directory in MiB.
fn disk_use(servers: &[Server]) -> u64 {
    let size = |server: &Server| -> u64 {
        let files = fs::read_dir(server.data_dir()).expect("listed");
        // Files come and go meanwhile.
        files
            .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
            .sum()
    };
    servers.iter().map(size).max().unwrap_or(0) >> 20
}

fn wait_until_healthy(servers: &[Server]) {
    dq_server(["status", "--wait", "120", "--server", servers[0].address()]).succeeds();
}

#[test]
fn ordinary_load_fails_no_request_and_levels_off() {
    let disks = (0..3).map(|_| SmallDisk::mount_or_skip(DISK));
    let disks: Vec<SmallDisk> = or_return!(disks.collect());
    let options = (1..)
        .zip(&disks)
        .map(|(id, disk)| Options::stock(id).parent_dir(disk.path()));
    let mut servers = joined(options);
    for (table, rows) in [
        ("feed", 1),
        ("reloads", 1),
        ("document", 1),
        ("account", 3000),
    ] {
        let create = format!(
            "CREATE TABLE {table} (n, count, body); {}",
            load(table, rows)
        );
        pool(&servers, "app").run(&create);
    }
    for round in 1..=setting("DQ_LOAD_ROUNDS").unwrap_or(3) as i64 {
        let sample = || {
            thread::sleep(Duration::from_millis(20));
            disk_use(&servers)
        };
        let samples = repeat_during([sample], || {
            let app = pool(&servers, "app");
            reload_table(&app, round);
            rewrite_value(&app, round);
            use_large_pool(&app, round);
            visit_databases(&servers, round);
            app.check_integrity();
        });
        let disk = samples.into_iter().max().expect("sampled");
        // This includes the replay at the last start.
        let peaks = servers
            .iter()
            .map(|it| it.memory_kib("VmHWM").expect("it runs") >> 10);
        let memory = peaks.max().expect("three nodes");
        println!("round {round}: at most {disk} MiB of disk and {memory} MiB of memory");
        assert!(disk < DISK_MAX && memory < MEMORY_MAX);

        // Several rounds pass without a restart, so that a leak would add up.
        match round % 10 {
            1 => {
                kill_all(&mut servers);
                start_all(&mut servers);
                wait_until_healthy(&servers);
            }
            2 => {
                for at in 0..servers.len() {
                    servers[at].stop().expect("stops");
                    servers[at].start_again().expect("starts");
                    wait_until_healthy(&servers);
                }
            }
            _ => {}
        }
    }
}
